"""Reconciliation run: combines the lost rows, the ledger and the primary's current rows."""

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from holdfast.accounting.loss_proof import find_salvage_gaps
from holdfast.accounting.lost_reports import drop_duplicate_reports, read_lost_reports
from holdfast.api.client import ClusterClient
from holdfast.api.worker import Worker, start_worker
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.quoting import format_name
from holdfast.core.model.region import RemoteRegion
from holdfast.features.incident.lost.operations import SalvageCopy
from holdfast.features.incident.reconcile import matcher
from holdfast.features.incident.reconcile.ledger_file import FileLedger
from holdfast.features.incident.reconcile.lost_rows import (
    LostRowSource,
    LostTransactionRef,
    compute_digest,
    make_row_image,
)
from holdfast.features.incident.reconcile.queries import KeyedTable
from holdfast.features.incident.reconcile.rules import ACTION_REQUIRED, ReconcileAction, RowImage, RowKey, get_action
from holdfast.features.incident.reconcile.seen_keys import SeenKeys
from holdfast.features.incident.reconcile.selection import DependencyTracker, ReapplySelection, select_transactions
from holdfast.postgres.catalog import CatalogReader

LOOKUP_BATCH_SIZE = 1000
MAX_LISTED = 1000
"""Findings kept per rule for display. `FindingCallback` receives all of them."""
_MAX_COLUMNS_SHOWN = 40


@dataclass(frozen=True, slots=True)
class ReconcileRequest:
    """Reconciliation parameters. ``table`` may be None if only one table lost rows."""

    ledger: FileLedger
    table: str | None
    keys: tuple[matcher.ColumnPair, ...]
    compared: tuple[matcher.ColumnPair, ...]
    identity: Path | None = None
    """File with the age private key for encrypted rows."""


@dataclass(frozen=True, slots=True)
class ReconcileFinding:
    """Classified ledger entry or lost row. ``change`` is insert, update or delete."""

    rule: str
    key: RowKey | None
    entry: matcher.LedgerEntry | None = None
    transaction: int | None = None
    change: str | None = None


FindingCallback = Callable[[ReconcileFinding], None]
ReconcileProgressCallback = Callable[[int, float | None], None]
"""Callback with the number of entries and the fraction of the ledger read so far."""


@dataclass(slots=True)
class ReconcileResult:
    """Result of a reconciliation. `ReconcileFinding.transaction` is an index into ``transactions``."""

    table: str
    is_unique: bool
    gaps: list[str]
    unreachable: list[str]
    transactions: list[LostTransactionRef]
    entry_counts: Counter[str] = field(default_factory=Counter)
    row_counts: Counter[str] = field(default_factory=Counter)
    findings: dict[str, list[ReconcileFinding]] = field(default_factory=lambda: defaultdict(list))
    duplicate_ledger_keys: dict[RowKey, None] = field(default_factory=dict)
    duplicate_ledger_count: int = 0
    duplicate_lost_keys: tuple[RowKey, ...] = ()
    selection: ReapplySelection = field(default_factory=lambda: ReapplySelection(frozenset()))

    @property
    def unresolved_count(self) -> int:
        """Number of entries and rows that require action."""
        counts = self.entry_counts + self.row_counts
        return sum(n for rule, n in counts.items() if get_action(rule) in ACTION_REQUIRED)


