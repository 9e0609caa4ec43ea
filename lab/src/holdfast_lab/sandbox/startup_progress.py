"""Progress of a starting cluster."""

import time
from collections.abc import Hashable, Iterable

from holdfast.core.model.deadline import MAX_TIMEOUT_PERIODS
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.system.cpu_wait import CpuWaitMeter, PidSource

PRIMARY_STATUS_TEXT = "is primary"


def describe_node(report: NodeReport | None) -> str:
    """Describe a node's state, or return an empty string if its agent does not respond."""
    if report is None:
        return ""
    if report.alarm:
        return f"ALARM: {report.alarm}"
    if report.status is ServerStatus.PRIMARY:
        return PRIMARY_STATUS_TEXT
    if report.status is ServerStatus.STANDBY:
        return "is streaming" if report.streaming else "is a standby"
    return {
        ServerStatus.ABSENT: "is creating its data directory",
        ServerStatus.STOPPED: "is about to start",
        ServerStatus.STARTING: "is starting",
        ServerStatus.UNRESPONSIVE: "does not respond",
    }[report.status]


class StallClock:
    """Time for which a starting cluster has made no progress, without the time in which it waited for a CPU."""

    def __init__(self, list_pids: PidSource = tuple) -> None:
        self._meter = CpuWaitMeter(list_pids)
        self._sampled_s = time.monotonic()
        self._seen: set[Hashable] = set()
        self.stalled_s = 0.0

    def advance(self, states: Iterable[Hashable] = ()) -> None:
        """Count the time since the last call. Only a new state is progress, so that a loop of failures is not."""
        now_s = time.monotonic()
        interval_s = now_s - self._sampled_s
        self._sampled_s = now_s
        self.stalled_s += max(interval_s - self._meter.measure_wait_s(interval_s), interval_s / MAX_TIMEOUT_PERIODS)
        new_states = set(states) - self._seen
        if new_states:
            self._seen |= new_states
            self.stalled_s = 0.0
