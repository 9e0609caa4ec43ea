"""Which server serves what: the register's and the nodes' word, and nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import structlog

from holdfast.config.policy import DEFAULT_POLICY, Policy
from holdfast.dcs.interface import (
    DcsEntry,
    KeyDeleted,
    KeyPut,
    WatchConnected,
    WatchDisconnected,
    WatchEvent,
    WatchResync,
)
from holdfast.model.cluster_state import ClusterState, EpochPhase, Member, NodeRecord, NodeState
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import StoredStateError
from holdfast.proxy.net.tls import ServerTls
from holdfast.proxy.routing.agent_token import AgentToken
from holdfast.proxy.routing.route_cache import Versioned

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class ServerTarget:
    """A server to connect to, what it must prove to be, and in which epoch that was said."""

    node: str
    host: str
    port: int
    epoch: int
    is_primary: bool
    api_url: str = ""
    socket_dir: str = ""
    """Where its Unix socket is, if it may be reached there."""
    tls: ServerTls | None = None
    """How it is asked to encrypt, if it is not reached there."""

    def is_same(self, other: ServerTarget) -> bool:
        """Whether a connection to the other one is as good, wherever its agent is asked."""
        return replace(self, api_url="") == replace(other, api_url="")


class Routing(Versioned):
    """The last word heard. Changes come in through `apply`; whoever waits for one uses `wait_changed`.

    While the store is away the last word stays in force: a healthy primary goes on serving. An epoch never goes back:
    a register that does is ignored and logged, for it comes from a store restored from a backup.
    """

    def __init__(self, cluster: str) -> None:
        super().__init__()
        self._sockets: dict[str, str] = {}
        self._tls: ServerTls | None = None
        self._keys = DcsKeys(cluster)
        self._records: dict[str, NodeRecord] = {}
        self._live_nodes: set[str] = set()
        self._revision = 0
        self._changed = asyncio.Event()
        self.cluster_state: ClusterState | None = None
        self.policy = DEFAULT_POLICY
        self.agent_token = AgentToken()
        self.is_dcs_connected = False

    def configure_transport(self, sockets: Mapping[str, Path], tls: ServerTls | None) -> bool:
        """How servers are reached from now on: by which directories' Unix sockets, by node, and whether encrypted.

        Returns whether that is another way than before.
        """
        previous = self._sockets, self._tls
        self._sockets, self._tls = {node: str(directory) for node, directory in sockets.items()}, tls
        return (self._sockets, self._tls) != previous

    def apply(self, change: WatchEvent) -> bool:
        """Take one change of the store; returns whether it matters for routing."""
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
                for entry in snapshot.entries:
                    self._apply_put(entry)
                self.is_dcs_connected = True
            case WatchConnected():
                self.is_dcs_connected = True
            case WatchDisconnected(reason):
                self.is_dcs_connected = False
                log.warning("dcs.unavailable", reason=reason)
        self.notify_changed()
        return True

    def notify_changed(self) -> None:
        """Whoever waits shall look again."""
        self.version += 1
        self._changed.set()
        self._changed = asyncio.Event()

    def _is_relevant(self, key: str) -> bool:
        is_named_key = key in (self._keys.cluster_state, self._keys.policy)
        return is_named_key or key.startswith((self._keys.nodes, self._keys.addresses))

    async def wait_changed(self) -> None:
        """Until the next change. Waiters go on in the order in which they came."""
        await self._changed.wait()

    def _apply_put(self, entry: DcsEntry) -> None:
        try:
            if entry.key == self._keys.cluster_state:
                if entry.revision >= self._revision:  # it is read beside the watch, and the watch may be behind
                    self._revision = entry.revision
                    self._apply_cluster_state(ClusterState.from_json(entry.value))
            elif entry.key == self._keys.policy:
                self.policy = Policy.from_json(entry.value)
            elif entry.key.startswith(self._keys.nodes):
                record = NodeRecord.from_json(entry.value)
                self._records[record.member.node] = record
                self._live_nodes.add(record.member.node)
            elif entry.key.startswith(self._keys.addresses):
                address = NodeRecord.from_json(entry.value)
                existing = self._records.get(address.member.node)
                self._records[address.member.node] = existing.with_address(address) if existing is not None else address
        except StoredStateError as error:
            log.error("dcs.unreadable", key=entry.key, error=str(error))

    def _apply_cluster_state(self, cluster_state: ClusterState) -> None:
        old = self.cluster_state
        if old is not None and old.cluster_id != cluster_state.cluster_id:
            log.error(
                "cluster_state.cluster_id_mismatch", fix="restart the proxy if the cluster was made anew on purpose"
            )
            return
        if old is not None and cluster_state.epoch < old.epoch:
            log.error("cluster_state.epoch_regressed", epoch=cluster_state.epoch, seen=old.epoch)
            return
        self.cluster_state = cluster_state
        if old is None or (old.epoch, old.phase, old.switchover_target) != (
            cluster_state.epoch,
            cluster_state.phase,
            cluster_state.switchover_target,
        ):
            log.info(
                "cluster_state.changed",
                epoch=cluster_state.epoch,
                phase=cluster_state.phase,
                handover=cluster_state.switchover_target,
            )

    def _apply_delete(self, key: str) -> None:
        if key == self._keys.cluster_state:
            log.error("cluster_state.deleted", fix="the last word stays in force; run `holdfast recover`")
        elif key == self._keys.policy:
            self.policy = DEFAULT_POLICY
        elif key.startswith(self._keys.nodes):
            self._live_nodes.discard(key.removeprefix(self._keys.nodes))

    @property
    def epoch(self) -> int:
        """The newest epoch heard of; 0 before the first."""
        return self.cluster_state.epoch if self.cluster_state is not None else 0

    def get_primary(self) -> ServerTarget | None:
        """The primary, while one serves."""
        cluster_state = self.cluster_state
        return self._build_primary_target(cluster_state.leader) if cluster_state is not None else None

    def get_candidate(self) -> ServerTarget | None:
        """Who becomes the primary, while it is promoted in place of another."""
        cluster_state = self.cluster_state
        is_replacing = (
            cluster_state is not None
            and cluster_state.phase is EpochPhase.PROMOTING
            and cluster_state.committed.epoch > 0
        )
        return (
            self._build_primary_target(cluster_state.candidate) if cluster_state is not None and is_replacing else None
        )

    def _build_primary_target(self, member: Member | None) -> ServerTarget | None:
        record = self._records.get(member.node) if member is not None else None
        if record is None:
            return None
        node, host, port = record.member.node, record.postgres_host, record.postgres_port
        return ServerTarget(node, host, port, self.epoch, True, record.api_url, self._sockets.get(node, ""), self._tls)

    def is_switchover_pending(self) -> bool:
        """Whether a switchover is on its way: new work waits, though the primary still serves."""
        return self.cluster_state is not None and self.cluster_state.switchover_target is not None

    def is_primary_or_candidate(self, node: str) -> bool:
        """Whether a node is the primary or about to become it."""
        cluster_state = self.cluster_state
        if cluster_state is None:
            return False
        member = cluster_state.candidate if cluster_state.phase is EpochPhase.PROMOTING else cluster_state.leader
        return member is not None and member.node == node

    def list_standbys(self) -> list[ServerTarget]:
        """The standbys that follow the committed leader, and that clients may read from, by name."""
        cluster_state = self.cluster_state
        if cluster_state is None:
            return []
        epoch, sockets, tls = cluster_state.committed.epoch, self._sockets, self._tls
        return [
            ServerTarget(node, record.postgres_host, record.postgres_port, epoch, False, "", sockets.get(node, ""), tls)
            for node, record in sorted(self._records.items())
            if node in self._live_nodes
            and record.state is NodeState.STANDBY
            and record.epoch == epoch
            and not self.is_primary_or_candidate(node)
            and self.policy.is_readable(node)
        ]
