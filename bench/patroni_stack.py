"""Patroni, PgBouncer and HAProxy on the hosts of the test bed.

Every node runs Patroni, and an etcd member with the settings of ``holdfast init``. HAProxy runs on the application's
host, and finds the primary through Patroni's REST API. PgBouncer pools transactions in one of two places:

    client -> HAProxy -> (network) -> PgBouncer -> (Unix socket) -> PostgreSQL
    client -> PgBouncer -> HAProxy -> (network) -> PostgreSQL
"""

import asyncio
import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import peers
import psycopg
from application_host import NODES, run_on_application_host
from psycopg import sql
from psycopg.conninfo import make_conninfo

from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.core.model.errors import HoldfastError
from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.drill.hosts.cluster import (
    API_PORT,
    DATA_DIR,
    DCS_DIR,
    DCS_PORT,
    POSTGRES_PORT,
    SIDECAR_HOST,
    WRITE_PORT,
    HostCluster,
)
from holdfast_lab.drill.hosts.disk import SHARED_DIR, UNIT_DIR
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.probes import fetch, query_value, wait_until
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER, LOOPBACK

PARAMETERS = {
    "fsync": "on",
    "full_page_writes": "on",
    "synchronous_commit": "on",
    "wal_log_hints": "on",
    "max_connections": "300",
    "shared_buffers": "128MB",
    "max_wal_size": "1GB",
    "wal_keep_size": "256MB",
    "wal_receiver_timeout": "5s",
    "wal_retrieve_retry_interval": "50ms",
    "ssl": "on",
}
"""Holdfast's values on the test bed. With PostgreSQL's own timers, Patroni's standbys could reconnect later."""
UNITS = {name: f"holdfast-bench-{name.lower()}" for name in ("etcd", "Patroni", "PgBouncer", "HAProxy")}
"""The test bed collects the logs of units with this prefix."""
TIMEOUT_S = 240.0
_HAPROXY = peers.PeerProgram(Path("/usr/sbin/haproxy"))
_HAPROXY_PORT = 5000
_CONFIG_DIR = "/etc/patroni"
_SOCKET_DIR = "/tmp"


@dataclass(frozen=True, slots=True)
class PatroniTimers:
    """The settings that determine how soon a failure is noticed."""

    dynamic: Mapping[str, int]
    """Values of Patroni's dynamic configuration, in seconds."""
    haproxy_checks: str


DEFAULT_TIMERS = PatroniTimers({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}, "inter 3s fall 3 rise 2")
"""Patroni's defaults, and the intervals of the haproxy.cfg that it ships."""
MINIMUM_TIMERS = PatroniTimers(
    {"ttl": 20, "loop_wait": 1, "retry_timeout": 3}, "inter 1s fastinter 200ms fall 2 rise 1"
)
"""The lowest values that Patroni permits ("Dynamic Configuration Settings"), and checks that keep up with them."""


@dataclass(frozen=True, slots=True)
class PatroniPrograms:
    """The downloaded programs, which are below ``cache``."""

    cache: Path
    suite: str
    pgbouncer: peers.PeerProgram

    def read_versions(self) -> dict[str, str]:
        patroni = peers.PeerProgram(self.cache / "patroni/bin/patroni")
        return {
            "Patroni": patroni.version().split()[1],
            "PgBouncer": self.pgbouncer.version().split()[1],
            "HAProxy": _HAPROXY.version().split()[2].partition("-")[0],
        }


def fetch_programs(cache: Path, mirror: str, suite: str) -> PatroniPrograms:
    """Download Patroni from PyPI and PgBouncer from a Debian suite, unless they are cached. Raises SystemExit."""
    if not _HAPROXY.path.exists():
        raise SystemExit(f"could not find {_HAPROXY.path}: install the package haproxy")
    pgbouncer = peers.fetch_pgbouncer(cache, mirror, suite)
    home = cache / "patroni"
    if not (home / "bin/patroni").exists():
        # The setup.py of a dependency imports from its own directory.
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONSAFEPATH"}
        create = ["/usr/bin/python3", "-m", "venv", str(home)]  # the hosts have only this interpreter
        install = [f"{home}/bin/pip", "install", "--quiet", "patroni[etcd3]>=4,<5", "psycopg[binary]"]
        for command in (create, install):
            if subprocess.run(command, env=environment, umask=0o022, check=False).returncode != 0:
                raise SystemExit(f"could not install Patroni: {' '.join(command)} failed")
    return PatroniPrograms(cache, suite, pgbouncer)


