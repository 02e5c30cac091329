"""The numbers of a grant's requests on one resource, and its request lock: they are sent one after another."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import Final, NoReturn, Protocol, runtime_checkable

from ._numbering import Call, Counter
from ._refusals import Refused, StaleToken, TurnHeld
from ._stamp import Mode, Stamp
from ._token import Token


class Stamps:
    """The counter of one grant's requests on one resource, shared by every handle that the grant has there.

    A number is taken when a request is first sent, is never taken twice, and never restarts; gaps are allowed.
    """

    def __init__(self, first: Stamp, check: Callable[[], None] = lambda: None, *, of_call: bool = False) -> None:
        """``first`` is the stamp of the first request; ``check`` raises where the grant is known to be over.

        ``of_call``: for one call of a web service. The claim has no number, and a change that fails leaves its number
        to the next attempt. The framework may run the call's parts in several threads, one after another."""
        self._first = first
        self._counter = Counter(first)
        self._call = Call(first) if of_call else None
        # A lock that knows its owner, so that who waits for himself is told so; nobody ever takes it twice.
        self._turn = self._call or threading.RLock()
        self._may_collide = False  # another process may be counting from the same stamp
        self.check = check

    def __reduce__(self) -> NoReturn:
        raise TypeError("a handle cannot be pickled; send grant.delegate() and claim with it in the other process")

    @property
    def token(self) -> Token:
        """That of the grant."""
        return self._first.token

    @property
    def turn(self) -> threading.RLock | Call:
        """The request lock: hold it while a request is under way (``with stamps.turn:``), and take the stamp under it.
        A later request that overtook an earlier one would make the store refuse the earlier one.

        A grant's is a plain lock, so ``with`` has no gap for a signal. Ask for it each time: it raises `TurnHeld`
        for who has it already, as `check_turn` does. Tasks take it with ``_receiver_async.turn_of``.
        """
        self.check_turn()
        return self._turn

    def check_turn(self) -> None:
        """Raise `TurnHeld` where who asks is within a turn of this grant: this thread, or what `check_task` knows of.

        For a store whose reads, too, would wait for the end of a block.
        """
        self.check_task()
        # threading.Condition asks an RLock so, too.
        if self._call.locked() if self._call else self._turn._is_owned():  # type: ignore[union-attr]
            raise TurnHeld(self._first.token)

    def check_task(self) -> None:
        """Raise `TurnHeld` where this task is within a turn of this grant, or the task that started it still is, or the
        one for which this thread works.
        """
        for turn in _turns_of_tasks.get():
            if turn.stamps is self:
                raise TurnHeld(self._first.token)

    @contextmanager
    def held_by_task(self) -> Iterator[None]:
        """Let `check_task` know that this task has the turn."""
        turn, before = _TaskTurn(self), _turns_of_tasks.get()
        _turns_of_tasks.set((*before, turn))
        try:
            yield
            if self._call:
                self._call.succeed()
        finally:
            turn.stamps = None  # tasks that were started meanwhile have a copy of the context, for as long as they live
            _turns_of_tasks.set(before)

    def take(self) -> Stamp:
        """The stamp of the next request. Raises what the grant's check raises."""
        self.check()
        return (self._call or self._counter).take()

    def _reserve(self) -> Stamp:
        """A stamp for another process, which may number further requests from it."""
        self.check()
        return self._counter.reserve()

    def _note_duplicate(self, resource: str) -> None:
        """Record that the store had already applied the last change."""
        if self._call:
            self._call.replayed_on = resource

    def claiming(self) -> Stamp:
        """The stamp of a claim or an adoption. Raises what the grant's check raises."""
        if not self._call:
            return self.take()
        self.check()
        return self._call.claiming()

    def reading(self) -> Stamp:
        """A stamp for a read; reads are not counted."""
        self.check()
        return replace(self._first, op=None, mode=Mode.READ)


class _TaskTurn:
    """A turn that a task has; without ``stamps`` once it is over."""

    __slots__ = ("stamps",)

    def __init__(self, stamps: Stamps) -> None:
        self.stamps: Stamps | None = stamps


_turns_of_tasks: Final[ContextVar[tuple[_TaskTurn, ...]]] = ContextVar("zkfence_turns", default=())


class Claimant(Protocol):
    """What a receiver needs of a grant; `zkfence.Grant` is one."""

    def stamps(self, resource: str) -> Stamps:
        """The one counter of this grant's requests on ``resource``."""


@runtime_checkable
class Diagnosing(Protocol):
    """A claimant that can find out more about the refusal of its claim. `zkfence.Grant` can: it asks ZooKeeper."""

    def diagnose(self, error: StaleToken) -> Refused:
        """What really is the matter: ``error`` itself where it is what it says, or where that cannot be found out."""


class StampedClaimant:
    """A claimant made from a stamp that came from elsewhere; its requests count on from the stamp's number."""

    def __init__(self, stamp: Stamp, *, of_call: bool = False) -> None:
        """``of_call``: see `Stamps`."""
        self._stamp = stamp
        self._of_call = of_call
        self._claims: dict[tuple[int, str], tuple[object, Stamps]] = {}

    def stamps(self, resource: str) -> Stamps:
        stamps = Stamps(self._stamp, of_call=self._of_call)
        stamps._may_collide = not self._of_call
        return stamps


def stamps_at(store: object, grant: Claimant | Stamp, resource: str) -> Stamps:
    """`stamps_of`, except that a call that claims twice at one store continues its numbering."""
    stamps = stamps_of(grant, resource)
    if isinstance(grant, StampedClaimant) and grant._of_call:
        # The entry references the store so that its id is not reused.
        _, stamps = grant._claims.setdefault((id(store), resource), (store, stamps))
    return stamps


def stamps_of(grant: Claimant | Stamp, resource: str) -> Stamps:
    """The counter for ``grant``'s requests on ``resource``. Raises TypeError for what cannot claim."""
    if isinstance(grant, Stamp):
        grant = StampedClaimant(grant)
    elif not hasattr(grant, "stamps"):
        raise TypeError(f"a Grant or a Stamp claims a resource, not {type(grant).__name__} {grant!r}")
    return grant.stamps(resource)
