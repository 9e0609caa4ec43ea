"""Faults caused by sessions: paused replay, recovery conflicts, cancel requests and writes that bypass the proxy."""

import asyncio
import signal
from dataclasses import dataclass

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import query_value
from holdfast_lab.drill.scenario import FIRST_ASYNC_WRITER, FIRST_DIRECT_WRITER, DrillAction, DrillContext, FaultTarget
from holdfast_lab.drill.stress_conditions import Stressor
from holdfast_lab.sandbox.processes import ProcessHandle
from holdfast_lab.timeouts import DrillTimeouts


@dataclass(frozen=True, slots=True)
class PauseReplay(DrillAction):
    """``pg_wal_replay_pause()`` on all standbys."""

    description = "pause of WAL replay on every standby"

    async def perform(self, context: DrillContext) -> None:
        for node in context.standbys:
            await query_value(await context.cluster.direct_dsn(node), "SELECT pg_wal_replay_pause()")

    async def verify(self, context: DrillContext) -> str:
        await asyncio.sleep(0.5)
        for node in context.standbys:
            state = await query_value(await context.cluster.direct_dsn(node), "SELECT pg_get_wal_replay_pause_state()")
            if state != "paused":
                raise FaultInjectionError(f"replay on {node} is {state}")
        return f"pg_get_wal_replay_pause_state() returns paused on {', '.join(context.standbys)}"


@dataclass(frozen=True, slots=True)
class StartLongReaders(DrillAction):
    """Recovery conflict with a long query on each standby."""

    description = "a long reader on each standby blocks replay"

    async def perform(self, context: DrillContext) -> None:
        stressor = Stressor(context.workload.schema, DrillTimeouts())
        context.cleanups.append(stressor.close)
        await stressor.load_ballast(context.cluster.write_dsn, large=False, progress=lambda text: None)
        await asyncio.sleep(0.5)
        await stressor.start_long_readers({node: await context.cluster.reader_dsn(node) for node in context.standbys})
        # The first VACUUM skips row versions that the workload's long transactions can still see.
        await stressor.cause_recovery_conflict(context.cluster.write_dsn)
        await asyncio.sleep(2.0)
        await stressor.cause_recovery_conflict(context.cluster.write_dsn)

    async def verify(self, context: DrillContext) -> str:
        await asyncio.sleep(1.0)
        query = "SELECT pg_wal_lsn_diff(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())::bigint"
        lags = {node: await query_value(await context.cluster.direct_dsn(node), query) for node in context.standbys}
        if not any(isinstance(lag, int) and lag > 0 for lag in lags.values()):
            raise FaultInjectionError("replay is not blocked by the readers")
        return "bytes received and not replayed: " + ", ".join(f"{node} {lag}" for node, lag in lags.items())


@dataclass(frozen=True, slots=True)
class StartDirectWriters(DrillAction):
    """Writers that bypass the proxy and connect to the standbys."""

    description = "direct sessions try to write on each standby"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        for node in context.standbys:
            context.workload.add_writer(await cluster.reader_dsn(node), FIRST_DIRECT_WRITER)

    async def verify(self, context: DrillContext) -> str:
        await asyncio.sleep(1.0)
        refused = context.workload.history.count_sqlstates().get("25006", 0)
        if not refused:
            raise FaultInjectionError("no write was rejected by a standby")
        return f"{refused} writes were rejected by a standby (SQLSTATE 25006)"


@dataclass(frozen=True, slots=True)
class StartAsyncWriters(DrillAction):
    """Writers that do not wait for synchronous replication."""

    count: int = 2

    @property
    def description(self) -> str:
        return f"{self.count} sessions set synchronous_commit = local"

    async def perform(self, context: DrillContext) -> None:
        dsn = make_conninfo(context.cluster.write_dsn, options="-csynchronous_commit=local")
        for _ in range(self.count):
            context.workload.add_writer(dsn, FIRST_ASYNC_WRITER, interval_ms=5.0)


