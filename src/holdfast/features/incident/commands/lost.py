"""``holdfast incident lost``."""

import json
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, fields
from datetime import UTC, datetime
from pathlib import Path
from types import GeneratorType
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, json_option
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.quoting import escape_for_terminal
from holdfast.features.incident.commands.reconcile import (
    accept_references_option,
    accept_unverified_option,
    exclude_option,
    identity_option,
    include_option,
    reconcile,
)

if TYPE_CHECKING:
    from holdfast.accounting.attribution import Attribution
    from holdfast.accounting.loss_proof import LossAssessment
    from holdfast.api.client import ClusterClient
    from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport
    from holdfast.features.incident.lost.operations import SalvagedRow
    from holdfast.features.incident.lost.salvage.selection import Selection

_MAX_VALUE_LENGTH = 60
"""Values are truncated to this length in text output only."""

_MAX_CLIENTS_SHOWN = 50

node_option = click.option("--node", help="Only the divergent WAL of this node.")
epoch_option = click.option("--epoch", type=int, help="Only the WAL that this epoch superseded.")


@click.group()
def lost() -> None:
    """Inspect and recover transactions that a former primary committed but did not replicate."""


lost.add_command(reconcile)


@lost.command("show")
@cluster_options
@json_option
@click.pass_context
def show(ctx: click.Context, as_json: bool) -> None:
    """List the transactions found after the divergence point when a former primary rejoined.

    The output states that no acknowledged commit was lost only if the WAL and the event log prove it; otherwise it
    lists what is unknown. It also names the clients whose transactions were interrupted, as seen by the proxies. Exit
    with status 1 unless it is proved that no acknowledged commit was lost, which requires every node to respond.
    """
    from holdfast.accounting.loss_proof import remove_duplicates
    from holdfast.accounting.lost_reports import read_lost_reports
    from holdfast.features.incident.lost.operations import read_attribution, read_loss_assessment

    async def work(
        cluster: ClusterClient,
    ) -> tuple[list[LostTransactionReport], list[str], LossAssessment, list[LostTransactionReport], Attribution]:
        reports, unreachable = await read_lost_reports(cluster)
        reports = remove_duplicates(reports)
        return (
            reports,
            unreachable,
            *await read_loss_assessment(cluster, reports, unreachable),
            await read_attribution(cluster),
        )

    reports, unreachable, loss_assessment, synchronous, attribution = run_with_cluster(work)
    if as_json:
        listed = (_serialize_report(a, quorum_required=a in synchronous) for a in reports)
        proved = asdict(loss_assessment)
        _stream_json({"reports": listed, "unreachable": unreachable, **proved, "interrupted": asdict(attribution)})
    else:
        _print_reports(reports, unreachable, loss_assessment, synchronous)
        _print_attribution(attribution)
    ctx.exit(0 if loss_assessment.nothing_lost else EXIT_FAILED)


@lost.command("rows")
@click.option("--table", metavar="DATABASE.SCHEMA.TABLE", help="Only the rows of this table.")
@node_option
@epoch_option
@identity_option
@cluster_options
@json_option
def rows(table: str | None, node: str | None, epoch: int | None, identity: Path | None, as_json: bool) -> None:
    """Show the rows that lost transactions inserted, updated or deleted, with their old and new values.

    The rows were extracted before the former primary rejoined. They are downloaded from its agent, which stores them
    in the evidence directory that `holdfast incident lost show` prints: `rows/` has one JSON Lines file per table.
    """
    reports, notes = _select_reports_with_rows(node, epoch)
    run_with_cluster(lambda cluster: print_rows(cluster, reports, notes, table, identity, as_json=as_json))


