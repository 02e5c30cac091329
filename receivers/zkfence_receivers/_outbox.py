"""Outbox: what no receiver can refuse is kept beside the data, and sent by one relay at a time."""

from __future__ import annotations

import inspect
import logging
import sys
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias

from ._orm import driver_connection
from ._receiver import check_payload
from .words import Claimant, OutcomeUnknown, ReceiverError, StoreBusy, StoreFailed, UnsafeStore, check_name

if TYPE_CHECKING:
    from ._mysql import MySQLHandle, MySQLReceiver
    from ._postgres import PostgresHandle, PostgresReceiver
    from ._sqlite import SqliteHandle, SqliteReceiver

    Handle: TypeAlias = PostgresHandle | MySQLHandle | SqliteHandle

_log: Final = logging.getLogger("zkfence")

_RELAY: Final = "zkfence.outbox"  # the resource that a relay claims
_STORES: Final = {"_postgres": "PostgresReceiver", "_mysql": "MySQLReceiver", "_sqlite": "SqliteReceiver"}
_PAUSE: Final = 1.0  # seconds between two looks where nothing is to be sent
_MOST_DOUBLINGS: Final = 12  # of the pause between two tries: 4096 seconds
_LONGEST_ERROR: Final = 1000

# Who is in the transaction() of a resource has changed its mark's row, and keeps all others from it. So the entries of
# a resource are numbered in the order in which they are committed.
# Ten at a time, as all of them are in memory.
_NEW: Final = """
    SELECT {columns} FROM {outbox} AS o
    WHERE o.sent IS NULL
    AND NOT EXISTS (SELECT 1 FROM {outbox} AS f WHERE f.resource = o.resource AND f.due IS NOT NULL)
    ORDER BY o.id LIMIT 10"""
# Only where nothing is new: each call may last until the next tries of all others are due.
_DUE: Final = "SELECT {columns} FROM {outbox} AS o WHERE o.due <= {now} ORDER BY o.due LIMIT 10"
_MAY_RECORD: Final = "UPDATE {outbox} SET tries = tries WHERE false"  # changes nothing, and needs the rights
_FAILED: Final = "SELECT {columns} FROM {outbox} AS o WHERE o.due IS NOT NULL ORDER BY o.id"
_RETRY: Final = "UPDATE {outbox} AS o SET tries = 0, due = NULL WHERE o.due IS NOT NULL AND {its_key}"
_HAS_SENT: Final = """
    UPDATE {outbox} AS o SET tries = tries + 1, sent = {now}, answer = %s, error = NULL, due = NULL WHERE {its_key}"""
_HAS_FAILED: Final = "UPDATE {outbox} AS o SET tries = tries + 1, error = %s, due = {later} WHERE {its_key}"


@dataclass(frozen=True, slots=True)
class OutboxEntry:
    """What is to be sent.

    ``key`` is its idempotency key, a UUID: the same at each try, whoever makes it, and never that of another entry.
    ``tries`` have failed so far, the last one with ``error``. One that is ``set_aside`` is not tried any more.
    """

    key: str
    resource: str
    body: bytes
    tries: int = 0
    error: str | None = None
    set_aside: bool = False


Sender: TypeAlias = Callable[[OutboxEntry], object]


class Term(Protocol):
    """What is used of a ``zkfence.Term``."""

    def __enter__(self) -> Claimant: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None: ...
    def lasts(self, seconds: float = 0.0) -> bool: ...


class Database(Protocol):
    """What an outbox needs of a store: the class of this name in the module ``_outbox`` of the store's folder.

    Statements have ``%s`` for their parameters. ``words``: what those above have in braces.
    """

    words: Mapping[str, str]
    errors: type[Exception]  # the driver's

    @property
    def most_bytes(self) -> int | None:
        """Of an entry, and of the answer that is kept: a server may refuse more."""

    def is_connection(self, thing: object) -> bool:
        """Whether it is one of the driver's."""

    def ask(self, statement: str, *parameters: str | bytes | None) -> Sequence[Sequence[Any]]:
        """Over a connection of the store's, committed at once. It may be sent twice. Raises `ReceiverError`."""

    def execute(self, connection: Any, statement: str, *parameters: str | bytes | None) -> None:
        """On what ``transaction()`` has given. Raises the driver's errors."""

    def add(self, connection: Any, resource: str, key: str, body: bytes) -> bool:
        """Tells whether it was added: only where this connection is in a ``transaction()`` of the resource.

        Raises the driver's errors, and `ReceiverError` where the table or the right to it is missing.
        """

    def resource_of(self, column: Any) -> str: ...


