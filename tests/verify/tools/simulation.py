"""Simulates workers, a lock and a receiver under random interleavings.

Sessions expire unnoticed, requests are delayed and responses are lost. The resulting histories are valid unless the
given store is buggy.
"""

import itertools
import random
from collections.abc import Callable, Generator
from typing import Any

from zkfence.verify import History, Nodes, Operation
from zkfence.verify._recorded_receivers import value_of
from zkfence_receivers import Action, MemoryReceiver, Mode, Receiver, ReceiverError, Request, Stamp, Token
from zkfence_receivers.words import Stamps

LOCK = "0f3c9a1e/a"
COUNTER = "/zkfence/locks/a/1"

type Steps = Generator[None, None, Any]


class Simulation:
    """A simulation with workers as generators. Any other step may run at each ``yield``, for any duration."""

    def __init__(
        self, seed: int, store: Receiver | None = None, *, restart_store: Callable[[], None] = lambda: None
    ) -> None:
        self._random = random.Random(seed)
        self._store = store or MemoryReceiver()
        self._restart_store = restart_store
        self._now = 1
        self._ids = itertools.count(1)
        self._zxid = itertools.count(1)
        self._numbers = itertools.count()
        self._queue: dict[int, bool] = {}  # sequence number -> whether the contender is a reader
        self._running: list[Steps] = []
        self.history = History()
        self.nodes = Nodes()
        self.nodes._create(COUNTER, 0, next(self._zxid))

    def run(self, workers: int = 4, rounds: int = 3) -> None:
        self._running = [self._work(f"worker-{number}", number, rounds) for number in range(1, workers + 1)]
        while self._running:
            self._now += self._random.choice((0, 1, 1, 7))
            steps = self._random.choice(self._running)
            try:
                next(steps)
            except StopIteration:
                self._running.remove(steps)
            if self._random.random() < 0.01:
                self._restart_store()
            if self._queue and self._random.random() < 0.03:
                self._delete(self._random.choice(list(self._queue)))  # simulate a session expiry

    # --- lock ----------------------------------------------------------------------------------------------------

    def _work(self, name: str, session: int, rounds: int) -> Steps:
        for _ in range(rounds):
            reads = self._random.random() < 0.3
            acquisition = self._begin(name, "acquire", lock="a")
            yield
            number = next(self._numbers)
            path = f"{COUNTER}/{'r' if reads else 'x'}-{number:010d}"
            self.nodes._create(path, session, next(self._zxid))
            self._queue[number] = reads
            yield
            while number in self._queue and self._is_blocked(number, reads):
                yield
            if number not in self._queue:
                self._end(acquisition, "fail", error="SessionLost")
                continue
            yield  # the lock may be lost between the last check and the return
            token, holder = Token.of(1, number), f"guid-{number}"
            mode = {"mode": "read"} if reads else {}
            self._end(
                acquisition, "ok", lock=LOCK, token=str(token), holder=holder, session=hex(session), node=path, **mode
            )
            yield
            first = Stamp(token, LOCK, holder, Mode.READ if reads else Mode.WRITE, None if reads else 1)
            yield from self._use(name, Stamps(first), reads)
            yield
            if number in self._queue:
                self._delete(number)

    def _is_blocked(self, number: int, reads: bool) -> bool:
        return any(other < number and not (reads and other_reads) for other, other_reads in self._queue.items())

    def _delete(self, number: int) -> None:
        reads = self._queue.pop(number)
        self.nodes._delete(f"{COUNTER}/{'r' if reads else 'x'}-{number:010d}", next(self._zxid))

    # --- resource ------------------------------------------------------------------------------------------------

    def _use(self, name: str, stamps: Stamps, reads: bool) -> Steps:
        if not (yield from self._request(name, Request("r", Action.CLAIM, stamps.take()))):
            return
        known = None
        for line in range(self._random.randrange(4)):
            if known is None or self._random.random() < 0.5:
                reply = yield from self._request(name, Request("r", Action.READ, stamps.reading(), claimed=True))
                if not reply:
                    return
                known = reply.data or b""
            if self._random.random() < 0.2:
                yield from self._read_mark(name)
            if reads:
                continue
            stamp = stamps.take()
            request = Request("r", Action.WRITE, stamp, known + f"{stamp.token}.{line}\n".encode(), claimed=True)
            while not (yield from self._request(name, request, base=known)):
                if self._random.random() < 0.5:
                    return
            known = request.payload

    def _request(self, name: str, request: Request, base: bytes = b"") -> Steps:
        stamp = request.stamp
        fields: dict[str, Any] = {"resource": "r", "lock": LOCK, "token": str(stamp.token), "holder": stamp.holder}
        if stamp.op is not None:
            fields["op"] = stamp.op
        if stamp.mode is Mode.READ:
            fields["mode"] = "read"
        if request.action is Action.WRITE:
            fields["value"] = value_of(request.payload)
            fields["base"] = value_of(base or None)
            fields["added"] = request.payload[len(base) :].decode()
        operation = self._begin(name, request.action.value, **fields)
        yield
        if self._random.random() < 0.1:  # the request is delayed past the caller's timeout
            self._running.append(self._deliver_late(request))
            self._end(operation, "info", error="OutcomeUnknown")
            return None
        try:
            reply = self._store.perform(request)
        except ReceiverError as error:
            yield
            mark = getattr(error, "mark", None)
            known = {} if mark is None else {"mark": str(mark.token)}
            self._end(operation, "fail", error=type(error).__name__, **known)
            return None
        yield
        if self._random.random() < 0.1:
            self._end(operation, "info", error="OutcomeUnknown")
            return None
        found = {"value": value_of(reply.data)} if request.action is Action.READ else {}
        self._end(operation, "ok", **found)
        return reply

    def _deliver_late(self, request: Request) -> Steps:
        for _ in range(self._random.randrange(20)):
            yield
        try:
            self._store.perform(request)
        except ReceiverError:
            return

    def _read_mark(self, name: str) -> Steps:
        operation = self._begin(name, "mark", resource="r")
        yield
        mark = self._store.mark("r")
        yield
        self._end(operation, "ok", mark=None if mark is None else str(mark.token))

    # --- history -------------------------------------------------------------------------------------------------

    def _begin(self, name: str, action: str, **fields: object) -> Operation:
        invocation = {"event": "invoke", "time": self._now, "id": next(self._ids), "action": action, **fields}
        operation = Operation(name, invocation)
        self.history.operations.append(operation)
        return operation

    def _end(self, operation: Operation, outcome: str, **fields: object) -> None:
        operation.complete({"event": outcome, "time": self._now, "id": operation.id, **fields})
