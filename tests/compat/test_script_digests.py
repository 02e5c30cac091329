"""Redis recognizes a retried script by its digest, so releases must agree on it during a rolling upgrade."""

import subprocess
import sys

import pytest

from .tools.baselines import TOP, environment_for, workers_since

PROGRAM = """
import sys, uuid
from zkfence_receivers import open_receiver
from zkfence_receivers.conformance import Grant

with open_receiver(f"{sys.argv[1]}?prefix={uuid.uuid4().hex}") as store:
    store.claim("stock", Grant(7)).run_script("return ARGV[1]", args=[3])
    print(store.mark("stock").digest)
"""


@pytest.mark.parametrize("release", workers_since("0.5.1"))
def test_script_call_has_the_same_digest(old_sources, zkfence_redis, release):
    command = [sys.executable, "-c", PROGRAM, zkfence_redis.url]
    old, new = (
        subprocess.check_output(command, cwd=sources, env=environment_for(sources))
        for sources in (old_sources(release), TOP)
    )
    assert new == old
