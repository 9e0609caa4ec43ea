"""The lag and RPO of a standby region, and the findings about a pair of regions (docs/admin/monitoring.md).

The primary measures the lag on its monotonic clock, and the standby region repeats that measurement while WAL arrives.
Wall clocks are compared only without it, to obtain the age of the last replicated commit.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from holdfast.core.model.errors import NotPairedError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lsn import is_on_history
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.durability import is_async
from holdfast.ha.observation import Observation

_MAX_FLUSH_SAMPLES: Final = 1024


class RegionCondition(StrEnum):
    """Codes of the findings about regions. Those of the first two are also goal states."""

    FENCED = "region_fenced"
    DIVERGED = "region_diverged"
    PROMOTION_PENDING = "region_promotion_pending"
    UNPAIRED = "region_unpaired"
    UNREACHABLE = "region_unreachable"
    NOT_STREAMING = "region_not_streaming"
    LAG = "region_lag"
    SLOT_LOST = "region_slot_lost"
    ASYNCHRONOUS = "region_asynchronous"


_C = RegionCondition
_TEXTS: Final = {
    _C.FENCED: (
        "this region is fenced in favor of region {peer}, and runs no server",
        "Direct clients to region {peer}, and run `holdfast region rejoin` here.",
    ),
    _C.DIVERGED: (
        "the WAL of this region has diverged from that of region {peer}",
        "Run `holdfast region rejoin` here. It lists and salvages the divergent transactions, and then discards them.",
    ),
    _C.PROMOTION_PENDING: (
        "this region has stopped for a switchover, but region {peer} is not known to have a primary",
        "Run `holdfast status` in region {peer}, and see `holdfast manual runbooks/disaster-recovery`.",
    ),
    _C.UNPAIRED: (
        "region {peer} no longer names this cluster as its other region",
        "If it was removed on purpose, stop the standby region. Otherwise, run `holdfast region add` again.",
    ),
    _C.UNREACHABLE: (
        "no agent of region {peer} responds",
        "Check its agents, the network path to their api.port, and that both regions share the tokens and the CA.",
    ),
    _C.NOT_STREAMING: (
        "the standby region does not stream from the primary region",
        "Run `holdfast status` in both regions, and check the relay's server log and the primary region's proxies. "
        "If the primary region is lost, follow `holdfast manual runbooks/disaster-recovery`.",
    ),
    _C.LAG: (
        "the lag of the standby region exceeds timeouts.max_region_lag_ms",
        "Check the bandwidth between the regions and the relay's WAL storage, or reduce the write load.",
    ),
    _C.SLOT_LOST: (
        "the slot holdfast__region has exceeded max_slot_wal_keep_size, and no longer retains WAL for region {peer}",
        "Unless that region catches up from the archive, run `holdfast region rejoin` there.",
    ),
    _C.ASYNCHRONOUS: (
        "replication within this region is asynchronous, so a failover here can make region {peer} diverge",
        "Restore a synchronous standby, and use durability=strict.",
    ),
}
_ALARMS: Final = frozenset({_C.FENCED, _C.DIVERGED, _C.PROMOTION_PENDING, _C.UNPAIRED, _C.NOT_STREAMING})
"""Conditions that are alarms outside the primary region. In it, they only warn, so that they block no operation."""


@dataclass(frozen=True, slots=True)
class RegionSample:
    """One reading of a server. Only ``last_commit_ms``, its last replayed commit, applies to a standby."""

    last_commit_ms: int | None = None
    flush_lsn: int | None = None
    relay_flush_lsn: int | None = None
    """None unless the relay streams."""
    relay_flush_lag_ms: int | None = None
    """``pg_stat_replication.flush_lag``. It is None while idle, and keeps its value while the relay is silent."""
    is_slot_exceeded: bool = False


def describe_role(o: Observation, goal_state: str) -> RegionHealth | None:
    """Return the region's health without any measurement, or None if there is no other region."""
    known = o.cluster_state or o.membership
    if known is None or (region := known.region) is None:
        return None
    role = RegionRole.PRIMARY if region.is_primary else RegionRole.STANDBY
    role = RegionRole.FENCED if region.is_fenced or goal_state == _C.FENCED else role
    return RegionHealth(role, region.peer, region.term, o.remote is not None and bool(o.remote.reports))


