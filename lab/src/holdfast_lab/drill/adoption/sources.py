"""The clusters that the drills adopt: one built by hand, and one that Patroni runs. ``NODES[0]`` is the primary."""

import asyncio
import itertools
import json
import os
import shutil
import sys
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Final

import aiohttp

from holdfast.postgres.config_files import render_settings
from holdfast.system.files import make_directory, write_atomically
from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.drill.adoption.hosts import ADDRESSES, NODES, Hosts, wait_for
from holdfast_lab.drill.errors import FaultInjectionError

PATRONI_ENV_VAR: Final = "HOLDFAST_PATRONI"
"""Environment variable that names an installed ``patroni`` executable, to use instead of downloading one."""
PRESERVED_SETTINGS: Final = {
    "archive_mode": "on",
    "max_connections": "111",
    "wal_level": "logical",
    "work_mem": "7MB",
    "shared_buffers": "32MB",
    "max_wal_size": "512MB",
}
_HBA: Final = (
    "local all postgres trust",
    "host all postgres,app 127.0.0.0/8 scram-sha-256",
    "host all legacy 127.0.0.0/8 md5",
    "host replication postgres 127.0.0.0/8 scram-sha-256",
    "host all all all reject",
)


class SourceCluster(ABC):
    """A running cluster that Holdfast does not manage."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.settings = {**PRESERVED_SETTINGS, "archive_command": f"cp %p {hosts.root}/archive/%f"}
        self.logins: dict[str, dict[str, object]] = {"app": {}, "legacy": {}}
        """The libpq options with which each role logs in directly."""
        self.proxy_settings: dict[str, str] = {}
        """The settings of ``[proxy]`` that those logins need."""
        self.announcements: list[str] = []
        """Texts that the primary's dry run must contain."""

    @abstractmethod
    async def start(self) -> None:
        """Create the servers, and return when both standbys stream."""

    async def stop_manager(self) -> list[str]:
        """Stop whatever manages the servers, and return the problems observed meanwhile."""
        return []

    async def start_server(self, node: str, *options: str) -> None:
        """Start a server without Holdfast or Patroni."""
        data_dir = self.hosts.get_data_dir(node)
        log = self.hosts.root / node / "server.log"
        await self.hosts.run_postgres_program("pg_ctl", "start", "-D", data_dir, "-l", log, *options)

    async def stop_server(self, node: str) -> None:
        await self.hosts.run_postgres_program("pg_ctl", "stop", "-D", self.hosts.get_data_dir(node))


