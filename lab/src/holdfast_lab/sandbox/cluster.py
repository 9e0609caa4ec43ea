"""Life cycle of a sandbox cluster: create, start, wait for and stop it."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import JsonValue

from holdfast.api.client import ClusterClient
from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.core.model.errors import HoldfastError, HostEnvironmentError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import NodeReport
from holdfast.ha.health_checks import find_finding
from holdfast.ha.repair_backoff import REPAIR_FAILING
from holdfast.system.account import refuse_root_on_installed_host
from holdfast.system.files import write_atomically
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.configs import build_client_settings, build_topology, compute_settings_hash, write_configs
from holdfast_lab.sandbox.diagnostics import ClusterStartupError, Diagnostics, StartupMonitor, read_last_error
from holdfast_lab.sandbox.layout import (
    APP_DATABASE,
    APP_USER,
    LOOPBACK,
    MAX_NODES,
    PROXY_NAME,
    WITNESS_NAME,
    ClusterFile,
    ClusterLayout,
    NodePorts,
    allocate_ports,
    check_directory_unused,
    claim_directory,
    ensure_socket_directories,
    make_directories,
    make_node_directories,
    make_node_names,
)
from holdfast_lab.sandbox.ports import iter_free_ports
from holdfast_lab.sandbox.processes import find_postmaster, open_process_group
from holdfast_lab.sandbox.servers import find_servers, make_plan
from holdfast_lab.sandbox.startup_progress import PRIMARY_STATUS_TEXT, StallClock, describe_node
from holdfast_lab.sandbox.supervisor_plan import RunFiles, SupervisorState
from holdfast_lab.timeouts import LocalTimeouts

if TYPE_CHECKING:
    import psycopg

StartupProgressCallback = Callable[[str], None]
_LAGGING_STANDBYS_SQL = """
SELECT FROM pg_stat_replication WHERE state = 'streaming' AND (replay_lsn IS NULL OR replay_lsn < %s::pg_lsn)
"""


class LocalCluster(ClusterClient):
    """The cluster in a sandbox directory: a `ClusterClient` that also controls the cluster's processes."""

    def __init__(self, layout: ClusterLayout, file: ClusterFile) -> None:
        super().__init__(build_client_settings(layout, file), build_topology(file))
        self.timeouts: LocalTimeouts = LocalTimeouts()
        self.location = str(layout.root)
        self.layout = layout
        self.file = file
        self.detached = False
        self.with_proxy = True
        """False if the caller runs the proxies, instead of the supervisor."""
        self._files = RunFiles(layout.run_dir)
        self._supervisor: subprocess.Popen[bytes] | None = None

    @classmethod
    def create(
        cls,
        directory: Path,
        *,
        nodes: int,
        port: int | None = None,
        temporary: bool = False,
        parameters: Mapping[str, str] | None = None,
        witness: bool = False,
        tls: bool = False,
        backup: Mapping[str, JsonValue] | None = None,
        major: int | None = None,
    ) -> LocalCluster:
        """Create the directory of a new cluster without starting it.

        A ``temporary`` cluster avoids the default proxy port. With a ``witness``, two nodes are enough. PostgreSQL
        ``major`` is preferred. Raises `ConfigurationError` or `HostEnvironmentError`, and then leaves no files behind.
        """
        layout = ClusterLayout.from_directory(directory)
        names = make_node_names(nodes, witness=witness)
        check_directory_unused(layout)
        prerequisites.check_system()
        refuse_root_on_installed_host()
        os_user = prerequisites.find_server_user()
        prerequisites.check_directory(layout.root, nodes, os_user)
        with claim_directory(layout):
            ports = allocate_ports(names, port, any_port=temporary, witness=witness)
            postgresql, etcd = find_servers(prerequisites.get_private_copy_dir(layout), os_user, major)
            file = ClusterFile("main", names, ports, postgresql, etcd, os_user, parameters=dict(parameters or {}))
            file = replace(file, witness=WITNESS_NAME if witness else None, tls=tls, backup=dict(backup or {}))
            file = make_directories(layout, file, prerequisites.get_owner_ids(os_user))
            write_configs(layout, file)
        return cls(layout, file)

    @classmethod
    def open(cls, directory: Path) -> LocalCluster:
        """Open an existing cluster. Raises `ConfigurationError` if there is none."""
        layout = ClusterLayout.from_directory(directory)
        return cls(layout, layout.load())

    @property
    def settings_hash(self) -> str:
        return compute_settings_hash(self.layout, self.file)

    @property
    def postgresql_version(self) -> str:
        return self.file.postgresql.version

    @property
    def etcd_version(self) -> str:
        return self.file.etcd.version

    def dsn(self, port: int, user: str, secret: str, database: str, host: str = LOOPBACK) -> str:
        """Return a connection string. It contains the password; never log it."""
        return self.build_uri(port, database, (user, self.layout.read_secret(secret)), host)

    def build_uri(self, port: int, database: str, login: tuple[str, ...], host: str = LOOPBACK) -> str:
        """Return a URI for libpq, asyncpg and node-postgres, which verifies the server if the cluster uses TLS."""
        tls = self.settings.tls
        ca_file = None if tls is None else str(tls.ca_file)
        return build_connection_strings([f"{host}:{port}"], ca_file, database, login=login).asyncpg

    def superuser_dsn(self, node: str, database: str) -> str:
        """Return a connection string that bypasses the proxy, for drills and tests. Commands use the agents instead."""
        port = self.file.ports.nodes[node].postgres
        return self.dsn(port, "postgres", "superuser", database)

    @property
    def write_dsn(self) -> str:
        return self.dsn(self.file.ports.write, APP_USER, "app", APP_DATABASE)

    @property
    def read_dsn(self) -> str:
        return self.dsn(self.file.ports.read, APP_USER, "app", APP_DATABASE)

    async def reader_dsn(self, node: str) -> str:
        """Return a direct connection string for the application's role.

        A query on the application's tables can run the application's code, so it must not run as superuser.
        """
        return self.dsn(self.file.ports.nodes[node].postgres, APP_USER, "app", APP_DATABASE)

    async def direct_dsn(self, node: str) -> str:
        """Return a superuser connection string for the application's database that bypasses the proxy."""
        return self.superuser_dsn(node, APP_DATABASE)

    async def kill_postgres(self, node: str) -> float:
        """Send SIGKILL to every PostgreSQL process of a node, and return the time in Unix milliseconds.

        Raises `HostEnvironmentError` if PostgreSQL is not running.
        """
        processes = await asyncio.to_thread(open_process_group, find_postmaster(self.layout.data_dir(node)))
        if processes is None:
            raise HostEnvironmentError(f"could not kill PostgreSQL on {node}: it is not running")
        at_ms = time.time() * 1000
        processes.kill()
        return at_ms

    def can_start_node(self, name: str) -> bool:
        return name in make_node_names(MAX_NODES) and name not in self.file.nodes

    def start_node(self, name: str) -> None:
        supervisor = self.read_supervisor_state().supervisor
        ports = self.file.ports
        if supervisor is None or not supervisor.is_alive():
            raise HoldfastError(f"could not start {name}: the supervisor is not running; run `holdfast up`")
        spare = iter_free_ports(ports.seed, taken=(port for _, port in ports.iter_labelled()))
        ports = replace(ports, nodes={**ports.nodes, name: NodePorts(next(spare), next(spare))})
        file = replace(self.file, nodes=(*self.file.nodes, name), ports=ports)
        make_node_directories(self.layout, file, name, prerequisites.get_owner_ids(file.os_user))
        self._replace_file(file)
        supervisor.send_signal(signal.SIGUSR1)

    async def release_node(self, name: str) -> None:
        from holdfast_lab.sandbox.supervisor import wait_for_exit

        file = self.file
        ports = self.file.ports
        if name == file.witness:
            file = replace(file, witness=None, ports=replace(ports, witness_api=None))
        else:
            ports = replace(ports, nodes={node: pair for node, pair in ports.nodes.items() if node != name})
            file = replace(file, nodes=tuple(ports.nodes), ports=ports)
        if file == self.file or file.find_inconsistency() is not None:  # the other members were started by hand
            return
        state = self.read_supervisor_state().processes.get(name)
        await self._wait_until_stopped(name)
        self._replace_file(file)
        if state is not None and state.process is not None:
            state.process.send_signal(signal.SIGTERM)
            await wait_for_exit(state.process, self.timeouts.local_stop_timeout_ms / 1000)

    async def _wait_until_stopped(self, name: str) -> None:
        """Wait for the agent of a removed node to stop its server, which it does once the proxy has left it."""
        from holdfast_lab.sandbox.supervisor import wait_for_exit

        if (postmaster := find_postmaster(self.layout.data_dir(name))) is not None:
            await wait_for_exit(postmaster, self.timeouts.local_stop_timeout_ms / 1000)

    def _replace_file(self, file: ClusterFile) -> None:
        self._known = build_topology(file)
        self.file = file
        self.topology = replace(self.topology, addresses={**self.topology.addresses, **self._known.addresses})
        write_configs(self.layout, file)
        self.layout.save(file)
        self._write_plan()

    def is_supervised(self) -> bool:
        return self.read_supervisor_state().is_alive

    def is_running(self) -> bool:
        return self.is_supervised() or self.has_running_processes()

    async def diagnose(self, reports: Mapping[str, NodeReport | None]) -> tuple[Finding, ...]:
        alarms = {finding.subject: finding for finding in await super().diagnose(reports)}
        for name, report in reports.items():
            if report is not None and (failing := find_finding(report, {REPAIR_FAILING})) is not None:
                alarms.setdefault(name, replace(failing, subject=name))
        findings = [
            replace(f, detail=f"{f.detail} See {self.layout.agent_log(n)}.".lstrip()) for n, f in alarms.items()
        ]
        for problem in await self.diagnostics.find_problems({n: r for n, r in reports.items() if n not in alarms}):
            hint = f"See {problem.log_file}."
            findings.append(
                Finding("process_failing", Severity.WARNING, problem.message, hint=hint, subject=problem.process_name)
            )
        return tuple(findings)

    @property
    def diagnostics(self) -> Diagnostics:
        return Diagnostics(self, self.layout, self.file, self.read_supervisor_state)

    def read_supervisor_state(self) -> SupervisorState:
        return SupervisorState.load(self._files.state)

    def start(self, *, remove_unless_detached: bool = False) -> None:
        """Start the supervisor. Unless `detach` is called, it stops the cluster when this process exits.

        With ``remove_unless_detached`` it then also removes the directory. Raises `HostEnvironmentError` if a port is
        in use.
        """
        self.layout.load()  # fail rather than partly recreate a directory that has been removed
        self.file = ensure_socket_directories(self.layout, self.file, prerequisites.get_owner_ids(self.file.os_user))
        if not self.has_running_processes():
            prerequisites.check_ports(self.layout, self.file)
        write_configs(self.layout, self.file)
        self.layout.save(self.file)
        self._write_plan()
        command = [sys.executable, "-m", "holdfast.cli", "supervise", str(self.layout.root), "--tied"]
        with self._files.log.open("ab") as log:
            self._supervisor = subprocess.Popen(
                command + (["--remove"] if remove_unless_detached else []),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd="/",
                start_new_session=True,
            )

    def _write_plan(self) -> None:
        plan = make_plan(self.layout, self.file, self.timeouts)
        if not self.with_proxy:
            plan = replace(plan, processes=tuple(spec for spec in plan.processes if spec.name != PROXY_NAME))
        write_atomically(self._files.plan, plan.to_json(), None, synced=True)

    def has_running_processes(self) -> bool:
        from holdfast_lab.sandbox.supervisor import find_by_command

        plan = make_plan(self.layout, self.file, self.timeouts)
        return bool(find_by_command(s.command for s in plan.processes)) or any(
            find_postmaster(self.layout.data_dir(name)) for name in self.nodes
        )

    async def wait_until_serving(
        self, progress: StartupProgressCallback, on_primary_ready: Callable[[], None] | None = None
    ) -> None:
        """Wait until the cluster `has_started`. On the first start, also create the application's role and database.

        ``on_primary_ready`` is called while the standbys are being cloned, when the CPU is idle enough to preload
        modules. Raises `ClusterStartupError` if a process or node fails to start, and `HoldfastError` on timeout.
        """
        last_status: dict[str, str] = {}
        monitor = StartupMonitor(self.diagnostics, progress)
        while True:
            self._check_processes()
            reports = await self.fetch_reports()
            for name, report in reports.items():
                text = describe_node(report)
                if text and last_status.get(name) != text:
                    last_status[name] = text
                    progress(f"{name}: {text}")
            await monitor.poll(reports)
            if on_primary_ready is not None and PRIMARY_STATUS_TEXT in last_status.values():
                on_primary_ready()
                on_primary_ready = None
            primary = await self.find_serving_primary()
            if primary is not None:
                break
            if self.file.complete and await self.has_started():
                return
            if monitor.clock.stalled_s > self.timeouts.local_start_timeout_ms / 1000:
                last = "; ".join(f"{name} {text}" for name, text in sorted(last_status.items()))
                raise HoldfastError(
                    f"timed out waiting for a primary ({last or 'no agent responds'}); {self.format_log_hint()}"
                )
            await asyncio.sleep(self.timeouts.local_poll_interval_ms / 1000)
        if not self.file.complete:
            await self._create_app_database(primary)
            progress(f"role {APP_USER} and database {APP_DATABASE} are ready")
            self.file = replace(self.file, complete=True)
            self.layout.save(self.file)
            self._write_plan()

    async def wait_until_joined(self, progress: StartupProgressCallback) -> None:
        """Wait for all nodes to join. Raises `ClusterStartupError` if one cannot join without intervention."""
        monitor = StartupMonitor(self.diagnostics, progress, fatal_grace_s=0)
        prefix = "the cluster is running without "
        while not await self.wait_until_healthy(0):
            self._check_processes()
            if await self.awaits_rejoin():
                progress("the region does not follow the primary region: see `holdfast region status`")
                return
            await monitor.poll(await self.fetch_reports(), prefix)
            if monitor.clock.stalled_s > self.timeouts.local_join_timeout_ms / 1000:
                monitor.raise_if_unresolved(prefix)
                progress("some nodes are still joining: follow their progress with `holdfast status`")
                return
            await asyncio.sleep(self.timeouts.local_poll_interval_ms / 1000)

    async def wait_until_proxy_ready(self) -> None:
        """Wait until the proxy accepts connections. Raises `HostEnvironmentError` or, on timeout, `HoldfastError`."""
        clock = StallClock(self.diagnostics.list_pids)
        address = LOOPBACK, self.file.ports.write
        while True:
            with contextlib.suppress(OSError):
                _, writer = await asyncio.open_connection(*address)
                writer.close()
                return
            self._check_processes()
            clock.advance()
            if clock.stalled_s > self.timeouts.local_start_timeout_ms / 1000:
                raise HoldfastError(f"timed out waiting for the proxy; {self.format_log_hint()}")
            await asyncio.sleep(self.timeouts.local_poll_interval_ms / 1000)

    def format_log_hint(self) -> str:
        return f"see {self.layout.proxy_log} and {self.layout.agent_log(self.nodes[0])}"

    def _check_processes(self) -> None:
        """Raise `HostEnvironmentError` if the supervisor has exited or a required process is in a crash loop.

        A cluster that has completed its first start may run without a node.
        """
        if self._supervisor is not None and self._supervisor.poll() is not None:
            raise HostEnvironmentError(f"the supervisor exited: {read_last_error(self._files.log) or 'no output'}")
        for problem in self.diagnostics.find_crash_loops():
            if not (self.file.complete and problem.process_name in self.nodes):
                raise ClusterStartupError(problem)

    async def _create_app_database(self, primary: str) -> None:
        """Create the application's role and database if they do not exist."""
        import psycopg
        from psycopg import sql

        from holdfast.postgres.session import UNTRACKED, connect

        dsn = self.superuser_dsn(primary, "postgres")
        timeout_s = self.timeouts.local_start_timeout_ms // 1000
        try:
            async with await connect(dsn, UNTRACKED, connect_timeout=timeout_s) as connection:
                verifier = connection.pgconn.encrypt_password(
                    self.layout.read_secret("app").encode(), APP_USER.encode(), b"scram-sha-256"
                ).decode()
                role = sql.Identifier(APP_USER)
                database = sql.Identifier(APP_DATABASE)
                cursor = await connection.execute("SELECT 1 FROM pg_roles WHERE rolname = %s", (APP_USER,))
                verb = "ALTER" if await cursor.fetchone() else "CREATE"
                await connection.execute(
                    sql.SQL(verb + " ROLE {} LOGIN PASSWORD {}").format(role, sql.Literal(verifier))
                )
                cursor = await connection.execute("SELECT 1 FROM pg_database WHERE datname = %s", (APP_DATABASE,))
                if not await cursor.fetchone():
                    await connection.execute(sql.SQL("CREATE DATABASE {} OWNER {}").format(database, role))
                await self.wait_for_replay(connection)
        except psycopg.Error as error:
            raise HoldfastError(f"could not create the application's database on {primary}: {error}") from error

    async def wait_for_replay(self, connection: psycopg.AsyncConnection) -> None:
        """Wait briefly for the standbys to replay the primary's WAL, so that readers find the new database."""
        cursor = await connection.execute("SELECT pg_current_wal_lsn()")
        row = await cursor.fetchone()
        deadline = time.monotonic() + self.timeouts.local_replay_timeout_ms / 1000
        while time.monotonic() < deadline:
            cursor = await connection.execute(_LAGGING_STANDBYS_SQL, row)
            if not await cursor.fetchall():
                return
            await asyncio.sleep(self.timeouts.local_poll_interval_ms / 1000)

    def detach(self) -> None:
        """Let the cluster keep running after this process exits."""
        self.detached = True
        if self._supervisor is not None and self._supervisor.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                self._supervisor.stdin.write(b"keep\n")
                self._supervisor.stdin.close()
            self._supervisor.stdin = None

    async def stop(self) -> bool:
        """Stop all processes of the cluster, including orphans. Return whether any was running."""
        from holdfast_lab.sandbox.supervisor import stop_processes

        was_running = self._supervisor is not None or self.is_running()
        if self._supervisor is not None:
            self.terminate_supervisor()
            await asyncio.to_thread(self._supervisor.wait)
            self._supervisor = None
        await stop_processes(self._files)  # another supervisor may have replaced ours
        return was_running

    def terminate_supervisor(self) -> None:
        """Ask the supervisor that this object started to stop, without waiting for it."""
        if self._supervisor is not None:
            if self._supervisor.stdin is not None:
                with contextlib.suppress(BrokenPipeError):
                    self._supervisor.stdin.close()
                self._supervisor.stdin = None
            with contextlib.suppress(ProcessLookupError):
                self._supervisor.terminate()
