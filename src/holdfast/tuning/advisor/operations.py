"""Listing and building of the indexes that the agents have suggested."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.events import read_events
from holdfast.api.requests import record_audit_event
from holdfast.api.worker import Worker, start_worker
from holdfast.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.model.event import Event
from holdfast.tuning.advisor.build_rules import IndexBuildProgress, build_index_name, check_free_space
from holdfast.tuning.advisor.index_builder import IndexBuilder, InvalidIndex
from holdfast.tuning.advisor.proposal import is_covered
from holdfast.tuning.advisor.types import IndexProposal


class SuggestionStatus(StrEnum):
    """Current state of a suggested index on the primary."""

    MISSING = "missing"
    EXISTS = "exists"
    """An index with these leading columns exists."""
    TABLE_DROPPED = "table_dropped"
    UNKNOWN = "unknown"
    """The primary could not be queried."""


@dataclass(frozen=True, slots=True)
class IndexSuggestion:
    """Index suggested for a statement that was stopped repeatedly."""

    id: str
    """Fingerprint of the statement."""
    statement: str
    user: str
    cancel_count: int
    at_ms: float
    index: IndexProposal
    status: SuggestionStatus = SuggestionStatus.UNKNOWN


@dataclass(frozen=True, slots=True)
class IndexReport:
    """Suggestions, newest first, and the invalid indexes left by failed builds, by database."""

    suggestions: tuple[IndexSuggestion, ...]
    invalid_indexes: Mapping[str, tuple[InvalidIndex, ...]] = field(default_factory=dict)


async def list_suggestions(cluster: ClusterClient) -> list[IndexSuggestion]:
    """Return the newest suggestion in the event log for each statement, without its status."""
    events, _ = await read_events(cluster)
    newest = {suggestion.id: suggestion for suggestion in map(_parse_suggestion, events) if suggestion is not None}
    return sorted(newest.values(), key=lambda suggestion: -suggestion.at_ms)


async def read_indexes(cluster: ClusterClient) -> IndexReport:
    """Return the suggestions in the event log with their current status. Raises `DcsUnavailableError`."""
    suggestions = await list_suggestions(cluster)
    try:
        async with start_worker(cluster, await find_primary(cluster), read_only=True) as worker:
            invalid_indexes = await _find_invalid_indexes(worker)
            checked = [replace(item, status=await check_status(worker, item.index)) for item in suggestions]
    except ConfigurationError:
        raise
    except HoldfastError:
        return IndexReport(tuple(suggestions))
    return IndexReport(tuple(checked), invalid_indexes)


async def build_index(
    cluster: ClusterClient, key: str, on_progress: Callable[[IndexBuildProgress], None]
) -> tuple[str, int]:
    """Build the index suggested for the statement fingerprint ``key``. Return its name and the duration in ms.

    Raises `ConfigurationError` if there is no suggestion and `HoldfastError` if the build fails.
    """
    events, _ = await read_events(cluster)
    suggestion = next((s for s in map(_parse_suggestion, reversed(events)) if s is not None and s.id == key), None)
    if suggestion is None:
        raise ConfigurationError(f"no index is suggested for statement {key}. See `holdfast index list`")
    proposal, name, primary = suggestion.index, build_index_name(suggestion.index), await find_primary(cluster)
    started_s = time.monotonic()
    try:
        async with start_worker(cluster, primary) as worker:
            builder = await worker.open(IndexBuilder, proposal.database)
            await _prepare_build(cluster, primary, builder, proposal)
            await builder.build(proposal, name, on_progress)
    except (PostgresError, AgentUnavailableError) as error:
        await record_audit_event(cluster, "index.failed", index=proposal.display_name, reason=str(error))
        raise HoldfastError(
            f"could not build the index on {proposal.display_name}: {error}. "
            "Check `holdfast index list` for an invalid index"
        ) from error
    duration_ms = round(1000 * (time.monotonic() - started_s))
    await record_audit_event(
        cluster,
        "index.built",
        name=name,
        index=proposal.display_name,
        database=proposal.database,
        duration_ms=duration_ms,
    )
    return name, duration_ms


async def drop_invalid_indexes(cluster: ClusterClient) -> list[str]:
    """Drop the invalid indexes left by failed builds and return their names. Raises `HoldfastError`."""
    primary, dropped = await find_primary(cluster), []
    try:
        async with start_worker(cluster, primary) as worker:
            for database, invalid_indexes in (await _find_invalid_indexes(worker)).items():
                builder = await worker.open(IndexBuilder, database)
                for invalid_index in invalid_indexes:
                    await builder.drop_invalid(invalid_index)
                    dropped.append(f"{database}.{invalid_index}")
    except PostgresError as error:
        raise HoldfastError(f"could not drop all invalid indexes: {error}. Try again later") from error
    return dropped


def _parse_suggestion(event: Event) -> IndexSuggestion | None:
    if event.kind != "index.suggested":
        return None
    detail = event.detail
    index = IndexProposal.from_detail(detail.get("proposal"))
    cancel_count = detail.get("stopped")
    return IndexSuggestion(
        str(detail.get("statement_id")),
        str(detail.get("statement")),
        str(detail.get("user")),
        cancel_count if isinstance(cancel_count, int) else 0,
        event.time_ms,
        index,
    )


async def _prepare_build(cluster: ClusterClient, primary: str, builder: IndexBuilder, proposal: IndexProposal) -> None:
    """Check the build's preconditions and drop any invalid index left by an earlier attempt."""
    table = await builder.describe_table(proposal.schema, proposal.table)
    if table is None:
        raise HoldfastError(f"table {proposal.schema}.{proposal.table} no longer exists in {proposal.database}")
    if is_covered(table, proposal.columns):
        raise HoldfastError(f"an index that begins with {', '.join(proposal.columns)} already exists")
    shortfall = check_free_space(proposal.size_bytes, await cluster.fetch_required_reports(*cluster.nodes), primary)
    if shortfall is not None:
        raise HoldfastError(f"not enough disk space for the index: {shortfall}. Free some space and retry")
    for invalid_index in await builder.list_invalid_indexes():
        if (invalid_index.schema, invalid_index.name) == (proposal.schema, build_index_name(proposal)):
            await builder.drop_invalid(invalid_index)


async def check_status(worker: Worker, proposal: IndexProposal) -> SuggestionStatus:
    try:
        builder = await worker.open(IndexBuilder, proposal.database)
        table = await builder.describe_table(proposal.schema, proposal.table)
    except PostgresError:
        return SuggestionStatus.UNKNOWN
    if table is None:
        return SuggestionStatus.TABLE_DROPPED
    return SuggestionStatus.EXISTS if is_covered(table, proposal.columns) else SuggestionStatus.MISSING


async def _find_invalid_indexes(worker: Worker) -> dict[str, tuple[InvalidIndex, ...]]:
    by_database = {}
    for database in await (await worker.open(IndexBuilder, "postgres")).list_databases():
        builder = await worker.open(IndexBuilder, database)
        by_database[database] = tuple(await builder.list_invalid_indexes())
    return {database: invalid_indexes for database, invalid_indexes in by_database.items() if invalid_indexes}


async def find_primary(cluster: ClusterClient) -> str:
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        raise HoldfastError("no primary is available. See `holdfast status`")
    return cluster_state.leader.node
