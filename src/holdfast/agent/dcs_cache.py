"""An agent's copy of the cluster's DCS keys, kept current by one watch."""

import asyncio
import json
from collections.abc import Callable
from dataclasses import replace

import structlog

from holdfast.agent.proxy_tracker import ProxyTracker
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.removed_settings import describe_stored_policy
from holdfast.core.model.cluster_state import ClusterState, ClusterStateVersion, ElectionParticipant, NodeRecord
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.node_report import ProxyContactResult, ProxyHealthReport
from holdfast.core.model.quarantine import QuarantinedQuery
from holdfast.core.model.retention import NO_RETENTION_SETTING, RetentionSetting
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.interface import (
    ABSENT_REVISION,
    Dcs,
    DcsEntry,
    KeyDeleted,
    KeyPut,
    WatchConnected,
    WatchDisconnected,
    WatchResync,
)
from holdfast.ha.dcs_rebuild import PolicyCopy
from holdfast.ha.observation import ClusterStateProblem
from holdfast.system.clock import monotonic_ms
from holdfast.system.resolver import learn_address, use_published_address

log = structlog.get_logger(__name__)


class DcsCache:
    """The parsed keys under the cluster's prefix.

    ``on_change`` is called after each change that the HA loop must react to, and ``on_proxy_failure_report`` when a
    proxy reports a problem with the primary.

    The values are kept while the DCS is unreachable, and can be outdated at any time. A write that depends on one must
    therefore be a compare-and-swap against its revision.
    """

    def __init__(
        self,
        dcs: Dcs,
        keys: DcsKeys,
        on_change: Callable[[], None],
        on_proxy_failure_report: Callable[[], None] = lambda: None,
    ) -> None:
        self._dcs = dcs
        self._keys = keys
        self._on_change = on_change
        self._on_proxy_failure_report = on_proxy_failure_report
        self.synced = asyncio.Event()
        """Set once the first snapshot has arrived. Until then, the attributes have their defaults."""
        self.connected = False
        self.cluster_state: ClusterState | None = None
        self.cluster_state_revision = ABSENT_REVISION
        self.parse_error: str | None = None
        """The reason why the stored cluster state is unreadable; ``cluster_state`` is then None."""
        self.nodes: dict[str, NodeRecord] = {}
        """Node records. They are kept after their DCS lease expires, so that an unresponsive node is still polled."""
        self.addressed_nodes: frozenset[str] = frozenset()
        """The nodes that have a permanent address."""
        self._live_nodes: set[str] = set()
        self._newest_version: ClusterStateVersion = (0, 0)
        self.proxies: dict[str, ProxyHealthReport] = {}
        """By DCS key, each proxy's report on its last contact with the primary."""
        self.proxy_addresses: dict[str, ProxyRecord] = {}
        self.sidecars: dict[str, ProxyRecord] = {}
        self.proxy_epochs: dict[str, int] = {}
        """The newest epoch that each running proxy has applied."""
        self.proxy_tracker = ProxyTracker()
        self.quarantined_queries: dict[str, QuarantinedQuery] = {}
        self._participants: dict[str, ElectionParticipant] = {}
        self.policy = DEFAULT_POLICY
        self.policy_revision = ABSENT_REVISION
        self.is_policy_unreadable = False
        """True if ``policy`` is not the stored one, which may pause the cluster or forbid a promotion."""
        self.policy_copy: PolicyCopy | None = None
        """The newest policy that this node has accepted, as set by `PolicyCopier`."""
        self.unreadable_copy_epoch: int | None = None
        """If the copy on disk cannot be read, the last epoch in which it could reveal a restored DCS."""
        self.retention = NO_RETENTION_SETTING
        """The newest setting seen, so that restoring the DCS from a backup cannot replace it."""
        self.config_entry: DcsEntry | None = None
        self.config_changed = asyncio.Event()
        self.backed_up_changes = 0
        """A count that rises whenever a key of `DcsKeys.backed_up` may have changed."""
        self.approved_epoch: int | None = None
        """The epoch whose primary the operator has allowed to be replaced."""
        self.scheduled_switchover: PlannedSwitchover | None = None
        self.lease: LeaseRecord | None = None
        self.lease_revision = ABSENT_REVISION
        self.lease_renewed_ms: int | None = None
        """The time at which the last renewal was seen. After a resync, a renewal is assumed to have just happened."""
        self._lease_expires_ms = 0
        """The latest expiry of any lease seen, so that restoring the DCS from a backup cannot shorten a lease."""

    async def wait_for_dcs(self, wake: asyncio.Event, should_stop: Callable[[], bool]) -> None:
        """Wait for the first DCS snapshot or for ``should_stop``, which is checked whenever ``wake`` is set."""
        while not (self.synced.is_set() or should_stop()):
            await wake.wait()
            wake.clear()

    @property
    def policy_problem(self) -> ClusterStateProblem | None:
        """The reason why ``policy`` may not be the one that was set last."""
        if self.is_policy_unreadable:
            return ClusterStateProblem.POLICY_UNREADABLE
        state = self.cluster_state
        if state is None:
            return None
        if self.unreadable_copy_epoch is not None and state.epoch <= self.unreadable_copy_epoch:
            return ClusterStateProblem.POLICY_COPY_UNREADABLE
        if self.policy_copy is not None and self.policy_copy.supersedes(state, self.policy_revision, self.policy):
            return ClusterStateProblem.POLICY_OUTDATED
        return None

    def list_participants(self) -> tuple[ElectionParticipant, ...]:
        """Return the participants of the current epoch's election."""
        if self.cluster_state is None or not self._participants:
            return ()
        prefix = self._keys.participants(self.cluster_state.epoch)
        return tuple(r for key, r in sorted(self._participants.items()) if key.startswith(prefix))

    async def run(self) -> None:
        """Follow the watch until cancelled. An unreadable value is logged, and raises nothing."""
        async for change in self._dcs.watch(self._keys.prefix):
            match change:
                case WatchResync(snapshot):
                    self._reset(snapshot.entries)
                    self.connected = True
                    self.synced.set()
                case KeyPut(entry):
                    must_wake = self._apply_put(entry)
                    if entry.key.startswith((self._keys.proxy_addresses, self._keys.proxy_epochs)):
                        self._track_proxies()
                    if not must_wake:
                        continue
                case KeyDeleted(key):
                    self._apply_delete(key)
                case WatchConnected():
                    self.connected = True
                case WatchDisconnected(reason):
                    self.connected = False
                    log.warning("dcs.unresponsive", reason=reason)
            self._forget_removed_nodes()
            self._track_proxies()
            self._on_change()

    def list_leased_proxies(self) -> set[str]:
        """Return the IDs of the proxy processes that have a read lease."""
        return {key.removeprefix(self._keys.proxy_epochs).partition("/")[0] for key in self.proxy_epochs}

    def list_proxies_and_sidecars(self) -> list[ProxyRecord]:
        return [*self.proxy_addresses.values(), *self.sidecars.values()]

    def _track_proxies(self) -> None:
        self.proxy_tracker.update(self.proxy_addresses.values(), self.list_leased_proxies(), monotonic_ms())

    def update_cluster_state(self, cluster_state: ClusterState, revision: int) -> None:
        """Apply a cluster state that was just read or written, ahead of the watch."""
        if revision > self.cluster_state_revision:
            self.cluster_state = cluster_state
            self.cluster_state_revision = revision
            self.parse_error = None
            self._on_change()

    def add_participant(self, key: str, participant: ElectionParticipant) -> None:
        """Apply this node's participant record, ahead of the watch."""
        self._participants[key] = participant

    def update_lease(self, entry: DcsEntry) -> None:
        """Apply a lease record unless a newer one is cached."""
        if entry.revision <= self.lease_revision:
            return
        try:
            lease = LeaseRecord.from_json(entry.value)
        except StoredStateError as error:
            log.error("dcs.unreadable", key=entry.key, error=str(error))
            return
        if not lease.revoked or lease.renewed_revision != self.lease_revision:
            self.lease_renewed_ms = monotonic_ms()
        renewed_ms = self.lease_renewed_ms or monotonic_ms()
        self._lease_expires_ms = max(self._lease_expires_ms, renewed_ms + lease.duration_ms)
        remaining_ms = self._lease_expires_ms - renewed_ms
        self.lease = replace(lease, duration_ms=remaining_ms)
        self.lease_revision = entry.revision

    def clear_lease(self) -> None:
        self.lease = None
        self.lease_revision = ABSENT_REVISION

    def update_policy(self, entry: DcsEntry) -> None:
        """Apply a policy unless a newer one is cached. An unreadable one pauses and raises StoredStateError."""
        if entry.revision <= self.policy_revision:
            return
        self.policy_revision = entry.revision
        try:
            self.policy = Policy.from_json(entry.value)
        except StoredStateError:
            self.policy = self.policy.model_copy(update={"paused": True})
            self.is_policy_unreadable = True
            raise
        self.is_policy_unreadable = False
        for message in describe_stored_policy(json.loads(entry.value)):
            log.warning("setting.removed", message=message)

    def _reset(self, entries: tuple[DcsEntry, ...]) -> None:
        self.cluster_state = None
        self.cluster_state_revision = ABSENT_REVISION
        self.parse_error = None
        self.policy_revision = ABSENT_REVISION
        self.approved_epoch = None
        if not any(entry.key == self._keys.policy for entry in entries):
            self.policy = DEFAULT_POLICY
            self.is_policy_unreadable = False
        # After a resync, revisions cannot be compared with earlier ones.
        self.clear_lease()
        self._participants.clear()
        self._live_nodes.clear()
        self.addressed_nodes = frozenset()
        self.proxies.clear()
        self.proxy_addresses.clear()
        self.sidecars.clear()
        self.scheduled_switchover = None
        self.proxy_epochs.clear()
        self.quarantined_queries.clear()
        self.config_entry = None
        self.backed_up_changes += 1
        for entry in entries:
            self._apply_put(entry)

    def _apply_put(self, entry: DcsEntry) -> bool:
        """Apply an entry, and return whether to wake the HA loop.

        Needless iterations delay a failover. An agent that waits for proxies to apply an epoch already polls quickly.
        """
        key = entry.key
        keys = self._keys
        if key.startswith(keys.backed_up):
            self.backed_up_changes += 1
        try:
            if key == keys.cluster_state:
                if entry.revision > self.cluster_state_revision:
                    self.cluster_state_revision = entry.revision
                    self.cluster_state = ClusterState.from_json(entry.value)
                    self.parse_error = None
            elif key.startswith(keys.nodes):
                record = NodeRecord.from_json(entry.value)
                use_published_address(record)
                known = self.nodes.get(record.member.node)
                self.nodes[record.member.node] = record
                self._live_nodes.add(record.member.node)
                return known is None or known.to_address_record() != record.to_address_record()
            elif key.startswith(keys.addresses):
                address = NodeRecord.from_json(entry.value)
                use_published_address(address)
                known = self.nodes.get(address.member.node)
                self.nodes[address.member.node] = known.with_address(address) if known is not None else address
                self.addressed_nodes |= {address.member.node}
            elif key.startswith(keys.proxies):
                report = replace(ProxyHealthReport.from_json(entry.value), received_ms=monotonic_ms())
                self.proxies[key] = report
                if report.outcome is not ProxyContactResult.RESPONSIVE:
                    self._on_proxy_failure_report()
            elif key.startswith(keys.proxy_addresses):
                self.proxy_addresses[key] = ProxyRecord.from_json(entry.value)
                learn_address(self.proxy_addresses[key].api_url or "")  # for the commands on this host
                return False
            elif key.startswith(keys.sidecars):
                self.sidecars[key] = ProxyRecord.from_sidecar(key.removeprefix(keys.sidecars), entry.value)
                return False
            elif key.startswith(keys.all_participants):
                self._participants[key] = ElectionParticipant.from_json(entry.value)
            elif key.startswith(keys.proxy_epochs):
                self.proxy_epochs[key] = int(entry.value)
                return False
            elif key.startswith(keys.quarantined_queries):
                self.quarantined_queries[key] = QuarantinedQuery.from_json(entry.value)
            elif key == keys.policy:
                self.update_policy(entry)
            elif key == keys.backup_retention:
                self.retention = max(self.retention, RetentionSetting.from_json(entry.value))
            elif key == keys.config:
                self.config_entry = entry
                self.config_changed.set()
            elif key == keys.lease:
                self.update_lease(entry)
                return self.lease is None or self.lease.revoked
            elif key == keys.planned_switchover:
                self.scheduled_switchover = PlannedSwitchover.from_json(entry.value)
            elif key == keys.approval:
                self.approved_epoch = int(entry.value)
        except (StoredStateError, ValueError) as error:
            log.error("dcs.unreadable", key=key, error=str(error))
            if key == keys.cluster_state:
                self.cluster_state = None
                self.parse_error = str(error)
        return not key.startswith((*keys.event_logs, keys.clocks, keys.archive, keys.error_budget))

    def _forget_removed_nodes(self) -> None:
        """Drop the nodes of which the DCS has no trace, unless it was emptied or restored from a backup."""
        state = self.cluster_state
        if state is not None and state.version >= self._newest_version:
            self._newest_version = state.version
            for node in self.nodes.keys() - self._live_nodes - self.addressed_nodes - set(state.lease_grantors):
                del self.nodes[node]

    def _apply_delete(self, key: str) -> None:
        if key.startswith(self._keys.backed_up):
            self.backed_up_changes += 1
        if key == self._keys.cluster_state:
            self.cluster_state = None
            self.cluster_state_revision = ABSENT_REVISION
        elif key == self._keys.policy:
            self.policy = DEFAULT_POLICY
            self.is_policy_unreadable = False
            self.policy_revision = ABSENT_REVISION
        elif key == self._keys.config:
            self.config_entry = None
        elif key == self._keys.approval:
            self.approved_epoch = None
        elif key == self._keys.planned_switchover:
            self.scheduled_switchover = None
        elif key == self._keys.lease:
            self.clear_lease()
        elif key.startswith(self._keys.nodes):
            self._live_nodes.discard(key.removeprefix(self._keys.nodes))
        elif key.startswith(self._keys.addresses):
            self.addressed_nodes -= {key.removeprefix(self._keys.addresses)}
        else:
            self._participants.pop(key, None)
            self.proxies.pop(key, None)
            self.proxy_addresses.pop(key, None)
            self.sidecars.pop(key, None)
            self.proxy_epochs.pop(key, None)
            self.quarantined_queries.pop(key, None)
