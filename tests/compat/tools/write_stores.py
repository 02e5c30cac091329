"""Record a dump of every kind of store for a release. Called by `write_release`."""

import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from obstore.store import MemoryStore

from zkfence_receivers import FileReceiver, Mode, Receiver, Stamp, Token
from zkfence_receivers.testing import LocalMariaDB, LocalPostgres, LocalRedis, LocalS3

from ...receivers.object_store.tools.google import google
from . import floors, outbox, places, protected

LOCK: Final = "4711c0ffee4711c0ffee4711c0ffee47/reports/7"
BINARY: Final = bytes(range(256))
ODD_NAME: Final = "Bücher/7 {a}:100%\n"
LONG_NAME: Final = "ä" * 127
FORGED: Final = Token(2**63 - 1)


def stamp(sequence: int, op: int | None = 1, *, epoch: int = 3, mode: Mode = Mode.WRITE) -> Stamp:
    """Return a stamp for the holder with this sequence number."""
    return Stamp(Token.of(epoch, sequence), LOCK, f"holder-{sequence}", mode, op)


class RequestLog:
    """Sends requests to a store and remembers the last one for each resource."""

    def __init__(self, store: Receiver) -> None:
        self._store = store
        self.last: dict[str, tuple[Stamp, Any] | None] = {}

    def claim(self, resource: str, stamp: Stamp) -> None:
        self.last[resource] = None
        self._store.claim(resource, stamp)

    def apply(self, resource: str, payload: bytes | None, stamp: Stamp) -> None:
        self.last[resource] = None if stamp.op is None else (stamp, payload)
        self._store.apply_stamped(resource, payload, stamp)

    def write(self, resource: str, data: bytes, *, holder: int = 0) -> None:
        """Claim the resource, write a draft, and then write ``data``."""
        self.claim(resource, stamp(holder))
        self.apply(resource, b"a draft", stamp(holder, 2))
        self.apply(resource, data, stamp(holder, 3))


def populate(log: RequestLog, place: places.Place, store: Receiver) -> None:
    """Create a resource in each state that has a distinct stored representation."""
    for name in ("written", ODD_NAME, LONG_NAME):
        log.write(name, b"by the first holder")
        log.write(name, b"by the second holder", holder=7)
    log.write("binary", BINARY)
    log.write("empty", b"")
    log.write("claimed since", b"by the first holder")
    log.claim("claimed since", stamp(7))
    log.write("read since", b"by the first holder")
    log.claim("read since", stamp(7, None, mode=Mode.READ))
    log.claim("only claimed", stamp(0))
    log.write("deleted", b"gone")
    log.apply("deleted", None, stamp(0, 4))
    log.write("deleted twice", b"gone")
    log.apply("deleted twice", None, stamp(0, 4))
    log.apply("deleted twice", None, stamp(0, 5))
    log.write("written again", b"gone")
    log.apply("written again", None, stamp(0, 4))
    log.apply("written again", b"there", stamp(0, 5))
    for name in ("adopted", "adopted-and-written"):
        place.plant(name, b"from before")
        store.adopt(name, stamp(0))
        log.last[name] = None
    log.apply("adopted-and-written", b"anew", stamp(0, 2))
    log.write("uncounted", b"by its number")
    log.apply("uncounted", b"without a number", stamp(0, None))
    log.apply("foreign", b"from another language", Stamp(Token(8)))
    for name in ("forged", "reset"):
        log.write(name, b"by the last whom we trust")
        log.apply(name, b"forged", Stamp(FORGED, LOCK, "who knows"))
    store.reset_mark("reset", expect=FORGED, to=stamp(0).token, reason="forged, ticket 4711")


def populate_folders(log: RequestLog, store: FileReceiver) -> None:
    changes: dict[str, bytes | None] = {"a.csv": BINARY, "sub/ä.csv": b"b", "c.csv": None}
    with store.claim_folder("folder", stamp(0)).batch() as files:
        files.write("c.csv", b"c")
    store.apply_stamped_files("folder", changes, stamp(0, 3))
    log.last["folder"] = stamp(0, 3), changes


def interrupt(log: RequestLog, open_store: Callable[[], FileReceiver]) -> None:
    """Crash each kind of request once at each of its rename and removal steps."""
    folder: dict[str, bytes | None] = {"a": b"new", "b": None, "c": b"new"}
    kinds: dict[str, tuple[Any, Callable[[FileReceiver, str, Stamp], object]]] = {
        "write": (b"new", lambda store, name, by: store.apply_stamped(name, b"new", by)),
        "delete": (None, lambda store, name, by: store.apply_stamped(name, None, by)),
        "folder": (folder, lambda store, name, by: store.apply_stamped_files(name, folder, by)),
    }
    for kind, (payload, send) in kinds.items():
        for step in range(1, 100):
            name = f"{kind} {step}"
            with open_store() as store:
                if kind == "folder":
                    store.claim_folder(name, stamp(0))
                    store.apply_stamped_files(name, {"a": b"old", "b": b"old"}, stamp(0, 2))
                else:
                    store.claim(name, stamp(0))
                    store.apply_stamped(name, b"old", stamp(0, 2))
            log.last[name] = stamp(0, 3), payload
            if not dies_at(step, lambda name=name, send=send: send(open_store(), name, stamp(0, 3))):
                break


