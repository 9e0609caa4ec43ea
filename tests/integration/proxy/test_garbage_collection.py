"""Scheduling of full garbage collections during idle periods."""

import asyncio
import gc
import sys
import time
from typing import Any

import pytest

from holdfast.proxy.garbage_collection import MAX_GROWTH_FACTOR, QUIET_PERIOD_S, collect_garbage_when_idle
from tests.support.proxy.cluster import Cluster, until


async def test_full_collection_runs_when_idle_or_overdue() -> None:
    collections: list[bool] = []
    collected = asyncio.Event()
    is_quiet = False

    def note(phase: str, info: dict[str, Any]) -> None:
        if phase == "start" and info["generation"] == 2:
            collections.append(is_quiet)
            collected.set()

    before = gc.get_threshold()
    gc.callbacks.append(note)
    task = asyncio.create_task(
        collect_garbage_when_idle(lambda: is_quiet, interval_s=0.0, max_interval_s=1000.0, poll_interval_s=0.0)
    )
    try:
        for _ in range(100):
            await asyncio.sleep(0)
        assert collections == []
        is_quiet = True
        await asyncio.wait_for(collected.wait(), 30)
        task.cancel()
        await asyncio.wait([task])
        assert gc.get_threshold() == before
        is_quiet = False
        collected.clear()
        task = asyncio.create_task(
            collect_garbage_when_idle(lambda: is_quiet, interval_s=0.0, max_interval_s=0.01, poll_interval_s=0.0)
        )
        await asyncio.wait_for(collected.wait(), 30)
    finally:
        task.cancel()
        await asyncio.wait([task])
        gc.callbacks.remove(note)
    assert collections[0]
    assert not collections[-1]


@pytest.mark.live
async def test_short_gap_between_statements_is_not_idle(running_cluster: Cluster) -> None:
    assert running_cluster.proxy is not None
    async with await running_cluster.connect() as session:
        started_s = time.monotonic()
        await session.execute("select 1")
        await until(running_cluster.proxy.is_quiet)
        assert time.monotonic() - started_s >= QUIET_PERIOD_S


async def test_memory_growth_triggers_collection_under_load() -> None:
    task = asyncio.create_task(
        collect_garbage_when_idle(lambda: False, interval_s=0.0, max_interval_s=1000.0, poll_interval_s=0.0)
    )
    try:
        await asyncio.sleep(0)
        before = gc.get_stats()[2]["collections"]
        kept = [object() for _ in range(MAX_GROWTH_FACTOR * sys.getallocatedblocks())]
        async with asyncio.timeout(30):
            await until(lambda: gc.get_stats()[2]["collections"] > before)
        del kept
    finally:
        task.cancel()
        await asyncio.wait([task])
