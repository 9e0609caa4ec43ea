"""Salvage job: replays the divergent WAL on a copy and reads the rows of the lost transactions."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

import psycopg
import structlog

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.formatting import pluralize
from holdfast.core.model.lost_transactions import STATISTICS_CATALOGS, LostTransaction, LostTransactionReport
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import quote_literal
from holdfast.features.incident.lost.salvage.isolated_server import IsolatedCopy
from holdfast.features.incident.lost.salvage.output import SalvageOutput
from holdfast.features.incident.lost.salvage.spool import Spool, TupleChange
from holdfast.features.incident.lost.salvage.steps import SalvageStep, TransactionChanges, plan_salvage_steps
from holdfast.features.incident.lost.salvage.tables import TupleReader
from holdfast.features.incident.lost.types import RowChange, SalvagedTransaction, TableDefinition
from holdfast.features.incident.settings import IncidentTimeoutSettings
from holdfast.postgres.crashes import is_crashed_primary
from holdfast.postgres.instance import Instance
from holdfast.postgres.wal.control_file import ControlFile
from holdfast.postgres.wal.heap_records import TupleLocation
from holdfast.postgres.wal.waldump import DivergentWalParser
from holdfast.system import schedule
from holdfast.system.storage.encryption import Encryptor
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)
_SAMPLES_PER_TIMEOUT = 20
_MAX_SAMPLE_INTERVAL_S = 3.0
_PLANNED_STEPS = 5
ProgressCallback = Callable[[str, float | None], None]


class SalvageJob:
    """Extraction of the rows whose locations are in ``spool`` into the report's evidence directory."""

    def __init__(
        self,
        instance: Instance,
        report: LostTransactionReport,
        wal: DivergentWalParser,
        spool: Spool,
        control: ControlFile,
        encryptor: Encryptor | None,
        progress: ProgressCallback,
    ) -> None:
        self._instance = instance
        self._report = report
        self._wal = wal
        self._spool = spool
        self._control = control
        self._progress = progress
        self._copy = IsolatedCopy(instance, report.timeline, control.segment_bytes, control.redo)
        self._reader = TupleReader(self._copy, hides_messages=encryptor is not None)
        self._output = SalvageOutput(report, encryptor)
        self._missing: Counter[str] = Counter()
        self._total_work = 0
        """Number of locations to read and changes to write."""
        self._done_work = 0

    async def run(self) -> LostTransactionReport:
        """Return the report with relation names and the salvage result. Failures are recorded there, not raised.

        The work is finite, and is abandoned only after ``salvage_timeout_ms`` without progress.
        """
        started_at = time.monotonic()
        try:
            failure = await self._extract_while_advancing()
        finally:
            await asyncio.shield(asyncio.gather(self._copy.close(), self._spool.close()))
        try:
            await run_in_thread(self._output.finish)
        except (HostEnvironmentError, OSError) as error:
            failure = failure or str(error)
        if failure:
            _log.error("salvage.failed", node=self._instance.node, error=failure)
        duration_ms = round((time.monotonic() - started_at) * 1000)
        result = self._output.build_result(self._collect_notes(failure), duration_ms)
        return await asyncio.to_thread(replace(self._report, salvage=result).with_relation_names, self._reader.names)

    async def _extract_while_advancing(self) -> str:
        """Return the reason for a failure, or an empty string."""
        limit_ms = self._instance.timeouts.get(IncidentTimeoutSettings).salvage_timeout_ms
        interval_s = min(limit_ms / 1000 / _SAMPLES_PER_TIMEOUT, _MAX_SAMPLE_INTERVAL_S)
        timeout = Wait(limit_ms / 1000, self._copy.list_pids)
        watcher = asyncio.create_task(self._watch(timeout, interval_s))
        extraction = asyncio.create_task(self._extract())
        try:
            async with timeout:
                await asyncio.shield(extraction)
        except TimeoutError:
            return f"salvage made no progress for timeouts.salvage_timeout_ms = {limit_ms}"
        except psycopg.Error as error:
            return f"could not query the salvage server: {self._reader.describe_error(error)}"
        except (PostgresError, HostEnvironmentError, OSError) as error:
            return str(error).strip()
        finally:
            watcher.cancel()
            if extraction.cancel():
                await self._copy.kill()  # psycopg waits for the result of a cancelled query, which may never come
                await asyncio.gather(extraction, return_exceptions=True)
        return ""

    async def _watch(self, timeout: Wait, interval_s: float) -> None:
        async for _ in schedule.every(interval_s):
            timeout.observe((self._spool.ticks, await asyncio.to_thread(self._copy.read_progress)))
            if self._total_work:
                self._progress("reading lost rows", min(1.0, self._done_work / self._total_work))

    async def _extract(self) -> None:
        transactions = await asyncio.to_thread(lambda: self._report.client_transactions)
        committed = [t for t in transactions if t.prepared_gid is None]
        prepared = [t for t in transactions if t.prepared_gid is not None]
        first = self._find_first_consistent_lsn(committed)
        await run_in_thread(self._output.create)
        self._progress("locating lost rows", None)
        total_work = await self._spool.run(self._spool.compute_net_changes, [*committed, *prepared])
        self._progress("copying the data directory to read lost rows", None)
        # Reading prepared transactions promotes the copy, which then writes changes that are not in the original's WAL.
        may_share = not prepared and await is_crashed_primary(self._instance)
        await self._copy.create(first, may_share=may_share)
        await self._copy.start()
        self._output.write_origin(await self._reader.read_system_identifier(), self._wal.first_new_xid)
        self._total_work = total_work
        self._progress("reading lost rows", 0.0)
        summaries = self._spool.summarize(committed)
        plan = plan_salvage_steps(summaries, self._wal.next_record, first, self._report.end_lsn, self._wal.lock_lsns)
        async for steps in self._spool.iter_batches(plan, _PLANNED_STEPS):
            for step in steps:
                await self._process_step(step)
        if prepared:
            entries = await self._spool.run(lambda: list(self._spool.summarize(prepared, len(committed))))
            await self._process_prepared(SalvageStep(self._report.end_lsn, entries))
        for key in sorted(self._wal.sequences):
            if (sequence := await self._reader.read_sequence(key)) is not None:
                self._output.write_sequence(*sequence)

    def _find_first_consistent_lsn(self, committed: Sequence[LostTransaction]) -> Lsn:
        """Return the first LSN at which the copy is consistent: the divergence point, or after a checkpoint."""
        needed = max(self._control.checkpoint, self._control.min_recovery_lsn)
        if self._report.divergence_lsn > needed:
            return self._report.divergence_lsn
        for entry in committed:
            end = self._wal.next_record.get(entry.lsn, self._report.end_lsn)
            if end > needed:
                # A large transaction often causes the checkpoint. Its old rows are visible until it commits.
                may_block_reads = any(self._control.redo <= lsn < entry.lsn for lsn in self._wal.lock_lsns)
                return end if may_block_reads or entry.lsn <= needed else entry.lsn
        return self._report.end_lsn

    async def _process_step(self, step: SalvageStep) -> None:
        if step.has_before_images and any(entry.before_count for entry in step.transactions):
            await self._read_images(step, is_before=True)
            await self._retry_before_images(step)
        await self._copy.replay_to(step.limit, step.last_commit)
        if any(entry.writes_catalog for entry in step.transactions):
            self._reader.clear_cache()
        await self._finish_step(step)

    async def _retry_before_images(self, step: SalvageStep) -> None:
        """Look for missing before images again, immediately before each transaction's commit.

        The page on disk may be newer than the replay position and already pruned. Replaying a full-page image from this
        or an earlier transaction restores the old versions, including those that later transactions of the step need:
        no transaction in a step modifies a row created by another (`plan_salvage_steps`).
        """
        relations = set(await self._find_tables(step))
        first = step.first_number
        last = step.last_number
        while (number := await self._spool.run(self._spool.find_missing, first, last, relations)) is not None:
            end = step.transactions[number - step.first_number].transaction.lsn
            await self._copy.replay_to(end, self._wal.previous_record[end])
            await self._read_locations(self._spool.iter_missing(number, last), is_before=True)
            first = number + 1

    async def _process_prepared(self, step: SalvageStep) -> None:
        """Read the rows of prepared transactions by promoting the copy and committing them there."""
        await self._copy.replay_to(step.limit, max(entry.transaction.lsn for entry in step.transactions))
        await self._read_images(step, is_before=True)
        await self._copy.promote()
        session = await self._copy.connect("postgres")
        databases: dict[str, str] = dict(
            await (await session.execute("SELECT gid, database FROM pg_prepared_xacts")).fetchall()
        )
        for entry in step.transactions:
            gid = str(entry.transaction.prepared_gid)
            if gid in databases:
                session = await self._copy.connect(databases[gid])
                await session.execute(f"COMMIT PREPARED {quote_literal(gid)}".encode())
        await self._finish_step(step)

    async def _read_images(self, step: SalvageStep, *, is_before: bool) -> None:
        locations = self._spool.iter_locations(step.first_number, step.last_number, is_before=is_before)
        await self._read_locations(locations, is_before=is_before)

    async def _read_locations(self, locations: Iterator[TupleLocation], *, is_before: bool) -> None:
        async for batch in self._spool.iter_batches(locations):
            await self._reader.read(batch, partial(self._spool.add_image, is_before=is_before))
            self._done_work += len(batch)

    async def _find_tables(self, step: SalvageStep) -> dict[str, TableDefinition]:
        relations = {relation for entry in step.transactions for relation in entry.relations}
        return {key: table for key in relations if (table := await self._reader.find_table(key)) is not None}

    async def _finish_step(self, step: SalvageStep) -> None:
        await self._read_images(step, is_before=False)
        await self._spool.run(self._write_step, step, await self._find_tables(step))

    def _write_step(self, step: SalvageStep, tables: Mapping[str, TableDefinition]) -> None:
        for entry in step.transactions:
            catalogs = {self._reader.catalogs[key] for key in entry.relations if key in self._reader.catalogs}
            salvaged = SalvagedTransaction(
                database=next(filter(None, map(self._reader.get_database, entry.relations)), None),
                catalogs=tuple(sorted(catalogs.difference(STATISTICS_CATALOGS))),
            )
            changes = self._iter_row_changes(step, entry, tables, salvaged)
            self._output.write_transaction(entry.transaction, changes, salvaged)
        self._spool.clear_images()
        self._reader.definitions.clear()

    def _iter_row_changes(
        self,
        step: SalvageStep,
        entry: TransactionChanges,
        tables: Mapping[str, TableDefinition],
        salvaged: SalvagedTransaction,
    ) -> Iterator[RowChange]:
        # An insert at an unknown offset has no image if the transaction replaced the row. The others are missing.
        unmatched: Counter[str] = Counter()
        for change in self._spool.iter_changes(entry.number):
            self._done_work += 1
            image = change.before or change.after
            table = tables.get(change.relation) if image is None else self._reader.definitions[image.definition]
            if table is None:
                is_known = change.relation in self._reader.names or "/0/" in change.relation
                if not (is_known or step.has_before_images):  # the catalog is already in a later state
                    self._missing[f"relation {change.relation}, which no longer existed,"] += 1
                # Only the transaction's own DDL explains a relation that cannot be found.
                if change.relation not in self._reader.names and not (step.has_before_images and salvaged.catalogs):
                    salvaged.is_complete = False
                continue
            if change.is_ambiguous and change.before is None:
                unmatched[table.full_name] -= 1
            if change.has_unknown_offset and change.after is None:
                unmatched[table.full_name] += 1
            elif (row_change := self._build_row_change(change, table, salvaged)) is not None:
                yield row_change
        for name, count in unmatched.items():
            if count:
                salvaged.is_complete = False
                description = "after image of insert" if count > 0 else "before image"
                self._missing[f"{name}: {description}"] += abs(count)

    def _build_row_change(
        self, change: TupleChange, table: TableDefinition, salvaged: SalvagedTransaction
    ) -> RowChange | None:
        """Return the change, if any. The first readable version of an inserted row takes the insert's place."""
        if self._spool.remove_unread_insert(change.old):
            change = change._replace(old=None, before=None)
            salvaged.follows_unread_insert = True
        missing = None
        if change.new is not None and change.after is None:
            missing = "after"
            if change.old is None:
                self._spool.add_unread_insert(change.new)
        elif change.old is not None and change.before is None:
            missing = None if change.is_ambiguous else "before"
        if not (change.before or change.after or missing):
            return None
        xmin = None if change.before is None else change.before.xmin
        return RowChange(table, self._reader.parse(change.before), self._reader.parse(change.after), missing, xmin)

    def _collect_notes(self, failure: str) -> list[str]:
        """Return a description of everything that could not be salvaged."""
        notes = []
        if failure:
            wal_note = f"The divergent WAL is in {self._report.evidence_dir}/pg_wal"
            if self._report.omitted:
                wal_note = (
                    "The divergent WAL was not copied either; see `holdfast incident capture list` for another copy"
                )
            notes.append(f"{failure}. The remaining rows were not salvaged. {wal_note}")
        if xids := [t.xid for t in self._report.transactions if t.is_partial and not t.is_internal]:
            count_text = pluralize(len(xids), "transaction")
            notes.append(f"{count_text}, from xid {xids[0]}, may have earlier writes before the WAL that was read")
        for description, count in (self._missing + self._output.missing).items():
            notes.append(f"{description} is unavailable for {pluralize(count, 'row')}")
        notes += [
            f"database {number} does not allow connections, so its rows were not read"
            for number in self._reader.unreadable_databases
        ]
        notes += [f"rows of {name} were not read: {reason}" for name, reason in self._reader.skipped_tables.items()]
        return notes
