"""Generation of the psql script that restores lost transactions. The operator reviews and runs it.

For each failover and database, the script loads the lost rows into the temporary tables of ``begin.sql``, and runs
``restore.sql`` on them (docs/internals/incident-analysis.md#recovery-scripts).
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.resources import files
from typing import Any, Final
from urllib.parse import quote

from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.json_record import get_adapter
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport
from holdfast.core.model.quoting import escape_for_terminal, format_comment, format_name, quote_literal
from holdfast.core.model.session_options import RESULT_PARAMETERS, build_parameters
from holdfast.features.incident.lost.salvage.selection import Selection, State
from holdfast.features.incident.lost.types import SalvagedTransaction

TRUST_OPTION: Final = "-c holdfast_recovery.trust_all_roles=on"
"""The value of ``PGOPTIONS`` with which a privileged login can run a script. A database's owner cannot set it."""
ChangeReader = Callable[[LostTransactionReport], Iterable[str]]
"""Source of the lines of a report's change file, which `SalvageOutput` describes."""

_STATEMENT_LENGTH = 100_000
_PLAIN_NAME = re.compile(r"[a-z_][a-z0-9_]*")
_SETTINGS = (*RESULT_PARAMETERS, "role", "client_encoding", "client_min_messages", "statement_timeout", "jit")
_HEADER = r"""-- Recovery script for lost transactions. Review it, and run it with psql as the tables' owner.
-- Each transaction is restored as a whole or not at all, and only once. Rows written after the failover are kept.
-- Writes to the affected tables wait while it runs. psql exits with status 3 if anything needs a decision.
-- Do not remove transactions from this file: use `holdfast incident lost sql` with --include, --exclude or --dry-run.
\set ON_ERROR_STOP on \set ON_ERROR_ROLLBACK off \set AUTOCOMMIT on \set QUIET on
\set holdfast_restored 0 \set holdfast_earlier 0 \set holdfast_unselected 0
"""
_BEGIN = r"""BEGIN ISOLATION LEVEL READ COMMITTED;
SELECT pg_catalog.current_schemas(false) AS schemas \gset holdfast_
"""
_USER_PATH = """(SELECT concat_ws(',', 'pg_catalog', string_agg(quote_ident(s), ','), 'pg_temp')
    FROM unnest(:'holdfast_schemas'::text[]) s)"""
_FOOTER = r"""
\echo :holdfast_restored restored, :holdfast_earlier already restored, :holdfast_unselected not selected, :holdfast_left left for a decision
\if :holdfast_dry_run
  \warn This was a rehearsal: nothing was committed.
\endif
SELECT :holdfast_left::pg_catalog.bool AS fails \gset holdfast_
\if :holdfast_fails
  DO $$ BEGIN RAISE 'the recovery is not complete' USING HINT = 'See "needs a decision" in the summary.'; END $$;
\endif
"""  # noqa: E501 - a psql command cannot span lines


@dataclass(frozen=True, slots=True)
class _Transaction:
    lost: LostTransaction
    salvaged: SalvagedTransaction
    state: State
    reason: str


@dataclass(slots=True)
class _Source:
    """Contents of a change file, apart from the rows."""

    report: LostTransactionReport
    origin: dict[str, int | None] = field(default_factory=dict)
    tables: list[dict[str, Any]] = field(default_factory=list)
    sequences: list[dict[str, Any]] = field(default_factory=list)
    transactions: dict[str | None, list[_Transaction]] = field(default_factory=lambda: defaultdict(list))
    """Transactions in commit order by database, which is None if no row shows it."""


