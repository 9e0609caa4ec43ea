"""The limits of the record from which a transaction is replayed (docs/client/replay.md)."""

import pytest

from holdfast.proxy.protocol.replay_rules import IneligibleReason
from holdfast.proxy.protocol.transaction_record import RecordMemory, TransactionRecord

OVERHEAD_BYTES = 48


@pytest.mark.parametrize(
    ("size_bytes", "free_bytes", "reason"),
    [(65_536, 65_536, None), (65_537, 1 << 20, IneligibleReason.SIZE), (1000, 999, IneligibleReason.MEMORY)],
)
def test_record_is_discarded_at_its_own_limit_or_that_of_all_sessions(
    size_bytes: int, free_bytes: int, reason: IneligibleReason | None
) -> None:
    memory = RecordMemory()
    memory.used_bytes = others_bytes = (64 << 20) - free_bytes
    record = TransactionRecord(memory)
    for _ in range(2):
        assert record.add_request(b"q", True)
        record.add_response(bytes(size_bytes - 1 - 2 * OVERHEAD_BYTES), 0, 0)
        assert (record.discard_reason, len(record.requests), len(record.responses)) == (reason, not reason, not reason)
        assert memory.used_bytes == others_bytes + (0 if reason else size_bytes)
        record.clear()


def test_record_without_the_start_of_its_transaction_stays_empty() -> None:
    record = TransactionRecord(RecordMemory())
    record.add_response(b"r", 0, 1)
    assert (record.responses, record.execution_s) == ([], 0)
    assert not record.add_request(b"q", False)
    record.discard(IneligibleReason.SIZE)
    assert not record.add_request(b"q", True)
    assert (record.discard_reason, record.requests) == (IneligibleReason.SESSION_STATE, [])


def test_execution_time_counts_only_while_a_response_is_pending() -> None:
    record = TransactionRecord(RecordMemory())
    assert [record.add_request(b"q", is_idle) for is_idle in (True, False)] == [True, False]
    for sent_s, now_s in ((0.25, 1), (0.25, 3), (10, 14)):
        record.add_response(b"r", sent_s, now_s)
    assert record.execution_s == 6.75
    record.clear()
    assert record.execution_s == 0


@pytest.mark.parametrize(
    ("size_bytes", "before_s", "expected"), [(32_768, 5, False), (32_769, 5, True), (32_769, 4, False)]
)
def test_old_transaction_is_half_full(size_bytes: int, before_s: int, expected: bool) -> None:
    record = TransactionRecord(RecordMemory())
    record.add_request(bytes(size_bytes - 3 * OVERHEAD_BYTES), True)
    for sent_s in (5, 9):
        record.add_response(b"", sent_s, 10)
    assert record.is_half_full(before_s) == expected
