"""StoredResource: one resource's objects, and the conditional write that changes them."""

from __future__ import annotations

import hashlib
import secrets
import time
from dataclasses import dataclass

from .._receiver import ABSENT, EXISTED, Reply, Request
from .._streams._staged import staged_in
from .._versions._manifest import Manifest, decode_manifest, total_size
from .._versions._sweep import version_removed
from ..words import Action, Mark, MarkCorrupt, ReceiverError, Stamp, StoreFailed, Verdict, with_reply
from ._errors import Failed, InDoubt, Kind, busy, translate
from ._objects import Objects
from ._pointer import Body, Fate, Keys, Pointer
from ._staged import ObjectDataset, ObjectStream


class StoredResource:
    """The objects of ``resource``. Raises `Failed` for what the store says, and the public errors."""

    def __init__(self, objects: Objects, keys: Keys, resource: str) -> None:
        self._objects = objects
        self._keys = keys
        self.resource = resource
        self.backoff = objects.backoff

    def pointer(self) -> State:
        """The pointer, if there is one; ``plain`` is not looked up. Raises `MarkCorrupt`."""
        found = self._objects.get(self._keys.pointer)
        if found is None:
            return State(None)
        pointer = Pointer.from_json(found.data, self.resource)
        if pointer.body is not None and self._keys.token_of(pointer.body.key) is None:
            raise MarkCorrupt(
                self.resource, f"the pointer refers to {pointer.body.key!r}, which does not belong to this resource"
            )
        return State(pointer, found.etag)

    def state(self) -> State:
        """All of it. Raises `MarkCorrupt`, also where there are bodies and no pointer: it was removed."""
        state = self.pointer()
        if state.pointer is not None:
            return state
        if self._objects.size(self._keys.plain) is not None:
            return State(None, plain=True)
        if not self._objects.any(self._keys.bodies):
            self._check_unencoded()
            return state
        state = self.pointer()  # the first ones may have come just now
        if state.pointer is None:
            raise MarkCorrupt(self.resource, "the pointer was removed, but the data still exists")
        return state

    def _check_unencoded(self) -> None:
        """Data from before zkfence may lie under the name as it is."""
        objects, unencoded = self._objects, self._keys.unencoded
        if unencoded != self._keys.plain and objects.has(unencoded) and not objects.has(self._keys.namesake):
            raise StoreFailed(
                self.resource,
                f"{self.resource!r}: the object {unencoded!r} exists, but the receiver expects the encoded key "
                f"{self._keys.plain!r}. Copy the object to that key and adopt() it, or remove it. Nothing was changed",
            )

    def size(self) -> int | None:
        """How many bytes of data there are, ``None`` where there are none. Raises what `state` raises."""
        state = self.state()
        if state.pointer is None or state.body is None:
            return self._objects.size(self._keys.plain)
        return total_size(self.manifest(state.body)) if state.pointer.is_dataset else state.body.size

    def manifest(self, body: Body) -> Manifest:
        raw = self.content(body)
        if raw is None:
            raise version_removed(self.resource, self._objects.url(body.key))
        return decode_manifest(raw, self.resource)

    def content(self, body: Body) -> bytes | None:
        """The bytes of a body, ``None`` where it is gone. Raises `StoreFailed` where they are not what was written."""
        found = self._objects.get(body.key)
        if found is None:
            return None
        intact = body.sha256 in (None, hashlib.sha256(found.data).hexdigest()) and len(found.data) == body.size
        if not intact:
            raise StoreFailed(
                self.resource, f"{self.resource!r}: {body.key!r} was changed by a client that bypassed the receiver"
            )
        return found.data

    def put(self, stamp: Stamp, data: bytes) -> Body:
        """Write a new body, that no pointer names yet."""
        body = Body(self._keys.new_body(stamp), len(data), hashlib.sha256(data).hexdigest())
        try:
            self._objects.put_body(body.key, data)
        except Failed:
            self._objects.discard(body.key)
            raise
        return body

    def take_in(self, stamp: Stamp) -> Body | None:
        """A new body with what the plain object has now; ``None`` where that has just gone."""
        key = self._keys.new_body(stamp)
        try:
            self._objects.copy(self._keys.plain, key)
            size = self._objects.size(key)
        except Failed as failed:
            self._objects.discard(key)
            if failed.kind is Kind.MISSING:
                return None
            if failed.code != "AccessDenied":
                raise
            # A bucket's policy may want conditions, which copies lack.
            found = self._objects.get(self._keys.plain)
            return None if found is None else self.put(stamp, found.data)
        return None if size is None else Body(key, size, None)

    def discard(self, body: Body) -> None:
        """Delete a body that no pointer names, nor ever will; what is left of it is litter."""
        self._objects.discard(body.key)

    def retain(self, body: Body) -> None:
        """Record that ``body`` is being replaced. Call it before the swap: a sweep takes others for abandoned."""
        try:
            self._objects.replace(f"{self._keys.replaced}{body.version}.{time.time_ns()}", b"{}", None)
        except Failed as failed:
            if failed.kind is not Kind.CONDITION:  # an earlier attempt of the client's has written it
                raise

    def keep_record(self, record: str) -> str:
        """Write the record of a reset; returns its key. The keys are in the order of time."""
        key = f"{self._keys.resets}{time.time_ns():020d}-{secrets.token_hex(8)}.json"
        self._objects.replace(key, record.encode(), None)
        return key

    def drop_record(self, key: str) -> None:
        self._objects.discard(key)

    def swap(self, state: State, pointer: Pointer) -> bool:
        """Put ``pointer``, made to follow ``state``'s, in its place. Tells whether it was; if not, it never will be.

        Every answer but success is decided by reading again: a refused condition too, for boto3 may have sent the
        write twice. While the old pointer stands, the very same write is sent again: it is applied once, however many
        copies of it there are, for all name the same ETag. Raises `InDoubt` where it cannot be found out, and
        `StoreFailed` or `StoreBusy` where it is certain that nothing was changed.
        """
        unclear = False
        while True:
            try:
                self._objects.replace(self._keys.pointer, pointer.to_json(), state.etag)
            except Failed as failed:
                unclear |= failed.unclear
                fate, failure = self._fate(pointer, unclear), failed
            else:
                return True
            if fate is not Fate.OPEN:
                return fate is Fate.APPLIED
            if failure.kind is Kind.REJECTED or self.backoff.is_over:
                if unclear:
                    raise InDoubt(str(failure)) from failure.error
                raise self._gave_up(failure) from failure.error
            self.backoff.pause()

    def _fate(self, pointer: Pointer, unclear: bool) -> Fate:
        """What became of a pointer whose write failed; `Fate.UNKNOWN` never comes out."""
        try:
            fate = pointer.fate(self.pointer().pointer)
        except (Failed, MarkCorrupt) as error:
            if unclear:
                raise InDoubt(str(error)) from error
            raise
        if fate is not Fate.UNKNOWN:
            return fate
        if unclear:
            raise InDoubt("too many other changes have been accepted since then to determine the outcome")
        return Fate.NEVER  # every copy of it was refused

    def _gave_up(self, failure: Failed) -> ReceiverError:
        if failure.kind is Kind.REJECTED:
            return translate(self.resource, failure)
        return busy(self.resource)


