"""Real PostgreSQL servers and a scripted failover, for testing the drills without Holdfast agents."""

import asyncio
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psycopg

from holdfast.core.model.cluster_state import (
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    NodeState,
    Quorum,
)
from holdfast.core.model.event import Event
from holdfast.postgres.shared_memory import find_mapped_shared_memory, remove_shared_memory
from holdfast_lab.sandbox.prerequisites import find_server_user
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants
from tests.support.ports import free_port


class Server:
    """A PostgreSQL server with its own data directory."""

    def __init__(self, home: Path, name: str, bin_dir: Path) -> None:
        self.name = name
        self.home = home
        self.data = home / name
        self.bin_dir = bin_dir
        self.port = free_port()
        self.user = find_server_user()
        self.process: subprocess.Popen[bytes] | None = None
        if self.user is not None:
            shutil.chown(home, self.user)

    @property
    def dsn(self) -> str:
        return f"host=127.0.0.1 port={self.port} user=postgres dbname=postgres"

    def run(self, program: str, *arguments: str) -> None:
        done = subprocess.run(
            [str(self.bin_dir / program), *arguments], user=self.user, capture_output=True, cwd=self.home, check=False
        )
        assert done.returncode == 0, f"{program}: {done.stderr.decode()}"

    def init(self) -> None:
        self.run("initdb", "-D", str(self.data), "-A", "trust", "-U", "postgres", "-N", "--no-locale", "-E", "UTF8")
        with (self.data / "postgresql.conf").open("a") as settings:
            settings.write(
                f"listen_addresses = '127.0.0.1'\nunix_socket_directories = '{self.home}'\n"
                "max_connections = 200\nshared_buffers = '16MB'\nwal_keep_size = '256MB'\nhot_standby = on\n"
            )

    def clone(self, source: Server) -> None:
        shutil.rmtree(self.data, ignore_errors=True)
        conninfo = f"{source.dsn} application_name={self.name}"
        self.run("pg_basebackup", "-D", str(self.data), "-d", conninfo, "-R", "-X", "stream", "-c", "fast", "-N")

    async def start(self) -> None:
        """Start the server as a direct child process, so that it cannot outlive the test unnoticed."""
        with (self.home / f"{self.name}.log").open("ab") as output:
            self.process = await asyncio.to_thread(
                subprocess.Popen,
                [str(self.bin_dir / "postgres"), "-D", str(self.data), "-p", str(self.port)],
                user=self.user,
                stdout=output,
                stderr=output,
                cwd=self.home,
            )
        async with asyncio.timeout(60):
            while True:
                with suppress(psycopg.OperationalError):
                    async with await psycopg.AsyncConnection.connect(self.dsn):
                        return
                assert self.process.poll() is None, (self.home / f"{self.name}.log").read_text()
                await asyncio.sleep(0.02)

    def kill(self) -> float:
        """Send SIGKILL to the process tree, and return the time in Unix milliseconds."""
        at_ms = time.time() * 1000
        if self.process is None or self.process.poll() is not None:
            return at_ms
        self.process.send_signal(signal.SIGSTOP)  # prevents new children
        tree = [
            p
            for p in map(ProcessHandle.from_pid, (self.process.pid, *find_descendants(self.process.pid)))
            if p is not None
        ]
        shared = find_mapped_shared_memory(*(process.pid for process in tree))
        at_ms = time.time() * 1000
        for process in tree:
            process.send_signal(signal.SIGKILL)
        for process in tree:
            process.wait(60)  # leftover processes would prevent a restart
        remove_shared_memory(shared)
        self.process.wait()
        return at_ms

    async def until(self, query: str) -> None:
        """Poll until the query returns rows."""
        async with asyncio.timeout(60):
            while not await self.sql(query):  # noqa: ASYNC110  # polling
                await asyncio.sleep(0.02)

    async def sql(self, query: str) -> list[tuple[object, ...]]:
        async with await psycopg.AsyncConnection.connect(self.dsn, autocommit=True) as connection:
            cursor = await connection.execute(query.encode())
            return await cursor.fetchall() if cursor.description else []


