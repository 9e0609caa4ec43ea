"""Agents and proxies that run as in pods: with shared files and certificates, changing addresses, and no DNS."""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import ssl
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import psutil
import psycopg
import pytest

from holdfast.api.client import ClusterClient
from holdfast.api.proxy_status import query_proxies
from holdfast.core.config.settings import parse_client_settings
from holdfast.postgres.process import PidFile, find_server_processes
from holdfast.postgres.shared_memory import find_orphaned_shared_memory, remove_shared_memory
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.tls import PROXY_NAME
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.sandbox.etcd_installation import find_etcd
from tests.support.cpu_limit import find_controller, limit_each
from tests.support.installations import any_bin_dir
from tests.support.ports import free_port
from tests.support.tls import write_credentials

NODES = ("db-0", "db-1", "db-2")
PROXIES = ("proxy-1", "proxy-2")
MEMBERS = ("etcd-0", "etcd-1", "etcd-2")
SERVICE = "rw.pods.invalid"
TIMEOUT_S = 90
HOLDFAST = (sys.executable, "-m", "holdfast.cli")


class Pods:
    """Processes that get a new loopback address at each start."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.processes: dict[str, asyncio.subprocess.Process] = {}
        self.addresses: dict[str, str] = {}
        self.environments: dict[str, dict[str, str]] = {}
        self._numbers = itertools.count(2)
        self._ports = {name: free_port() for name in ("api", "postgres", "read", *MEMBERS)}
        self._peer_urls = {name: f"http://127.0.0.1:{free_port()}" for name in MEMBERS}
        authority = CertificateAuthority.create("pods")
        self._tls = write_credentials(root / "agent", authority, names=("*.db.pods.invalid",))
        write_credentials(root / "proxy", authority, names=(SERVICE, PROXY_NAME))
        for name in ("secret", "read", "auth"):
            (root / name).write_text(name)
        self._write_config(
            "agent",
            f"""
            postgres.bin_dir = "{any_bin_dir()}"
            postgres.port = {self._ports["postgres"]}
            postgres.superuser_password_file = "{root}/secret"
            postgres.replication_password_file = "{root}/secret"
            api.port = {self._ports["api"]}
            api.token_file = "{root}/secret"
            api.read_token_file = "{root}/read"
            api.auth_token_file = "{root}/auth"
            """,
        )
        self._write_config(
            "proxy",
            f"""
            proxy.write_port = {self._ports["postgres"]}
            proxy.read_port = {self._ports["read"]}
            proxy.api_port = {self._ports["api"]}
            proxy.virtual_address = "{SERVICE}"
            proxy.agent_token_file = "{root}/read"
            proxy.auth_token_file = "{root}/auth"
            """,
        )

    def _write_config(self, kind: str, text: str) -> None:
        text += f"""
            cluster.nodes = {list(NODES)}
            dcs.endpoints = {[f"https://127.0.0.1:{self._ports[name]}" for name in MEMBERS]}
            tls.ca_file = "{self.root}/{kind}/ca.crt"
            tls.cert_file = "{self.root}/{kind}/host.crt"
            tls.key_file = "{self.root}/{kind}/host.key"
            """
        (self.root / f"{kind}.toml").write_text(text)

    async def _start(self, name: str, *command: str, **settings: object) -> None:
        variables = {f"HOLDFAST__{key.upper()}": str(value) for key, value in settings.items()}
        self.environments[name] = os.environ | variables
        with (self.root / f"{name}.log").open("ab") as log:
            self.processes[name] = await asyncio.create_subprocess_exec(
                *command, env=self.environments[name], stdout=log, stderr=log
            )

    async def start_member(self, name: str) -> None:
        url = f"https://127.0.0.1:{self._ports[name]}"
        options = {
            "name": name,
            "data-dir": self.root / name,
            "listen-client-urls": url,
            "advertise-client-urls": url,
            "listen-peer-urls": self._peer_urls[name],
            "initial-advertise-peer-urls": self._peer_urls[name],
            "initial-cluster": ",".join(map("=".join, self._peer_urls.items())),
            "cert-file": self._tls.cert_file,
            "key-file": self._tls.key_file,
        }
        await self._start(name, str(find_etcd().path), *(f"--{key}={value}" for key, value in options.items()))

    async def start_node(self, name: str, *options: str) -> None:
        address = self.addresses[name] = f"127.0.0.{next(self._numbers)}"
        await self._start(
            name,
            *(*HOLDFAST, "run", "agent", "--supervised", f"--config={self.root}/agent.toml", *options),
            node__name=name,
            node__zone="",
            node__ip_address=address,
            node__state_dir=self.root / name / "state",
            api__host=f"{name}.db.pods.invalid",
            api__listen_addresses=[address],
            postgres__host=f"{name}.db.pods.invalid",
            postgres__listen_addresses=[address],
            postgres__data_dir=self.root / name / "data",
            postgres__socket_dir=self.root / name / "run",
        )

    async def start_proxy(self, name: str, workers: int) -> None:
        address = self.addresses[name] = f"127.0.0.{next(self._numbers)}"
        command = *HOLDFAST, "run", "proxy", f"--config={self.root}/proxy.toml"
        # Proxies on loopback addresses are named after the machine and the port.
        self._ports[name] = free_port()
        await self._start(
            name, *command, proxy__host=address, proxy__workers=workers, proxy__write_port=self._ports[name]
        )

    async def replace_node(self, name: str) -> None:
        """Start a stopped node at a new address, after changing the modes of its files like the kubelet."""
        for path in (self.root / name).rglob("*"):
            if not path.is_symlink():
                path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
        await self.start_node(name)

    async def probe(self, name: str, page: str) -> int | None:
        url = f"https://{self.addresses[name]}:{self._ports['api']}/v1/{page}"
        with contextlib.suppress(aiohttp.ClientError, ssl.SSLError):
            async with aiohttp.ClientSession() as http, http.get(url, ssl=False) as response:
                return response.status
        return None

    async def wait_for(self, page: str, *names: str, status: int = 200) -> None:
        async def has_status() -> bool:
            return {await self.probe(name, page) for name in names} == {status}

        assert await wait_until(has_status, TIMEOUT_S, 0.2), f"/{page} of {names}"

    async def find_primary(self) -> str:
        await self.wait_for("ready", *NODES)
        (primary,) = [name for name in NODES if await self.probe(name, "primary") == 200]
        return primary

    def get_address(self, proxy: str) -> tuple[str, int]:
        return self.addresses[proxy], self._ports[proxy]

    def build_dsn(self, proxy: str) -> str:
        server = f"host={SERVICE} hostaddr={self.addresses[proxy]} port={self._ports[proxy]}"
        return f"{server} user=postgres password=secret sslmode=verify-full sslrootcert={self._tls.ca_file}"

    def read_log(self, name: str) -> str:
        return (self.root / f"{name}.log").read_text()

    async def kill(self, name: str) -> None:
        data_dir = self.root / name / "data"
        victims = []
        if self.processes[name].returncode is None:
            with contextlib.suppress(psutil.NoSuchProcess):
                parent = psutil.Process(self.processes[name].pid)
                victims = [parent, *parent.children(recursive=True)]
        for victim in (*victims, *find_server_processes(data_dir)):
            with contextlib.suppress(psutil.NoSuchProcess):
                victim.kill()
        await self.processes[name].wait()
        await asyncio.to_thread(psutil.wait_procs, find_server_processes(data_dir), 5)
        remove_shared_memory(find_orphaned_shared_memory(data_dir))


@pytest.fixture
async def pods(open_path: Path) -> AsyncIterator[Pods]:
    pods = Pods(open_path)
    try:
        for name in NODES:
            await pods.start_node(name, *["--bootstrap"] * (name == NODES[0]))
        for workers, name in enumerate(PROXIES, 1):
            await pods.start_proxy(name, workers)
        await pods.wait_for("live", *NODES, *PROXIES)
        await pods.wait_for("ready", *NODES, *PROXIES, status=503)
        for name in MEMBERS:
            await pods.start_member(name)
        await pods.wait_for("ready", *NODES, *PROXIES)
        await fetch(pods.build_dsn(PROXIES[0]), "CREATE TABLE t AS SELECT 1 AS n")
        yield pods
    finally:
        for name in pods.processes:
            await pods.kill(name)
            if name not in MEMBERS:
                print(name, *pods.read_log(name).splitlines()[-30:], sep="\n")


async def test_replaced_nodes_rejoin_and_take_over_without_dns(pods: Pods) -> None:
    dsn = pods.build_dsn(PROXIES[0])
    primary = await pods.find_primary()
    await pods.kill(MEMBERS[0])
    pods.processes[primary].terminate()
    assert await pods.processes[primary].wait() == 0
    assert '"shutdown.switchover"' in pods.read_log(primary)
    assert "database system is shut down" in pods.read_log(primary)
    await pods.start_member(MEMBERS[0])
    await pods.replace_node(primary)

    primary = await pods.find_primary()
    await pods.kill(primary)
    await fetch(dsn, "INSERT INTO t VALUES (2)")
    lock_file = pods.root / primary / "data" / "postmaster.pid"
    await pods.replace_node(primary)
    lock_file.write_text(f"{pods.processes[primary].pid}\n" + lock_file.read_text().partition("\n")[2])
    await pods.wait_for("ready", *NODES)
    assert await fetch(dsn, "SELECT count(*) FROM t") == [(2,)]


async def test_standbys_with_a_tenth_of_a_cpu_replace_a_killed_primary(pods: Pods) -> None:
    try:
        controller = find_controller()
    except SystemExit as reason:
        pytest.skip(str(reason))
    primary = await pods.find_primary()
    pids = [pods.processes[name].pid for name in (*NODES, *MEMBERS)]

    async def has_primary() -> bool:
        return 200 in [await pods.probe(name, "primary") for name in NODES]

    with limit_each(controller, pids, 0.1):
        for pid in pids:
            for child in psutil.Process(pid).children(recursive=True):
                with contextlib.suppress(ProcessLookupError):
                    (controller.parent / f"holdfast-bench-{pid}" / "cgroup.procs").write_text(str(child.pid))
        await pods.kill(primary)
        assert await wait_until(has_primary, TIMEOUT_S, 0.5)
        assert await fetch(pods.build_dsn(PROXIES[0]), "UPDATE t SET n = n + 1 RETURNING n") == [(2,)]


async def test_all_pods_stop_together_and_return_at_new_addresses(pods: Pods) -> None:
    for process in pods.processes.values():
        process.terminate()
    async with asyncio.timeout(TIMEOUT_S):
        assert {await pods.processes[name].wait() for name in (*NODES, *PROXIES)} == {0}
    for name in MEMBERS:
        await pods.processes[name].wait()
    for name in MEMBERS:
        await pods.start_member(name)
    for name in NODES:
        assert "database system is shut down" in pods.read_log(name)
        await pods.replace_node(name)
    await pods.start_proxy(PROXIES[0], 1)
    await pods.wait_for("ready", *NODES, PROXIES[0])
    assert await fetch(pods.build_dsn(PROXIES[0]), "UPDATE t SET n = n + 1 RETURNING n") == [(2,)]


async def test_server_outlives_a_crashed_agent_but_not_the_supervisor(pods: Pods) -> None:
    primary = await pods.find_primary()
    supervisor = psutil.Process(pods.processes[primary].pid)
    data_dir = pods.root / primary / "data"
    postmaster = PidFile.read(data_dir)
    supervisor.children()[0].kill()
    assert await pods.find_primary() == primary
    assert PidFile.read(data_dir) == postmaster

    async def has_reloaded() -> bool:
        return '"needs_restart": []' in pods.read_log(primary)

    supervisor.send_signal(signal.SIGHUP)
    assert await wait_until(has_reloaded, TIMEOUT_S)
    supervisor.children()[0].kill()
    supervisor.terminate()
    await pods.processes[primary].wait()
    assert PidFile.read(data_dir) is None


async def test_proxies_with_a_shared_certificate_are_reachable_and_ready_until_sigterm(pods: Pods) -> None:
    config = pods.root / "agent.toml"
    environment = pods.environments[NODES[0]] | {"HOLDFAST_CONFIG": str(config)}
    cluster = ClusterClient(parse_client_settings(config.read_text(), config, environment))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await cluster.discover()
        assert [response.problem for response in await query_proxies(cluster)] == ["", ""]
        status = await asyncio.create_subprocess_exec(
            *HOLDFAST, "status", "--json", env=environment, stdout=asyncio.subprocess.PIPE
        )
        assert SERVICE in str(json.loads((await status.communicate())[0])["connection_strings"])

        # The proxy closes a cancel request's connection after it has asked its peers for the key.
        reader, writer = await asyncio.open_connection(*pods.get_address(PROXIES[0]))
        writer.write(bytes.fromhex("00000010 04d2162e 7fffffff 00000000"))
        await reader.read()
        writer.close()

        connections = [await psycopg.AsyncConnection.connect(pods.build_dsn(name)) for name in PROXIES]
        for connection in connections:
            stack.push_async_callback(connection.close)
            await connection.execute("INSERT INTO t VALUES (2)")
        for name in MEMBERS:
            await pods.kill(name)
        for name, connection in zip(PROXIES, connections, strict=True):
            assert await pods.probe(name, "ready") == 200
            pods.processes[name].terminate()
            await pods.wait_for("ready", name, status=503)
            assert await pods.probe(name, "live") == 200
            await connection.commit()
            assert await pods.processes[name].wait() == 0
            assert "peer.unavailable" not in pods.read_log(name)
