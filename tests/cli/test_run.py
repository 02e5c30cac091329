"""Tests for `zkfence run`: exit status, signals, job control and termination of the command's process tree."""

import contextlib
import os
import re
import select
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_digest_acl
from typer.testing import CliRunner

from zkfence import FencedLock, LockTimeout
from zkfence.cli._app import app
from zkfence.testing import LocalEnsemble
from zkfence_receivers import open_receiver
from zkfence_receivers._urls._parse import absolute
from zkfence_receivers.testing._signals import children_of, freeze, has_exited, thaw

from ..tools import exiting_process
from ..tools.proxy import Proxy
from ..tools.waiting import TIMEOUT, Stopwatch, eventually
from .conftest import ON_A_TERMINAL, ZKFENCE

# A shell with children, a grandchild and a process in a new session, all of which ignore TERM, INT and HUP.
IGNORES_SIGNALS = """
trap "" TERM INT HUP
sleep 1000 &
sh -c "sleep 1000 & echo; wait" &
setsid sleep 1000 &
echo "$$"
wait
"""


PROMPT = "what next? "


class Run:
    """A `zkfence run` subprocess. A unique environment variable identifies the command and its descendants."""

    def __init__(self, hosts: str, lock: str, *options: str, command: tuple[str, ...]) -> None:
        self._marker = f"ZKFENCE_TEST_COMMAND={uuid.uuid4().hex}"
        self.process = subprocess.Popen(
            [ZKFENCE, "run", lock, *options, "--", "env", self._marker, *command],
            env={**os.environ, "ZKFENCE_ZK": hosts},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,  # a separate process group, like a shell job
        )

    def line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def processes(self) -> list[str]:
        """Return the command lines of the command and its running descendants."""
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if self._marker.encode() in (entry / "environ").read_bytes().split(b"\0"):
                    found.append((entry / "cmdline").read_text().replace("\0", " "))
        return found

    def supervisor(self) -> int:
        [pid] = children_of(self.process.pid)
        return pid

    def wait_for_forwarded_signals(self) -> None:
        """Wait until the supervisor has queued the standard signals below SIGWINCH that were sent to it."""
        supervisor = self.supervisor()
        os.kill(supervisor, signal.SIGWINCH)  # harmless; the supervisor takes signals one at a time, lowest first
        status = Path(f"/proc/{supervisor}/status")
        eventually(lambda: re.search(r"ShdPnd:\s+0+\n", status.read_text()), "no signal is pending")

    def is_stopped(self) -> bool:
        return "(stopped)" in Path(f"/proc/{self.process.pid}/status").read_text()

    def wait(self) -> tuple[int, str, str]:
        out, errors = self.process.communicate(timeout=TIMEOUT)
        return self.process.returncode, out, errors


@contextlib.contextmanager
def running(hosts: str, lock: str, *options: str, command: tuple[str, ...]) -> Iterator[Run]:
    run = Run(hosts, lock, *options, command=command)
    try:
        yield run
    finally:
        run.process.kill()
        run.process.communicate()
        eventually(lambda: not run.processes(), "the command has exited")