class HandBuiltCluster(SourceCluster):
    """Servers with Debian's layout, 2 MB WAL segments, a tablespace and certificates of their own, on timeline 3.

    The second node is a synchronous standby, and the third cascades from it.
    """

    async def start(self) -> None:
        hosts = self.hosts
        primary = NODES[0]
        self._issue_certificates()
        await self.create_primary(primary)
        for _ in range(2):
            await self.stop_server(primary)
            hosts.write(hosts.get_data_dir(primary) / "standby.signal", "")
            await self.start_server(primary)
            await hosts.fetch(primary, "SELECT pg_promote()")
        make_directory(hosts.root / primary / "space", hosts.user)
        await hosts.fetch(primary, f"CREATE TABLESPACE space LOCATION '{hosts.root / primary / 'space'}'")
        await hosts.fetch(primary, "ALTER SYSTEM SET default_tablespace = space")
        for upstream, node in itertools.pairwise(NODES):
            await self.create_standby(node, upstream)
        await hosts.fetch(primary, "ALTER SYSTEM SET synchronous_standby_names = 'standby'")
        await hosts.fetch(primary, "SELECT pg_reload_conf()")

    async def create_primary(self, node: str) -> None:
        """Create and start a server with a new system identifier."""
        data_dir = self.hosts.get_data_dir(node)
        await self.hosts.run_postgres_program("initdb", "-D", data_dir, *self.initdb_options)
        for name in ("postgresql.conf", "pg_hba.conf", "pg_ident.conf"):
            (data_dir / name).unlink()
        await self.configure(node)
        await self.start_server(node)

    async def create_standby(self, node: str, upstream: str) -> None:
        """Create a standby, and wait until it streams. Its slot has the same name on every upstream."""
        hosts = self.hosts
        hosts.write(passfile := hosts.root / "archive" / "pgpass", f"*:*:*:*:{hosts.password}\n")
        source = f"host={ADDRESSES[upstream]} port={hosts.ports[upstream]} user=postgres application_name=standby"
        options = ["-R", "-N", "-c", "fast", "--create-slot", "--slot=standby", "-d", f"{source} passfile={passfile}"]
        if (space := hosts.root / upstream / "space").exists():
            options += ["-T", f"{space}={hosts.root / node / 'space'}"]
        await hosts.run_postgres_program("pg_basebackup", "-D", hosts.get_data_dir(node), *options)
        await self.configure(node)
        await self.start_server(node)
        await hosts.wait_for_standbys(upstream, 1)

    @property
    def initdb_options(self) -> tuple[str, ...]:
        password = f"--pwfile={self.hosts.root / 'superuser'}"
        return "--username=postgres", password, "--auth=scram-sha-256", "--wal-segsize=2", "--no-sync"

    async def configure(self, node: str) -> None:
        """Write the configuration files of a node that has a data directory."""
        hosts = self.hosts
        etc = self.hosts.root / node / "etc"
        files = {"hba_file": etc / "pg_hba.conf", "ident_file": etc / "pg_ident.conf", "include_dir": "conf.d"}
        main = {**files, "data_directory": hosts.get_data_dir(node), "port": hosts.ports[node]}
        main["unix_socket_directories"] = hosts.root / node
        hosts.write(etc / "postgresql.conf", render_settings({name: str(v) for name, v in main.items()}))
        hosts.write(etc / "start.conf", "auto\n")
        self.write_site_files(node, etc)

    def write_site_files(self, node: str, etc: Path) -> None:
        """Write the operator's own settings and HBA rules into the configuration directory ``etc``."""
        settings = {**self.settings, "listen_addresses": ADDRESSES[node]}
        rules = list(_HBA)
        if "ssl" in settings:
            settings |= dict.fromkeys(("ssl_cert_file", "ssl_key_file"), str(self.hosts.root / "ssl" / "server.pem"))
            rules.insert(1, "hostssl all certified all cert map=site")
        self.hosts.write(etc / "conf.d" / "site.conf", render_settings(settings))
        self.hosts.write(etc / "pg_ident.conf", "site certified certified\nsite holdfast-proxy certified\n")
        self.hosts.write(etc / "pg_hba.conf", "\n".join([*rules, ""]))

    async def start_server(self, node: str, *options: str) -> None:
        await super().start_server(node, "-o", f"-c config_file={self.hosts.root / node}/etc/postgresql.conf", *options)

    def _issue_certificates(self) -> None:
        hosts = self.hosts
        authority = CertificateAuthority.create("site")
        directory = self.hosts.root / "ssl"
        server = authority.issue("server", ADDRESSES.values())
        client = authority.issue("certified", [])
        hosts.write(directory / "ca.crt", authority.certificate_pem)
        hosts.write(directory / "server.pem", server.certificate_pem + server.key_pem)
        write_atomically(identity := directory / "client.pem", client.certificate_pem + client.key_pem, None)
        self.settings |= {"ssl": "on", "ssl_ca_file": str(directory / "ca.crt")}
        self.logins["certified"] = {"sslmode": "require", "sslcert": identity, "sslkey": identity}
        self.announcements += ["server.pem is replaced", "(roles certified): a proxy needs"]
        proxy = authority.issue("holdfast-proxy", [])
        hosts.write(directory / "proxy.pem", proxy.certificate_pem + proxy.key_pem)
        self.proxy_settings["server_tls_cert_file"] = str(directory / "proxy.pem")


