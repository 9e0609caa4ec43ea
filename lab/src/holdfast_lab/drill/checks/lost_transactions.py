"""Verification of the lost transaction report and the salvage script against the clients' records."""

import asyncio
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.accounting.lost_reports import drop_duplicate_reports, read_lost_reports
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.features.incident.lost import operations
from holdfast.features.incident.lost.salvage.script import TRUST_OPTION
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast.features.incident.lost.types import RowValues
from holdfast_lab.drill.checks.history_checker import WriteId
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.load.history import ClientHistory, WriteOutcome
from holdfast_lab.drill.load.ledger import ENTRIES_TABLE, MOVES_TABLE, PROGRESS_TABLE, ExpectedChange, LedgerTransaction
from holdfast_lab.drill.load.workload import Workload, read_rows
from holdfast_lab.drill.results.result import LostTransactionStats
from holdfast_lab.sandbox.cluster import LocalCluster

_PRIMARY_KEYS = {PROGRESS_TABLE: ("client",), ENTRIES_TABLE: ("id",), MOVES_TABLE: ("client", "id")}
_MAX_DIFFERENCES = 20
"""Maximum number of differences to describe individually."""
Connection = psycopg.AsyncConnection[tuple[Any, ...]]
TransactionKey = tuple[int, int]
"""Timeline and transaction ID."""


@dataclass(slots=True)
class LossComparison:
    """Counts from comparing the reports with the clients' records. `differences` describes wrong rows."""

    listed: int = 0
    matched: int = 0
    unexpected: int = 0
    rows: int = 0
    wrong_rows: int = 0
    unlisted: list[str] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)

    def add_difference(self, message: str, count: int = 1) -> None:
        self.wrong_rows += count
        if len(self.differences) < _MAX_DIFFERENCES:
            self.differences.append(message)


def compare(
    schema: str,
    rows: Mapping[TransactionKey, Sequence[operations.SalvagedRow]],
    listed: Iterable[TransactionKey],
    attempts: Mapping[WriteId, str],
    known: Iterable[WriteId],
    ledger_transactions: Mapping[TransactionKey, LedgerTransaction],
    lost_ledger_keys: Iterable[TransactionKey],
) -> LossComparison:
    """Match reported transactions with the clients' records by timeline and transaction ID.

    `listed` and `rows` are the reported transactions and their salvaged rows. `attempts` has the payload of every
    single-row write, and `known` the IDs of those that are lost.
    """
    comparison = LossComparison()
    seen: set[WriteId] = set()
    transactions = set(listed)
    for key in sorted(transactions):
        transaction_rows = [row for row in rows.get(key, ()) if row.table.split(".")[1] == schema]
        comparison.listed += 1
        comparison.rows += len(transaction_rows)
        if key in ledger_transactions:
            _compare_ledger_transaction(comparison, ledger_transactions[key], transaction_rows)
            continue
        write_id = _get_write_id(transaction_rows)
        if write_id is None or write_id not in attempts:
            comparison.unexpected += 1
            comparison.add_difference(
                f"transaction {key} was issued by no client: {[(r.table, r.change) for r in transaction_rows]}",
                max(1, len(transaction_rows)),
            )
            continue
        seen.add(write_id)
        after = transaction_rows[0].after or {}
        if len(transaction_rows) != 1 or after.get("payload") != attempts[write_id]:
            comparison.add_difference(
                f"transaction {key}: write {write_id} has {len(transaction_rows)} rows, payload {after.get('payload')}"
            )
    expected_ids = set(known)
    expected_keys = set(lost_ledger_keys)
    comparison.matched = len(expected_ids & seen) + len(expected_keys & transactions)
    comparison.unlisted += [f"write {key}" for key in sorted(expected_ids - seen)]
    comparison.unlisted += [f"transaction {key}" for key in sorted(expected_keys - transactions)]
    return comparison


def _get_write_id(rows: Sequence[operations.SalvagedRow]) -> WriteId | None:
    after = rows[0].after if rows else None
    if after is None or not {"writer", "sequence"} <= after.keys():
        return None
    return int(str(after["writer"])), int(str(after["sequence"]))


def _compare_ledger_transaction(
    comparison: LossComparison, transaction: LedgerTransaction, rows: Sequence[operations.SalvagedRow]
) -> None:
    def frozen(table: str, before: RowValues | None, after: RowValues | None) -> tuple[object, ...]:
        images = (None if image is None else tuple(sorted(image.items())) for image in (before, after))
        return (table, *images)

    expected = Counter(frozen(c.table, c.before, c.after) for c in net_changes(transaction.changes))
    actual = Counter(frozen(row.table.split(".", 2)[2], row.before, row.after) for row in rows)
    if expected != actual:
        missing = expected - actual
        extra = actual - expected
        message = (
            f"transaction {transaction.key}: missing {_format_truncated(missing)}, extra {_format_truncated(extra)}"
        )
        comparison.add_difference(message, max(missing.total(), extra.total()))


