"""The queue of a walsender's output, and the parsing of replication commands."""

import random

import pytest

from holdfast.core.model.replication_progress import QuorumProgress
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import BUFFERED_BYTES_MAX
from holdfast.core.pgwire.replication import (
    COPY_BOTH,
    ReplicationMode,
    build_keepalive,
    get_replication_mode,
    read_logical_slot_name,
    read_logical_start_lsn,
)
from holdfast.proxy.replication.output_queue import OutputQueue, StreamState

START = m.message(COPY_BOTH, b"\0\0\0")


def change(payload: bytes) -> bytes:
    """Build XLogData without a position."""
    return m.message(m.COPY_DATA, b"w" + bytes(24) + payload)


def progress(flush_lsn: int, quorum_lsn: int) -> QuorumProgress:
    return QuorumProgress(epoch=1, flush_lsn=flush_lsn, quorum_lsn=quorum_lsn)


def test_sample_covers_only_the_messages_that_arrived_before_its_request() -> None:
    queue = OutputQueue()
    assert queue.receive(START + change(b"a"), 1.0) == START
    queue.seal()
    assert queue.receive(change(b"b"), 2.0) == b""
    assert queue.release(progress(100, 100)) == change(b"a")
    assert (queue.held_bytes, queue.held_since_s) == (len(change(b"b")), 2.0)


def test_messages_keep_their_first_flush_lsn_while_the_quorum_lags() -> None:
    queue = OutputQueue()
    for number, expected in enumerate((b"", b"", change(b"0"), change(b"1"))):
        queue.receive(change(b"%d" % number), 0.0)
        queue.seal()
        assert queue.release(progress(100 + number, 98 + number)) == expected


def test_position_of_a_held_keepalive_is_not_repeated_to_the_client() -> None:
    queue = OutputQueue()
    queue.receive(START + build_keepalive(50, 0.0), 0.0)
    queue.seal()
    queue.receive(build_keepalive(200, 0.0) + m.message(m.COPY_DONE), 0.0)
    assert queue.delivered == StreamState(True, 0)
    queue.release(progress(100, 100))
    assert queue.delivered == StreamState(True, 50)
    queue.seal()
    queue.release(progress(200, 200))
    assert not queue.delivered.is_streaming


def test_keepalive_between_changes_is_recognized() -> None:
    queue = OutputQueue()
    queue.receive(START + change(b"a") + build_keepalive(50, 0.0) + change(b"b"), 0.0)
    queue.seal()
    queue.release(progress(100, 100))
    assert queue.delivered == StreamState(True, 50)


@pytest.mark.parametrize("seed", range(10))
def test_fragmented_output_is_complete_and_is_held_only_between_messages(seed: int) -> None:
    rng, queue = random.Random(seed), OutputQueue()
    messages = [START, *(change(rng.randbytes(rng.choice((0, 50, BUFFERED_BYTES_MAX + 1)))) for _ in range(20))]
    stream, boundaries = b"".join(messages), {sum(map(len, messages[:i])) for i in range(len(messages) + 1)}
    position, delivered = 0, bytearray()
    while len(delivered) < len(stream):
        is_sampling, size = rng.random() < 0.5, rng.choice((3, 60, 100_000))
        if is_sampling:
            queue.seal()
        delivered += queue.receive(stream[position : position + size], 0.0)
        position += size
        if is_sampling:
            delivered += queue.release(progress(1, rng.randrange(2)))
        assert queue.is_inside_message is (len(delivered) not in boundaries)
        assert not (queue.is_inside_message and queue.held_bytes)
    assert delivered == stream


@pytest.mark.parametrize(
    ("value", "mode"),
    [("database", ReplicationMode.LOGICAL), ("TRUE", ReplicationMode.PHYSICAL), ("F", None), ("of", None), ("0", None)],
)
def test_replication_parameter_is_read_as_postgresql_reads_it(value: str, mode: ReplicationMode | None) -> None:
    assert get_replication_mode({"replication": value}) is mode


@pytest.mark.parametrize(
    ("query", "lsn"),
    [
        (b"START_REPLICATION SLOT \"s\" LOGICAL 1/aB (proto_version '4')\0", 0x1000000AB),
        (b" start_replication slot s logical 0/10\0", 16),
        (b"START_REPLICATION SLOT s LOGICAL 0/0\0", 0),
        (b"START_REPLICATION SLOT s PHYSICAL 0/10\0", None),
        (b"SELECT 'START_REPLICATION SLOT s LOGICAL 0/10'\0", None),
    ],
)
def test_start_position_is_read_only_from_a_logical_start(query: bytes, lsn: int | None) -> None:
    assert read_logical_start_lsn(query) == lsn


@pytest.mark.parametrize(
    ("query", "name"),
    [
        (b'CREATE_REPLICATION_SLOT "feed"  LOGICAL pgoutput', "feed"),
        (b"START_REPLICATION SLOT Feed LOGICAL 0/0", "feed"),
        (b"CREATE_REPLICATION_SLOT " + b"s" * 70 + b" LOGICAL pgoutput", "s" * 63),
        (b"CREATE_REPLICATION_SLOT feed TEMPORARY LOGICAL pgoutput", ""),
        (b"START_REPLICATION SLOT feed PHYSICAL 0/10", ""),
    ],
)
def test_slot_name_is_read_as_postgresql_reads_it(query: bytes, name: str) -> None:
    assert read_logical_slot_name(query) == name
