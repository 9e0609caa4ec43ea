"""Agent service that takes snapshots of pg_stat_statements, and the route that reports on them."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Final

import structlog
from aiohttp import web

from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.secret import redact_text
from holdfast.core.sql.lexer import remove_literals
from holdfast.features.monitoring import routes
from holdfast.features.monitoring.statements.queries import TEXT_LENGTH_MAX, find_extension, read_counters, read_texts
from holdfast.features.monitoring.statements.rules import Counters, StatementHistory, is_own_statement, rank
from holdfast.features.monitoring.statements.types import (
    LIMIT_MAX,
    ClusterStatements,
    SlowerStatement,
    StatementOrder,
    StatementStats,
)
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import UNLOGGED, SuperuserSession
from holdfast.system import schedule

log = structlog.get_logger(__name__)

STATEMENT_SNAPSHOT_INTERVAL_S = 300
STATEMENT_CACHE_S = 5
"""Time for which an agent answers requests from the same reading of pg_stat_statements."""


TEXTS_MAX: Final = 2000
NO_TEXT: Final = "<text not available>"


class StatementMonitor:
    """The statistics of one server. Texts are cached, because PostgreSQL reads all of them to return one."""

    def __init__(self, instance: Instance, clock: Callable[[], float] = time.monotonic) -> None:
        self._instance = instance
        self._clock = clock
        self._history = StatementHistory()
        self._current: dict[str, Counters] = {}
        self._expires_s = float("-inf")
        self._texts: dict[str, str] = {}
        self._commented_ids: set[str] = set()
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        async for _ in schedule.every(STATEMENT_SNAPSHOT_INTERVAL_S):
            try:
                async with self._connect() as session:
                    await self._refresh(session, is_snapshot=True)
            except HoldfastError as error:
                log.debug("statements.snapshot_failed", error=str(error))

    async def report(self, order: StatementOrder, limit: int, ids: Collection[str] = ()) -> ClusterStatements:
        """Return the top statements, among ``ids`` if given, and the slower ones. Raises `HoldfastError`."""
        async with self._connect() as session:
            if self._clock() >= self._expires_s:
                await self._refresh(session, is_snapshot=self._history.recorded_at_s is None)
            current = self._current
            node = self._instance.node
            ranked = [c.id for c in rank(current.values(), order) if not ids or c.id in ids]
            slowdowns = {s.id: s for s in self._history.find_slower(current, self._clock())}
            top_texts = await self._describe(session, ranked, limit)
            slower_texts = await self._describe(session, list(slowdowns), limit)
        top = []
        slower = []
        for key, text in top_texts:
            c = current[key]
            totals = c.calls, c.rows, c.total_ms, c.total_ms / c.calls, c.io_bytes, c.wal_bytes
            top.append(StatementStats(key, c.database, c.user, text, (node,), *totals, key in self._commented_ids))
        for key, text in slower_texts:
            c = current[key]
            _, recent, earlier, window_s = slowdowns[key]
            means = round(recent.calls), recent.mean_ms, round(earlier.calls), earlier.mean_ms
            slower.append(SlowerStatement(key, c.database, c.user, text, node, *means, window_s))
        return ClusterStatements(tuple(top), tuple(slower))

    @contextlib.asynccontextmanager
    async def _connect(self) -> AsyncIterator[SuperuserSession]:
        """Yield a session, which connects only if it is used."""
        async with self._lock, contextlib.aclosing(self._instance.new_session(settings=UNLOGGED)) as session:
            yield session

    async def _refresh(self, session: SuperuserSession, *, is_snapshot: bool) -> None:
        self._current = await read_counters(session, await find_extension(session))
        self._expires_s = self._clock() + STATEMENT_CACHE_S
        if is_snapshot:
            self._history.record(self._current, self._clock())

    async def _describe(self, session: SuperuserSession, ids: Sequence[str], limit: int) -> list[tuple[str, str]]:
        """Return the first ``limit`` IDs that are not Holdfast's own, each with its redacted text."""
        described: list[tuple[str, str]] = []
        is_readable = True
        for index, key in enumerate(ids):
            if key not in self._texts and is_readable:
                is_readable = await self._load_texts(session, ids[index : index + LIMIT_MAX])
            if not is_own_statement(text := self._texts.get(key, NO_TEXT)):
                described.append((key, text))
            if len(described) == limit:
                break
        return described

    async def _load_texts(self, session: SuperuserSession, ids: Sequence[str]) -> bool:
        """Cache texts, and return whether any was found."""
        if len(self._texts) > TEXTS_MAX:
            self._texts.clear()
            self._commented_ids.clear()
        try:
            texts = await read_texts(session, await find_extension(session), set(ids) - self._texts.keys())
        except PostgresError:  # for example, one text is invalid in this database's encoding
            return False
        self._commented_ids.update(key for key, text in texts.items() if "/* holdfast" in text)
        for key, text in texts.items():
            self._texts[key] = redact_text(remove_literals(text)) + ("…" if len(text) == TEXT_LENGTH_MAX else "")
            await schedule.yield_now()  # tokenizing all of them at once would delay the HA loop
        return bool(texts)


def build_route(monitor: StatementMonitor) -> ServiceRoute:
    """Return the route of a node."""

    async def handle(request: web.Request) -> web.Response:
        order = request.query.get("order", StatementOrder.TOTAL_TIME)
        limit = request.query.get("limit", "10")
        try:
            if order not in tuple(StatementOrder) or limit not in map(str, range(1, LIMIT_MAX + 1)):
                raise ConfigurationError(
                    f"order must be one of {', '.join(StatementOrder)}, and limit 1 to {LIMIT_MAX}"
                )
            report = await monitor.report(StatementOrder(order), int(limit), set(request.query.get("ids", "").split()))
        except HoldfastError as error:
            return build_error_response(error)
        return web.json_response(body=report.to_json())

    return routes.LIST_STATEMENTS.bind(handle)
