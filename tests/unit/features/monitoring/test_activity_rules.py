"""Lock queues, and the sessions that an operator may stop."""

from typing import Any

import pytest

from holdfast.features.monitoring.activity.rules import (
    CLIENT,
    NOTABLE_AGE_MS,
    PREPARED,
    QUEUES_MAX,
    BackendRow,
    LockWait,
    build_queues,
    build_session,
    modes_conflict,
)

RUNNING = BackendRow(7, "12:00", CLIENT, "app", "shop", 0, "select 1", state="active", wait="CPU")


def list_queues(waits: dict[int, LockWait], *rows: BackendRow) -> list[tuple[int, list[tuple[int, int, int]]]]:
    """Return each queue's length, and the PID, depth and number of similar sessions of each line."""
    known = {pid: RUNNING._replace(pid=pid) for pid in (1, *waits)} | {row.pid: row for row in rows}
    queues = build_queues("n1", 0, known, waits, str)
    return [(queue.waiting, [(s.pid, s.depth, s.similar) for s in queue.tree]) for queue in queues]


def wait_for(*blockers: int, waiting_ms: int = NOTABLE_AGE_MS) -> LockWait:
    return LockWait("orders", waiting_ms, blockers)


def test_read_conflicts_only_with_the_strongest_lock() -> None:
    assert modes_conflict("AccessShareLock", "AccessExclusiveLock")
    assert not modes_conflict("AccessShareLock", "ExclusiveLock")
    assert not modes_conflict("AccessExclusiveLock", "SIReadLock")


@pytest.mark.parametrize(
    ("changes", "action"),
    [
        ({}, "cancel"),
        ({"query": "select 'commit'"}, "cancel"),
        ({"query": "COMMIT PREPARED 'a'"}, "terminate"),
        ({"has_written": True}, "terminate"),
        ({"wait": ""}, "terminate"),
        ({"wait": "IPC:SyncRep"}, None),
        ({"is_own": True}, None),
        ({"backend_type": "walsender"}, None),
    ],
)
def test_session_is_not_stopped_in_a_way_that_exposes_its_commit(changes: dict[str, Any], action: str | None) -> None:
    assert build_session("n1", RUNNING._replace(**changes), "").action == action


def test_id_changes_with_the_transaction_and_a_prepared_one_has_no_pid() -> None:
    first, second = (build_session("n1", RUNNING._replace(started=at), "") for at in ("12:00", "12:01"))
    assert (first.id[:5], first.state, first.id == second.id) == ("n1:7:", "active", False)
    prepared = build_session("n1", RUNNING._replace(pid=-700, backend_type=PREPARED), "")
    assert (prepared.id[:5], prepared.pid, prepared.state) == ("n1:0:", 0, PREPARED)


def test_queue_is_listed_once_its_blocker_or_its_longest_wait_is_old() -> None:
    brief = wait_for(1, waiting_ms=NOTABLE_AGE_MS - 1)
    assert list_queues({2: brief}) == list_queues({2: wait_for(9)}) == []
    assert list_queues({2: brief}, RUNNING._replace(pid=1, transaction_ms=NOTABLE_AGE_MS)) != []
    assert list_queues({2: brief, 3: wait_for(1)}) == [(2, [(1, 0, 0), (3, 1, 1)])]


def test_waiters_that_block_others_come_first_and_similar_ones_share_a_line() -> None:
    waits = {2: wait_for(1), 3: wait_for(1), 4: wait_for(3), 5: wait_for(3, 1), 6: wait_for(1)}
    rows = RUNNING._replace(pid=5, query="select 55"), RUNNING._replace(pid=6, query="select now()")
    assert list_queues(waits, *rows) == [(5, [(1, 0, 0), (3, 1, 0), (4, 2, 0), (2, 1, 1), (6, 1, 0)])]


def test_longest_queues_of_the_oldest_blockers_are_kept() -> None:
    roots = [RUNNING._replace(pid=pid, transaction_ms=pid) for pid in range(100, 101 + 4 * QUEUES_MAX)]
    waits = {100 * row.pid: wait_for(row.pid) for row in roots} | {2: wait_for(100), 3: wait_for(101)}
    listed = [tree[0][0] for _, tree in list_queues(waits, *roots)]
    assert listed == [101, *(row.pid for row in reversed(roots))][:QUEUES_MAX]
