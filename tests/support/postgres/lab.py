"""Real PostgreSQL servers in a temporary directory, for integration tests."""

import asyncio
import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import psycopg

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import NO_QUORUM, Member, Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.server_view import ServerStatus, ServerView, Upstream
from holdfast.features.incident.lost.service import report_lost_transactions
from holdfast.postgres.config import RuntimeConfig
from holdfast.postgres.installation import Installation
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.server import Server
from holdfast.postgres.session import ClosableConnection
from holdfast.postgres.shared_memory import find_mapped_shared_memory, find_orphaned_shared_memory, remove_shared_memory
from tests.support.ports import free_port

PASSWORD = "correct horse 'battery"
DEADLINE_S = 60
PARAMETERS = {"shared_buffers": "16MB", "wal_init_zero": "off", "wal_recycle": "off"}
_incarnations = itertools.count(1)


async def accepts_connections(server: Server, deadline_ms: int) -> bool:
    """Return whether a new connection works. An existing one keeps working if only the postmaster is frozen."""
    session = server.instance.new_session()
    try:
        await session.fetch("SELECT 1", deadline_ms=deadline_ms)
    except PostgresError:
        return False
    finally:
        await session.close()
    return True


def new_incarnation() -> str:
    return f"{next(_incarnations):08x}"


def ignore_progress(step: str, fraction: float | None) -> None: ...


