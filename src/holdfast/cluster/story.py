"""The story with which ``holdfast status`` and the console begin.

A `Story` summarizes what has failed, how Holdfast has responded, whether data was lost, which further failures the
cluster tolerates, and what the operator should do next.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from holdfast.accounting.loss_proof import assess_losses, get_quorums_by_epoch
from holdfast.cluster.failover_history import FailoverHistory, split_by_failover
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity, get_group
from holdfast.core.model.formatting import format_utc, pluralize
from holdfast.core.model.health_report import Story
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.ha.causes import HOST_UNREACHABLE

if TYPE_CHECKING:
    from holdfast.cluster.status import ClusterStatus

RECENT_MS: Final = 3_600_000
"""Time for which a failover is told although the former primary has returned."""
_STORAGE_STATES: Final = ("storage stalled", "disk full")
"""The failures that make a server hang or exit in turn."""
_FAILURE_STATES: Final = ("dead", "unreachable", "hung", *_STORAGE_STATES)

LostReports = tuple[Sequence[LostTransactionReport], Sequence[str]]
"""The agents' reports on lost transactions, and the nodes whose reports are missing."""


@dataclass(frozen=True, slots=True)
class PrimaryChange:
    """The last failover or switchover that concerns the operator."""

    history: FailoverHistory
    epochs: tuple[int, ...]
    """The epochs that it opened, and those of all other recent failovers."""
    health_state: str
    """The assessment of the former primary that led to the election; empty if none was recorded."""
    detected_ms: float
    """Unix time."""


def find_change(status: ClusterStatus, events: Sequence[Event], now_ms: float) -> PrimaryChange | None:
    """Return the last change of the primary if the former one is missing, or else the last recent failover."""
    changes = split_by_failover(events)
    if not changes or status.primary_lost or status.primary in status.unreachable_hosts:
        return None
    last, _ = changes[-1]
    if last.epoch != status.epoch:
        return None
    told = [change for change in changes if not change[0].switchover and now_ms - change[0].began_at_ms < RECENT_MS]
    is_missing = last.rejoined_ms is None and any(
        node.name == last.old_primary and node.name != status.primary and not node.streaming for node in status.nodes
    )
    if is_missing and not (last.switchover and status.healthy):
        told.append(changes[-1])
    if not told:
        return None
    epochs = {epoch for history, own_events in told for epoch in (*get_quorums_by_epoch(own_events), history.epoch)}
    history, own_events = told[-1]
    return PrimaryChange(history, tuple(sorted(epochs)), *_find_detection(history, own_events))


def _find_detection(history: FailoverHistory, events: Sequence[Event]) -> tuple[str, float]:
    """Return the failure state that the incident's analysis takes for the cause, and the time of its first vote."""
    votes_by_state = defaultdict[str, list[Event]](list)
    for event in takewhile(lambda event: event.kind != "epoch.opened", events):
        state = str(event.detail.get("state"))
        if event.kind == "health_status.changed" and state in _FAILURE_STATES:
            votes_by_state[state].append(event)
    if not votes_by_state:
        return "", history.began_at_ms + (history.opened_ms or 0)

    def rank(state: str) -> tuple[bool, int]:
        return state in _STORAGE_STATES, len({vote.source for vote in votes_by_state[state]})

    state = max(votes_by_state, key=rank)
    return state, votes_by_state[state][0].time_ms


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
    causes = _order_causes(status, findings)
    if not status.running or not (causes or change):
        return None
    failures = [_name_cause(causes[0])] if causes else []
    if len(causes) > 1:
        failures[0] += f" (and {pluralize(len(causes) - 1, 'further problem')})"
    title = failures[0] if failures else ""
    response = _describe_response(status, causes)
    is_electing = status.primary_lost is not None or status.phase in ("electing", "promoting")
    data_loss = "unknown until there is a primary" if is_electing else ""
    if _is_primary_only_hidden(status) and not is_electing:
        response = response or "none: the voters last found the primary working; check the path from this machine"
    elif status.primary in status.unreachable_hosts and not is_electing:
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
            moved = "" if history.new_primary == status.primary else f"the primary is now {status.primary}"
            response = "; ".join(filter(None, (_describe_change(history, history.serving_ms), moved, response)))
            data_loss = _describe_loss(change, events, lost_reports)
    next_step = causes[0].remedy if causes else "Read the report with `holdfast incident show`."
    if causes and (causes[0].sql or causes[0].commands):
        next_step = f"Follow the hint of the finding {causes[0].code}."
    if status.wait_reason is not None:
        next_step = status.wait_reason
    is_following = status.region is not None and status.region.role != "primary"
    data_loss = "" if is_following else data_loss
    return Story(status.epoch, title, "; ".join(failures), response, data_loss, status.tolerates, next_step)


def _order_causes(status: ClusterStatus, findings: Sequence[Finding]) -> list[Finding]:
    """Return the serious findings. An alarm about the serving primary precedes the loss of another host."""
    causes = [finding for finding in findings if finding.is_serious]
    if not causes or causes[0].code != HOST_UNREACHABLE or status.primary in status.unreachable_hosts:
        return causes
    own = [cause for cause in causes if cause.subject == status.primary and cause.severity is Severity.ALARM]
    urgent = [cause for cause in own if not get_group(cause.code).is_symptom]
    return [*urgent, *(cause for cause in causes if cause not in urgent)]


def _is_primary_only_hidden(status: ClusterStatus) -> bool:
    """Return whether the primary does not respond to this process, although a majority of the voters reaches it."""
    reaching = [voter for voter in status.voters if voter.health_status in ("healthy", "overloaded")]
    return status.primary in status.unreachable_hosts and len(reaching) >= status.votes_needed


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