class Outbox:
    """Calls that cannot be fenced (a mail, a payment, somebody's API), made after a transaction if it is committed.

    ::

        outbox = Outbox(store)                              # a PostgresReceiver, MySQLReceiver or SqliteReceiver
        with order.transaction() as connection:
            connection.execute("UPDATE orders …")
            outbox.add(connection, "order-7", b"…")         # is committed with it, or not at all

        outbox.relay(Leadership(FencedLock(zk, "outbox")), send)    # elsewhere: calls send(entry)

    Guaranteed: each entry that was committed is sent, again and again until ``send`` returns, always with the same
    ``entry.key``; the entries of one resource one after another, in the order of their transactions. Not guaranteed:
    that it is sent only once. A relay that dies, or is paused, after it has sent and before that is on record, is
    followed by one that sends it again: a destination that remembers keys does it once all the same.

    The entries are in a table beside the marks, ``outbox`` in PostgreSQL and ``zkfence_outbox`` elsewhere, which the
    store's ``migrate()`` makes; in SQLite the first entry does. They stay there, with their answers, until you delete
    them.
    """

    def __init__(self, store: PostgresReceiver | MySQLReceiver | SqliteReceiver) -> None:
        database = _database_of(store)
        if database is None:
            kind = f"{type(store).__module__}.{type(store).__qualname__}"
            raise TypeError(
                "an entry is committed in a transaction() with your SQL: an outbox needs a zkfence_receivers."
                f"PostgresReceiver, MySQLReceiver or SqliteReceiver, not {kind}"
            )
        self._store = store
        self._database = database

    def add(self, connection: object, resource: str, body: bytes) -> str:
        """Have ``body`` sent if the transaction is committed. Returns the entry's key.

        ``connection`` is what the ``transaction()`` of ``resource`` has given: the driver's, Django's, or a SQLAlchemy
        session. Raises `ReceiverError` where it is none, or another resource's.
        """
        raw = driver_connection(connection)
        if not self._database.is_connection(raw):
            raise TypeError(f"the connection that transaction() has given is needed, not {type(connection).__name__}")
        body, most = check_payload(body), self._database.most_bytes
        if most is not None and len(body) > most:
            raise StoreFailed(
                resource,
                f"an entry of {len(body):,} bytes is too long, this server takes up to {most:,}. Nothing was added. "
                "Keep it in a table, a file or an object, and add its name",
            )
        key = str(uuid.uuid4())
        if not self._database.add(raw, check_name(resource, "resource"), key, body):
            raise ReceiverError(
                resource,
                f"this connection is not in a transaction() of {resource!r}, so that the entry could be committed "
                "without the data, or out of order. Nothing was added. Call add() in the block, with its connection "
                "and the name of the resource that was claimed",
            )
        return key

    def relay(self, leadership: Iterable[Term], send: Sender, *, tries: int = 15) -> None:
        """Send what is in the outbox, whenever ``leadership`` leads, until it is stopped.

        ``leadership`` is a ``zkfence.Leadership``, by the same lock in every process. ``send`` makes the call, with
        ``entry.key`` as its idempotency key and a timeout of its own, and returns the answer to keep: bytes, ``None``,
        or something else, whose text is kept. Any exception means that it has to be made again, ``gevent.Timeout`` and
        others that are no `Exception` among them: after 1 second, 2, 4, and so on up to an hour. Meanwhile, later
        entries of this resource wait, and others are sent. After so many ``tries`` in a row, which take more than three
        hours, it is set aside, and its resource waits until somebody calls `retry` or deletes it.

        KeyboardInterrupt, SystemExit and gevent's ``GreenletExit`` are for the relay: it ends with them, no try is
        counted, and the next relay makes the call again.

        A database that is away or takes no writes is waited for, unless it is at the beginning: then `StoreFailed` or
        `UnsafeStore` is raised, as it is where the relay may not record what was sent.
        """
        if not isinstance(leadership, Iterable):
            raise TypeError(
                f"a zkfence.Leadership is needed, not {type(leadership).__name__}: relay(Leadership(lock), send)"
            )
        if not callable(send):
            raise TypeError(f"relay(leadership, send) needs a function that sends an entry, not {send!r}")
        if tries < 1:
            raise ValueError(f"an entry has 1 try or more, not {tries}")
        if hasattr(self._store, "check"):  # SQLite's was looked at when it was opened
            self._store.check()
        self._ask(_MAY_RECORD)  # or else each start of a relay would send the first entry again
        for term in leadership:
            try:
                with term as grant:
                    self._store.claim(_RELAY, grant)  # where it is refused, the grant knows why
                    # A bare stamp never says that the lock is lost. What was sent by then is recorded all the same, if
                    # no other relay has claimed the outbox.
                    stamp = grant.stamps(_RELAY).take()
                    self._lead(term, self._store.claim(_RELAY, stamp), send, tries)
            except self._passing as error:
                _log.warning("the outbox's relay goes on in a moment: %s", error)

    def failed(self) -> list[OutboxEntry]:
        """The entries whose last try has failed, the oldest first; of each resource one at most."""
        return self._entries(_FAILED)

    def retry(self, key: str | None = None) -> int:
        """Let an entry that has `failed` be sent at once, with all its tries before it; without ``key``, all of them.

        Returns how many there were.
        """
        keys = [entry.key for entry in self.failed() if key is None or entry.key == str(key).lower()]
        for each in keys:
            self._ask(_RETRY, each)
        return len(keys)

    def _lead(self, term: Term, relay: Handle, send: Sender, tries: int) -> None:
        pause = 0.0
        while term.lasts(pause):
            entries = self._entries(_NEW) or self._entries(_DUE)
            pause = 0.0 if entries else _PAUSE
            if entries:
                # InnoDB shows what is committed before it is on disk. A later commit is there after all before it.
                with relay.transaction():
                    pass
            for entry in entries:
                # After a failure, the next look leaves out what has to wait for this entry.
                if not term.lasts():
                    return
                try:
                    answer = send(entry)
                    if inspect.isawaitable(answer):
                        raise TypeError("send() has returned an awaitable, and sent nothing: let it call asyncio.run()")
                except BaseException as error:
                    if _ends_relay(error):
                        raise
                    self._record(term, relay, _HAS_FAILED, *self._failure(entry, error, tries), entry.key)
                    break
                self._record(term, relay, _HAS_SENT, self._kept(answer), entry.key)

    def _record(self, term: Term, relay: Handle, result: str, *parameters: str | bytes | None) -> None:
        """Put on record what has become of an entry, if no other relay has claimed the outbox since.

        Where the database fails, this is tried again, not the call.
        """
        while True:
            try:
                with relay.transaction() as connection:
                    self._database.execute(connection, self._in_full(result), *parameters)
                return
            except self._passing as error:
                _log.warning("the outbox's relay cannot record what it has sent, and tries again: %s", error)
                if not term.lasts(_PAUSE):
                    raise

    def _failure(self, entry: OutboxEntry, error: BaseException, tries: int) -> tuple[str, str | None]:
        """The error's text, and the seconds until the next try, ``None`` where there is none."""
        text = _shown(error, ascii).replace("\0", "")[:_LONGEST_ERROR]  # which every database can keep
        pause = None if entry.tries + 1 >= tries else 2 ** min(entry.tries, _MOST_DOUBLINGS)
        what = f"outbox entry {entry.key} of {entry.resource!r}: try {entry.tries + 1} has failed"
        if pause is None:
            _log.error("%s, and it was set aside, with all that follow it: %s", what, text, exc_info=error)
            return text, None
        _log.warning("%s, the next one is in %d s: %s", what, pause, text)
        return text, str(pause)

    def _kept(self, answer: object) -> bytes | None:
        """The call was made: an answer that cannot be kept as it is is no reason to make it again."""
        if answer is None:
            return None
        if not isinstance(answer, bytes | bytearray | memoryview):
            answer = _shown(answer, str).encode(errors="backslashreplace")
        return bytes(answer)[: self._database.most_bytes]

    @property
    def _passing(self) -> tuple[type[Exception], ...]:
        """What a relay waits out."""
        return (self._database.errors, OutcomeUnknown, StoreBusy, StoreFailed, UnsafeStore)

    def _entries(self, query: str) -> list[OutboxEntry]:
        return [
            OutboxEntry(
                _text(key),
                self._database.resource_of(resource),
                bytes(body),
                int(tries),
                None if error is None else _text(error),
                set_aside is not None and bool(int(set_aside)),
            )
            for key, resource, body, tries, error, set_aside in self._ask(query)
        ]

    def _ask(self, statement: str, *parameters: str) -> Sequence[Sequence[Any]]:
        return self._database.ask(self._in_full(statement), *parameters)

    def _in_full(self, statement: str) -> str:
        return statement.format_map(self._database.words)


def _database_of(store: object) -> Database | None:
    for folder, receiver in _STORES.items():
        package = sys.modules.get(f"{__package__}.{folder}")  # where it was not imported, there is no store of it
        if package is not None and isinstance(store, getattr(package, receiver)):
            database: Database = import_module(f"{package.__name__}._outbox").Database(store, _RELAY)
            return database
    return None


def _ends_relay(error: BaseException) -> bool:
    """Whether it is meant for the whole thread or greenlet, and not for the call: somebody ends it."""
    return isinstance(error, KeyboardInterrupt | SystemExit | GeneratorExit) or type(error).__name__ == "GreenletExit"


def _shown(thing: object, as_text: Callable[[object], str]) -> str:
    """Its text. A class of the user's may fail to make one: then the call is put on record all the same, or each relay
    would make it again, and end there."""
    try:
        return as_text(thing)
    except Exception as error:
        return f"<{type(thing).__name__}, whose text fails with {type(error).__name__}>"


def _text(column: str | bytes) -> str:
    return column.decode() if isinstance(column, bytes) else column