@lost.command("sql")
@include_option
@click.option(
    "--include-response",
    multiple=True,
    type=click.Choice([response.value for response in ClientResponse]),
    metavar="RESPONSE",
    help="Also restore the transactions whose clients had this response, as named in the script's summary.",
)
@exclude_option
@accept_references_option
@accept_unverified_option
@click.option("--dbname", help="Only the transactions of this database.")
@click.option("--dry-run", is_flag=True, help="Print a script that shows the same summary, but commits nothing.")
@node_option
@epoch_option
@identity_option
@cluster_options
@json_option
def script(
    *,
    include: tuple[int, ...],
    include_response: tuple[str, ...],
    exclude: tuple[int, ...],
    accept_changed_references: bool,
    accept_unverified: tuple[int, ...],
    dbname: str | None,
    dry_run: bool,
    node: str | None,
    epoch: int | None,
    identity: Path | None,
    as_json: bool,
) -> None:
    """Print a psql script that restores lost transactions. Review it, and run it as the tables' owner.

    By default, it restores those that a client may have seen succeed, and lists the others. Each is restored as a
    whole or not at all, and only once. psql exits with status 3 if anything needs a decision.
    """
    from holdfast.features.incident.lost.operations import read_loss_assessment
    from holdfast.features.incident.lost.salvage.selection import Selection

    selection = Selection(
        included=frozenset(include),
        excluded=frozenset(exclude),
        responses=frozenset(map(ClientResponse, include_response)),
        database=dbname,
        accepted=frozenset(accept_unverified),
        accepts_changed_references=accept_changed_references,
    )
    reports, notes = _select_reports_with_rows(node, epoch)
    _, synchronous = run_with_cluster(lambda cluster: read_loss_assessment(cluster, reports, []))
    warnings = selection.list_warnings(synchronous)
    run_with_cluster(
        lambda cluster: print_script(
            cluster, reports, notes, identity, selection, as_json=as_json, warnings=warnings, is_dry_run=dry_run
        )
    )


async def print_rows(
    cluster: ClusterClient,
    reports: list[LostTransactionReport],
    notes: list[str],
    table: str | None,
    identity: Path | None,
    *,
    as_json: bool,
) -> None:
    """Download the salvaged rows and print them one at a time. Raises the errors of `SalvageCopy`."""
    from holdfast.features.incident.lost.operations import SalvageCopy, SalvagedRow

    selected = [a for a in reports if a.salvage is not None and table in a.salvage.files] or reports
    with SalvageCopy(cluster, identity) as copy:
        for report in selected:
            await copy.download_rows(report, table)
        salvaged = (row for report in selected for row in copy.read_rows(report, table))
        if as_json:
            names = [field.name for field in fields(SalvagedRow)]
            serialized = ({name: getattr(row, name) for name in names} for row in salvaged)
            _stream_json({**_summarize(reports, notes), "rows": serialized})
            return
        _stream(escape_for_terminal(_format_row(row)) + "\n" for row in salvaged)
    for note in notes:
        echo(f"incomplete: {note}", err=True)


async def print_script(
    cluster: ClusterClient,
    reports: list[LostTransactionReport],
    notes: list[str],
    identity: Path | None,
    selection: Selection,
    *,
    as_json: bool,
    warnings: Sequence[str] = (),
    is_dry_run: bool = False,
) -> None:
    """Download the salvaged rows and print the recovery script in pieces. Raises the errors of `SalvageCopy`."""
    from holdfast.features.incident.lost.operations import SalvageCopy

    with SalvageCopy(cluster, identity) as copy:
        lines = (await copy.download_script(reports, selection)).generate(
            notes, warnings=warnings, is_dry_run=is_dry_run
        )
        if as_json:
            _stream([json.dumps(_summarize(reports, notes)).removesuffix("}"), ', "sql": "'])
            _stream(json.dumps(line)[1:-1] for line in lines)
            _stream(['"}\n'])
            return
        _stream(lines)
    for warning in warnings:
        echo(warning, err=True)
    for note in notes:
        echo(f"incomplete: {note}", err=True)


def _summarize(reports: list[LostTransactionReport], notes: list[str]) -> dict[str, object]:
    return {"node": reports[0].member.node, "epoch": reports[0].epoch, "is_complete": not notes, "notes": notes}


def _stream(pieces: Iterable[str]) -> None:
    for piece in pieces:
        sys.stdout.buffer.write(piece.encode(errors="surrogateescape"))
    sys.stdout.buffer.flush()


def _stream_json(value: Mapping[str, object]) -> None:
    """Print a JSON object. A generator of objects in it becomes an array, which is never held in memory."""
    _stream(_encode_object(value))
    _stream(["\n"])


