"""Samples of one server's sessions. Only a `BackendRow` contains the literals of a statement."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Final

from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.secret import redact_text
from holdfast.core.sql.lexer import remove_literals
from holdfast.features.monitoring.activity import queries, rules
from holdfast.features.monitoring.activity.history import REPORT_ROWS_MAX
from holdfast.features.monitoring.activity.own_statements import is_own_statement
from holdfast.features.monitoring.activity.rules import BackendRow
from holdfast.features.monitoring.activity.types import (
    DIMENSIONS,
    FINE_STEP_S,
    ActivityInterval,
    CurrentSessions,
    LockQueue,
    QueryTime,
    SampledSession,
    StopRequest,
)
from holdfast.features.monitoring.advisor.types import SlowExecution
from holdfast.features.monitoring.pg_stat_statements import TEXT_LENGTH_MAX
from holdfast.features.monitoring.relation_names import RelationNames
from holdfast.features.monitoring.timeouts import ACTIVITY_SAMPLE_INTERVAL_MS
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import APPLICATION_NAME
from holdfast.system.clock import monotonic_ms

ACTIVITY_LOCK_INTERVAL_S = 5
"""Shortest interval between two blocking trees in the activity history, because reading one locks the lock table."""


NEW_TEXT_LENGTH_MAX: Final = 2000
"""Characters of unknown statements that one sample tokenizes. Further sessions count only for their wait event."""
_TEXTS_MAX: Final = 2000
_VALUE_LIST: Final = re.compile(r"(?:\?|\$\d+)(?: ?, ?(?:\?|\$\d+)){3,}")
_SESSION_ID: Final = re.compile(r"([^:]+):([0-9]{1,9}):\w+")
_MOVED_ON: Final = "its transaction has ended or changed. `holdfast traffic activity` shows the current sessions"
_SCAN_WAITS: Final = ("CPU", "IO:DataFileRead", "IO:AioIoCompletion")
_SLOW_TRANSACTION_MS: Final = 50
"""Age below which a sampled transaction counts as cheap, however frequent it is."""

SampleCallback = Callable[[Iterable[SlowExecution]], None]


class StopRefusedError(HoldfastError):
    """A session was not stopped."""

    def __init__(self, request: StopRequest, reason: str) -> None:
        super().__init__(f"cannot {request.action} session {request.session}: {reason}")


class ActivitySampler:
    """The sessions of one server. The methods raise `PostgresError`."""

    def __init__(self, instance: Instance, on_sample: SampleCallback = lambda rows: None) -> None:
        self._on_sample = on_sample
        self._instance = instance
        self._node = instance.node
        self._texts: dict[object, str] = {}
        self._locks_sampled_s = 0
        self._relation_names = RelationNames(instance)
        self._backends: dict[int, BackendRow] = {}
        self._backends_expire_ms = 0

    async def list_recent_backends(self) -> Mapping[int, BackendRow]:
        """Return the backends that are not idle, from the history's latest sample if that is current."""
        return self._backends if monotonic_ms() < self._backends_expire_ms else await self._read_backends()

    async def _read_backends(self) -> dict[int, BackendRow]:
        self._backends = await queries.list_backends(self._instance)
        self._backends_expire_ms = monotonic_ms() + 2 * ACTIVITY_SAMPLE_INTERVAL_MS
        return self._backends

    async def sample(self, now_s: int, weight_s: int) -> ActivityInterval:
        """Take a sample that stands for ``weight_s`` seconds."""
        rows = await self._read_backends()
        queues: tuple[LockQueue, ...] = ()
        if _has_lock_waits(rows) and abs(now_s - self._locks_sampled_s) >= ACTIVITY_LOCK_INTERVAL_S:
            self._locks_sampled_s = now_s
            queues = await self._read_queues(now_s)
        if len(self._texts) > _TEXTS_MAX:
            self._texts.clear()
        waits_s = Counter[str]()
        by_query: dict[tuple[str, str, str], dict[str, int]] = defaultdict(dict)
        clients_s: dict[str, dict[str, int]] = defaultdict(Counter)
        slow = []
        budget = NEW_TEXT_LENGTH_MAX
        for row in sorted(rows.values(), key=lambda row: -row.transaction_ms):
            if not row.wait or _is_monitoring(row):
                continue
            waits_s[row.wait] += weight_s
            for dimension, name in zip(DIMENSIONS, (row.user, row.application, row.database), strict=True):
                clients_s[dimension][name] += weight_s
            # With several statements in one text, the ID is only that of the current one.
            has_id = row.query_id and ";" not in row.query.rstrip("; \n")
            key = (row.database, row.query_id) if has_id else row.query[:TEXT_LENGTH_MAX]
            if key not in self._texts and budget > 0:
                budget -= min(len(row.query), TEXT_LENGTH_MAX)
                self._texts[key] = _get_text(row)
            if (text := self._texts.get(key)) and not row.is_own and not is_own_statement(text):
                times = by_query[row.database, row.user, text]
                times[row.wait] = times.get(row.wait, 0) + weight_s
                if _may_need_index(row):
                    slow.append(SlowExecution(row.database, row.user, row.query, row.query_start, text))
        self._on_sample(slow)
        statements = tuple(QueryTime(*key, times) for key, times in by_query.items())
        start_s = now_s - now_s % FINE_STEP_S
        return ActivityInterval(self._node, start_s, weight_s, dict(waits_s), statements, queues, dict(clients_s))

    async def read_current(self, now_s: int) -> CurrentSessions:
        rows = await self._read_backends()
        queues = await self._read_queues(now_s) if _has_lock_waits(rows) else ()
        blockers = {queue.tree[0].pid for queue in queues}
        oldest = [
            row
            for row in sorted(rows.values(), key=lambda row: -row.transaction_ms)
            if row.backend_type == rules.CLIENT and not row.is_own and row.transaction_ms >= rules.NOTABLE_AGE_MS
            if row.pid not in blockers and not (queues and row.wait.startswith("Lock:"))
        ]
        return CurrentSessions(queues, tuple(map(self.describe, oldest[:REPORT_ROWS_MAX])))

    async def find_stoppable(self, request: StopRequest) -> BackendRow:
        """Return the backend that the request names. Raises `StopRefusedError`."""
        match = _SESSION_ID.fullmatch(request.session)
        if match is None or match[1] != self._node:
            raise StopRefusedError(request, f"it is not a session of {self._node}. Ask the agent of its node")
        pid = int(match[2])
        if pid == 0:
            raise StopRefusedError(request, "it is a prepared transaction. Run COMMIT PREPARED or ROLLBACK PREPARED")
        row = (await queries.list_backends(self._instance, [pid])).get(pid)
        if row is None or rules.identify(self._node, row) != request.session:
            raise StopRefusedError(request, _MOVED_ON)
        if reason := rules.find_refusal(row, request.action):
            raise StopRefusedError(request, reason)
        return row

    async def stop(self, request: StopRequest, row: BackendRow) -> None:
        """Signal a result of `find_stoppable`. Raises `StopRefusedError`."""
        if not await queries.signal_backend(self._instance, row, request.action):
            raise StopRefusedError(request, _MOVED_ON)

    def describe(self, row: BackendRow) -> SampledSession:
        return rules.build_session(self._node, row, _get_text(row))

    async def _read_queues(self, now_s: int) -> tuple[LockQueue, ...]:
        rows, waits = await queries.list_lock_waits(self._instance, self._relation_names)
        return rules.build_queues(self._node, now_s, rows, waits, lambda pid: _get_text(rows[pid]))


def _may_need_index(row: BackendRow) -> bool:
    may_be_cut = len(row.query) == TEXT_LENGTH_MAX
    return row.wait in _SCAN_WAITS and row.transaction_ms >= _SLOW_TRANSACTION_MS and bool(row.user) and not may_be_cut


def _has_lock_waits(rows: Mapping[int, BackendRow]) -> bool:
    return any(row.wait.startswith("Lock:") for row in rows.values())


def _is_monitoring(row: BackendRow) -> bool:
    """Return whether a session is an agent's. Holdfast's other work, such as a reconciliation, is real load."""
    return row.is_own and (row.application == APPLICATION_NAME or row.user == REPLICATION_ROLE)


def _get_text(row: BackendRow) -> str:
    if row.state == "idle in transaction (aborted)":
        return "(failed statement)"  # after a syntax error, such as a missing quote, literals cannot be recognized
    return row.query if row.pid < 0 else _normalize(row.query[:TEXT_LENGTH_MAX])


@lru_cache(maxsize=128)
def _normalize(query: str) -> str:
    text = _VALUE_LIST.sub("?, …", redact_text(remove_literals(query)))
    return text + "…" if len(query) == TEXT_LENGTH_MAX else text
