"""Backward compatibility of stored streams, datasets and retained versions, as recorded by `write_staged`."""

import json
from pathlib import Path
from typing import Any

import pytest

from zkfence_receivers import Mark, StaleToken, Stamp, Token

from .tools import places
from .tools.baselines import COMPAT, name_of

# obstore's memory store uses a counter for ETags, so a restore changes them and causes a documented warning.
_NEW_ETAGS = pytest.mark.filterwarnings("ignore:.*appeared or changed after the commit")
STORED = [
    pytest.param(path, id=name_of(path), marks=[_NEW_ETAGS] if path.stem == "etags" else [])
    for path in sorted(COMPAT.glob("*/*.staged"))
]

pytestmark = pytest.mark.parametrize("stored", STORED)


@pytest.fixture
def resources(stored: Path) -> dict[str, Any]:
    return json.loads(stored.with_suffix(".staged.json").read_text())


def replace(place: places.Staging, store: Any, name: str, stamp: Stamp) -> dict[str, str]:
    if name.startswith("dataset"):
        places.commit(place, store.claim_dataset(name, stamp), {"new": b"next"})
        return {"new": "next"}
    with store.claim(name, stamp).open("wb") as file:
        file.write(b"next")
    return {"": "next"}


def test_versions_stay_readable_while_later_holders_write(place: places.Staging, resources: dict[str, Any]) -> None:
    with place.open(retention=places.FOREVER) as store:
        for name, expected in resources.items():
            mark = Mark.from_json(expected["mark"], name)
            assert (store.mark(name), places.current(store, name)) == (mark, expected["current"]), name
            reader = store.snapshot(name)

            with pytest.raises(StaleToken):
                replace(place, store, name, Stamp(Token(mark.token - 1), mark.lock, "late", op=1))
            files = replace(place, store, name, Stamp(Token(mark.token + 1), mark.lock, "next", op=1))
            store.sweep(name)

            assert places.current(store, name) == {"token": mark.token + 1, "size": 4, "files": files}, name
            assert {key: places.text_of(place.get(key)) for key in expected["retained"]} == expected["retained"], name
            if reader is not None:
                found = [places.text_of(place.get(place.key_of(path))) for path in reader.files]
                assert found == [text for _, text in sorted(expected["current"]["files"].items())], name


def test_sweep_removes_only_replaced_and_abandoned_versions(place: places.Staging, resources: dict[str, Any]) -> None:
    def remains() -> set[str]:
        dump = place.dump()
        return {text for text in ("replaced", "abandoned") if f': "{text}'.encode() in dump}

    assert remains() == {"replaced", "abandoned"}
    with place.open(retention=0) as store:
        for name, expected in resources.items():
            mark = Mark.from_json(expected["mark"], name)
            claim = store.claim_dataset if name.startswith("dataset") else store.claim
            claim(name, Stamp(Token(mark.token + 1), mark.lock, "next", op=1))
            store.sweep(name)
            assert places.current(store, name) == expected["current"], name
    assert remains() == set()
