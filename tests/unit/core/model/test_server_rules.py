"""Detection of lock queues, low memory and I/O waits."""

import pytest

from holdfast.core.model.server_rules import MemoryState, SessionSample, check_io, check_locks, check_memory
from tests.support.ha.tables import cases

GIB = 2**30


def waiter(pid: int, blocker: int, blocked_ms: int = 1000, relation: str = "") -> SessionSample:
    return SessionSample(pid, "", "lock", blocked_by=(blocker,), blocked_ms=blocked_ms, blocked_on=relation)


@cases(
    "sessions, is_failing, expected",
    {
        "one waiter": ([waiter(2, 7)], False, [("warning", "1 session ", "backend 7")]),
        "short wait": ([waiter(2, 7, 999)], True, []),
        "short queue": ([waiter(2, 7, 9), waiter(3, 2, 9)], False, []),
        "short queue on a failing server": (
            [waiter(2, 7, 9), waiter(3, 2, 9)],
            True,
            [("error", "2 sessions", "backend 7")],
        ),
        "idle holder": ([SessionSample(7, "", "client"), waiter(2, 7)], False, [("warning", "backend 7, idle")]),
        "prepared transaction": ([waiter(2, 0, relation="table t")], False, [("warning", "prepared", "table t")]),
        "deadlock": ([waiter(2, 3), waiter(3, 2)], True, []),
        "three longest": (
            [*(waiter(pid, pid + 10) for pid in range(1, 5)), waiter(5, 4)],
            False,
            [("error", "backend 14"), ("warning", "backend 11"), ("warning", "backend 12")],
        ),
    },
)
def test_head_of_a_lasting_queue_is_reported(
    sessions: list[SessionSample], is_failing: bool, expected: list[tuple[str, ...]]
) -> None:
    for finding, (severity, *facts) in zip(check_locks(sessions, is_failing=is_failing), expected, strict=True):
        assert (finding.severity, [fact for fact in facts if fact in finding.message]) == (severity, facts)


@cases(
    "memory, code, fact",
    {
        "unknown": (None, None, ""),
        "five percent": (MemoryState(5 * GIB, 100 * GIB), None, ""),
        "less": (MemoryState(5 * GIB - 1, 100 * GIB, 7, 5 * GIB - 1), "memory_low", "no single backend"),
        "large backend": (MemoryState(GIB, 100 * GIB, 7, 5 * GIB), "large_backend", "(report)"),
    },
)
def test_low_memory_is_attributed_to_a_large_backend(memory: MemoryState | None, code: str | None, fact: str) -> None:
    findings = check_memory(memory, [SessionSample(6, "other", "cpu"), SessionSample(7, "report", "cpu")])
    assert [(finding.code, fact in finding.message) for finding in findings] == ([(code, True)] if code else [])


@pytest.mark.parametrize(
    ("waiting", "running", "is_checkpointing", "codes"),
    [(1.9, 0, False, []), (2, 2, False, ["io_saturated"]), (2, 2.1, False, []), (2, 0, True, ["checkpoint"])],
)
def test_io_is_reported_if_as_many_sessions_wait_as_run(
    waiting: float, running: float, is_checkpointing: bool, codes: list[str]
) -> None:
    findings = check_io({"query": waiting}, running, is_checkpointing=is_checkpointing)
    assert [finding.code for finding in findings] == codes