def _format_truncated(rows: Counter[tuple[object, ...]]) -> str:
    return str(list(rows))[:600]


def describe_incomplete_salvage(reports: list[LostTransactionReport]) -> list[str]:
    """Return a problem for each incomplete report that the operator needs, because no other report supersedes it."""
    problems = []
    for report in drop_duplicate_reports(reports):
        if report.client_transactions and (report.salvage is None or not report.salvage.is_complete):
            notes = "salvage was not attempted" if report.salvage is None else "; ".join(report.salvage.notes)
            problems.append(f"salvage on {report.member.node} is incomplete: {notes}")
    return problems


def net_changes(changes: Iterable[ExpectedChange]) -> list[ExpectedChange]:
    """Reduce a transaction's changes to their net effect on each row."""
    last: dict[tuple[object, ...], ExpectedChange] = {}
    for change in changes:
        row = change.after or change.before or {}
        key = (change.table, *(row[name] for name in _PRIMARY_KEYS[change.table]))
        before = last[key].before if key in last else change.before
        last[key] = ExpectedChange(change.table, before, change.after)
    return [c for c in last.values() if c.before is not None or c.after is not None]


def compute_expected_tables(
    transactions: Iterable[LedgerTransaction],
) -> dict[str, dict[tuple[str | None, ...], RowValues]]:
    """Return the rows by table and primary key after applying the transactions, given in each client's order."""
    content: dict[str, dict[tuple[str | None, ...], RowValues]] = {table: {} for table in _PRIMARY_KEYS}
    for transaction in transactions:
        for change in transaction.changes:
            row = change.after or change.before or {}
            key = tuple(row[name] for name in _PRIMARY_KEYS[change.table])
            content[change.table].pop(key, None)
            if change.after is not None:
                content[change.table][key] = change.after
    return content


