"""Servers with TLS, their agents' login routes, a company CA and a directory, for comparisons of logins."""

import asyncio
import hashlib
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any

import psutil
import psycopg
import pytest

from holdfast.agent.role_lookup import RoleReader
from holdfast.core.model.cluster_state import NodeRecord, NodeState
from holdfast.postgres.session import SuperuserSession
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.sockets import listen
from tests.support.logins import BASE_DN, CompanyCa, Directory
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Cluster, fetch, member
from tests.support.proxy.fixtures import new_home
from tests.support.proxy.servers import Server
from tests.support.tls import write_credentials

MD5_SECRET = "md5" + hashlib.md5(b"oldlegacy", usedforsecurity=False).hexdigest()
BOB: dict[str, Any] = {"user": "bob", "password": "sesame"}
LEGACY: dict[str, Any] = {"user": "legacy", "password": "old"}
_LDAP_SUPPORT_QUERY = "select name from pg_config where setting ~ 'ldap'"
IDENT = "m holdfast-proxy alice\nm /^(.*)@example\\.com$ \\1\n"


class Site:
    """The parts that several tests can share."""

    def __init__(self, template: Server, stack: ExitStack) -> None:
        self._template = template
        self._stack = stack
        self.home = new_home()
        stack.callback(shutil.rmtree, self.home)
        self.tls = write_credentials(self.home / "host", CertificateAuthority.create("cluster"))
        for path in (self.home / "host", *(self.home / "host").iterdir()):
            shutil.chown(path, self.home.owner())
        self.ca = CompanyCa(self.home / "company")
        self.proxy_certificate = self.ca.issue("CN=holdfast-proxy")
        self.directory = Directory(self.home, self.tls)
        stack.callback(self.directory.stop)
        self.ldap = f"ldap ldapserver=127.0.0.1 ldapport={self.directory.port}"
        self.simple_bind = f'{self.ldap} ldapprefix="uid=" ldapsuffix=",{BASE_DN}"'
        self.servers: list[Server] = []
        self.primary = self.add_server("n1")

    def add_server(self, name: str) -> Server:
        server = Server(self.home, name, self._template.bin_dir)
        server.copy(self._template)
        with (server.data / "postgresql.conf").open("a") as file:
            file.write(f"ssl = on\nssl_cert_file = '{self.tls.cert_file}'\nssl_key_file = '{self.tls.key_file}'\n")
            file.write("ssl_ca_file = '../company/ca.crt'\nssl_crl_file = '../company/company.crl'\n")
        if self.servers:
            server.follow(self.servers[0])
        self.servers.append(server)
        self._stack.callback(server.kill)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LDAPTLS_CACERT", str(self.tls.ca_file))
            server.start()
        return server

    def configure(self, *rules: str, ident: str = IDENT) -> None:
        """Replace the rules and maps, and reload. Other roles use SCRAM, also on the Unix socket."""
        if any(" ldap " in rule for rule in rules) and not self.primary.query(_LDAP_SUPPORT_QUERY):
            pytest.skip("PostgreSQL was built without LDAP")
        own = "local all postgres trust", "host replication postgres all trust"
        general = "host all all all scram-sha-256", "local all all scram-sha-256"
        for server in self.servers:
            (server.data / "pg_hba.conf").write_text("\n".join([*own, *rules, *general, ""]))
            (server.data / "pg_ident.conf").write_text(ident)
            assert server.query("select line_number, error from pg_hba_file_rules where type is null") == []
        self.reload()

    def count_authenticating(self, user: str) -> int:
        """Count the primary's backends that are authenticating a user, which pg_stat_activity may not show."""
        assert self.primary.process is not None
        count = 0
        for child in psutil.Process(self.primary.process.pid).children():
            with suppress(psutil.NoSuchProcess):
                count += {user, "authentication"} <= set(" ".join(child.cmdline()).split())
        return count

    def reload(self) -> None:
        for server in self.servers:
            ((loaded, _),) = server.query("select pg_conf_load_time()::text, pg_reload_conf()")
            server.wait_for(f"select pg_conf_load_time() > '{loaded}'")


