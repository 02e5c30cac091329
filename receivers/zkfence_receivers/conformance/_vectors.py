"""The test vectors in ``admit_vectors.json``, and request sequences that produce their initial states."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from importlib.resources import files
from itertools import product
from typing import Any, Final

from .._request import ABSENT, EXISTED, Request
from ..words import Action, Mark, Mode, Stamp, Token, Verdict, admit, with_reply

_TABLE: Final[dict[str, Any]] = json.loads(files("zkfence_receivers").joinpath("admit_vectors.json").read_text("utf-8"))
INVALID_TOKENS: Final[list[str]] = _TABLE["invalid_tokens"]


@dataclass(frozen=True, slots=True)
class Vector:
    name: str
    mark: Mark | None
    data_present: bool
    stamp: Stamp
    action: Action
    payload: bytes
    verdict: Verdict
    after: Mark | None

    def request(self, resource: str) -> Request:
        return Request(resource, self.action, self.stamp, self.payload)


def _vector(fields: dict[str, Any]) -> Vector:
    def mark(value: dict[str, Any] | None) -> Mark | None:
        return None if value is None else Mark.from_json(json.dumps(value), fields["name"])

    return Vector(
        fields["name"],
        mark(fields["mark"]),
        fields["data_present"],
        Stamp.from_json(json.dumps(fields["stamp"])),
        Action(fields["action"]),
        fields["payload"].encode(),
        Verdict(fields["verdict"]),
        mark(fields["after"]),
    )


VECTORS: Final = [_vector(fields) for fields in _TABLE["vectors"]]
_PAYLOADS: Final = sorted({vector.payload for vector in VECTORS})


@dataclass(slots=True)
class Oracle:
    """A reference model of one resource, based only on the admission rule."""

    mark: Mark | None = None
    data: bytes | None = None

    def perform(self, request: Request) -> tuple[bytes | None, bool, bool]:
        """Apply ``request`` and return ``(data, existed, duplicate)``, or raise the error that a receiver would."""
        before = self.data
        decision = request.judge(self.mark, data_present=before is not None)
        if decision.verdict is Verdict.DUPLICATE:
            assert decision.mark is not None
            return None, decision.mark.reply == EXISTED, True
        self.mark = decision.mark
        if request.action in (Action.WRITE, Action.CHANGE):
            self.data = request.payload
        elif request.action is Action.DELETE:
            self.data = None
            assert self.mark is not None
            self.mark = with_reply(self.mark, request.stamp, ABSENT if before is None else EXISTED)
        return before if request.action is Action.READ else None, before is not None, False


@dataclass(frozen=True, slots=True)
class History:
    """The setup for a test vector: optional preexisting data, followed by requests."""

    planted: bytes | None
    requests: list[Request]

    def replay(self) -> Oracle:
        oracle = Oracle(data=self.planted)
        for request in self.requests:
            oracle.perform(request)
        return oracle


@cache
def history(vector: Vector, resource: str) -> History:
    """Return a history that produces the vector's initial mark and data.

    Some marks are unreachable, such as a write's digest combined with an older written token. For those, a different
    digest or reply is accepted if it yields the same verdict.
    """
    if vector.mark is None:
        return History(b"data" if vector.data_present else None, [])
    for relaxed in (False, True):
        for candidate in _histories(vector.mark, resource):
            state = candidate.replay()
            if state.mark is None or (state.data is not None) != vector.data_present:
                continue
            mark = replace(state.mark, digest=vector.mark.digest, reply=vector.mark.reply) if relaxed else state.mark
            if mark == vector.mark and _verdict(vector, state) is vector.verdict:
                return candidate
    raise LookupError(f"no known sequence of requests reaches the initial state of {vector.name!r}")


def _verdict(vector: Vector, start: Oracle) -> Verdict:
    request = vector.request("")
    return admit(start.mark, request.stamp, request.action, request.digest, data_present=start.data is not None).verdict


def _histories(mark: Mark, resource: str) -> Iterator[History]:
    """Yield candidate histories made of an older holder's changes, this holder's request and an unnumbered write."""
    first = Stamp(mark.written or Token(1), mark.lock, "guid-of-an-older-one")
    own = Stamp(mark.token, mark.lock, mark.holder, op=mark.op or None)
    unnumbered = replace(own, op=None)
    earliest = unnumbered if first.token == mark.token else first
    write = Request(resource, Action.WRITE, earliest, b"data")
    delete = Request(resource, Action.DELETE, earliest)
    starts: list[list[Request]] = [[], [write], [write, delete], [delete]]
    if mark.token > 1 and mark.written is None:
        starts.append([Request(resource, Action.CLAIM, first)])
    reader = Request(resource, Action.CLAIM, replace(unnumbered, mode=Mode.READ))
    last = [[Request(resource, action, own, payload)] for action, payload in product(Action, _PAYLOADS)]
    for start, own_last, after in product(
        starts, [[], [reader], *last], [[], [Request(resource, Action.WRITE, unnumbered)]]
    ):
        if start or own_last:
            yield History(None, [*start, *own_last, *after])
    yield History(b"data", [Request(resource, Action.ADOPT, own)])
