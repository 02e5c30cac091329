"""An object store whose objects were copied to another prefix, while the original stays in use."""

import copy

import pytest

from tests.tools.tiers import slow
from zkfence_receivers import StaleToken, Stamp, StoreFailed

from .tools.backends import commit, contents

pytestmark = pytest.mark.parametrize("backend", ["obstore", *slow("s3")], indirect=True)
STREAM = "team/stream"


def stamp(token):
    return Stamp(token, "n/l", f"holder-{token}")


def objects_of(backend):
    return {key: backend.get(f"s3://{getattr(backend, 'bucket', '')}/{key}") for key in backend.keys()}  # noqa: SIM118


def copied(backend, keep=lambda key: True):
    other = copy.copy(backend)
    other.prefix = f"{backend.prefix}-copy/.zkfence/nested"
    for key, data in objects_of(backend).items():
        if keep(key):
            other.put(f"s3://{getattr(backend, 'bucket', '')}/{other.prefix}{key.removeprefix(backend.prefix)}", data)
    return other


@pytest.fixture
def original(backend, store):
    for token, data in ((7, b"retained"), (8, b"current")):
        for name in ("value", "deleted"):
            store.claim(name, stamp(token)).write(data)
        with store.claim(STREAM, stamp(token)).open("wb") as file:
            file.write(data)
        commit(backend, store.claim_dataset("sales", stamp(token)), {"part-0": data})
    return objects_of(backend)


@pytest.mark.filterwarnings("ignore:.*harmless if the store was copied")
def test_copy_works_and_leaves_original_alone(backend, original):
    other = copied(backend)
    with other.open(retention=0) as moved:
        for name in ("value", STREAM, "sales"):
            assert f"/{other.prefix}/" in moved.snapshot(name).path
        assert contents(moved.snapshot("sales")) == {"part-0": b"current"}
        with pytest.raises(StaleToken):
            moved.apply_stamped("value", b"stale", stamp(7))

        assert [moved.sweep(name) for name in (STREAM, "sales")] == [1, 1]
        with moved.claim(STREAM, stamp(8)).open("rb") as file:
            assert file.read() == b"current"
        # The token is that of the mark, so no claim rewrites the pointer before its body is replaced.
        moved.apply_stamped("value", b"new", stamp(8))
        moved.apply_stamped("deleted", None, stamp(8))
        commit(other, moved.claim_dataset("sales", stamp(8)), {"part-1": b"new"})

        assert moved.claim("value", stamp(9)).read() == b"new"
        assert contents(moved.snapshot("sales")) == {"part-1": b"new"}
    assert sum("/body/" in key for key in objects_of(other)) == 3
    assert objects_of(backend) == original


def test_incomplete_copy_does_not_read_original(backend, original):
    with copied(backend, keep=lambda key: "/body/" not in key).open() as moved:
        with pytest.raises(StoreFailed, match="removed"):
            moved.claim("value", stamp(9)).read()
        with pytest.raises(StoreFailed, match="removed"):
            moved.snapshot("sales")