def dies_at(step: int, work: Callable[[], object]) -> bool:
    """Run ``work`` in a child process that exits just before its ``step``-th rename or removal.

    Return ``True`` if the child exited at that step, or ``False`` if it finished first.
    """
    child = os.fork()
    if child == 0:
        left = step

        def watch(event: str, _: object) -> None:
            nonlocal left
            if event in ("os.rename", "os.remove"):
                left -= 1
                if left == 0:
                    os._exit(1)

        sys.addaudithook(watch)
        work()
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1


def read_back(store: Receiver, resource: str, last: tuple[Stamp, Any] | None) -> dict[str, Any]:
    """Return a resource's mark and content, and the reply to a replay of its last request."""
    mark = store.mark(resource)
    assert mark is not None
    reader = Stamp(mark.token, mark.lock, mark.holder, Mode.READ)
    found: dict[str, Any] = {"mark": mark.to_json()}
    if last is not None and isinstance(last[1], dict):
        assert isinstance(store, FileReceiver)
        folder = store.claim_folder(resource, reader)
        found["content"] = {name: places.text_of(folder.read(name) or b"") for name in folder.names()}
        reply = store.apply_stamped_files(resource, last[1], last[0])
        payload: Any = {name: _text(data) for name, data in last[1].items()}
    else:
        found["content"] = _text(store.claim(resource, reader).read())
        if last is None:
            return found
        reply = store.apply_stamped(resource, last[1], last[0])
        payload = _text(last[1])
    again = {"existed": reply.existed, "duplicate": reply.duplicate}
    return {**found, "last": {"stamp": last[0].to_json(), "payload": payload, "reply": again}}


def _text(data: bytes | None) -> str | None:
    return None if data is None else places.text_of(data)


def all_places(kinds: Iterable[str]) -> Iterator[tuple[str, Any]]:
    """Yield an empty store of each kind. Each store is removed when the iterator advances."""
    for kind in kinds:
        with ExitStack() as stack:
            yield kind, _empty_place(kind, Path(stack.enter_context(tempfile.TemporaryDirectory())), stack)


def _empty_place(kind: str, folder: Path, stack: ExitStack) -> places.Place:
    match kind:
        case "sqlite":
            return places.Sqlite(folder / "store.db")
        case "redis":
            return places.Redis(stack.enter_context(LocalRedis()))
        case "postgres":
            postgres = places.Postgres(stack.enter_context(LocalPostgres()))
            postgres.make()
            return postgres
        case "mysql":
            mysql = places.MySQL(stack.enter_context(LocalMariaDB()))
            mysql.make()
            return mysql
        case "s3":
            return places.S3(stack.enter_context(LocalS3()))
        case "google":
            return places.Objects(stack.enter_context(google()).store())
        case "etags":  # uses ETag preconditions, like Azure
            return places.Objects(MemoryStore())
        case "files-sidecars":
            stack.callback(setattr, os, "setxattr", os.setxattr)
            del os.setxattr  # simulate macOS
    return places.Files(folder / "files")


def write_store(kind: str, place: places.Place, release: Path) -> None:
    """Write the dump ``KIND.stored`` and its expected content.

    That is in ``resources.json`` for all kinds, and in ``KIND.json``, ``.outbox``, ``.protected`` and ``.floors``.
    """
    if kind in ("postgres", "mysql"):
        place.migrate()
    with place.open() as store:
        log = RequestLog(store)
        populate(log, place, store)
        common = list(log.last)
        if isinstance(store, FileReceiver):
            populate_folders(log, store)
        if kind in ("sqlite", "postgres", "mysql"):
            (release / f"{kind}.outbox").write_bytes(places.to_json(outbox.fill(store)))
        if kind in ("postgres", "mysql"):
            (release / f"{kind}.protected").write_bytes(places.to_json(protected.fill(place, store)))
        if kind in ("sqlite", "postgres", "mysql", "redis"):
            (release / f"{kind}.floors").write_bytes(places.to_json(floors.retire(store, "Bücher 100%/job-")))
    if isinstance(place, places.Files):
        interrupt(log, place.open)
    dump = place.dump()
    (release / f"{kind}.stored").write_bytes(dump)
    place.load(dump)
    with place.open() as store:
        found = {name: read_back(store, name, last) for name, last in log.last.items()}
    resources, shared = release / "resources.json", places.to_json({name: found.pop(name) for name in common})
    if kind != "files":
        assert resources.read_bytes() == shared, f"{kind} has something else than files"
    resources.write_bytes(shared)
    if found:
        (release / f"{kind}.json").write_bytes(places.to_json(found))


def write_stores(release: Path) -> None:
    for kind, place in all_places(
        ("files", "files-sidecars", "sqlite", "redis", "postgres", "mysql", "s3", "google", "etags")
    ):
        write_store(kind, place, release)
