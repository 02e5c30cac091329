"""Running scripts and waiting for conditions, with time limits that suit a heavily loaded computer."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

from tests.tools.waiting import TIMEOUT, eventually


def shell(script, prefix=(), stdin=""):
    """Run a script, which must succeed, and return all its output."""
    done = subprocess.run(
        [*prefix, "bash", "-ec", script],
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        timeout=30 * TIMEOUT,  # some scripts install packages
        check=False,
    )
    assert done.returncode == 0, f"{script}\nexited with {done.returncode}:\n{done.stdout[-3000:]}"
    return done.stdout.strip()


def in_cgroup(group):
    """Return the prefix that runs a command in a cgroup."""
    return ["sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', str(group)]


def wait_until(condition, what):
    eventually(condition, what, 5 * TIMEOUT, every=1)


def on_each(items, action):
    """Call ``action`` for all items concurrently, and return the results."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, items))
