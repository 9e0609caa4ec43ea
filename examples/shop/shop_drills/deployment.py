"""The shop on loopback: a three-node cluster, two proxies, and the processes that a drill asks for."""

import asyncio
import collections
import contextlib
import functools
import grp
import json
import os
import pwd
import resource
import secrets
import shutil
import signal
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import aiohttp
import psycopg

from holdfast.api.requests import send_request
from holdfast.core.config.toml_writer import to_toml
from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import expect_stopped, probe_connection, wait_until
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.configs import build_proxy_settings
from holdfast_lab.sandbox.inventory import find_application_server
from holdfast_lab.sandbox.kafka.programs import provide_programs
from holdfast_lab.sandbox.layout import LOOPBACK
from holdfast_lab.sandbox.ports import is_port_free
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants, find_postmaster
from holdfast_lab.sandbox.startup import temporary_cluster
from holdfast_lab.sandbox.supervisor import wait_for_exit
from shop_drills.spawner import Spawner, open_spawner

PROXIES: Final = ("proxy1", "proxy2")
APPS: Final = ("app1", "app2")
PROVIDERS: Final = ("provider1", "provider2")
_SERVICES: Final = ("valkey", "queue", *PROVIDERS, "recommendations")
_LISTENERS: Final = (*_SERVICES, *APPS, "nginx1", "nginx2", "proxy2", "proxy2-read", "proxy2-api")
_POLICY_FILE: Final = Path(__file__).parents[1] / "deploy" / "policy.json"
QUEUE_CONFIG: Final = _POLICY_FILE.with_name("queue.conf")
_TIMEOUT_S: Final = 90


def _find_server(package: str) -> str:
    if (path := find_application_server(package)) is None:
        raise HostEnvironmentError(f"the shop requires {package}: install it, or let ./holdfast download it")
    return path


async def wait_for(condition: Callable[[], Awaitable[bool]], description: str, timeout_s: float = _TIMEOUT_S) -> None:
    """Poll ``condition`` until it is true. Raises `FaultInjectionError` on timeout."""
    if not await wait_until(condition, timeout_s, 0.05):
        raise FaultInjectionError(f"timed out after {timeout_s:g} s waiting for {description}")


