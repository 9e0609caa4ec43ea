"""Simulated implementation of the agent's interface to its local PostgreSQL server."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Literal

import psycopg
from pydantic import JsonValue

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import NO_INCARNATION, Member, Quorum
from holdfast.core.model.errors import CopyFailedError, PostgresError
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition, is_on_history
from holdfast.core.model.node_health import ActivityStats, HostResources
from holdfast.core.model.region import REGION_APPLICATION_NAME
from holdfast.core.model.repair import CloneResources, LoginError, VolumeDemand
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus, ServerView, Upstream, WalSender
from holdfast.features.incident.manifest import CaptureRequest
from holdfast.postgres.rejoin import Installer, ProgressCallback
from holdfast_lab.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast_lab.sim.postgres import SimulatedCommitResult, SimulatedPostgres
from holdfast_lab.sim.standby_names import BARRIER, quorum_to_names

POLL_MS = 20.0
_COPY_MS = (150.0, 800.0)
_REWIND_MS = (80.0, 300.0)
_DEFECT_BY_DATABASE = {"app": "database", "postgres": "maintenance"}


class SimulatedServer:
    """An agent's handle on a `SimulatedPostgres`, with the latency and errors of the real operations."""

    source_statuses: tuple[ServerStatus, ...] = (ServerStatus.PRIMARY,)
    """States in which another server can be copied."""

    def __init__(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> None:
        self.postgres = postgres
        self._timeouts = timeouts
        self._exited = asyncio.Event()
        if not postgres.running:
            self._exited.set()
        self._last_receive_ms: int | None = None
        self._promoting_generation: int | None = None
        """Process generation in which this agent requested promotion."""
        postgres.exit_listeners[:] = [self._exited.set]

    @property
    def exited(self) -> asyncio.Event:
        return self._exited

    def read_incarnation(self) -> str | None:
        directory = self.postgres.directory
        return directory.incarnation if directory is not None else None

    async def set_incarnation(self, incarnation: str) -> None:
        if self.postgres.directory is not None:
            self.postgres.directory.incarnation = incarnation

    def get_system_identifier(self) -> str | None:
        directory = self.postgres.directory
        return directory.system_identifier if directory is not None and directory.complete else None

    def get_postmaster_id(self) -> str | None:
        return str(self.postgres.process_generation) if self.postgres.running else None

    async def mark_foreign_wal(self) -> None:
        if self.postgres.directory is not None:
            self.postgres.directory.has_foreign_wal = True

    async def initialize(self) -> None:
        await self._sleep(200, 400)
        self.postgres.directory = create_initial_directory(f"system-{self.postgres.host}")

    async def start(self, *, standby: bool) -> None:
        postgres = self.postgres
        await self._sleep(5, 30)
        if postgres.running:
            raise PostgresError("the server is already running")
        if postgres.directory is None or not postgres.directory.complete:
            raise PostgresError("there is no complete data directory")
        if any(map(postgres.has_defect, ("settings", "restart"))):
            raise PostgresError("could not load server certificate file")
        self._exited.clear()
        postgres.start(standby=standby)
        await self._sleep(1, 10)

    async def adopt(self) -> bool:
        if self.postgres.running:
            self._exited.clear()
        return self.postgres.running

    async def find_server_error(self) -> str | None:
        return None

    async def list_databases(self) -> list[str]:
        servers = self.postgres.servers.values()
        has_partial_defect = any(server.has_defect(name) for server in servers for name in _DEFECT_BY_DATABASE.values())
        return ["app", "postgres"] if has_partial_defect else ["app"]

    async def try_login(self, database: str) -> LoginError | None:
        postgres = self.postgres
        if postgres.frozen or postgres.status not in (ServerStatus.PRIMARY, ServerStatus.STANDBY):
            raise PostgresError("the test login got no answer")
        if postgres.has_defect("connections"):
            return LoginError("53300", "sorry, too many clients already")
        fails = postgres.has_defect("login") or postgres.has_defect(_DEFECT_BY_DATABASE[database])
        return LoginError("58P01", "could not open file") if fails else None

    async def is_replay_idle(self) -> bool:
        postgres = self.postgres
        return postgres.status is ServerStatus.STANDBY and not (postgres.is_replaying or postgres.has_defect("held"))

    async def check_upstream(self, source: Upstream, *, needs_slot: bool) -> None:
        await self._get_source_directory(source)
        upstream = self.postgres.servers[source.host]
        if upstream.has_defect("senders") or (needs_slot and self.postgres.has_defect("slot")):
            raise PostgresError(f"{source.node} refuses the replication connection")

    async def stop(
        self, mode: Literal["fast", "immediate"], deadline_ms: int, *, on_progress: Callable[[], None] | None = None
    ) -> None:
        postgres = self.postgres
        if mode == "fast" and postgres.running:
            deadline_s = postgres.loop.time() + deadline_ms / 1000
            await self._stop_fast(deadline_s)
        await self.kill()

    async def stop_writing(self, deadline_ms: int, on_progress: Callable[[], None]) -> None:
        await self.stop("fast", deadline_ms)

    async def _stop_fast(self, deadline_s: float) -> None:
        """Simulate a fast shutdown: end sessions, write a checkpoint, and wait for the walsenders to send all WAL."""
        postgres = self.postgres
        process_generation = self.postgres.process_generation
        postgres.terminate_sessions()
        if postgres.status is ServerStatus.PRIMARY and not postgres.frozen:
            postgres.insert(0)
        while postgres.process_generation == process_generation and postgres.loop.time() < deadline_s:
            directory = postgres.directory
            done = directory is not None and directory.flushed_count == len(directory.wal)
            if done and directory is not None and not postgres.frozen:
                end_lsn = directory.flushed_position().lsn
                if all(s.flushed_lsn >= end_lsn for s in postgres.walsenders if s.caught_up):
                    postgres.terminate(clean=True)
                    return
            await self._sleep(POLL_MS, POLL_MS)

    async def kill(self) -> None:
        if self.postgres.running:
            await self._sleep(1, 10)
            self.postgres.terminate()

    async def close(self) -> None: ...

    async def start_watchdog(self) -> None: ...

    async def arm_watchdog(self, deadline_ms: int, lease_id: str) -> None:
        await self._sleep(0.5, 3)
        if not self.postgres.running:
            raise PostgresError("could not arm the lease watchdog: the server is not running")
        self.postgres.arm_lease_watchdog(deadline_ms, lease_id)

    async def read_watchdog_deadline(self) -> tuple[int, str] | None:
        return self.postgres.lease_deadline if self.postgres.running else None

    async def disarm_watchdog(self) -> None:
        self.postgres.lease_deadline = None

    async def poll(self) -> ServerView:
        postgres = self.postgres
        if not postgres.frozen:
            if postgres.running and postgres.random.random() < 0.25:
                await self._sleep(0.5, 4)
            if not postgres.frozen:
                return postgres.view()
        process_generation = postgres.process_generation
        if await self._wait_until_thawed(1000.0):
            return postgres.view()
        if postgres.process_generation != process_generation or not postgres.running:
            return postgres.view()
        if postgres.directory is None:
            return ABSENT_SERVER
        starting = postgres.status is ServerStatus.STARTING
        return ServerView(ServerStatus.STARTING if starting else ServerStatus.UNRESPONSIVE)

    async def find_end_of_wal(self) -> WalPosition:
        await self._sleep(10, 60)
        postgres = self.postgres
        directory = self.postgres.directory
        if postgres.running or directory is None or not directory.complete or postgres.has_defect("wal"):
            raise PostgresError("could not determine end of WAL")
        directory.flushed_count = len(directory.wal)
        return directory.flushed_position()

    async def read_last_replayed_commit_ms(self) -> int | None:
        return None  # simulated commits have no time

    async def read_flush_lsn(self) -> Lsn:
        directory = await self._simulate_statement()
        self._require_status(ServerStatus.PRIMARY)
        return directory.flushed_position().lsn

    async def count_active_transactions(self) -> int:
        await self._simulate_statement()
        return len(self.postgres.waiting_commits) + len(self.postgres.unflushed_commits)

    async def terminate_logical_walsenders(self) -> None:
        """Do nothing, because the simulator has no logical replication."""

    async def read_timeline_history(self, timeline: int) -> TimelineHistory:
        directory = self.postgres.directory
        if directory is None:
            raise PostgresError("there is no data directory")
        return directory.history_before(timeline)

    async def stop_streaming(self) -> WalPosition:
        postgres = self.postgres
        await self._simulate_statement()
        self._require_status(ServerStatus.STANDBY)
        if self._promoting_generation == postgres.process_generation:
            await self.kill()
            raise PostgresError("promotion cannot be canceled, so the standby was stopped")
        postgres.follow(None, "")
        await self._simulate_statement()
        postgres.resume_replay()
        started_s = postgres.loop.time()
        while postgres.walreceiver is not None:
            waited_ms = (postgres.loop.time() - started_s) * 1000
            if waited_ms > self._timeouts.walreceiver_exit_timeout_ms + self._timeouts.agent_statement_timeout_ms:
                raise PostgresError("could not stop streaming: the walreceiver did not exit after SIGTERM")
            if waited_ms > self._timeouts.walreceiver_exit_timeout_ms and not postgres.frozen:
                postgres.stop_walreceiver()
            await self._simulate_statement()
            self._require_status(ServerStatus.STANDBY)
        directory = await self._wait_for_local_replay(started_s)
        if postgres.walreceiver is not None:
            raise PostgresError("could not stop streaming: the walreceiver restarted")
        directory.flushed_count = len(directory.wal)
        self._last_receive_ms = int(postgres.last_receive_s * 1000)
        return directory.flushed_position()

    async def _wait_for_local_replay(self, started_s: float) -> SimulatedDataDirectory:
        postgres = self.postgres
        while True:
            directory = await self._simulate_statement()
            self._require_status(ServerStatus.STANDBY)
            if postgres.has_replayed_local_wal:
                return directory
            if (postgres.loop.time() - started_s) * 1000 > self._timeouts.election_timeout_ms:
                raise PostgresError("could not determine end of WAL: standby is still replaying local WAL")

    @property
    def last_receive_ms(self) -> int | None:
        return self._last_receive_ms

    async def follow(self, upstream: Upstream, member: Member) -> None:
        await self._simulate_statement()
        self._require_status(ServerStatus.STANDBY)
        self.postgres.follow(upstream, REGION_APPLICATION_NAME if upstream.is_remote else member.application_name)
        await self._simulate_statement()

    async def promote(self, epoch: int) -> None:
        directory = await self._simulate_statement()
        postgres = self.postgres
        if postgres.status is ServerStatus.PRIMARY and directory.timeline == epoch:
            return
        self._require_status(ServerStatus.STANDBY)
        if directory.timeline >= epoch:
            raise PostgresError(f"cannot promote to epoch {epoch}: timeline {directory.timeline} exists already")
        if postgres.sync_names != BARRIER:
            raise PostgresError("cannot promote: synchronous_standby_names is not the barrier")
        self._promoting_generation = postgres.process_generation
        postgres.promote(epoch)

    async def set_quorum(self, quorum: Quorum | None) -> None:
        await self._simulate_statement()
        self.postgres.reload(quorum_to_names(quorum))
        await self._sleep(2, 12)
        await self._simulate_statement()

    async def write_epoch_record(self, epoch: int) -> Lsn:
        return await self._commit_locally()

    async def write_heartbeat(self, epoch: int, deadline_ms: int | None = None) -> None:
        if self.postgres.has_defect("commit"):
            raise PostgresError("could not access status of transaction") from psycopg.errors.IoError()
        if self.postgres.has_defect("wraparound"):
            raise PostgresError("database is not accepting commands") from psycopg.errors.ProgramLimitExceeded()
        await self._commit_locally(no_timeout=deadline_ms is None)

    async def write_quorum_heartbeat(self, epoch: int) -> None:
        await self._simulate_statement(no_timeout=True)
        self._require_status(ServerStatus.PRIMARY)
        future: asyncio.Future[SimulatedCommitResult] = self.postgres.loop.create_future()

        def done(outcome: SimulatedCommitResult) -> None:
            if not future.done():
                future.set_result(outcome)

        self.postgres.insert(0, synchronous=True, on_done=done)
        if await future is not SimulatedCommitResult.ACKNOWLEDGED:
            raise PostgresError("the connection was lost")

    async def sample_activity(self) -> ActivityStats:
        await self._simulate_statement()
        postgres = self.postgres
        standby = postgres.status is ServerStatus.STANDBY
        age_ms = (
            int((postgres.loop.time() - postgres.last_receive_s) * 1000) if standby and postgres.walreceiver else None
        )
        row = str(postgres.replayed_count)
        return ActivityStats(4, 1, 100, 0, last_receive_age_ms=age_ms, heartbeats=(row, row))

    def read_completed_writes(self) -> int | None:
        return None

    def read_timeslice_counts(self) -> dict[int, int] | None:
        postgres = self.postgres
        if not postgres.running:
            return None
        return {1: 0 if postgres.frozen else int(postgres.loop.time() * 1000)}

    async def probe_storage(self) -> None: ...

    def read_postmaster_runnable_ms(self) -> float | None:
        return None

    def measure_cpu_wait_s(self, elapsed_s: float) -> float:
        return 0.0

    async def sample_resources(self) -> HostResources:
        return HostResources()

    async def _commit_locally(self, *, no_timeout: bool = False) -> Lsn:
        await self._simulate_statement(no_timeout=no_timeout)
        self._require_status(ServerStatus.PRIMARY)
        record = self.postgres.insert(0).record
        await self._sleep(2, 4)
        while (directory := await self._simulate_statement(no_timeout=no_timeout)).flushed_position().lsn < record.end:
            continue
        return directory.flushed_position().lsn

    async def checkpoint(self) -> None:
        await self._simulate_statement()
        await self._sleep(20, 100)

    async def ensure_slots(self, nodes: Collection[str]) -> None:
        directory = await self._simulate_statement()
        directory.slots = {node for node in nodes if node != self.postgres.host}

    async def count_free_replication(self) -> dict[str, int]:
        return {}  # the simulated server has no limits

    async def advance_slots(self, flushed: Mapping[str, Lsn]) -> None: ...

    async def list_walsenders(self) -> dict[str, WalSender]:
        await self._simulate_statement()
        return {s.receiver.slot: WalSender(s.pid, str(s.reply_count)) for s in self.postgres.walsenders}

    async def kill_walsender(self, sender: WalSender) -> None: ...

    async def terminate_walsender(self, node: str, sender: WalSender) -> None:
        await self._simulate_statement()
        for candidate in list(self.postgres.walsenders):
            if candidate.pid == sender.pid:
                candidate.close()

    async def is_crashed_primary(self) -> bool:
        return False

    async def rewind(
        self, source: Upstream, local_end: WalPosition, progress: Callable[[str, float | None], None]
    ) -> None:
        postgres = self.postgres
        directory = self.postgres.directory
        if postgres.running or directory is None or not directory.complete:
            raise PostgresError("could not rewind: the server is running or has no complete data directory")
        source_dir = await self._get_source_directory(source)
        if directory.has_foreign_wal:
            raise PostgresError("could not rewind: the WAL is not part of the cluster's history, so a clone is needed")
        source_position = source_dir.flushed_position()
        if local_end.timeline == source_position.timeline and local_end.lsn > source_position.lsn:
            raise PostgresError("could not rewind: local WAL is ahead of the source, so a clone is needed")
        if is_on_history(local_end, source_position.timeline, source_dir.history_before(source_position.timeline)):
            return
        postgres.checks.on_wal_discarded(postgres.host, directory)
        directory.complete = False
        await self._sleep(*_REWIND_MS)
        source_dir = await self._get_source_directory(source)
        directory.truncate(directory.common_prefix_length(source_dir))
        for record in source_dir.wal[len(directory.wal) : source_dir.flushed_count]:
            directory.append(record)
        directory.flushed_count = len(directory.wal)
        directory.slots = set()
        directory.incarnation = None
        directory.complete = True

    async def measure_clone(self, source: Upstream) -> CloneResources:
        await self._get_source_directory(source)
        free = 1 if self.postgres.servers[source.host].has_defect("few-senders") else 10
        volume = VolumeDemand("data", 2, 1 if self.postgres.has_defect("space") else 10)
        return CloneResources({"max_wal_senders": free, "max_replication_slots": 10}, (volume,))

    async def clone(self, source: Upstream, member: Member, progress: ProgressCallback) -> None:
        if self.postgres.running:
            raise PostgresError("could not clone: the server is running")
        async with self._stage(source, member) as install:
            await install(member)

    def stage_clone(self, source: Upstream, progress: ProgressCallback) -> AbstractAsyncContextManager[Installer]:
        return self._stage(source, None)

    @asynccontextmanager
    async def _stage(self, source: Upstream, member: Member | None) -> AsyncIterator[Installer]:
        postgres = self.postgres
        source_dir = await self._get_source_directory(source)
        postgres.copy_count += 1
        if member is None:
            await SimulatedServer._copy(self, source_dir, source, Member(postgres.host, NO_INCARNATION))
        else:
            await self._copy(source_dir, source, member)
        lacks_senders = postgres.servers[source.host].has_defect("few-senders")
        if lacks_senders or postgres.has_defect("space") or postgres.has_defect("copy-error"):
            raise CopyFailedError("pg_basebackup failed")

        async def install(member: Member) -> None:
            await self._get_source_directory(source, expected=source_dir)
            if postgres.running or postgres.has_defect("install-error"):
                raise CopyFailedError("could not install the copy")
            postgres.checks.on_wal_discarded(postgres.host, postgres.directory)
            wal = source_dir.wal[: source_dir.flushed_count]
            postgres.directory = SimulatedDataDirectory(source_dir.system_identifier, wal, member.incarnation)

        yield install

    async def _copy(self, source_directory: SimulatedDataDirectory, source: Upstream, member: Member) -> None:
        """Simulate the base backup, whose WAL stream does not use the member's name."""
        await self._sleep(*_COPY_MS)
        while self.postgres.has_defect("copy"):
            await self._sleep(*_COPY_MS)

    async def _get_source_directory(
        self, source: Upstream, expected: SimulatedDataDirectory | None = None
    ) -> SimulatedDataDirectory:
        """Return the directory of the source primary. Raises `PostgresError` if it is unreachable or was replaced."""
        postgres = self.postgres
        upstream = postgres.servers[source.host]
        await self._sleep(1, 5)
        directory = upstream.directory
        reachable = not postgres.network.is_partitioned(postgres.host, upstream.host) and not upstream.frozen
        reachable &= not postgres.has_defect("password")
        if directory is None or not reachable or upstream.status not in self.source_statuses:
            raise PostgresError(f"could not connect to {source.node}")
        if expected is not None and directory is not expected:
            raise PostgresError(f"the data directory of {source.node} was replaced")
        return directory

    async def _sleep(self, min_ms: float, max_ms: float) -> None:
        postgres = self.postgres
        await asyncio.sleep(postgres.random.uniform(min_ms, max_ms) * postgres.slowdown_factor / 1000)

    async def _wait_until_thawed(self, deadline_ms: float) -> bool:
        """Wait for a frozen server to resume. Return False on timeout or if it exited."""
        postgres = self.postgres
        process_generation = self.postgres.process_generation
        deadline_s = postgres.loop.time() + deadline_ms / 1000
        while postgres.frozen and postgres.process_generation == process_generation:
            if postgres.loop.time() >= deadline_s:
                return False
            await asyncio.sleep(POLL_MS * 5 / 1000)
        return postgres.process_generation == process_generation

    async def _simulate_statement(self, *, no_timeout: bool = False) -> SimulatedDataDirectory:
        """Simulate the latency and failure modes of one statement on the agent's connection."""
        postgres = self.postgres
        process_generation = self.postgres.process_generation
        if not postgres.running or postgres.status is ServerStatus.STARTING:
            raise PostgresError("the server does not accept sessions")
        await self._sleep(0.5, 3)
        deadline_ms = math.inf if no_timeout else self._timeouts.agent_statement_timeout_ms
        if postgres.frozen and not await self._wait_until_thawed(deadline_ms):
            raise PostgresError("the statement timed out")
        if postgres.process_generation != process_generation or postgres.directory is None:
            raise PostgresError("the connection was lost")
        return postgres.directory

    def _require_status(self, status: ServerStatus) -> None:
        if self.postgres.status is not status:
            raise PostgresError(f"the server is {self.postgres.status.value}, not {status.value}")


class SimulatedCollector:
    """An `EvidenceCollector` that finds nothing to capture, because a simulated node has no files."""

    async def record_diagnostic_snapshot(self, reason: str) -> Mapping[str, JsonValue]:
        return {}

    async def take_capture(self, request: CaptureRequest, progress: Callable[[str, float | None], None]) -> None:
        return None


def create_initial_directory(system_identifier: str, incarnation: str | None = None) -> SimulatedDataDirectory:
    """Return a directory as initdb creates it."""
    return SimulatedDataDirectory(
        system_identifier, [SimulatedWalRecord(Lsn(0), Lsn(0x1000000), 1, 0, 0.0)], incarnation
    )