class Lab:
    """Servers of one version, in a directory accessible to the unprivileged user. `close` removes them."""

    def __init__(self, installation: Installation, template: Path | None = None) -> None:
        self.installation = installation
        self.root = Path(tempfile.mkdtemp(prefix="holdfast-"))
        self.root.chmod(0o711)
        self._template = template
        self._secret = self.root / "secret"
        self._secret.write_text(PASSWORD)
        self._secret.chmod(0o600)
        self.settings: dict[str, PostgresSettings] = {}
        self.servers: list[Server] = []
        self._connections: list[psycopg.AsyncConnection[tuple[Any, ...]]] = []

    def settings_of(self, node: str, **overrides: Any) -> PostgresSettings:
        if node not in self.settings or overrides:
            defaults = {
                "data_dir": self.root / node / "data",
                "port": self.settings[node].port if node in self.settings else free_port(),
                "socket_dir": self.root / node / "run",
                "superuser_password_file": self._secret,
                "replication_password_file": self._secret,
                "parameters": PARAMETERS,
            }
            self.settings[node] = PostgresSettings(**{**defaults, **overrides})
        return self.settings[node]

    def server(self, node: str, timeouts: Timeouts | None = None, **overrides: Any) -> Server:
        settings = self.settings_of(node, **overrides)
        server = Server(
            settings,
            node,
            self.installation,
            timeouts or Timeouts(),
            self.root / node / "state",
        )
        server.before_rewind = report_lost_transactions
        self.servers.append(server)
        return server

    def upstream(self, node: str) -> Upstream:
        settings = self.settings_of(node)
        return Upstream(node, settings.host, settings.port)

    def data_dir(self, node: str) -> Path:
        return self.settings_of(node).data_dir

    async def primary(self, node: str = "a", quorum: Quorum | None = NO_QUORUM, **overrides: Any) -> Server:
        """Start a primary in epoch 1."""
        server = self.server(node, **overrides)
        await self.make(node, server)
        await server.set_incarnation(new_incarnation())
        await server.start(standby=False)
        await self.until(server, lambda view: view.status is ServerStatus.PRIMARY)
        await server.set_quorum(quorum)
        await server.write_epoch_record(1)
        return server

    async def standby(self, node: str, of: str = "a", **overrides: Any) -> tuple[Server, Member]:
        """Start a standby of ``of``. A copy of the template suffices, because the primary still has all its WAL."""
        server = self.server(node, **overrides)
        member = Member(node, new_incarnation())
        if self._template is None:
            await server.clone(self.upstream(of), member, ignore_progress)
        else:
            await self.make(node, server)
            await server.set_incarnation(member.incarnation)
        await self.join(server, of, member)
        return server, member

    async def make(self, node: str, server: Server) -> None:
        """Create a data directory, by copying the template if there is one."""
        if self._template is None:
            await server.initialize()
            return
        target = self.data_dir(node)
        target.parent.mkdir(mode=0o711)
        copy = ["cp", "-a", "--reflink=auto", str(self._template), str(target)]
        await asyncio.to_thread(subprocess.run, copy, check=True)

    async def join(self, server: Server, of: str, member: Member, upstream: Upstream | None = None) -> None:
        """Start a stopped server as a standby of ``of`` and wait until it streams."""
        await server.start(standby=True)
        await self.until(server, lambda view: view.status is ServerStatus.STANDBY)
        await self.make_slots(of)
        await server.follow(upstream or self.upstream(of), member)
        await self.until(server, lambda view: view.streaming)

    async def replace(self, old: Server, new: Server) -> None:
        """Stop ``old`` immediately and promote the detached ``new`` in epoch 2, with asynchronous replication."""
        await old.stop("immediate", 5000)
        await new.promote(2)
        await self.until(new, lambda v: v.status is ServerStatus.PRIMARY)
        await new.set_quorum(NO_QUORUM)
        await new.write_epoch_record(2)

    async def clear_upstream(self, standby: Server) -> None:
        """Clear ``primary_conninfo`` and reload. A walreceiver that survives keeps reporting its position."""
        with mock.patch.object(standby.instance.configuration, "sends_feedback", return_value=True):
            await standby.instance.apply_config(RuntimeConfig(cancel_conflicts=True))

    async def make_slots(self, node: str) -> None:
        """Create replication slots for all other nodes on a running server."""
        running = next(s for s in reversed(self.servers) if s.instance.node == node and s.instance.running)
        await running.ensure_slots(list(self.settings))

    async def until(self, server: Server, predicate: Callable[[ServerView], bool]) -> ServerView:
        """Poll the server until its view satisfies the predicate."""
        deadline = asyncio.get_running_loop().time() + DEADLINE_S
        while True:
            view = await server.poll()
            if predicate(view):
                return view
            assert view.status is not ServerStatus.STOPPED, f"server exited: {server.find_exit_error()}"
            assert asyncio.get_running_loop().time() < deadline, f"timed out: {view}, {server.find_exit_error()}"
            await asyncio.sleep(0.005)

    async def until_equal(self, primary: Server, standby: Server) -> None:
        """Wait until the standby has replayed all WAL that the primary has flushed."""
        target = await primary.read_flush_lsn()
        await self.until(standby, lambda v: v.replay_lsn is not None and v.replay_lsn >= target)

    async def until_rows(self, node: str, query: str, *, present: bool = True) -> None:
        """Wait until the query returns rows, or returns none if ``present`` is false."""
        connection = await self.connect(node)
        async with connection, asyncio.timeout(DEADLINE_S):
            while bool(await (await connection.execute(query.encode())).fetchall()) is not present:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def until_log(self, node: str, text: str) -> None:
        """Wait until the server log contains the text."""
        async with asyncio.timeout(DEADLINE_S):
            while text not in self.server_log(node):  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    async def connect(self, node: str, **options: Any) -> psycopg.AsyncConnection[tuple[Any, ...]]:
        """Open a client session over TCP."""
        settings = self.settings_of(node)
        login = {"user": "postgres", "password": PASSWORD, "dbname": "postgres"}
        connection = await ClosableConnection.connect(
            host=settings.host, port=settings.port, autocommit=True, **{**login, **options}
        )
        self._connections.append(connection)
        return connection

    @contextlib.contextmanager
    def frozen(self, node: str) -> Iterator[None]:
        """Suspend every process of the server for the duration of the context."""
        processes = find_server_processes(self.data_dir(node))
        try:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):  # the process may have exited since it was listed
                    os.kill(process.pid, signal.SIGSTOP)
            yield
        finally:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGCONT)

    async def execute(self, node: str, query: str) -> list[tuple[Any, ...]]:
        """Run one statement in a new session."""
        connection = await self.connect(node)
        async with connection:
            cursor = await connection.execute(query.encode())
            return await cursor.fetchall() if cursor.description else []

    def server_log(self, node: str) -> str:
        agent_dir = self.data_dir(node).with_name("data.holdfast")
        return "\n".join(
            p.read_text() for p in [agent_dir / "startup.log", *sorted(agent_dir.glob("log/*.log"))] if p.exists()
        )

    async def close(self) -> None:
        running = [p.pid for settings in self.settings.values() for p in find_server_processes(settings.data_dir)]
        shared = find_mapped_shared_memory(*running)
        for settings in self.settings.values():
            shared |= find_orphaned_shared_memory(settings.data_dir)
        for server in self.servers:
            await server.kill()
            await server.close()
        remove_shared_memory(shared)
        for connection in self._connections:
            await connection.close()
        for settings in self.settings.values():
            assert find_server_processes(settings.data_dir) == []
        shutil.rmtree(self.root)
