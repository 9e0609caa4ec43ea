"""Decoding of a byte stream into protocol messages."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import BUFFERED_BYTES_MAX, CONTINUED, FrameDecoder
from tests.support.pgwire.streams import cut_at

bodies = st.binary(max_size=60)
some_messages = st.lists(st.tuples(st.integers(1, 255), bodies), max_size=12)


@given(some_messages, st.lists(st.integers(0, 800)))
def test_messages_are_independent_of_fragmentation(parts: list[tuple[int, bytes]], cuts: list[int]) -> None:
    stream = b"".join(m.message(kind, body) for kind, body in parts)
    decoder = FrameDecoder()
    decoded = []
    for piece in cut_at(stream, cuts):
        buffer, frames = decoder.feed(piece)
        decoded += [(kind, buffer[start + 5 : end]) for kind, start, end in frames]
    assert decoded == parts
    assert decoder.buffered_bytes == 0


@given(st.binary(max_size=200), st.lists(st.integers(0, 200)))
def test_random_bytes_raise_or_stay_within_size_limit(garbage: bytes, cuts: list[int]) -> None:
    decoder = FrameDecoder(size_max=100)
    try:
        for piece in cut_at(garbage, cuts):
            for _, start, end in decoder.feed(piece)[1]:
                assert 5 <= end - start <= 101
    except ProtocolViolationError:
        return
    assert decoder.buffered_bytes <= 105


@given(st.integers(BUFFERED_BYTES_MAX + 1, 3 * BUFFERED_BYTES_MAX), st.integers(500, 100_000))
def test_large_rows_are_streamed_without_buffering(size: int, step: int) -> None:
    stream = m.message(m.DATA_ROW, b"r" * size) + m.ready_for_query(m.IDLE)
    decoder = FrameDecoder(frozenset((m.DATA_ROW,)))
    passed = bytearray()
    kinds = []
    for start in range(0, len(stream), step):
        buffer, frames = decoder.feed(stream[start : start + step])
        kinds += [kind for kind, _, _ in frames]
        for _, begin, end in frames:
            passed += buffer[begin:end]
        assert decoder.buffered_bytes < 6
    assert passed == stream
    assert kinds[0] == m.DATA_ROW
    assert kinds[-1] == m.READY_FOR_QUERY
    assert set(kinds[1:-1]) <= {CONTINUED}


@given(some_messages.filter(len), st.data())
def test_pushed_back_messages_are_decoded_again(parts: list[tuple[int, bytes]], data: st.DataObject) -> None:
    stream = b"".join(m.message(kind, body) for kind, body in parts)
    end = data.draw(st.integers(0, len(stream)))
    decoder = FrameDecoder()
    buffer, frames = decoder.feed(stream[:end])
    stop = data.draw(st.integers(0, len(frames)))
    decoded = [(kind, buffer[start + 5 : end]) for kind, start, end in frames[:stop]]
    if stop < len(frames):
        decoder.push_back(buffer[frames[stop][1] : frames[-1][2]])
    decoder.append(stream[end:])
    buffer, frames = decoder.feed(b"")
    decoded += [(kind, buffer[start + 5 : end]) for kind, start, end in frames]
    assert decoded == parts


@pytest.mark.parametrize("length", [0, 3, 0x40000000, 0xFFFFFFFF])
def test_invalid_length_is_protocol_violation(length: int) -> None:
    with pytest.raises(ProtocolViolationError, match=str(length)):
        FrameDecoder().feed(b"Q" + length.to_bytes(4, "big"))


def test_ready_for_query_bytes_inside_row_are_not_decoded() -> None:
    stream = m.message(m.DATA_ROW, b"\0\1\0\0\0\6" + m.ready_for_query(m.IDLE))
    _, frames = FrameDecoder().feed(stream)
    assert [kind for kind, _, _ in frames] == [m.DATA_ROW]
