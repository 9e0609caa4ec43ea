"""Client for a running cluster: its DCS, agents and proxies."""

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from holdfast.api.agent_client import AgentClient, AgentTimeoutError, AgentUnavailableError, retry_on_timeout
from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.config.settings import ClientSettings
from holdfast.core.config.timeouts import (
    CLIENT_PORT_TIMEOUT_S,
    COMMAND_DCS_TIMEOUT_MS,
    COMMAND_REQUEST_TIMEOUT_S,
    CommandTimeouts,
    Timeouts,
)
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.deadline import MAX_TIMEOUT_PERIODS
from holdfast.core.model.errors import (
    ConfigurationError,
    DcsUnavailableError,
    HoldfastError,
    HostEnvironmentError,
    StoredStateError,
)
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.dcs.interface import ALL_EVENTS
from holdfast.ha.durability import compute_num_sync
from holdfast.ha.zones import ZoneRule
from holdfast.system.files import read_secret
from holdfast.system.waiting import Wait

if TYPE_CHECKING:
    from aiohttp import ClientSession

    from holdfast.dcs.interface import Dcs


class ClusterClient:
    """Connections to one cluster, opened on first use and released by `close`. Call `discover` first.

    Methods that read the DCS raise `DcsUnavailableError`, and `StoredStateError` for an invalid value.
    """

    def __init__(self, settings: ClientSettings, known: ClusterTopology | None = None) -> None:
        """``known`` holds the processes that are known without discovery."""
        self.settings = settings
        self.name = settings.cluster.name
        self.location = f"cluster {self.name}"
        """The cluster's name or directory, for messages."""
        self.topology = self._known = known or ClusterTopology(self.name)
        self.timeouts = CommandTimeouts()
        self.wait_limit_s = math.inf
        """See `AgentClient.wait_limit_s`. Views set it, because they can show the data of the other sources."""
        self.report_errors: dict[str, AgentUnavailableError] = {}
        """By agent, the error of the last request for its report that failed."""
        self._has_lease: dict[str, bool | None] = {}
        """By URL, the last result of `_read_has_lease`."""
        self._keys = DcsKeys(self.name)
        self._dcs: Dcs | None = None
        self._http: ClientSession | None = None

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.topology.nodes

    @property
    def witnesses(self) -> tuple[str, ...]:
        return self.topology.witnesses

    async def discover(self) -> None:
        """Update `topology` from the DCS and, if that is unavailable or has no cluster state, from the agents.

        Raises `DcsUnavailableError` or `ConfigurationError` if no agent's address can be found.
        """
        if not self.is_running():
            return
        failure = None
        try:
            async with self.limit_dcs_wait():
                stored = await self._read_topology()
            self.topology = self._known.merge(stored)
            if stored.is_complete and stored.addresses:
                self.topology = replace(self.topology, nodes=stored.nodes, witnesses=stored.witnesses)
                return
        except DcsUnavailableError as error:
            failure = error
        reported = self.settings.cluster.to_topology()
        urls = dict.fromkeys((*self.settings.api.urls, *(a.api_url for a in self.topology.addresses.values())))
        for topology in await asyncio.gather(*map(self._fetch_topology, urls)):
            reported = reported.merge(topology)
        self.topology = reported.merge(self.topology)
        if self.topology.addresses:
            return
        agents = f"no agent responds at {', '.join(urls)}" if urls else "api.urls names no agent to ask instead"
        if failure is not None:
            raise DcsUnavailableError(f"could not find cluster {self.name}: {failure}; {agents}") from failure
        raise ConfigurationError(
            f"could not find cluster {self.name}: etcd has no record of its agents, and {agents}. "
            "Check cluster.name, dcs.endpoints and api.urls"
        )

    async def _read_topology(self) -> ClusterTopology:
        state = None
        agents = list[NodeRecord]()
        proxies = list[ProxyRecord]()
        # An unreadable value must not prevent the commands that report or replace it.
        with contextlib.suppress(StoredStateError):
            state = await self.read_cluster_state()
        for entry in (await self.dcs().list(self._keys.addresses)).entries:
            with contextlib.suppress(StoredStateError):
                agents.append(NodeRecord.from_json(entry.value))
        for entry in (await self.dcs().list(self._keys.proxy_addresses)).entries:
            with contextlib.suppress(StoredStateError):
                proxies.append(ProxyRecord.from_json(entry.value))
        return ClusterTopology.from_records(self.name, state, agents, [*proxies, *await self.read_sidecars()])

    async def read_sidecars(self) -> list[ProxyRecord]:
        """Return the readable record of each running sidecar process. Raises `DcsUnavailableError`."""
        records = []
        for entry in (await self.dcs().list(self._keys.sidecars)).entries:
            with contextlib.suppress(StoredStateError):
                records.append(ProxyRecord.from_sidecar(entry.key.removeprefix(self._keys.sidecars), entry.value))
        return records

    async def _fetch_topology(self, url: str) -> ClusterTopology:
        try:
            topology = await self.client_for(url, self.auth_headers).fetch_topology()
        except AgentUnavailableError:
            return ClusterTopology(self.name)
        if topology.cluster != self.name:
            raise ConfigurationError(
                f"the agent at {url} belongs to cluster {topology.cluster}, not {self.name}: "
                "correct cluster.name or api.urls"
            )
        return topology

    def dcs(self) -> Dcs:
        """Return the client of the DCS, which is created on first use."""
        if self._dcs is None:
            from holdfast.dcs.etcd import EtcdDcs

            timeouts = Timeouts(dcs_request_timeout_ms=COMMAND_DCS_TIMEOUT_MS)
            self._dcs = EtcdDcs(self.settings.dcs, self.name, timeouts, owner="commands")
        return self._dcs

    @contextlib.asynccontextmanager
    async def limit_dcs_wait(self) -> AsyncIterator[None]:
        """Raise `DcsUnavailableError` early if the block is slow and the agents cannot reach the DCS either."""
        try:
            async with Wait(COMMAND_REQUEST_TIMEOUT_S, is_alive=self._may_dcs_respond):
                yield
        except TimeoutError:
            raise DcsUnavailableError(f"etcd does not respond at {', '.join(self.settings.dcs.endpoints)}") from None

    async def _may_dcs_respond(self) -> bool:
        urls = {*self.settings.api.urls, *(address.api_url for address in self.topology.addresses.values())}
        requests = [AgentClient(self.http(), url).fetch_report(Timeouts().probe_timeout_ms) for url in urls]
        results = await asyncio.gather(*requests, return_exceptions=True)
        reports = [result for result in results if isinstance(result, NodeReport)]
        return not reports or any(report.dcs_connected for report in reports)

    async def _is_alive(self, url: str) -> bool:
        """Return whether the agent or proxy at ``url`` still renews its lease in the DCS."""
        self._has_lease[url] = await self._read_has_lease(url)
        return self._has_lease[url] is True

    async def _read_has_lease(self, url: str) -> bool | None:
        """Return whether the process at ``url`` has a lease, or None if the DCS does not tell."""
        keys = {address.api_url: self._keys.node(name) for name, address in self.topology.addresses.items()}
        proxies = {proxy.api_url: proxy.process_id for proxy in self.topology.proxies}
        with contextlib.suppress(HoldfastError, TimeoutError):
            async with Wait(COMMAND_REQUEST_TIMEOUT_S):
                if url in keys:
                    return await self.dcs().get(keys[url]) is not None
                if url in proxies:
                    leases = await self.dcs().list(f"{self._keys.proxy_epoch(proxies[url])}/")
                    return bool(leases.entries)
        return None

    async def may_be_slow(self, url: str, error: AgentUnavailableError) -> bool:
        """Return whether the agent or proxy at ``url`` may be working although a request has failed with ``error``.

        That requires a timeout, a lease that is not known to have expired, and a port that accepts connections. The
        kernel of a saturated host still accepts them, unlike a lost host or a firewall.
        """
        if not isinstance(error, AgentTimeoutError) or self._has_lease.get(url) is False:
            return False
        address = urlsplit(url)
        try:
            async with Wait(CLIENT_PORT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(address.hostname, address.port or address.scheme)
        except OSError, UnicodeError:
            return False
        writer.transport.abort()
        return True

    async def use_dcs_endpoints(self, endpoints: tuple[str, ...]) -> None:
        """Replace ``dcs.endpoints`` for this client, whose file may not list the current members of etcd."""
        dcs = self.settings.dcs.model_copy(update={"endpoints": endpoints})
        self.settings = self.settings.model_copy(update={"dcs": dcs})
        if self._dcs is not None:
            await self._dcs.close()
            self._dcs = None

    def http(self) -> ClientSession:
        if self._http is None:
            from aiohttp import ClientTimeout

            from holdfast.system.security.http_client import create_session

            timeout = ClientTimeout(total=MAX_TIMEOUT_PERIODS * COMMAND_REQUEST_TIMEOUT_S)
            self._http = create_session(self.settings.tls, timeout)
        return self._http

    async def close(self) -> None:
        if self._http is not None:
            await self._http.close()
            self._http = None
        if self._dcs is not None:
            await self._dcs.close()
            self._dcs = None

    def api_url(self, node: str) -> str:
        """Return the base URL of an agent's or a witness's API. Raises `AgentUnavailableError` if it is unknown."""
        if node not in self.topology.addresses:
            raise AgentUnavailableError(f"the agent of {node} has not published its address")
        return self.topology.addresses[node].api_url

    @property
    def auth_headers(self) -> dict[str, str]:
        """The header with the first token in ``api.token_file``, which is read at each access."""
        token = read_secret(self.settings.api.token_file).partition("\n")[0].strip()
        return {"Authorization": f"Bearer {token}"}

    def client_for(self, url: str, headers: Mapping[str, str] | None = None) -> AgentClient:
        """Return a client for the HTTP API at ``url``, which sends no token unless ``headers`` contain one."""
        return AgentClient(self.http(), url, headers, partial(self._is_alive, url), self.wait_limit_s)

    def agent_client(self, node: str, headers: Mapping[str, str] | None = None) -> AgentClient:
        """Return a client for a node's agent that sends the API token and ``headers``."""
        return self.client_for(self.api_url(node), {**self.auth_headers, **(headers or {})})

    async def download(self, node: str, path: str, name: str, target: Path) -> None:
        """Copy the file ``name`` of an agent's route ``path`` to the new file ``target``, with mode 0600.

        Raises `HostEnvironmentError` if it cannot be read or written, and `AgentUnavailableError`.
        """
        try:
            with os.fdopen(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                async for chunk in self.agent_client(node).download(path, name):
                    file.write(chunk)
        except (HostEnvironmentError, AgentUnavailableError) as error:
            raise type(error)(f"could not read {name} on the host of {node}: {error}") from error
        except OSError as error:
            raise HostEnvironmentError(f"could not write {target}: {error.strerror}") from error

    async def read_cluster_state(self) -> ClusterState | None:
        """Return the cluster state, or None if the DCS has none."""
        entry = await self.dcs().get(self._keys.cluster_state)
        return ClusterState.from_json(entry.value) if entry else None

    async def read_policy(self) -> Policy:
        entry = await self.dcs().get(self._keys.policy)
        return DEFAULT_POLICY if entry is None else Policy.from_json(entry.value)

    async def read_lease(self) -> LeaseRecord | None:
        """Return the record of the leader lease, or None if there is none. The lease may have expired."""
        entry = await self.dcs().get(self._keys.lease)
        return None if entry is None else LeaseRecord.from_json(entry.value)

    async def node_records(self) -> dict[str, NodeRecord]:
        """Return the record that each node has published in the DCS, by node name."""
        snapshot = await self.dcs().list(self._keys.nodes)
        records = [NodeRecord.from_json(entry.value) for entry in snapshot.entries]
        return {record.member.node: record for record in records}

    async def events(self) -> tuple[Event, ...]:
        """Return the event log, oldest first."""
        return await self.dcs().read_events(ALL_EVENTS)

    async def fetch_reports(self) -> dict[str, NodeReport | None]:
        """Return each node's current report, or None if its agent does not respond."""
        return await self._fetch_reports(self.nodes, Timeouts().peer_timeout_ms)

    async def fetch_known_reports(self) -> dict[str, NodeReport | None]:
        """Return the reports of the nodes, and of any other agent whose address is known."""
        others = (name for name, address in self.topology.addresses.items() if address.postgres_port)
        return await self.fetch_required_reports(*dict.fromkeys((*self.nodes, *others)))

    async def fetch_required_reports(self, *names: str) -> dict[str, NodeReport | None]:
        """Return reports without which a command fails. The timeout allows for a TLS handshake from a distant host."""
        return await self._fetch_reports(names, Timeouts().dcs_request_timeout_ms)

    async def fetch_voter_reports(self) -> dict[str, NodeReport | None]:
        """Return the reports of nodes and witnesses, with a timeout long enough for a busy agent."""
        return await self._fetch_reports((*self.nodes, *self.witnesses), Timeouts().probe_timeout_ms)

    async def _fetch_reports(self, names: tuple[str, ...], timeout_ms: int) -> dict[str, NodeReport | None]:
        async def fetch(name: str) -> NodeReport | None:
            try:
                return await self.client_for(self.api_url(name)).fetch_report(timeout_ms)
            except AgentUnavailableError as error:
                self.report_errors[name] = error
                return None

        return dict(zip(names, await asyncio.gather(*map(fetch, names)), strict=True))

    async def find_serving_primary(self) -> str | None:
        """Return the leader named in the cluster state, if its agent confirms that it accepts writes."""
        with contextlib.suppress(DcsUnavailableError, AgentUnavailableError):
            return await self._query_serving_primary()
        return None

    async def require_serving_primary(self, action: str) -> str:
        """Return the primary. Raises `HoldfastError`, which names ``action``, if there is none or it is unknown."""
        try:
            primary = await retry_on_timeout(self._query_serving_primary)
        except AgentUnavailableError as error:
            raise AgentUnavailableError(
                f"cannot {action}: the state of the primary is unknown, because its agent does not respond ({error}). "
                "See `holdfast status`"
            ) from error
        if primary is None:
            raise HoldfastError(f"cannot {action}: no primary is serving. See `holdfast status`")
        return primary

    async def _query_serving_primary(self) -> str | None:
        state = await self.read_cluster_state()
        if state is None or state.leader is None:
            return None
        node = state.leader.node
        return node if await self.client_for(self.api_url(node)).is_primary() else None

    async def require_primary_region(self, action: str) -> None:
        """Raise `HoldfastError` if the other region has the primary. A failure of the DCS is left to ``action``."""
        with contextlib.suppress(DcsUnavailableError, StoredStateError):
            if (state := await self.read_cluster_state()) is not None and state.no_primary_reason is not None:
                raise HoldfastError(f"cannot {action}: {state.no_primary_reason}")

    async def awaits_rejoin(self) -> bool:
        """Return whether this region is fenced or has diverged, so that only ``region rejoin`` makes it serve."""
        reports = (await self.fetch_reports()).values()
        return any(r is not None and r.goal_state in ("region_fenced", "region_diverged") for r in reports)

    async def has_started(self) -> bool:
        """Return whether the primary accepts writes, the relay serves reads, or the region `awaits_rejoin`."""
        with contextlib.suppress(DcsUnavailableError, AgentUnavailableError):
            if (state := await self.read_cluster_state()) is not None and state.relay is not None:
                return await self.awaits_rejoin() or await self.client_for(self.api_url(state.relay)).is_replica()
        return await self.find_serving_primary() is not None

    async def wait_until_serving(self, progress: Callable[[str], None]) -> None:
        """Wait until the cluster `has_started`. Raises `HoldfastError` on timeout."""
        progress("waiting for a primary")
        if not await Wait(self.timeouts.local_start_timeout_ms / 1000).until(self.has_started):
            raise HoldfastError(f"timed out waiting for a primary; {self.format_log_hint()}")

    async def wait_until_healthy(self, deadline_s: float) -> bool:
        """Wait until a primary serves and every other node is a streaming, non-isolated quorum member.

        In a standby region, every node must stream and serve reads. Returns False if that does not happen within
        ``deadline_s`` seconds.
        """
        wait = Wait.fixed(deadline_s, poll_s=self.timeouts.local_poll_interval_ms / 1000)
        while True:
            with contextlib.suppress(DcsUnavailableError):
                if await self._is_healthy():
                    return True
            if not await wait.pause():
                return False

    async def _is_healthy(self) -> bool:
        cluster_state = await self.read_cluster_state()
        if cluster_state is not None and cluster_state.relay is not None:
            serving = {n for n, r in (await self.node_records()).items() if r.epoch == cluster_state.committed.epoch}
            return all(r is not None and r.streaming and n in serving for n, r in (await self.fetch_reports()).items())
        if cluster_state is None or cluster_state.phase is not EpochPhase.SERVING:
            return False
        leader = cluster_state.committed.leader
        quorum = cluster_state.committed.quorum
        policy = await self.read_policy()
        zones = ZoneRule(policy, cluster_state.data_nodes)
        expected = {node for node in self.nodes if node != leader.node and not zones.excludes(leader.node, node)}
        if {m.node for m in quorum.members} != expected:
            return False
        if cluster_state.is_single_node:
            return await self.find_serving_primary() is not None
        if quorum.num_sync == 0 and policy.durability is not Durability.ASYNCHRONOUS:
            return False
        if quorum.num_sync < (compute_num_sync(policy, len(expected)) or 0):  # it is raised after the members are added
            return False
        reports = await self.fetch_reports()
        records = {name: r for name, r in (await self.node_records()).items() if name in cluster_state.voters}
        primary = reports[leader.node]
        return (
            primary is not None  # a node record in the DCS outlives its agent
            # The primary's agent decides on a switchover, and sees a returning standby later than the standby does.
            and quorum.members <= {replica.member for replica in primary.replicas if replica.state == "streaming"}
            and all(
                report is not None
                and report.status is ServerStatus.STANDBY
                and report.streaming
                and report.is_wal_verified
                and report.isolation_reason is None
                for name, report in reports.items()
                if name != leader.node
            )
            and set(records) - set(self.witnesses) == set(self.nodes)
            and all((r.state is NodeState.PRIMARY) == (n == leader.node) for n, r in records.items())
        )

    # The remaining members need access to the cluster's hosts. A sandbox overrides these defaults.

    def can_start_node(self, name: str) -> bool:
        """Return whether `start_node` can provide a node of this name."""
        return False

    def start_node(self, name: str) -> None:
        """Create a node's directories and configuration unless they exist, and start its agent."""
        raise HoldfastError(f"could not start {name}: start its agent on its host")

    async def release_node(self, name: str) -> None:
        """Stop the agent of a removed node if this client controls it, and keep its data."""

    def is_supervised(self) -> bool:
        """Return whether processes that exit are restarted."""
        return True

    def is_running(self) -> bool:
        """Return False if no process of the cluster is running."""
        return True

    async def diagnose(self, reports: Mapping[str, NodeReport | None]) -> tuple[Finding, ...]:
        """Describe crashing processes and nodes that fail to join."""
        return tuple(
            Finding("operator_required", Severity.ALARM, report.alarm, subject=name)
            for name, report in reports.items()
            if report and report.alarm
        )

    def format_log_hint(self) -> str:
        """Return the end of an error message that tells the operator where the logs are."""
        return "see the agent and proxy logs"