async def reconcile(
    cluster: ClusterClient,
    request: ReconcileRequest,
    on_finding: FindingCallback,
    on_progress: ReconcileProgressCallback,
) -> ReconcileResult:
    """Reconcile one table. Raises `ConfigurationError` for an invalid request, or another `HoldfastError`."""
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or (primary := await _find_primary(cluster, cluster_state)) is None:
        raise HoldfastError("cannot reconcile: no primary is available. See `holdfast status`")
    node, url = primary
    reports, unreachable = await read_lost_reports(cluster)
    missing = find_salvage_gaps(await cluster.events(), reports, unreachable, cluster_state.epoch, cluster_state.region)
    with SalvageCopy(cluster, request.identity) as copy:
        lost = LostRowSource(drop_duplicate_reports(reports), copy)
        table = request.table or _get_only_table(lost.tables)
        async with start_worker(cluster, node, url=url) as worker:
            keyed_table = await _open_table(worker, table)
            types = await keyed_table.get_column_types()
            spec = _build_spec(request, table, types)
            is_unique = await keyed_table.is_unique([pair.column for pair in request.keys])
            for report in lost.reports:
                await copy.download_rows(report)
            result = ReconcileResult(table, is_unique, missing, unreachable, lost.transactions)
            columns = lost.find_common_columns(table, list(types))
            rows, kinds = lost.load_table(table, spec, columns)
            work = _ReconcileRun(keyed_table, spec, columns, rows, kinds, result, on_finding)
            await work.run(request.ledger, on_progress)
        result.selection = _add_dependencies(work.build_selection(), lost, work.find_restored())
    return result


async def _find_primary(cluster: ClusterClient, state: ClusterState) -> tuple[str, str | None] | None:
    """Return the name of the primary and, if it is in the other region, the URL of its agent.

    The relay cannot be used, because the rows are read through a temporary login.
    """
    if state.relay is None:
        return None if state.leader is None else (state.leader.node, None)
    if (entry := await cluster.dcs().get(DcsKeys(cluster.name).remote_region)) is None:
        return None
    remote = RemoteRegion.from_json(entry.value)
    record = remote.find_node(remote.state.leader.node) if remote.state.leader else None
    return None if record is None else (f"{record.member.node} of {remote.state.cluster}", record.api_url)


async def _open_table(worker: Worker, table: str) -> KeyedTable:
    databases = (await (await worker.open(CatalogReader, "postgres")).list_databases()).values()
    database = next((d for d in databases if table.startswith(f"{format_name(d)}.") and table.count(".") >= 2), None)
    if database is None:
        raise ConfigurationError(
            f"--table {table}: expected DATABASE.SCHEMA.TABLE; available databases: {', '.join(databases)}"
        )
    return await worker.open(KeyedTable, database, table.removeprefix(f"{format_name(database)}."))


def _get_only_table(tables: Sequence[str]) -> str:
    if len(tables) == 1:
        return tables[0]
    problem = f"rows of several tables were lost ({', '.join(tables)})" if tables else "no rows were lost"
    raise ConfigurationError(f"--table DATABASE.SCHEMA.TABLE is required: {problem}")


def _build_spec(request: ReconcileRequest, table: str, types: dict[str, str]) -> matcher.ReconcileSpec:
    for option, pairs in (("--key", request.keys), ("--compare", request.compared)):
        for pair in pairs:
            if pair.column not in types:
                shown = ", ".join(list(types)[:_MAX_COLUMNS_SHOWN])
                raise ConfigurationError(f"{option} {pair.column}: {table} has no such column; available: {shown}")
    return matcher.ReconcileSpec(request.keys, request.compared, types)


def _add_dependencies(selection: ReapplySelection, lost: LostRowSource, restored: frozenset[int]) -> ReapplySelection:
    if not selection.transactions:
        return selection
    tracker = DependencyTracker(selection.transactions)
    for number, row in lost.iter_rows():
        images = (None if i is None else compute_digest(row.table, list(i.values())) for i in (row.before, row.after))
        tracker.add_change(number, *images)
    dependencies = {t: tuple(n for n in needed if n not in restored) for t, needed in tracker.dependencies.items()}
    return replace(selection, dependencies={t: needed for t, needed in dependencies.items() if needed})


