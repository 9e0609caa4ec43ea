"""The rows and temporary files that each database of one server has written in the last minute."""

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import structlog

from holdfast.core.model.client_errors import WINDOW_S
from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.pg_stat_statements import find_extension, read_texts
from holdfast.features.monitoring.response.types import DatabaseUsage
from holdfast.features.monitoring.response.work_rules import SPILL_BYTES_MIN
from holdfast.features.monitoring.workload.session_labels import normalize_statement
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import SuperuserSession
from holdfast.system import schedule

log = structlog.get_logger(__name__)

_INTERVAL_S: Final = 10
_DATABASES_QUERY: Final = """
SELECT datid, datname, tup_inserted + tup_updated + tup_deleted, temp_bytes FROM pg_stat_database
 WHERE datname IS NOT NULL AND current_setting('track_counts')::bool
"""
_SPILLS_QUERY: Final = """
SELECT concat_ws(':', dbid, userid, queryid), temp_blks_written FROM {schema}.pg_stat_statements(false)
 WHERE toplevel AND temp_blks_written > 0
"""


class _Counters(NamedTuple):
    name: str = ""
    rows: int = 0
    temp_bytes: int = 0


class _Sample(NamedTuple):
    at_s: float
    databases: dict[int, _Counters]
    spills: dict[str, int]
    """Temporary blocks by the ID of a statement."""


class UsageHistory:
    """Samples of cumulative statistics. The oldest is the last one before the window."""

    def __init__(self, instance: Instance, clock: Callable[[], float] = time.monotonic) -> None:
        self._instance = instance
        self._clock = clock
        self._samples: deque[_Sample] = deque()
        self._texts: dict[str, str] = {}

    async def run(self) -> None:
        async for _ in schedule.every(_INTERVAL_S, immediately=True):
            try:
                if self._instance.running:
                    await self._take_sample(self._instance.get_session("maintenance"))
            except PostgresError as error:
                log.debug("usage.sample_failed", error=str(error))

    async def measure(self, session: SuperuserSession) -> tuple[DatabaseUsage, ...]:
        """Return the usage up to now. Raises `PostgresError`."""
        last = await self._take_sample(session)
        first = self._samples[0]
        period_s = last.at_s - first.at_s
        texts = {}
        usages = []
        for oid, now in last.databases.items():
            before = first.databases.get(oid, _Counters())
            # Too few rows would make ordinary errors look like failing writes.
            rows = _subtract(now.rows, before.rows) if period_s >= WINDOW_S else now.rows
            temp_bytes = _subtract(now.temp_bytes, before.temp_bytes)
            statement = ""
            if temp_bytes >= SPILL_BYTES_MIN and (key := _find_largest_spill(oid, first, last)):
                statement = self._texts.get(key) or await _read_text(session, key)
                texts[key] = statement
            usages.append(DatabaseUsage(now.name, period_s, rows, temp_bytes, statement))
        self._texts = texts
        return tuple(usages)

    async def _take_sample(self, session: SuperuserSession) -> _Sample:
        samples = self._samples
        databases = {row[0]: _Counters(*row[1:]) for row in await session.fetch(_DATABASES_QUERY)}
        spills = samples[-1].spills if samples else {}
        if not samples or _sum_temp_bytes(databases) != _sum_temp_bytes(samples[-1].databases):
            with suppress(PostgresError):  # pg_stat_statements is optional
                extension = await find_extension(session)
                spills = dict(await extension.fetch(session, _SPILLS_QUERY))
        sample = _Sample(self._clock(), databases, spills)
        if not samples or sample.at_s - samples[-1].at_s >= _INTERVAL_S / 2:
            samples.append(sample)
        while len(samples) > 1 and sample.at_s - samples[1].at_s >= WINDOW_S:
            samples.popleft()
        return sample


def _subtract(now: int, before: int) -> int:
    """Return the increase of a counter that may have been reset."""
    return now - before if now >= before else now


def _sum_temp_bytes(databases: dict[int, _Counters]) -> int:
    return sum(counters.temp_bytes for counters in databases.values())


def _find_largest_spill(oid: int, first: _Sample, last: _Sample) -> str:
    spills = [
        (_subtract(n, first.spills.get(key, 0)), key) for key, n in last.spills.items() if key.startswith(f"{oid}:")
    ]
    blocks, key = max(spills, default=(0, ""))
    return key if blocks else ""


async def _read_text(session: SuperuserSession, key: str) -> str:
    with suppress(PostgresError):
        texts = await read_texts(session, await find_extension(session), [key])
        return normalize_statement(texts.get(key, ""))
    return ""
