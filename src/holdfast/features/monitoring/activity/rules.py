"""Blocking trees, and the conditions under which an operator may stop a session."""

import hashlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple

from holdfast.features.monitoring.activity.types import LockQueue, SampledSession, StopAction

QUEUES_MAX: Final = 5
TREE_ROWS_MAX: Final = 12
NOTABLE_AGE_MS: Final = 1000
"""Age from which a transaction or a lock wait is listed. Shorter ones are part of any busy server's work."""
PREPARED: Final = "prepared transaction"
CLIENT: Final = "client backend"

_CONFLICTS: Final = {
    "AccessShareLock": "       X",
    "RowShareLock": "      XX",
    "RowExclusiveLock": "    XXXX",
    "ShareUpdateExclusiveLock": "   XXXXX",
    "ShareLock": "  XX XXX",
    "ShareRowExclusiveLock": "  XXXXXX",
    "ExclusiveLock": " XXXXXXX",
    "AccessExclusiveLock": "XXXXXXXX",
}
"""The PostgreSQL manual's "Conflicting Lock Modes". The columns are in the order of the rows."""


class BackendRow(NamedTuple):
    """A row of pg_stat_activity, or a prepared transaction with its negated XID as ``pid``. ``query`` has literals."""

    pid: int
    started: str
    """The start of the backend, and that of its transaction or else its state."""
    backend_type: str
    user: str
    database: str
    transaction_ms: int
    query: str
    query_id: int | None = None
    query_start: str = ""
    application: str = ""
    state: str = ""
    wait: str = ""
    has_written: bool = False
    is_own: bool = False
    """True for Holdfast's sessions. This depends on the role, so that a client cannot claim it."""


class LockWait(NamedTuple):
    """A lock that a backend waits for, with the `BackendRow.pid` of those that hold it or are ahead in its queue."""

    lock: str
    waiting_ms: int
    blockers: tuple[int, ...]


def modes_conflict(requested: str, held: str) -> bool:
    return held in _CONFLICTS and _CONFLICTS[requested][list(_CONFLICTS).index(held)] == "X"


def identify(node: str, row: BackendRow) -> str:
    """Return an ID that no later backend with this PID has, nor a later transaction on a pooled connection."""
    return f"{node}:{max(row.pid, 0)}:{hashlib.sha256(row.started.encode()).hexdigest()[:12]}"


def find_refusal(row: BackendRow, action: StopAction) -> str | None:
    """Return why an operator may not stop a session in this way, or None.

    The rules for commits are those of the traffic class limits (`holdfast.features.monitoring.workload.rules`).
    """
    if row.backend_type != CLIENT or row.is_own:
        return "it belongs to Holdfast, to replication or to the server itself"
    if row.wait == "IPC:SyncRep":
        return (
            "its commit is waiting for a synchronous standby, and would become visible without being replicated. "
            "Check the standbys with `holdfast status`"
        )
    if action == "terminate":
        return None
    if not row.wait:
        return "it is not running a statement. Terminate it instead"
    # COMMIT PREPARED also waits for standbys, but its backend has no XID.
    if row.has_written or all(word in row.query.lower() for word in ("commit", "prepared")):
        return "it has written, so a cancel request could acknowledge an unreplicated commit. Terminate it instead"
    return None


def build_session(node: str, row: BackendRow, statement: str) -> SampledSession:
    actions: tuple[StopAction, ...] = ("cancel", "terminate")
    return SampledSession(
        id=identify(node, row),
        pid=max(row.pid, 0),
        user=row.user,
        database=row.database,
        application=row.application,
        state=row.state if row.backend_type == CLIENT else row.backend_type,
        wait=row.wait,
        statement=statement,
        transaction_ms=row.transaction_ms,
        action=next((action for action in actions if find_refusal(row, action) is None), None),
    )


def build_queues(
    node: str, now_s: int, rows: Mapping[int, BackendRow], waits: Mapping[int, LockWait], get_text: Callable[[int], str]
) -> tuple[LockQueue, ...]:
    """Return the longest queues, one for each blocker that does not wait itself. ``get_text`` takes a PID."""
    waiters: dict[int, list[int]] = defaultdict(list)
    for pid in sorted(waits.keys() & rows.keys(), key=lambda pid: -waits[pid].waiting_ms):
        for blocker in waits[pid].blockers:
            waiters[blocker].append(pid)

    def walk(tree: Mapping[int, list[int]], pid: int, depth: int, similar: int) -> Iterator[SampledSession]:
        lock, waiting_ms, _ = waits.get(pid, ("", 0, ()))
        session = build_session(node, rows[pid], get_text(pid))
        yield replace(session, lock=lock, waiting_ms=waiting_ms, depth=depth, similar=similar)
        groups: dict[object, list[int]] = defaultdict(list)
        for child in sorted(tree[pid], key=lambda child: not tree[child]):
            row = rows[child]
            # Removing the literals of every waiter would take too long.
            shape = row.query_id or row.query.encode().translate(None, b"0123456789")
            groups[child if tree[child] else (row.user, row.application, waits[child].lock, shape)].append(child)
        for first, *others in groups.values():
            yield from walk(tree, first, depth + 1, len(others))

    roots = [
        pid
        for pid, blocked in waiters.items()
        if pid in rows
        and not (pid in waits and waits[pid].blockers)
        and max(rows[pid].transaction_ms, waits[blocked[0]].waiting_ms) >= NOTABLE_AGE_MS
    ]
    # Of the many transactions that can hold up one ALTER TABLE, the oldest matter most.
    roots.sort(key=lambda pid: -rows[pid].transaction_ms)
    trees = {root: _span_tree(root, waiters) for root in roots[: 4 * QUEUES_MAX]}
    return tuple(
        LockQueue(node, now_s, now_s, len(tree) - 1, tuple(islice(walk(tree, root, 0, 0), TREE_ROWS_MAX)))
        for root, tree in sorted(trees.items(), key=lambda item: -len(item[1]))[:QUEUES_MAX]
    )


def _span_tree(root: int, waiters: Mapping[int, list[int]]) -> dict[int, list[int]]:
    """Return the children of each session. One with several blockers is placed as close to the root as possible."""
    tree: dict[int, list[int]] = {root: []}
    pending = deque([root])
    while pending:
        parent = pending.popleft()
        for pid in waiters.get(parent, ()):
            if pid not in tree:
                tree[pid] = []
                tree[parent].append(pid)
                pending.append(pid)
    return tree
