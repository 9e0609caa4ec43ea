"""``holdfast incident lost reconcile``."""

import json
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, json_option, print_json
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.formatting import format_count, pluralize

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.features.incident.reconcile.matcher import ColumnPair
    from holdfast.features.incident.reconcile.operations import ReconcileFinding, ReconcileResult
    from holdfast.features.incident.reconcile.rules import ReconcileAction

_MAX_SHOWN = 20
"""Findings printed per rule. ``--output`` writes all of them."""
_PROGRESS_INTERVAL_S = 2.0

identity_option = click.option(
    "--identity",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File with an age private key, if the rows are encrypted to `capture.recipients`.",
)
include_option = click.option(
    "--include", multiple=True, type=click.INT, metavar="XID", help="Also restore this transaction."
)
exclude_option = click.option(
    "--exclude", multiple=True, type=click.INT, metavar="XID", help="Do not restore this transaction."
)
accept_references_option = click.option(
    "--accept-changed-references",
    is_flag=True,
    help="Assume that referenced rows which were written after the failover were updated, not replaced.",
)
accept_unverified_option = click.option(
    "--accept-unverified",
    multiple=True,
    type=click.INT,
    metavar="XID",
    help="Do not check this transaction with ordinary triggers, or for references without a foreign key.",
)


@click.command()
@click.option("--ledger", required=True, metavar="FILE", help="CSV file with a header line, or - for stdin.")
@click.option("--table", metavar="DATABASE.SCHEMA.TABLE", help="Table to compare with the ledger.")
@click.option(
    "--key",
    "keys",
    multiple=True,
    required=True,
    metavar="COLUMN[=LEDGER_COLUMN]",
    help="Key column; repeat for a composite key.",
)
@click.option(
    "--compare",
    "compared",
    multiple=True,
    metavar="COLUMN[=LEDGER_COLUMN]",
    help="Column that must be equal, such as an amount; may be repeated.",
)
@click.option("--delimiter", help="CSV field delimiter.  [default: comma, or tab for .tsv]")
@click.option("--null", default="", help="CSV representation of NULL.  [default: an empty field]")
@click.option(
    "--sql",
    "sql_file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write a script of the transactions to re-apply to this file.",
)
@click.option(
    "--output",
    "list_file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write all findings that need action to this file as JSON lines.",
)
@include_option
@exclude_option
@accept_references_option
@accept_unverified_option
@identity_option
@cluster_options
@json_option
@click.pass_context
def reconcile(
    ctx: click.Context,
    *,
    ledger: str,
    table: str | None,
    keys: tuple[str, ...],
    compared: tuple[str, ...],
    delimiter: str | None,
    null: str,
    sql_file: Path | None,
    list_file: Path | None,
    include: tuple[int, ...],
    exclude: tuple[int, ...],
    accept_changed_references: bool,
    accept_unverified: tuple[int, ...],
    identity: Path | None,
    as_json: bool,
) -> None:
    """Compare lost rows with an external ledger, and classify them: re-apply, refund, review or ignore.

    If the ledger is in a database, export it to a CSV file with psql first.
    Each ledger entry and each lost row matches exactly one rule. Values are compared by type, not as text. Holdfast
    never runs the script that --sql writes. Exit with status 1 if action is needed or a node does not respond.
    """
    from holdfast.features.incident.lost.salvage.selection import Selection
    from holdfast.features.incident.reconcile.ledger_file import FileLedger
    from holdfast.features.incident.reconcile.operations import ReconcileRequest
    from holdfast.features.incident.reconcile.operations import reconcile as reconcile_ledger
    from holdfast.features.incident.reconcile.script import write_script

    choices = Selection(
        included=frozenset(include),
        excluded=frozenset(exclude),
        accepted=frozenset(accept_unverified),
        accepts_changed_references=accept_changed_references,
    )
    if sql_file is None and choices != Selection():
        raise ConfigurationError("--include, --exclude and the --accept options change only the script: add --sql FILE")
    request = ReconcileRequest(
        FileLedger(ledger, delimiter, null),
        table,
        _parse_column_pairs("--key", keys),
        _parse_column_pairs("--compare", compared),
        identity,
    )
    progress = _ProgressPrinter(hidden=as_json)
    with _FindingsFile(list_file) as findings_file:

        async def work(cluster: ClusterClient) -> tuple[ReconcileResult, int]:
            try:
                result = await reconcile_ledger(
                    cluster, request, lambda finding: findings_file.add(_serialize_finding(finding)), progress.show
                )
            finally:
                progress.finish()
            if sql_file is None:
                return result, 0
            return result, await write_script(cluster, sql_file, result, identity, choices)

        result, rolled_back = run_with_cluster(work)
    if as_json:
        print_json(_serialize_result(result, sql_file, list_file, rolled_back))
    else:
        _print_result(result, request.ledger.name)
        _print_script_summary(result, sql_file, rolled_back)
    ctx.exit(EXIT_FAILED if result.unresolved_count or result.unreachable else 0)


