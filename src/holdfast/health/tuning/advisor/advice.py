"""Collection of the facts for `holdfast check tuning` from all nodes. A failure is recorded, and the rest continues."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from holdfast.api.client import ClusterClient
from holdfast.api.worker import Worker, start_worker
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.quoting import format_name
from holdfast.health.tuning.advisor import capacity_rules, index_rules, vacuum_rules
from holdfast.health.tuning.advisor.fact_reader import FactReader
from holdfast.health.tuning.advisor.facts import Advice, Check, ClusterFacts, DatabaseFacts, Unchecked
from holdfast.health.tuning.advisor.operations import SuggestionStatus, check_status, find_primary, list_suggestions
from holdfast.postgres.session import DATABASE

_RULES: Final[tuple[Callable[[ClusterFacts], Iterable[Advice | Unchecked]], ...]] = (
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
_TABLE_CHECKS: Final = (
    Check.AUTOVACUUM_DISABLED, Check.VACUUM_DEBT, Check.STALE_STATISTICS, Check.TABLE_BLOAT, Check.HOT_ROWS,
    Check.PARTITIONING,
)  # fmt: skip

OpenReader = Callable[[str], Awaitable[FactReader]]


@dataclass(frozen=True, slots=True)
class AdviceReport:
    """The advice, in the order of `Check`, and the checks that could not be made."""

    advice: tuple[Advice, ...]
    unchecked: tuple[Unchecked, ...]


def evaluate(facts: ClusterFacts, skipped: Collection[Check] = ()) -> AdviceReport:
    results = [*facts.unchecked, *(result for rule in _RULES for result in rule(facts))]
    wanted = [check for check in Check if check not in skipped]
    advice = [r for check in wanted for r in results if isinstance(r, Advice) and r.check is check]
    unchecked = [
        replace(r, checks=checks)
        for r in results
        if isinstance(r, Unchecked) and (checks := tuple(check for check in r.checks if check not in skipped))
    ]
    return AdviceReport(tuple(advice), tuple(unchecked))


async def advise(cluster: ClusterClient, skipped: Collection[Check] = ()) -> AdviceReport:
    """Examine all databases on all nodes. Raises `HoldfastError` if the primary cannot be examined."""
    facts = ClusterFacts(await find_primary(cluster), cluster.nodes)

    async def examine(node: str) -> None:
        try:
            async with start_worker(cluster, node, read_only=True) as worker:
                await collect_facts(facts, node, lambda database: worker.open(FactReader, database))
                if node == facts.primary:
                    await _collect_suggestions(facts, cluster, worker)
        except HoldfastError as error:
            if node == facts.primary or isinstance(error, ConfigurationError):
                raise
            facts.unchecked.append(Unchecked((Check.UNUSED_INDEX, Check.SHARED_BUFFERS), node, str(error)))

    for result in await asyncio.gather(*map(examine, {facts.primary, *facts.nodes}), return_exceptions=True):
        if result is not None:
            raise result
    return evaluate(facts, skipped)


async def collect_facts(facts: ClusterFacts, node: str, open_reader: OpenReader) -> None:
    """Add one node's facts. Raises `HoldfastError` if its server does not answer, or is no longer the primary."""
    reader = await open_reader(DATABASE)
    server = facts.servers[node] = await reader.read_server()
    if node == facts.primary:
        if server.is_standby:
            raise HoldfastError(f"{node} is not the primary at present. Try again when `holdfast status` is healthy")
        with _record_failure(facts, node, Check.HOT_ROWS, Check.WRITE_HEADROOM, Check.SHARDING):
            facts.samples = await reader.sample_writers()
    for name in (database.name for database in server.databases if database.allows_connections):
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


@contextmanager
def _record_failure(facts: ClusterFacts, subject: str, *checks: Check) -> Iterator[None]:
    try:
        yield
    except PostgresError as error:
        if (unchecked := Unchecked(checks, subject, str(error))) not in facts.unchecked:
            facts.unchecked.append(unchecked)


async def _collect_suggestions(facts: ClusterFacts, cluster: ClusterClient, worker: Worker) -> None:
    for suggestion in await list_suggestions(cluster):
        if await check_status(worker, suggestion.index) is SuggestionStatus.MISSING:
            facts.suggestions.append((suggestion.index, suggestion.id))
