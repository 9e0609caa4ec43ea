"""Duration of the phases of a failover, computed from the event log."""

from collections.abc import Sequence

from holdfast.core.model.event import Event
from holdfast.dcs.hlc import sort_causally
from holdfast.ha.actions import WaitCondition

PHASES = ("detect", "elect", "choose", "promote", "barrier", "reroute")
"""Phases in order. Together they span the time from the fault to the first acknowledged write."""

PHASE_END_EVENTS = {
    "detect": "epoch.opened",
    "elect": "election.joined",
    "choose": "candidate.chosen",
    "promote": "primary.promoted",
    "barrier": "epoch.serving",
}
"""Event kind that ends each phase. "reroute" has none: it ends with a client's write."""

PHASE_DESCRIPTIONS = {
    "detect": "until a new epoch was opened",
    "elect": "until enough standbys had stopped streaming from the old primary",
    "choose": "until the standby with the most WAL was chosen",
    "promote": "until that standby had left recovery",
    "barrier": "until the barrier was replicated and the primary accepted writes",
    "reroute": "until the first client write was acknowledged",
}


def compute_phase_durations(
    events: Sequence[Event], *, began_at_ms: float, epoch_before: int, acknowledged_at_ms: Sequence[float] = ()
) -> dict[str, float]:
    """Return the milliseconds spent in each phase by the epochs after ``epoch_before``.

    Phases are contiguous. A phase whose event is missing or out of order (clock skew) gets zero. If an epoch is
    abandoned, the time until the next one counts toward the unfinished phase, and all epochs are summed.
    ``acknowledged_at_ms`` holds the sorted times of acknowledged writes, if known.
    """
    durations = dict.fromkeys(PHASES, 0.0)
    pending = "detect"
    reached_ms = began_at_ms
    is_serving = False
    for end_times in _find_end_times_by_epoch(events, epoch_before):
        for name, at_ms in end_times.items():
            ended = pending if name == "detect" else name
            durations[ended] += max(0.0, at_ms - reached_ms)
            reached_ms = max(reached_ms, at_ms)
            pending = PHASES[PHASES.index(name) + 1]
            is_serving = name == "barrier"
    if is_serving:
        first_ms = next((at_ms for at_ms in acknowledged_at_ms if at_ms >= reached_ms), reached_ms)
        durations["reroute"] = first_ms - reached_ms
    return {name: round(ms, 3) for name, ms in durations.items()}


APPROVAL_DESCRIPTION = "until an operator approved the failover, as the policy requires"
"""Description of the approval wait, which `compute_phase_durations` includes in "detect"."""


def compute_approval_wait_ms(events: Sequence[Event], *, epoch_before: int) -> float:
    """Return the time from the first request for approval until the election, or 0 if none was requested."""
    ended = [e.time_ms for e in events if e.kind == PHASE_END_EVENTS["detect"] and e.epoch > epoch_before]
    requested_at_ms = [
        e.time_ms for e in events if e.kind == "waiting" and e.detail.get("condition") == WaitCondition.APPROVAL
    ]
    until_ms = min(ended, default=None)
    if until_ms is None or not requested_at_ms:
        return 0.0
    return max(0.0, until_ms - min(requested_at_ms))


def find_phase_end_times(events: Sequence[Event], *, epoch_before: int) -> dict[str, float]:
    """Return the Unix time in milliseconds at which each recorded phase ended.

    If there were several epochs, "detect" comes from the first and the other phases from the last.
    """
    by_epoch = _find_end_times_by_epoch(events, epoch_before)
    if not by_epoch:
        return {}
    return by_epoch[-1] | {name: at_ms for name, at_ms in by_epoch[0].items() if name == "detect"}


def _find_end_times_by_epoch(events: Sequence[Event], epoch_before: int) -> list[dict[str, float]]:
    """Return the end times of the phases for each epoch, up to the first that accepted writes."""
    result: list[dict[str, float]] = []
    for epoch in sorted({e.epoch for e in events if e.epoch > epoch_before}):
        epoch_events = sort_causally(e for e in events if e.epoch == epoch)
        by_kind = {name: [e.time_ms for e in epoch_events if e.kind == kind] for name, kind in PHASE_END_EVENTS.items()}
        by_kind["detect"] += [e.time_ms for e in epoch_events if e.kind == "region.promoted"]
        if by_kind["barrier"]:
            by_kind = {n: [ms for ms in times_ms if ms <= by_kind["barrier"][0]] for n, times_ms in by_kind.items()}
        if by_kind["choose"]:
            # A node that joins after the choice, such as the old primary, did not delay it.
            by_kind["elect"] = [ms for ms in by_kind["elect"] if ms <= by_kind["choose"][-1]]
        # "detect" and "barrier" end at their first event, the other phases at their last.
        end_times = {n: t[0] if n in ("detect", "barrier") else t[-1] for n, t in by_kind.items() if t}
        if end_times:
            result.append(end_times)
        if "barrier" in end_times:
            break
    return result