class RecoveryScript:
    """Script for reports without duplicates. Raises `ConfigurationError` for an invalid selection."""

    def __init__(self, reports: Iterable[LostTransactionReport], read: ChangeReader, selection: Selection) -> None:
        self._read = read
        self._selection = selection
        ordered = sorted(reports, key=lambda a: [(a.get_timeline(t), t.lsn) for t in a.client_transactions[:1]])
        self._sources = [self._read_source(report) for report in ordered]
        transactions = [t for source in self._sources for group in source.transactions.values() for t in group]
        self.undecided_count = sum(t.state is State.NEEDS_DECISION for t in transactions)
        """Number of transactions that need a decision whatever the database contains."""
        named = selection.included | selection.excluded | selection.accepted
        if unknown := named - {t.lost.xid for t in transactions}:
            raise ConfigurationError(f"transaction {min(unknown)} is not listed. See `holdfast incident lost show`")
        if selection.database is not None and not any(selection.database in s.transactions for s in self._sources):
            raise ConfigurationError(f"no rows of database {selection.database} were salvaged. Check --dbname")

    def generate(
        self, omissions: Sequence[str] = (), *, warnings: Sequence[str] = (), is_dry_run: bool = False
    ) -> Iterator[str]:
        """Yield the text in pieces. ``omissions`` describe what the reports lack, and make the script fail."""
        sections: dict[tuple[int, str], list[_Source]] = defaultdict(list)
        for source in self._sources:
            for database in source.transactions:
                if database is not None and self._selection.database in (None, database):
                    sections[source.report.divergence_lsn, database].append(source)
        rowless = [t for source in self._sources for t in source.transactions.get(None, ())]
        left = [
            f"transaction {t.lost.xid}: needs a decision: {t.reason}"
            for t in rowless
            if t.state is State.NEEDS_DECISION
        ]
        left += [f"incomplete: needs a decision: {note}" for note in omissions]
        yield _HEADER
        yield f"\\set holdfast_left {len(left)} \\set holdfast_dry_run {str(is_dry_run).lower()}\n"
        for (_, database), sources in sections.items():
            yield from self._generate_section(database, sources)
        for t in rowless:
            if t.state is not State.NEEDS_DECISION:
                yield _build_echo(f"transaction {t.lost.xid}: no rows to restore: {t.reason}")
        yield from map(_build_echo, (*warnings, *left))
        yield _FOOTER

    def _read_source(self, report: LostTransactionReport) -> _Source:
        source = _Source(report)
        salvaged: dict[int, SalvagedTransaction] = {}
        for line in self._read(report):
            match None if line.startswith("[") else json.loads(line):
                case {"origin": origin}:
                    source.origin = origin
                case {"table": table}:
                    source.tables.append(table)
                case {"sequence": sequence}:
                    source.sequences.append(sequence)
                case {"transaction": fields, "xid": xid}:
                    salvaged[xid] = get_adapter(SalvagedTransaction).validate_python(fields)
        for lost in report.client_transactions:
            entry = salvaged.get(lost.xid) or SalvagedTransaction(is_complete=False)
            state, reason = self._selection.decide(report.get_timeline(lost), lost, entry)
            source.transactions[entry.database].append(_Transaction(lost, entry, state, reason))
        return source

    def _generate_section(self, database: str, sources: Sequence[_Source]) -> Iterator[str]:
        # psql takes a name with "=" for a connection string, and a newline ends the command even within quotes.
        uri = f"-reuse-previous=on postgresql:///{quote(database, safe='')}"
        yield f"\n\\connect {database if _PLAIN_NAME.fullmatch(database) else uri}\n"
        yield _build_echo(f"Database {format_name(database)}, after {sources[0].report.divergence_lsn}:")
        yield _BEGIN
        for name, value in build_parameters().items():
            if name in _SETTINGS:
                yield f"SET LOCAL {name} = {value if name == 'search_path' else quote_literal(value)};\n"
        yield _read_sql("begin.sql")
        origin = sources[0].origin
        values = _format_values(origin.get("system_identifier"), _format_xid(origin.get("first_new_xid")))
        accepts = self._selection.accepts_changed_references
        yield f"INSERT INTO lost_history VALUES ({values}, {accepts},\n  {_USER_PATH});\n"
        yield from self._generate_data(database, sources)
        yield _read_sql("restore.sql")

    def _generate_data(self, database: str, sources: Sequence[_Source]) -> Iterator[str]:
        """Yield the statements that fill the temporary tables.

        Transactions that are not selected are loaded too, because others can depend on their rows.
        """
        number = 0
        first_table = 0
        writers: dict[int, int] = {}
        for source in sources:
            report = source.report
            yield f"\n-- From the WAL of {report.member.node} that epoch {report.epoch} replaced\n"
            for table_id, table in enumerate(source.tables, first_table):
                if table["database"] == database:
                    values = _format_values(table_id, *(table[k] for k in ("schema", "name", "columns", "triggers")))
                    yield f"INSERT INTO lost_table VALUES ({values});\n"
            for sequence in source.sequences:
                if sequence["database"] == database:
                    values = _format_values(sequence["schema"], sequence["name"], sequence["last_value"])
                    yield f"INSERT INTO lost_sequence VALUES ({values});\n"
            lines = iter(self._read(report))
            for transaction in source.transactions[database]:
                number += 1
                rows = _take_rows(lines, transaction.lost.xid)
                yield from _generate_transaction(source, transaction, number, rows, first_table, writers)
                writers.update(dict.fromkeys((transaction.lost.xid, *transaction.lost.subxids), number))
            first_table += len(source.tables)