@contextmanager
def open_site(template: Server) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(template, stack)


class Logins:
    """One test's proxy and agents."""

    def __init__(self, site: Site, cluster: Cluster, stack: AsyncExitStack) -> None:
        self.site = site
        self.cluster = cluster
        self._stack = stack

    async def publish(self, server: Server, state: NodeState, epoch: int = 1) -> None:
        """Start an agent's routes for a server, and announce it in this role."""
        session = SuperuserSession(lambda: str(server.home), server.port, lambda: "", 30_000)
        self._stack.push_async_callback(session.close)
        self.reader = RoleReader(lambda: session)
        routes = [
            HttpRoute(method, path, handler, ("auth",)) for method, path, handler, _ in self.reader.build_routes()
        ]
        http = HttpServer({}, routes)
        port = free_port()
        await http.start(await listen("127.0.0.1", port, 64))
        self._stack.push_async_callback(http.stop)
        if state is NodeState.PRIMARY:
            await self.cluster.serve(server, epoch)
        record = NodeRecord(member(server.name), state, epoch, "127.0.0.1", server.port, f"http://127.0.0.1:{port}")
        await self.cluster.dcs.put(KEYS.node(server.name), record.to_json())

    async def start_proxy(self, **overrides: Any) -> Proxy:
        """Start a proxy, by default with transaction pooling, in which the server does not check each client."""
        tls = self.site.tls
        (token_file := self.cluster.tmp_path / "auth-token").write_text("auth")
        values: dict[str, Any] = {
            "auth_token_file": token_file,
            "pool_mode": "transaction",
            "tls_cert_file": tls.cert_file,
            "tls_key_file": tls.key_file,
            "server_tls_mode": "verify-full",
            "server_tls_ca_file": tls.ca_file,
            "server_tls_cert_file": self.site.proxy_certificate,
        }
        settings = self.cluster.settings(**values | overrides)
        self.cluster.proxy = proxy = Proxy(settings, self.cluster.dcs, UserRegistry.from_settings(settings.proxy))
        await proxy.start()
        return proxy

    async def connect(self, **options: Any) -> psycopg.AsyncConnection[tuple[Any, ...]]:
        """Open a session that lasts until the end of the test."""
        connection = await self.cluster.connect(sslmode="require", **options)
        self._stack.push_async_callback(connection.close)
        return connection

    async def attempt(self, **options: Any) -> str | None:
        """Return the error of a login, or None if the session has the requested role."""
        try:
            connection = await self.connect(**options)
        except psycopg.OperationalError as error:
            return str(error)
        async with connection:
            assert await fetch(connection, "select session_user") == options.get("user", "app")
        return None

    async def is_admitted(self, **options: Any) -> bool:
        """Return the result of a login, which must be the same directly and through both ports."""
        ports = self.site.primary.port, self.cluster.write_port, self.cluster.read_port
        errors = await asyncio.gather(*(self.attempt(port=str(port), **options) for port in ports))
        assert len({error is None for error in errors}) == 1, errors
        assert not any("timeout expired" in str(error) for error in errors), errors
        return errors[0] is None


@asynccontextmanager
async def open_logins(site: Site, cluster: Cluster) -> AsyncIterator[Logins]:
    """Reset the roles and the revocation list, and announce the primary."""
    site.ca.revoke()
    site.primary.query(
        "drop role if exists staff, alice, bob, legacy; create role staff; create role alice login in role staff;"
        f"create role bob login in role staff; create role legacy login password '{MD5_SECRET}'"
    )
    async with AsyncExitStack() as stack:
        logins = Logins(site, cluster, stack)
        await logins.publish(site.primary, NodeState.PRIMARY)
        yield logins
