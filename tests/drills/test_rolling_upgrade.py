"""Drill of docs/runbooks/upgrade-zookeeper.md: from the system's version to that of `make test-current`."""

import os
import re
from collections.abc import Iterator

import pytest

import zkfence
from zkfence.testing import LocalEnsemble, LocalNode
from zkfence.testing._installation import CLASSPATH_VARIABLE, _debian_classpath

from .tools.procedures import code_blocks, run

OLD, NEW = _debian_classpath(), os.environ.get(CLASSPATH_VARIABLE)

pytestmark = pytest.mark.skipif(
    not (OLD and NEW), reason="an upgrade needs Debian's ZooKeeper and a newer one: run `make test-current`"
)


@pytest.fixture
def ensemble() -> Iterator[LocalEnsemble]:
    # A follower of a busy machine must not be dropped, or the leader could change without a restart.
    options = ["-Dznode.container.checkIntervalMs=100", "-Dzookeeper.leader.maxTimeToWaitForEpoch=2000"]
    with LocalEnsemble(3, classpath=OLD, durable=False, sync_limit=100, jvm_options=options) as servers:
        yield servers


def upgrade(node: LocalNode) -> None:
    node.stop()
    node._command = [NEW if word == OLD else word for word in node._command]
    node.restart()


def versions(report: str) -> dict[str, str]:
    """Return the version of each available server, by address."""
    return dict(re.findall(r"^\w+ +(\S+) +(?:leader|follower), ZooKeeper ([\d.]+)", report, re.MULTILINE))


def test_transfers_continue_through_rolling_upgrade(bank, ensemble):
    (check,) = code_blocks("upgrade-zookeeper.md", "Steps")

    def wait_for_all_servers() -> str:
        reports = []

        def are_available():
            reports.append(run(bank, check))
            return "3 of 3 servers are available, the leader is" in reports[-1]

        bank.wait_for(are_available, "the check reports all servers")
        return reports[-1]

    bank.expected_errors = (zkfence.LockLost, zkfence.NotConnected)  # if an election is slow
    bank.start()
    bank.wait_for_progress()
    report = wait_for_all_servers()
    (old,) = set(versions(report).values())
    leader = re.search(r"the leader is (\S+)", report)[1]

    for done, node in enumerate(sorted(ensemble.nodes, key=lambda node: node.address == leader), 1):
        upgrade(node)
        node.wait_until_serving()
        found = versions(wait_for_all_servers())
        if found[node.address] == old:
            pytest.skip(f"an upgrade needs two versions of ZooKeeper, but both are {old}")
        assert list(found.values()).count(old) == 3 - done
        bank.wait_for_progress()
        bank.replay()

    bank.audit()
