"""A cluster on the test bed, which runs the output of ``holdfast init``. This process is the operator's machine."""

import asyncio
import contextlib
import json
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
import psycopg
from psycopg import sql

from holdfast.api.client import ClusterClient
from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.core.config.settings import NodeSettings, PoolMode, ProxySettings, parse_client_settings, parse_settings
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, HostEnvironmentError
from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.bed import Bed, open_bed
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR, Volume, mount
from holdfast_lab.sandbox.configs import hash_settings
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER
from holdfast_lab.sandbox.processes import ProcessHandle, open_process_group
from holdfast_lab.timeouts import DrillTimeouts

CLUSTER_NAMES = ("main", "dr")
"""Name of the cluster in each region."""
PROXY_HOSTS = ("p1", "p2")
WITNESS_HOST = "w1"
SIDECAR_HOST = "app1"
POSTGRES_PORT = 5432
DECLARATION_FILE = "cluster.json"
"""Name of the cluster file in the test bed's directory, if `host_cluster` was given a declaration."""
WRITE_PORT = 6432
READ_PORT = 6433
API_PORT = 8008
PROXY_API_PORT = 8009
DCS_PORT = 2379
DATA_DIR = f"{VOLUME_DIR}/data"
DCS_DIR = "/var/lib/holdfast-etcd"
Pooling = PoolMode | Mapping[str, PoolMode]
"""The pool mode of all proxies, or that of each by its host."""
_COMMAND = (sys.executable, "-m", "holdfast.cli")
_TIMEOUT_S = DrillTimeouts().host_command_timeout_s


