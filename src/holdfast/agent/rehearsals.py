"""The rehearsals of an agent or a witness: periodic trials of what a failover or a restart will need.

`holdfast.api.rehearsal` has the scheduler, and the rehearsals that proxies make too.
"""

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

import aiohttp
from aiohttp import web

from holdfast.agent.config_service import ConfigService
from holdfast.agent.ha_loop import Agent
from holdfast.agent.process_control import VoterSettings
from holdfast.agent.sidecars import SidecarTokens
from holdfast.agent.witness import Witness
from holdfast.api.rehearsal.agents import TokenUse, plan_agent
from holdfast.api.rehearsal.boot import BootRehearsals
from holdfast.api.rehearsal.etcd import EtcdRehearsals
from holdfast.api.rehearsal.process_start import ProcessStart, list_files
from holdfast.api.rehearsal.scheduler import Rehearsal, RehearsalScheduler
from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.config.settings import NodeSettings, PostgresSettings
from holdfast.core.model.api_version import build_api_url
from holdfast.core.model.cluster_state import NodeRecord
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.rehearsal import RehearsalKind, RehearsalReport
from holdfast.core.model.server_profile import PROFILE_PATH, ServerProfile, list_differences
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.interface import Dcs
from holdfast.ha.observation import Observation, PeerState
from holdfast.postgres.config import read_secret
from holdfast.postgres.instance import Instance
from holdfast.postgres.rehearsal import ServerInspector, log_in
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens

_SettingsReader = Callable[[], Awaitable[PostgresSettings | None]]
"""Function that reads the settings of the next start, or returns None if their file is invalid."""
_RUNNING: Final = (ServerStatus.PRIMARY, ServerStatus.STANDBY)


class LocalServerRehearsals:
    """The rehearsals that concern a node's own server: its start, and its agreement with the primary."""

    def __init__(self, instance: Instance, configuration: ConfigService, token: Tokens) -> None:
        self.instance = instance
        self.inspector = ServerInspector(instance, self._try_start)
        self._configuration = configuration
        self._token = token
        self._missing_libraries: set[str] = set()
        self.needed_libraries: list[str] = []
        """The libraries that the upstream has and this standby lacks, and that implement a function."""

    def plan(self, o: Observation, upstream: NodeRecord | None, read_settings: _SettingsReader) -> Iterator[Rehearsal]:
        """List the rehearsals. ``upstream`` is the primary or the relay."""
        if o.server.status is ServerStatus.PRIMARY:
            self._missing_libraries = set()
            self.needed_libraries = []
        if o.server.status not in _RUNNING:
            return
        yield Rehearsal(
            RehearsalKind.START,
            "",
            "PostgreSQL could not start again",
            "Restore the file or setting that the error names, for example with ALTER SYSTEM RESET on this node.",
            partial(self._check_start, read_settings),
            target_state=self.instance.postmaster_pid,
        )
        if upstream is None or upstream.member.node == o.node or not o.server.streaming:
            return
        name = upstream.member.node
        yield Rehearsal(
            RehearsalKind.AGREEMENT,
            name,
            f"a password file differs from that of {name}",
            f"Copy the file from {name}, for example with `scp -p`. The agent needs no reload.",
            lambda is_thorough: self.inspector.check_passwords(),
        )
        if not o.policy.is_promotable(o.node):
            yield Rehearsal(
                RehearsalKind.AGREEMENT,
                name,
                f"queries that work on {name} would fail on this node, which therefore gets no reads",
                f"Install the package that has the file on {name}.",
                partial(self._compare, upstream.api_url, is_promotable=False),
            )
        elif o.cluster_state is not None:
            standbys = [node for node in o.cluster_state.data_nodes if node != o.node]
            yield Rehearsal(
                RehearsalKind.AGREEMENT,
                name,
                "after a promotion, the other nodes could not stream from this one",
                f"Drop unused slots on {o.node}, or raise the parameter and run `holdfast node restart {o.node}`.",
                lambda is_thorough: self.inspector.check_slots(standbys),
            )
            yield Rehearsal(
                RehearsalKind.AGREEMENT,
                name,
                f"after a promotion, clients would not find the configuration of {name}",
                "Make postgres.hba, pg_ident.conf, the parameters and the packages equal on both nodes, and run "
                "`systemctl reload holdfast-agent`. `holdfast config set` changes all nodes together.",
                partial(self._compare, upstream.api_url),
            )

    async def _check_start(self, read_settings: _SettingsReader, is_thorough: bool) -> None:
        await self.inspector.check_start(await read_settings() or self.instance.settings)

    async def _try_start(self, settings: PostgresSettings) -> None:
        if settings == self.instance.settings:
            await self._configuration.check()
        else:
            await self._configuration.reconfigure(settings, dry_run=True)

    async def _compare(self, api_url: str, is_thorough: bool, *, is_promotable: bool = True) -> None:
        headers = self._token.headers
        try:
            async with (
                create_session(self.instance.settings.tls, aiohttp.ClientTimeout()) as session,
                session.get(build_api_url(api_url, PROFILE_PATH), headers=headers, raise_for_status=True) as response,
            ):
                primary = ServerProfile.from_json(await response.read())
        except aiohttp.ClientError, OSError:
            return  # the rehearsal of that agent reports the path
        own = await self.inspector.read_profile(headers["Authorization"].encode())
        if own.config_version != primary.config_version:
            return  # a change is being applied; a node that cannot apply it reports config_rejected
        missing = set(primary.libraries).difference(own.libraries)
        if missing != self._missing_libraries or is_thorough or self.needed_libraries:
            self.needed_libraries = await self.inspector.find_used_libraries(missing) if missing else []
            self._missing_libraries = missing
        differences = list(list_differences(own, primary)) if is_promotable else []
        differences += [f'the standby lacks the file "$libdir/{name}"' for name in self.needed_libraries]
        if differences:
            raise ConfigurationError("; ".join(differences))