def _parse_column_pairs(option: str, arguments: tuple[str, ...]) -> tuple[ColumnPair, ...]:
    from holdfast.features.incident.reconcile.matcher import ColumnPair

    pairs: list[ColumnPair] = []
    for text in arguments:
        column, _, ledger_column = text.partition("=")
        if not column or text.endswith("="):
            raise ConfigurationError(f"{option} {text!r}: write COLUMN, or COLUMN=LEDGER_COLUMN if the names differ")
        if column in (pair.column for pair in pairs):
            raise ConfigurationError(f"{option} {column}: given twice")
        pairs.append(ColumnPair(column, ledger_column or column))
    return tuple(pairs)


class _ProgressPrinter:
    """Prints progress every `_PROGRESS_INTERVAL_S` seconds."""

    def __init__(self, *, hidden: bool) -> None:
        self._hidden = hidden
        self._last_print_s = time.monotonic()
        self._line_open = False

    def show(self, entries: int, fraction: float | None) -> None:
        now_s = time.monotonic()
        if self._hidden or now_s - self._last_print_s < _PROGRESS_INTERVAL_S:
            return
        self._last_print_s = now_s
        self._line_open = True
        done = "" if fraction is None else f", {fraction:.0%} of the ledger"
        click.echo(f"\r  {format_count(entries)} entries read{done} ", err=True, nl=False)

    def finish(self) -> None:
        if self._line_open:
            echo(err=True)
            self._line_open = False


