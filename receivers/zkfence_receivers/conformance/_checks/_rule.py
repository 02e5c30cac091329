"""Conformance tests that compare a receiver with the admission rule, using test vectors and random requests."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import ClassVar, Final

import pytest

from ..._receiver import Receiver, Reply, Request
from ...words import Action, Mark, Mode, ReceiverError, Stamp, Token
from .._grant import LOCK
from .._vectors import VECTORS, Oracle, history
from ._base import Checks
from ._bench import Bench

_TOKENS: Final = [1, 2, 9, 10, 2**53, 2**53 + 1, 2**53 + 2, 2**63 - 1]
_LIKELY: Final = [Action.WRITE] * 4 + [Action.CLAIM] * 3 + [Action.READ, Action.DELETE, Action.DELETE, Action.ADOPT]


class RuleChecks(Checks):
    """A receiver must reach the same verdict as `admit` for every request."""

    seeds: ClassVar[range] = range(8)
    """The number of random histories to test, each with 60 requests."""

    def test_the_shared_table(self, bench: Bench) -> None:
        self._follow_the_table(bench, change=False)

    def test_the_shared_table_for_a_block_of_the_stores_own_operations(self, bench: Bench) -> None:
        bench.need("change")
        self._follow_the_table(bench, change=True)

    def _follow_the_table(self, bench: Bench, *, change: bool) -> None:
        followed = 0
        wrong = []
        for number, vector in enumerate(VECTORS):
            resource = f"vector-{number}"
            way = history(vector, resource)
            actions = [vector.action, *(request.action for request in way.requests)]
            if (Action.CHANGE in actions) is not change:
                continue
            followed += 1
            if way.planted is not None:
                bench.harness.plant(resource, way.planted)
            for request in way.requests:
                bench.perform(bench.store, request)
            oracle = way.end()
            if problem := _differs(bench, oracle, vector.request(resource), blocks=change):
                wrong.append(f"{vector.name}: {problem}")
        assert wrong == []
        assert followed > (5 if change else 200)

    def test_random_requests_of_several_holders_are_judged_by_the_rule(self, bench: Bench) -> None:
        receivers = [bench.store, bench.open()]
        for seed in self.seeds:
            chance = random.Random(seed)  # noqa: S311  # seeded for reproducibility
            resource, oracle = f"random-{seed}", Oracle()
            sent: list[Request] = []
            for _ in range(60):
                request = _repeated(chance, sent) if sent and chance.random() < 0.2 else _random(chance, resource)
                sent.append(request)
                problem = _differs(bench, oracle, request, receivers[chance.randrange(2)])
                if problem:
                    shown = "\n".join(map(_shown, sent))
                    pytest.fail(f"seed {seed}: {problem}\nRequests up to and including the failing one:\n{shown}")


def _random(chance: random.Random, resource: str) -> Request:
    action = chance.choice(_LIKELY)
    token = chance.choice(_TOKENS[: chance.randrange(1, len(_TOKENS) + 1)])
    holder = f"guid-{token}" if chance.random() < 0.9 else "guid-of-another"
    lock = LOCK if chance.random() < 0.95 else chance.choice(["0f3c9a1e/other", "77aa01bc/reports"])
    mode = Mode.WRITE if chance.random() < 0.85 else Mode.READ
    op = None if mode is Mode.READ or chance.random() < 0.15 else chance.choice([1, 2, 3, 4, 5, 9, 2**53 - 1])
    payload = chance.choice([b"", b"one", b"two", b"x" * 5000]) if action is Action.WRITE else b""
    claimed = action in (Action.READ, Action.WRITE, Action.DELETE) and chance.random() < 0.3
    return Request(resource, action, Stamp(Token(token), lock, holder, mode, op), payload, claimed)


def _repeated(chance: random.Random, sent: list[Request]) -> Request:
    """Return a duplicate of an earlier request, usually the last one, sometimes with a different payload."""
    request = sent[-1] if chance.random() < 0.7 else chance.choice(sent)
    return request if chance.random() < 0.8 else replace(request, payload=request.payload and b"another")


def _differs(
    bench: Bench, oracle: Oracle, request: Request, receiver: Receiver | None = None, *, blocks: bool = False
) -> str:
    """Send ``request`` to the store and the oracle, and describe any difference. Return ``""`` if they agree.

    ``native`` indicates that the history includes native transactions.
    """
    try:
        data, existed, duplicate = oracle.perform(request)
        expected = _told(Reply(data, existed, duplicate), request)
    except ReceiverError as error:
        expected = _refused(error, blocks)
    try:
        got = _told(bench.perform(receiver or bench.store, request), request)
    except ReceiverError as error:
        got = _refused(error, blocks)
    if got != expected:
        return f"{got} instead of {expected}"
    mark, stored = bench.state(request.resource)
    if _comparable(mark, blocks) != _comparable(oracle.mark, blocks):
        return f"the mark is {mark} instead of {oracle.mark}"
    return "" if stored == oracle.data else f"the data is {stored!r:.60} instead of {oracle.data!r:.60}"


def _comparable(mark: Mark | None, blocks: bool) -> Mark | None:
    """Clear the digest and reply if ``native`` is set, because they are store-specific for native transactions."""
    return replace(mark, digest="", reply=b"") if mark is not None and blocks else mark


def _told(reply: Reply, request: Request) -> str:
    match request.action:
        case Action.READ:
            return f"data {reply.data!r:.60}"
        case Action.DELETE:
            return f"existed {reply.existed}, duplicate {reply.duplicate}"
        case Action.CHANGE:
            return "done"
        case _:
            return f"duplicate {reply.duplicate}"


def _refused(error: ReceiverError, blocks: bool) -> str:
    values = []
    if hasattr(error, "stamp"):
        values.append(error.stamp)
    if hasattr(error, "mark"):
        values.append(_comparable(error.mark, blocks))
    return " ".join(map(str, [type(error).__name__, error.resource, *values]))


def _shown(request: Request) -> str:
    claimed = ", claimed" if request.claimed else ""
    return f"  {request.action} {request.payload!r:.20} {request.stamp}{claimed}"
