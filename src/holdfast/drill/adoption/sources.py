"""The clusters that the drills adopt: one built by hand, and one that Patroni runs. ``NODES[0]`` is the primary."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Final

import aiohttp

from holdfast.adoption.files import format_settings
from holdfast.drill.adoption.hosts import NODES, Hosts, wait_for
from holdfast.drill.errors import FaultInjectionError

PATRONI_ENV_VAR: Final = "HOLDFAST_PATRONI"
"""Environment variable that names an installed ``patroni`` executable, to use instead of downloading one."""
PRESERVED_SETTINGS: Final = {
    "archive_mode": "on",
    "max_connections": "111",
    "wal_level": "logical",
    "work_mem": "7MB",
    "shared_buffers": "32MB",
}
_HBA: Final = (
    "local all postgres trust",
    "host all postgres,app 127.0.0.1/32 scram-sha-256",
    "host replication postgres 127.0.0.1/32 scram-sha-256",
    "host all all all reject",
)


class SourceCluster(ABC):
    """A running cluster that Holdfast does not manage."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.settings = {**PRESERVED_SETTINGS, "archive_command": f"cp %p {hosts.root}/archive/%f"}

    @abstractmethod
    async def start(self) -> None:
        """Create the servers, and return when both standbys stream."""

    async def stop_manager(self) -> list[str]:
        """Stop whatever manages the servers, and return the problems observed meanwhile."""
        return []


class HandBuiltCluster(SourceCluster):
    """Servers with Debian's layout, 2 MB WAL segments and one synchronous standby, on timeline 2."""

    async def start(self) -> None:
        hosts, (primary, *standbys) = self.hosts, NODES
        data_dir, run = hosts.get_data_dir(primary), hosts.run_postgres_program
        options = ("--username=postgres", f"--pwfile={hosts.root / 'superuser'}", "--wal-segsize=2", "--no-sync")
        await run("initdb", "-D", data_dir, "--auth=scram-sha-256", *options)
        for name in ("postgresql.conf", "pg_hba.conf", "pg_ident.conf"):
            (data_dir / name).unlink()
        hosts.write(data_dir / "standby.signal", "")
        await self._start_server(primary)
        await run("pg_ctl", "promote", "-D", data_dir)
        hosts.write(hosts.root / "archive" / "pgpass", f"*:*:*:*:{hosts.password}\n")
        for number, node in enumerate(standbys, 1):
            source = (
                f"host=127.0.0.1 port={hosts.ports[primary]} user=postgres application_name=standby{number} "
                f"passfile={hosts.root}/archive/pgpass"
            )
            slot = ("--create-slot", f"--slot=standby{number}")
            await run("pg_basebackup", "-D", hosts.get_data_dir(node), "-d", source, "-R", "-N", "-c", "fast", *slot)
            await self._start_server(node)
        await hosts.wait_for_standbys(primary)
        await hosts.fetch(primary, "ALTER SYSTEM SET synchronous_standby_names = 'standby1'")
        await hosts.fetch(primary, "SELECT pg_reload_conf()")

    async def _start_server(self, node: str) -> None:
        hosts = self.hosts
        home, data_dir = hosts.root / node, hosts.get_data_dir(node)
        etc = home / "etc"
        locations = {"data_directory": data_dir, "hba_file": etc / "pg_hba.conf", "ident_file": etc / "pg_ident.conf"}
        main = {**locations, "port": hosts.ports[node], "unix_socket_directories": home, "include_dir": "conf.d"}
        hosts.write(etc / "postgresql.conf", format_settings("Main", {name: str(v) for name, v in main.items()}))
        hosts.write(etc / "conf.d" / "site.conf", format_settings("Site", self.settings))
        hosts.write(etc / "pg_hba.conf", "\n".join([*_HBA, ""]))
        hosts.write(etc / "pg_ident.conf", "")
        hosts.write(etc / "start.conf", "auto\n")
        option = f"-c config_file={etc}/postgresql.conf"
        await hosts.run_postgres_program("pg_ctl", "start", "-D", data_dir, "-l", home / "server.log", "-o", option)


class PatroniCluster(SourceCluster):
    """Servers that Patroni has created and switched over twice, so that they are on timeline 3."""

    def __init__(self, hosts: Hosts) -> None:
        super().__init__(hosts)
        self._api_ports = {node: next(hosts.free_ports) for node in NODES}
        self._processes: list[asyncio.subprocess.Process] = []

    async def start(self) -> None:
        hosts, patroni = self.hosts, await self._install()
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
        install = (home / "bin" / "pip", "install", "--no-compile", "patroni[etcd3]>=4,<5", "psycopg[binary]")
        for command in ((python, "-m", "venv", home), install):
            if await (await self.hosts.spawn("pip.log", command)).wait() != 0:
                detail = (self.hosts.root / "pip.log").read_text().strip().rpartition("\n")[2]
                raise FaultInjectionError(f"could not install Patroni ({detail}): install it and set {PATRONI_ENV_VAR}")
        return home / "bin" / "patroni"

    def _build_configuration(self, node: str) -> dict[str, object]:
        hosts, api = self.hosts, f"127.0.0.1:{self._api_ports[node]}"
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
                "listen": f"127.0.0.1:{hosts.ports[node]}",
                "connect_address": f"127.0.0.1:{hosts.ports[node]}",
                "data_dir": str(hosts.get_data_dir(node)),
                "bin_dir": str(Path(hosts.installation.get_program_path("postgres")).parent),
                "pgpass": str(hosts.root / node / "pgpass"),
                "authentication": {"superuser": login, "replication": login},
                "parameters": {"unix_socket_directories": str(hosts.root / node)},
                "basebackup": {"checkpoint": "fast"},
            },
        }
