"""``holdfast traffic quarantine``."""

from collections.abc import Iterator
from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import cluster_options, echo, json_option, print_json
from holdfast.cli.policy import submit_request

if TYPE_CHECKING:
    from holdfast.core.model.quarantine import QuarantinedQuery


@click.group()
def quarantine() -> None:
    """List, release or ban statements that crashed a server.

    A statement is quarantined if its backend crashed the server or used excessive memory at the time of a crash. The
    proxies admit it on probation, one execution at a time, and refuse it after a second crash or if it exceeds its
    memory limit. One that alone exhausted the memory within seconds is refused at once. Automatic quarantine expires
    after `quarantine_duration_s`; see also the policy setting `quarantine`.
    """


@quarantine.command("list")
@cluster_options
@json_option
def list_queries(as_json: bool) -> None:
    """List quarantined statements and the evidence against them, newest first."""
    from holdfast.api.quarantine import read_quarantined_queries

    queries = run_with_cluster(read_quarantined_queries)
    if as_json:
        print_json([asdict(query) for query in queries])
        return
    for query in queries:
        echo("\n".join(_format_query(query)))
    if not queries:
        echo("no statements are quarantined")


@quarantine.command("fingerprint")
@click.argument("sql")
@json_option
def show_fingerprint(sql: str, as_json: bool) -> None:
    """Print a statement's fingerprint, which is shared by statements that differ only in their constants.

    SQL may contain constants or parameters such as $1. No cluster is contacted. The policy setting
    `max_staleness_s_by_query` also uses fingerprints.
    """
    from holdfast.core.sql.fingerprint import fingerprint

    result = fingerprint(sql.encode())
    if as_json:
        print_json({"id": result.id, "statement": result.text})
        return
    echo(f"{result.id}  {result.text}")


@quarantine.command("release")
@click.argument("query_id", metavar="ID")
@cluster_options
@json_option
def release(query_id: str, as_json: bool) -> None:
    """Release a statement from quarantine."""
    submit_request("/quarantine", {"query": query_id, "decision": "release"}, as_json)


@quarantine.command("keep")
@click.argument("query_id", metavar="ID")
@cluster_options
@json_option
def keep(query_id: str, as_json: bool) -> None:
    """Refuse the statement until the operator releases it. This ban does not expire."""
    submit_request("/quarantine", {"query": query_id, "decision": "keep"}, as_json)


def _format_query(query: QuarantinedQuery) -> Iterator[str]:
    from holdfast.core.quarantine_rules import RULES

    since = datetime.fromtimestamp(query.at_ms / 1000).astimezone()
    epochs = ", ".join(map(str, query.epochs))
    yield f"{query.id}  {query.state.value:8}  since {since:%Y-%m-%d %H:%M:%S %Z}  {query.text}"
    yield f"              {query.rule}: {RULES.get(query.rule, 'recorded by another version')}"
    yield f"              epoch {epochs}; running in {query.sessions} sessions, for {query.runtime_ms} ms"
    for user, database in query.logins:
        yield f"              applies to user {user!r} in database {database!r}"
    if query.evidence:
        yield f"              evidence: {query.evidence}"