class HandMadeCluster:
    """Two servers with a scripted failover, and a multi-host connection string in place of a proxy.

    With ``durable=False``, replication is asynchronous and is cut just before the kill, so that rows are lost.
    """

    name = "by hand"
    nodes: tuple[str, ...] = ("n1", "n2")
    settings_hash = "sha256:" + "0" * 64
    etcd_version = "none"

    def __init__(self, servers: Mapping[str, Server], *, durable: bool = True) -> None:
        self.servers = servers
        self.durable = durable
        self.postgresql_version = "?"
        self._events: list[Event] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._rejoined = True
        self._state = self._led_by("n1", 1)
        ports = ",".join(str(server.port) for server in servers.values())
        hosts = ",".join("127.0.0.1" for _ in servers)
        base = f"host={hosts} port={ports} user=postgres dbname=postgres"
        self.write_dsn = f"{base} target_session_attrs=read-write"
        self.read_dsn = f"{base} target_session_attrs=any"

    @staticmethod
    def _led_by(node: str, epoch: int) -> ClusterState:
        members = frozenset(Member(n, "0000000a") for n in ("n1", "n2") if n != node)
        leader = Member(node, "0000000a")
        committed = LeaderConfiguration(leader, epoch, Quorum(members, 1))
        return ClusterState("byhand", "1", "1", epoch, EpochPhase.SERVING, None, ("n1", "n2"), committed)

    async def start(self) -> None:
        first, second = self.servers.values()
        first.init()
        await first.start()
        await asyncio.to_thread(second.clone, first)
        await second.start()
        if self.durable:
            await first.sql(f"ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 ({second.name})'")
            await first.sql("SELECT pg_reload_conf()")
            await first.until("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'quorum'")
            # The checkpointer publishes the setting to all backends, and reloads before it starts a checkpoint.
            await first.sql("CHECKPOINT")
            await first.sql("CHECKPOINT")
        self.postgresql_version = str((await first.sql("SHOW server_version"))[0][0]).split()[0]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        for server in self.servers.values():
            server.kill()

    async def read_cluster_state(self) -> ClusterState | None:
        return self._state

    async def node_records(self) -> Mapping[str, NodeRecord]:
        return {
            name: NodeRecord(Member(name, "0000000a"), NodeState.STANDBY, 1, "127.0.0.1", server.port, "http://none")
            for name, server in self.servers.items()
        }

    async def events(self) -> tuple[Event, ...]:
        return tuple(self._events)

    async def wait_until_healthy(self, deadline_s: float) -> bool:
        leader = self.servers[self._state.committed.leader.node]
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline_s):
                while True:
                    streams = await leader.sql("SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'")
                    if self._rejoined and streams:
                        return True
                    await asyncio.sleep(0.05)
        return False

    async def kill_postgres(self, node: str) -> float:
        standby = next(server for name, server in self.servers.items() if name != node)
        if not self.durable:
            await standby.sql("ALTER SYSTEM SET primary_conninfo = ''")
            await standby.sql("SELECT pg_reload_conf()")
            await self._until_written_alone(self.servers[node])
        self._rejoined = False
        at_ms = self.servers[node].kill()
        task = asyncio.create_task(self._fail_over(self.servers[node], standby))
        self._tasks.add(task)
        return at_ms

    async def _until_written_alone(self, primary: Server) -> None:
        """Wait until the unreplicated rows outnumber the writes that can still be unacknowledged."""
        await primary.until("SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_replication)")
        ((schema,),) = await primary.sql("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'drill%'")
        rows = f"SELECT count(*) FROM {schema}.writes"
        ((before,),) = await primary.sql(rows)
        await primary.until(f"{rows} HAVING count(*) > {before} + 50")

    async def reader_dsn(self, node: str) -> str:
        return self.servers[node].dsn

    async def direct_dsn(self, node: str) -> str:
        return self.servers[node].dsn

    def _record(self, source: str, kind: str, rule: str | None = None, **detail: str) -> None:
        self._events.append(Event(time.time() * 1000, source, kind, 2, rule, dict(detail)))

    async def _fail_over(self, dead: Server, standby: Server) -> None:
        self._record(standby.name, "epoch.opened", "suspect.postmaster-died")
        await standby.sql("ALTER SYSTEM SET primary_conninfo = ''")
        await standby.sql("SELECT pg_reload_conf()")
        # A replay that already waits for a reader does not see a lower max_standby_streaming_delay: end the reader.
        await standby.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE '%long_reader'"
        )
        self._record(standby.name, "election.joined", node=standby.name, position="0/0")
        self._record(standby.name, "candidate.chosen", node=standby.name)
        await standby.sql("SELECT pg_promote()")
        self._record(standby.name, "primary.promoted")
        self._state = self._led_by(standby.name, 2)
        self._record(standby.name, "epoch.serving")
        await asyncio.to_thread(dead.clone, standby)
        await dead.start()
        self._rejoined = True
        self._record(dead.name, "node.rejoined", node=dead.name)
