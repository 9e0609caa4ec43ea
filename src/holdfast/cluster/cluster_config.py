"""Reading and changing the cluster-wide PostgreSQL configuration."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.requests import get_requester, record_audit_event
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.core.model.hba import find_hba_warnings, has_secret
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.system.waiting import Wait

NodeStatuses = Mapping[str, NodeConfigStatus | None]
"""Each node's status; None if its agent does not respond."""


@dataclass(frozen=True, slots=True)
class ConfigSnapshot:
    """The newest configuration. ``revision`` is that of the DCS key, or None if the DCS is unavailable."""

    config: ClusterConfig
    revision: int | None
    nodes: NodeStatuses


@dataclass(frozen=True, slots=True)
class ConfigChangeResult:
    """The result of `change_config`. Without ``differences``, nothing had to be changed."""

    version: int
    differences: tuple[str, ...] = ()
    unchecked_nodes: tuple[str, ...] = ()
    nodes: NodeStatuses = field(default_factory=dict)
    warnings: tuple[str, ...] = ()

    @property
    def pending_nodes(self) -> list[str]:
        """The nodes whose servers do not use this version yet."""
        return [
            name
            for name, status in self.nodes.items()
            if status is None
            or status.started_at is None
            or not status.is_applied
            or status.config.version < self.version
        ]

    @property
    def ok(self) -> bool:
        """False if the agent of a running server has rejected this version."""
        return not any(status and status.error and status.started_at for status in self.nodes.values())


async def fetch_statuses(cluster: ClusterClient) -> NodeStatuses:
    async def fetch(node: str) -> NodeConfigStatus | None:
        try:
            return await cluster.agent_client(node).fetch_config_status()
        except AgentUnavailableError:
            return None

    return dict(zip(cluster.nodes, await asyncio.gather(*map(fetch, cluster.nodes)), strict=True))


async def read_config(cluster: ClusterClient) -> ConfigSnapshot:
    """Read the DCS and the agents' copies. Raises `DcsUnavailableError` if none of them is available."""
    nodes = await fetch_statuses(cluster)
    copies = [status.config for status in nodes.values() if status is not None]
    revision = None
    try:
        entry = await cluster.dcs().get(DcsKeys(cluster.name).config)
        revision = ABSENT_REVISION if entry is None else entry.revision
        copies.insert(0, ClusterConfig() if entry is None else ClusterConfig.from_json(entry.value))
    except DcsUnavailableError:
        if not copies:
            raise
    return ConfigSnapshot(max(copies, key=lambda config: config.changed_at_ms), revision, nodes)


async def change_config(
    cluster: ClusterClient,
    base: ConfigSnapshot,
    parameters: Mapping[str, str],
    hba: Sequence[str],
    *,
    dry_run: bool = False,
    progress: Callable[[str], None] = lambda message: None,
) -> ConfigChangeResult:
    """Have every responding node check the new values, store them, and wait until those nodes have reloaded.

    Raises `ConfigurationError` if a node rejects them, and `HoldfastError` if the configuration is no longer ``base``.
    """
    if base.revision is None:
        raise DcsUnavailableError("cannot change the configuration: etcd is unavailable; see `holdfast status`")
    if any(has_secret(rule) and rule not in base.config.hba for rule in hba):
        raise ConfigurationError(
            "cannot store an HBA rule with ldapbindpasswd or radiussecrets: proxies and read-only users can read the "
            "cluster-wide configuration; put the rule into postgres.hba on every node"
        )
    config = base.config.revise(parameters, hba, get_requester(cluster).author, round(time.time() * 1000))
    if config is base.config:
        return ConfigChangeResult(config.version, nodes=base.nodes)
    # An adopted cluster may have begun with lower values, which must not block other changes.
    _check_minimums(dict(parameters.items() - base.config.parameters.items()), len(cluster.nodes))
    progress(f"checking the configuration on {', '.join(cluster.nodes)}")
    unchecked = await _check_on_nodes(cluster, config)
    differences = config.history[-1].differences
    known = find_hba_warnings(base.config.hba)
    warnings = tuple(warning for warning in find_hba_warnings(config.hba) if warning not in known)
    if dry_run:
        return ConfigChangeResult(config.version, differences, unchecked, warnings=warnings)
    if await cluster.dcs().compare_and_swap(DcsKeys(cluster.name).config, config.to_json(), base.revision) is None:
        raise HoldfastError(
            "the configuration was changed concurrently, and this change was not applied: "
            "check `holdfast config history` and try again"
        )
    # Values are left out, because the event log needs only the read token.
    names = list(base.config.list_changed_parameters(parameters))
    if base.config.list_changed_rules(hba):
        names.append("HBA rules")
    await record_audit_event(cluster, "config.changed", version=config.version, names=", ".join(names))
    progress(f"stored version {config.version}; waiting for the nodes to reload")
    return ConfigChangeResult(
        config.version, differences, unchecked, await wait_until_applied(cluster, config), warnings
    )


