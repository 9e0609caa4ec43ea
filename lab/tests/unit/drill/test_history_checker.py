"""Detection of anomalies in synthetic client histories."""

from array import array

import pytest

from holdfast_lab.drill.checks.history_checker import (
    HistoryCheckResult,
    check_history,
    compute_availability,
    find_slowest_client_ms,
    find_split_brain_writes,
    find_stale_reads,
    longest_gap_ms,
)
from holdfast_lab.drill.load.history import (
    ClientHistory,
    PrimaryRead,
    ServerIdentity,
    WriteAttempt,
    WriteOutcome,
    WrittenRow,
)

FAULT_MS = 1000.0
STOPPED_MS = 3000.0


def payload_of(writer: int, sequence: int) -> str:
    return f"{writer}.{sequence}"


def attempt(
    sequence: int, outcome: WriteOutcome = WriteOutcome.ACKNOWLEDGED, *, at_ms: float | None = None
) -> WriteAttempt:
    end_ms = 10.0 * sequence if at_ms is None else at_ms
    return WriteAttempt(0, sequence, outcome, end_ms - 2, end_ms)


def row(sequence: int, payload: str | None = None) -> WrittenRow:
    return WrittenRow(0, sequence, payload_of(0, sequence) if payload is None else payload)


def check(
    attempts: list[WriteAttempt], rows: list[WrittenRow], observed: set[tuple[int, int]] | None = None
) -> HistoryCheckResult:
    history = ClientHistory(attempts)
    history.observed |= observed or set()
    return check_history(history, rows, fault_at_ms=FAULT_MS, stopped_at_ms=STOPPED_MS, expected_payload=payload_of)


def test_correct_history_is_clean() -> None:
    attempts = [
        attempt(1),
        attempt(2, WriteOutcome.ERROR),
        attempt(3, WriteOutcome.UNKNOWN),
        attempt(4, WriteOutcome.UNKNOWN),
        attempt(5, at_ms=2990),
    ]
    result = check(attempts, [row(1), row(3), row(5)], observed={(0, 1), (0, 3)})
    assert result.is_clean
    assert result.recovered
    assert (result.acknowledged, result.errors, result.unknown) == (2, 1, 2)
    assert result.unknown_committed == ((0, 3),)
    assert result.unknown_absent == ((0, 4),)
    assert result.read_then_lost == ()


@pytest.mark.parametrize(
    ("attempts", "rows", "anomaly", "ids"),
    [
        ([attempt(1), attempt(2)], [row(1)], "lost", ((0, 2),)),
        ([attempt(1)], [row(1), row(1)], "duplicated", ((0, 1),)),
        ([attempt(1, WriteOutcome.UNKNOWN)], [row(1), row(1)], "duplicated", ((0, 1),)),
        ([attempt(1, WriteOutcome.ERROR)], [row(1)], "false_errors", ((0, 1),)),
        ([attempt(1)], [row(1), row(7)], "unexpected_rows", ((0, 7),)),
        ([attempt(1)], [row(1, "something else")], "altered", ((0, 1),)),
        ([attempt(1)], [], "lost", ((0, 1),)),
    ],
)
def test_each_anomaly_is_detected(
    attempts: list[WriteAttempt], rows: list[WrittenRow], anomaly: str, ids: tuple[tuple[int, int], ...]
) -> None:
    result = check(attempts, rows)
    assert not result.is_clean
    for name in ("lost", "duplicated", "false_errors", "unexpected_rows", "altered"):
        assert getattr(result, name) == (ids if name == anomaly else ()), name


def test_unacknowledged_row_read_and_then_lost_is_reported_but_allowed() -> None:
    result = check([attempt(1, WriteOutcome.UNKNOWN)], [], observed={(0, 1)})
    assert result.read_then_lost == ((0, 1),)
    assert result.is_clean


def test_same_sequence_from_two_writers_is_not_duplicate() -> None:
    other = WriteAttempt(1, 1, WriteOutcome.ACKNOWLEDGED, 5, 6)
    assert check([attempt(1), other], [row(1), WrittenRow(1, 1, payload_of(1, 1))]).is_clean


def test_inconsistent_history_is_rejected() -> None:
    with pytest.raises(ValueError, match="used sequence 1 twice"):
        check([attempt(1), attempt(1)], [row(1)])
    with pytest.raises(ValueError, match="ended before it started"):
        check([WriteAttempt(0, 1, WriteOutcome.ACKNOWLEDGED, 10, 9)], [row(1)])


def test_in_flight_failures_are_counted_separately() -> None:
    in_flight = WriteAttempt(0, 1, WriteOutcome.UNKNOWN, FAULT_MS - 1, FAULT_MS + 20)
    noticed_late = WriteAttempt(0, 2, WriteOutcome.UNKNOWN, FAULT_MS + 30, FAULT_MS + 40)
    later = WriteAttempt(0, 3, WriteOutcome.ERROR, FAULT_MS + 400, FAULT_MS + 401)
    before = WriteAttempt(0, 4, WriteOutcome.ERROR, 1, 2)
    result = check([in_flight, noticed_late, later, before], [])
    assert (result.failed_in_flight, result.failed_later) == (2, 1)


