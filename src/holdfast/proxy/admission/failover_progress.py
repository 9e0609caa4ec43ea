"""The progress of shedding and of the timed ramp, as a proxy that missed the failover finds it in the event log."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from holdfast.core.model.event import Event
from holdfast.core.model.ramp import RampAction


@dataclass(frozen=True, slots=True)
class FailoverProgress:
    """The response to the failover that began ``epoch``. The defaults describe one that has just completed."""

    epoch: int
    age_ms: float = 0
    may_shed: bool = True
    may_ramp: bool = True
    baseline: int = 0
    """The baseline with which an earlier process of this proxy began the ramp."""
    held_after_ms: float | None = None
    """The age at which the operator held the ramp, if it is still held."""


def find_failover_progress(events: Sequence[Event], epoch: int, source: str, now_ms: float) -> FailoverProgress | None:
    """Return the progress since the last failover, or None if ``events`` do not include it.

    ``epoch`` is the last failover that the cluster state shows; it forgets one when the deposed node leads again.
    ``source`` is the proxy's name in events, without a worker's number. ``now_ms`` is Unix time.
    """
    epoch = max([epoch, *(_get_number(event, "failover_epoch") for event in events)])
    responses = [event for event in events if event.detail.get("failover_epoch") == epoch]
    promotions = [event for event in events if event.kind == "epoch.serving" and event.epoch == epoch]
    if not (promotions or responses):
        return None
    began_ms = (promotions or responses)[0].time_ms
    later = [event for event in events if event.epoch >= epoch]
    requests = [event for event in later if event.kind == "ramp.requested"]
    is_ended = any(event.detail.get("action") == RampAction.END for event in requests)
    kinds = {event.kind for event in responses}

    def may_run(name: str) -> bool:
        # A minimum that was first set after the failover applies only to the next one.
        is_set_later = any(_changes_setting(event, f"{name}_min_duration_s") for event in later)
        return not is_ended and f"{name}.ended" not in kinds and (f"{name}.started" in kinds or not is_set_later)

    held_after_ms: float | None = None
    for event in requests:
        if event.detail.get("action") == RampAction.RESUME:
            held_after_ms = None
        elif event.detail.get("action") == RampAction.HOLD and held_after_ms is None:
            held_after_ms = max(0, event.time_ms - began_ms)
    baselines = [_get_number(event, "baseline") for event in responses if event.source.partition("#")[0] == source]
    age_ms = max(0, now_ms - began_ms)
    return FailoverProgress(epoch, age_ms, may_run("shed"), may_run("ramp"), max(baselines, default=0), held_after_ms)


def _changes_setting(event: Event, name: str) -> bool:
    changes = event.detail.get("changes")
    return event.kind == "policy.changed" and isinstance(changes, dict) and name in changes


def _get_number(event: Event, name: str) -> int:
    value = event.detail.get(name)
    return value if isinstance(value, int) else 0
