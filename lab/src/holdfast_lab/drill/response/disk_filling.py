"""The drill ``disk-filling``: an abandoned replication slot on a small volume, under write load."""

import asyncio
import shutil
from collections.abc import Callable
from typing import Final

import psycopg

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.formatting import format_bytes
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.hosts.cluster import host_cluster
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR, Volume, VolumeKind
from holdfast_lab.drill.response.context import ResponseContext, ResponseResult
from holdfast_lab.drill.standalone import DrillDefinition

_PRIMARY: Final = "n1"
_VOLUME: Final = Volume(VolumeKind.SMALL, 600)
_PARAMETERS: Final = {"max_slot_wal_keep_size": "4GB"}
"""With the value sized for this volume, PostgreSQL would invalidate the slot before the volume fills."""
_SLOT: Final = "abandoned"
_WRITE: Final = "INSERT INTO writes SELECT %s FROM pg_logical_emit_message(true, 'drill', repeat('x', 500000))"
"""Much WAL and little data, as updates of existing rows would cause. Four writers produce 20 MB per second."""
_LONG_WRITE: Final = """
INSERT INTO writes SELECT -1 FROM generate_series(1, 400)
 WHERE pg_logical_emit_message(true, 'drill', repeat('x', 500000)) IS NOT NULL AND pg_sleep(0.05) IS NOT NULL
"""
_INTERVAL_S: Final = 0.1
_FILL_TIMEOUT_S = 180
_REJECTION_S = 3
_RESUME_TIMEOUT_S = 60
_CREATE_SLOT: Final = f"SELECT pg_walfile_name(lsn + 1) FROM pg_create_physical_replication_slot('{_SLOT}', true)"


async def _run(report: Callable[[str], None]) -> ResponseResult:
    async with host_cluster(progress=report, volumes={_PRIMARY: _VOLUME}, parameters=_PARAMETERS) as cluster:
        context = ResponseContext(cluster, report)
        free_bytes = []

        async def watch_space() -> None:
            while True:
                free_bytes.append(shutil.disk_usage(cluster.hosts[_PRIMARY].path(VOLUME_DIR)).free)
                await asyncio.sleep(0.05)

        async def is_full() -> bool:
            return min(free_bytes) < Thresholds().disk_full_bytes

        await wait_for_primary(cluster)
        await fetch(cluster.write_dsn, "CREATE TABLE writes (id int)")
        watcher = asyncio.create_task(watch_space())
        try:
            await _run_protected(context)
            context.result.measurements["protected_min_free_bytes"] = min(free_bytes)
            report(f"protection on: at least {format_bytes(min(free_bytes))} were free")
            context.expect(not await is_full(), "the volume was full despite the protection")
            await context.end_protected_trial(_PRIMARY, IncidentKind.DISK_EXHAUSTION)
            await fetch(await cluster.direct_dsn(_PRIMARY), _CREATE_SLOT)
            async with context.write(_WRITE, _INTERVAL_S):
                context.expect(await wait_until(is_full, _FILL_TIMEOUT_S), "the fault is harmless without protection")

                async def has_failed() -> bool:
                    return await cluster.find_serving_primary() != _PRIMARY

                outcome = "stopped serving" if await wait_until(has_failed, 10, 0.2) else "kept serving"
            context.result.measurements["control_min_free_bytes"] = min(free_bytes)
            report(f"protection off: {format_bytes(min(free_bytes))} were free, and {_PRIMARY} {outcome}")
        finally:
            await cancel_and_wait(watcher)
        return context.result


async def _run_protected(context: ResponseContext) -> None:
    cluster = context.cluster
    direct = await cluster.direct_dsn(_PRIMARY)
    ((oldest_segment,),) = await fetch(direct, _CREATE_SLOT)
    context.report(f'protection on: slot "{_SLOT}" has no consumer, and the volume has {_VOLUME.size_mb} MiB')

    async def is_rejected() -> bool:
        return "53100" in context.errors

    async with context.write(_WRITE, _INTERVAL_S):
        context.expect(await wait_until(is_rejected, _FILL_TIMEOUT_S), "no write was rejected")
        await asyncio.sleep(_REJECTION_S)
        await context.expect_diagnosis("slot", _SLOT)
        await fetch(cluster.write_dsn, "SELECT count(*) FROM writes; DELETE FROM writes WHERE id < 0")
        await fetch(cluster.write_dsn, "VACUUM writes")
        try:
            await fetch(await cluster.reader_dsn(_PRIMARY), _LONG_WRITE)
        except psycopg.errors.AdminShutdown:
            context.report("the agent stopped a long INSERT that bypassed the proxies")
        kept = await fetch(
            direct,
            f"SELECT name FROM pg_replication_slots, pg_ls_waldir() WHERE slot_name = '{_SLOT}' "
            f"AND wal_status <> 'lost' AND name = '{oldest_segment}'",
        )
        context.expect(kept, "WAL that the slot needs was removed")
        context.report("SELECT, DELETE and VACUUM work; the operator drops the slot")
        await fetch(direct, f"SELECT pg_drop_replication_slot('{_SLOT}')")
        count = len(context.acknowledged)
        dropped_s = asyncio.get_running_loop().time()

        async def has_resumed() -> bool:
            return len(context.acknowledged) > count

        context.expect(await wait_until(has_resumed, _RESUME_TIMEOUT_S), "writes did not resume")
        context.result.measurements["resumed_after_s"] = waited_s = asyncio.get_running_loop().time() - dropped_s
        context.report(f"the writers waited another {waited_s:.1f} s")
    for kind, rule in (("started", "delay"), ("started", "reject"), ("ended", "reject")):
        context.expect(await context.has_event(f"response.{kind}", f"disk.{rule}-writes"), f"no event: {rule} {kind}")
    context.expect(await context.has_event("response.stopped", "disk.stop-statement"), "the INSERT was not stopped")
    context.expect(context.errors.keys() <= {"53100"}, f"the writers had other errors: {dict(context.errors)}")


DISK_FILLING: Final = DrillDefinition(
    "disk-filling",
    "An abandoned replication slot fills the primary's volume",
    "a replication slot without a consumer, under write load; the operator drops it",
    "PostgreSQL never runs out of space, the slot is named and keeps its WAL, and writes resume once it is dropped.",
    lambda options: _run(options.report),
    ("B5", "E4"),
    needs_hosts=True,
)
