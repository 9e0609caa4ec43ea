"""The drill ``needless-repair``: sound servers look broken for a reason that no restart or clone would remove."""

import asyncio
import contextlib
import os
import signal
import time
from abc import abstractmethod
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

import psycopg

from holdfast.cluster.membership import change_node
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.process import read_child_titles
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.faults.machines import WaitUntilHealthy
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR, Volume, VolumeKind
from holdfast_lab.drill.scenario import Drill, DrillAction, DrillContext, DrillStep, Expectation, WorkloadSpec
from holdfast_lab.timeouts import DrillTimeouts

_STANDBY: Final = "n2"
_DURATION_S: Final = 2.25 * Timeouts().rejoin_timeout_ms / 1000
"""Long enough for a restart, and for the clone that would follow it."""
_CATCH_UP_TIMEOUT_S: Final = 600
"""Time for the rest of a recovery that replays the large transaction."""
_WAL_BYTES: Final = 2 * 1024**3
_BATCH_ROWS: Final = 500_000
_LEFT_BYTES: Final = 400 * 1024**2
"""Enough for the server to run, but less than a copy of the large transaction's table."""
_REPAIR_EVENTS: Final = ("repair.", "clone.", "rewind.", "postgres.stopped", "postgres.killed")
_END_SENDER: Final = f"SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name ~ '^{_STANDBY}'"


class _OutsideCause(DrillAction):
    """A cause that is applied, kept for longer than a repair would wait, and removed."""

    @abstractmethod
    def apply(self, context: DrillContext) -> contextlib.AbstractAsyncContextManager[None]:
        """Keep the cause in effect during the block. Raises `FaultInjectionError` if it has no effect."""

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        seen = len(await cluster.events())
        started_s = time.monotonic()
        async with self.apply(context):
            postmasters = _list_postmasters(context)
            await asyncio.sleep(_DURATION_S)
        await WaitUntilHealthy(_CATCH_UP_TIMEOUT_S).perform(context)
        for event in (await cluster.events())[seen:]:
            if event.kind.startswith(_REPAIR_EVENTS):
                context.record_problem(f"{self.description}: {event.source} recorded {event.kind}")
        if _list_postmasters(context) != postmasters:
            context.record_problem(f"{self.description}: a server was restarted")
        context.record_evidence(f"{self.description}: observed for {time.monotonic() - started_s:.0f} s")


def _list_postmasters(context: DrillContext) -> list[int | None]:
    handles = map(context.host_cluster.postmaster, context.host_cluster.nodes)
    return [None if handle is None else handle.pid for handle in handles]


async def _is_streaming(context: DrillContext) -> bool:
    return bool(
        await context.host_cluster.sql("SELECT 1 FROM pg_stat_wal_receiver WHERE status = 'streaming'", _STANDBY)
    )


async def _require_no_stream(context: DrillContext) -> None:
    if await _is_streaming(context):
        raise FaultInjectionError(f"{_STANDBY} streams in spite of the fault")


@dataclass(frozen=True, slots=True)
class TakeWalSenders(_OutsideCause):
    """Consumers that reconnect in a loop, while the standby has lost its connection."""

    description = "consumers take all WAL senders"

    @contextlib.asynccontextmanager
    async def apply(self, context: DrillContext) -> AsyncIterator[None]:
        dsn = context.host_cluster.superuser_dsn(context.primary, "postgres")
        async with contextlib.AsyncExitStack() as consumers:
            for _ in range(50):
                await context.host_cluster.sql(_END_SENDER, context.primary)
                with contextlib.suppress(psycopg.OperationalError):
                    while True:
                        consumer = await psycopg.AsyncConnection.connect(dsn, replication="database")
                        consumers.push_async_callback(consumer.close)
                await asyncio.sleep(1)
                if not await _is_streaming(context):
                    break
            yield
            await _require_no_stream(context)


@dataclass(frozen=True, slots=True)
class HoldReplay(_OutsideCause):
    """A standby whose replay is paused does not reconnect."""

    description = "replay is paused on a standby that has lost its connection"

    @contextlib.asynccontextmanager
    async def apply(self, context: DrillContext) -> AsyncIterator[None]:
        await context.host_cluster.sql("SELECT pg_wal_replay_pause(), pg_sleep(1)", _STANDBY)
        await context.host_cluster.sql(_END_SENDER, context.primary)
        yield
        await _require_no_stream(context)
        await context.host_cluster.sql("SELECT pg_wal_replay_resume()", _STANDBY)


