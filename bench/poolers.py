"""Configuration and control of the measured processes: Holdfast's proxy, PgBouncer and HAProxy."""

import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
from peers import PeerProgram
from results import COMPILED, HAPROXY, PGBOUNCER

from holdfast.core.config.toml_writer import to_toml
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.configs import build_proxy_settings
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER, LOOPBACK, PROXY_NAME
from holdfast_lab.sandbox.ports import iter_free_ports

SOURCES = Path(__file__).resolve().parents[1] / "src"
COMPILE = Path(__file__).resolve().parents[1] / "tools" / "compile.py"
START_TIMEOUT_S = 180.0  # enough for Valgrind
STOP_TIMEOUT_S = 10.0
_TICKS = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class PoolerEnvironment:
    """The target cluster and the limits that all poolers share. They use TLS on both sides if the cluster does."""

    cluster: LocalCluster
    primary_port: int
    scratch: Path
    pool_size: int
    max_sessions: int
    client_limit: int
    primary_socket: Path | None = None
    """The primary's socket directory, if PgBouncer should use it. Holdfast finds it by itself."""


class Pooler:
    """A running pooler process."""

    def __init__(
        self, name: str, pooling: str, ports: tuple[int, int], process: subprocess.Popen[bytes], log: Path
    ) -> None:
        self.name = name
        self.pooling = pooling
        self.port, self.api_port = ports
        """Client port, and the port of Holdfast's HTTP API."""
        self.pid = process.pid
        self._process = process
        self._ps_process = psutil.Process(process.pid)
        self._log = log

    def wait_until_listening(self) -> None:
        """Wait until the port accepts connections. Raises SystemExit with the log tail on timeout or exit."""
        end_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < end_s and self._process.poll() is None:
            with socket.socket() as probe:
                if probe.connect_ex((LOOPBACK, self.port)) == 0:
                    return
            time.sleep(0.05)
        log_tail = self._log.read_text(errors="replace")[-1500:]
        raise SystemExit(f"{self.name} did not start listening; end of its log:\n{log_tail}")

    def cpu_s(self) -> float:
        """Return the user and system CPU time of the process and its children."""
        return sum(_cpu_s(process.pid) for process in self._process_tree())

    def memory_bytes(self) -> int:
        """Return the unique set size (USS) of the process and its children."""
        return sum(int(process.memory_full_info().uss) for process in self._process_tree())

    def _process_tree(self) -> list[psutil.Process]:
        return [self._ps_process, *self._ps_process.children(recursive=True)]

    def stop(self) -> None:
        if self._process.poll() is None:
            self._process.terminate()
            try:
                self._process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()


def _cpu_s(pid: int) -> float:
    """Sum fields 14 and 15 of ``/proc/PID/stat`` (proc(5)). The command name may contain spaces and parentheses."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS


async def wait_for_primary(cluster: LocalCluster) -> str:
    """Return the primary's name once the cluster is healthy, so that commits wait for a standby. Raises SystemExit."""
    if not await cluster.wait_until_healthy(START_TIMEOUT_S) or (node := await cluster.find_serving_primary()) is None:
        raise SystemExit(f"the cluster is not healthy: {cluster.format_log_hint()}")
    return node