@dataclass(frozen=True, slots=True)
class State:
    """What there is of a resource: a pointer with its ETag, or ``plain`` data without one, or nothing."""

    pointer: Pointer | None
    etag: str | None = None
    plain: bool = False

    @property
    def mark(self) -> Mark | None:
        return None if self.pointer is None else self.pointer.mark

    @property
    def body(self) -> Body | None:
        return None if self.pointer is None else self.pointer.body

    @property
    def present(self) -> bool:
        return self.plain or self.body is not None

    def check_form(self, resource: str, *, is_dataset: bool) -> None:
        if self.pointer is not None and self.pointer.is_dataset != is_dataset:
            form = "not a dataset; use claim()" if is_dataset else "a dataset; use claim_dataset()"
            raise ReceiverError(resource, f"{resource!r} is {form}")


class Change:
    """Judges and carries out ``request``, again and again until nobody else is faster."""

    def __init__(self, stored: StoredResource, request: Request, *, is_dataset: bool, retain: bool) -> None:
        self._stored = stored
        self._is_dataset = is_dataset
        self._retain = retain
        self._request = request
        self._backoff = stored.backoff
        self._body: Body | None = None  # ours, and no pointer names it yet

    def carry_out(self) -> Reply:
        """Raises what `StoredResource` raises, and refusals."""
        try:
            while (reply := self._attempt()) is None:
                if self._backoff.is_over:
                    raise busy(self._request.resource)
                self._backoff.pause()
        except (Failed, ReceiverError):
            # Not after InDoubt, or an interruption: a pointer may come to name it.
            self._drop()
            raise
        self._drop()
        return reply

    def _attempt(self) -> Reply | None:
        """``None`` where it has to be judged anew."""
        request, state = self._request, self._stored.state()
        state.check_form(request.resource, is_dataset=self._is_dataset)
        decision = request.judge(state.mark, data_present=state.present)
        mark = decision.mark
        assert mark is not None  # reads are not changes
        if decision.verdict is Verdict.DUPLICATE:
            return Reply(existed=mark.reply == EXISTED, duplicate=True)
        done = Reply(existed=state.present)
        if state.pointer is None and request.action in (Action.WRITE, Action.DELETE):
            # The claim by itself, first: so there never are bodies without a pointer, but where it was removed.
            self._swap(state, Mark(mark.token, None, mark.lock, mark.holder), None)
            return None
        match request.action:
            case Action.WRITE if isinstance(staged := staged_in(request.payload), ObjectStream | ObjectDataset):
                applied = self._swap(state, mark, staged.body)
            case Action.WRITE:
                self._body = self._body or self._stored.put(request.stamp, request.payload)
                applied = self._swap(state, mark, self._body)
            case Action.DELETE:
                reply = EXISTED if state.present else ABSENT
                applied = self._swap(state, with_reply(mark, request.stamp, reply), None)
            case Action.ADOPT if state.plain:
                self._body = self._stored.take_in(request.stamp)
                applied = self._body is not None and self._swap(state, mark, self._body)
            case Action.CLAIM | Action.ADOPT:
                applied = mark == state.mark or self._swap(state, mark, state.body)
            case _:
                raise ReceiverError(
                    request.resource, f"{request.resource!r}: object stores do not support {request.action}"
                )
        return done if applied else None

    def _swap(self, state: State, mark: Mark, body: Body | None) -> bool:
        replaced = state.body if state.body != body else None
        if replaced and self._retain:
            self._stored.retain(replaced)
        if not self._stored.swap(state, Pointer.after(state.pointer, mark, body, is_dataset=self._is_dataset)):
            return False
        if body is self._body:
            self._body = None
        if replaced and not self._retain:
            self._stored.discard(replaced)
        return True

    def _drop(self) -> None:
        if self._body is not None:
            self._stored.discard(self._body)
