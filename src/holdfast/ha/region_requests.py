"""Preconditions and effects of the operator's requests to a region (docs/admin/regions.md)."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from holdfast.core.model.archive import FallbackState
from holdfast.core.model.cluster_state import REGION_COUNT, ClusterState, Region
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError, RefusalCode, RefusedError
from holdfast.core.model.lsn import WalPosition
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region import RegionOperation, RegionRequest
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.actions import UpdateRegion
from holdfast.ha.observation import Observation
from holdfast.ha.region import (
    build_fencing,
    build_promotion,
    find_final_position,
    find_promotion_blocker,
    find_remote_primary,
    get_following_relay,
    is_on_remote_history,
    select_candidate,
)
from holdfast.ha.sync_standbys import CATCH_UP_BYTES

RequestPlan = tuple[UpdateRegion | None, str]
"""The change, or None if the request has already taken effect, and a description for the operator."""


def plan_request(o: Observation, state: ClusterState, request: RegionRequest) -> RequestPlan:
    """Plan any request but a switchover. Raises `HoldfastError` if it is refused."""
    region = state.region
    if request.operation is RegionOperation.ADD:
        return _plan_addition(o, state, request)
    if region is None and request.operation is RegionOperation.REMOVE:
        return None, f"cluster {state.cluster} has no other region"
    if region is None:
        raise HoldfastError(f"cluster {state.cluster} has no other region: see `holdfast region add`")
    if request.operation is RegionOperation.PROMOTE:
        return _plan_promotion(o, state, region, request.fencing)
    if request.operation is RegionOperation.REJOIN:
        return _plan_rejoin(o, state, region)
    if request.operation is RegionOperation.FENCE:
        return _plan_fencing(state, region, request.term), f"region {state.cluster} is no longer writable"
    if not region.is_primary or region.is_switching:
        raise HoldfastError(f"{state.cluster} is not the primary region: run the command in region {region.peer}")
    change = UpdateRegion(state.with_region(None), "region.removed", {"peer": region.peer})
    return change, f"region {state.cluster} no longer retains WAL for {region.peer}, and cannot be fenced by it"


def _plan_addition(o: Observation, state: ClusterState, request: RegionRequest) -> RequestPlan:
    if not (request.peer and request.peer_id and request.peer_urls) or request.peer == state.cluster:
        raise HoldfastError("the request must have peer_id, peer_urls and a peer that is not this cluster's name")
    message = f"region {state.cluster} is paired with {request.peer}"
    if state.region is not None and (state.region.peer, state.region.peer_id) == (request.peer, request.peer_id):
        return None, message
    if state.region is not None:
        raise HoldfastError(
            f"{state.cluster} is already paired with region {state.region.peer}: run `holdfast region remove` first"
        )
    if state.leader is None or state.switchover_target is not None:
        raise HoldfastError("there is no primary: wait until `holdfast status` shows one")
    # The region keeps the remainder of its current timeline.
    region = Region(state.epoch % REGION_COUNT, state.epoch, request.peer, request.peer_id, request.peer_urls)
    return UpdateRegion(state.with_region(region), "region.added", {"peer": request.peer}), message


def _plan_fencing(state: ClusterState, region: Region, requested_term: int) -> UpdateRegion | None:
    term = region.round_up(max(region.term, requested_term) - 1) + 1  # the first such term of the other region
    if region.is_primary:
        return build_fencing(state, region, term)
    # The region may be about to complete a switchover that the other one is undoing.
    new = state.with_region(replace(region, term=term))
    return None if term == region.term else UpdateRegion(new, "region.fenced", {"peer": region.peer, "term": str(term)})


def _plan_promotion(o: Observation, state: ClusterState, region: Region, fencing: str) -> RequestPlan:
    if region.is_primary:
        return None, f"{state.cluster} is the primary region already"
    if not fencing:
        raise HoldfastError(f"the request must state how region {region.peer} was fenced")
    candidate, others = select_candidate(o, state)
    if (blocker := find_promotion_blocker(o, state)) is not None or candidate is None:
        raise RefusedError(f"could not promote the region: {blocker}", RefusalCode.TRY_AGAIN)
    position = candidate.position
    message = f"{candidate.member.node} becomes the primary, with WAL to {position.lsn} on timeline {position.timeline}"
    return build_promotion(o, state, candidate, others, fencing), message


def find_archive_blocker(state: ClusterState, reports: Mapping[str, NodeReport], since_fencing_ms: float) -> str | None:
    """Return why the other region's archive may have WAL that a promotion of this one would discard, or None.

    Only a check that began after the fencing counts, because the other region could archive until then.
    """
    if (region := state.region) is None or region.is_primary or region.is_fenced:
        return None  # a fenced region has its own history
    if (relay := reports.get(state.relay or "")) is None:
        return f"the agent of the relay {state.relay} does not respond"
    if (fallback := relay.archive_fallback) is None:
        problem = "has not checked the archive" if relay.status is ServerStatus.STANDBY else "is not running"
        return f"the relay {relay.node} {problem}"
    if relay.streaming:
        return f"{relay.node} still streams from the other region"
    is_current = fallback.check_age_ms is not None and fallback.check_age_ms < since_fencing_ms
    if fallback.error is not None:  # including "no backups", which is also how an unmounted repository appears
        return fallback.error
    if not is_current or fallback.state is not FallbackState.EXHAUSTED:
        return f"{relay.node} has not reached the end of the archive"
    for report in reports.values():  # the policy may forbid the promotion of the relay itself
        if report.streaming and report.position and report.position.lsn < (relay.replay_lsn or 0):
            return f"{report.node} has not received all WAL from {relay.node}"
    return None


def find_relay_position(o: Observation, state: ClusterState) -> WalPosition | None:
    """Return the end of the WAL that the other nodes can still get from the relay; None if it serves none."""
    if o.node != state.relay:
        report = get_following_relay(o, state)
        return None if report is None else report.position
    is_following = o.server.status is ServerStatus.STANDBY and is_on_remote_history(o) is not False
    return o.server.position if is_following else None


def find_candidate_blocker(o: Observation, state: ClusterState, relay_position: WalPosition | None) -> str | None:
    """Return why a promotion would discard WAL of the relay, which may not be promotable itself, or None."""
    candidate, _ = select_candidate(o, state)
    if candidate is None or relay_position is None or candidate.member.node == state.relay:
        return None
    if candidate.position >= relay_position:
        return None
    return (
        f"{candidate.member.node} has WAL to {candidate.position.lsn}, but the relay {state.relay}, which cannot be "
        f"promoted, has WAL to {relay_position.lsn}. Try again once `holdfast status` shows that it has caught up, "
        "make the relay promotable, or stop the relay to lose those commits"
    )


def describe_archive_refusal(name: str, peer: str, reason: str) -> str:
    return f"cannot promote: the archive of {peer} may have commits that {name} lacks ({reason})"


def _plan_rejoin(o: Observation, state: ClusterState, region: Region) -> RequestPlan:
    if region.is_primary or find_final_position(region, o.remote) is not None:
        raise HoldfastError(f"{state.cluster} is the primary region: only the region that was replaced can rejoin")
    if o.policy.paused:
        raise HoldfastError(f"region {state.cluster} is paused: run `holdfast resume` first")
    if find_remote_primary(region, o.remote) is None:
        raise HoldfastError(
            f"region {region.peer} has no reachable primary, or is no longer the cluster that was paired with "
            f"{state.cluster}. Nothing was changed. Check `holdfast region status`"
        )
    new = state.with_region(replace(region, is_fenced=False, may_rewind=True))
    message = f"nodes with WAL that {region.peer} lacks are captured, analyzed and rewound, and then follow it"
    is_requested = new.region == region
    return None if is_requested else UpdateRegion(new, "region.rejoin_requested", {"peer": region.peer}), message


def select_switchover_node(o: Observation, requested: str | None) -> tuple[str | None, str]:
    """Return this node if it may switch over to the other region, or else None, with the reason for the operator."""
    state = o.cluster_state
    position = o.server.position
    remote = o.remote
    if state is None or state.region is None:
        return None, "the cluster has no other region: see `holdfast region add`"
    peer = state.region.peer
    if state.leader is None or state.leader != o.member or position is None:
        return None, "this node is not the primary: check `holdfast region status`"
    if o.policy.paused:
        return None, f"region {state.cluster} is paused: run `holdfast resume` first"
    if state.switchover_target is not None or state.node_change is not None:
        return None, "a switchover or a change of the nodes is in progress: wait until `holdfast status` shows none"
    relay = None if remote is None else remote.reports.get(remote.region.state.relay or "")
    if relay is None:
        return None, f"the relay of region {peer} does not respond: check `holdfast region status`"
    if relay.promotion_blocker is not None:
        return None, relay.promotion_blocker
    if not relay.streaming or relay.position is None or relay.position.timeline != position.timeline:
        return None, f"the relay of region {peer} does not stream the current timeline: check `holdfast region status`"
    # The report is up to a second old, so the walsender's position is used.
    lag_bytes = position.lsn - max(relay.position.lsn, o.server.relay_flush_lsn or 0)
    if lag_bytes > CATCH_UP_BYTES:
        return None, f"region {peer} is {lag_bytes} bytes behind: wait until it is within {CATCH_UP_BYTES}"
    return o.node, f"region {peer} streams {max(0, lag_bytes)} bytes behind"


def describe_slot_loss(names: Iterable[str]) -> str:
    return f"logical slots do not move to the other region ({', '.join(sorted(names))})"


def describe_switchover_steps(o: Observation, peer: str, drain: DrainOptions) -> tuple[str, ...]:
    """Return the steps of a region switchover, for a dry run."""
    return (
        f"1. {drain.describe_wait()}; {o.node} then runs a checkpoint",
        f"2. {drain.describe_hold(o.policy.drain_timeout_s)}",
        f"3. {o.node} shuts down, and this region records that it is the standby region",
        f"4. region {peer} promotes its relay once that has the shutdown checkpoint",
        f"5. the held clients continue in {peer}, and this region follows it without a rewind",
        f"If {peer} stops responding or a logical slot is created before step 3, {o.node} restarts as the primary.",
    )
