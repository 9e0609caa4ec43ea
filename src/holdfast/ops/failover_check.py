"""What lies behind a local cluster and what lies before it: the last story, and the forecast."""

from __future__ import annotations

from holdfast.api.client import ClusterClient
from holdfast.api.events import read_events
from holdfast.config.timeouts import Timeouts
from holdfast.ha.failover_forecast import ClusterForecast, ClusterSnapshot, DurationEstimate, build_forecast
from holdfast.incident.failover_history import FailoverHistory, find_last_failover
from holdfast.model.errors import HoldfastError


async def read_forecast(cluster: ClusterClient, drill_estimate: DurationEstimate | None = None) -> ClusterForecast:
    """The forecast as of now; raises StoreUnavailable, HoldfastError if there is no cluster yet.

    How long a takeover takes: as drills under the same settings say, else as the last failover does.
    """
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None:
        raise HoldfastError("the store knows no cluster: see `holdfast status`")
    events, _ = await read_events(cluster)
    history = find_last_failover(events)
    reports = await cluster.fetch_voter_reports()
    return build_forecast(
        ClusterSnapshot(cluster_state, reports, await cluster.read_policy(), drill_estimate or estimate_rto(history))
    )


def estimate_rto(history: FailoverHistory | None) -> DurationEstimate | None:
    """How long a takeover takes, by the last one that was none on purpose; it may have waited for approval before."""
    if history is None or history.switchover or history.serving_ms is None or history.opened_ms is None:
        return None
    unreachable_timeout_ms, last = (
        Timeouts().unreachable_timeout_ms,
        f"by the last failover ({history.old_primary} to {history.new_primary})",
    )
    noticed = (
        f"once it is noticed: at once if its process ends, after {unreachable_timeout_ms} ms if its host falls silent"
    )
    return DurationEstimate(history.serving_ms - history.opened_ms, f"{last}, {noticed}")
