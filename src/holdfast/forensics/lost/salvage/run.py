"""Salvage job: replays the divergent WAL on a copy and writes the row files and the recovery script."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from itertools import groupby, starmap
from pathlib import Path
from typing import NamedTuple, TextIO
from urllib.parse import quote

import psycopg
import structlog

from holdfast.config.timeouts import PROGRAM_IDLE_TIMEOUT_S
from holdfast.forensics.lost.salvage import script, steps
from holdfast.forensics.lost.salvage.isolated_server import IsolatedCopy
from holdfast.forensics.lost.salvage.preamble import build_preamble
from holdfast.forensics.lost.salvage.tables import TupleReader, VisibleTuple
from holdfast.forensics.lost.types import RowChange, TableDefinition
from holdfast.model.errors import HostEnvironmentError, PostgresError
from holdfast.model.formatting import pluralize
from holdfast.model.lost_transactions import (
    RECOVERY_SCRIPT,
    STATISTICS_CATALOGS,
    LostTransaction,
    LostTransactionReport,
    SalvageResult,
)
from holdfast.model.lsn import Lsn
from holdfast.model.quoting import quote_literal
from holdfast.postgres.crashes import is_crashed_primary
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.session import DATABASE
from holdfast.postgres.wal.control_file import ControlFile
from holdfast.postgres.wal.heap_records import UNKNOWN_OFFSET, TupleLocation
from holdfast.postgres.wal.waldump import MAX_TRACKED_WRITES, DivergentWalParser
from holdfast.system.cpu_wait import CpuAwareTimeout
from holdfast.system.progress import timeout_unless

_log = structlog.get_logger(__name__)
_ROWS_DIR = "rows"
_MAX_NAME_BYTES = 200
_BATCH_TRANSACTIONS = 50
"""Transactions that are written per call of a thread, which on a busy host takes longer than the writing."""
MAX_ROWS_BYTES = 1024**3
"""Output limit, so that salvage cannot fill the disk and prevent the node from rejoining."""
ProgressCallback = Callable[[str, float | None], None]


async def salvage(
    instance: Instance,
    report: LostTransactionReport,
    wal: DivergentWalParser,
    control: ControlFile,
    progress: ProgressCallback,
) -> LostTransactionReport:
    """Write the rows of the lost transactions to the evidence directory. Progress extends ``salvage_timeout_ms``.

    Returns the report with relation names and the salvage result. Failures are recorded in the result, not raised.
    """
    started_at, limit_ms = time.monotonic(), instance.timeouts.salvage_timeout_ms
    job = _SalvageJob(instance, report, wal, control, progress)
    failure = ""
    try:
        async with timeout_unless(job.has_advanced, limit_ms / 1000):
            await job.run()
    except TimeoutError:
        failure = f"salvage exceeded timeouts.salvage_timeout_ms = {limit_ms}; the remaining rows were not read"
    except (PostgresError, HostEnvironmentError, OSError, psycopg.Error) as error:
        failure = str(error).strip()
    finally:
        await asyncio.shield(job.copy.close())
    if failure:
        _log.error("salvage.failed", node=instance.node, error=failure)
        job.notes.append(f"{failure}. Any WAL that was copied is in {report.evidence_dir}/pg_wal")
    duration_ms = round((time.monotonic() - started_at) * 1000)
    notes = tuple(job.collect_notes())
    summary = SalvageResult(
        not notes, job.rows, dict(sorted(job.files.items())), notes, duration_ms, job.incomplete_rows
    )
    transactions = tuple(_with_relation_names(t, job.reader.names) for t in report.transactions)
    return replace(report, transactions=transactions, salvage=summary)


def _with_relation_names(transaction: LostTransaction, names: dict[str, str]) -> LostTransaction:
    return replace(transaction, relations={names.get(key, key): n for key, n in transaction.relations.items()})


@dataclass(slots=True)
class _SalvageJob:
    instance: Instance
    report: LostTransactionReport
    wal: DivergentWalParser
    control: ControlFile
    progress: ProgressCallback
    copy: IsolatedCopy = field(init=False)
    reader: TupleReader = field(init=False)
    rows: int = 0
    incomplete_rows: int = 0
    files: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    missing: Counter[str] = field(default_factory=Counter)
    _unread_inserts: set[TupleLocation] = field(default_factory=set)
    """The latest versions of the rows that lost transactions inserted, if no version could be read so far."""
    _database: str | None = None
    _directory: Path = field(init=False)
    _remaining_bytes: int = 0
    _last_progress: tuple[int, int] = (0, 0)

    def __post_init__(self) -> None:
        self.copy = IsolatedCopy(self.instance, self.report.timeline, self.control.segment_bytes)
        self.reader = TupleReader(self.copy)
        self._directory = Path(self.report.evidence_dir)

    async def has_advanced(self) -> bool:
        """Return whether rows were read, or the copy was written or replayed, since the previous call."""
        previous = self._last_progress
        with contextlib.suppress(TimeoutError):
            async with CpuAwareTimeout(PROGRAM_IDLE_TIMEOUT_S):  # the disk may hang
                self._last_progress = (self.rows, await asyncio.to_thread(self.copy.read_last_change_ns))
        return self._last_progress != previous

    async def run(self) -> None:
        client_transactions = self.report.client_transactions
        if (last_lsn := self.wal.overflow_lsn) is not None:
            problem = f"too many tuples to salvage: more than {MAX_TRACKED_WRITES:,} were written"
            if not (client_transactions := tuple(t for t in client_transactions if t.lsn <= last_lsn)):
                raise PostgresError(problem)
            self.notes.append(f"{problem}, so the rows of transactions that ended after {last_lsn} were not read")
        partial_xids = [t.xid for t in client_transactions if t.is_partial]
        if partial_xids:
            self.notes.append(f"transactions {partial_xids} may have earlier writes before the WAL that was read")
        committed = [t for t in client_transactions if t.prepared_gid is None]
        prepared = [t for t in client_transactions if t.prepared_gid is not None]
        first = self._find_first_consistent_lsn(committed)
        await asyncio.to_thread(self._create_files)
        self.progress("copying the data directory to read lost rows", None)
        # Reading prepared transactions promotes the copy, which then writes changes that are not in the original's WAL.
        may_share = not prepared and await is_crashed_primary(self.instance)
        await self.copy.create(self.control.redo, first, may_share=may_share)
        await self.copy.start()
        done = 0
        wal, end = self.wal, self.report.end_lsn
        for step in steps.plan_salvage_steps(self._iter_changes(committed), wal.next_record, first, end, wal.lock_lsns):
            self.progress("reading lost rows", done / len(committed))
            await self._process_step(step)
            done += len(step.transactions)
        if prepared:
            await self._process_prepared(list(self._iter_changes(prepared)))

    def _iter_changes(self, transactions: Iterable[LostTransaction]) -> Iterator[steps.TransactionChanges]:
        """Yield changes lazily, because they take about ten times the memory of the parsed WAL."""
        for entry in transactions:
            yield steps.compute_net_changes(entry, self.wal.get_writes(entry))

    def _find_first_consistent_lsn(self, committed: Sequence[LostTransaction]) -> Lsn:
        """Return the first LSN at which the copy is consistent: the divergence point, or after a checkpoint."""
        needed = max(self.control.checkpoint, self.control.min_recovery_lsn)
        if self.report.divergence_lsn > needed:
            return self.report.divergence_lsn
        ends = [self.wal.next_record.get(entry.lsn, self.report.end_lsn) for entry in committed]
        return min((end for end in ends if end > needed), default=self.report.end_lsn)

    async def _process_step(self, step: steps.SalvageStep) -> None:
        before_images = await self._read_before_images(step.transactions) if step.has_before_images else {}
        if step.has_before_images:
            await self._retry_before_images(step.transactions, before_images)
        await self.copy.replay_to(step.limit, step.last_commit)
        if any(c.writes_catalog for c in step.transactions):
            self.reader.clear_cache()
        await self._write_transactions(step.transactions, before_images)
        if not step.has_before_images:
            known = self.reader.names  # the catalog is already in a later state
            relations = (p.relation for t in step.transactions for c in t.changes if (p := c.after or c.before))
            self.missing.update(
                f"relation {r}, which no longer existed," for r in relations if r not in known and "/0/" not in r
            )

    async def _retry_before_images(
        self, transactions: Sequence[steps.TransactionChanges], before_images: dict[TupleLocation, VisibleTuple]
    ) -> None:
        """Look for missing before images again, immediately before each transaction's commit.

        The page on disk may be newer than the replay position and already pruned. Replaying a full-page image from this
        or an earlier transaction restores the old versions, including those that later transactions of the step need:
        no transaction in a step modifies a row created by another (`plan_salvage_steps`).
        """
        wanted = [[c.before for c in entry.changes if c.before is not None] for entry in transactions]
        for number, entry in enumerate(transactions):
            missing = [location for location in wanted[number] if location not in before_images]
            if any([await self.reader.find_table(location) is not None for location in missing]):
                end = entry.transaction.lsn
                await self.copy.replay_to(end, self.wal.previous_record[end])
                pages = {location._replace(offset=UNKNOWN_OFFSET) for location in missing}
                on_pages = [
                    p for locations in wanted[number:] for p in locations if p._replace(offset=UNKNOWN_OFFSET) in pages
                ]
                tuples = await self.reader.read(location for location in on_pages if location not in before_images)
                before_images.update({tuple_.location: tuple_ for tuple_ in tuples})

    async def _process_prepared(self, prepared: Sequence[steps.TransactionChanges]) -> None:
        """Read the rows of prepared transactions by promoting the copy and committing them there."""
        await self.copy.replay_to(self.report.end_lsn, Lsn(max(c.transaction.lsn for c in prepared)))
        before_images = await self._read_before_images(prepared)
        await self.copy.promote()
        session = await self.copy.connect("postgres")
        databases: dict[str, str] = dict(
            await (await session.execute("SELECT gid, database FROM pg_prepared_xacts")).fetchall()
        )
        for entry in prepared:
            gid = str(entry.transaction.prepared_gid)
            if gid in databases:
                session = await self.copy.connect(databases[gid])
                await session.execute(f"COMMIT PREPARED {quote_literal(gid)}".encode())
        await self._write_transactions(prepared, before_images)

    async def _read_before_images(
        self, transactions: Sequence[steps.TransactionChanges]
    ) -> dict[TupleLocation, VisibleTuple]:
        locations = [c.before for entry in transactions for c in entry.changes if c.before is not None]
        return {t.location: t for t in await self.reader.read(locations)}

    async def _write_transactions(
        self, transactions: Sequence[steps.TransactionChanges], before_images: dict[TupleLocation, VisibleTuple]
    ) -> None:
        locations = [c.after for entry in transactions for c in entry.changes if c.after is not None]
        tuples = _StepTuples(before_images, await self.reader.read(locations))
        batch: list[tuple[LostTransaction, list[RowChange], set[str]]] = []
        for entry in transactions:
            catalog: set[str] = set()
            changes: list[RowChange] = []
            for change in entry.changes:
                location = change.after or change.before
                assert location is not None
                table = await self.reader.find_table(location)
                if table is None and (name := self.reader.catalogs.get(location.relation)) is not None:
                    catalog.add(name)
                images = (image.to_row_change(table) for image in self._find_images(tuples, entry, change))
                changes += [image for image in images if image is not None]
            batch.append((entry.transaction, changes, catalog - set(STATISTICS_CATALOGS)))
            if len(batch) == _BATCH_TRANSACTIONS or entry is transactions[-1]:
                await asyncio.to_thread(list, starmap(self._write_files, batch))
                batch = []

    def _find_images(
        self, tuples: _StepTuples, entry: steps.TransactionChanges, change: steps.TupleChange
    ) -> list[_RowImages]:
        """Return the images of a change. The first readable version of an inserted row takes the insert's place."""
        if change.before in self._unread_inserts:
            self._unread_inserts.discard(change.before)
            if change.after is None:
                return []
            change = replace(change, before=None)
        images = tuples.find_images(entry, change)
        if change.before is None and change.after is not None and images and images[0].missing == "after":
            self._unread_inserts.add(change.after)
        return images

    def _create_files(self) -> None:
        shutil.rmtree(self._directory / _ROWS_DIR, ignore_errors=True)
        (self._directory / _ROWS_DIR).mkdir(mode=0o700)
        path = self._directory / RECOVERY_SCRIPT
        path.unlink(missing_ok=True)
        with _open_for_append(path) as file:
            file.write(script.build_header(self.report))
        self._remaining_bytes = min(MAX_ROWS_BYTES, get_free_bytes(self._directory) // 2)

    def _write_files(self, lost: LostTransaction, changes: Sequence[RowChange], catalog: set[str]) -> None:
        self._require_free_space()
        for table, table_changes in groupby(changes, key=lambda change: change.table):
            name = self.files.setdefault(table.full_name, f"{_ROWS_DIR}/{_build_file_name(table)}")
            with _open_for_append(self._directory / name) as file:
                for change in table_changes:
                    self._write_row(file, lost, change)
        with _open_for_append(self._directory / RECOVERY_SCRIPT) as file:
            database = changes[0].table.database if changes else self._database or DATABASE
            if database != self._database:
                self._database = database
                self._remaining_bytes -= file.write(build_preamble(database))
            notes = [f"this transaction also changed {', '.join(sorted(catalog))}"] if catalog else []
            for line in script.build_transaction(lost, changes, notes, has_ddl=bool(catalog)):
                self._remaining_bytes -= file.write(f"{line}\n")

    def _write_row(self, file: TextIO, lost: LostTransaction, change: RowChange) -> None:
        table = change.table.full_name
        if change.missing_image is not None:
            self.missing[f"{table}: {change.missing_image} image of {change.kind}"] += 1
            self.incomplete_rows += 1
        self.rows += 1
        line = {
            "xid": lost.xid,
            "committed_at": lost.committed_at,
            "prepared_gid": lost.prepared_gid,
            "change": change.kind,
            "partition": change.table.partition,
            "before": None if change.before is None else dict(change.before),
            "after": None if change.after is None else dict(change.after),
        }
        self._remaining_bytes -= file.write(json.dumps(line) + "\n")

    def _require_free_space(self) -> None:
        if self._remaining_bytes <= 0:
            raise HostEnvironmentError(
                f"salvaged rows in {self._directory} reached the size limit (half of the free space, at most "
                f"{MAX_ROWS_BYTES:,} bytes); the remaining rows were not written"
            )

    def collect_notes(self) -> list[str]:
        """Return a description of everything that could not be salvaged."""
        return [
            *self.notes,
            *(
                f"{description} is unavailable for {pluralize(count, 'row')}"
                for description, count in self.missing.items()
            ),
            *(
                f"database {number} does not allow connections, so its rows were not read"
                for number in self.reader.unreadable_databases
            ),
            *(f"rows of {name} were not read: {reason}" for name, reason in self.reader.skipped_tables.items()),
        ]


class _StepTuples:
    """Before and after images read for one step."""

    def __init__(self, before_images: dict[TupleLocation, VisibleTuple], after_images: Sequence[VisibleTuple]) -> None:
        self._before_images = before_images
        self._after_images = {t.location: t for t in after_images}
        self._by_block: dict[TupleLocation, list[VisibleTuple]] = defaultdict(list)
        for entry in after_images:
            self._by_block[entry.location._replace(offset=UNKNOWN_OFFSET)].append(entry)

    def find_images(self, entry: steps.TransactionChanges, change: steps.TupleChange) -> list[_RowImages]:
        """Return the row's versions before and after a change.

        If an insert's position in its page is unknown, return every unmatched row that the transaction wrote there.
        """
        before = self._before_images.get(change.before) if change.before is not None else None
        missing = "before" if change.before is not None and before is None and not change.is_ambiguous else None
        if change.after is None:
            return [] if before is None and missing is None else [_RowImages(before, None, missing)]
        if change.after.offset == UNKNOWN_OFFSET:
            exact = {c.after for c in entry.changes}
            written = [t for t in self._by_block[change.after] if t.xmin == change.xid and t.location not in exact]
            return [_RowImages(None, t, None) for t in written]
        after = self._after_images.get(change.after)
        if after is None or after.xmin != change.xid:
            return [_RowImages(before, None, "after")]
        return [_RowImages(before, after, missing)]


class _RowImages(NamedTuple):
    before: VisibleTuple | None
    after: VisibleTuple | None
    missing: str | None

    def to_row_change(self, table: TableDefinition | None) -> RowChange | None:
        """Convert to a `RowChange`, or return None if the tuple is not in a user table."""
        known = self.before or self.after
        table = known.table if known is not None else table
        if table is None:
            return None
        before, after = (image.row if image is not None else None for image in (self.before, self.after))
        return RowChange(table, before, after, self.missing)


def _open_for_append(path: Path) -> TextIO:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
    return os.fdopen(descriptor, "a", encoding="utf-8", errors="surrogateescape")


def _build_file_name(table: TableDefinition) -> str:
    name = ".".join(quote(part, safe="").replace(".", "%2E") for part in (table.database, table.schema, table.name))
    if len(name) > _MAX_NAME_BYTES:
        name = f"{name[:_MAX_NAME_BYTES]}-{blake2b(name.encode(), digest_size=8).hexdigest()}"
    return f"{name}.jsonl"
