"""Execution of the actions that agents and witnesses share: cluster state changes and peer polls."""

from collections.abc import Awaitable, Callable
from typing import ClassVar

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.peers import PeerMonitor
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.lease import LeaseRecord
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs, DcsEntry
from holdfast.ha import actions as a
from holdfast.ha.candidate_selection import ChoiceReason
from holdfast.ha.durability import is_lease_revoked
from holdfast.ha.observation import Observation

ActionHandlers = dict[type[a.Action], Callable[..., Awaitable[bool]]]


class Coordinator:
    """The handlers of the actions that `holdfast.ha.election.coordinate` returns.

    Any voter may execute them, and several may try at once. The cluster state is written by compare-and-swap against
    the revision in the observation, so at most one succeeds and the others decide again. `ActionExecutor` adds the
    actions that need a local server.
    """

    def __init__(self, dcs: Dcs, dcs_cache: DcsCache, peers: PeerMonitor, keys: DcsKeys, event_log: EventLog) -> None:
        self._dcs = dcs
        self._dcs_cache = dcs_cache
        self._peers = peers
        self._keys = keys
        self._event_log = event_log
        self.alarm: str | None = None
        """The reason why this voter needs the operator, for its report."""
        self.wait_reason: str | None = None
        """The reason why the cluster cannot proceed, as of this HA loop iteration."""
        self.waiting_since_ms: float | None = None
        """The start of the current uninterrupted wait, even if its reason has changed."""
        self._recorded_wait_reason: str | None = None
        self.progress: str | None = None
        """The step of the running background job, for the report."""

    async def execute(self, action: a.Action, rule: str, o: Observation) -> bool:
        """Execute one action, which the rule with the ID ``rule`` has chosen for ``o``.

        Return False if it is not yet possible, is already in progress, or has lost the compare-and-swap of the cluster
        state. Raises `DcsUnavailableError`, after which a write may still have taken effect, and `StoredStateError`.
        """
        return await self.HANDLERS[type(action)](self, action, rule, o)

    def begin_iteration(self) -> None:
        """Clear the wait reason; this iteration sets it again if it still applies."""
        if self.wait_reason is None:
            self.waiting_since_ms = self._recorded_wait_reason = None
        self.wait_reason = None

    async def _swap_cluster_state(self, o: Observation, new: ClusterState, kind: str, rule: str, **detail: str) -> bool:
        """Write ``new`` and record the event ``kind``, if any. Return False if the state has changed since ``o``."""
        # Expect the revision that the decision was based on: a newer state may require a different decision.
        timestamp = self._event_log.take_timestamp()  # precedes every event that the new state causes
        revision = await self._dcs.compare_and_swap(self._keys.cluster_state, new.to_json(), o.cluster_state_revision)
        if revision is None:
            await self._reload_cluster_state()
            return False
        self._dcs_cache.update_cluster_state(new, revision)
        if kind == "epoch.opened" and o.cluster_state is not None and new.epoch == o.cluster_state.epoch + 2:
            detail["skipped_epoch"] = str(new.epoch - 1)  # it belongs to the other region
        if kind:
            self._event_log.record(kind, new.epoch, rule, timestamp=timestamp, **detail)
        return True

    async def _reload_cluster_state(self) -> None:
        """Read the cluster state after a failed compare-and-swap, because the watch may lag."""
        entry = await self._dcs.get(self._keys.cluster_state)
        if entry is not None:
            self._dcs_cache.update_cluster_state(ClusterState.from_json(entry.value), entry.revision)

    async def _open_epoch(self, action: a.OpenEpoch, rule: str, o: Observation) -> bool:
        if o.cluster_state is None:
            return False
        quorum = str(o.cluster_state.committed.quorum)
        return await self._swap_cluster_state(
            o, o.cluster_state.open_epoch(), "epoch.opened", rule, reason=action.reason, quorum=quorum
        )

    async def _choose_switchover_target(self, action: a.OpenSwitchoverEpoch, rule: str, o: Observation) -> bool:
        if o.cluster_state is None:
            return False
        node = action.candidate.node
        quorum = str(o.cluster_state.committed.quorum)
        new = o.cluster_state.open_switchover_epoch(action.candidate)
        reason = f"switchover to {node}"
        if not await self._swap_cluster_state(o, new, "epoch.opened", rule, reason=reason, quorum=quorum):
            return False
        self._event_log.record(
            "candidate.chosen", new.epoch, rule, candidate=node, reason=ChoiceReason.SWITCHOVER_TARGET.value
        )
        return True

    async def _choose_candidate(self, action: a.ChooseCandidate, rule: str, o: Observation) -> bool:
        if o.cluster_state is None:
            return False
        new = o.cluster_state.with_candidate(action.candidate)
        detail = {"candidate": action.candidate.node}
        return await self._swap_cluster_state(o, new, "candidate.chosen", rule, **detail, reason=action.reason.value)

    async def _cancel_switchover(self, action: a.CancelSwitchover, rule: str, o: Observation) -> bool:
        if o.cluster_state is None:
            return False
        return await self._swap_cluster_state(
            o, o.cluster_state.with_switchover_target(None), "switchover.cancelled", rule
        )

    async def _update_region(self, action: a.UpdateRegion, rule: str, o: Observation) -> bool:
        return await self._swap_cluster_state(o, action.state, action.event, rule, **action.detail)

    async def _revoke_lease(self, action: a.RevokeLease, rule: str, o: Observation) -> bool:
        """Mark the leader lease as revoked, so that the former primary can no longer renew it in the DCS."""
        if o.cluster_state is None or is_lease_revoked(o, o.cluster_state):
            return False
        revision = self._dcs_cache.lease_revision
        lease = o.lease or LeaseRecord(o.cluster_state.committed.leader, 0, None)
        if lease != (self._dcs_cache.lease or lease):
            return True  # renewed meanwhile: decide again
        new = lease.revoke(o.cluster_state.epoch, revision)
        timestamp = self._event_log.take_timestamp()
        new_revision = await self._dcs.compare_and_swap(self._keys.lease, new.to_json(), revision)
        entry = await self._dcs.get(self._keys.lease) if new_revision is None else None
        if new_revision is not None:
            entry = DcsEntry(self._keys.lease, new.to_json(), new_revision)
            self._event_log.record(
                "lease.revoked", o.cluster_state.epoch, rule, timestamp=timestamp, holder=lease.holder.node
            )
        if entry is not None:
            self._dcs_cache.update_lease(entry)
        return True

    async def _poll_peers(self, action: a.PollPeers, rule: str, o: Observation) -> bool:
        self._peers.poll_all()
        return True

    async def _wait(self, action: a.ReportWait, rule: str, o: Observation) -> bool:
        self.wait_reason = action.reason
        if self.waiting_since_ms is None:
            self.waiting_since_ms = o.now_ms
        if self._recorded_wait_reason != action.reason:
            self._recorded_wait_reason = action.reason
            self._event_log.record(
                "waiting", o.promised_epoch, rule, reason=action.reason, condition=action.condition.value
            )
        return True

    HANDLERS: ClassVar[ActionHandlers] = {
        a.CancelSwitchover: _cancel_switchover,
        a.PollPeers: _poll_peers,
        a.OpenEpoch: _open_epoch,
        a.OpenSwitchoverEpoch: _choose_switchover_target,
        a.ChooseCandidate: _choose_candidate,
        a.RevokeLease: _revoke_lease,
        a.UpdateRegion: _update_region,
        a.ReportWait: _wait,
    }
