"""Cluster in which each node and proxy runs in its own network namespace, with an etcd member on every node.

Each host has its own supervisor, which acts as its init process and fails together with the host.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import IO

import aiohttp

from holdfast.config.settings import PoolMode
from holdfast.config.timeouts import Timeouts
from holdfast.config.toml_writer import to_toml
from holdfast.drill.hosts import namespaces
from holdfast.drill.hosts.delay_link import LinkDelayProcess
from holdfast.drill.hosts.volumes import Volume, mount, unmount
from holdfast.model.errors import HostEnvironmentError
from holdfast.sandbox import layout as sandbox_layout
from holdfast.sandbox import prerequisites
from holdfast.sandbox.cluster import LocalCluster, StartupProgressCallback
from holdfast.sandbox.configs import build_dcs_settings, build_node_settings, write_configs
from holdfast.sandbox.layout import APP_DATABASE, APP_USER, ClusterFile, ClusterLayout, ClusterPorts, NodePorts
from holdfast.sandbox.processes import ProcessHandle, find_postmaster
from holdfast.sandbox.servers import (
    build_agent_spec,
    build_etcd_spec,
    build_etcd_tls_arguments,
    build_plan,
    build_proxy_spec,
    find_servers,
)
from holdfast.sandbox.supervisor_plan import ProcessSpec, RunFiles, SupervisorState
from holdfast.system.files import write_atomically

DIRECTORY_PREFIX = "holdfast-drill-"
LOCK_FILE = "drill.lock"
CLUSTER_NAMES = ("main", "dr")
"""Name of the cluster in each region."""
PROXIES = ("p1", "p2")
POSTGRES_PORT, API_PORT = 5432, 8008
ETCD_DEFAULTS = ("--heartbeat-interval=100", "--election-timeout=1000")
"""etcd's default timeouts, as on an untuned production cluster."""


def host_dir(layout: ClusterLayout, name: str) -> Path:
    """Return the directory for a host's supervisor files and etcd data."""
    return layout.root / f"host-{name}"


def _make_directories(layout: ClusterLayout, file: ClusterFile, volumes: Mapping[str, Volume]) -> ClusterFile:
    owner = prerequisites.get_owner_ids(file.os_user)
    for name in (*file.nodes, *PROXIES):
        host_dir(layout, name).mkdir(mode=0o711)
        (host_dir(layout, name) / "run").mkdir(mode=0o700)
    for name, volume in volumes.items():
        mount(volume, layout.node(name))
        for subdirectory in () if volume.with_agent else ("state", "log", "socket"):
            (host_dir(layout, name) / subdirectory).mkdir()
            (layout.node(name) / subdirectory).symlink_to(host_dir(layout, name) / subdirectory)
    file = sandbox_layout.make_directories(layout, file, owner)
    for name in PROXIES:
        layout.node(name).mkdir(mode=0o700)
    for name in file.nodes:
        dcs_dir = host_dir(layout, name) / "etcd"
        dcs_dir.mkdir(mode=0o700)
        if owner is not None:
            os.chown(dcs_dir, *owner)
    return file