class Deployment:
    """The processes of the shop and the faults that apply to them. Failures raise `FaultInjectionError`.

    The components are ``app1``, ``app2``, ``nginx1``, ``nginx2``, ``valkey``, ``queue``, ``provider1``, ``provider2``,
    ``recommendations``, ``worker1`` (and any other number), ``proxy1`` and ``proxy2``. None restarts by itself, whereas
    an agent restarts its PostgreSQL server.

    With a `HostCluster`, the shop uses its proxies, and whatever needs `cluster`, such as nginx, is not available.
    """

    def __init__(self, cluster: LocalCluster | HostCluster, spawner: Spawner, http: aiohttp.ClientSession) -> None:
        self._cluster = cluster
        self.http = http
        root = cluster.layout.root if isinstance(cluster, LocalCluster) else cluster.bed.root / "logs"
        self.directory = root / "shop"
        """Files of the processes, which `reset` removes."""
        self.components: tuple[str, ...] = ()
        self.disabled: frozenset[str] = frozenset()
        self.kafka_servers = ""
        self._reservations = {name: _reserve_port() for name in _LISTENERS}
        self.ports: dict[str, int] = {name: held.getsockname()[1] for name, held in self._reservations.items()}
        if isinstance(cluster, LocalCluster):
            self.ports["proxy1"] = cluster.file.ports.write
        self._spawner = spawner
        self._secret = secrets.token_hex(16)
        self._processes: dict[str, ProcessHandle] = {}
        self._cleanup = contextlib.AsyncExitStack()

    @property
    def cluster(self) -> LocalCluster:
        if not isinstance(self._cluster, LocalCluster):
            raise FaultInjectionError("this step requires a cluster on loopback")
        return self._cluster

    @property
    def dsn(self) -> str:
        """The application's connection string, which lists proxy1 and then proxy2, or the proxies of the hosts."""
        if isinstance(self._cluster, HostCluster):
            return self._cluster.write_dsns[0]
        first, second = map(self._address, PROXIES)
        return self.cluster.write_dsn.replace(f"@{first}/", f"@{first},{second}/")

    def _address(self, name: str) -> str:
        return f"{LOOPBACK}:{self.ports[name]}"

    def url(self, name: str) -> str:
        return f"redis://{self._address(name)}/0" if name in ("valkey", "queue") else f"http://{self._address(name)}"

    def pid(self, name: str) -> int:
        return self._processes[name].pid

    def is_running(self, name: str) -> bool:
        return name in self._processes and self._processes[name].is_alive()

    @property
    def running(self) -> list[str]:
        return list(filter(self.is_running, self._processes))

    def log_file(self, name: str) -> Path:
        return (
            self.cluster.layout.proxy_log.with_name(f"{name}.log")
            if name in PROXIES
            else self.directory / f"{name}.log"
        )

    @property
    def environment(self) -> dict[str, str]:
        """The variables that configure the shop's processes."""
        has_recommendations = "recommendations" in self.components
        return {
            "SHOP_DATABASE_URL": self.dsn,
            "SHOP_CACHE_URL": self.url("valkey"),
            "SHOP_QUEUE_URL": self.url("queue") if "queue" in self.components else "",
            "SHOP_KAFKA_SERVERS": self.kafka_servers,
            "SHOP_PROVIDER_URLS": ",".join(map(self.url, PROVIDERS)),
            **({"SHOP_RECOMMENDATIONS_URL": self.url("recommendations")} if has_recommendations else {}),
            "SHOP_SECRET": self._secret,
            "SHOP_DISABLED": ",".join(sorted(self.disabled)),
            "SHOP_DATA_DIR": str(self.directory),
        }

    async def reset(self, components: Sequence[str], disabled: Collection[str] = ()) -> None:
        """Undo all faults, restore the initial data, and start new processes with the switches ``disabled`` off."""
        from shop.schema import reset

        await self.stop()
        self.components = tuple(components)
        self.disabled = frozenset(disabled)
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir()
        self.directory.chmod(0o711)  # if root starts nginx, its workers run as another user
        await self.start(*PROXIES)
        await reset(self.dsn)
        async with await psycopg.AsyncConnection.connect(
            await self.cluster.direct_dsn(await self.primary())
        ) as session:
            await self.cluster.wait_for_replay(session)
        await self.start(*(name for name in components if name in _SERVICES))
        await self.start(*components)

    async def stop(self) -> None:
        """Kill all components but the proxies, and wait until the cluster has recovered from all faults."""
        await self.kill(*(name for name in self.running if name not in PROXIES))
        await self._cleanup.aclose()
        await self.wait_until_healthy()

    async def start(self, *names: str, command: Sequence[str] | None = None) -> None:
        """Start the components that are not running, and wait until they answer. Workers are not waited for.

        ``command``, such as ``["-m", "module", "argument"]``, runs a drill's own process under a name of its choice.
        """
        missing = [name for name in names if not self.is_running(name)]
        for name in missing:
            environment = {} if name in PROXIES else {**self.environment, "SHOP_NAME": name}
            pid = await self._spawner.spawn(command or self._prepare(name), environment, self.log_file(name))
            if (process := ProcessHandle.from_pid(pid)) is not None:
                self._processes[name] = process
        for name in missing:
            if command is None or name in APPS:
                await self._wait_until_ready(name)

    def _prepare(self, name: str) -> list[str]:
        """Write a component's configuration, and return its command."""
        if name.startswith("worker"):
            return ["-m", "shop.worker"]
        port = str(self.ports[name])
        if name in APPS:
            return ["-m", "shop", "--port", port]
        if name in PROXIES:
            return ["-m", "holdfast.cli", "run", "proxy", "--config", str(self._configure_proxy(name))]
        if name == "valkey":
            return [_find_server("valkey"), "--bind", LOOPBACK, "--port", port, "--save", ""]
        if name == "queue":
            return [_find_server("valkey"), str(QUEUE_CONFIG), "--bind", LOOPBACK, "--port", port]
        if name in _SERVICES:
            return ["-m", "shop.providers", "--port", port, "--ledger", str(self.directory / f"{name}.ledger")]
        from shop_drills.nginx import render

        directory = self.directory / name
        directory.mkdir(exist_ok=True)
        directory.chmod(0o711)
        app_ports = [self.ports[app] for app in APPS if app in self.components]
        (directory / "nginx.conf").write_text(render(self.ports[name], app_ports, directory, self.disabled))
        directives = "daemon off;"
        if user := self.cluster.file.os_user:  # under root; the default group of some builds does not exist everywhere
            directives += f" user {user} {grp.getgrgid(pwd.getpwnam(user).pw_gid).gr_name};"
        return [_find_server("nginx"), "-p", str(directory), "-c", "nginx.conf", "-e", "stderr", "-g", directives]

    def _configure_proxy(self, name: str) -> Path:
        layout = self.cluster.layout
        file = self.cluster.file
        if name == "proxy2":
            write, read, api = (self.ports[name + suffix] for suffix in ("", "-read", "-api"))
            file = replace(file, ports=replace(file.ports, write=write, read=read, proxy_api=api))
        layout.proxy_config(name).write_text(to_toml(build_proxy_settings(layout, file), name))
        return layout.proxy_config(name)

    async def _wait_until_ready(self, name: str) -> None:
        async def is_ready() -> bool:
            if not self.is_running(name):
                output = "\n".join(self.log_file(name).read_text(errors="replace").splitlines()[-15:])
                raise FaultInjectionError(f"{name} exited during startup:\n{output}")
            if name not in self.ports:
                return True
            if name not in (*APPS, *PROVIDERS, "recommendations"):
                return await probe_connection(LOOPBACK, self.ports[name]) == "connected"
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                async with asyncio.timeout(5), self.http.get(f"{self.url(name)}/health") as response:
                    return response.ok
            return False

        await wait_for(is_ready, f"{name} to start")

    async def kill(self, *names: str) -> None:
        """Send SIGKILL to components, and wait for them to exit."""
        processes = [process for name in names for process in self._signal(name, signal.SIGKILL)]
        await asyncio.gather(*map(wait_for_exit, processes))
        for name in self._reservations.keys() & names:  # the last thread to exit closes the sockets
            await wait_for(functools.partial(self._is_closed, name), f"{name} to release its port")

    async def _is_closed(self, name: str) -> bool:
        return is_port_free(self.ports[name])

    async def restart(self, name: str) -> None:
        """Kill a component if it is running, and start it again. Valkey starts empty."""
        if self.is_running(name):
            await self.kill(name)
        await self.start(name)

    async def freeze(self, name: str) -> None:
        """Send SIGSTOP to a component."""
        await self._await_stop(self._signal(name, signal.SIGSTOP))

    def thaw(self, name: str) -> None:
        self._signal(name, signal.SIGCONT)

    def _signal(self, name: str, number: signal.Signals) -> list[ProcessHandle]:
        if not self.is_running(name):
            raise FaultInjectionError(f"could not send {number.name} to {name}: it is not running")
        process = self._processes[name]
        processes = _list_family(process) if name.startswith("nginx") else [process]
        os.killpg(process.pid, number)
        return processes

    async def _await_stop(self, processes: list[ProcessHandle]) -> None:
        self._cleanup.callback(_send_signal, processes, signal.SIGCONT)
        await expect_stopped(tuple(filter(ProcessHandle.is_alive, processes)))

    async def primary(self, *, other_than: str | None = None) -> str:
        """Wait for a node other than ``other_than`` to accept writes, and return its name."""
        deadline = time.monotonic() + _TIMEOUT_S
        while (node := await self._cluster.find_serving_primary()) is None or node == other_than:
            if time.monotonic() > deadline:
                raise FaultInjectionError(f"timed out after {_TIMEOUT_S} s waiting for a new primary")
            await asyncio.sleep(0.05)
        return node

    async def standbys(self) -> list[str]:
        primary = await self.primary()
        return [node for node in self.cluster.nodes if node != primary]

    async def kill_primary(self) -> str:
        """Send SIGKILL to the primary's PostgreSQL processes, and return its name without waiting for a failover."""
        node = await self.primary()
        await self.cluster.kill_postgres(node)
        return node

    async def freeze_primary(self) -> str:
        """Send SIGSTOP to the primary's PostgreSQL processes, and return its name."""
        node = await self.primary()
        if (postmaster := find_postmaster(self.cluster.layout.data_dir(node))) is None:
            raise FaultInjectionError(f"could not stop PostgreSQL on {node}: it is not running")
        await self.freeze_server(postmaster)
        return node

    async def freeze_server(self, postmaster: ProcessHandle) -> list[ProcessHandle]:
        """Send SIGSTOP to a postmaster and its children, and return them."""
        postmaster.send_signal(signal.SIGSTOP)
        processes = await asyncio.to_thread(_list_family, postmaster)
        _send_signal(processes, signal.SIGSTOP)
        await self._await_stop(processes)
        return processes

    async def pause_replay(self, node: str) -> None:
        """Pause WAL replay on a standby until `resume_replay` or the end of the trial."""
        self._cleanup.push_async_callback(self.resume_replay, node)
        await self.query("SELECT pg_wal_replay_pause()", node=node)

    async def resume_replay(self, node: str) -> None:
        with contextlib.suppress(psycopg.OperationalError):  # a restart also resumes it, and replay can cancel this
            await self.query("SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery()", node=node)

    async def set_policy(self, **changes: Any) -> None:
        """Change the cluster's policy until the end of the trial."""
        before = (await self.cluster.read_policy()).model_dump(mode="json")
        self._cleanup.push_async_callback(self._send_policy, {name: before[name] for name in changes})
        if merged := changes.keys() & {"classes", "nodes"}:  # these must be reset first
            self._cleanup.push_async_callback(self._send_policy, dict.fromkeys(merged))
        await self._send_policy(changes)

    async def _send_policy(self, changes: dict[str, Any]) -> None:
        await self.primary()
        await send_request(self.cluster, "/policy", changes)

    async def wait_until_healthy(self) -> None:
        """Wait until a primary accepts writes and both standbys stream from it."""
        if not await self.cluster.wait_until_healthy(_TIMEOUT_S):
            raise FaultInjectionError(f"the cluster was not healthy within {_TIMEOUT_S} s")

    async def query(self, statement: str, parameters: Any = None, *, node: str | None = None) -> list[tuple[Any, ...]]:
        """Run a statement on a new connection that bypasses the proxies, and return its rows.

        It runs as the application's role on the primary, or as superuser on ``node``.
        """
        dsn = await (self._cluster.direct_dsn(node) if node else self._cluster.reader_dsn(await self.primary()))
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True, connect_timeout=10) as session:
            cursor = await session.execute(statement.encode(), parameters)
            return await cursor.fetchall() if cursor.description else []

    async def counters(self, *apps: str) -> dict[str, float]:
        """Return the sums of the counters of ``apps``, by default of all that are running. A missing counter is 0."""
        totals: dict[str, float] = collections.defaultdict(int)
        for app in apps or filter(self.is_running, APPS):
            async with self.http.get(f"{self.url(app)}/internal/counters", raise_for_status=True) as response:
                for name, value in (await response.json()).items():
                    totals[name] += value
        return totals

    async def close(self) -> None:
        await self.kill(*self.running)
        for held in self._reservations.values():
            held.close()

    def save_logs(self, target: Path) -> None:
        """Replace the directory ``target`` with the logs of all processes."""
        root = self.cluster.layout.root
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        for path in (
            *root.glob("*/*.log"),
            *root.glob("*/log/*"),
            *root.glob("*/*/log/*"),
            *self.directory.glob("*/*.log"),
        ):
            with contextlib.suppress(OSError):
                shutil.copyfile(path, target / "-".join(path.relative_to(root).parts))