class PatroniCluster(SourceCluster):
    """Servers that Patroni has created and switched over twice, so that they are on timeline 3."""

    def __init__(self, hosts: Hosts) -> None:
        super().__init__(hosts)
        self._api_ports = {node: next(hosts.free_ports) for node in NODES}
        self._processes: list[asyncio.subprocess.Process] = []
        self.announcements.append("TLS is turned on")

    async def start(self) -> None:
        hosts = self.hosts
        patroni = await self._install()
        for node in NODES:
            hosts.write(path := hosts.root / node / "patroni.yml", json.dumps(self._build_configuration(node)))
            self._processes.append(await hosts.spawn(f"patroni-{node}.log", (patroni, path), as_server=True))
            await hosts.wait_for_rows(node, "SELECT pg_is_in_recovery()", [node != NODES[0]])
        for leader, candidate in ((NODES[0], NODES[1]), (NODES[1], NODES[0])):
            await hosts.wait_for_standbys(leader)
            await self._request("POST", leader, "switchover", {"leader": leader, "candidate": candidate})
            await hosts.wait_for_rows(candidate, "SELECT pg_is_in_recovery()", [False])
        await hosts.wait_for_standbys(NODES[0])

    async def stop_manager(self) -> list[str]:
        problems = await self._expect_refusal("not paused")
        await self._request("PATCH", NODES[0], "config", {"pause": True})

        async def is_paused() -> bool:
            files = [self.hosts.get_data_dir(node) / "patroni.dynamic.json" for node in NODES]
            return all('"pause": true' in file.read_text() for file in files)

        await wait_for(is_paused, "Patroni to pause")
        problems += await self._expect_refusal("still running")
        for process in self._processes:
            process.terminate()
        await asyncio.gather(*(process.wait() for process in self._processes))
        return problems

    async def _expect_refusal(self, reason: str) -> list[str]:
        result = await self.hosts.run_command(NODES[0], "adopt", may_refuse=True)
        is_refused = any(reason in refusal for refusal in result["refusals"])
        return [] if is_refused else [f"the adoption was not refused although Patroni is {reason}"]

    async def _request(self, method: str, node: str, path: str, body: dict[str, object]) -> None:
        """Repeat a request until Patroni accepts it. It refuses a switchover while its member list is stale."""

        async def send() -> bool:
            async with aiohttp.request(method, f"http://127.0.0.1:{self._api_ports[node]}/{path}", json=body) as reply:
                return reply.ok

        await wait_for(send, f"Patroni to accept {method} /{path}")

    async def _install(self) -> Path:
        if configured := os.environ.get(PATRONI_ENV_VAR):
            return Path(configured)
        # The servers' user may be unable to read the interpreter that runs Holdfast.
        python = (self.hosts.user and shutil.which("python3", path=os.defpath)) or sys.executable
        home = self.hosts.root / "patroni"
        # The launcher sets the variable, but the setup.py of a dependency imports from its own directory.
        pip = ("env", "-u", "PYTHONSAFEPATH", home / "bin" / "pip")
        install = (*pip, "install", "--no-compile", "patroni[etcd3]>=4,<5", "psycopg[binary]")
        for command in ((python, "-m", "venv", home), install):
            if await (await self.hosts.spawn("pip.log", command)).wait() != 0:
                detail = (self.hosts.root / "pip.log").read_text().strip().splitlines()[-30:]
                hint = f"Install it and set {PATRONI_ENV_VAR}."
                raise FaultInjectionError("\n".join(("could not install Patroni:", *detail, hint)))
        return home / "bin" / "patroni"

    def _build_configuration(self, node: str) -> dict[str, object]:
        hosts = self.hosts
        api = f"127.0.0.1:{self._api_ports[node]}"
        login = {"username": "postgres", "password": hosts.password}
        dynamic = {"parameters": self.settings, "pg_hba": _HBA, "use_pg_rewind": True}
        initdb = ["data-checksums", "no-sync", {"encoding": "UTF8"}]
        return {
            "scope": "legacy",
            "name": node,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"host": f"127.0.0.1:{hosts.etcd.client_port}"},
            "bootstrap": {"dcs": {"loop_wait": 1, "postgresql": dynamic}, "initdb": initdb},
            "postgresql": {
                "listen": f"{ADDRESSES[node]}:{hosts.ports[node]}",
                "connect_address": f"{ADDRESSES[node]}:{hosts.ports[node]}",
                "data_dir": str(hosts.get_data_dir(node)),
                "bin_dir": str(Path(hosts.installation.get_program_path("postgres")).parent),
                "pgpass": str(hosts.root / node / "pgpass"),
                "authentication": {"superuser": login, "replication": login},
                "parameters": {"unix_socket_directories": str(hosts.root / node)},
                "basebackup": {"checkpoint": "fast"},
            },
        }