def _check_minimums(parameters: Mapping[str, str], node_count: int) -> None:
    """Refuse values with which PostgreSQL would start, but replication or the agents would fail."""
    minimums = {
        "max_wal_senders": (node_count + 2, "the standbys and a clone need"),
        "max_replication_slots": (node_count + 2, "the standbys and a rewind need"),
        "superuser_reserved_connections": (12, "the agent needs"),
    }
    for name, (minimum, reason) in minimums.items():
        value = parameters.get(name, str(minimum)).strip()
        if not value.isdecimal() or int(value) < minimum:
            raise ConfigurationError(f"{name} = {value!r} is unsafe: {reason} an integer of at least {minimum}")


async def _check_on_nodes(cluster: ClusterClient, config: ClusterConfig) -> tuple[str, ...]:
    """Return the nodes that could not check ``config``. Raises `ConfigurationError` if any node rejects it."""
    body = {"parameters": config.parameters, "hba": config.hba}
    rejections: dict[str, list[str]] = {}
    failures: dict[str, str] = {}

    async def check(node: str) -> None:
        try:
            reply = await cluster.agent_client(node).submit("/config/check", body, 2 * Timeouts.config_check_timeout_ms)
        except AgentUnavailableError as error:
            failures[node] = str(error)
            return
        if reply.status == HTTPStatus.BAD_REQUEST:
            rejections.setdefault(reply.message, []).append(node)
        elif not reply.ok:
            failures[node] = reply.message

    await asyncio.gather(*map(check, cluster.nodes))
    if rejections:
        reasons = "; ".join(f"{', '.join(sorted(nodes))}: {message}" for message, nodes in rejections.items())
        raise ConfigurationError(f"the configuration was rejected, and nothing was changed. {reasons}")
    state = await cluster.read_cluster_state()
    # A node that has no data directory yet accepts everything, so the primary's answer is required.
    if state is None or state.committed.leader.node in failures:
        reason = "there is none" if state is None else failures[state.committed.leader.node]
        raise HoldfastError(f"could not check the configuration on the primary: {reason}; see `holdfast status`")
    return tuple(sorted(failures))


async def wait_until_applied(cluster: ClusterClient, config: ClusterConfig) -> NodeStatuses:
    """Wait until every running server has reloaded or rejected ``config``, or a timeout expires."""
    wait = Wait(Timeouts.config_check_timeout_ms / 1000)
    while True:
        statuses = await fetch_statuses(cluster)
        running = [status for status in statuses.values() if status is not None and status.started_at is not None]
        if all(status.error or has_applied(status, config) for status in running) or not await wait.pause():
            return statuses


def has_applied(status: NodeConfigStatus, config: ClusterConfig) -> bool:
    """Return whether the node has applied ``config`` or a later configuration."""
    return status.is_applied and status.config.changed_at_ms >= config.changed_at_ms