@dataclass(frozen=True, slots=True)
class DamageMaintenanceDatabase(_OutsideCause):
    """The application's database works, and has rows that a failover would lose."""

    description = "database postgres refuses logins on a primary with unlogged rows"

    @contextlib.asynccontextmanager
    async def apply(self, context: DrillContext) -> AsyncIterator[None]:
        cluster = context.host_cluster
        await fetch(cluster.write_dsn, "CREATE UNLOGGED TABLE carts AS SELECT 1")
        query = "SELECT format('%s/base/%s/PG_VERSION', current_setting('data_directory'), oid) FROM pg_database"
        ((name,),) = await cluster.sql(f"{query} WHERE datname = 'postgres'", context.primary)
        path = cluster.hosts[context.primary].path(name)
        path.chmod(0)
        try:
            yield
            if "server_failing" not in (await cluster.holdfast("status", "--json")).stdout:
                context.record_problem("status does not report the failing logins")
        finally:
            path.chmod(0o600)
        if await fetch(cluster.write_dsn, "TABLE carts; DROP TABLE carts") != [(1,)]:
            context.record_problem("the unlogged row is lost")


@dataclass(frozen=True, slots=True)
class WriteLargeTransaction(_OutsideCause):
    """The standbys fall behind, and replay for a long time without a commit."""

    description = "one transaction writes 2 GB of WAL"

    @contextlib.asynccontextmanager
    async def apply(self, context: DrillContext) -> AsyncIterator[None]:
        dsn = context.host_cluster.superuser_dsn(context.primary, "postgres")
        async with await psycopg.AsyncConnection.connect(dsn) as session:
            await session.execute("CREATE TABLE bulk (i int, t text)")
            ((start,),) = await (await session.execute("SELECT pg_current_wal_insert_lsn()")).fetchall()
            written_bytes = 0
            while written_bytes < _WAL_BYTES:
                await session.execute("INSERT INTO bulk SELECT generate_series(1, %s), repeat('x', 50)", (_BATCH_ROWS,))
                cursor = await session.execute("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", (start,))
                ((written_bytes,),) = await cursor.fetchall()
        yield


@dataclass(frozen=True, slots=True)
class SlowCrashRecovery(_OutsideCause):
    """A standby crashes, and replays the large transaction again with a tenth of a CPU."""

    description = "a standby has a long crash recovery"

    @contextlib.asynccontextmanager
    async def apply(self, context: DrillContext) -> AsyncIterator[None]:
        cluster = context.host_cluster
        before = _list_postmasters(context)
        await cluster.kill_postgres(_STANDBY)
        startup_pids: list[int] = []

        async def has_begun() -> bool:
            postmaster = cluster.postmaster(_STANDBY)
            if postmaster is not None and postmaster.pid not in before:
                startup_pids.extend(
                    pid for pid, title in read_child_titles(postmaster.pid).items() if "recovering" in title
                )
            return bool(startup_pids)

        if not await wait_until(has_begun, DrillTimeouts().recovery_timeout_s):
            raise FaultInjectionError(f"{_STANDBY} has not begun its recovery")
        throttle = asyncio.create_task(_throttle(startup_pids[0]))
        try:
            yield
            if (report := (await cluster.fetch_required_reports(_STANDBY))[_STANDBY]) is None or report.streaming:
                raise FaultInjectionError(f"the recovery of {_STANDBY} has taken less than {_DURATION_S:g} s")
        finally:
            throttle.cancel()
            await asyncio.wait((throttle,))


async def _throttle(pid: int) -> None:
    while True:
        os.kill(pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(0.18)
        finally:
            os.kill(pid, signal.SIGCONT)
        await asyncio.sleep(0.02)


@dataclass(frozen=True, slots=True)
class ReinitWithoutSpace(_OutsideCause):
    """The operator asks for a clone of a working standby, on whose volume no second copy fits."""

    description = "holdfast node reinit of a standby with little space"

    @contextlib.asynccontextmanager
    async def apply(self, context: DrillContext) -> AsyncIterator[None]:
        ballast = context.host_cluster.hosts[_STANDBY].path(VOLUME_DIR) / "ballast"
        with ballast.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, get_free_bytes(ballast) - _LEFT_BYTES)
        try:
            try:
                await change_node(context.host_cluster, NodeOperation.REINIT, _STANDBY, context.report_progress)
            except HoldfastError as error:
                context.record_evidence(f"response: {error}")
            else:
                context.record_problem("the request was not refused")
            yield
        finally:
            ballast.unlink()


NEEDLESS_REPAIR = Drill(
    "needless-repair",
    "Sound servers look broken, because of a cause that lies outside them",
    "no sound server is restarted, replaced or cloned",
    steps=(
        DrillStep(TakeWalSenders()),
        DrillStep(HoldReplay()),
        DrillStep(DamageMaintenanceDatabase()),
        DrillStep(WriteLargeTransaction()),
        DrillStep(SlowCrashRecovery()),
        DrillStep(ReinitWithoutSpace()),
    ),
    expect=Expectation(failover=False, target_stall_ms=5000),
    load=WorkloadSpec(idle=0),
    # Without a checkpoint, the crash recovery includes the large transaction.
    parameters=(("max_wal_size", "16GB"), ("checkpoint_timeout", "1h")),
    volumes=((_STANDBY, Volume(VolumeKind.FREEZABLE, 8192)),),
    scenarios=("A12",),
    has_phases=False,
)