def test_command_gets_token_and_status_is_propagated(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: KazooClient, zkfence_namespace: str, tmp_path: Path
) -> None:
    script = tmp_path / "script"  # deliberately has no shebang line
    script.write_text('cat "$ZKFENCE_HEADERS"; echo "$ZKFENCE_TOKEN"; exit 3')
    script.chmod(0o755)
    with running(zkfence_ensemble.hosts, "a", "--namespace", zkfence_namespace, command=(str(script),)) as run:
        status, out, errors = run.wait()
    with FencedLock(zkfence_zk, "a", namespace=zkfence_namespace).acquire(timeout=0) as next_one:
        token = str(next_one.token - 1)
    assert (status, errors) == (3, "")
    assert out.splitlines()[-1] == token
    assert f"Fencing-Token: {token}" in out


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        (["report-7", "--", "no-such-command"], 127, "command not found: 'no-such-command'"),
        (
            ["report-7", "--", "echo a && echo b"],
            127,
            "'echo a && echo b'. To run a shell command line, use sh -c 'echo a",
        ),
        (["report-7", "--", "/etc/passwd"], 126, "'/etc/passwd' cannot be executed"),
        (["--no-wait", "--", "nice", "sleep", "6"], 2, "the lock's name is missing before `--`"),
        (["a", "--no-wait", "df", "-h"], 2, "put `--` before the command"),
        (["--", "-nightly", "no-such-command"], 127, "command not found: 'no-such-command'"),
        (["report-7", "--store", "nowhere", "--", "true"], 2, "existing directory"),
        (["a", "--hold-at-least", "soon", "--", "true"], 2, "1h30m"),
        (["a", "--acl", "world:anyone", "--", "true"], 2, "SCHEME:ID:PERMISSIONS"),
        (["a", "--acl", "digest:worker:password:cdrw", "--", "true"], 2, "digest:USER:HASH"),
        (["", "--", "true"], 2, "a lock name must not be empty"),
    ],
)
def test_invalid_invocation_fails_before_connecting(arguments: list[str], status: int, message: str) -> None:
    result = CliRunner(env={"ZKFENCE_ZK": "zk1:2181"}).invoke(app, ["run", *arguments])
    assert result.exit_code == status
    assert message in result.stderr


@pytest.mark.parametrize("command", ["run", "put"])
@pytest.mark.parametrize("arguments", ["JOB", "JOB secret", "JOB -h", "JOB -h -- x", "JOB x -- secret"])
def test_command_must_follow_the_separator(command: str, arguments: str) -> None:
    words = [command, *["a"] * (command == "run"), *arguments.split()]
    result = CliRunner(env={"ZKFENCE_ZK": "zk1:2181"}).invoke(app, words)
    assert (result.exit_code, "put `--` before the command" in result.stderr) == (2, True)
    assert "secret" not in result.stderr


def test_everything_after_the_separator_reaches_the_command(zkfence_ensemble: LocalEnsemble) -> None:
    with running(zkfence_ensemble.hosts, "a", command=("echo", "x", "--timeout", "1", "--", "-h")) as run:
        assert run.wait() == (0, "x --timeout 1 -- -h\n", "")


def test_usage_shows_separator() -> None:
    assert re.match(r"Usage: .*LOCK\W? -- \W?COMMAND", CliRunner().invoke(app, ["run", "--help"]).stdout)