class PatroniStack:
    """A Patroni cluster on hosts where Holdfast is not installed. ``cluster`` supplies certificates and passwords."""

    proxy_components = ("PgBouncer", "HAProxy")

    def __init__(
        self, cluster: HostCluster, programs: PatroniPrograms, timers: PatroniTimers, *, has_sidecar: bool
    ) -> None:
        """With ``has_sidecar``, PgBouncer runs on the application's host instead of the nodes."""
        self.cluster = cluster
        self.check_period_s = float(timers.dynamic["loop_wait"])
        self._programs = programs
        self._timers = timers
        self._has_sidecar = has_sidecar
        self._hosts = [cluster.hosts[node] for node in NODES]
        self._application = cluster.hosts[SIDECAR_HOST]
        self._pooler_hosts = [self._application] if has_sidecar else self._hosts
        self.units = {node: {name: UNITS[name] for name in ("etcd", "Patroni")} for node in NODES}
        self.units[SIDECAR_HOST] = {"HAProxy": UNITS["HAProxy"]}
        for host in self._pooler_hosts:
            self.units[host.name]["PgBouncer"] = UNITS["PgBouncer"]
        self._pooler_ca_file = cluster.bed.root / "pgbouncer-ca.crt"
        address = f"{LOOPBACK}:{WRITE_PORT if has_sidecar else _HAPROXY_PORT}"
        login = (APP_USER, cluster.app_password)
        self.dsn = build_connection_strings([address], str(self._pooler_ca_file), APP_DATABASE, login=login).libpq

    async def install(self) -> None:
        """Start all services, with the first node as the primary, and create the database. Raises `HoldfastError`."""
        programs = self._programs
        for name in ("patroni", programs.suite):
            shutil.copytree(programs.cache / name, self.cluster.bed.shared / name, symlinks=True)
        for host in self._hosts:
            self._write_files(host)
            _start_service(host, "etcd", f"{SHARED_DIR}/bin/etcd", f"EnvironmentFile={_CONFIG_DIR}/etcd.env")
        patroni = f"{SHARED_DIR}/patroni/bin/python -m patroni {_CONFIG_DIR}/patroni.yml"
        for host in self._hosts:
            # Patroni's own unit limits its memory in this way.
            _start_service(host, "Patroni", patroni, "Environment=MALLOC_ARENA_MAX=1 PG_MALLOC_ARENA_MAX=")
            if not await wait_until(self._has_primary, TIMEOUT_S, interval_s=0.5):
                raise HoldfastError("Patroni did not start a primary")
        secret = await self._create_database()
        self._start_haproxy()
        self._start_poolers(secret)

    def _start_haproxy(self) -> None:
        host = self._application
        host.run(f"install -d -o postgres -m 700 {_CONFIG_DIR}")
        shutil.copy(self.cluster.directory / "operator/ca.crt", host.path(_CONFIG_DIR))
        host.path(f"{_CONFIG_DIR}/haproxy.cfg").write_text(self._configure_haproxy())
        _start_service(host, "HAProxy", f"{_HAPROXY.path} -db -f {_CONFIG_DIR}/haproxy.cfg")

    def _start_poolers(self, secret: str) -> None:
        # In both layouts, the clients connect to their own host, and verify that address.
        authority = CertificateAuthority.create("pgbouncer")
        issued = authority.issue("pgbouncer", [LOOPBACK])
        self._pooler_ca_file.write_text(authority.certificate_pem)
        pgbouncer = " ".join(self._programs.pgbouncer.command).replace(str(self._programs.cache), str(SHARED_DIR))
        for host in self._pooler_hosts:
            host.path(f"{_CONFIG_DIR}/pgbouncer.ini").write_text(_configure_pgbouncer(host))
            host.path(f"{_CONFIG_DIR}/pgbouncer.pem").write_text(issued.certificate_pem + issued.key_pem)
            host.path(f"{_CONFIG_DIR}/users.txt").write_text(f'"{APP_USER}" "{secret}"\n')
            _start_service(host, "PgBouncer", f"{pgbouncer} {_CONFIG_DIR}/pgbouncer.ini")

    async def _create_database(self) -> str:
        """Create the application's role and database, and return the role's SCRAM secret."""
        dsn = self.cluster.superuser_dsn(self._hosts[0].name, "postgres")
        role = sql.Identifier(APP_USER)
        await fetch(dsn, sql.SQL("CREATE ROLE {} LOGIN PASSWORD {}").format(role, self.cluster.app_password))
        await fetch(dsn, sql.SQL("CREATE DATABASE {} OWNER {}").format(sql.Identifier(APP_DATABASE), role))
        rows = await fetch(dsn, sql.SQL("SELECT rolpassword FROM pg_authid WHERE rolname = {}").format(APP_USER))
        return str(rows[0][0])

    def _write_files(self, host: Host) -> None:
        source = self.cluster.directory / "hosts" / host.name / "config"
        host.run(f"install -d -o postgres -m 700 {_CONFIG_DIR} {DCS_DIR} {Path(DATA_DIR).parent}")
        files = {name: (source / name).read_text() for name in ("ca.crt", "tls.crt", "tls.key")}
        files["tls.pem"] = files["tls.crt"] + files["tls.key"]
        files["etcd.env"] = (source / "etcd.env").read_text().replace("/etc/holdfast", _CONFIG_DIR)
        files["patroni.yml"] = json.dumps(self._configure_patroni(host, (source / "superuser").read_text().strip()))
        for name, text in files.items():
            host.path(f"{_CONFIG_DIR}/{name}").write_text(text)

    def _configure_patroni(self, host: Host, password: str) -> dict[str, object]:
        ca_file = f"{_CONFIG_DIR}/ca.crt"
        identity = f"{_CONFIG_DIR}/tls.pem"
        api = f"{host.address}:{API_PORT}"
        login = {"password": password, "sslmode": "verify-full", "sslrootcert": ca_file}
        rules = ["local all all", "local replication all", "hostssl all all all", "hostssl replication all all"]
        dynamic = {
            **self._timers.dynamic,
            "synchronous_mode": "quorum",
            "synchronous_mode_strict": True,
            "failsafe_mode": True,
            "postgresql": {"use_pg_rewind": True, "parameters": PARAMETERS},
        }
        return {
            "scope": "main",
            "name": host.name,
            "restapi": {"listen": api, "connect_address": api, "certfile": identity, "cafile": ca_file},
            "etcd3": {
                "hosts": [f"{member.address}:{DCS_PORT}" for member in self._hosts],
                "protocol": "https",
                "cacert": ca_file,
                "cert": identity,
                "key": identity,
            },
            "bootstrap": {"dcs": dynamic, "initdb": ["data-checksums", {"encoding": "UTF8"}]},
            "postgresql": {
                "listen": f"{host.address}:5432",
                "connect_address": f"{host.address}:5432",
                "data_dir": DATA_DIR,
                "bin_dir": str(self.cluster.bed.postgresql.bin_dir),
                "pgpass": f"{_CONFIG_DIR}/pgpass",
                "use_unix_socket": True,
                "authentication": {
                    "superuser": {"username": "postgres", **login},
                    "replication": {"username": "replicator", **login},
                },
                "parameters": {
                    "unix_socket_directories": _SOCKET_DIR,
                    "ssl_cert_file": identity,
                    "ssl_key_file": identity,
                },
                "pg_hba": [f"{rule} scram-sha-256" for rule in rules],
                "basebackup": {"checkpoint": "fast"},
            },
        }

    def _configure_haproxy(self) -> str:
        port = POSTGRES_PORT if self._has_sidecar else WRITE_PORT
        lines = [
            "global",
            "maxconn 100",
            "listen primary",
            f"bind {LOOPBACK}:{_HAPROXY_PORT}",
            "mode tcp",
            "retries 2",
            "timeout connect 4s",
            "timeout check 5s",
            "timeout client 30m",
            "timeout server 30m",
            "option httpchk OPTIONS /primary",
            "http-check expect status 200",
            f"default-server {self._timers.haproxy_checks} on-marked-down shutdown-sessions",
            f"default-server check port {API_PORT} check-ssl ca-file {_CONFIG_DIR}/ca.crt",
            *(f"server {server.name} {server.address}:{port}" for server in self._hosts),
        ]
        return "\n".join(lines) + "\n"

    async def _find_nodes(self, check: str) -> list[str]:
        """Return the nodes that pass a health check of the REST API."""
        nodes = []
        for host in self._hosts:
            if not host.is_on:
                continue
            try:
                async with self.cluster.http().get(f"https://{host.address}:{API_PORT}/{check}") as response:
                    if response.ok:
                        nodes.append(host.name)
            except aiohttp.ClientError, TimeoutError:
                continue
        return nodes

    async def find_primary(self) -> str | None:
        return next(iter(await self._find_nodes("primary")), None)

    async def _has_primary(self) -> bool:
        return await self.find_primary() is not None

    async def is_healthy(self) -> bool:
        """Return True if both standbys can be promoted, and HAProxy leads only to the primary."""
        primary = await self.find_primary()
        if primary is None or len(await self._find_nodes("quorum")) != len(NODES) - 1:
            return False
        return await run_on_application_host(self.cluster, self._leads_only_to(primary))

    async def _leads_only_to(self, node: str) -> bool:
        """Return True if every connection through HAProxy reaches ``node``, and that is a primary."""
        dsn = make_conninfo(self.dsn, port=_HAPROXY_PORT)
        if self._has_sidecar:  # the certificate is then that of a node
            dsn = make_conninfo(dsn, sslmode="verify-ca", sslrootcert=str(self.cluster.directory / "operator/ca.crt"))
        query = "SELECT current_setting('listen_addresses') WHERE NOT pg_is_in_recovery()"
        try:
            for _ in NODES:  # HAProxy takes its servers in turn
                if await query_value(dsn, query) != self.cluster.hosts[node].address:
                    return False
        except psycopg.OperationalError, TimeoutError:
            return False
        return True

    async def switch_over(self, primary: str, candidate: str) -> None:
        """Switch over, while a PgBouncer beside the application holds its clients. Raises `HoldfastError`.

        A PgBouncer on a node cannot do that, because HAProxy has to move its clients to another one.
        """
        if not self._has_sidecar:
            await self._request_switchover(primary, candidate)
            return
        await run_on_application_host(self.cluster, self._command_pooler("PAUSE"))
        # Patroni can answer later than HAProxy finds the new primary, so the clients do not wait for the answer.
        resumption = run_on_application_host(self.cluster, self._resume_at(candidate))
        await asyncio.gather(self._request_switchover(primary, candidate), resumption)

    async def _resume_at(self, node: str) -> None:
        if not await wait_until(lambda: self._leads_only_to(node), TIMEOUT_S, interval_s=0.1):
            raise HoldfastError(f"HAProxy did not lead to {node} within {TIMEOUT_S:g} s")
        await self._command_pooler("RESUME")

    async def _command_pooler(self, command: str) -> None:
        await query_value(make_conninfo(self.dsn, dbname="pgbouncer"), command, TIMEOUT_S)

    async def _request_switchover(self, primary: str, candidate: str) -> None:
        """Send the request of ``patronictl switchover``, and wait for its result."""
        url = f"https://{self.cluster.hosts[primary].address}:{API_PORT}/switchover"
        body = {"leader": primary, "candidate": candidate}
        async with self.cluster.http().post(url, json=body, timeout=aiohttp.ClientTimeout(TIMEOUT_S)) as response:
            if not response.ok:
                raise HoldfastError(f"Patroni did not switch over: {await response.text()}")