class RegionTracker:
    """The history from which one node measures the lag during one role and term. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self._flushes: list[tuple[int, int]] = []
        """Times and flush LSNs of the primary, from the newest sample that the standby region has confirmed."""
        self._confirmed_lsn: int | None = None
        self._flush_lag_ms: int | None = None
        self._progress: tuple[object, int] = None, 0
        self._is_slot_lost = False
        self._since_ms: dict[RegionCondition, int] = {}

    def measure(
        self, health: RegionHealth, o: Observation, sample: RegionSample, now_ms: int, wall_ms: int
    ) -> RegionHealth:
        """Add a sample, and return ``health`` with the figures that this node can know."""
        if health.role is RegionRole.PRIMARY and sample.flush_lsn is not None:
            return self._measure_primary(health, o, sample, sample.flush_lsn, now_ms, wall_ms)
        if o.server.status is ServerStatus.STANDBY:  # another primary advances the standby region meanwhile
            self._flushes = []
            self._confirmed_lsn = None
        if health.role is RegionRole.STANDBY and o.server.status is ServerStatus.STANDBY:
            return self._measure_standby(health, o, sample, now_ms, wall_ms)
        return health

    def _measure_silence_ms(self, position: object, now_ms: int) -> int:
        if position != self._progress[0]:
            self._progress = position, now_ms
        return now_ms - self._progress[1]

    def _measure_primary(
        self, health: RegionHealth, o: Observation, sample: RegionSample, flush_lsn: int, now_ms: int, wall_ms: int
    ) -> RegionHealth:
        # The slot is no evidence of receipt, because a new one starts at the last checkpoint.
        reports = o.remote.reports.values() if o.remote else ()
        own = o.server.position
        followers = [
            (r.position.lsn, r.health and r.health.last_commit_ms)
            for r in reports
            if r.status is ServerStatus.STANDBY and r.position and own
            if is_on_history(r.position, own.timeline, o.server.history)
        ]
        last_commit_ms = max((at for _, at in followers if at), default=None)
        relay_lsn = sample.relay_flush_lsn if followers or not reports else None  # otherwise it is being cloned
        if reports or relay_lsn is not None:
            self._confirmed_lsn = max(filter(None, (relay_lsn, *(lsn for lsn, _ in followers))), default=None)
        confirmed = self._confirmed_lsn
        flushes = self._flushes
        flushes.append((now_ms, flush_lsn))
        del flushes[: max(1, sum(lsn <= (confirmed or 0) for _, lsn in flushes)) - 1]
        if len(flushes) > _MAX_FLUSH_SAMPLES:
            del flushes[2::2]
        lag_bytes = None if confirmed is None else max(0, flush_lsn - confirmed)
        silence_ms = self._measure_silence_ms(relay_lsn if lag_bytes else now_ms, now_ms)
        streaming = relay_lsn is not None and silence_ms < o.timeouts.health_stall_timeout_ms
        self._is_slot_lost = not streaming and (self._is_slot_lost or sample.is_slot_exceeded)
        if sample.relay_flush_lag_ms is not None or not streaming:
            self._flush_lag_ms = sample.relay_flush_lag_ms
        lag_ms = None
        rpo_ms = _compute_age_ms(last_commit_ms, wall_ms)
        if confirmed is not None and flushes[0][1] <= confirmed:
            rpo_ms = now_ms - flushes[0][0]
            if streaming and self._flush_lag_ms is not None:
                # The samples of a long interruption are sparse, so the next one can be much later than the WAL.
                min_age_ms = rpo_ms - o.timeouts.health_stall_timeout_ms
                lag_ms = rpo_ms = max(self._flush_lag_ms, max(now_ms - flushes[1][0], min_age_ms) if lag_bytes else 0)
        return replace(
            health,
            streaming=streaming,
            last_commit_ms=last_commit_ms,
            lag_bytes=lag_bytes,
            lag_ms=lag_ms,
            rpo_ms=rpo_ms,
        )

    def _measure_standby(
        self, health: RegionHealth, o: Observation, sample: RegionSample, now_ms: int, wall_ms: int
    ) -> RegionHealth:
        relay = o.cluster_state.relay if o.cluster_state else None
        peer = o.peers.get(relay or "")
        is_connected = o.server.streaming and (peer is None or peer.report is None or peer.report.streaming)
        # The heartbeats of an idle primary advance the position too, and a frozen connection still shows as streaming.
        silence_ms = self._measure_silence_ms(o.server.position, now_ms)
        streaming = is_connected and silence_ms < o.timeouts.health_stall_timeout_ms
        health = replace(health, streaming=streaming, last_commit_ms=sample.last_commit_ms)
        leader = o.remote.region.state.leader if o.remote else None
        report = o.remote.reports.get(leader.node) if o.remote and leader else None
        if report is not None and (measured := report.health) is not None:
            if is_connected and silence_ms < o.timeouts.unreachable_timeout_ms and measured.lag_ms is not None:
                return replace(health, lag_bytes=measured.lag_bytes, lag_ms=measured.lag_ms, rpo_ms=measured.rpo_ms)
            if measured.streaming is False:
                health = replace(health, lag_bytes=measured.lag_bytes)
        age_ms = _compute_age_ms(sample.last_commit_ms, wall_ms)
        # The silence is a lower bound that does not depend on the other region's clock.
        return replace(health, rpo_ms=None if sample.last_commit_ms is None else max(age_ms or 0, silence_ms) or None)

    def check(
        self, health: RegionHealth, o: Observation, goal_state: str, now_ms: int, errors: Collection[Exception] = ()
    ) -> Iterator[Finding]:
        """Yield the findings. Only the primary or the relay reports those that concern the whole region.

        ``errors`` are the reasons why the last polls of the other region's agents failed.
        """
        state = o.cluster_state
        remote = o.remote.region.state if o.remote else None
        present = {_C.FENCED: health.role is RegionRole.FENCED, _C.DIVERGED: goal_state == _C.DIVERGED}
        is_primary = health.role is RegionRole.PRIMARY
        is_joining = False
        if state and state.region and state.committed.leader.node == o.node and not any(present.values()):
            is_joining = state.region.may_rewind
            is_unpaired = not health.peer_reachable and any(isinstance(error, NotPairedError) for error in errors)
            present |= {
                _C.PROMOTION_PENDING: state.region.final_position is not None
                and (remote is None or remote.leader is None),
                _C.UNPAIRED: is_unpaired,
                _C.UNREACHABLE: not health.peer_reachable and not is_unpaired,
                _C.NOT_STREAMING: health.streaming is False,
                _C.LAG: bool(health.streaming) and (health.rpo_ms or 0) > o.timeouts.max_region_lag_ms,
                _C.SLOT_LOST: is_primary and self._is_slot_lost,
                _C.ASYNCHRONOUS: is_primary and is_async(state.committed.quorum),
            }
        self._since_ms = {c: self._since_ms.get(c, now_ms) for c, is_present in present.items() if is_present}
        for condition, since_ms in self._since_ms.items():
            if condition in (_C.FENCED, _C.DIVERGED) or now_ms - since_ms >= o.timeouts.health_stall_timeout_ms:
                is_expected = is_primary or (is_joining and condition is _C.NOT_STREAMING)
                severity = Severity.ALARM if condition in _ALARMS and not is_expected else Severity.WARNING
                detail = f"{health.describe_rpo()}." if condition in (_C.NOT_STREAMING, _C.LAG) else ""
                detail = f"{min(map(str, errors))}." if condition is _C.UNREACHABLE and errors else detail
                message, hint = (text.format(peer=health.peer) for text in _TEXTS[condition])
                yield Finding(condition.value, severity, message, detail, hint)


def _compute_age_ms(commit_ms: int | None, wall_ms: int) -> int | None:
    """Return the age of a commit, or None if it is unknown or the clocks contradict each other."""
    return None if commit_ms is None or commit_ms > wall_ms else wall_ms - commit_ms or 1
