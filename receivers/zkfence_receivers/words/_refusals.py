"""What a receiver says about a request: refused, applied already, or nobody knows. `_errors` has the whole tree."""

from __future__ import annotations

import shlex

from ._errors import ReceiverError, ZkfenceError, note_rejection
from ._mark import Mark
from ._stamp import Mode, Stamp
from ._token import Token


class TurnHeld(ZkfenceError):
    """A request was made within a block (a transaction, a pipeline) of the same grant on the same resource.

    A grant sends one request at a time, so it would wait for the end of the block, which waits for it. Nothing was
    sent. Do it through the block, or after it. ``token`` is the grant's.
    """

    def __init__(self, token: Token) -> None:
        super().__init__(
            f"the grant with token {token.dotted} is in the middle of a request or a block (a transaction, a pipeline) "
            "on a resource of this name, in this store or another, and this call comes from within it: it would wait "
            "for itself. Use what the block gives you, or call after the block"
        )
        self.token = token


class Refused(ReceiverError):
    """The destination refused a request; its data and its mark are as before.

    ``stamp`` is what was sent; ``mark`` is what the destination remembers, ``None`` where it has no mark.
    """

    def __init__(self, resource: str, stamp: Stamp, mark: Mark | None) -> None:
        super().__init__(resource, self._explain(resource, stamp, mark))
        self.stamp = stamp
        self.mark = mark

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        raise NotImplementedError


class StaleToken(Refused):
    """A newer holder has claimed or written the resource: this one's lease is over, whatever it believes."""

    def __init__(self, resource: str, stamp: Stamp, mark: Mark | None) -> None:
        super().__init__(resource, stamp, mark)
        note_rejection()

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        assert mark is not None
        known = mark.token if mark.written is None or stamp.mode is Mode.WRITE else mark.written
        return (
            f"{resource!r}: token {stamp.token.dotted} is older than {known.dotted}, which the store has already seen. "
            "Another worker took over: stop, throw this result away, and acquire the lock again if there is work left"
        )


class LeaseOver(StaleToken):
    """ZooKeeper says that the sender's lock is over. Whether a newer holder has claimed the resource was not asked, and
    ``mark`` is ``None``.

    Only where a gateway or a service asks ZooKeeper about each sender (``is_current``).
    """

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        about = f"{resource!r}: " if resource else ""  # a service may ask before it has looked what the call is about
        return (
            f"{about}ZooKeeper says that token {stamp.token.dotted} does not hold lock {stamp.lock!r} any more. Stop, "
            "throw this result away, and acquire the lock again if there is work left"
        )


class TokenRegressed(Refused):
    """The store has seen a larger token than this grant's, although nobody has had the lock since.

    ZooKeeper confirmed after the refusal that the grant still held its lock, so no later grant can have had a later
    token: ZooKeeper was restored from an older copy of its data, or somebody forged the token that the store knows. To
    acquire again does not help, which is why this is no `StaleToken`; a person has to look, and run ``command``.

    Only a claim by an exclusive or write grant is looked into: no reader gets this, nor does a stamp from elsewhere.
    """

    command = ""

    def __init__(self, resource: str, stamp: Stamp, mark: Mark | None, *, where: str = "") -> None:
        """``where``: the options that tell the command which ensemble and namespace it is about."""
        assert mark is not None
        raising = f"zkfence epoch raise --above {mark.token.dotted}{where and ' '}{where}"
        self.command = "" if _is_of_etcd(stamp.lock) else raising
        super().__init__(resource, stamp, mark)

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        assert mark is not None
        if _is_of_etcd(stamp.lock):
            return (
                f"{resource!r}: token {stamp.token.dotted} is lower than {mark.token.dotted}, which the store has "
                f"already seen, but etcd confirms that nobody has had the lock {stamp.lock!r} since: it was restored "
                f"from an older snapshot, or {mark.token.dotted} is forged. Acquiring again does not help. "
                "`zkfence docs tokens` says how to raise etcd's revision; `zkfence receiver … reset-mark` lowers a "
                "forged mark"
            )
        return (
            f"{resource!r}: token {stamp.token.dotted} is lower than {mark.token.dotted}, which the store has already "
            f"seen, but ZooKeeper confirms that nobody has had the lock {stamp.lock!r} since: it was restored from an "
            f"older copy of its data, or {mark.token.dotted} is forged. Acquiring again does not help. If it was "
            f"restored, go on above all that was issued before: `{self.command}`. If it is forged, stop all who may "
            "hold a grant, and let `zkfence receiver … reset-mark` lower the mark"
        )


class TokenCollision(Refused):
    """Two holders carry the same token: an ensemble was restored from a backup, or a token was forged."""

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        assert mark is not None
        if not stamp.holder or not mark.holder:
            return _incomplete(resource, "holder", now=stamp.holder, before=mark.holder)
        return (
            f"{resource!r}: token {stamp.token.dotted} was already used by holder {mark.holder!r}, "
            f"and now comes from {stamp.holder!r}. Was ZooKeeper restored from a backup? "
            "Acquire the lock again: a newer token is accepted"
        )


class OutOfOrder(Refused):
    """A request with this number, or a later one, was already accepted from the same grant.

    On a retry it means: unknown, a later request of yours has overtaken it.
    """

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        assert mark is not None
        return (
            f"{resource!r}: request {stamp.op} of token {stamp.token.dotted} comes after request {mark.op} "
            "was accepted, and is not a copy of it. It was not applied now; read the resource before deciding "
            "what to do, and send one request at a time with a number of its own. Concurrent tasks need "
            "grant.delegate()"
        )