class _FindingsFile:
    """The ``--output`` file, readable only by its owner."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._file: TextIO | None = None

    def __enter__(self) -> _FindingsFile:
        if self._path is not None:
            try:
                self._path.unlink(missing_ok=True)
                descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            except OSError as error:
                raise HostEnvironmentError(f"--output {self._path} cannot be written: {error.strerror}") from error
            self._file = os.fdopen(descriptor, "w", encoding="utf-8")
        return self

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            self._file.close()

    def add(self, finding: dict[str, object]) -> None:
        if self._file is not None:
            self._file.write(json.dumps(finding) + "\n")


def _print_result(result: ReconcileResult, ledger: str) -> None:
    from holdfast.features.incident.reconcile.matcher import count_by_action
    from holdfast.features.incident.reconcile.rules import RULES, ReconcileAction

    entries = count_by_action(result.entry_counts)
    rows = count_by_action(result.row_counts)
    total = sum(result.entry_counts.values()), sum(result.row_counts.values())
    echo(f"{ledger} against {result.table}: {_format_counts(*total)}")
    for action in ReconcileAction:
        if entries[action] or rows[action]:
            echo(f"  {action.value:14}  {_format_counts(entries[action], rows[action])}")
    for rule, (action, reason) in RULES.items():
        if action is not ReconcileAction.NOTHING and rule in result.findings:
            echo(f"\n{action.value}: {reason} ({rule})")
            _print_findings(result, rule)
    for keys, count, label in (
        (result.duplicate_ledger_keys, result.duplicate_ledger_count, "in the ledger more than once"),
        (result.duplicate_lost_keys, len(result.duplicate_lost_keys), "inserted by more than one lost transaction"),
    ):
        if keys:
            shown = ", ".join(_format_key(key) for key in list(keys)[:_MAX_SHOWN])
            echo(f"\n{label}: {shown}{_format_overflow(len(keys))}")
            if count > len(keys):
                echo(f"  {format_count(count)} entries have a duplicate key")
    if not result.is_unique:
        echo("\nno unique index covers the key: rows that share it cannot be distinguished")
    for gap in result.gaps:
        echo(f"the lost rows may be incomplete: {gap}", err=True)


def _print_findings(result: ReconcileResult, rule: str) -> None:
    findings = result.findings[rule]
    for item in findings[:_MAX_SHOWN]:
        echo(f"  {_format_finding(result, item)}")
    count = result.entry_counts[rule] + result.row_counts[rule]
    if count > _MAX_SHOWN:
        echo(f"  and {format_count(count - _MAX_SHOWN)} more: --output FILE writes all of them")


def _print_script_summary(result: ReconcileResult, sql_file: Path | None, rolled_back: int) -> None:
    from holdfast.features.incident.reconcile.script import format_transaction_ref

    chosen = sorted(result.selection.transactions)
    if not result.unresolved_count:
        echo("\nNo action is needed.")
    if chosen:
        echo(f"\n{pluralize(len(chosen), 'transaction')} to re-apply in full:")
    for number in chosen[:_MAX_SHOWN]:
        ref = result.transactions[number]
        tables = ", ".join(ref.transaction.relations)
        echo(f"  {format_transaction_ref(ref)}, committed {ref.transaction.committed_at}: {tables}")
        if mixed := result.selection.other_actions.get(number, {}):
            others = ", ".join(f"{count} to {_format_action(action)}" for action, count in mixed.items())
            echo(f"    also contains other rows of {result.table}: {others}")
        for needed in result.selection.dependencies.get(number, ()):
            echo(f"    depends on {format_transaction_ref(result.transactions[needed])}, which is not included")
    if len(chosen) > _MAX_SHOWN:
        echo(f"  and {format_count(len(chosen) - _MAX_SHOWN)} more")
    if sql_file is not None:
        echo(f"The script is in {sql_file}: review it, then run it on the primary with psql -f")
        if rolled_back:
            echo(f"  The script leaves {pluralize(rolled_back, 'transaction')} for you to decide; see its summary.")
    elif chosen:
        echo("Add --sql FILE to write a script for them.")


def _format_action(action: ReconcileAction) -> str:
    return {"nothing to do": "leave", "differs": "review"}.get(action.value, action.value)


def _format_finding(result: ReconcileResult, finding: ReconcileFinding) -> str:
    from holdfast.features.incident.reconcile.script import format_transaction_ref

    if finding.entry is not None:
        values = ", ".join(f"{name} {'NULL' if v is None else repr(v)}" for name, v in finding.entry.values.items())
        return f"{finding.entry.position}: {values}"
    assert finding.transaction is not None
    ref = result.transactions[finding.transaction]
    key = "" if finding.key is None else f" of {_format_key(finding.key)}"
    return f"lost: {finding.change}{key} by {format_transaction_ref(ref)}, committed {ref.transaction.committed_at}"


def _format_counts(entries: int, rows: int) -> str:
    parts = [
        f"{format_count(count)} {singular if count == 1 else plural_form}"
        for count, singular, plural_form in ((entries, "entry", "entries"), (rows, "lost row", "lost rows"))
        if count
    ]
    return ", ".join(parts) or "nothing"


def _format_key(key: tuple[str, ...]) -> str:
    return key[0] if len(key) == 1 else f"({', '.join(key)})"


def _format_overflow(count: int) -> str:
    return f" and {count - _MAX_SHOWN} more" if count > _MAX_SHOWN else ""


def _serialize_finding(finding: ReconcileFinding) -> dict[str, object]:
    from holdfast.features.incident.reconcile.rules import get_action

    fields: dict[str, object] = {"rule": finding.rule, "action": get_action(finding.rule).value, "key": finding.key}
    if finding.entry is not None:
        return {**fields, "position": finding.entry.position, "entry": dict(finding.entry.values)}
    return {**fields, "transaction": finding.transaction, "change": finding.change}


def _serialize_result(
    result: ReconcileResult, sql_file: Path | None, list_file: Path | None, rolled_back: int
) -> dict[str, object]:
    from holdfast.features.incident.reconcile.matcher import count_by_action
    from holdfast.features.incident.reconcile.operations import MAX_LISTED

    selection = result.selection
    rules = sorted({*result.entry_counts, *result.row_counts})
    return {
        "table": result.table,
        "unresolved": result.unresolved_count,
        "entries": count_by_action(result.entry_counts),
        "rows": count_by_action(result.row_counts),
        "rules": {rule: {"entries": result.entry_counts[rule], "rows": result.row_counts[rule]} for rule in rules},
        "findings": [_serialize_finding(item) for listed in result.findings.values() for item in listed],
        "max_findings_per_rule": MAX_LISTED,
        "duplicate_keys": {"ledger": list(result.duplicate_ledger_keys), "lost": result.duplicate_lost_keys},
        "key_is_unique": result.is_unique,
        "gaps": result.gaps,
        "unreachable": result.unreachable,
        "transactions": [
            {
                "transaction": n,
                "node": w.report.member.node,
                "epoch": w.report.get_timeline(w.transaction),
                "xid": w.transaction.xid,
                "committed_at": w.transaction.committed_at,
                "prepared_gid": w.transaction.prepared_gid,
                "reapply": n in selection.transactions,
                "depends_on": selection.dependencies.get(n, ()),
            }
            for n, w in enumerate(result.transactions)
        ],
        "sql": None if sql_file is None else str(sql_file.absolute()),
        "ends_with_rollback": rolled_back,
        "output": None if list_file is None else str(list_file.absolute()),
    }