class NamespaceCluster(LocalCluster):
    """Cluster spread over namespace hosts. Create it with `namespace_cluster`."""

    def __init__(self, layout: ClusterLayout, file: ClusterFile, jitter_ms: float = 0.0, region: int = 0) -> None:
        super().__init__(layout, file)
        names = (*file.nodes, *file.proxies)
        self.hosts: dict[str, namespaces.NamespaceHost] = {}
        for number, name in enumerate(names, 1):
            address = file.address(name)
            self.hosts[name] = namespaces.NamespaceHost(name, number, address, uses_tap=jitter_ms > 0, region=region)
        links = [host.tap_link for host in self.hosts.values() if host.tap_link is not None]
        self._jitter_ms = jitter_ms
        self._delay_process = LinkDelayProcess(links, 0.0, seed=1) if links else None
        self._supervisors: dict[str, subprocess.Popen[bytes]] = {}
        self._dcs_nodes = file.nodes
        """The nodes whose hosts also run an etcd member."""
        self.volumes: tuple[str, ...] = ()
        """Nodes whose directory is a separate file system."""

    @classmethod
    def make(
        cls,
        root: Path,
        *,
        nodes: int,
        parameters: Mapping[str, str],
        volumes: Mapping[str, Volume],
        jitter_ms: float,
        pooling: PoolMode,
        tls: bool = False,
        home: NamespaceCluster | None = None,
    ) -> NamespaceCluster:
        """Create the directories, volumes, network and hosts without starting any process.

        Raises `HostEnvironmentError` or `FaultInjectionError`.
        """
        layout = ClusterLayout.from_directory(root)
        names = sandbox_layout.make_node_names(nodes)
        prerequisites.check_system()
        os_user = prerequisites.find_server_user()
        postgresql, etcd = find_servers(prerequisites.get_private_copy_dir(layout), os_user)
        region = int(home is not None)
        addresses = {
            name: f"10.77.{namespaces.SUBNETS[region] + subnet}.{number}"
            for subnet, group in enumerate((names, PROXIES), 1)
            for number, name in enumerate(group, 1)
        }
        node_ports = {name: NodePorts(POSTGRES_PORT, API_PORT) for name in names}
        ports = ClusterPorts(
            0, write=6432, read=6433, proxy_api=6434, etcd_client=2379, etcd_peer=2380, nodes=node_ports
        )
        file = ClusterFile(
            CLUSTER_NAMES[region],
            names,
            ports,
            postgresql,
            etcd,
            os_user,
            parameters=dict(parameters),
            complete=home is not None,  # no agent bootstraps a standby region
            addresses=addresses,
            pool_mode=pooling,
            tls=tls,
        )
        file = _make_directories(layout, file, volumes)
        if home is not None:
            shutil.copytree(home.layout.secrets, layout.secrets, dirs_exist_ok=True)
        write_configs(layout, file)
        namespaces.create_network(region)
        cluster = cls(layout, file, jitter_ms, region)
        cluster.volumes = tuple(volumes)
        return cluster

    def _build_proxy_dsn(self, port: int, first: int) -> str:
        order = self.file.proxies[first:] + self.file.proxies[:first]
        hosts = ",".join(f"{self.file.address(name)}:{port}" for name in order)
        password = self.layout.read_secret("app")
        return f"postgresql://{APP_USER}:{password}@{hosts}/{APP_DATABASE}{self.dsn_query}"

    @property
    def write_dsn(self) -> str:
        """Connection string that tries the first proxy, then the second."""
        return self._build_proxy_dsn(self.file.ports.write, 0)

    @property
    def read_dsn(self) -> str:
        return self._build_proxy_dsn(self.file.ports.read, 0)

    @property
    def alternate_write_dsn(self) -> str:
        """Connection string that tries the second proxy first. Half of the clients use it."""
        return self._build_proxy_dsn(self.file.ports.write, 1)

    def _build_specs(self, name: str) -> tuple[ProcessSpec, ...]:
        if name in self.file.proxies:
            return (build_proxy_spec(self.layout, self.file, name, self.timeouts),)
        agent = build_agent_spec(self.layout, self.file, name, self.timeouts)
        return (self._build_dcs_spec(name), agent) if name in self._dcs_nodes else (agent,)

    def _build_dcs_spec(self, name: str) -> ProcessSpec:
        address, ports = self.file.address(name), self.file.ports
        client, peer = self.file.url(address, ports.etcd_client), self.file.url(address, ports.etcd_peer)
        members = ",".join(f"{n}={self.file.url(self.file.address(n), ports.etcd_peer)}" for n in self._dcs_nodes)
        directory = self.dcs_dir(name)
        arguments = (
            *build_etcd_tls_arguments(self.layout, self.file),
            f"--name={name}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster={members}",
            "--initial-cluster-token=holdfast-drill",
            *ETCD_DEFAULTS,
        )
        return build_etcd_spec(self.file, directory / "data", directory / "etcd.log", f"etcd-{name}", arguments)

    def dcs_dir(self, name: str) -> Path:
        """Return the directory of a node's etcd member, which is never on the PostgreSQL volume."""
        return host_dir(self.layout, name) / "etcd"

    def run_files(self, name: str) -> RunFiles:
        return RunFiles(host_dir(self.layout, name) / "run")

    def _write_plan(self) -> None:
        for name in self.hosts:
            plan = build_plan(self._build_specs(name), self.timeouts)
            write_atomically(self.run_files(name).plan, plan.to_json(), None, synced=True)

    def start(self, *, remove_unless_detached: bool = False) -> None:
        write_configs(self.layout, self.file)
        self.layout.save(self.file)
        self._write_plan()
        for name in self.hosts:
            self.start_host(name)

    def start_node(self, name: str) -> None:
        """Start a new host that runs only an agent. The files of the other hosts are not changed."""
        file, address = self.file, f"10.77.1.{len(self.file.nodes) + 1}"
        ports = replace(file.ports, nodes={**file.ports.nodes, name: NodePorts(POSTGRES_PORT, API_PORT)})
        self.file = replace(file, nodes=(*file.nodes, name), ports=ports, addresses={**file.addresses, name: address})
        host_dir(self.layout, name).mkdir(mode=0o711)
        (host_dir(self.layout, name) / "run").mkdir(mode=0o700)
        sandbox_layout.make_node_directories(self.layout, self.file, name, prerequisites.get_owner_ids(file.os_user))
        dcs = build_dcs_settings(self.layout, replace(file, nodes=self._dcs_nodes))
        settings = build_node_settings(self.layout, self.file, name).model_copy(update={"dcs": dcs})
        write_atomically(self.layout.node_config(name), to_toml(settings, f"Agent of node {name}"), None, synced=True)
        self.hosts[name] = namespaces.NamespaceHost(name, len(self.hosts) + 1, address)
        self._write_plan()
        self.start_host(name)

    async def release_node(self, name: str) -> None:
        """Leave the host running, as an operator may."""

    def start_host(self, name: str) -> None:
        """Start the supervisor of a host that is powered on."""
        self.run_files(name).state.unlink(missing_ok=True)
        command = [sys.executable, "-m", "holdfast.cli", "supervise", str(host_dir(self.layout, name)), "--tied"]
        with self.run_files(name).log.open("ab") as output:
            self._supervisors[name] = subprocess.Popen(
                self.hosts[name].wrap_command(*command),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd="/",
                start_new_session=True,
            )

    def kill_host(self, name: str) -> int:
        """Kill all processes of a host and return their number. The host then refuses connections."""
        killed = self.hosts[name].kill()
        self._reap(name)
        return killed

    def power_off(self, name: str) -> int:
        """Power off a host and return the number of processes killed."""
        killed = self.hosts[name].power_off()
        self._reap(name)
        return killed

    def power_on(self, name: str) -> None:
        self.hosts[name].power_on()
        self.start_host(name)

    def enable_jitter(self) -> None:
        """Start delaying frames on every link by up to `jitter_ms`."""
        if self._delay_process is not None:
            self._delay_process.set_jitter(self._jitter_ms)

    def freeze(self, name: str) -> namespaces.FrozenProcesses:
        return self.hosts[name].freeze()

    def _reap(self, name: str) -> None:
        if (supervisor := self._supervisors.pop(name, None)) is not None:
            supervisor.wait()
            if supervisor.stdin is not None:
                with contextlib.suppress(OSError):
                    supervisor.stdin.close()

    def supervisor(self, name: str) -> ProcessHandle | None:
        """Return a host's supervisor if it is alive. While it is suspended, no process is restarted."""
        state = self.host_state(name)
        return state.supervisor if state.is_alive else None

    def host_state(self, name: str) -> SupervisorState:
        return SupervisorState.load(self.run_files(name).state)

    def process(self, host: str, name: str) -> ProcessHandle | None:
        """Return a supervised process if it is alive."""
        state = self.host_state(host).processes.get(name)
        return state.process if state is not None and state.is_alive else None

    def agent(self, node: str) -> ProcessHandle | None:
        return self.process(node, node)

    def dcs_member(self, node: str) -> ProcessHandle | None:
        return self.process(node, f"etcd-{node}")

    def proxy(self, name: str) -> ProcessHandle | None:
        return self.process(name, name)

    def postmaster(self, node: str) -> ProcessHandle | None:
        return find_postmaster(self.layout.data_dir(node))

    def _check_processes(self) -> None:
        for name, supervisor in self._supervisors.items():
            if supervisor.poll() is not None:
                raise HostEnvironmentError(f"the supervisor of {name} exited: see {self.run_files(name).log}")

    def _leftovers(self) -> bool:
        return any(host.list_processes() for host in self.hosts.values())

    async def find_dcs_leader(self) -> str | None:
        """Return the node whose etcd member is the leader, or None."""
        for name in self.nodes:
            url = f"{self.file.url(self.file.address(name), self.file.ports.etcd_client)}/v3/maintenance/status"
            try:
                limit = aiohttp.ClientTimeout(total=Timeouts().dcs_request_timeout_ms / 1000)
                async with self.http().post(url, json={}, timeout=limit) as response:
                    body = await response.json(content_type=None)
            except (aiohttp.ClientError, TimeoutError, OSError, json.JSONDecodeError):
                continue
            if body.get("leader") and body["leader"] == body["header"]["member_id"]:
                return name
        return None

    async def stop(self) -> bool:
        """Kill all processes without a clean shutdown, since the directory is about to be removed."""
        was_running = self._leftovers()
        if self._delay_process is not None:
            self._delay_process.close()
            self._delay_process = None
        for host in self.hosts.values():
            await asyncio.to_thread(host.close)
        for name in list(self._supervisors):
            self._reap(name)
        return was_running