def _configure_pgbouncer(host: Host) -> str:
    is_sidecar = host.name == SIDECAR_HOST
    server = f"host={LOOPBACK} port={_HAPROXY_PORT}" if is_sidecar else f"host={_SOCKET_DIR} port={POSTGRES_PORT}"
    lines = [
        "[databases]",
        f"{APP_DATABASE} = {server}",
        "[pgbouncer]",
        f"listen_addr = {LOOPBACK if is_sidecar else host.address}",
        f"listen_port = {WRITE_PORT}",
        f"admin_users = {APP_USER}",
        "auth_type = scram-sha-256",
        f"auth_file = {_CONFIG_DIR}/users.txt",
        "pool_mode = transaction",  # with sessions, PAUSE would wait for the clients to disconnect
        "server_login_retry = 0.1",  # the default of 15 s would outlast a restart of PostgreSQL
        "log_connections = 0",
        "log_disconnections = 0",
        f"server_tls_sslmode = {'verify-ca' if is_sidecar else 'disable'}",
        f"server_tls_ca_file = {_CONFIG_DIR}/ca.crt",
        "client_tls_sslmode = require",
        f"client_tls_ca_file = {_CONFIG_DIR}/ca.crt",  # unused, but the hosts lack the default file
        f"client_tls_cert_file = {_CONFIG_DIR}/pgbouncer.pem",
        f"client_tls_key_file = {_CONFIG_DIR}/pgbouncer.pem",
    ]
    return "\n".join(lines) + "\n"


def _start_service(host: Host, component: str, command: str, *settings: str) -> None:
    unit = f"{UNITS[component]}.service"
    lines = [
        "[Service]",
        "Type=exec",
        "User=postgres",
        f"ExecStart={command}",
        "Restart=on-failure",
        "RestartSec=1",
        "LimitNOFILE=65536",
        *settings,
    ]
    (host.disk / UNIT_DIR / unit).write_text("\n".join(lines) + "\n")
    host.run(f"chown postgres {_CONFIG_DIR}/*; chmod 600 {_CONFIG_DIR}/*; systemctl start {unit}")