class RehearsalService:
    """All rehearsals of a voter. A witness has no ``server``."""

    def __init__(
        self,
        voter: Agent | Witness,
        settings: VoterSettings,
        read_settings: Callable[[], VoterSettings] | None,
        dcs: Dcs,
        token: Tokens,
        server: LocalServerRehearsals | None = None,
    ) -> None:
        self._voter = voter
        self._tls = settings.tls
        self._server = server
        if isinstance(settings, NodeSettings):
            name = settings.node.name
            self._password_file = settings.postgres.replication_password_file
        else:
            name = settings.witness.name
            self._password_file = settings.witness.replication_password_file
        self._ca_file = None if settings.tls is None else settings.tls.ca_file
        if server is not None:
            self._ca_file = server.instance.configuration.tls.ca_file
        self._token_uses = [TokenUse("api.token_file", token, "POST", "/authorize")]
        self._etcd = EtcdRehearsals(dcs, settings.dcs, name)
        command = "witness" if server is None else "agent"
        self._read_settings = read_settings or (lambda: settings)
        self._start = ProcessStart(command, self._read_settings, _load_files)
        self._boot = BootRehearsals(command)
        self._scheduler = RehearsalScheduler(self._plan, list_files(settings))

    async def run(self) -> None:
        await self._scheduler.run()

    def extend_report(self, report: NodeReport) -> NodeReport:
        return replace(report, rehearsals=RehearsalReport(self._scheduler.list_failures(), self._etcd.list_members()))

    def _plan(self) -> Iterator[Rehearsal]:
        yield self._start.rehearsal
        o = self._voter.observation
        if o is None or o.cluster_state is None or o.node not in o.cluster_state.voters:
            return
        yield from self._etcd.plan()
        yield from self._boot.plan(self._etcd.find_own_url())
        records = self._voter.dcs_cache.nodes
        server = self._server
        is_isolated = server is not None and server.instance.configuration.isolation_hba is not None
        for name in o.cluster_state.voters:
            if name == o.node or name not in records:
                continue
            record = records[name]
            peer = o.peers.get(name, PeerState())
            state = record, peer.last_poll_succeeded
            # Unlike a proxy, the other voter presents its own token as soon as that changes.
            yield replace(plan_agent(record, self._tls, self._token_uses, state), is_port_enough=True)
            if _accepts_logins(record, peer) and not is_isolated:
                yield self._plan_login(record, state)
        if server is not None:
            yield from server.plan(o, records.get(o.cluster_state.upstream_node or ""), self._read_postgres_settings)

    async def _read_postgres_settings(self) -> PostgresSettings | None:
        assert self._server is not None
        try:
            settings = await self._server.instance.disk.call("next settings", self._read_settings, None)
        except ConfigurationError:
            return None  # reported for the agent's own start
        return settings.postgres if isinstance(settings, NodeSettings) else None

    def _plan_login(self, record: NodeRecord, state: object) -> Rehearsal:
        name = record.member.node
        host = record.postgres_host
        port = record.postgres_port

        async def attempt(is_thorough: bool) -> None:
            await log_in(host, port, self._password_file, self._ca_file, replicates=self._server is not None)

        return Rehearsal(
            RehearsalKind.SERVER,
            name,
            f"cannot connect to PostgreSQL on {name} ({host}, port {port})",
            f"Open port {port} between the hosts, compare {self._password_file} with the primary's, and run "
            "`holdfast check setup` on both.",
            attempt,
            (host, port),
            state,
            is_port_enough=True,
        )


def _accepts_logins(record: NodeRecord, peer: PeerState) -> bool:
    if peer.last_poll_succeeded and peer.report is not None:
        return peer.report.status in _RUNNING and peer.report.isolation_reason is None
    return record.is_serving


def _load_files(settings: VoterSettings) -> None:
    for name in ("token_file", "read_token_file", "auth_token_file"):
        if (path := getattr(settings.api, name)) is not None:
            Tokens.from_file(path, f"api.{name}")
    SidecarTokens(settings.api.sidecar_file)
    if isinstance(settings, NodeSettings):
        read_secret(settings.postgres.superuser_password_file, "postgres.superuser_password_file")
        read_secret(settings.postgres.replication_password_file, "postgres.replication_password_file")
    else:
        read_secret(settings.witness.replication_password_file, "witness.replication_password_file")


def build_profile_route(server: LocalServerRehearsals | None) -> ServiceRoute:
    """Return the route from which standbys read the `ServerProfile`. The request's token is the key of its digests."""

    async def handle(request: web.Request) -> web.Response:
        try:
            if server is None:
                raise ConfigurationError("a witness has no PostgreSQL server: ask the agent of a node")
            profile = await server.inspector.read_profile(request.headers["Authorization"].encode())
        except HoldfastError as error:
            return build_error_response(error)
        return web.json_response(body=profile.to_json())

    return ServiceRoute("GET", PROFILE_PATH, handle, needs_cluster_token=True)