def _generate_transaction(
    source: _Source,
    transaction: _Transaction,
    number: int,
    rows: Iterable[list[Any]],
    first_table: int,
    writers: dict[int, int],
) -> Iterator[str]:
    """Yield one transaction. ``writers`` maps the IDs of earlier ones and their subtransactions to their numbers."""
    lost = transaction.lost
    yield f"\n-- transaction {lost.xid}, {lost.committed_at}: {transaction.state}\n"
    needed = {writers[xid] for xid in transaction.salvaged.table_xmins if xid in writers}
    length = 0
    for _, index, xmin, before, after in rows:
        if xmin in writers:
            needed.add(writers[xmin])
        kind = "insert into" if before is None else "delete from" if after is None else "update"
        comment = format_comment(f"{kind} {format_name(source.tables[index]['schema'], source.tables[index]['name'])}")
        values = _format_values(number, first_table + index, before, after, _format_xid(xmin), writers.get(xmin))
        yield f"{',' if length else 'INSERT INTO lost_row VALUES'}\n  {comment}\n  ({values})"
        length += len(values)
        if length > _STATEMENT_LENGTH:
            yield ";\n"
            length = 0
    if length:
        yield ";\n"
    depends_on = "{" + ",".join(map(str, sorted(needed))) + "}"
    name = f"{source.report.get_timeline(lost)}:{source.report.divergence_lsn}:{lost.xid}"
    updates = {relation: counts.updated for relation, counts in lost.relations.items() if counts.updated}
    values = _format_values(
        number, str(lost.xid), transaction.state, transaction.reason, depends_on, lost.in_doubt_gid, name, updates
    )
    yield f"INSERT INTO lost_transaction VALUES ({values});\n"


def _take_rows(lines: Iterator[str], xid: int) -> Iterator[list[Any]]:
    """Consume a change file up to the end of a transaction, and yield its rows."""
    for line in lines:
        if line.startswith(f"[{xid},"):
            yield json.loads(line)
        elif line.startswith("{") and json.loads(line).get("xid") == xid:
            return
    raise StoredStateError(f"the salvaged rows of transaction {xid} are not in commit order")


def _format_xid(xid: int | None) -> str | None:
    return None if xid is None else str(xid)


def _format_values(*values: object) -> str:
    def format_value(value: object) -> str:
        if value is None or isinstance(value, str):
            return quote_literal(value)
        return str(value) if isinstance(value, int) else quote_literal(json.dumps(value, ensure_ascii=False))

    return ", ".join(map(format_value, values))


def _build_echo(text: str) -> str:
    """Return a command in ASCII, whose end psql finds in any client encoding."""
    data = escape_for_terminal(text).replace("\n", " ").encode()
    escaped = re.sub(rb"[^ -~]|['\\]", lambda match: b"\\%03o" % match[0][0], data)
    return f"\\echo '{escaped.decode()}'\n"


def _read_sql(name: str) -> str:
    return files(__package__).joinpath(name).read_text()