@asynccontextmanager
async def namespace_cluster(
    *,
    progress: StartupProgressCallback,
    nodes: int = 3,
    parameters: Mapping[str, str] | None = None,
    volumes: Mapping[str, Volume] | None = None,
    jitter_ms: float = 0.0,
    pooling: PoolMode = "session",
    tls: bool = False,
    home: NamespaceCluster | None = None,
) -> AsyncIterator[NamespaceCluster]:
    """Provide a running cluster, and remove its processes, hosts and files afterwards.

    The caller must have called `enter_namespace`. `jitter_ms` is the maximum link delay after
    `NamespaceCluster.enable_jitter`. If the process is killed, the next run removes what it left behind.
    With `home`, the cluster is in the second region, shares its secrets, and waits for ``holdfast region add``.
    """
    remove_leftovers(progress)
    root, lock = _claim_directory(nodes)
    cluster: NamespaceCluster | None = None
    try:
        cluster = NamespaceCluster.make(
            root,
            nodes=nodes,
            parameters=parameters or {},
            volumes=volumes or {},
            jitter_ms=jitter_ms,
            pooling=pooling,
            tls=tls,
            home=home,
        )
        progress(f"{nodes} nodes, {len(PROXIES)} proxies and the clients, each in its own network namespace, in {root}")
        cluster.start()
        if home is None:
            await cluster.wait_until_serving(progress)
            await cluster.wait_until_proxy_ready()
        yield cluster
    finally:
        if cluster is not None:
            await cluster.stop()
            await cluster.close()
        namespaces.remove_network(int(home is not None))
        for name in volumes or {}:
            unmount(ClusterLayout.from_directory(root).node(name))
        sandbox_layout.remove_cluster(ClusterLayout.from_directory(root))
        shutil.rmtree(root, ignore_errors=True)
        lock.close()