@dataclass(frozen=True, slots=True)
class SuspendWalReceivers(DrillAction):
    """SIGSTOP of all walreceivers, so that every synchronous commit blocks."""

    description = "SIGSTOP of every walreceiver"

    async def perform(self, context: DrillContext) -> None:
        stopped: list[ProcessHandle] = []
        for node in context.standbys:
            pid = await query_value(await context.cluster.direct_dsn(node), "SELECT pid FROM pg_stat_wal_receiver")
            process = context.host_cluster.hosts[node].find_process(pid) if isinstance(pid, int) else None
            if process is None or not process.send_signal(signal.SIGSTOP):
                raise FaultInjectionError(f"no walreceiver is running on {node}")
            stopped.append(process)
        context.save("walreceivers", stopped)

        async def resume() -> None:
            for process in stopped:
                process.send_signal(signal.SIGCONT)

        context.cleanups.append(resume)

    async def verify(self, context: DrillContext) -> str:
        await asyncio.sleep(0.1)
        before = context.workload.history.acknowledged_at_ms(before_writer=FIRST_ASYNC_WRITER)
        await asyncio.sleep(0.3)
        after = context.workload.history.acknowledged_at_ms(before_writer=FIRST_ASYNC_WRITER)
        if len(after) - len(before) > 2:
            raise FaultInjectionError("writes are still being acknowledged")
        return "writes are no longer acknowledged"


@dataclass(frozen=True, slots=True)
class ResumeWalReceivers(DrillAction):
    """Repair of `SuspendWalReceivers`."""

    description = "SIGCONT of every walreceiver"

    async def perform(self, context: DrillContext) -> None:
        stopped = context.saved["walreceivers"]
        assert isinstance(stopped, list)
        for process in stopped:
            process.send_signal(signal.SIGCONT)


@dataclass(frozen=True, slots=True)
class ChangePasswords(DrillAction):
    """ALTER ROLE on the superuser and the replication role."""

    description = "change of the passwords of Holdfast's roles"

    async def perform(self, context: DrillContext) -> None:
        async with await psycopg.AsyncConnection.connect(
            await context.cluster.direct_dsn(context.primary), autocommit=True
        ) as connection:
            await connection.execute("ALTER ROLE holdfast_replication PASSWORD 'another one'")
            await connection.execute("ALTER ROLE postgres PASSWORD 'another one'")


@dataclass(frozen=True, slots=True)
class CancelStorm(DrillAction):
    """Cancel requests for commits that are waiting for a standby."""

    duration_s: float = 1.0

    @property
    def description(self) -> str:
        return f"repeated cancel requests for every writer for {self.duration_s:g} s"

    async def perform(self, context: DrillContext) -> None:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self.duration_s
        sent = 0
        while loop.time() < deadline_s:
            try:
                sent += await context.workload.cancel_writers()
            except psycopg.Error as error:
                context.record_evidence(f"a cancel request failed: {str(error).strip()}")
            await asyncio.sleep(0.05)
        context.save("cancels", sent)

    async def verify(self, context: DrillContext) -> str:
        if not context.saved["cancels"]:
            raise FaultInjectionError("no cancel request was sent")
        return f"{context.saved['cancels']} cancel requests were sent through the proxies"


@dataclass(frozen=True, slots=True)
class CrashBackend(DrillAction):
    """SIGKILL of one backend, which makes the postmaster terminate all other sessions and exit."""

    causes = ("dead",)

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"SIGKILL of one backend of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        node = await context.resolve_node(self.role)
        query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND usename = 'app' LIMIT 1"
        pid = await query_value(await context.cluster.direct_dsn(node), query)
        if not isinstance(pid, int):
            raise FaultInjectionError("the application has no session on that node")
        backend = context.host_cluster.hosts[node].find_process(pid)
        context.save("fault_at_ms", context.now_ms())
        if backend is None or not backend.send_signal(signal.SIGKILL):
            raise FaultInjectionError("the session had ended")
        context.save("backend", backend)

    async def verify(self, context: DrillContext) -> str:
        backend = context.saved["backend"]
        if not isinstance(backend, ProcessHandle) or not await asyncio.to_thread(backend.wait, 2.0):
            raise FaultInjectionError("the backend did not exit")
        return f"backend {backend.pid} has exited"
