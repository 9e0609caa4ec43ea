"""Consistency check of a cluster's standbys, by chunk checksums and then row by row."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from holdfast.api.client import ClusterClient
from holdfast.api.requests import send_request
from holdfast.api.worker import Worker, start_worker
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.quoting import format_name
from holdfast.incident.forensics.consistency import rules
from holdfast.incident.forensics.consistency.queries import (
    BlockRange,
    ComparedTable,
    ComparisonAbortedError,
    ConsistencyReader,
    DataCorruptedError,
)
from holdfast.incident.forensics.consistency.types import ConsistencyReport, Corruption, TableMismatch
from holdfast.postgres.owner_login import OwnerLogin
from holdfast.system import schedule

CHUNKS_PER_BATCH = 16
"""Chunks read on the primary per wait for the standby's replay."""
_MAX_RECHECKS = 4
_RECHECK_INTERVAL_S = 0.3
_MAX_KEYS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class Throttle:
    """Load limit. A ``fraction`` of 0.25 means a pause of three seconds after one second of work."""

    fraction: float

    async def pause(self, worked_s: float) -> None:
        await schedule.delay(worked_s * (1 - self.fraction) / self.fraction)


@dataclass(frozen=True, slots=True)
class ComparisonProgress:
    """Progress for one standby, in blocks of the primary's tables."""

    node: str
    table: str
    done_blocks: int
    total_blocks: int


async def compare_standbys(
    cluster: ClusterClient,
    nodes: Sequence[str],
    tables: Sequence[str],
    throttle: Throttle,
    *,
    check_indexes: bool,
    progress: Callable[[ComparisonProgress], None],
) -> list[ConsistencyReport]:
    """Compare the given standbys, or all if ``nodes`` is empty, one at a time.

    ``tables`` (``database.schema.table``) restricts the check. Raises `ConfigurationError` for an unknown node or
    table, and `HoldfastError` if there is no primary or a node cannot be compared.
    """
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        raise HoldfastError("cannot check consistency: no primary is available. See `holdfast status`")
    primary = cluster_state.leader.node
    standbys = [name for name in cluster.nodes if name != primary]
    for name in nodes:
        if name not in standbys:
            role = "the primary" if name == primary else "not a node of this cluster"
            raise ConfigurationError(f"{name} is {role}; the standbys are {', '.join(standbys)}")
    reports = []
    epoch = cluster_state.committed.epoch
    async with start_worker(cluster, primary) as primary_worker:
        for node in nodes or standbys:
            async with start_worker(cluster, node) as worker:
                workers = {primary: primary_worker, node: worker}
                comparison = _StandbyComparison(
                    cluster, workers, primary, node, epoch, throttle, check_indexes, progress
                )
                reports.append(await comparison.run(tables))
    return reports


async def exclude_from_reads(cluster: ClusterClient, node: str) -> str:
    """Set the node's ``readable`` policy to false, so that the proxies route no reads to it."""
    return await send_request(cluster, "/policy", {"nodes": {node: {"readable": False}}})