def _claim_directory(nodes: int) -> tuple[Path, IO[str]]:
    """Create a directory and return it with the lock file that marks it as in use."""
    os_user = prerequisites.find_server_user()
    base = Path(tempfile.gettempdir())
    prerequisites.check_directory(base, nodes, os_user)
    root = base / f"{DIRECTORY_PREFIX}{os.getpid()}-{secrets.token_hex(4)}"
    root.mkdir(mode=0o711 if os_user else 0o700)
    lock = (root / LOCK_FILE).open("w")
    fcntl.flock(lock, fcntl.LOCK_EX)
    return root, lock


def remove_leftovers(progress: StartupProgressCallback) -> None:
    """Remove the directories and processes of killed drills, which are recognized by an unlocked lock file."""
    for root in sorted(Path(tempfile.gettempdir()).glob(f"{DIRECTORY_PREFIX}*")):
        try:
            if root.lstat().st_uid != os.geteuid():
                continue
            lock = (root / LOCK_FILE).open()
        except OSError:
            continue
        with lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                continue
            leftovers = namespaces.find_processes_under(root)
            for process in leftovers:
                process.send_signal(signal.SIGKILL)
            for process in leftovers:
                process.wait(5.0)
            sandbox_layout.remove_cluster(ClusterLayout.from_directory(root))
            shutil.rmtree(root, ignore_errors=True)
            progress(f"removed {root} and {len(leftovers)} processes of a drill that was killed")
