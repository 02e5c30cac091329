"""Tests for splitting the server's byte stream into messages."""

import random
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kazoo.exceptions import ConnectionDropped

from zkfence._client._connection import FrameDecoder


def stream_of(messages: list[bytes]) -> bytes:
    return b"".join(struct.pack("!i", len(message)) + message for message in messages)


@given(st.lists(st.binary(min_size=16, max_size=80), max_size=12), st.randoms(use_true_random=False))
def test_framing_is_independent_of_chunk_boundaries(messages: list[bytes], rng: random.Random) -> None:
    stream = stream_of(messages)
    frames = FrameDecoder()
    found = []
    while stream:
        cut = rng.randint(1, len(stream))
        piece, stream = stream[:cut], stream[cut:]
        data, beginnings = frames.feed(piece)
        for beginning in beginnings:
            (length,) = struct.unpack_from("!i", data, beginning - 4)
            found.append(data[beginning : beginning + length])
    assert found == messages


def test_large_message_is_buffered_until_complete() -> None:
    message = bytes(4_000_000)
    stream = stream_of([message])
    frames = FrameDecoder()
    steps = [frames.feed(stream[start : start + 1000]) for start in range(0, len(stream), 1000)]
    assert [beginnings for _, beginnings in steps[:-1]] == [[]] * (len(steps) - 1)
    assert all(data == b"" for data, _ in steps[1:-1])
    assert steps[-1][0][4:] == message


@pytest.mark.parametrize("length", [-1, 0, 15, -(2**31)])
def test_invalid_length_drops_connection(length: int) -> None:
    with pytest.raises(ConnectionDropped, match="invalid"):
        FrameDecoder().feed(struct.pack("!i", length))
