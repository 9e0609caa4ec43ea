"""Identification of the primary and the standbys from the cluster state and node records in the DCS."""

from __future__ import annotations

import asyncio
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import TypeVar

import structlog

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import REGION_COUNT, ClusterState, EpochPhase, Member, NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.region import RemoteRegion
from holdfast.dcs.interface import (
    DcsEntry,
    KeyDeleted,
    KeyPut,
    WatchConnected,
    WatchDisconnected,
    WatchEvent,
    WatchResync,
)
from holdfast.proxy.net.tls import ServerTls
from holdfast.proxy.routing.agent_requests import AgentRequests
from holdfast.proxy.routing.route_cache import Versioned
from holdfast.system.resolver import use_published_address
from holdfast.system.security.tokens import Tokens

log = structlog.get_logger(__name__)

T = TypeVar("T")

_ROUND_TRIP_SAMPLES = 8

SocketOpener = Callable[["ServerTarget", str, str], Awaitable[socket.socket | None]]
"""Function that connects to a server's Unix socket for a user and a database, or returns None if they need TCP."""


@dataclass(frozen=True, slots=True)
class ServerTarget:
    """A server's address, with the role and epoch that it is expected to have."""

    node: str
    host: str
    port: int
    epoch: int
    is_primary: bool
    api_url: str = ""
    open_socket: SocketOpener | None = field(default=None, compare=False, repr=False)
    tls: ServerTls | None = None
    term: int = 0
    """For a primary, the region term."""
    is_remote: bool = False
    """True for a server of the other region. Its ``node`` is then ``region/node``, because names may coincide."""

    def is_same(self, other: ServerTarget) -> bool:
        """Return whether the targets are equal apart from the agent's URL."""
        return replace(self, api_url="") == replace(other, api_url="")


