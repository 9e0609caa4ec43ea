"""Patroni, PgBouncer and HAProxy on the hosts of the test bed.

Every host runs all three, and an etcd member with the settings of ``holdfast init``. A client connects to any HAProxy,
which finds the primary through Patroni's REST API, and forwards the TLS connection to the PgBouncer on that host.
"""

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
from psycopg import sql

from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.drill.hosts.cluster import API_PORT, DATA_DIR, DCS_DIR, DCS_PORT, WRITE_PORT, HostCluster
from holdfast_lab.drill.hosts.disk import SHARED_DIR, UNIT_DIR
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.probes import fetch, query_value, wait_until
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER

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
MINIMUM_TIMERS = PatroniTimers({"ttl": 20, "loop_wait": 1, "retry_timeout": 3}, "inter 1s fall 2 rise 1")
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

    def __init__(self, cluster: HostCluster, programs: PatroniPrograms, timers: PatroniTimers) -> None:
        self.cluster = cluster
        self.units: Mapping[str, str] = UNITS
        self.check_period_s = float(timers.dynamic["loop_wait"])
        self._programs = programs
        self._timers = timers
        self._hosts = list(cluster.hosts.values())
        self._pooler_ca_file = cluster.bed.root / "pgbouncer-ca.crt"
        names = cluster.proxies
        orders = [names[first:] + names[:first] for first in range(len(names))]
        self.write_dsns = tuple(self._build_dsn(order, _HAPROXY_PORT) for order in orders)

    def _build_dsn(self, nodes: tuple[str, ...], port: int) -> str:
        addresses = [f"{self.cluster.hosts[node].address}:{port}" for node in nodes]
        login = (APP_USER, self.cluster.app_password)
        return build_connection_strings(addresses, str(self._pooler_ca_file), APP_DATABASE, login=login).libpq

    def build_pooler_dsn(self, node: str) -> str:
        return self._build_dsn((node,), WRITE_PORT)

    async def install(self) -> None:
        """Start all services, with the first host as the primary, and create the database. Raises SystemExit."""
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
                raise SystemExit("Patroni did not start a primary")
        secret = await self._create_database()
        # A client verifies the address of the HAProxy that it has chosen, which can lead to any PgBouncer.
        authority = CertificateAuthority.create("pgbouncer")
        issued = authority.issue("pgbouncer", [host.address for host in self._hosts])
        self._pooler_ca_file.write_text(authority.certificate_pem)
        pgbouncer = " ".join(programs.pgbouncer.command).replace(str(programs.cache), str(SHARED_DIR))
        for host in self._hosts:
            host.path(f"{_CONFIG_DIR}/pgbouncer.pem").write_text(issued.certificate_pem + issued.key_pem)
            host.path(f"{_CONFIG_DIR}/users.txt").write_text(f'"{APP_USER}" "{secret}"\n')
            _start_service(host, "PgBouncer", f"{pgbouncer} {_CONFIG_DIR}/pgbouncer.ini")
            _start_service(host, "HAProxy", f"{_HAPROXY.path} -db -f {_CONFIG_DIR}/haproxy.cfg")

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
        files["pgbouncer.ini"] = _configure_pgbouncer(host)
        files["haproxy.cfg"] = self._configure_haproxy(host)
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

    def _configure_haproxy(self, host: Host) -> str:
        lines = [
            "global",
            "maxconn 100",
            "listen primary",
            f"bind {host.address}:{_HAPROXY_PORT}",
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
            *(f"server {server.name} {server.address}:{WRITE_PORT}" for server in self._hosts),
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
        """Return True if both standbys can be promoted, and every HAProxy leads only to the primary."""
        if len(await self._find_nodes("quorum")) != len(self._hosts) - 1:
            return False
        try:
            for dsn in self.write_dsns * len(self._hosts):  # HAProxy takes its servers in turn
                if await query_value(dsn, "SELECT pg_is_in_recovery()"):
                    return False
        except psycopg.OperationalError, TimeoutError:
            return False
        return True

    async def switch_over(self, primary: str, candidate: str) -> None:
        """Send the request of ``patronictl switchover``, and wait for its result. Raises SystemExit."""
        url = f"https://{self.cluster.hosts[primary].address}:{API_PORT}/switchover"
        body = {"leader": primary, "candidate": candidate}
        async with self.cluster.http().post(url, json=body, timeout=aiohttp.ClientTimeout(TIMEOUT_S)) as response:
            if not response.ok:
                raise SystemExit(f"Patroni did not switch over: {await response.text()}")


def _configure_pgbouncer(host: Host) -> str:
    lines = [
        "[databases]",
        f"{APP_DATABASE} = host={_SOCKET_DIR} port=5432",
        "[pgbouncer]",
        f"listen_addr = {host.address}",
        f"listen_port = {WRITE_PORT}",
        "auth_type = scram-sha-256",
        f"auth_file = {_CONFIG_DIR}/users.txt",
        "pool_mode = session",
        "default_pool_size = 100",
        "server_login_retry = 0.1",  # the default of 15 s would outlast a restart of PostgreSQL
        "log_connections = 0",
        "log_disconnections = 0",
        "server_tls_sslmode = disable",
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
