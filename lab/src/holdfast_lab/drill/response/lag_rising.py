"""The drill ``lag-rising``: both standbys replay more slowly than a bulk load writes."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Callable
from typing import Final

from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.formatting import format_bytes
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.response.context import ResponseContext, ResponseResult
from holdfast_lab.drill.standalone import DrillDefinition
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.connection import connect
from holdfast_lab.sandbox.startup import temporary_cluster

_WRITE: Final = "INSERT INTO writes SELECT %s FROM generate_series(1, 10000)"
_INTERVAL_S: Final = 0.4
"""Four writers produce about 6 MB of WAL per second."""
_REPLAY_BYTES_PER_S: Final = 1_500_000
_RULE: Final = "lag.delay-writes"
_TIMEOUT_S = 90
_CONTROL_S = 8
_RECOVERED_SHARE: Final = 0.8
_LAG_QUERY: Final = b"SELECT coalesce(min(pg_current_wal_lsn() - replay_lsn), 0)::bigint FROM pg_stat_replication"
_REPLAY_QUERY: Final = b"SELECT (pg_last_wal_replay_lsn() - '0/0')::bigint"


async def _limit_replay(dsn: str) -> None:
    """Let a standby's startup process run only in short slices, as slow storage would."""
    ((pid,),) = await fetch(dsn, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'")
    loop = asyncio.get_running_loop()
    try:
        async with await connect(dsn, close_on_cancel=True) as session:
            ((lsn,),) = await (await session.execute(_REPLAY_QUERY)).fetchall()
            while True:
                started_s = loop.time()
                before = lsn
                os.kill(pid, signal.SIGCONT)
                ((lsn,),) = await (await session.execute(_REPLAY_QUERY)).fetchall()
                await asyncio.sleep(0.001)
                os.kill(pid, signal.SIGSTOP)
                await asyncio.sleep(started_s + max(0.02, (lsn - before) / _REPLAY_BYTES_PER_S) - loop.time())
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


@contextlib.asynccontextmanager
async def _slow_standbys(cluster: LocalCluster, primary: str) -> AsyncIterator[None]:
    dsns = [await cluster.direct_dsn(node) for node in cluster.nodes if node != primary]
    tasks = [asyncio.create_task(_limit_replay(dsn)) for dsn in dsns]
    try:
        yield
    finally:
        await cancel_and_wait(*tasks)


async def _run(report: Callable[[str], None]) -> ResponseResult:
    async with temporary_cluster(nodes=3, progress=report) as cluster:
        context = ResponseContext(cluster, report)
        primary = await wait_for_primary(cluster)
        lags: list[int] = []
        await fetch(cluster.write_dsn, "CREATE TABLE writes (id int)")
        async with await connect(await cluster.direct_dsn(primary)) as session:

            async def measure() -> int:
                lags.append((await (await session.execute(_LAG_QUERY)).fetchall())[0][0])
                return lags[-1]

            async def has_fallen() -> bool:
                return await measure() < _RECOVERED_SHARE * max(lags)

            report(f"protection on: both standbys replay {format_bytes(_REPLAY_BYTES_PER_S)} per second")
            async with context.write(_WRITE, _INTERVAL_S):
                async with _slow_standbys(cluster, primary):
                    context.expect(await context.has_event("response.started", _RULE, _TIMEOUT_S), "no action began")
                    start_bytes = await measure()
                    count = len(context.acknowledged)
                    await context.expect_diagnosis("slow_replay", "behind")
                    context.expect(await wait_until(has_fallen, _TIMEOUT_S, 0.5), "the lag did not fall")
                    context.expect(len(context.acknowledged) > count, "the writers made no progress")
                    peak_bytes = max(lags)
                    end_bytes = lags[-1]
                report(
                    f"protection on: the lag rose to {format_bytes(peak_bytes)} and fell to {format_bytes(end_bytes)}"
                )
                context.expect(await context.has_event("response.ended", _RULE, _TIMEOUT_S), "the action did not end")
                report(f"at full speed of replay, the lag is {format_bytes(await measure())}")
            context.expect(not context.errors, f"the writers had errors: {dict(context.errors)}")
            await context.end_protected_trial(primary, IncidentKind.RISING_LAG)

            async def has_risen() -> bool:
                return await measure() >= start_bytes

            async with context.write(_WRITE, _INTERVAL_S), _slow_standbys(cluster, primary):
                await wait_until(has_risen, _TIMEOUT_S, 0.5)
                await asyncio.sleep(_CONTROL_S)
                control_bytes = await measure()
        report(f"protection off: the lag reached {format_bytes(control_bytes)} {_CONTROL_S} s after the same point")
        context.expect(control_bytes > peak_bytes, "the fault is harmless without protection")
        context.result.measurements = {"peak_bytes": peak_bytes, "end_bytes": end_bytes, "control_bytes": control_bytes}
        return context.result


LAG_RISING: Final = DrillDefinition(
    "lag-rising",
    "Both standbys replay more slowly than a bulk load writes",
    "replay on both standbys is limited to 1.5 MB per second, under write load",
    "The cause is named, writes are delayed without an error, the action is logged, and the lag falls.",
    lambda options: _run(options.report),
    ("E4",),
)