@pytest.mark.slow
def test_missing_chroot_stops_restart_loop(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    with running(zkfence_ensemble.hosts + zkfence_namespace, "a", "--restart", command=("true",)) as run:
        status, _, errors = run.wait()
    [line] = errors.splitlines()
    assert (status, "MissingChroot" in line) == (125, True)


@pytest.mark.slow
def test_command_acquiring_enclosing_lock_raises_would_deadlock(zkfence_ensemble: LocalEnsemble) -> None:
    """Without deadlock detection, the program would hang silently."""
    program = (
        "import os, zkfence\n"
        "with zkfence.connect(os.environ['ZKFENCE_ZK']) as zk:\n"
        "    zkfence.FencedLock(zk, 'other').acquire().release()\n"
        "    zkfence.FencedLock(zk, 'nightly').acquire()"
    )
    with running(zkfence_ensemble.hosts, "nightly", command=(sys.executable, "-c", program)) as run:
        status, _, errors = run.wait()
    assert status == 1
    assert "WouldDeadlock" in errors


@pytest.mark.slow
def test_would_deadlock_names_token_of_holder_in_older_epoch(zkfence_ensemble, zkfence_namespace):
    program = (
        "import os, zkfence\n"
        "token = zkfence.Token.parse(os.environ['ZKFENCE_TOKEN'])\n"
        "print(token.dotted)\n"
        "zkfence.FencedLock._ceiling = token.sequence + 1\n"  # the next contender starts a new epoch
        "with zkfence.connect(os.environ['ZKFENCE_ZK']) as zk:\n"
        f"    zkfence.FencedLock(zk, 'a', namespace={zkfence_namespace!r}).acquire()"
    )
    command = (sys.executable, "-c", program)
    with running(zkfence_ensemble.hosts, "a", "--namespace", zkfence_namespace, command=command) as run:
        _, token, errors = run.wait()
    assert "WouldDeadlock" in errors
    assert f"token {token.strip()}" in errors


@pytest.mark.slow
def test_nested_run_detects_deadlock_behind_other_waiters(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    name, options = "a&b=c ü", ("--namespace", zkfence_namespace)
    lock = FencedLock(zkfence_zk, name, namespace=zkfence_namespace)
    nested = (ZKFENCE, "run", "other", *options, "--", ZKFENCE, "run", name, *options, "--", "true")
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        with lock:
            run = stack.enter_context(running(zkfence_ensemble.hosts, name, *options, command=nested))
            eventually(lambda: len(lock.contenders()) == 2, "the outer run is queued")
            for _ in range(3):
                pool.submit(lambda: lock.acquire().release())
            eventually(lambda: len(lock.contenders()) == 5, "three waiters are queued behind it")
        status, _, errors = run.wait()
    assert (status, "WouldDeadlock" in errors) == (125, True)


@pytest.mark.slow
def test_temporary_lock_is_removed_after_command(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    options = ("--namespace", zkfence_namespace, "--temporary")
    with running(zkfence_ensemble.hosts, "a", *options, command=("true",)) as run:
        assert run.wait()[0] == 0
    eventually(lambda: not zkfence_zk.get_children(f"{zkfence_namespace}/locks"), "the lock is removed")


@pytest.mark.slow
def test_nested_run_reports_deadlock_only_if_parents_hold_all_permits(zkfence_ensemble, zkfence_namespace):
    options = ("--namespace", zkfence_namespace, "--permits", "2")
    again = (ZKFENCE, "run", "a", *options, "--")
    nested = (*again, "sh", "-c", 'echo second; "$@"', "sh", *again, "echo", "third")
    with running(zkfence_ensemble.hosts, "a", *options, command=nested) as run:
        status, out, errors = run.wait()
    assert (status, out, "WouldDeadlock" in errors) == (125, "second\n", True)


@pytest.mark.slow
def test_sigterm_terminates_process_group_and_orphans(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    options = ("--namespace", zkfence_namespace)
    leaving = 'setsid sh -c "trap : TERM; echo; while :; do sleep 1000; done" & sleep 1000'
    with running(zkfence_ensemble.hosts, "a", *options, "--session-timeout", "4", command=("sh", "-c", leaving)) as run:
        assert run.line()
        with running(zkfence_ensemble.hosts, "a", *options, "--no-wait", command=("true",)) as other:
            assert other.wait() == (124, "", "")
        run.process.terminate()
        assert run.wait()[0] == 128 + signal.SIGTERM
        assert run.processes() == []
    with FencedLock(zkfence_zk, "a", namespace=zkfence_namespace).acquire(timeout=0):
        pass


@pytest.mark.slow
def test_restart_reacquires_lock_until_sigint(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    options = ("--namespace", zkfence_namespace, "--restart")
    command = ("sh", "-c", 'echo "$ZKFENCE_TOKEN"; [ "$ZKFENCE_TOKEN" = 2147483648 ] || sleep 1000')
    with running(zkfence_ensemble.hosts, "a", *options, command=command) as run:
        assert [run.line(), run.line()] == ["2147483648\n", "2147483649\n"]
        # A shell that is just starting a command defers the signal until that command exits.
        eventually(lambda: any(each.startswith("sleep") for each in run.processes()), "it sleeps")
        run.process.send_signal(signal.SIGINT)
        assert run.wait()[0] == -signal.SIGINT  # killed by SIGINT, so a calling shell also stops its loop


@pytest.mark.slow
def test_job_control_works_and_suspended_command_keeps_lock(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    lock = FencedLock(zkfence_zk, "a", namespace=zkfence_namespace)
    command = 'read x; echo "got $x"; read x; echo "and $x"; exec cat'
    options = f"--zk {zkfence_ensemble.hosts} --namespace {zkfence_namespace}"
    with shell_on_a_terminal() as (type_in, read_until):
        type_in(f"{ZKFENCE} run a {options} -- sh -c '{command}'\n")
        type_in("one\n")
        read_until("got one")
        type_in("\x1a")  # Ctrl-Z
        read_until("Stopped")
        read_until(PROMPT)
        assert lock.holder() is not None
        type_in("fg\n")
        type_in("two\n")
        read_until("and two")
        type_in("\x03")  # Ctrl-C
        read_until(PROMPT)
        type_in("echo status $?\n")
        read_until("status 130")
    assert lock.holder() is None


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [True, False])
def test_terminal_modes_are_restored_only_after_a_killed_command(
    is_lost, zkfence_ensemble, zkfence_zk, zkfence_namespace
):
    options = f"--zk {zkfence_ensemble.hosts} --namespace {zkfence_namespace}"
    with shell_on_a_terminal() as (type_in, read_until):
        command = "stty -echo; echo mode $((1 + 1)); read line"
        report = "echo status $?; stty -a | grep -ow -e -echo -e echo"
        type_in(f"{ZKFENCE} run a {options} -- sh -c '{command}'; {report}\n")
        read_until("mode 2")
        if is_lost:
            zkfence_zk.delete(f"{zkfence_namespace}/locks/a", recursive=True)
        else:
            type_in("\n")
        read_until("status 123\r\necho" if is_lost else "status 0\r\n-echo")


@contextlib.contextmanager
def shell_on_a_terminal() -> Iterator[tuple[Callable[[str], object], Callable[[str], None]]]:
    """Start an interactive bash on a pty. Yield functions to type text and to wait for output."""
    ours, theirs = os.openpty()
    output = b""

    def read_until(text: str) -> None:
        nonlocal output
        while text.encode() not in output:
            readable, _, _ = select.select([ours], [], [], TIMEOUT)
            assert readable, f"there is no {text!r} in {output!r}"
            output += os.read(ours, 65536)
        output = output.partition(text.encode())[2]

    shell = subprocess.Popen(
        [sys.executable, "-c", ON_A_TERMINAL, "/bin/bash", "--norc", "-i"],
        stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True, env={**os.environ, "PS1": PROMPT},
    )  # fmt: skip
    os.close(theirs)
    try:
        yield lambda text: os.write(ours, text.encode()), read_until
    finally:
        shell.kill()
        shell.wait()
        os.close(ours)


def assert_killed_before_regrant(ensemble: LocalEnsemble, client: KazooClient, runs: int) -> None:
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(Proxy(ensemble.nodes[0].address))
        names = [f"cut-off-{uuid.uuid4().hex}" for _ in range(runs)]
        started = [
            stack.enter_context(
                running(network.address, name, "--session-timeout", "4", command=("sh", "-c", IGNORES_SIGNALS))
            )
            for name in names
        ]
        for run in started:
            assert run.line()
            eventually(lambda run=run: len(run.processes()) == 5, "all processes have started", every=0.1)
        watch = stack.enter_context(Stopwatch())
        network.refuse()
        for name, run in zip(names, started, strict=True):
            with FencedLock(client, name).acquire(timeout=TIMEOUT):
                # If the whole machine stalls past the session timeout, the kill cannot happen in time.
                assert run.processes() == [] or watch.stall_time > 0.1
            status, _, errors = run.wait()
            assert (status, "is lost" in errors) == (123, True)


@pytest.mark.slow
def test_command_is_killed_before_lock_is_regranted(zkfence_ensemble: LocalEnsemble, zkfence_zk: KazooClient) -> None:
    assert_killed_before_regrant(zkfence_ensemble, zkfence_zk, runs=2)


@pytest.mark.long
@pytest.mark.parametrize("_", range(10))
def test_command_is_killed_before_lock_is_regranted_50_times(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: KazooClient, _: int
) -> None:
    assert_killed_before_regrant(zkfence_ensemble, zkfence_zk, runs=5)


@pytest.mark.long
@pytest.mark.parametrize("silent", [5, 6])
def test_slow_initial_connection_does_not_lose_lock(
    silent: int, zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    options = ("--namespace", zkfence_namespace, "--session-timeout", "4")
    with Proxy(zkfence_ensemble.nodes[0].address) as network:
        network.hold_traffic()
        with running(network.address, "a", *options, command=("sleep", "3")) as run:
            time.sleep(silent)
            network.heal()
            assert run.wait() == (0, "", "")


@pytest.mark.slow
@pytest.mark.parametrize("killed", ["launcher", "supervisor"])
def test_killing_supervisor_kills_command_and_removes_files(
    killed: str,
    zkfence_ensemble: LocalEnsemble,
    zkfence_zk: KazooClient,
    zkfence_namespace: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with running(
        zkfence_ensemble.hosts, "killed", "--namespace", zkfence_namespace, "--session-timeout", "4",
        command=("sh", "-c", IGNORES_SIGNALS),
    ) as run:  # fmt: skip
        assert run.line()
        assert len(list(tmp_path.iterdir())) == 1
        names = [Path(f"/proc/{run.supervisor()}/{file}").read_text() for file in ("comm", "cmdline")]
        assert "zkfence" not in "".join(names)  # otherwise `killall zkfence` would kill both supervisor processes
        os.kill(run.process.pid if killed == "launcher" else run.supervisor(), signal.SIGKILL)
        with FencedLock(zkfence_zk, "killed", namespace=zkfence_namespace).acquire(timeout=TIMEOUT):
            assert run.processes() == []
        assert run.wait()[0] == (-signal.SIGKILL if killed == "launcher" else 125)
        assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_full_stderr_pipe_does_not_block_kill_or_restart(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    program = (
        "import os, select, time\n"
        "while select.select([], [2], [], 0)[1]: os.write(2, b'x' * 4096)\n"
        "print(os.getpid(), flush=True)\n"
        "time.sleep(1000)"
    )
    options = ("--namespace", zkfence_namespace, "--restart")
    with running(zkfence_ensemble.hosts, "a", *options, command=(sys.executable, "-c", program)) as run:
        first = Path("/proc", run.line().strip())
        zkfence_zk.delete(FencedLock(zkfence_zk, "a", namespace=zkfence_namespace).contenders()[0].path)
        eventually(lambda: not os.access(first, os.F_OK), "the command is killed")
        eventually(run.processes, "the command is restarted", every=0.1)


@pytest.mark.slow
def test_new_nodes_use_given_or_inherited_acl(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    entry = make_digest_acl("worker", "pw", all=True)
    zkfence_zk.add_auth("digest", "worker:pw")
    options = ("--namespace", zkfence_namespace, "--zk-auth", "digest:worker:pw")
    for name, more in [("given", ("--acl", f"digest:{entry.id.id}:cdrwa")), ("inherited", ())]:
        with running(zkfence_ensemble.hosts, name, *options, *more, command=("true",)) as run:
            assert run.wait() == (0, "", "")
        assert zkfence_zk.get_acls(f"{zkfence_namespace}/locks/{name}")[0] == [entry]


# Prints each signal that it receives. On SIGTERM, it lets its worker finish and exits with the worker's status.
SERVICE = """
import signal, subprocess, sys
worker = subprocess.Popen("cat", stdin=subprocess.PIPE)
signals = signal.valid_signals() - {signal.SIGCHLD}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
print("ready", flush=True)
while (signum := signal.sigwait(signals)) != signal.SIGTERM:
    print(int(signum), flush=True)
worker.communicate()
sys.exit(worker.returncode)
"""


@pytest.fixture
def start(zkfence_ensemble, zkfence_namespace):
    """Yield a factory that starts `zkfence run` on the same lock as the `lock` fixture."""
    with contextlib.ExitStack() as stack:
        yield lambda *options, command: stack.enter_context(
            running(zkfence_ensemble.hosts, "a", "--namespace", zkfence_namespace, *options, command=command)
        )


@pytest.fixture
def lock(zkfence_zk, zkfence_namespace):
    return FencedLock(zkfence_zk, "a", namespace=zkfence_namespace)


@pytest.mark.slow
def test_background_process_finishes_although_an_unrelated_process_exits(start, tmp_path, monkeypatch):
    fault = f"{Path(exiting_process.__file__).read_text()}\nfail_below('/proc/{os.getpid()}/', setattr)"
    (tmp_path / "sitecustomize.py").write_text(fault)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    run = start(command=("sh", "-c", "(sleep 1; echo finished) &"))
    assert run.wait()[:2] == (0, "finished\n")


@pytest.mark.slow
def test_signals_are_forwarded_without_stopping_restart_loop(start, lock, zkfence_zk):
    run = start("--restart", command=(sys.executable, "-c", SERVICE))
    assert run.line() == "ready\n"
    others = {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD, signal.SIGTERM, signal.SIGINT}
    for signum in sorted(signal.valid_signals() - others):
        run.process.send_signal(signum)
        assert run.line() == f"{signum:d}\n"
    zkfence_zk.delete(lock.holder().path)
    assert "ready\n" in iter(run.line, "")


@pytest.mark.slow
def test_signal_main_only_option_does_not_signal_child_processes(start):
    run = start("--signal-main-only", "--restart", "--hold-at-least", "1h", command=(sys.executable, "-c", SERVICE))
    assert run.line() == "ready\n"
    run.process.send_signal(signal.SIGHUP)
    assert run.line() == "1\n"
    run.process.terminate()
    assert run.wait() == (0, "", "")


@pytest.mark.slow
def test_command_killed_by_sighup_is_not_restarted(start):
    run = start("--restart", command=("sh", "-c", "echo; exec sleep 1000"))
    assert run.line()
    run.process.send_signal(signal.SIGHUP)
    assert run.wait() == (128 + signal.SIGHUP, "", "")


@pytest.mark.slow
def test_suspended_waiter_does_not_run_command_or_block_queue(start, lock):
    with lock:
        run = start(command=("sh", "-c", 'echo "$ZKFENCE_TOKEN"; exec sleep 1000'))
        eventually(lambda: len(lock.contenders()) == 2, "the run is queued")
        run.process.send_signal(signal.SIGTSTP)
        eventually(run.is_stopped, "the job is stopped")
        run.wait_for_forwarded_signals()
    with lock.acquire(timeout=TIMEOUT) as other_grant:
        run.process.send_signal(signal.SIGCONT)
    assert int(run.line()) > other_grant.token
    run.process.send_signal(signal.SIGTSTP)
    eventually(run.is_stopped, "the job is stopped with its command")


@pytest.mark.slow
@pytest.mark.parametrize(("inherited", "status"), [(signal.default_int_handler, -signal.SIGINT), (signal.SIG_IGN, 0)])
def test_sigint_just_before_exec_acts_as_on_the_command(start, lock, inherited, status):
    with lock:
        previous = signal.signal(signal.SIGINT, inherited)
        try:
            run = start(command=("true",))
        finally:
            signal.signal(signal.SIGINT, previous)
        eventually(lambda: len(lock.contenders()) == 2, "the run is queued")
        # The command's process already exists, and blocks signals until just before it calls exec.
        [command] = children_of(run.supervisor())
        os.kill(command, signal.SIGINT)
    assert run.wait() == (status, "", "")


def test_background_writer_may_finish_after_command_exits(start):
    run = start(command=("sh", "-c", "(while kill -0 $$; do sleep 0.1; done 2>/dev/null; echo flushed) & exit 255"))
    assert run.wait() == (255, "flushed\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "setsid"])
def test_lingering_background_process_is_terminated_and_reported(start, prefix):
    run = start(command=("sh", "-c", f"{prefix} sh -c 'sleep 1000; echo done' >/dev/null 2>&1 &"))
    status, _, errors = run.wait()
    assert (status, "terminating sh, which" in errors, run.processes()) == (125, True, [])


@pytest.mark.slow
def test_abandoned_sleep_does_not_keep_a_logging_pipe_open(start):
    run = start(command=("bash", "-c", "exec > >(sort); sleep 1000 & echo finished"))
    assert run.wait() == (0, "finished\n", "")


@pytest.mark.slow
def test_script_with_the_name_of_a_helper_is_unfinished_work(start, tmp_path):
    (tmp_path / "sleep").write_text("#!/bin/sh\nsleep 1000\necho done\n")
    (tmp_path / "sleep").chmod(0o755)
    assert start(command=("sh", "-c", f"{tmp_path}/sleep &")).wait()[:2] == (125, "")


@pytest.mark.slow
def test_idle_helpers_are_terminated_silently_and_keep_the_status(start, tmp_path):
    cache = f"printf 'url=https://a:b@example.invalid\\n' | git credential-cache --socket {tmp_path}/s/s store"
    run = start(command=("sh", "-ec", f"sleep 1000 & {cache}"))
    assert (run.wait(), run.processes()) == ((0, "", ""), [])


@pytest.mark.slow
@pytest.mark.parametrize("status", [0, 123, 143])
def test_gpg_agent_outlives_the_job_that_started_it(status, start, tmp_path, zkfence_zk, zkfence_namespace):
    (tmp_path / "gpg-agent").symlink_to(sys.executable)
    agent = f"{tmp_path}/gpg-agent -c 'import os, time; print(os.getpid()); os.close(1); os.close(2); time.sleep(300)'"
    run = start(command=("sh", "-c", f"PYTHONUNBUFFERED=1 setsid --fork {agent}; {'sleep 1000' if status else ''}"))
    pid = int(run.line())
    if status == 123:
        zkfence_zk.delete(f"{zkfence_namespace}/locks/a", recursive=True)
    elif status:
        run.process.terminate()
    assert run.wait()[0] == status
    assert not has_exited(pid)
    os.kill(pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize("status", [123, 143])
def test_exit_status_is_nonzero_if_background_process_is_interrupted(status, start, zkfence_zk, zkfence_namespace):
    run = start(
        command=("sh", "-c", "(while kill -0 $$; do sleep 0.1; done 2>/dev/null; echo; sleep 1000; echo done) &")
    )
    assert run.line()
    if status == 123:
        zkfence_zk.delete(f"{zkfence_namespace}/locks/a", recursive=True)
    else:
        run.process.terminate()
    assert run.wait()[0] == status


@pytest.mark.slow
def test_lock_loss_is_reported_if_background_process_exits_first(start, lock):
    writer = "(while kill -0 $$; do sleep 0.1; done 2>/dev/null; exec sh -c 'echo $$; exec sleep 1000') &"
    run = start("--session-timeout", "4", command=("sh", "-c", writer))
    background, supervisor = int(run.line()), run.supervisor()
    freeze(supervisor)
    with lock.acquire(timeout=TIMEOUT):
        os.kill(background, signal.SIGKILL)  # like a writer that the store has rejected
        eventually(lambda: has_exited(background), "the background process has exited")
        thaw(supervisor)
        assert run.wait()[0] == 123


SIGTERM_RIGHT_AFTER_EXIT = """
import os, signal, time
from zkfence.cli._run import _supervisor

def reap_then_receive_sigterm(reap=_supervisor.reap):
    for child in reap():
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.2)  # lets the signal thread run first
        yield child

_supervisor.reap = reap_then_receive_sigterm
"""


@pytest.mark.slow
def test_shutdown_right_after_exit_reports_interrupted_background_process(start, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(SIGTERM_RIGHT_AFTER_EXIT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    status, _, errors = start(command=("sh", "-c", "(sleep 1000; echo done) &")).wait()
    assert (status, "outlived the command" in errors) == (143, True)


@pytest.mark.slow
def test_shutdown_before_exit_is_noticed_reports_interrupted_background_process(start):
    run = start(command=("sh", "-c", "trap 'exit 0' USR1; (sleep 1000; echo done) & echo $$; wait"))
    command, supervisor = int(run.line()), run.supervisor()
    time.sleep(0.2)  # lets the supervisor start waiting, so that it handles SIGTERM before it reaps the command
    freeze(supervisor)
    os.kill(command, signal.SIGUSR1)
    eventually(lambda: has_exited(command), "the command has exited")
    os.kill(supervisor, signal.SIGTERM)
    thaw(supervisor)
    status, _, errors = run.wait()
    assert (status, "outlived the command" in errors) == (143, True)


@pytest.mark.slow
def test_background_writer_may_finish_after_command_handles_shutdown(start):
    writer = "(while kill -0 $$; do sleep 0.1; done 2>/dev/null; sleep 0.2; echo flushed) &"
    run = start("--signal-main-only", command=("sh", "-c", f"trap 'exit 0' TERM; {writer} echo; wait"))
    assert run.line()
    run.process.terminate()
    assert run.wait() == (0, "flushed\n", "")


@pytest.mark.slow
def test_access_denied_on_release_preserves_exit_status_and_frees_lock(start, lock):
    status, _, errors = start("--acl", "world:anyone:crwa", command=("sh", "-c", "exit 3")).wait()
    assert (status, "AccessDenied" in errors, "Traceback" in errors) == (3, True, False)
    assert lock.contenders() == []


@pytest.mark.slow
def test_closed_standard_streams_stay_closed_in_command(zkfence_ensemble, zkfence_namespace):
    check = "for fd in 0 1 2; do [ -e /proc/$$/fd/$fd ] && exit 9; done; exit 3"
    run = [ZKFENCE, "run", "a", "--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace, "--"]
    for command, status in [(["sh", "-c", check], 3), (["no-such-command"], 127)]:
        result = subprocess.run(["sh", "-c", '"$@" <&- >&- 2>&-', "sh", *run, *command], timeout=TIMEOUT)
        assert result.returncode == status


@pytest.mark.slow
def test_reader_gets_eof_when_command_closes_stdout(start):
    run = start(command=("sh", "-c", "exec sleep 1000 >&-"))
    assert select.select([run.process.stdout], [], [], TIMEOUT)[0]
    assert (run.line(), run.process.poll()) == ("", None)


@pytest.mark.slow
@pytest.mark.parametrize("ended_by", ["time", "signal", "loss"])
def test_hold_at_least_option_preserves_exit_status(ended_by, start, lock, zkfence_zk):
    run = start("--hold-at-least", "300ms" if ended_by == "time" else "1h", command=("sh", "-c", "echo $$; exit 7"))
    command = Path("/proc", run.line().strip())
    eventually(lambda: not os.access(command, os.F_OK), "the command has exited")
    if ended_by == "signal":
        with pytest.raises(LockTimeout):
            lock.acquire(timeout=0.5)
        eventually(lambda: len(lock.contenders()) == 1, "the waiter that timed out has left the queue")
        run.process.terminate()
    elif ended_by == "loss":
        zkfence_zk.delete(lock.holder().path)
    assert run.wait()[0] == 7
    assert lock.holder() is None


@pytest.mark.slow
@pytest.mark.parametrize("store", ["my data", "sqlite:marks.db?lock_timeout=5s"])
def test_exported_store_url_works_from_another_directory(store, start, tmp_path, monkeypatch):
    (tmp_path / "50%?" / "my data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "50%?")
    Path("marks.db").touch()
    run = start("--store", store, "--timeout", "1m", command=("printenv", "ZKFENCE_RUN_STORE", "ZKFENCE_TOKEN"))
    url, token = run.wait()[1].splitlines()
    monkeypatch.chdir(tmp_path)
    with open_receiver(url) as receiver:
        assert receiver.mark("a").token == int(token)


def test_exported_store_url_has_absolute_paths(monkeypatch):
    monkeypatch.chdir("/usr")
    url = "rediss://localhost?password_file={0}secret&prefix=a&ssl_ca_certs={0}ca.pem&ssl_keyfile=/key"
    assert absolute(url.format("")) == url.format("/usr/")


@pytest.mark.slow
def test_nonexistent_store_is_rejected_and_not_created(start, tmp_path):
    assert start("--store", str(tmp_path / "typo.db"), command=("true",)).wait()[0] == 125
    assert list(tmp_path.iterdir()) == []
