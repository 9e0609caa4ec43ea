"""Collection of the facts for `holdfast check tuning` from all nodes. A failure is recorded, and the rest continues."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from holdfast.api.client import ClusterClient
from holdfast.api.worker import Worker, start_worker
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.findings import Finding, sort_findings
from holdfast.core.model.quoting import format_name
from holdfast.features.monitoring.advisor import capacity_rules, index_rules, vacuum_rules
from holdfast.features.monitoring.advisor.fact_reader import FactReader
from holdfast.features.monitoring.advisor.facts import Check, ClusterFacts, DatabaseFacts
from holdfast.features.monitoring.advisor.operations import (
    SuggestionStatus,
    check_status,
    find_primary,
    list_suggestions,
)
from holdfast.postgres.session import DATABASE
from holdfast.system import schedule

ADVICE_UNPACED_S = 10.0
"""Time for which the scheduled tuning checks examine databases without a pause."""


_RULES: Final[tuple[Callable[[ClusterFacts], Iterable[Finding]], ...]] = (
    vacuum_rules.check_wraparound,
    vacuum_rules.check_sequences,
    vacuum_rules.check_xmin_horizon,
    vacuum_rules.check_vacuum,
    vacuum_rules.check_statistics,
    vacuum_rules.check_bloat,
    index_rules.check_invalid_indexes,
    index_rules.check_redundant_indexes,
    index_rules.check_missing_indexes,
    capacity_rules.check_shared_buffers,
    capacity_rules.check_hot_rows,
    capacity_rules.check_checkpoints,
    capacity_rules.check_write_headroom,
    capacity_rules.check_partitioning,
)
"""The rules that `evaluate` runs. A function that is not listed here reports nothing."""
_TABLE_CHECKS: Final = (
    Check.AUTOVACUUM_DISABLED,
    Check.VACUUM_DEBT,
    Check.STALE_STATISTICS,
    Check.TABLE_BLOAT,
    Check.HOT_ROWS,
    Check.PARTITIONING,
)
"""The checks that are reported as unknown if the tables of a database cannot be read."""

OpenReader = Callable[[str], Awaitable[FactReader]]


def evaluate(facts: ClusterFacts) -> tuple[Finding, ...]:
    return sort_findings([*facts.unchecked, *(finding for rule in _RULES for finding in rule(facts))])


async def advise(cluster: ClusterClient, *, is_paced: bool = False) -> tuple[Finding, ...]:
    """Examine all databases on all nodes. Raises `HoldfastError` if the primary cannot be examined."""
    facts = ClusterFacts(await find_primary(cluster), cluster.nodes)

    async def examine(node: str) -> None:
        try:
            async with start_worker(cluster, node, read_only=True) as worker:
                await collect_facts(facts, node, lambda database: worker.open(FactReader, database), is_paced=is_paced)
                if node == facts.primary:
                    await _collect_suggestions(facts, cluster, worker)
        except HoldfastError as error:
            if node == facts.primary or isinstance(error, ConfigurationError):
                raise
            for check in (Check.UNUSED_INDEX, Check.SHARED_BUFFERS):
                facts.unchecked.append(check.describe_failure(node, str(error)))

    for result in await asyncio.gather(*map(examine, {facts.primary, *facts.nodes}), return_exceptions=True):
        if result is not None:
            raise result
    return evaluate(facts)


async def collect_facts(facts: ClusterFacts, node: str, open_reader: OpenReader, *, is_paced: bool = False) -> None:
    """Add one node's facts. Raises `HoldfastError` if its server does not answer, or is no longer the primary."""
    reader = await open_reader(DATABASE)
    server = facts.servers[node] = await reader.read_server()
    if node == facts.primary:
        if server.is_standby:
            raise HoldfastError(f"{node} is not the primary at present. Try again when `holdfast status` is healthy")
        with _record_failure(facts, node, Check.HOT_ROWS, Check.WRITE_HEADROOM, Check.SHARDING):
            facts.samples = await reader.sample_writers()
    started_s = time.monotonic()
    paused_s = 0.0
    for name in (database.name for database in server.databases if database.allows_connections):
        if is_paced and (pause_s := compute_pause_s(time.monotonic() - started_s - paused_s, paused_s)):
            await open_reader(DATABASE)  # an open session would block DROP DATABASE and the use of a template
            await schedule.delay(pause_s)
            paused_s += pause_s
        reader = await open_reader(name)
        subject = f"database {format_name(name)} on {node}"
        database = facts.databases.setdefault(name, DatabaseFacts(name))
        with _record_failure(facts, subject, Check.UNUSED_INDEX):
            database.scans[node] = await reader.count_scans()
        if node != facts.primary:
            continue
        with _record_failure(facts, subject, *_TABLE_CHECKS):
            database.tables = await reader.list_tables()
        with _record_failure(
            facts, subject, Check.INDEX_BLOAT, Check.INVALID_INDEX, Check.DUPLICATE_INDEX, Check.UNUSED_INDEX
        ):
            database.indexes = await reader.list_indexes()
        with _record_failure(facts, subject, Check.SEQUENCE_LIMIT):
            database.sequences = await reader.list_sequences()
        with _record_failure(facts, node, Check.MISSING_INDEX):
            database.statements = await reader.analyze_statements()


def compute_pause_s(worked_s: float, paused_s: float) -> float:
    """Return the pause that keeps the work after the first `ADVICE_UNPACED_S` to a fifth of the time."""
    return max(0.0, 4 * (worked_s - ADVICE_UNPACED_S) - paused_s)


@contextmanager
def _record_failure(facts: ClusterFacts, subject: str, *checks: Check) -> Iterator[None]:
    try:
        yield
    except PostgresError as error:
        for check in checks:
            if (unchecked := check.describe_failure(subject, str(error))) not in facts.unchecked:
                facts.unchecked.append(unchecked)


async def _collect_suggestions(facts: ClusterFacts, cluster: ClusterClient, worker: Worker) -> None:
    for suggestion in await list_suggestions(cluster):
        if await check_status(worker, suggestion.index) is SuggestionStatus.MISSING:
            facts.suggestions.append((suggestion.index, suggestion.id))
