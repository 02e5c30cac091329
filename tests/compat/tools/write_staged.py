"""Record a release's streams, datasets, retained versions and abandoned stages. Called by `write_release`."""

import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final
from unittest import mock

from zkfence_receivers import Stamp

from . import places
from .write_stores import BINARY, FORGED, LOCK, LONG_NAME, ODD_NAME, all_places, dies_at, stamp

NAMES: Final = ("plain", "sales/2026 100%", "a%20b", ODD_NAME, LONG_NAME[:-10])
# Google Cloud Storage is omitted, because it stores the same objects as "etags".
_KINDS: Final = ("files", "files-sidecars", "s3", "etags")
_PARTS: Final = ("_SUCCESS", "city=New%20York/part 0.csv", "ä.csv")
_REPLACED_AT: Final = 1_700_000_000 * 10**9  # in the past on every machine that runs the tests


def _version(text: str) -> dict[str, bytes]:
    return {name: b"" if name == "_SUCCESS" else f"{text} of {name}".encode() for name in _PARTS}


def _stream(store: Any, resource: str, data: bytes, holder: int) -> None:
    with store.claim(resource, stamp(holder)).open("wb") as file:
        file.write(data)


def _fill(place: places.Staging, store: Any, stragglers: ExitStack) -> dict[str, dict[str, str]]:
    """Populate the store. Return a mapping from each resource to the files of its replaced version."""
    retained: dict[str, dict[str, str]] = {}

    def retain(resource: str) -> None:
        files = store.snapshot(resource).files
        retained[resource] = {place.key_of(path): places.text_of(place.get(place.key_of(path))) for path in files}

    for name in NAMES:
        stream, dataset = f"stream {name}", f"dataset {name}"
        _stream(store, stream, b"replaced", 0)
        retain(stream)
        _stream(store, stream, b"current", 1)
        store.snapshot(stream)  # in a file store, taking a snapshot also links the current version
        places.commit(place, store.claim_dataset(dataset, stamp(0)), _version("replaced"))
        retain(dataset)
        places.commit(place, store.claim_dataset(dataset, stamp(1)), _version("current"))
        file = stragglers.enter_context(store.claim(stream, stamp(2)).open("wb"))
        file.write(b"abandoned")
        file.flush()
        stage = stragglers.enter_context(store.claim_dataset(dataset, stamp(2)).stage())
        place.put(place.key_of(f"{stage.path}/part"), b"abandoned")

    streams = {"stream binary": BINARY, "stream empty": b""}
    for name, data in streams.items():
        _stream(store, name, data, 0)
    datasets = {"dataset empty": {}, "dataset marker": {"_SUCCESS": b""}, "dataset reset": {"a": BINARY}}
    for name, files in datasets.items():
        places.commit(place, store.claim_dataset(name, stamp(0)), files, allow_empty=True)
    if isinstance(place, places.Files):  # object stores always keep the path
        datasets["dataset in place"] = files = _version("current")
        places.commit(place, store.claim_dataset("dataset in place", stamp(0)), files, keep_path=True)
    store.claim_dataset("dataset reset", Stamp(FORGED, LOCK, "forger"))
    store.reset_mark("dataset reset", expect=FORGED, to=stamp(0).token, reason="forged")
    store.claim_dataset("dataset only claimed", stamp(0))
    return retained | {name: {} for name in (*streams, *datasets, "dataset only claimed")}


def _interrupt(place: places.Files) -> list[str]:
    """Crash one dataset commit at each rename or removal step, and return the names of the datasets."""
    names = []

    def commit(holder: int, data: bytes) -> None:
        with place.open() as store:
            places.commit(place, store.claim_dataset(names[-1], stamp(holder)), {"a": data})

    while True:
        names.append(f"dataset interrupted/{len(names) + 1}")
        commit(0, b"old")
        if not dies_at(len(names), lambda: commit(1, b"new")):
            return names


def write_staged(release: Path) -> None:
    """Write each store's dump to ``KIND.staged`` and its expected content to ``KIND.staged.json``."""
    for kind, place in all_places(_KINDS):
        with mock.patch.object(time, "time_ns", return_value=_REPLACED_AT):
            interrupted = _interrupt(place) if isinstance(place, places.Files) else []
            with place.open(retention=places.FOREVER) as store, ExitStack() as stragglers:
                retained = _fill(place, store, stragglers) | {name: {} for name in interrupted}
                dump = place.dump()
        (release / f"{kind}.staged").write_bytes(dump)
        place.load(dump)
        with place.open(retention=places.FOREVER) as store:
            found = {
                name: {"mark": store.mark(name).to_json(), "current": places.current(store, name), "retained": files}
                for name, files in retained.items()
            }
        (release / f"{kind}.staged.json").write_bytes(places.to_json(found))