def _encode_object(value: Mapping[str, object]) -> Iterator[str]:
    arrays = {name: items for name, items in value.items() if isinstance(items, GeneratorType)}
    yield json.dumps({name: item for name, item in value.items() if name not in arrays}).removesuffix("}")
    for name, items in arrays.items():
        yield f", {json.dumps(name)}: ["
        for number, item in enumerate(items):
            yield ",\n" if number else "\n"
            yield from _encode_object(item)
        yield "]"
    yield "}"


def _select_reports_with_rows(node: str | None, epoch: int | None) -> tuple[list[LostTransactionReport], list[str]]:
    """Return the matching reports with salvaged rows, without duplicates, and the notes on missing rows.

    Raises `ConfigurationError` if there are none, or if they have different divergence points.
    """
    from holdfast.accounting.loss_proof import list_omissions
    from holdfast.accounting.lost_reports import drop_duplicate_reports, read_lost_reports

    reports, unreachable = run_with_cluster(read_lost_reports)
    with_rows = [a for a in reports if a.salvage is not None]
    matching = drop_duplicate_reports(
        [a for a in with_rows if node in (None, a.member.node) and epoch in (None, a.epoch)]
    )
    if len({a.divergence_lsn for a in matching}) == 1:
        if node is not None and sum(a.divergence_lsn == matching[0].divergence_lsn for a in with_rows) > 1:
            echo("other nodes list transactions of the same failover: omit --node to get each of them once", err=True)
        return matching, list_omissions(matching, reports, unreachable)
    choices = ", ".join(f"--node {a.member.node} --epoch {a.epoch}" for a in with_rows) or "none"
    unknown = f" ({', '.join(unreachable)} did not respond)" if unreachable else ""
    problem = "more than one report" if matching else "no report"
    raise ConfigurationError(f"{problem} with salvaged rows matches; available: {choices}{unknown}")


def _print_reports(
    reports: list[LostTransactionReport],
    unreachable: list[str],
    loss_assessment: LossAssessment,
    synchronous: list[LostTransactionReport],
) -> None:
    from holdfast.accounting.loss_proof import NOT_CHECKED, describe_lost_commits

    for report in reports:
        internal_count = len(report.transactions) - len(report.client_transactions)
        echo(
            f"{report.member.node}, replaced by epoch {report.epoch}: {report.lost_bytes:,} bytes of WAL after "
            f"{report.divergence_lsn}, {len(report.client_transactions)} client transactions "
            f"({internal_count} internal)"
        )
        spans_epochs = len(report.split_by_timeline()) > 1
        for transaction in report.client_transactions:
            echo(f"  {_format_transaction(transaction)}{f'  epoch {transaction.timeline}' if spans_epochs else ''}")
        if report.duplicate_count:
            echo(f"  and {report.duplicate_count} client transactions that are listed for another node")
        if report in synchronous and report.possibly_acknowledged:
            echo("  the quorum never confirmed them, so a session that waited for it received no acknowledgement")
        if report.read_error:
            echo(f"  the list is incomplete: {report.read_error}")
        for text in report.omitted:
            echo(f"  not copied: {text}")
        _print_salvage_summary(report)
        echo(f"  evidence: {report.evidence_dir}")
    if not reports:
        echo("no divergent WAL has been listed")
    if unreachable:
        echo(f"no response from {', '.join(unreachable)}: their lost transactions are not listed", err=True)
    if loss_assessment.responses:
        echo(describe_lost_commits(loss_assessment.responses))
    if loss_assessment.nothing_lost:
        echo("No acknowledged commit was lost: proved from the event log and any divergent WAL.")
        echo(f"Not checked: {NOT_CHECKED}.")
    for doubt in loss_assessment.doubts:
        echo(f"It is unknown whether acknowledged commits were lost: {doubt}.")


def _print_attribution(attribution: Attribution) -> None:
    if attribution.transactions:
        echo("Clients whose transactions were interrupted:")
        print_clients(attribution)