@dataclass(slots=True)
class _StandbyComparison:
    cluster: ClusterClient
    workers: Mapping[str, Worker]
    primary_name: str
    node: str
    timeline: int
    throttle: Throttle
    check_indexes: bool
    progress: Callable[[ComparisonProgress], None]
    _login: OwnerLogin | None = None
    _tables: int = 0
    _rows: int = 0
    _done_blocks: int = 0
    _total_blocks: int = 0
    _block_bytes: int = 0
    _undecided: int = 0
    _indexes: int = 0
    _mismatches: list[TableMismatch] = field(default_factory=list)
    _skipped: list[str] = field(default_factory=list)
    _damage: list[Corruption] = field(default_factory=list)

    async def run(self, table_names: Sequence[str]) -> ConsistencyReport:
        started_s = time.monotonic()
        try:
            tables_by_database = await self._list_tables(table_names)
            primary_lsn, replayed_lsn = await self._read_lsns()
            for database, tables in tables_by_database.items():
                primary, standby = await self._connect_both(database)
                for table in tables:
                    await self._compare_table(primary, standby, table)
        except PostgresError as error:
            raise HoldfastError(f"could not compare {self.node} with {self.primary_name}: {error}") from error
        return ConsistencyReport(
            self.node,
            self.primary_name,
            self.timeline,
            primary_lsn,
            replayed_lsn,
            self._tables,
            self._rows,
            self._done_blocks * self._block_bytes,
            round(time.monotonic() - started_s, 3),
            tuple(self._mismatches),
            self._undecided,
            tuple(self._skipped),
            self._indexes,
            tuple(self._damage),
        )

    async def _connect_both(self, database: str) -> tuple[ConsistencyReader, ConsistencyReader]:
        return await self._connect(self.primary_name, database), await self._connect(self.node, database)

    async def _connect(self, node: str, database: str) -> ConsistencyReader:
        """Connect through the node's worker, which closes its previous connection."""
        return await self.workers[node].open(ConsistencyReader, database, node)

    async def _list_tables(self, table_names: Sequence[str]) -> dict[str, list[ComparedTable]]:
        by_database: dict[str, list[ComparedTable]] = {}
        connection = await self._connect(self.primary_name, "postgres")
        databases = await connection.list_databases()
        self._block_bytes = await connection.read_block_size()
        for database in databases:
            if "\N{REPLACEMENT CHARACTER}" in database:
                self._skipped.append(f"{format_name(database)}: the database name is not valid UTF-8")
                continue
            all_tables = await (await self._connect(self.primary_name, database)).list_tables(database)
            by_database[database] = [t for t in all_tables if not table_names or str(t) in table_names]
        named = {str(table) for tables in by_database.values() for table in tables}
        missing = [name for name in table_names if name not in named]
        if missing:
            raise ConfigurationError(
                f"--table {missing[0]}: no such table. Use DATABASE.SCHEMA.TABLE; foreign, unlogged and temporary "
                "tables cannot be compared"
            )
        self._total_blocks = sum(max(t.blocks, 1) for tables in by_database.values() for t in tables)
        return {database: tables for database, tables in by_database.items() if tables}

    async def _read_lsns(self) -> tuple[str, str]:
        primary, standby = await self._connect_both("postgres")
        return str(await primary.read_insert_lsn()), str(await standby.read_replay_lsn())

    async def _compare_table(
        self, primary: ConsistencyReader, standby: ConsistencyReader, table: ComparedTable
    ) -> None:
        difference = rules.RowDifference()
        completed = False
        try:
            if (login := await primary.get_login(table)) != self._login:
                await primary.log_in(login)
                await standby.wait_for_replay(await primary.read_insert_lsn(), self._replay_timeout_s)
                await standby.log_in(login)
                self._login = login
            for chunks in _batch_chunks(table.split_into_chunks()):
                for chunk in await self._find_differing_chunks(primary, standby, table, chunks):
                    difference.merge(await self._compare_rows(primary, standby, table, chunk))
            if self.check_indexes:
                await self._check_indexes(standby, table)
            completed = True
        except ComparisonAbortedError:
            raise
        except DataCorruptedError as error:
            self._damage.append(Corruption(error.node, f"{table}: {error}"))
        except PostgresError as error:
            if await self._is_table_unchanged(primary, standby, table):
                self._skipped.append(f"{table}: {error}")
        if (difference or not completed) and not await self._is_table_unchanged(primary, standby, table):
            self._skipped.append(f"{table}: dropped, truncated or rewritten during the check")
            return  # row locations are no longer comparable
        self._tables += completed
        self._undecided += difference.undecided
        if difference:
            self._mismatches.append(_build_mismatch(table, difference))

    async def _find_differing_chunks(
        self, primary: ConsistencyReader, standby: ConsistencyReader, table: ComparedTable, chunks: list[BlockRange]
    ) -> list[BlockRange]:
        """Return the chunks whose checksum on the standby matches neither the primary's earlier nor its later one."""
        started_s = time.monotonic()
        before = [await primary.compute_checksum(table, chunk) for chunk in chunks]
        await standby.wait_for_replay(await primary.read_insert_lsn(), self._replay_timeout_s)
        differing = []
        for chunk, primary_sum in zip(chunks, before, strict=True):
            standby_sum = await standby.compute_checksum(table, chunk)
            if standby_sum != primary_sum and standby_sum != await primary.compute_checksum(table, chunk):
                differing.append(chunk)
            self._rows += primary_sum.rows
        self._done_blocks += (chunks[-1].end or max(table.blocks, 1)) - chunks[0].first
        self.progress(ComparisonProgress(self.node, str(table), self._done_blocks, self._total_blocks))
        await self.throttle.pause(time.monotonic() - started_s)
        return differing

    async def _compare_rows(
        self, primary: ConsistencyReader, standby: ConsistencyReader, table: ComparedTable, chunk: BlockRange
    ) -> rules.RowDifference:
        """Compare a chunk row by row, repeatedly, because only a real difference persists."""
        rechecks = rules.RecheckTracker(_MAX_RECHECKS)
        while True:
            before = await primary.read_row_versions(table, chunk)
            await standby.wait_for_replay(await primary.read_insert_lsn(), self._replay_timeout_s)
            on_standby = await standby.read_row_versions(table, chunk)
            after = await primary.read_row_versions(table, chunk)
            difference = rechecks.evaluate(
                rules.compare_snapshots(
                    rules.build_row_snapshot(before.versions),
                    before.oldest_running,
                    rules.build_row_snapshot(on_standby.versions),
                    rules.build_row_snapshot(after.versions),
                )
            )
            if difference is not None:
                return difference
            await schedule.delay(_RECHECK_INTERVAL_S)

    async def _check_indexes(self, standby: ConsistencyReader, table: ComparedTable) -> None:
        checked = await standby.check_indexes(table)
        if checked is None:
            text = f"{table.database}: indexes not checked. Run CREATE EXTENSION amcheck in this database"
            if text not in self._skipped:
                self._skipped.append(text)
            return
        self._indexes += checked[0]
        self._damage += [Corruption(self.node, text) for text in checked[1]]

    async def _is_table_unchanged(
        self, primary: ConsistencyReader, standby: ConsistencyReader, table: ComparedTable
    ) -> bool:
        return await primary.has_same_filenode(table) and await standby.has_same_filenode(table)

    @property
    def _replay_timeout_s(self) -> float:
        return Timeouts.consistency_stall_timeout_ms / 1000


def _batch_chunks(chunks: list[BlockRange]) -> Iterator[list[BlockRange]]:
    for start in range(0, len(chunks), CHUNKS_PER_BATCH):
        yield chunks[start : start + CHUNKS_PER_BATCH]


def _build_mismatch(table: ComparedTable, difference: rules.RowDifference) -> TableMismatch:
    versions = difference.list_versions()
    first_key, last_key = rules.find_key_range(version.key for version in versions)
    return TableMismatch(
        table=str(table),
        missing=len(difference.missing),
        extra=len(difference.extra),
        different=len(difference.different),
        first_block=versions[0].block,
        last_block=versions[-1].block,
        first_key=first_key,
        last_key=last_key,
        keys=tuple(map(str, versions[:_MAX_KEYS_SHOWN])),
    )