class LossVerifier:
    """Verifier for one run. It writes to the cluster when it runs the salvage script.

    `source` is the cluster whose nodes have the reports, if that is the other region.
    """

    def __init__(
        self,
        cluster: LocalCluster | HostCluster,
        workload: Workload,
        primary: str,
        source: LocalCluster | HostCluster | None = None,
    ) -> None:
        self._cluster = cluster
        self._source = source or cluster
        self._workload = workload
        self._primary = primary
        self.problems: list[str] = []
        self.evidence: list[str] = []

    async def verify(self, lost: Sequence[WriteId]) -> LostTransactionStats:
        """Compare the reports, run their scripts and check the rows. Raises `psycopg.Error` or `HoldfastError`."""
        reports, unresponsive = await read_lost_reports(self._source)
        if unresponsive:
            self.problems.append(f"could not get lost transaction reports from {', '.join(unresponsive)}")
        for report in reports:
            self.evidence.append(f"{report.member.node} reports {len(report.client_transactions)} lost transactions")
        self.problems += describe_incomplete_salvage(reports)
        rows: dict[TransactionKey, list[operations.SalvagedRow]] = defaultdict(list)
        for report in drop_duplicate_reports(reports):
            timelines = {t.xid: report.get_timeline(t) for t in report.transactions}
            for row in await operations.read_salvaged_rows(self._source, report):
                rows[timelines[row.xid], row.xid].append(row)
        history = self._workload.history
        ledger_transactions = self._ledger_transactions()
        dsn = await self._cluster.reader_dsn(self._primary)
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
            await self._commit_prepared(connection)
            missing = await self._find_missing_transactions(connection)
            known = [t.key for t in missing if t.is_acknowledged]
            listed = {(a.get_timeline(t), t.xid) for a in reports for t in a.client_transactions}
            unproved = {(a.get_timeline(t), t.xid) for a in reports for t in a.possibly_acknowledged}
            if denied := sorted((listed - unproved).intersection(known)):
                self.problems.append(f"acknowledged transactions are reported as unacknowledged: {denied[:5]}")
            comparison = compare(
                self._workload.schema, rows, listed, self._attempted_payloads(history), lost, ledger_transactions, known
            )
            self._add_problems(comparison, len(lost) + len(known))
            unrestored = await self._restore_rows(connection, reports, listed, missing, lost)
        return LostTransactionStats(
            known=len(lost) + len(known),
            listed=comparison.listed,
            matched=comparison.matched,
            salvaged_rows=comparison.rows,
            wrong_rows=comparison.wrong_rows,
            unexpected=comparison.unexpected,
            unrestored_rows=unrestored,
            kinds=dict(sorted(Counter(t.kind for t in missing if t.key in listed).items())),
        )

    def _add_problems(self, result: LossComparison, known: int) -> None:
        if result.matched != known:
            self.problems.append(
                f"{known - result.matched} lost transactions are not reported: {result.unlisted[:_MAX_DIFFERENCES]}"
            )
        if result.wrong_rows:
            self.problems.append(f"{result.wrong_rows} salvaged rows are wrong: " + "; ".join(result.differences))

    def _ledger_transactions(self) -> dict[TransactionKey, LedgerTransaction]:
        return {t.key: t for client in self._workload.ledger_clients for t in client.transactions if t.xid}

    def _attempted_payloads(self, history: ClientHistory) -> dict[WriteId, str]:
        # The proxy answers 40001 for a commit that the new primary lacks, even if the former one has it in its WAL.
        ids = ((a.writer, a.sequence) for a in history if a.outcome is not WriteOutcome.ERROR or a.sqlstate == "40001")
        return {key: self._workload.expected_payload(*key) for key in ids}

    async def _commit_prepared(self, connection: Connection) -> None:
        """Commit the prepared transactions that survived the failover."""
        query = "SELECT gid FROM pg_prepared_xacts WHERE starts_with(gid, %s)"
        for (gid,) in await (await connection.execute(query, (self._workload.schema,))).fetchall():
            await connection.execute(sql.SQL("COMMIT PREPARED {}").format(sql.Literal(gid)))

    async def _find_missing_transactions(self, connection: Connection) -> list[LedgerTransaction]:
        """Return each ledger client's transactions after the last one that exists on the primary."""
        table = sql.Identifier(self._workload.schema, PROGRESS_TABLE)
        if not self._workload.ledger_clients:
            return []
        cursor = await connection.execute(sql.SQL("SELECT client, sequence FROM {}").format(table))
        last_sequence: dict[int, int] = dict(await cursor.fetchall())
        clients = self._workload.ledger_clients
        return [t for c in clients for t in c.transactions if t.sequence > last_sequence[t.client] and t.xid]

    async def _restore_rows(
        self,
        connection: Connection,
        reports: Sequence[LostTransactionReport],
        listed: set[TransactionKey],
        missing: Sequence[LedgerTransaction],
        lost: Sequence[WriteId],
    ) -> int:
        """Run the salvage scripts and return the number of rows that are still missing or different."""
        salvaged = [a for a in drop_duplicate_reports(list(reports)) if a.salvage is not None]
        everything = Selection(included=frozenset(t.xid for a in salvaged for t in a.client_transactions))
        await self._run_script(await operations.read_script(self._source, salvaged, everything))
        await connection.execute("SET search_path = pg_catalog")
        copies = Counter((r.writer, r.sequence, r.payload) for r in await read_rows(connection, self._workload.schema))
        unrestored = sum(copies[(*key, self._workload.expected_payload(*key))] != 1 for key in lost)
        unlisted = {id(t) for t in missing if t.key not in listed}
        committed = [
            t
            for client in self._workload.ledger_clients
            for t in client.transactions
            if id(t) not in unlisted and (t.key in listed or t.outcome is not WriteOutcome.ERROR or t.prepared)
        ]
        for table, expected in compute_expected_tables(committed).items() if self._workload.ledger_clients else ():
            actual = await self._read_table(connection, table)
            untouched = {key for key, row in actual.items() if table == PROGRESS_TABLE and row["sequence"] == "0"}
            wrong = [key for key in {*expected, *actual} - untouched if expected.get(key) != actual.get(key)]
            unrestored += len(wrong)
            if wrong:
                self.problems.append(f"{len(wrong)} rows of {table} differ after the script: {sorted(wrong)[:5]}")
        if unrestored:
            self.problems.append(f"{unrestored} rows were not restored by the salvage script")
        return unrestored

    async def _run_script(self, text: str) -> None:
        """Run a script. It may leave transactions that the proxy has replayed, so the caller checks the rows."""
        cluster = self._cluster
        if isinstance(cluster, HostCluster):
            psql = cluster.bed.postgresql.get_program_path("psql")
        else:
            psql = f"{cluster.file.postgresql.path}/psql"
        login = conninfo_to_dict(cluster.superuser_dsn(self._primary, "postgres"))
        environment = {"PGPASSWORD": str(login.pop("password", "")), "PGOPTIONS": TRUST_OPTION}
        command = [psql, "-Xw", "-f", "-", make_conninfo("", **login)]
        done = await asyncio.to_thread(
            subprocess.run, command, input=text, capture_output=True, encoding="utf-8", env=environment
        )
        lines = done.stdout.splitlines()
        self.evidence += [line for line in lines if "needs a decision" in line][:_MAX_DIFFERENCES] + lines[-1:]
        if "left for a decision" not in done.stdout:
            self.problems.append(f"the recovery script failed: {done.stderr.strip()}")

    async def _read_table(self, connection: Connection, table: str) -> dict[tuple[str | None, ...], RowValues]:
        query = sql.SQL("SELECT * FROM {}").format(sql.Identifier(self._workload.schema, table))
        cursor = await connection.execute(query)
        result = cursor.pgresult
        names = [column.name for column in cursor.description or ()]
        assert result is not None
        content: dict[tuple[str | None, ...], RowValues] = {}
        for number in range(result.ntuples):
            values = (result.get_value(number, i) for i in range(result.nfields))
            row = {n: None if v is None else v.decode() for n, v in zip(names, values, strict=True)}
            content[tuple(row[name] for name in _PRIMARY_KEYS[table])] = row
        return content
