"""Step-by-step tests of semaphore slots against the ZooKeeper model."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.simulation.randomness import Randomness
from tests.simulation.zookeeper import Connection, Leader
from zkfence._core import _operations as core
from zkfence._core._acquire import Acquisition
from zkfence._core._attempt import Attempt
from zkfence._core._cache import Cache
from zkfence._core._kinds import EXCLUSIVE, semaphore
from zkfence._core._layout import Layout, dump, slot_name
from zkfence._core._queue import Granted
from zkfence._core._release import leave
from zkfence._core._semaphore import SlotAcquisition

LAYOUT = Layout("/z")
BATCHES = 200  # upper bound that detects an infinite loop


class Client:
    """A synchronous client whose server never lags. It does not support waiting."""

    connection = 1
    session_timeout = 10.0

    def __init__(self, leader: Leader, session_id: int = 7) -> None:
        self.session_id = session_id
        leader.live.add(session_id)
        self._server = Connection(leader, session_id, leader.zxid)
        self.cache = Cache(self)
        self._unbroken = set()
        self._ids = iter(range(1000))

    def is_awaited(self, path: str) -> bool:
        return False

    def is_unbroken(self, seal: core.Seal) -> bool:
        return seal in self._unbroken

    def remaining(self) -> float:
        return self.session_timeout

    def fresh_id(self) -> str:
        return f"{self.session_id}-{next(self._ids)}"

    def run(self, steps: Any, before: Callable[[core.Batch], object] = lambda batch: None) -> Any:
        """Run the generator and return its result, calling ``before`` before each batch."""
        response: object = None
        for _ in range(BATCHES):
            try:
                effect = steps.send(response)
            except StopIteration as stop:
                return stop.value
            assert not isinstance(effect, core.WaitChanged)
            response = None
            if isinstance(effect, core.Batch):
                before(effect)
                self._server.advance(self._server.leader.zxid)
                for index, operation in enumerate(effect.operations):
                    self._server.requests.append((operation, None, index))
                    self._server.execute()
                results = [entry[1] for entry in self._server.out if not isinstance(entry, str)]
                if LAYOUT.namespace in self._server.out:
                    self._unbroken.clear()
                self._unbroken |= {getattr(each, "seal", None) for each in effect.operations}
                self._server.out.clear()
                response = core.Replies(0.0, tuple(results))
        raise AssertionError("it goes on for ever")

    def exclusive(self, slot: int, *, ceiling: int = 5) -> Acquisition:
        guid = self.fresh_id()
        attempt = Attempt(LAYOUT, slot_name("a", slot), guid, dump(guid=guid), EXCLUSIVE)
        return Acquisition(attempt, self, fresh_id=self.fresh_id, wait=False, ceiling=ceiling)

    def permit(self) -> Acquisition:
        guid = self.fresh_id()
        attempt = Attempt(LAYOUT, "a", guid, dump(guid=guid), semaphore(2))
        return Acquisition(attempt, self, fresh_id=self.fresh_id)

    def semaphore(self) -> SlotAcquisition:
        return SlotAcquisition(self.permit(), self, [0, 1], self.exclusive, wait=True)


@pytest.fixture
def leader() -> Leader:
    return Leader(Randomness(0))


def test_slot_held_in_older_epoch_does_not_hide_free_slot(leader: Leader) -> None:
    """The held slot appears free because its newest counter path is empty."""
    client = Client(leader)
    assert client.run(client.exclusive(0).run()) is not None
    rolling = client.exclusive(0, ceiling=1)  # the low ceiling forces a roll
    assert client.run(rolling.run()) is None
    client.run(leave(rolling.attempts[0], client))
    granted: Granted = client.run(client.semaphore().run())
    assert granted.slot == 1


def test_permit_node_of_other_client_at_same_path_is_not_reused(leader: Leader) -> None:
    """The namespace is recreated after the client's permit was granted."""
    client, other = Client(leader), Client(leader, 8)
    acquisition = client.semaphore()
    (permit,) = acquisition.attempts
    exchanged: list[str] = []

    def exchange(batch: core.Batch) -> None:
        if batch.operations[0] == core.Exists(permit.path) and not exchanged:
            exchanged.append(permit.path)
            draft = leader.draft()
            draft.delete_all("/z")
            leader.commit(draft)
            other.run(other.permit().run())
            assert leader.tree[permit.path].ephemeralOwner == other.session_id

    assert client.run(acquisition.run(), exchange) is not None
    assert exchanged
    assert leader.tree[permit.path].ephemeralOwner == client.session_id
