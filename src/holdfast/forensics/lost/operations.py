"""Retrieval of lost transaction reports from the agents, and of salvaged rows from local files."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.forensics.lost import loss_proof
from holdfast.forensics.lost.attribution import Attribution, attribute_transactions
from holdfast.model.errors import ConfigurationError, DcsUnavailableError, HostEnvironmentError
from holdfast.model.lost_transactions import RECOVERY_SCRIPT, LostTransactionReport
from holdfast.model.quoting import format_name

_RELFILENODE_KEY = re.compile(r"\d+/\d+/\d+")
_DATABASES_SQL = "SELECT oid, datname FROM pg_database WHERE datallowconn"
_RELATION_NAMES_SQL = """
SELECT k.key, current_database(), n.nspname, c.relname
  FROM unnest(%s::text[]) AS k (key)
  JOIN pg_class c ON c.oid = pg_filenode_relation(split_part(k.key, '/', 1)::oid, split_part(k.key, '/', 3)::oid)
  JOIN pg_namespace n ON n.oid = c.relnamespace
"""


async def read_lost_reports(cluster: ClusterClient) -> tuple[list[LostTransactionReport], list[str]]:
    """Return all reports, oldest epoch first, and the names of the unreachable agents."""
    reports: list[LostTransactionReport] = []
    unreachable: list[str] = []
    for name in cluster.nodes:
        try:
            reports += await cluster.agent_client(name).fetch_lost_reports()
        except AgentUnavailableError:
            unreachable.append(name)
    return sorted(await _resolve_relation_names(cluster, reports), key=lambda a: (a.epoch, a.member.node)), unreachable


def drop_duplicate_reports(reports: list[LostTransactionReport]) -> list[LostTransactionReport]:
    duplicates = loss_proof.find_duplicate_reports(reports)
    return [report for i, report in enumerate(reports) if i not in duplicates]


async def read_loss_assessment(
    cluster: ClusterClient, reports: list[LostTransactionReport], unreachable: list[str]
) -> tuple[loss_proof.LossAssessment, list[LostTransactionReport]]:
    """Return the loss assessment and the reports whose commits required a quorum."""
    try:
        cluster_state, events = await cluster.read_cluster_state(), await cluster.events()
    except DcsUnavailableError:
        return loss_proof.assess_losses((), reports, unreachable, None), []
    quorums = loss_proof.get_quorums_by_epoch(events)
    synchronous = [a for a in reports if loss_proof.was_synchronous(a, quorums)]
    return loss_proof.assess_losses(
        events, reports, unreachable, None if cluster_state is None else cluster_state.epoch
    ), synchronous


async def read_attribution(cluster: ClusterClient) -> Attribution:
    """Return the interrupted transactions in the event log, or none if the DCS is unavailable."""
    try:
        return attribute_transactions(await cluster.events())
    except DcsUnavailableError:
        return Attribution()


@dataclass(frozen=True, slots=True)
class SalvagedRow:
    """Row changed by a lost transaction. ``table`` is fully qualified; values are in PostgreSQL's text format."""

    table: str
    xid: int
    committed_at: str
    prepared_gid: str | None
    change: str
    partition: str | None
    before: dict[str, str | None] | None
    after: dict[str, str | None] | None


def read_salvaged_rows(report: LostTransactionReport, table: str | None = None) -> Iterator[SalvagedRow]:
    """Yield the salvaged rows by table, in commit order. Must run on the host of the report's node.

    Raises `HostEnvironmentError` if a file is unreadable and `ConfigurationError` for an unknown table.
    """
    files = {} if report.salvage is None else report.salvage.files
    if table is not None and table not in files:
        raise ConfigurationError(f"no salvaged rows for table {table}; available: {', '.join(files) or 'none'}")
    for name, file in files.items():
        if table in (None, name):
            for line in _read_lines(report, file):
                yield SalvagedRow(table=name, **json.loads(line))


def read_script(report: LostTransactionReport) -> str:
    """Return the recovery script of a report. Raises `HostEnvironmentError`."""
    return "".join(read_script_lines(report))


def read_script_lines(report: LostTransactionReport) -> Iterator[str]:
    """Yield the lines of the recovery script, with line endings. Raises `HostEnvironmentError`."""
    return _read_lines(report, RECOVERY_SCRIPT)


def _read_lines(report: LostTransactionReport, file: str) -> Iterator[str]:
    path = Path(report.evidence_dir) / file
    try:
        # A carriage return may be part of a value.
        with path.open(encoding="utf-8", errors="surrogateescape", newline="\n") as lines:
            yield from lines
    except OSError as error:
        raise HostEnvironmentError(
            f"could not read {path}: {error.strerror}. Run the command on the host of {report.member.node} as the "
            "agent's user"
        ) from error


async def _resolve_relation_names(
    cluster: ClusterClient, reports: list[LostTransactionReport]
) -> list[LostTransactionReport]:
    numbers = {key for a in reports for t in a.transactions for key in t.relations if _RELFILENODE_KEY.fullmatch(key)}
    names = await _query_relation_names(cluster, numbers) if numbers else {}

    def named(report: LostTransactionReport) -> LostTransactionReport:
        transactions = tuple(
            replace(t, relations={names.get(key, key): tuples for key, tuples in t.relations.items()})
            for t in report.transactions
        )
        return replace(report, transactions=transactions)

    return [named(a) for a in reports]


async def _query_relation_names(cluster: ClusterClient, keys: Iterable[str]) -> dict[str, str]:
    """Look up relation names on the primary. Dropped relations are omitted, as are all if there is no primary."""
    import psycopg

    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        return {}
    names: dict[str, str] = {}
    leader = cluster_state.leader.node
    try:
        databases = await _run_query(cluster.superuser_dsn(leader, "postgres"), _DATABASES_SQL)
        for oid, name in databases:
            database_keys = [key for key in keys if key.split("/")[1] == str(oid)]
            if database_keys:
                rows = await _run_query(cluster.superuser_dsn(leader, name), _RELATION_NAMES_SQL, database_keys)
                names |= {key: format_name(*parts) for key, *parts in rows}
    except psycopg.Error:
        return names
    return names


async def _run_query(dsn: str, query: str, *values: object) -> list[tuple[Any, ...]]:
    from holdfast.postgres.session import connect

    async with await connect(dsn) as connection:
        return await (await connection.execute(query.encode(), values or None)).fetchall()
