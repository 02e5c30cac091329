"""GrantBase: what the grants of threads and of tasks have in common."""

from __future__ import annotations

import os
import shlex
import sys
import warnings
from typing import Any, Final

from zkfence_receivers.words import Mode, Refused, StaleToken, Stamp, Stamps, Token, TokenRegressed

from ._client._hosts import host_and_port
from ._core._contenders import is_surely_held
from ._core._layout import contender_name
from ._errors import GrantReleased, LockLost
from ._grant_common import CommonGrant
from ._logging import get_logger
from ._session._driver import Driver, leave_later
from ._session._holding import Holding, State
from ._session._session import Session

_log: Final = get_logger()
_PATIENCE: Final = 5.0  # seconds; a worker that was refused should hear of it soon


class GrantBase(CommonGrant):
    """A handle on a lock that is held."""

    __slots__ = ("_holding", "_is_released", "_lost", "_raises_if_lost")

    def __init__(self, holding: Holding, *, raises_if_lost: bool = False) -> None:
        """``raises_if_lost``: at the end of its block."""
        self._holding = holding
        self._is_released = False
        self._raises_if_lost = raises_if_lost
        self._lost: Any = None  # an event, once somebody asks for it
        holding.take(self)

    @property
    def token(self) -> Token:
        """The fencing token: larger than that of every earlier grant of the same lock."""
        return self._holding.token

    @property
    def lock_name(self) -> str:
        """The lock whose token this is; for a semaphore, the lock of the slot."""
        return self._holding.lock_name

    @property
    def holder(self) -> str:
        """The GUID of the acquisition."""
        return self._holding.granted.attempt.guid

    @property
    def mode(self) -> Mode:
        """What a receiver lets this grant do: a reader's grant only reads."""
        return self._holding.mode

    @property
    def slot(self) -> int | None:
        """Which of a semaphore's slots this is, from 0; ``None`` for other locks."""
        return self._holding.granted.slot

    @property
    def path(self) -> str:
        """The contender's node in ZooKeeper."""
        attempt = self._holding.granted.attempt
        return f"{attempt.counter}/{contender_name(attempt.kind.prefix, self.token.sequence)}"

    def __repr__(self) -> str:
        state = State.RELEASED if self._is_released else self._holding.state
        return f"<Grant of {self.lock_name!r}, token {self.token.dotted}, {state.name.lower()}>"

    def __del__(self) -> None:
        """Any line of any thread may be running, and have locked something: nothing here may wait for a lock."""
        if getattr(self, "_is_released", True) or sys.is_finalizing():  # one that was never made has no attributes
            return
        holding = self._holding
        session = holding.session
        if holding.state is not State.HELD or os.getpid() != session.pid or session.closed:
            return
        warnings.warn(
            f"{self!r} was dropped without a release: the lock stays held until its client ends",
            ResourceWarning,
            stacklevel=2,
            source=self,
        )

    def _release_later(self) -> None:
        holding = self._holding
        if os.getpid() != holding.session.pid:
            return
        self._is_released = True
        if holding.give_back(self):
            holding.drop()
            leave_later(holding.session, holding.attempts)

    def _loss(self, error: BaseException | None) -> LockLost | None:
        holding = self._holding
        if not self._raises_if_lost or error is not None or os.getpid() != holding.session.pid:
            return None
        return LockLost(self.lock_name, holding.reason) if holding.look() is State.LOST else None

    def check(self) -> None:
        """Raise `LockLost`, `GrantReleased` or `ForkedError` if the grant is known to be over.

        Returning proves nothing: it can be stale the moment it returns.
        """
        if self._is_released:
            raise GrantReleased(self.lock_name)
        self._holding.check()

    def remaining(self) -> float:
        """Seconds until the local deadline: the session surely lives so long, if nothing more is heard of ZooKeeper. 0
        for a grant that is over.

        Counted from the sending of an acknowledged write to the quorum that ZooKeeper's leader has certainly heard of,
        less a margin for clocks, on a clock that also counts suspend. A heartbeat moves it on. No promise: the process
        may be paused in the next moment, and clocks may be wrong. See also `deadline_is_verified`.
        """
        return 0.0 if self._is_released else self._holding.remaining()

    @property
    def deadline_is_verified(self) -> bool:
        """Whether the local deadline counts with the session timeout that the servers have *granted*.

        ``False``: only the one that they were asked for is known. Servers lower it to what their
        ``maxSessionTimeout`` allows, without a word, and then another worker may have the lock long before `lost` is
        set. Make the client with `zkfence.connect`, or tell the lock what the servers grant: ``session_timeout=``.
        """
        return self._holding.session.deadline_is_verified

    def _check_downgrade(self) -> None:
        """Raise where the grant is over, or cannot become a reader's."""
        self.check()
        if self.mode is Mode.READ or self.slot is not None:
            kind = "a reader's" if self.mode is Mode.READ else "a semaphore's"
            raise RuntimeError(f"only a writer's grant can be downgraded, and this one of {self.lock_name!r} is {kind}")
        if self._holding.is_shared:
            raise RuntimeError(
                f"lock {self.lock_name!r} was acquired again by its holder: release the other grants before you "
                "downgrade this one, for they may write"
            )

    def delegate(self) -> Stamp:
        """A picklable stand-in for this grant, for tasks in other processes: ``store.claim(resource, delegate)``.

        Any number of tasks may use it concurrently, on any resource, while the holder also writes. A store rejects it
        once a newer holder has claimed the resource. It does not know when the lock is lost, released or downgraded,
        so wait for the tasks first. A reader's delegate can only read.

        It is a `Stamp` without a request number: changes are applied in order of arrival and are never deduplicated
        or resent. A task that is retried applies its changes again. Raises what `check` raises.
        """
        self.check()
        return Stamp(self.token, f"{self._holding.granted.namespace_id}/{self.lock_name}", self.holder, self.mode)

    def stamps(self, resource: str) -> Stamps:
        if self._is_released:
            raise GrantReleased(self.lock_name)
        return self._holding.stamps(resource)

    def diagnose(self, error: StaleToken) -> Refused:
        """What the refusal of this grant's claim means: `TokenRegressed` if ZooKeeper confirms that the grant still
        holds the lock, for then nobody can have had a later token; otherwise, and where that is not certain within
        five seconds, ``error`` itself. It blocks that long; receivers ask, those for asyncio in a thread.
        """
        return error if self._is_released else diagnose(self._holding, error)


