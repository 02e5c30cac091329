"""The demo's four scenarios, called acts, and their expected outcomes."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from ._events import Heading, LateWrite, Outcome
from ._runner import ActRunner

A1: Final = "A1: 40 crates arrived"
A2: Final = "A2: 25 crates arrived"
B1: Final = "B1: 15 crates left"


@dataclass(frozen=True, slots=True)
class Act:
    heading: Heading
    resource: str
    steps: Callable[[ActRunner], None]


def no_fence(runner: ActRunner) -> None:
    a, b = runner.a, runner.b
    runner.acquire(a)
    runner.peek(a, A1)
    runner.queue(b)
    with runner.stopped(a):
        runner.granted(b)
        runner.peek(b, B1)
        runner.put(b)
        runner.wake(a, "put")
    runner.release(b)


def fenced(runner: ActRunner) -> None:
    a, b = runner.a, runner.b
    runner.acquire(a)
    runner.claim(a)
    runner.read(a, A1)
    runner.stamp(a)
    runner.queue(b)
    with runner.stopped(a):
        runner.granted(b)
        runner.claim(b)
        runner.read(b, B1)
        runner.write(b)
        runner.wake(a, "send")
    runner.release(b)


def fencing_alone(runner: ActRunner) -> None:
    a, b = runner.a, runner.b
    runner.acquire(a)
    runner.peek(a, A1)
    runner.stamp(a)
    runner.send(a)
    runner.peek(a, A2)
    runner.stamp(a)
    runner.queue(b)
    with runner.stopped(a):
        runner.granted(b)
        runner.peek(b, B1)
        runner.wake(a, "send")  # the store has not seen B's token yet
        runner.stamp(b)
        runner.send(b)
    runner.release(b)


def claim_first(runner: ActRunner) -> None:
    a, b = runner.a, runner.b
    runner.acquire(a)
    runner.claim(a)
    runner.read(a, A1)
    runner.write(a)
    runner.read(a, A2)
    runner.stamp(a)
    runner.queue(b)
    with runner.stopped(a):
        runner.granted(b)
        runner.claim(b)
        runner.read(b, B1)
        runner.wake(a, "send")
        runner.write(b)
    runner.release(b)


ACTS: Final = (
    Act(
        Heading(
            "1",
            "no fencing",
            "Both workers lock the report before using it. A is paused while holding it.",
            "B1 is lost: the store cannot tell that A's lock has expired.",
            Outcome(LateWrite.ACCEPTED, acknowledged=("A1", "B1"), lost=("B1",)),
        ),
        "report-1",
        no_fence,
    ),
    Act(
        Heading(
            "2",
            "with fencing",
            "Every write carries a token. A is paused while its write is in flight.",
            "The store has seen a newer token and rejects A. B1 is preserved.",
            Outcome(LateWrite.REFUSED, acknowledged=("B1",), lost=()),
        ),
        "report-2",
        fenced,
    ),
    Act(
        Heading(
            "3a",
            "fencing alone",
            "A resumes after B has read but before B writes. Watch the mark.",
            "Every write carried a token. A2 is lost: B had read too early.",
            Outcome(LateWrite.ACCEPTED, acknowledged=("A1", "A2", "B1"), lost=("A2",)),
        ),
        "report-3a",
        fencing_alone,
    ),
    Act(
        Heading(
            "3b",
            "claim first",
            "The same timing, but B claims the report before reading. Watch the mark.",
            "B's claim blocks A's write. No acknowledged write is lost.",
            Outcome(LateWrite.REFUSED, acknowledged=("A1", "B1"), lost=()),
        ),
        "report-3b",
        claim_first,
    ),
)
