"""Forecast of the consequences of losing each availability zone, for ``holdfast status``."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.ha.durability import compute_num_sync
from holdfast.ha.failover_forecast import ClusterSnapshot, forecast_primary_loss
from holdfast.ha.health_checks import is_receiving
from holdfast.ha.zones import is_confirmed_outside


@dataclass(frozen=True, slots=True)
class ZoneLossForecast:
    """Effect of losing one zone now. A voter without a zone counts as part of every zone."""

    zone: str
    nodes: tuple[str, ...]
    keeps_commits: bool
    """True if every commit that is acknowledged now is also stored outside the zone."""
    keeps_majority: bool
    """True if enough voters would remain for a failover."""
    writes_resume: bool
    """True if writes would continue or resume without the operator."""
    problems: tuple[str, ...]
    """Reasons why the loss is not tolerated; empty if it is."""


def forecast_zone_losses(snapshot: ClusterSnapshot) -> tuple[ZoneLossForecast, ...]:
    """Return a forecast for each zone; none without zones or without a primary."""
    state = snapshot.cluster_state
    zones = {snapshot.policy.get_zone(name) for name in state.voters} - {""}
    return tuple(_forecast_zone_loss(snapshot, zone) for zone in sorted(zones)) if state.leader is not None else ()


def _forecast_zone_loss(snapshot: ClusterSnapshot, zone: str) -> ZoneLossForecast:
    state = snapshot.cluster_state
    policy = snapshot.policy
    lost = tuple(name for name in state.voters if policy.get_zone(name) in (zone, ""))
    survivors = [r for name in state.voters if name not in lost and (r := snapshot.reports.get(name)) is not None]
    voting = sum(r.dcs_connected for r in survivors)
    majority = len(state.voters) // 2 + 1
    problems = []
    if state.committed.leader.node in lost:
        keeps_commits = is_confirmed_outside(policy, state, zone)
        failover = forecast_primary_loss(snapshot, frozenset(lost))
        writes_resume = failover.candidate is not None
        blocker = f"no failover: {failover.reason}"
    else:
        keeps_commits = True
        confirming = sum(is_receiving(r) and r.member in state.committed.quorum.members for r in survivors)
        writes_resume = compute_num_sync(policy, confirming) is not None
        blocker = "writes would wait for a synchronous standby"
    if not keeps_commits:
        problems.append("acknowledged commits could be lost")
    if voting < majority:
        problems.append(f"{voting} of {len(state.voters)} voters would be left, and a failover needs {majority}")
    if not writes_resume and (voting >= majority or state.committed.leader.node not in lost):
        problems.append(blocker)
    if problems and (unknown := [name for name in lost if not policy.get_zone(name)]):
        problems.append(f"counted in every zone: {', '.join(unknown)} (`holdfast config policy set NODE.zone=ZONE`)")
    return ZoneLossForecast(zone, lost, keeps_commits, voting >= majority, writes_resume, tuple(problems))