class WrongLock(Refused):
    """The resource is pinned to another lock; tokens of different locks cannot be compared."""

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        assert mark is not None
        return (
            f"{resource!r} is guarded by lock {mark.lock!r}, but the request was made under {stamp.lock!r}. "
            "Use the lock that the resource belongs to, or another resource name"
        )


class WrongNamespace(WrongLock):
    """The resource is pinned to a lock of another ZooKeeper namespace (another ensemble, or one made anew).

    ``command`` makes a rebuilt ensemble go on where the lost one was; it must not be run where the other ensemble
    still lives. Empty where the pinned lock was none of zkfence's.
    """

    command = ""

    def __init__(self, resource: str, stamp: Stamp, mark: Mark | None) -> None:
        assert mark is not None
        namespace_id, slash, _ = mark.lock.partition("/")
        known = namespace_id and slash and stamp.lock and not _is_of_etcd(stamp.lock, mark.lock)
        self.command = (
            f"zkfence namespace adopt --id {shlex.quote(namespace_id)} --above {mark.token.dotted}" if known else ""
        )
        super().__init__(resource, stamp, mark)

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        assert mark is not None
        if not stamp.lock or not mark.lock:
            return _incomplete(resource, "lock", now=stamp.lock, before=mark.lock)
        if _is_of_etcd(stamp.lock, mark.lock):
            return (
                f"{resource!r} is guarded by lock {mark.lock!r} of another cluster or namespace than {stamp.lock!r} "
                "(what stands before the slash is its id), and their tokens cannot be compared. Connect to the one "
                "that the resource belongs to. Is it to move on purpose? Give the data a new place (another folder or "
                "prefix) and adopt() it there"
            )
        rebuilt = (
            "Was ZooKeeper made anew, and is the old one gone for good? Let the new one go on where the old one was: "
            f"`{self.command}` (with --zk and --namespace as the workers have them). In a test, empty the store. "
        )
        return (
            f"{resource!r} is guarded by lock {mark.lock!r} of another ZooKeeper namespace than {stamp.lock!r} (what "
            "stands before the slash is the namespace's id), and their tokens cannot be compared. Is this the wrong "
            "ensemble, or the wrong namespace on it? Connect to the one that the resource belongs to. "
            f"{rebuilt if self.command else ''}"
            "Is the resource to move to this ensemble on purpose? Give the data a new place (another folder or prefix) "
            "and adopt() it there"
        )


def _is_of_etcd(*locks: str) -> bool:
    """Whether one of them is an `EtcdLock`: what a person can do is not the same there."""
    return any(lock.startswith("etcd-") for lock in locks)


def _incomplete(resource: str, field: str, *, now: str, before: str) -> str:
    """For stamps of foreign clients, which may leave a field empty, but then always."""
    return (
        f"{resource!r}: it was claimed with {before!r} for the stamp's {field}, and this request has {now!r}: one of "
        "them was left out. Send the grant's whole stamp with every request, as to_json() or to_headers() give it"
    )


class ReadOnlyStamp(Refused):
    """A stamp made for reading was sent with a change."""

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        return f"{resource!r}: the stamp was made for reading and cannot change anything; use a write grant"


class Unfenced(Refused):
    """There is data, but no mark: it was written before zkfence, or the mark was removed or evicted."""

    def _explain(self, resource: str, stamp: Stamp, mark: Mark | None) -> str:
        return (
            f"{resource!r} has data that no mark speaks for: it was there before zkfence, was brought past the "
            "receiver, or its mark was removed. "
            "Make sure that nobody writes it without zkfence any more, then take it in with adopt() (a folder: "
            "adopt_folder())"
        )


class AlreadyApplied(ReceiverError):
    """The same request was applied before; it was not applied again, and its reply was too large to keep."""

    def __init__(self, resource: str, stamp: Stamp) -> None:
        super().__init__(
            resource,
            f"{resource!r}: request {stamp.op} of token {stamp.token.dotted} was applied when it first arrived; "
            "its reply was too large to keep. Read the resource if you need the result",
        )
        self.stamp = stamp


class OutcomeUnknown(ReceiverError):
    """The store did not answer: the request may or may not have been applied.

    ``stamp`` is what was sent. After a claim, claim again. After a change that is counted, the same payload may be sent
    again under the same stamp (``apply_stamped``): it is applied once, however often it arrives. Or claim again and
    read what is there; without the claim, the change may still be on its way, and arrive after the read. A change
    without ``op`` must not be sent again; read the resource. ``reason`` tells what went wrong.
    """

    def __init__(
        self, resource: str, stamp: Stamp, reason: str, *, claiming: bool = False, block: bool = False
    ) -> None:
        """``block``: it was a block of the user's own statements, which cannot be sent again."""
        if block:
            what, advice = "the block", "look at what it would have changed, before you do any of it again"
        elif claiming:
            what, advice = "the claim", "claim again"
        elif stamp.op is None:
            what, advice = "the change", "do not send it again, it is not counted; read the resource"
        else:
            what = f"request {stamp.op}"
            advice = "send the same payload again with the stamp of this error, or claim again and read the resource"
        super().__init__(
            resource,
            f"{resource!r}: no answer from the store ({reason}). Whether {what} was applied is unknown; {advice}",
        )
        self.stamp = stamp
        self.reason = reason
