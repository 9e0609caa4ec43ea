"""Identification of the primary and the standbys from the cluster state and node records in the DCS."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import structlog

from holdfast.config.policy import DEFAULT_POLICY, Policy
from holdfast.config.settings import TlsSettings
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
from holdfast.security.tokens import Tokens

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class ServerTarget:
    """A server's address, with the role and epoch that it is expected to have."""

    node: str
    host: str
    port: int
    epoch: int
    is_primary: bool
    api_url: str = ""
    socket_dir: str = ""
    """Directory of its Unix socket, or empty to use TCP."""
    tls: ServerTls | None = None

    def is_same(self, other: ServerTarget) -> bool:
        """Return whether the targets are equal apart from the agent's URL."""
        return replace(self, api_url="") == replace(other, api_url="")


class Routing(Versioned):
    """The last known cluster state, policy and node records.

    They remain in effect while the DCS is unavailable, so that a healthy primary continues to serve. A cluster state
    with a lower epoch, as after restoring the DCS from a backup, is logged and ignored.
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
        self.agent_tls: TlsSettings | None = None
        self.auth_tokens = Tokens()
        self.is_dcs_connected = False

    @property
    def auth_token(self) -> str | None:
        """The current token in ``proxy.auth_token_file``, or None if the setting is absent."""
        return next(iter(self.auth_tokens), None)

    def configure_transport(self, sockets: Mapping[str, Path], tls: ServerTls | None) -> bool:
        """Set the Unix socket directories by node and the TLS settings. Return whether they changed."""
        previous = self._sockets, self._tls
        self._sockets, self._tls = {node: str(directory) for node, directory in sockets.items()}, tls
        return (self._sockets, self._tls) != previous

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
        self.version += 1
        self._changed.set()
        self._changed = asyncio.Event()

    def _is_relevant(self, key: str) -> bool:
        is_named_key = key in (self._keys.cluster_state, self._keys.policy)
        return is_named_key or key.startswith((self._keys.nodes, self._keys.addresses))

    async def wait_changed(self) -> None:
        """Wait for the next change. Waiters resume in order of arrival."""
        await self._changed.wait()

    def _apply_put(self, entry: DcsEntry) -> None:
        try:
            if entry.key == self._keys.cluster_state:
                # the read lease also reads this key, and may be ahead of the watch
                if entry.revision >= self._revision:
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
        if old is None or (old.epoch, old.phase, old.switchover_target) != (
            new.epoch,
            new.phase,
            new.switchover_target,
        ):
            log.info("cluster_state.changed", epoch=new.epoch, phase=new.phase, switchover_target=new.switchover_target)

    def _apply_delete(self, key: str) -> None:
        if key == self._keys.cluster_state:
            log.error("cluster_state.deleted", fix="run `holdfast dcs rebuild`; the last known state remains in use")
        elif key == self._keys.policy:
            self.policy = DEFAULT_POLICY
        elif key.startswith(self._keys.nodes):
            self._live_nodes.discard(key.removeprefix(self._keys.nodes))

    @property
    def epoch(self) -> int:
        """The newest known epoch, or 0."""
        return self.cluster_state.epoch if self.cluster_state is not None else 0

    def get_primary(self) -> ServerTarget | None:
        cluster_state = self.cluster_state
        return self._build_primary_target(cluster_state.leader) if cluster_state is not None else None

    def get_candidate(self) -> ServerTarget | None:
        """Return the standby that is being promoted to replace an earlier primary, if any."""
        cluster_state = self.cluster_state
        if cluster_state is None or cluster_state.phase is not EpochPhase.PROMOTING:
            return None
        return self._build_primary_target(cluster_state.candidate) if cluster_state.committed.epoch > 0 else None

    def _build_primary_target(self, member: Member | None) -> ServerTarget | None:
        record = self._records.get(member.node) if member is not None else None
        if record is None:
            return None
        node, host, port = record.member.node, record.postgres_host, record.postgres_port
        return ServerTarget(node, host, port, self.epoch, True, record.api_url, self._sockets.get(node, ""), self._tls)

    def list_agent_urls(self) -> list[str]:
        """Return the URLs of the agents of the primary and the standbys, in that order."""
        targets = filter(None, [self.get_primary(), *self.list_standbys()])
        return [self._records[target.node].api_url for target in targets]

    def is_switchover_pending(self) -> bool:
        return self.cluster_state is not None and self.cluster_state.switchover_target is not None

    def is_primary_or_candidate(self, node: str) -> bool:
        cluster_state = self.cluster_state
        if cluster_state is None:
            return False
        member = cluster_state.candidate if cluster_state.phase is EpochPhase.PROMOTING else cluster_state.leader
        return member is not None and member.node == node

    def list_standbys(self) -> list[ServerTarget]:
        """Return the live, readable standbys of the committed epoch, sorted by name."""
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
            and node in cluster_state.voters
            and not self.is_primary_or_candidate(node)
            and self.policy.is_readable(node)
        ]