@dataclass(slots=True)
class _ReconcileRun:
    table: KeyedTable
    spec: matcher.ReconcileSpec
    columns: tuple[str, ...]
    lost: list[matcher.LostRow]
    kinds: list[str]
    result: ReconcileResult
    on_finding: FindingCallback
    rules: list[str] = field(init=False)

    def __post_init__(self) -> None:
        self.rules = [""] * len(self.lost)

    async def run(self, ledger: FileLedger, on_progress: ReconcileProgressCallback) -> None:
        reconciler = matcher.Reconciler(
            self.spec, self.lost, is_unique=self.result.is_unique, is_complete=not self.result.gaps
        )
        needed = list(dict.fromkeys(pair.ledger_column for pair in self.spec.keys))
        more = [p.ledger_column for p in self.spec.compared if p.ledger_column not in needed]
        fraction: float | None = 0.0

        def progress(done: float | None) -> None:
            nonlocal fraction
            fraction = done

        count = 0
        with SeenKeys() as seen:
            entries = ledger.read_entries([*needed, *more], progress)
            while batch := list(itertools.islice(entries, LOOKUP_BATCH_SIZE)):
                await self._process_batch(reconciler, batch, seen)
                count += len(batch)
                on_progress(count, fraction)
        current_rows: dict[RowKey, list[RowImage]] = {}
        keys = reconciler.lost_keys
        for start in range(0, len(keys), LOOKUP_BATCH_SIZE):
            current_rows |= await self._fetch_current_rows(keys[start : start + LOOKUP_BATCH_SIZE])
        for classification in reconciler.finish(current_rows):
            self._record(classification)
        self.result.duplicate_lost_keys = reconciler.duplicate_lost_keys

    async def _process_batch(
        self, reconciler: matcher.Reconciler, batch: Sequence[matcher.LedgerEntry], seen: SeenKeys
    ) -> None:
        lookups: list[matcher.PendingLookup] = []
        for entry in batch:
            key = self.spec.get_entry_key(entry.values)
            if not isinstance(key, str) and seen.check_and_add(key):
                self.result.duplicate_ledger_count += 1
                if len(self.result.duplicate_ledger_keys) < MAX_LISTED:
                    self.result.duplicate_ledger_keys[key] = None
            outcome = reconciler.add_entry(entry, key)
            if isinstance(outcome, matcher.PendingLookup):
                lookups.append(outcome)
            elif outcome is not None:
                self._record(outcome)
        current_rows = await self._fetch_current_rows([lookup.key for lookup in lookups])
        for lookup in lookups:
            self._record(reconciler.resolve_lookup(lookup, current_rows.get(lookup.key, ())))

    async def _fetch_current_rows(self, keys: Sequence[RowKey]) -> dict[RowKey, list[RowImage]]:
        rows_by_key: dict[RowKey, list[RowImage]] = defaultdict(list)
        unique_keys = list(dict.fromkeys(keys))
        if not unique_keys:
            return rows_by_key
        columns = [pair.column for pair in self.spec.keys]
        for row in await self.table.fetch_rows(columns, unique_keys):
            key = self.spec.get_row_key(row)
            if not isinstance(key, str):
                rows_by_key[key].append(make_row_image(row, self.spec, self.columns))
        return rows_by_key

    def _record(self, classification: matcher.Classification) -> None:
        rule = classification.rule
        number = classification.lost_index
        if number is None:
            self.result.entry_counts[rule] += 1
            finding = ReconcileFinding(rule, classification.key, entry=classification.entry)
        else:
            self.result.row_counts[rule] += 1
            self.rules[number] = rule
            transaction = self.lost[number].change.transaction
            finding = ReconcileFinding(rule, classification.key, transaction=transaction, change=self.kinds[number])
        if get_action(rule) is not ReconcileAction.NOTHING:
            if len(self.result.findings[rule]) < MAX_LISTED:
                self.result.findings[rule].append(finding)
            self.on_finding(finding)

    def _iter_transaction_rules(self) -> Iterator[tuple[int, str]]:
        return ((row.change.transaction, rule) for row, rule in zip(self.lost, self.rules, strict=True))

    def build_selection(self) -> ReapplySelection:
        return select_transactions(self._iter_transaction_rules())

    def find_restored(self) -> frozenset[int]:
        """Return the transactions whose rows in this table are all present again."""
        rules_by_transaction: Mapping[int, set[str]] = defaultdict(set)
        for transaction, rule in self._iter_transaction_rules():
            rules_by_transaction[transaction].add(rule)
        return frozenset(t for t, rules in rules_by_transaction.items() if rules == {"nothing.restored"})
