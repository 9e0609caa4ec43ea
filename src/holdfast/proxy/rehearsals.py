"""The rehearsals of a proxy: its own start, and new connections to each server, agent and etcd member."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address

from holdfast.api.rehearsal.agents import TokenUse, parse_address, plan_agent
from holdfast.api.rehearsal.boot import BootRehearsals
from holdfast.api.rehearsal.etcd import EtcdRehearsals
from holdfast.api.rehearsal.process_start import ProcessStart
from holdfast.api.rehearsal.scheduler import Rehearsal
from holdfast.core.config.settings import ProxySettings
from holdfast.core.model.cluster_state import NodeRecord
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.core.model.role_lookup import ROLE_PATH, RoleLookup, may_admit_host
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast.dcs.interface import Dcs
from holdfast.proxy.net.tls import ServerTls, create_frontend_context
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.routing.router import Routing
from holdfast.system.security.tokens import Tokens


class ProxyRehearsals:
    """The plan of a proxy. ``get_settings`` returns the settings in use, and ``read_settings`` reads their file."""

    def __init__(
        self,
        routing: Routing,
        dcs: Dcs,
        get_settings: Callable[[], ProxySettings],
        read_settings: Callable[[], ProxySettings],
    ) -> None:
        self._routing = routing
        self._get_settings = get_settings
        self._etcd = EtcdRehearsals(dcs, get_settings().dcs)
        self._boot = BootRehearsals("proxy")
        self._start = ProcessStart("proxy", read_settings, _load_files)
        self._refused_addresses: dict[str, str] = {}
        """This proxy's address, for each node whose HBA rules do not admit it."""

    def plan(self) -> Iterator[Rehearsal]:
        routing = self._routing
        yield self._start.rehearsal
        if routing.cluster_state is None:
            return
        yield from self._etcd.plan()
        yield from self._boot.plan()
        uses = list(self._list_token_uses())
        for record in routing.list_serving_records():
            name = record.member.node
            host = record.postgres_host
            port = record.postgres_port
            yield plan_agent(record, routing.agents.tls, uses, record)
            if name in self._refused_addresses:
                yield self._plan_admission(record, uses)
            yield Rehearsal(
                RehearsalKind.SERVER,
                name,
                f"cannot connect to PostgreSQL on {name} ({host}, port {port})",
                f"Open port {port} between the hosts, and run `holdfast check setup` on the proxy's host.",
                partial(connect_without_login, host, port, routing.server_tls),
                (host, port),
                record,
                is_port_enough=True,
            )

    def _plan_admission(self, record: NodeRecord, uses: Sequence[TokenUse]) -> Rehearsal:
        name = record.member.node

        async def attempt(is_thorough: bool) -> None:
            await plan_agent(record, self._routing.agents.tls, uses, record).attempt(is_thorough)
            if address := self._refused_addresses.get(name):
                raise ConfigurationError(f'no rule in pg_hba.conf admits an application from host "{address}"')

        message = f"PostgreSQL on {name} would refuse the proxy's logins"
        hint = "Admit the proxy's address with `holdfast config set --hba RULE`, or in postgres.hba on every node."
        return Rehearsal(RehearsalKind.SERVER, name, message, hint, attempt, target_state=record)

    def _examine_rules(self, record: NodeRecord, response: str) -> None:
        name = record.member.node
        lookup = RoleLookup.model_validate_json(response)
        self._refused_addresses.pop(name, None)
        # On another network, PostgreSQL sees another address than its agent does.
        is_same_path = parse_address(record.api_url)[0] == record.postgres_host
        if not lookup.caller_address or not is_same_path:
            return
        address = ip_address(lookup.caller_address.removeprefix("::ffff:"))
        if not may_admit_host(lookup.hba_rules, address, is_encrypted=self._routing.server_tls is not None):
            self._refused_addresses[name] = str(address)

    def _list_token_uses(self) -> Iterator[TokenUse]:
        proxy = self._get_settings().proxy
        path = "/live" if proxy.agent_token_file is None else "/topology"
        yield TokenUse("proxy.agent_token_file", self._routing.agents.token.tokens, "GET", path)
        if proxy.auth_token_file is not None:
            # This role cannot log in, so the response contains no secret.
            path = f"{ROLE_PATH}?name=pg_monitor"
            yield TokenUse("proxy.auth_token_file", self._routing.auth_tokens, "GET", path, self._examine_rules)


async def connect_without_login(host: str, port: int, tls: ServerTls | None, is_thorough: bool) -> None:
    """Connect to a server and verify it; the proxy has no role of its own. Raises `OSError`."""
    reader, writer = await asyncio.open_connection(host, port)
    try:
        if tls is not None:
            writer.write(TLS_REQUEST)
            response = await reader.read(1)
            if response == b"S":
                await writer.start_tls((tls.with_certificate or tls).context, server_hostname=host)
            elif response == b"N" and tls.mode != "prefer":
                raise ConnectionRefusedError("server does not support TLS")
            elif not response:
                raise ConnectionResetError("server closed the connection unexpectedly")
    finally:
        writer.close()  # PostgreSQL would log an end without TLS's close_notify


def _load_files(settings: ProxySettings) -> None:
    proxy = settings.proxy
    create_frontend_context(proxy)
    ServerTls.from_settings(proxy)
    UserRegistry.from_settings(proxy)
    for name in ("agent_token_file", "auth_token_file"):
        if (path := getattr(proxy, name)) is not None:
            Tokens.from_file(path, f"proxy.{name}")