class HostCluster(ClusterClient):
    """The operator's client of a cluster, with control over its hosts. Create it with `host_cluster`.

    Connection strings contain a password; never log them.
    """

    def __init__(
        self, bed: Bed, directory: Path, parameters: Mapping[str, str], pooling: Pooling, home: HostCluster | None
    ) -> None:
        self.config_file = directory / "operator/holdfast.toml"
        super().__init__(parse_client_settings(self.config_file.read_text(), self.config_file))
        self.bed = bed
        self.hosts = bed.hosts
        self.directory = directory
        """The output of ``holdfast init``."""
        self.app_password: str = secrets.token_hex(16) if home is None else home.app_password
        self._initial_nodes = tuple(name for name in bed.hosts if name not in (*PROXY_HOSTS, SIDECAR_HOST))
        self.proxies = PROXY_HOSTS if PROXY_HOSTS[0] in bed.hosts else _rotate(self._initial_nodes, 1)
        """The hosts whose proxies the clients use. The first primary's is last, because most drills make it fail."""
        self._sidecars = bed.hosts.keys() & {SIDECAR_HOST}
        self.vip: str | None = json.loads((directory / "inventory.json").read_text())["vip"]
        self.proxy_workers: int | None = None
        self._parameters = parameters
        self._pooling = pooling
        self._is_standby_region = home is not None

    def copy_files(self, host: Host) -> None:
        """Copy a host's directory to its /root, after adding the settings that the caller has asked for."""
        source = self.directory / "hosts" / host.name
        if (agent := source / "config/agent.toml").exists():
            for name, value in self._parameters.items():
                add_setting(agent, "postgres", f'parameters."{name}"', value)
        pool_mode = self._pooling if isinstance(self._pooling, str) else self._pooling.get(host.name, "session")
        if pool_mode != "session" and (proxy := source / "config/proxy.toml").exists():
            add_setting(proxy, "proxy", "pool_mode", pool_mode)
        if self.proxy_workers is not None and (proxy := source / "config/proxy.toml").exists():
            add_setting(proxy, "proxy", "workers", self.proxy_workers)
        shutil.copytree(source, host.path(f"/root/{host.name}"))

    def _find_file(self, host: str, name: str) -> Path:
        return next((self.directory / "hosts" / host).rglob(name))

    async def install(self, timeout_s: float = _TIMEOUT_S) -> None:
        """Run ``install.sh`` on all hosts, wait until the cluster is healthy, and create the application's database.

        A standby region is left waiting for ``holdfast region add``. Raises `HoldfastError`.
        """
        scripts = {name: f"{name}/install.sh" for name in (*self._initial_nodes, *self.proxies, *self._sidecars)}
        if not self._is_standby_region:
            scripts[self._initial_nodes[0]] += " --bootstrap"
        await asyncio.gather(*(asyncio.to_thread(self.hosts[name].run, script) for name, script in scripts.items()))
        is_ready = await wait_until(self._has_formed, timeout_s, interval_s=0.3)
        if is_ready and not self._is_standby_region:
            await self._create_app_database()
            is_ready = await wait_until(self._accepts_clients, timeout_s, interval_s=0.3)
        if not is_ready:
            raise HoldfastError(f"the cluster did not start within {timeout_s:g} s:\n{self.bed.format_logs(10)}")
        await self.discover()

    async def _has_formed(self) -> bool:
        try:
            await self.discover()
        except ConfigurationError, DcsUnavailableError:
            return False
        if not set(self._initial_nodes) <= set(self.topology.addresses):
            return False
        return self._is_standby_region or await self.wait_until_healthy(0)

    async def _create_app_database(self) -> None:
        state = await self.read_cluster_state()
        assert state is not None
        dsn = self.superuser_dsn(state.committed.leader.node, "postgres")
        role = sql.Identifier(APP_USER)
        await fetch(dsn, sql.SQL("CREATE ROLE {} LOGIN PASSWORD {}").format(role, self.app_password))
        await fetch(dsn, sql.SQL("CREATE DATABASE {} OWNER {}").format(sql.Identifier(APP_DATABASE), role))

    async def _accepts_clients(self) -> bool:
        try:
            for node in self.nodes:
                await fetch(await self.reader_dsn(node), "SELECT")
            for name in self.proxies:
                await fetch(self.app_dsn([name], WRITE_PORT), "SELECT")
        except psycopg.OperationalError:
            return False
        return self.vip is None or await self.find_vip_holder() not in (None, self._initial_nodes[0])

    def add_host(self, name: str, *init_options: str) -> Host:
        """Run ``holdfast init --add``, and boot a new host that has ``NAME/install.sh`` in /root."""
        return self.add_hosts([name], *init_options)[0]

    def add_hosts(self, names: Sequence[str], *init_options: str) -> list[Host]:
        """Add several hosts with one command, like `add_host`. `WITNESS_HOST` becomes a witness."""
        hosts = [self.bed.add_host(name, _get_next_address(self.bed)) for name in names]
        _run_init(self.directory, hosts, "--add", *init_options)
        for host in hosts:
            self.copy_files(host)
        return hosts

    async def holdfast(
        self, *arguments: str, stdin: str = "", environment: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command with the operator's configuration, whatever its exit status. Cancellation kills it."""
        process = await asyncio.create_subprocess_exec(
            *_COMMAND,
            *arguments,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=self.bed.root,  # a process in this directory ends with the test bed
            env={**os.environ, "HOLDFAST_CONFIG": str(self.config_file), **(environment or {})},
            start_new_session=True,  # with autogroups, it would otherwise share its CPU time with the drill's load
        )
        try:
            output, errors = await process.communicate(stdin.encode())
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        return subprocess.CompletedProcess(arguments, await process.wait(), output.decode(), errors.decode())

    async def sql(self, query: str, node: str | None = None) -> list[tuple[Any, ...]]:
        """Return the rows of a superuser's query in the application's database. Raises `psycopg.Error`.

        Without `node`, the query goes through the proxies of the hosts that have power.
        """
        if node is not None:
            return await fetch(await self.direct_dsn(node), query)
        proxies = [name for name in self.proxies if self.hosts[name].is_on] or self.proxies
        return await fetch(self._build_dsn(self._superuser_login, proxies, WRITE_PORT, APP_DATABASE), query)

    @property
    def _superuser_login(self) -> str:
        password = (self.directory / "operator/superuser").read_text().strip()
        return f"postgres:{quote(password, safe='')}"

    def _build_dsn(self, login: str, hosts: Sequence[str], port: int, database: str) -> str:
        addresses = ",".join(f"{self.hosts[name].address}:{port}" for name in hosts)
        ca_file = quote(str(self.directory / "operator/ca.crt"))
        return f"postgresql://{login}@{addresses}/{quote(database, safe='')}?sslmode=verify-full&sslrootcert={ca_file}"

    def app_dsn(self, hosts: Sequence[str], port: int) -> str:
        """Return the application's connection string, which tries `hosts` in order."""
        return self._build_dsn(f"{APP_USER}:{self.app_password}", hosts, port, APP_DATABASE)

    def superuser_dsn(self, node: str, database: str) -> str:
        return self._build_dsn(self._superuser_login, [node], POSTGRES_PORT, database)

    def _build_documented_dsn(self, hosts: Sequence[str], port: int) -> str:
        addresses = [self.hosts[name].address for name in hosts] if self.vip is None else [self.vip]
        return self._build_address_dsn(addresses, port)

    def _build_address_dsn(self, addresses: Sequence[str], port: int) -> str:
        ca_file = str(self.directory / "operator/ca.crt")
        strings = build_connection_strings([f"{address}:{port}" for address in addresses], ca_file, APP_DATABASE)
        return strings.libpq.replace("//", f"//{APP_USER}:{self.app_password}@", 1)

    @property
    def write_dsns(self) -> tuple[str, ...]:
        """For each proxy, the documented connection string that tries it first, or that of the virtual address."""
        orders = [_rotate(self.proxies, first) for first in range(len(self.proxies))]
        return tuple(self._build_documented_dsn(order, WRITE_PORT) for order in orders)

    @property
    def write_dsn(self) -> str:
        return self.app_dsn(self.proxies, WRITE_PORT)

    @property
    def sidecar_dsn(self) -> str:
        """The documented connection string for clients on `SIDECAR_HOST`."""
        return self._build_address_dsn(["localhost"], WRITE_PORT)

    @property
    def read_dsn(self) -> str:
        return self._build_documented_dsn(self.proxies, READ_PORT)

    async def reader_dsn(self, node: str) -> str:
        return self.app_dsn([node], POSTGRES_PORT)

    async def direct_dsn(self, node: str) -> str:
        return self.superuser_dsn(node, APP_DATABASE)

    @property
    def settings_hash(self) -> str:
        first = self._initial_nodes[0]
        node = parse_settings(self._find_file(first, "agent.toml").read_text(), NodeSettings, "agent.toml")
        proxy = parse_settings(
            self._find_file(min(self.proxies), "proxy.toml").read_text(), ProxySettings, "proxy.toml"
        )
        return hash_settings(node, proxy, len(self._initial_nodes))

    @property
    def postgresql_version(self) -> str:
        return ".".join(map(str, self.bed.postgresql.version))

    @property
    def etcd_version(self) -> str:
        return self.bed.etcd.version

    def agent(self, node: str) -> ProcessHandle | None:
        return self.hosts[node].find_service("holdfast-agent")

    def dcs_member(self, node: str) -> ProcessHandle | None:
        return self.hosts[node].find_service("holdfast-etcd")

    def proxy(self, name: str) -> ProcessHandle | None:
        return self.hosts[name].find_service("holdfast-proxy")

    def postmaster(self, node: str) -> ProcessHandle | None:
        """Return a node's running postmaster, ignoring a stale or reused PID in postmaster.pid."""
        data_dir = self.hosts[node].path(DATA_DIR)
        with contextlib.suppress(OSError, ValueError):
            pid = int((data_dir / "postmaster.pid").read_text().partition("\n")[0])
            process = self.hosts[node].find_process(pid)
            if process is not None and data_dir.samefile(f"/proc/{process.pid}/cwd"):
                return process
        return None

    async def kill_postgres(self, node: str) -> float:
        """Send SIGKILL to every PostgreSQL process of a node, and return the time in Unix milliseconds.

        Raises `HostEnvironmentError` if PostgreSQL is not running.
        """
        processes = await asyncio.to_thread(lambda: open_process_group(self.postmaster(node)))
        if processes is None:
            raise HostEnvironmentError(f"could not kill PostgreSQL on {node}: it is not running")
        at_ms = time.time() * 1000
        processes.kill()
        return at_ms

    def dcs_url(self, node: str) -> str:
        return f"https://{self.hosts[node].address}:{DCS_PORT}"

    async def find_dcs_leader(self) -> str | None:
        """Return the node whose etcd member is the leader, or None."""
        for node in self.nodes:
            with contextlib.suppress(aiohttp.ClientError, OSError):
                async with self.http().get(f"{self.dcs_url(node)}/metrics") as response:
                    if "\netcd_server_is_leader 1\n" in await response.text():
                        return node
        return None

    async def find_vip_holder(self) -> str | None:
        """Return the host that has the virtual address, or None. If a failed host still has it, ARP decides."""
        if self.vip is None:
            return None
        found = [host for host in self.hosts.values() if await asyncio.to_thread(host.has_address, self.vip)]
        if len(found) == 1:
            return found[0].name
        return await asyncio.to_thread(namespaces.find_neighbor, self.vip, found)

    def collect_logs(self) -> Path:
        """Return a directory with a copy of each host's service and PostgreSQL logs, as ``HOST/NAME.log``."""
        directory = self.bed.root / "logs"
        for name, host in self.hosts.items():
            (directory / name).mkdir(parents=True, exist_ok=True)
            (directory / name / "services.log").write_text(host.read_log())
            volume = host.path(VOLUME_DIR)
            for log in (*volume.glob("*/*.log"), *volume.glob("*/log/*.log")):
                shutil.copy(log, directory / name)
        return directory


def _rotate(names: Sequence[str], first: int) -> tuple[str, ...]:
    return (*names[first:], *names[:first])


def add_setting(path: Path, section: str, name: str, value: str | int | list[str]) -> None:
    """Add a setting to a TOML file, with its section if that is missing."""
    before, _, after = path.read_text().partition(f"\n[{section}]\n")
    path.write_text(f"{before}\n[{section}]\n{name} = {json.dumps(value)}\n{after}")


def _get_next_address(bed: Bed) -> str:
    return f"10.77.{namespaces.SUBNETS[bed.region] + 1}.{len(bed.hosts) + 1}"


def _write_cluster_file(bed: Bed, hosts: Sequence[Host], declaration: Mapping[str, object]) -> Path:
    kinds: dict[str, dict[str, object]] = {name: {"kind": "proxy"} for name in PROXY_HOSTS}
    kinds[SIDECAR_HOST] = {"kind": "proxy", "roles": [APP_USER]}
    declared = {host.name: {"address": host.address, **kinds.get(host.name, {"kind": "node"})} for host in hosts}
    path = bed.root / DECLARATION_FILE
    path.write_text(json.dumps({"name": CLUSTER_NAMES[bed.region], "hosts": declared, **declaration}))
    return path


def _run_init(directory: Path, hosts: Sequence[Host], *options: str) -> None:
    command = [*_COMMAND, "init", str(directory), *options]
    for host in hosts:
        option = "--proxy" if host.name in PROXY_HOSTS else "--witness" if host.name == WITNESS_HOST else "--node"
        command += [option, f"{host.name}={host.address}"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise HostEnvironmentError(f"holdfast init failed: {done.stderr.strip()}")


@contextlib.asynccontextmanager
async def host_cluster(
    *,
    progress: Callable[[str], None],
    nodes: int = 3,
    init_options: Sequence[str] = (),
    declaration: Mapping[str, object] | None = None,
    install: bool = True,
    parameters: Mapping[str, str] | None = None,
    pooling: Pooling = "session",
    volumes: Mapping[str, Volume] | None = None,
    separate_proxies: bool = False,
    proxy_workers: int | None = None,
    with_vip: bool = False,
    with_sidecar: bool = False,
    round_trip_ms: float = 0,
    with_cpu_groups: bool = False,
    home: HostCluster | None = None,
    bin_dirs: Sequence[Path] = (),
) -> AsyncIterator[HostCluster]:
    """Provide a healthy cluster with the hosts n1, n2 and so on, on a new test bed. Raises `HoldfastError`.

    Without `install`, the hosts are booted, and the caller runs `HostCluster.install`. Only `parameters`, `pooling` and
    `proxy_workers` change the output of ``holdfast init``.
    With `separate_proxies`, the proxies run on `PROXY_HOSTS` instead of the
    nodes. With `home`, the cluster is to become its standby region. `volumes` require `namespaces.enter_namespace`.
    `with_vip` gives the proxies a virtual address, which a host other than the primary holds at first.
    `with_sidecar` adds `SIDECAR_HOST`, whose proxy serves the application's role. `round_trip_ms` delays the links.
    `declaration` has further keys of a cluster file, which then replaces the options of ``holdfast init``.
    For `with_cpu_groups`, see `Bed.enable_cpu_groups`, and for `bin_dirs`, `open_bed`.
    """
    async with contextlib.AsyncExitStack() as stack:
        bed = stack.enter_context(open_bed(progress, region=int(home is not None), bin_dirs=bin_dirs))
        directory = bed.root / "cluster"
        if with_cpu_groups:
            bed.enable_cpu_groups()
        bed.delay_links(round_trip_ms)

        def create_hosts(names: Sequence[str]) -> list[Host]:
            return [bed.create_host(name, _get_next_address(bed)) for name in names]

        options = [f"--name={CLUSTER_NAMES[bed.region]}", *init_options]
        if home is not None:
            options.append(f"--standby-of={home.directory}")
        vip = f"10.77.{namespaces.SUBNETS[bed.region] + 1}.100" if with_vip else None
        names = [f"n{number + 1}" for number in range(nodes)]
        if with_sidecar:
            names.append(SIDECAR_HOST)
            declaration = {"vip": vip, **(declaration or {})}
        elif with_vip:
            options.append(f"--vip={vip}")
        if separate_proxies:
            names += PROXY_HOSTS
        if declaration is None:
            _run_init(directory, create_hosts(names), *options)
        else:
            assert len(options) == 1, "put the options into the declaration"
            _run_init(directory, [], f"--file={_write_cluster_file(bed, create_hosts(names), declaration)}")
        cluster = HostCluster(bed, directory, parameters or {}, pooling, home)
        stack.push_async_callback(cluster.close)
        cluster.proxy_workers = proxy_workers
        for name, volume in (volumes or {}).items():
            mount(volume, bed.hosts[name].disk)
        progress(f"booting the hosts {', '.join(bed.hosts)} (service manager: {bed.manager}) in {bed.root}")
        for host in bed.hosts.values():
            cluster.copy_files(host)
        await asyncio.gather(*(asyncio.to_thread(host.power_on) for host in bed.hosts.values()))
        if install:
            progress("running install.sh on each host, and waiting for the cluster")
            await cluster.install()
        yield cluster
