"""Redis recognizes a retried script by its digest, so releases must agree on it during a rolling upgrade."""

import subprocess
import sys

from .tools.baselines import LAST_RELEASE, TOP, environment_for

PROGRAM = """
import sys, uuid
from zkfence_receivers import open_receiver
from zkfence_receivers.conformance import Grant

with open_receiver(f"{sys.argv[1]}?prefix={uuid.uuid4().hex}") as store:
    store.claim("stock", Grant(7)).run_script("return ARGV[1]", args=[3])
    print(store.mark("stock").digest)
"""


def test_script_call_has_the_same_digest(old_sources, zkfence_redis):
    command = [sys.executable, "-c", PROGRAM, zkfence_redis.url]
    old, new = (
        subprocess.check_output(command, cwd=sources, env=environment_for(sources))
        for sources in (old_sources(LAST_RELEASE), TOP)
    )
    assert new == old