def diagnose(holding: Holding, error: StaleToken) -> Refused:
    """`TokenRegressed` if ``holding`` surely holds its lock after its claim was refused; else ``error``.

    An exclusive or write grant is alone: while its node is there, no later contender is granted. A reader is not, and
    a newer one may have raised the mark.

    Nothing is raised, but for what interrupts (Ctrl-C): what cannot be found out in time leaves ``error``.
    """
    session, attempt = holding.session, holding.granted.attempt
    if os.getpid() != session.pid or holding.state is not State.HELD:
        return error
    if error.stamp.holder != attempt.guid or error.stamp.mode is not Mode.WRITE:
        return error
    if error.mark is None or error.mark.token <= error.stamp.token:
        return error
    steps = is_surely_held(attempt.path, attempt.czxid, attempt.session_id, session)
    try:
        with Driver(session, session.now() + min(_PATIENCE, session.session_timeout)) as driver:
            if not driver.run(steps):
                return error
    except Exception:
        _log.debug("whether lock %r is still held could not be found out", attempt.lock_name, exc_info=True)
        return error
    return TokenRegressed(error.resource, error.stamp, error.mark, where=_where(session, attempt.layout.namespace))


def _where(session: Session, namespace: str) -> str:
    """The options of the command line for this ensemble and this namespace."""
    client = session.client
    hosts = ",".join(host_and_port(host, port) for host, port in client.hosts)
    return f"--zk {shlex.quote(hosts + (client.chroot or ''))} --namespace {shlex.quote(namespace)}"