class Routing(Versioned):
    """The last known cluster state, policy and node records.

    They remain in effect while the DCS is unavailable, so that a healthy primary continues to serve. A cluster state
    with a lower epoch, as after restoring the DCS from a backup, is logged and ignored.

    In a standby region the primary is that of the other region. Epochs are unique, but a promoted region can have a
    lower one than the region that it has deposed, so `epoch` can decrease.

    Every relevant change increments `version` and ends `wait_changed`. The methods perform no I/O.
    """

    def __init__(self, cluster: str) -> None:
        super().__init__()
        self.open_socket: SocketOpener | None = None
        self.server_tls: ServerTls | None = None
        self._keys = DcsKeys(cluster)
        self._records: dict[str, NodeRecord] = {}
        self._live_nodes: set[str] = set()
        self._revision = 0
        self._remote: RemoteRegion | None = None
        self._switchover_term = 0
        """The newest term that is known to have begun with a switchover."""
        self.remote_round_trips_s: deque[float] = deque([0.0], maxlen=_ROUND_TRIP_SAMPLES)
        """Durations of recent requests to the other region. The 0 stands for them until there are enough."""
        self._changed = asyncio.Event()
        self.cluster_state: ClusterState | None = None
        self.policy = DEFAULT_POLICY
        self.is_policy_unreadable = False
        self.agents = AgentRequests()
        self.auth_tokens = Tokens()
        self.is_dcs_connected = False
        self._dcs_lost_s: float | None = None

    @property
    def dcs_outage_ms(self) -> int | None:
        """Time since the watch on the DCS broke, or None if it is connected or has never been."""
        if self.is_dcs_connected or self._dcs_lost_s is None:
            return None
        return round(1000 * (time.monotonic() - self._dcs_lost_s))

    @property
    def auth_token(self) -> str | None:
        """The current token in ``proxy.auth_token_file``, or None if the setting is absent."""
        return next(iter(self.auth_tokens), None)

    def apply(self, change: WatchEvent) -> bool:
        """Apply a DCS watch event. Return whether it is relevant to routing."""
        match change:
            case KeyPut(entry):
                if not self._is_relevant(entry.key):
                    return False
                self._apply_put(entry)
            case KeyDeleted(key):
                if not self._is_relevant(key):
                    return False
                self._apply_delete(key)
            case WatchResync(snapshot):
                self._live_nodes.clear()
                self._revision = 0
                if not any(entry.key == self._keys.policy for entry in snapshot.entries):
                    self.policy = DEFAULT_POLICY
                    self.is_policy_unreadable = False
                for entry in snapshot.entries:
                    self._apply_put(entry)
                self.is_dcs_connected = True
            case WatchConnected():
                self.is_dcs_connected = True
            case WatchDisconnected(reason):
                if self.is_dcs_connected:
                    self._dcs_lost_s = time.monotonic()
                self.is_dcs_connected = False
                log.warning("dcs.unavailable", reason=reason)
        self.notify_changed()
        return True

    def is_repeated(self, change: WatchEvent) -> bool:
        """Return whether ``change`` is the cluster state that was applied last, as after most lease renewals."""
        if not isinstance(change, KeyPut):
            return False
        return change.entry.key == self._keys.cluster_state and change.entry.revision == self._revision

    def list_findings(self) -> list[Finding]:
        if not self.is_policy_unreadable:
            return []
        detail = "It applies the last policy that it could read, or else the defaults."
        hint = "Upgrade the proxy, or reset the setting that its log names."
        return [Finding("policy_unreadable", Severity.ERROR, "the proxy cannot read the policy", detail, hint)]

    def notify_changed(self) -> None:
        """Invalidate the results that are cached by `version`, and wake the tasks in `wait_changed`."""
        self.version += 1
        self._changed.set()
        self._changed = asyncio.Event()

    def _is_relevant(self, key: str) -> bool:
        is_named_key = key in (self._keys.cluster_state, self._keys.policy, self._keys.remote_region)
        return is_named_key or key.startswith((self._keys.nodes, self._keys.addresses))

    async def wait_changed(self) -> None:
        """Wait for the next change. Waiters resume in order of arrival."""
        await self._changed.wait()

    async def run_while(self, is_wanted: Callable[[], bool], request: Coroutine[object, object, T]) -> T | None:
        """Return the result of ``request``. Cancel it and return None once a change makes ``is_wanted`` false."""
        request_task = asyncio.create_task(request)
        try:
            while not request_task.done() and is_wanted():
                change_task = asyncio.create_task(self._changed.wait())
                try:
                    await asyncio.wait((request_task, change_task), return_when=asyncio.FIRST_COMPLETED)
                finally:
                    change_task.cancel()
            return request_task.result() if request_task.done() else None
        finally:
            request_task.cancel()

    def _apply_put(self, entry: DcsEntry) -> None:
        try:
            if entry.key == self._keys.cluster_state:
                # the read lease also reads this key, and may be ahead of the watch
                if entry.revision > self._revision:
                    self._revision = entry.revision
                    self._apply_cluster_state(ClusterState.from_json(entry.value))
            elif entry.key == self._keys.policy:
                self.is_policy_unreadable = True
                self.policy = Policy.from_json(entry.value)
                self.is_policy_unreadable = False
            elif entry.key == self._keys.remote_region:
                self._apply_remote_region(RemoteRegion.from_json(entry.value))
            elif entry.key.startswith(self._keys.nodes):
                record = NodeRecord.from_json(entry.value)
                use_published_address(record)
                self._records[record.member.node] = record
                self._live_nodes.add(record.member.node)
            elif entry.key.startswith(self._keys.addresses):
                address = NodeRecord.from_json(entry.value)
                use_published_address(address)
                existing = self._records.get(address.member.node)
                self._records[address.member.node] = existing.with_address(address) if existing is not None else address
        except StoredStateError as error:
            log.error("dcs.unreadable", key=entry.key, error=str(error))

    def _apply_cluster_state(self, new: ClusterState) -> None:
        old = self.cluster_state
        if old is not None and old.cluster_id != new.cluster_id:
            log.error(
                "cluster_state.cluster_id_mismatch", fix="restart the proxy if the cluster was recreated deliberately"
            )
            return
        if old is not None and new.epoch < old.epoch:
            log.error("cluster_state.epoch_regressed", epoch=new.epoch, seen=old.epoch)
            return
        self.cluster_state = new
        self._record_demotion(new)
        if old is None or (old.epoch, old.phase, old.switchover_target) != (
            new.epoch,
            new.phase,
            new.switchover_target,
        ):
            log.info("cluster_state.changed", epoch=new.epoch, phase=new.phase, switchover_target=new.switchover_target)

    def _apply_remote_region(self, new: RemoteRegion) -> None:
        """Apply the record unless it is older. A new relay may not have heard what the previous one has published."""
        old = self._remote
        if old is None or old.state.cluster_id != new.state.cluster_id or new.version[:2] >= old.version[:2]:
            self._remote = new
            self._record_demotion(new.state)

    def _record_demotion(self, state: ClusterState) -> None:
        if state.region is not None and state.region.final_position is not None and state.phase is EpochPhase.STANDBY:
            self._switchover_term = max(self._switchover_term, state.region.term)

    def _apply_delete(self, key: str) -> None:
        if key == self._keys.cluster_state:
            log.error(
                "cluster_state.deleted", fix="run `holdfast cluster dcs rebuild`; the last known state remains in use"
            )
        elif key == self._keys.policy:
            self.policy = DEFAULT_POLICY
            self.is_policy_unreadable = False
        elif key.startswith(self._keys.nodes):
            self._live_nodes.discard(key.removeprefix(self._keys.nodes))

    @property
    def is_standby_region(self) -> bool:
        """True also if the region is fenced."""
        return self.cluster_state is not None and self.cluster_state.phase is EpochPhase.STANDBY

    @property
    def primary_state(self) -> ClusterState | None:
        """The cluster state of the region that owns the newest term, or None while that state is unknown."""
        local = self.cluster_state
        remote = self._remote
        if local is None or local.region is None or local.region.is_primary:
            return local
        if remote is None or remote.state.cluster_id != local.region.peer_id or remote.version[0] < local.region.term:
            return None
        return None if remote.state.phase is EpochPhase.STANDBY else remote.state

    @property
    def epoch(self) -> int:
        """The epoch of `primary_state`, or else `local_epoch`."""
        state = self.primary_state
        return state.epoch if state is not None else self.local_epoch

    @property
    def local_epoch(self) -> int:
        """The newest known epoch of this region's cluster state, or 0."""
        return self.cluster_state.epoch if self.cluster_state is not None else 0

    def find_change_of_primary(self, target: ServerTarget) -> str | None:
        """Return why ``target``, which was the primary, no longer is; or None."""
        if (state := self.primary_state) is None:
            return "the primary region is changing" if self.is_standby_region else None
        return None if state.epoch == target.epoch else f"epoch {state.epoch} has started"

    def may_have_lost_commits(self, old: ServerTarget, new: ServerTarget) -> bool:
        """Return whether a region may have been promoted without a switchover between these two primaries."""
        return new.term != old.term and not old.term + 1 == new.term == self._switchover_term

    def is_foreign_epoch(self, epoch: int) -> bool:
        """Return whether ``epoch`` belongs to the standby region and is too high to be in the primary's history."""
        state = self.primary_state
        if state is None or state.region is None:
            return False
        return epoch > state.epoch and epoch % REGION_COUNT != state.region.index

    def get_primary(self) -> ServerTarget | None:
        """Return the leader of `primary_state`, or None if there is none or its address is unknown.

        The server need not be reachable, and its results may be returned only while the read lease is valid.
        """
        state = self.primary_state
        return self._build_primary_target(state, state.leader) if state is not None else None

    def is_lost_with_primary(self, host: str) -> bool:
        """Return whether the primary runs on ``host``, and a node on another host could replace it."""
        primary = self.get_primary()
        if primary is None or primary.host != host:
            return False
        return any(record.postgres_host != host for record in self._records.values())

    def get_candidate(self) -> ServerTarget | None:
        """Return the standby that is being promoted to replace an earlier primary, if any.

        After a switchover to the other region that is its relay, whose epoch is not known yet.
        """
        state = self.primary_state
        remote = self._remote
        if remote is not None and self.is_demoting:
            return self._build_primary_target(remote.state, remote.state.committed.leader)
        if state is None or state.phase is not EpochPhase.PROMOTING:
            return None
        return self._build_primary_target(state, state.candidate) if state.committed.epoch > 0 else None

    @property
    def is_demoting(self) -> bool:
        """True from this region's demotion in a switchover until the other one begins its promotion."""
        region = None if self.cluster_state is None else self.cluster_state.region
        return region is not None and region.final_position is not None and self.primary_state is None

    def _build_primary_target(self, state: ClusterState, member: Member | None) -> ServerTarget | None:
        if member is None:
            return None
        remote = None if state is self.cluster_state else self._remote
        record = self._records.get(member.node) if remote is None else remote.find_node(member.node)
        if record is None:
            return None
        node = member.node if remote is None else f"{state.cluster}/{member.node}"
        host = record.postgres_host
        port = record.postgres_port
        term = 0 if state.region is None else state.region.term
        is_remote = remote is not None
        return ServerTarget(
            node, host, port, state.epoch, True, record.api_url, self.open_socket, self.server_tls, term, is_remote
        )

    def get_standby_agent_urls(self) -> dict[str, str]:
        """Return the agents of the readable standbys, by node."""
        return {target.node: self._records[target.node].api_url for target in self.list_standbys()}

    def list_serving_records(self) -> list[NodeRecord]:
        """Return this region's members whose agent is running and whose server accepts clients."""
        nodes = () if self.cluster_state is None else self.cluster_state.data_nodes
        return [self._records[n] for n in nodes if n in self._live_nodes and self._records[n].is_serving]

    def get_server_address(self, node: str) -> tuple[str, int] | None:
        """Return the host and port of a server of this region."""
        return next(((r.postgres_host, r.postgres_port) for r in self._records.values() if r.member.node == node), None)

    def get_agent_urls_by_server(self) -> dict[tuple[str, int], str]:
        """Return the URLs of this region's agents, by the host and port of their servers."""
        return {(record.postgres_host, record.postgres_port): record.api_url for record in self._records.values()}

    def list_agent_urls(self) -> list[str]:
        """Return the URLs of the agents of `list_servers`, in that order."""
        return [target.api_url for target in self.list_servers()]

    def list_servers(self) -> list[ServerTarget]:
        """Return the primary and the standbys, with their agents' URLs. A primary in the other region comes last."""
        targets = [replace(target, api_url=self._records[target.node].api_url) for target in self.list_standbys()]
        if (primary := self.get_primary()) is not None:
            targets.insert(len(targets) if primary.is_remote else 0, primary)
        return targets

    def is_switchover_pending(self) -> bool:
        """Return whether the cluster state names a switchover target, for which new statements must wait."""
        state = self.primary_state
        return state is not None and state.switchover_target is not None

    def is_upgrade_pending(self) -> bool:
        """Return whether the pending switchover is a major upgrade, which stops the standbys too."""
        return self.cluster_state is not None and self.cluster_state.upgrade is not None

    def is_primary_or_candidate(self, node: str) -> bool:
        """Return whether ``node`` is this region's leader or, during a promotion, the standby being promoted."""
        cluster_state = self.cluster_state
        if cluster_state is None:
            return False
        member = cluster_state.candidate if cluster_state.phase is EpochPhase.PROMOTING else cluster_state.leader
        return member is not None and member.node == node

    def list_standbys(self) -> list[ServerTarget]:
        """Return the live, readable standbys of the committed epoch, sorted by name."""
        cluster_state = self.cluster_state
        if cluster_state is None or (cluster_state.region is not None and cluster_state.region.is_fenced):
            return []
        epoch = cluster_state.committed.epoch
        tls = self.server_tls
        return [
            ServerTarget(node, record.postgres_host, record.postgres_port, epoch, False, "", self.open_socket, tls)
            for node, record in sorted(self._records.items())
            if node in self._live_nodes
            and record.state is NodeState.STANDBY
            and record.epoch == epoch
            and node in cluster_state.voters
            and not self.is_primary_or_candidate(node)
            and self.policy.is_readable(node)
        ]
