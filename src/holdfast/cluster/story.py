"""The story with which ``holdfast status`` and the console begin."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from holdfast.accounting.loss_proof import assess_losses, get_quorums_by_epoch
from holdfast.cluster.failover_history import FailoverHistory, split_by_failover
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding
from holdfast.core.model.formatting import format_utc, pluralize
from holdfast.core.model.health_report import Story
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.ha.causes import HOST_UNREACHABLE

if TYPE_CHECKING:
    from holdfast.cluster.status import ClusterStatus

RECENT_MS: Final = 3_600_000
"""Time for which a failover is told although the former primary has returned."""
_FAILURE_STATES: Final = ("dead", "unreachable", "hung", "storage stalled", "disk full")

LostReports = tuple[Sequence[LostTransactionReport], Sequence[str]]
"""The agents' reports on lost transactions, and the nodes whose reports are missing."""


@dataclass(frozen=True, slots=True)
class PrimaryChange:
    """The failover or switchover that led to the present primary, with the epochs that it opened."""

    history: FailoverHistory
    epochs: tuple[int, ...]
    health_state: str
    """The assessment of the former primary that led to the election; empty if none was recorded."""
    detected_ms: float
    """Unix time."""


def find_change(status: ClusterStatus, events: Sequence[Event], now_ms: float) -> PrimaryChange | None:
    """Return the last change of the primary if the former one is missing, or if it is a recent failover."""
    for history, own_events in split_by_failover(events)[-1:]:
        is_missing = history.rejoined_ms is None and any(
            node.name == history.old_primary and node.name != status.primary and not node.streaming
            for node in status.nodes
        )
        is_recent = not history.switchover and now_ms - history.began_at_ms < RECENT_MS
        is_planned = history.switchover and status.healthy
        is_current = history.epoch == status.epoch and not status.primary_lost
        if (
            is_current
            and status.primary not in status.unreachable_hosts
            and (is_missing or is_recent)
            and not is_planned
        ):
            epochs = (*get_quorums_by_epoch(own_events), history.epoch)
            return PrimaryChange(history, epochs, *_find_detection(history, own_events))
    return None


def _find_detection(history: FailoverHistory, events: Sequence[Event]) -> tuple[str, float]:
    """Return the last failure state of the former primary and its start. The history can begin with mere overload."""
    state = ""
    detected_ms = history.began_at_ms + (history.opened_ms or 0)
    for event in takewhile(lambda event: event.kind != "epoch.opened", events):
        new_state = str(event.detail.get("state"))
        if event.kind == "health_status.changed" and new_state in _FAILURE_STATES and new_state != state:
            state = new_state
            detected_ms = event.time_ms
    return state, detected_ms


def tell_story(
    status: ClusterStatus,
    findings: Sequence[Finding],
    change: PrimaryChange | None = None,
    events: Sequence[Event] = (),
    lost_reports: LostReports | None = None,
) -> Story | None:
    """Return the story, or None if there is neither a serious finding nor a ``change``.

    ``findings`` are grouped and sorted. ``events`` is the whole event log; it is empty, and ``lost_reports`` is None,
    if that has not been read.
    """
    causes = [finding for finding in findings if finding.is_serious]
    if not status.running or not (causes or change):
        return None
    failures = [_name_cause(causes[0])] if causes else []
    if len(causes) > 1:
        failures[0] += f" (and {pluralize(len(causes) - 1, 'further problem')})"
    title = failures[0] if failures else ""
    response = _describe_response(status, causes)
    is_electing = status.primary_lost is not None or status.phase in ("electing", "promoting")
    data_loss = "unknown until there is a primary" if is_electing else ""
    if status.primary in status.unreachable_hosts and not is_electing:
        response = response or "none yet: the voters have not agreed that the primary has failed"
        data_loss = "unknown while the primary does not respond"
    elif change is None and status.unreachable_hosts and status.primary and not is_electing and events:
        response = response or f"no recent failover is recorded; the primary is {status.primary}"
    if change is not None:
        history = change.history
        if not history.switchover:
            primary = f"the primary {history.old_primary}" if history.old_primary else "the primary"
            state = f" ({change.health_state})" if change.health_state else ""
            failures.append(f"the failure of {primary}{state} was detected at {_format_time(change.detected_ms)}")
        if history.serving_ms is not None:
            response = "; ".join(filter(None, (_describe_change(history, history.serving_ms), response)))
            data_loss = _describe_loss(change, events, lost_reports)
    next_step = causes[0].remedy if causes else "Read the report with `holdfast incident show`."
    if causes and (causes[0].sql or causes[0].commands):
        next_step = "Follow the hint of the first finding."
    if status.wait_reason is not None:
        next_step = status.wait_reason
    is_following = status.region is not None and status.region.role != "primary"
    data_loss = "" if is_following else data_loss
    return Story(status.epoch, title, "; ".join(failures), response, data_loss, status.tolerates, next_step)


def _format_time(unix_ms: float) -> str:
    return format_utc(round(unix_ms)).partition(".")[0] + " UTC"


def _name_cause(cause: Finding) -> str:
    if cause.code == HOST_UNREACHABLE:
        return f"host {cause.subject} does not respond"
    return f"{cause.subject}: {cause.message}" if cause.subject else cause.message


def _describe_response(status: ClusterStatus, causes: Sequence[Finding]) -> str:
    """Describe what Holdfast is doing now."""
    if status.paused:
        return "no action is taken while the cluster is paused"
    return "; ".join(dict.fromkeys(cause.action for cause in causes if cause.action))


def _describe_change(history: FailoverHistory, serving_ms: int) -> str:
    serving_at = _format_time(history.began_at_ms + serving_ms)
    if history.switchover:
        return f"switched over to {history.new_primary} at {serving_at}"
    verb = "re-elected" if history.new_primary == history.old_primary else "promoted"
    text = f"{verb} {history.new_primary}, which began to accept writes at {serving_at}"
    return text if history.rejoined_ms is None else f"{text}; {history.old_primary} has rejoined"


def _describe_loss(change: PrimaryChange, events: Sequence[Event], lost_reports: LostReports | None) -> str:
    if (region := change.history.former_region) is not None:
        return f"unknown here: run `holdfast incident lost show` in region {region}"
    if lost_reports is None:
        return "unknown: see `holdfast incident show`"
    reports, unread_nodes = lost_reports
    doubts = assess_losses(events, reports, (), change.history.epoch, only_epochs=set(change.epochs)).doubts
    if doubts:
        return f"not ruled out: {doubts[0]}"
    if unread_nodes:
        return f"not ruled out: the reports of {', '.join(unread_nodes)} could not be read"
    return "none: it is proved that no acknowledged commit was lost"