def _reserve_port() -> socket.socket:
    """Bind a port without listening. The kernel then assigns it to no other socket, but a server can still bind it."""
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind((LOOPBACK, 0))
    return held


def _list_family(parent: ProcessHandle) -> list[ProcessHandle]:
    return [parent, *filter(None, map(ProcessHandle.from_pid, find_descendants(parent.pid)))]


def _send_signal(processes: Iterable[ProcessHandle], number: signal.Signals) -> None:
    for process in processes:
        process.send_signal(number)


def open_http_session() -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=2)  # shorter than that of any server
    return aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar())


@contextlib.asynccontextmanager
async def deploy(report: Callable[[str], None], *, for_kafka: bool = False) -> AsyncIterator[Deployment]:
    """Start a temporary cluster; `Deployment.reset` then starts the shop. Nothing outlives this process."""
    for package in ("nginx", "valkey"):
        _find_server(package)
    if for_kafka:
        await asyncio.to_thread(provide_programs, report)
    parameters = {"wal_level": "logical"} if for_kafka else {}
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))  # for thousands of sockets
    async with (
        open_http_session() as http,
        open_spawner() as spawner,
        temporary_cluster(nodes=3, progress=report, with_proxy=False, parameters=parameters) as cluster,
    ):
        deployment = Deployment(cluster, spawner, http)
        try:
            if _POLICY_FILE.exists():
                await send_request(cluster, "/policy", json.loads(_POLICY_FILE.read_text()))
            await deployment.start(*PROXIES)
            yield deployment
        finally:
            await deployment.close()
