"""The store as one agent sees it: the register, the recruits and the nodes, kept true by one watch."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog

from holdfast.config.policy import DEFAULT_POLICY, Policy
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
from holdfast.model.cluster_state import ClusterState, ElectionParticipant, NodeRecord
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import HostEnvironmentError, StoredStateError
from holdfast.model.lease import LeaseRecord
from holdfast.model.node_report import ProxyContactResult, ProxyHealthReport
from holdfast.model.scheduled_switchover import PlannedSwitchover
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)


class DcsCache:
    """Follows everything below the cluster's prefix; calls ``on_change`` after each change that matters.

    ``on_trouble`` is called when a proxy says that it has met trouble with the primary.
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
        self.connected = False
        self.cluster_state: ClusterState | None = None
        self.cluster_state_revision = ABSENT_REVISION
        self.parse_error: str | None = None
        self.nodes: dict[str, NodeRecord] = {}
        """Addresses outlive the lease of a record: a node that fell silent is still asked, also by who comes later."""
        self.proxies: dict[str, ProxyHealthReport] = {}
        self.proxy_epochs: dict[str, int] = {}
        """The newest epoch that each living proxy has obeyed."""
        self._participants: dict[str, ElectionParticipant] = {}
        self.policy = DEFAULT_POLICY
        self.policy_revision = ABSENT_REVISION
        self.approved_epoch: int | None = None
        self.scheduled_switchover: PlannedSwitchover | None = None
        self.lease: LeaseRecord | None = None
        self.lease_revision = ABSENT_REVISION
        self.lease_renewed_ms: int | None = None
        """When the last renewal was seen; one that may have been missed counts from when it was looked for again."""
        self._lease_expires_ms = 0
        """The latest end of any lease that was seen: a store that is put back shortens none."""

    async def wait_for_dcs(
        self, endpoints: Sequence[str], timeout_ms: int | None, wake: asyncio.Event, should_stop: Callable[[], bool]
    ) -> None:
        """Wait for the first word of the store, or until ``is_over``, which is looked at when ``woken`` is set.

        Raises EnvironmentFault when ``limit_ms`` have passed.
        """
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                while not (self.synced.is_set() or should_stop()):
                    await wake.wait()
                    wake.clear()
        except TimeoutError:
            raise HostEnvironmentError(
                f"dcs.endpoints: no etcd answers at {', '.join(endpoints)}: start it, or correct the setting"
            ) from None

    def list_participants(self) -> tuple[ElectionParticipant, ...]:
        """Who has joined the register's epoch."""
        if self.cluster_state is None or not self._participants:
            return ()
        prefix = self._keys.participants(self.cluster_state.epoch)
        return tuple(r for key, r in sorted(self._participants.items()) if key.startswith(prefix))

    async def run(self) -> None:
        """Watch for ever."""
        async for change in self._dcs.watch(self._keys.prefix):
            match change:
                case WatchResync(snapshot):
                    self._reset(snapshot.entries)
                    self.connected = True
                    self.synced.set()
                case KeyPut(entry):
                    if not self._apply_put(entry):
                        continue
                case KeyDeleted(key):
                    self._apply_delete(key)
                case WatchConnected():
                    self.connected = True
                case WatchDisconnected(reason):
                    self.connected = False
                    log.warning("dcs.unresponsive", reason=reason)
            self._on_change()

    def update_cluster_state(self, cluster_state: ClusterState, revision: int) -> None:
        """The own swap succeeded; the watch will say so later."""
        if revision > self.cluster_state_revision:
            self.cluster_state, self.cluster_state_revision, self.parse_error = cluster_state, revision, None
            self._on_change()

    def add_participant(self, key: str, participant: ElectionParticipant) -> None:
        """The own record of an epoch is written; the watch will say so later."""
        self._participants[key] = participant

    def update_lease(self, entry: DcsEntry) -> None:
        """The lease as it was just read or written."""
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
        self.lease, self.lease_revision = (
            replace(lease, duration_ms=self._lease_expires_ms - renewed_ms),
            entry.revision,
        )

    def clear_lease(self) -> None:
        """There is no lease."""
        self.lease, self.lease_revision = None, ABSENT_REVISION

    def update_policy(self, entry: DcsEntry) -> None:
        """The policy as it was just read or written; one that cannot be read changes nothing."""
        if entry.revision <= self.policy_revision:
            return
        self.policy_revision = entry.revision
        self.policy = Policy.from_json(entry.value)

    def _reset(self, entries: tuple[DcsEntry, ...]) -> None:
        self.cluster_state, self.cluster_state_revision, self.parse_error = None, ABSENT_REVISION, None
        self.policy_revision, self.approved_epoch = ABSENT_REVISION, None
        if not any(entry.key == self._keys.policy for entry in entries):  # one that cannot be read changes nothing
            self.policy = DEFAULT_POLICY
        # The history is gone, and with it what a renewal's revision could be compared to.
        self.clear_lease()
        self._participants.clear()
        self.proxies.clear()
        self.scheduled_switchover = None
        self.proxy_epochs.clear()
        for entry in entries:
            self._apply_put(entry)

    def _apply_put(self, entry: DcsEntry) -> bool:
        """Take an entry in; returns whether the agent has to look at once: each look takes from what clients wait for.

        Who waits for proxies to obey looks often enough by itself.
        """
        key, keys = entry.key, self._keys
        try:
            if key == keys.cluster_state:
                if entry.revision > self.cluster_state_revision:
                    self.cluster_state_revision = entry.revision
                    self.cluster_state = ClusterState.from_json(entry.value)
                    self.parse_error = None
            elif key.startswith(keys.nodes):
                record = NodeRecord.from_json(entry.value)
                known = self.nodes.get(record.member.node)
                self.nodes[record.member.node] = record
                return known is None or known.to_address_record() != record.to_address_record()
            elif key.startswith(keys.addresses):
                address = NodeRecord.from_json(entry.value)
                known = self.nodes.get(address.member.node)
                self.nodes[address.member.node] = known.with_address(address) if known is not None else address
            elif key.startswith(keys.proxies):
                report = replace(ProxyHealthReport.from_json(entry.value), received_ms=monotonic_ms())
                self.proxies[key] = report
                if report.outcome is not ProxyContactResult.RESPONSIVE:
                    self._on_proxy_failure_report()
            elif key.startswith(keys.all_participants):
                self._participants[key] = ElectionParticipant.from_json(entry.value)
            elif key.startswith(keys.proxy_epochs):
                self.proxy_epochs[key] = int(entry.value)
                return False
            elif key == keys.policy:
                self.update_policy(entry)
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
                self.cluster_state, self.parse_error = None, str(error)
        return not key.startswith((keys.event_log_prefix, keys.clocks))

    def _apply_delete(self, key: str) -> None:
        if key == self._keys.cluster_state:
            self.cluster_state, self.cluster_state_revision = None, ABSENT_REVISION
        elif key == self._keys.policy:
            self.policy, self.policy_revision = DEFAULT_POLICY, ABSENT_REVISION
        elif key == self._keys.approval:
            self.approved_epoch = None
        elif key == self._keys.planned_switchover:
            self.scheduled_switchover = None
        elif key == self._keys.lease:
            self.clear_lease()
        else:
            self._participants.pop(key, None)
            self.proxies.pop(key, None)
            self.proxy_epochs.pop(key, None)
