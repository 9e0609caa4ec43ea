"""``holdfast quarantine``: statements that may have killed a primary, and what a person says of them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.connection import run_with_cluster
from holdfast.cli.output import directory_option, echo, expand_commands, json_option, print_json

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.model.quarantine import QuarantinedQuery


@click.group()
def quarantine() -> None:
    """List, release or ban statements that crashed a server.

    A statement is quarantined if its backend crashed the server or used excessive memory at the time of a crash. The
    proxies admit it on probation, one execution at a time, and refuse it after a second crash. Automatic quarantine
    expires after `quarantine_duration_s`; see also the policy setting `quarantine`.
    """


@quarantine.command("list")
@directory_option
@json_option
def list_suspects(directory: Path, as_json: bool) -> None:
    """Show all suspects, the newest first, and what speaks against them."""
    from holdfast.api.quarantine import read_quarantined_queries

    queries = run_with_cluster(directory, read_quarantined_queries)
    if as_json:
        print_json([asdict(query) for query in queries])
        return
    for query in queries:
        echo("\n".join(_format_query(query)))
    if not queries:
        echo("no statement is suspected of anything")


@quarantine.command("fingerprint")
@click.argument("sql")
@json_option
def show_fingerprint(sql: str, as_json: bool) -> None:
    """Show the fingerprint of a statement: what it has in common with those that differ only in their values.

    Nobody is asked; any text will do, with values or with $1 in their place. The policy's `max_staleness_s_by_query` names it, too.
    """
    from holdfast.sql.fingerprint import fingerprint

    result = fingerprint(sql.encode())
    if as_json:
        print_json({"id": result.id, "statement": result.text})
        return
    echo(f"{result.id}  {result.text}")


@quarantine.command("release")
@click.argument("suspect", metavar="ID")
@directory_option
@json_option
def release(suspect: str, directory: Path, as_json: bool) -> None:
    """Let everybody run it again."""
    _send_decision(directory, suspect, "release", as_json)


@quarantine.command("keep")
@click.argument("suspect", metavar="ID")
@directory_option
@json_option
def keep(suspect: str, directory: Path, as_json: bool) -> None:
    """Refuse the statement until the operator releases it. This ban does not expire."""
    _send_decision(directory, suspect, "keep", as_json)


def _send_decision(directory: Path, query_id: str, decision: str, as_json: bool) -> None:
    from holdfast.api.requests import send_request

    async def given(cluster: ClusterClient) -> str:
        return await send_request(cluster, "/quarantine", {"query": query_id, "decision": decision})

    message = run_with_cluster(directory, given)
    if as_json:
        print_json({"ok": True, "message": message})
    else:
        echo(expand_commands(message))


def _format_query(query: QuarantinedQuery) -> Iterator[str]:
    from holdfast.admission.quarantine import RULES

    since = datetime.fromtimestamp(query.at_ms / 1000).astimezone()
    epochs = ", ".join(map(str, query.epochs))
    yield f"{query.id}  {query.state.value:8}  since {since:%Y-%m-%d %H:%M:%S %Z}  {query.text}"
    yield f"              {query.rule}: {RULES.get(query.rule, 'recorded by another version')}"
    yield f"              epoch {epochs}; running in {query.sessions} sessions, for {query.runtime_ms} ms"
    if query.evidence:
        yield f"              evidence: {query.evidence}"