def copy_sources(name: str, scratch: Path) -> Path | None:
    """Copy Holdfast's sources, and compile them if ``name`` is `COMPILED`. On failure, print why and return None.

    No copy is needed if the launcher's import hook has a current build of the sources.
    """
    hook = sys.modules.get("_holdfast_build_cache")
    if name == COMPILED and hook and Path(hook.SOURCES) == SOURCES and Path(hook.find_build_dir(sys.prefix)).is_dir():
        return SOURCES
    copy = scratch / f"src-{name}"
    shutil.copytree(SOURCES, copy, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    if name == COMPILED:
        result = subprocess.run([sys.executable, str(COMPILE), "--root", str(copy)], capture_output=True, text=True)
        if result.returncode != 0:
            print(f"skipping {COMPILED}: {result.stderr.strip()}", file=sys.stderr)
            return None
    return copy


class PoolerLauncher:
    """Factory for pooler processes; `stop` terminates all that it started."""

    def __init__(
        self, pooler_env: PoolerEnvironment, programs: dict[str, PeerProgram], sources: dict[str, Path]
    ) -> None:
        self._pooler_env = pooler_env
        self._programs = programs
        self._sources = sources
        self._ports = iter_free_ports(secrets.randbelow(2**31))
        self._running: list[Pooler] = []

    def start(self, name: str, pooling: str, wrapper: Sequence[str] = ()) -> Pooler:
        """Start a pooler, as the argument of the command ``wrapper`` if any, and wait until it accepts connections."""
        port, api_port = ports = next(self._ports), next(self._ports)
        directory = self._pooler_env.scratch / f"{name}-{port}"
        directory.mkdir()
        environ = dict(os.environ)
        if name in self._sources:
            command = self._configure_holdfast(directory, pooling, port, api_port)
            environ["PYTHONPATH"] = str(self._sources[name])
        else:
            configure = {PGBOUNCER: self._configure_pgbouncer, HAPROXY: self._configure_haproxy}[name]
            command = configure(directory, pooling, port)
            environ |= self._programs[name].environment
        owner = prerequisites.get_owner_ids(prerequisites.find_server_user()) if name == PGBOUNCER else None
        if owner is not None:
            for path in (directory, *directory.iterdir()):
                os.chown(path, *owner)
        log = directory / "log"
        command = [*wrapper, *command]
        with log.open("wb") as output:
            # Use a new session, because the kernel divides CPU time by session (sched_autogroup).
            process = subprocess.Popen(command, env=environ, stdout=output, stderr=output, start_new_session=True)
        pooler = Pooler(name, pooling, ports, process, log)
        self._running.append(pooler)
        pooler.wait_until_listening()
        return pooler

    def stop(self) -> None:
        for pooler in self._running:
            pooler.stop()

    def _pool_size(self, pooling: str) -> int:
        return self._pooler_env.pool_size if pooling == "transaction" else self._pooler_env.max_sessions

    def _configure_holdfast(self, directory: Path, pooling: str, port: int, api_port: int) -> list[str]:
        pooler_env = self._pooler_env
        settings = build_proxy_settings(pooler_env.cluster.layout, pooler_env.cluster.file)
        changes: dict[str, object] = {
            "write_port": port,
            "read_port": next(self._ports),
            "api_port": api_port,
            "pool_mode": pooling,
            "default_pool_size": self._pool_size(pooling),
            "max_client_conn": pooler_env.client_limit,
        }
        settings = settings.model_copy(update={"proxy": settings.proxy.model_copy(update=changes)})
        config = directory / "proxy.toml"
        config.write_text(to_toml(settings, "Benchmark proxy"))
        return [sys.executable, "-m", "holdfast.cli", "run", "proxy", "--config", str(config)]

    def _configure_pgbouncer(self, directory: Path, pooling: str, port: int) -> list[str]:
        pooler_env = self._pooler_env
        users = directory / "users.txt"
        config = directory / "pgbouncer.ini"
        users.touch(0o600)
        secret = pooler_env.cluster.layout.read_secret("app")
        users.write_text(f'"{APP_USER}" "{secret}"\n')
        host = pooler_env.primary_socket or LOOPBACK
        config.write_text(
            f"[databases]\n{APP_DATABASE} = host={host} port={pooler_env.primary_port} dbname={APP_DATABASE}\n\n"
            f"[pgbouncer]\nlisten_addr = {LOOPBACK}\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = scram-sha-256\nauth_file = {users}\n"
            f"pool_mode = {pooling}\ndefault_pool_size = {self._pool_size(pooling)}\n"
            f"max_client_conn = {pooler_env.client_limit}\n"
            f"log_connections = 0\nlog_disconnections = 0\n{self._configure_pgbouncer_tls(directory)}"
        )
        user = prerequisites.find_server_user()  # PgBouncer refuses to run as root
        return [*self._programs[PGBOUNCER].command, *(("-u", user) if user is not None else ()), str(config)]

    def _configure_pgbouncer_tls(self, directory: Path) -> str:
        cluster = self._pooler_env.cluster
        if not cluster.file.tls:
            return "server_tls_sslmode = disable\n"
        files = cluster.layout.tls_settings(PROXY_NAME)
        return (
            "client_tls_sslmode = require\nserver_tls_sslmode = verify-full\n"
            f"client_tls_cert_file = {shutil.copy(files.cert_file, directory)}\n"
            f"client_tls_key_file = {shutil.copy(files.key_file, directory)}\n"
            f"server_tls_ca_file = {shutil.copy(files.ca_file, directory)}\n"
        )

    def _configure_haproxy(self, directory: Path, pooling: str, port: int) -> list[str]:
        pooler_env = self._pooler_env
        config = directory / "haproxy.cfg"
        config.write_text(
            f"global\n    nbthread 1\n    maxconn {pooler_env.client_limit}\n"
            "defaults\n    mode tcp\n    timeout connect 5s\n    timeout client 1h\n    timeout server 1h\n"
            f"listen primary\n    bind {LOOPBACK}:{port}\n    server primary {LOOPBACK}:{pooler_env.primary_port}\n"
        )
        return [str(self._programs[HAPROXY].path), "-db", "-f", str(config)]
