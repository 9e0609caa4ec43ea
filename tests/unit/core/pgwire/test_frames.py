"""Decoding of a byte stream into protocol messages."""

from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import BUFFERED_BYTES_MAX, CONTINUED, FrameDecoder
from tests.support.pgwire.streams import cut_at

bodies = st.binary(max_size=60)
some_messages = st.lists(st.tuples(st.integers(1, 255), bodies), max_size=12)
ROWS = frozenset((m.DATA_ROW, m.COPY_DATA))
bulk_messages = st.lists(st.tuples(st.sampled_from([*ROWS, m.NOTICE]), bodies), max_size=20)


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


@given(bulk_messages)
def test_consecutive_messages_of_one_streamable_type_are_one_frame(parts: list[tuple[int, bytes]]) -> None:
    expected = []
    for kind, group in groupby(parts, key=lambda part: part[0]):
        messages = [m.message(*part) for part in group]
        expected += [(kind, data) for data in ([b"".join(messages)] if kind in ROWS else messages)]
    buffer, frames = FrameDecoder(ROWS).feed(b"".join(m.message(*part) for part in parts))
    assert [(kind, buffer[start:end]) for kind, start, end in frames] == expected


@given(bulk_messages, st.lists(st.integers(0, 800)))
def test_runs_consist_of_complete_messages_with_any_fragmentation(
    parts: list[tuple[int, bytes]], cuts: list[int]
) -> None:
    decoder = FrameDecoder(ROWS)
    decoded = []
    for piece in cut_at(b"".join(m.message(*part) for part in parts), cuts):
        peeked = decoder.peek(piece)
        buffer, frames = decoder.feed(piece)
        assert frames == peeked[1]
        assert not decoder.inside_frame
        for kind, start, end in frames:
            run, messages = FrameDecoder().feed(buffer[start:end])
            assert messages[-1][2] == len(run)
            decoded += [(kind, run[begin + 5 : stop]) for _, begin, stop in messages]
    assert decoded == parts


def test_streamed_message_after_run_has_its_own_frame() -> None:
    run = m.message(m.COPY_DATA, b"1\n") * 3
    large = m.message(m.COPY_DATA, bytes(BUFFERED_BYTES_MAX))
    decoder = FrameDecoder(ROWS)
    assert decoder.feed(run + large[:-1])[1] == [
        (m.COPY_DATA, 0, len(run)),
        (m.COPY_DATA, len(run), len(run + large) - 1),
    ]
    assert decoder.inside_frame
    assert decoder.feed(large[-1:] + run)[1] == [(CONTINUED, 0, 1), (m.COPY_DATA, 1, 1 + len(run))]


@pytest.mark.parametrize("length", [0, 3, 101, 0xFFFFFFFF])
def test_invalid_length_in_run_is_protocol_violation(length: int) -> None:
    row = m.message(m.COPY_DATA, b"1\n")
    with pytest.raises(ProtocolViolationError, match=f"length {length} "):
        FrameDecoder(ROWS, size_max=100).feed(row * 2 + b"d" + length.to_bytes(4, "big") + bytes(97))


def test_messages_stay_separate_if_runs_are_disabled() -> None:
    decoder = FrameDecoder(ROWS, joins_runs=False)
    stream = m.message(m.COPY_DATA) * 2
    assert decoder.peek(stream)[1] == decoder.feed(stream)[1] == [(m.COPY_DATA, 0, 5), (m.COPY_DATA, 5, 10)]
