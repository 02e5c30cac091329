"""During an upgrade, task queues pass pickled errors between the last release and this one."""

import subprocess
import sys

import pytest

from .tools.baselines import LAST_RELEASE, TOP, environment_for

PROLOGUE = f"""
import os, pickle, sys, zkfence
assert zkfence.__file__.startswith(os.getcwd())
sys.path.append({str(TOP)!r})

def describe(error):
    print(type(error), sorted(vars(error)), error, file=sys.stderr)
"""
WRITE = """
from tests.words.test_errors import examples
from zkfence_receivers._shared._outcomes import Outcome, record_outcome

errors = examples() + [record_outcome(zkfence.LockLost("a", "expired"), each) for each in Outcome]
for error in errors:
    describe(pickle.loads(pickle.dumps(error)))
print(pickle.dumps(errors).hex())
"""
READ = """
for error in pickle.loads(bytes.fromhex(input())):
    describe(error)
    outcome = vars(error).get("_zkfence_outcome", "rolled_back")
    if outcome != "rolled_back" or type(error).__name__ in ("OutcomeUnknown", "NotPublished", "AlreadyApplied"):
        assert not zkfence.can_retry(error), repr(error)
    if outcome == "committed":
        assert not zkfence.can_retry(error, idempotent=True)
"""


@pytest.mark.parametrize("is_rollback", [False, True])
def test_error_keeps_its_class_attributes_and_doubt_in_the_other_release(old_sources, is_rollback):
    def run(sources, program, given=None):
        command = [sys.executable, "-c", PROLOGUE + program]
        options = {"cwd": sources, "env": environment_for(sources), "capture_output": True, "text": True}
        done = subprocess.run(command, input=given, check=False, **options)
        assert done.returncode == 0, done.stderr
        return done

    old = old_sources(LAST_RELEASE)
    writer, reader = (TOP, old) if is_rollback else (old, TOP)
    written = run(writer, WRITE)
    assert "StaleToken" in written.stderr
    assert run(reader, READ, written.stdout).stderr == written.stderr