def print_clients(attribution: Attribution) -> None:
    """Print one line per client, oldest first."""
    clients = attribution.transactions
    if len(clients) > _MAX_CLIENTS_SHOWN:
        echo(f"  {len(clients) - _MAX_CLIENTS_SHOWN:,} earlier clients omitted; use --json to list them")
    for client in clients[-_MAX_CLIENTS_SHOWN:]:
        at = datetime.fromtimestamp(client.at_ms / 1000, UTC)
        where = f"on {client.node} in epoch {client.epoch}"
        echo(f"  {at:%Y-%m-%d %H:%M:%S} UTC  {client.outcome.value:7}  {client.client.description}, {where}")
    if attribution.omitted_count:
        echo(f"  and {attribution.omitted_count:,} more that the proxies did not identify")


def _print_salvage_summary(report: LostTransactionReport) -> None:
    salvage = report.salvage
    if salvage is None or not report.client_transactions:
        return
    tables = f" in {len(salvage.files)} tables" if salvage.files else ""
    echo(f"  rows: {salvage.rows} changes{tables} extracted in {salvage.duration_ms / 1000:.1f} s")
    if salvage.encrypted_to:
        echo(f"  encrypted to {', '.join(salvage.encrypted_to)}")
    for note in salvage.notes:
        echo(f"  incomplete: {note}")


def _format_transaction(transaction: LostTransaction) -> str:
    changes_text = ", ".join(
        f"{name}: " + " ".join(f"{count} {kind}" for kind, count in _count_tuples(tuples).items())
        for name, tuples in transaction.relations.items()
    )
    state = "committed" if transaction.prepared_gid is None else f"prepared as {transaction.prepared_gid!r}"
    if transaction.in_doubt_gid is not None:
        state = f"prepared earlier as {transaction.in_doubt_gid!r}, committed"
    more = ", and possibly more in earlier WAL" if transaction.is_partial else ""
    client_text = f"  client {transaction.client.description}" if transaction.client is not None else ""
    tokens = "".join(f"  token {token}" for token in transaction.tokens)
    details = f"{changes_text}{more}{client_text}{tokens}  ({transaction.client_response.description})"
    return f"xid {transaction.xid}  {state} {transaction.committed_at}  {details}"


def _format_row(row: SalvagedRow) -> str:
    before, after = (None if image is None else _format_values(image) for image in (row.before, row.after))
    images = " -> ".join(image for image in (before, after) if image is not None)
    return f"{row.table}  xid {row.xid}  {row.change}  {images or 'values unavailable'}"


def _format_values(image: dict[str, str | None]) -> str:
    return "(" + ", ".join(f"{name} {_format_value(value)}" for name, value in image.items()) + ")"


def _format_value(value: str | None) -> str:
    if value is None:
        return "NULL"
    if len(value) <= _MAX_VALUE_LENGTH:
        return repr(value)
    return f"{value[:_MAX_VALUE_LENGTH]!r}… ({len(value):,} characters)"


def _count_tuples(tuples: object) -> dict[str, int]:
    return {kind: n for kind in ("inserted", "updated", "deleted") if (n := getattr(tuples, kind))}


def _serialize_report(report: LostTransactionReport, *, quorum_required: bool) -> dict[str, object]:
    from holdfast.accounting.loss_proof import is_proved_unacknowledged

    return {
        "node": report.member.node,
        "incarnation": report.member.incarnation,
        "epoch": report.epoch,
        "timeline": report.timeline,
        "divergence_lsn": str(report.divergence_lsn),
        "end_lsn": str(report.end_lsn),
        "lost_bytes": report.lost_bytes,
        "evidence_dir": report.evidence_dir,
        "omitted": list(report.omitted),
        "duplicate_count": report.duplicate_count,
        "read_error": report.read_error,
        "proved_unacknowledged": is_proved_unacknowledged(report),
        "quorum_required": quorum_required,
        "rows": None if report.salvage is None else asdict(report.salvage),
        "transactions": (
            {
                "xid": t.xid,
                "epoch": report.get_timeline(t),
                "lsn": str(t.lsn),
                "committed_at": t.committed_at,
                "subxids": list(t.subxids),
                "prepared_gid": t.prepared_gid,
                "in_doubt_gid": t.in_doubt_gid,
                "is_partial": t.is_partial,
                "client": None if t.client is None else asdict(t.client),
                "client_response": t.client_response,
                "tokens": list(t.tokens),
                "relations": {name: _count_tuples(tuples) for name, tuples in t.relations.items()},
            }
            for t in report.client_transactions
        ),
    }
