"""The indexes that the agents have suggested, and their current state."""

from dataclasses import dataclass, replace
from enum import StrEnum

from holdfast.api.client import ClusterClient
from holdfast.api.events import read_events
from holdfast.api.worker import Worker, start_worker
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.event import Event
from holdfast.features.monitoring.advisor.fact_reader import FactReader
from holdfast.features.monitoring.advisor.proposal import is_covered
from holdfast.features.monitoring.advisor.types import IndexProposal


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
    """Index suggested for a statement that was stopped repeatedly or, if ``cancel_count`` is 0, caused load."""

    id: str
    """Fingerprint of the statement."""
    statement: str
    user: str
    cancel_count: int
    at_ms: float
    index: IndexProposal
    status: SuggestionStatus = SuggestionStatus.UNKNOWN


async def list_suggestions(cluster: ClusterClient) -> list[IndexSuggestion]:
    """Return the newest suggestion in the event log for each statement, without its status."""
    events, _ = await read_events(cluster)
    newest = {suggestion.id: suggestion for suggestion in map(_parse_suggestion, events) if suggestion is not None}
    return sorted(newest.values(), key=lambda suggestion: -suggestion.at_ms)


async def read_indexes(cluster: ClusterClient) -> list[IndexSuggestion]:
    """Return the suggestions in the event log with their current status. Raises `DcsUnavailableError`."""
    suggestions = await list_suggestions(cluster)
    try:
        async with start_worker(cluster, await find_primary(cluster), read_only=True) as worker:
            return [replace(item, status=await check_status(worker, item.index)) for item in suggestions]
    except ConfigurationError:
        raise
    except HoldfastError:
        return suggestions


async def find_missing_index(cluster: ClusterClient, key: str) -> IndexProposal:
    """Return the index suggested for the statement fingerprint ``key``.

    Raises `ConfigurationError` if there is no suggestion, and `HoldfastError` unless the index is known to be missing.
    """
    suggestions = {suggestion.id: suggestion for suggestion in await read_indexes(cluster)}
    if key not in suggestions:
        raise ConfigurationError(f"no index is suggested for statement {key}. See `holdfast check index list`")
    suggestion = suggestions[key]
    if suggestion.status is SuggestionStatus.MISSING:
        return suggestion.index
    reasons = {
        SuggestionStatus.EXISTS: "an index that begins with these columns already exists",
        SuggestionStatus.TABLE_DROPPED: "the table no longer exists",
        SuggestionStatus.UNKNOWN: "its database could not be queried on the primary. See `holdfast status`",
    }
    raise HoldfastError(f"cannot write a migration for {suggestion.index.display_name}: {reasons[suggestion.status]}")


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


async def check_status(worker: Worker, proposal: IndexProposal) -> SuggestionStatus:
    try:
        reader = await worker.open(FactReader, proposal.database)
        table = await reader.describe_table(proposal.schema, proposal.table)
    except PostgresError:
        return SuggestionStatus.UNKNOWN
    if table is None:
        return SuggestionStatus.TABLE_DROPPED
    return SuggestionStatus.EXISTS if is_covered(table, proposal.columns) else SuggestionStatus.MISSING


async def find_primary(cluster: ClusterClient) -> str:
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        raise HoldfastError("no primary is available. See `holdfast status`")
    return cluster_state.leader.node