@pytest.mark.parametrize(
    ("acknowledged_ms", "expected"),
    [
        ([990, 1400, 1450, 2990], (1540.0, True)),  # a later stall may be the longest
        ([990, 1800, 2000, 2500, 2990], (800.0, True)),  # the first begins at the fault, not at 990
        ([100, 1100, 1200], (1800.0, False)),  # never resumed: until the stop
        ([], (2000.0, False)),
        ([1000], (2000.0, False)),  # an acknowledgement at the time of the fault counts as before it
        ([1010, 3005], (1995.0, True)),  # a statement in flight at the stop still counts
    ],
)
def test_longest_gap_is_measured_from_fault(acknowledged_ms: list[float], expected: tuple[float, bool]) -> None:
    assert longest_gap_ms(array("d", acknowledged_ms), FAULT_MS, STOPPED_MS) == expected


def test_availability_counts_stalls_only() -> None:
    steady = [float(t) for t in range(0, 1001, 50)]
    assert compute_availability(steady, 1000) == 1.0
    assert compute_availability([*steady, 1500.0, 1550.0], 1550) == pytest.approx(1 - 500 / 1550)
    assert compute_availability([], 1000) == 0.0


def test_history_returns_recorded_attempts() -> None:
    attempts = [
        WriteAttempt(3, 2**40, WriteOutcome.UNKNOWN, 1.5, 2.5),
        WriteAttempt(4, 1, WriteOutcome.ERROR, 2, 3, "57P03"),
        WriteAttempt(5, 1, WriteOutcome.ACKNOWLEDGED, 2, 2.75),
        WriteAttempt(6, 1, WriteOutcome.ACKNOWLEDGED, 2, 2.25),
    ]
    history = ClientHistory(attempts)
    assert list(history) == attempts
    assert list(history.acknowledged_at_ms()) == [2.25, 2.75]
    assert history.count_sqlstates() == {"57P03": 1, "connection lost": 1}


def stale_reads(attempts: list[WriteAttempt], primary_reads: list[PrimaryRead]) -> tuple[PrimaryRead, ...]:
    history = ClientHistory(attempts)
    history.primary_reads += primary_reads
    return find_stale_reads(history)


ACKNOWLEDGED = [attempt(1), attempt(2), attempt(3)]
"""Writes acknowledged at 10, 20 and 30 ms."""


@pytest.mark.parametrize(
    ("read", "is_stale"),
    [
        (PrimaryRead(31, 32, 0, 3), False),
        (PrimaryRead(31, 32, 0, 4), False),  # a later write that has not been acknowledged yet
        (PrimaryRead(29, 40, 0, 2), False),  # sent before the third was acknowledged
        (PrimaryRead(30, 40, 0, 2), False),  # sent at the time of the acknowledgement
        (PrimaryRead(31, 32, 0, 2), True),
        (PrimaryRead(31, 32, 0, 0), True),  # no row at all
        (PrimaryRead(31, 32, 1, 0), False),  # this writer has no writes
    ],
)
def test_read_that_misses_acknowledged_write_is_stale(read: PrimaryRead, is_stale: bool) -> None:
    assert stale_reads(ACKNOWLEDGED, [read]) == ((read,) if is_stale else ())


def test_read_older_than_earlier_read_is_stale() -> None:
    seen_early = PrimaryRead(21, 22, 0, 3)  # visible before its acknowledgement
    back_in_time = PrimaryRead(23, 24, 0, 2)
    at_the_same_time = PrimaryRead(21.5, 24, 0, 2)
    assert stale_reads(ACKNOWLEDGED, [back_in_time, seen_early, at_the_same_time]) == (back_in_time,)


def test_stale_read_fails_check() -> None:
    history = ClientHistory([*ACKNOWLEDGED, attempt(4, at_ms=2990)])
    history.primary_reads.append(PrimaryRead(31, 32, 0, 1))
    rows = [row(n) for n in (1, 2, 3, 4)]
    result = check_history(history, rows, fault_at_ms=FAULT_MS, stopped_at_ms=STOPPED_MS, expected_payload=payload_of)
    assert (result.lost, len(result.stale_reads), result.is_clean) == ((), 1, False)


