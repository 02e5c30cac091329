"""Tests for name validation and for the reversible encoding of names as path components."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkfence_receivers import InvalidName
from zkfence_receivers.words import check_name, decode_component, encode_component

texts = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=80)

SPECIAL_NAMES = [
    "a/b",
    "a//b",
    ".",
    "..",
    ".hidden",
    "é",
    "e\u0301",
    "🔒",
    "\0",
    "a\nb",
    "%2E",
    "%",
    "a b",
    "x.lock",
    "A",
    "a",
]


@given(texts)
def test_component_round_trip(name: str) -> None:
    component = encode_component(name)
    assert decode_component(component) == name
    assert component.isascii()
    assert component.isprintable()
    assert "/" not in component
    assert not component.startswith(".")


def test_special_names_do_not_collide() -> None:
    assert len({encode_component(name) for name in SPECIAL_NAMES}) == len(SPECIAL_NAMES)


@pytest.mark.parametrize("component", [".", "..", "a/b", "%2e", "%zz", "%41", "a b", "é", "%FF"])
def test_non_canonical_component_is_rejected(component: str) -> None:
    with pytest.raises(InvalidName):
        decode_component(component)


@pytest.mark.parametrize("name", ["", "x" * 256, "é" * 128, "\ud800", None, b"x", 7])
def test_invalid_names_are_rejected(name: object) -> None:
    with pytest.raises(InvalidName):
        check_name(name, "lock")  # type: ignore[arg-type]


def test_names_up_to_255_bytes_are_accepted() -> None:
    assert check_name("x" * 255, "lock") == "x" * 255
    assert check_name("é" * 127, "lock") == "é" * 127