def test_may_lose_exempts_only_lost_writes_from_stale_read_check() -> None:
    history = ClientHistory([*ACKNOWLEDGED, attempt(4, at_ms=2990)])
    saw_lost_write = PrimaryRead(31, 32, 0, 3)
    current, stale = PrimaryRead(40, 41, 0, 2), PrimaryRead(42, 43, 0, 1)
    history.primary_reads += [saw_lost_write, current, stale]
    rows = [row(n) for n in (1, 2, 4)]

    def stale_if(may_lose: bool) -> tuple[PrimaryRead, ...]:
        result = check_history(history, rows, fault_at_ms=FAULT_MS, stopped_at_ms=STOPPED_MS, may_lose=may_lose)
        assert result.lost == ((0, 3),)
        return result.stale_reads

    assert stale_if(True) == (stale,)
    assert stale_if(False) == (current, stale)


OLD, NEW, OTHER = (
    ServerIdentity("10.77.1.1:5432", 1),
    ServerIdentity("10.77.1.2:5432", 2),
    ServerIdentity("10.77.1.3:5432", 2),
)


def acknowledged_by(server: ServerIdentity | None, sequence: int, start_ms: float, end_ms: float) -> WriteAttempt:
    return WriteAttempt(0, sequence, WriteOutcome.ACKNOWLEDGED, start_ms, end_ms, server=server)


def test_successive_primaries_are_not_split_brain() -> None:
    late_ack = acknowledged_by(OLD, 2, 9, 40)  # sent before the new primary's first commit, acknowledged after it
    assert (
        find_split_brain_writes(
            [acknowledged_by(OLD, 1, 0, 10), late_ack, acknowledged_by(NEW, 3, 20, 30), acknowledged_by(NEW, 4, 41, 42)]
        )
        == ()
    )


def test_commit_on_old_timeline_after_new_one_is_split_brain() -> None:
    offending = acknowledged_by(OLD, 3, 31, 35)
    assert find_split_brain_writes([acknowledged_by(OLD, 1, 0, 10), acknowledged_by(NEW, 2, 20, 30), offending]) == (
        offending,
    )


def test_two_servers_on_same_timeline_are_split_brain() -> None:
    offending = acknowledged_by(OTHER, 2, 31, 35)
    assert find_split_brain_writes([acknowledged_by(NEW, 1, 20, 30), offending]) == (offending,)


def test_writes_without_server_identity_are_ignored() -> None:
    assert (
        find_split_brain_writes(
            [acknowledged_by(None, 1, 0, 10), acknowledged_by(NEW, 2, 20, 30), acknowledged_by(None, 3, 40, 50)]
        )
        == ()
    )


def test_split_brain_fails_check() -> None:
    attempts = [acknowledged_by(NEW, 1, 20, 30), acknowledged_by(OLD, 2, 31, 35), acknowledged_by(NEW, 3, 2980, 2990)]
    assert not check(attempts, [row(1), row(2), row(3)]).is_clean


@pytest.mark.parametrize(("sent_ms", "stall_ms"), [(990, 1900), (1995, 1000)], ids=["before the fault", "after it"])
def test_late_response_of_replaced_primary_does_not_divide_the_stall(sent_ms: float, stall_ms: float) -> None:
    attempts = [
        WriteAttempt(0, 1, WriteOutcome.ACKNOWLEDGED, sent_ms, 2000, server=ServerIdentity("n1", 1)),
        WriteAttempt(1, 1, WriteOutcome.ACKNOWLEDGED, 995, 2900, server=ServerIdentity("n2", 2)),
        WriteAttempt(2, 1, WriteOutcome.ACKNOWLEDGED, sent_ms, 2000),
    ]
    assert check(attempts, []).rto_ms == stall_ms


@pytest.mark.parametrize(("writers", "expected_ms"), [(1, 1100), (2, 1800), (3, STOPPED_MS - FAULT_MS)])
def test_slowest_client_is_the_last_to_write_again_or_one_that_never_does(writers: int, expected_ms: float) -> None:
    history = ClientHistory(
        [
            WriteAttempt(2, 1, WriteOutcome.ACKNOWLEDGED, 890, 900),
            WriteAttempt(1, 1, WriteOutcome.UNKNOWN, 990, 2000),
            WriteAttempt(0, 1, WriteOutcome.ACKNOWLEDGED, 1010, 2100),
            WriteAttempt(1, 2, WriteOutcome.ACKNOWLEDGED, 2790, 2800),
        ]
    )
    assert find_slowest_client_ms(history, writers, fault_at_ms=FAULT_MS, stopped_at_ms=STOPPED_MS) == expected_ms


@pytest.mark.parametrize(("outcome", "is_stale"), [(WriteOutcome.UNKNOWN, False), (WriteOutcome.ERROR, True)])
def test_may_lose_exempts_a_commit_in_doubt_that_was_read_and_discarded(outcome: WriteOutcome, is_stale: bool) -> None:
    history = ClientHistory([attempt(1), attempt(2, outcome)])
    history.primary_reads += [PrimaryRead(21, 22, 0, 2), PrimaryRead(30, 31, 0, 1)]
    result = check_history(history, [row(1)], fault_at_ms=FAULT_MS, stopped_at_ms=STOPPED_MS, may_lose=True)
    assert bool(result.stale_reads) is is_stale
