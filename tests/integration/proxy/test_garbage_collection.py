"""Old objects that only refer to each other are looked for while nobody waits."""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from typing import Any

import pytest

from holdfast.proxy.garbage_collection import MAX_GROWTH_FACTOR, QUIET_PERIOD_S, collect_garbage_when_idle
from tests.support.proxy.cluster import Cluster, until


async def test_the_oldest_are_looked_at_in_a_pause_or_when_it_gets_late() -> None:
    looks: list[bool] = []
    looked = asyncio.Event()
    is_quiet = False

    def note(phase: str, info: dict[str, Any]) -> None:
        if phase == "start" and info["generation"] == 2:
            looks.append(is_quiet)
            looked.set()

    before = gc.get_threshold()
    gc.callbacks.append(note)
    task = asyncio.create_task(
        collect_garbage_when_idle(lambda: is_quiet, interval_s=0.0, max_interval_s=1000.0, poll_interval_s=0.0)
    )
    try:
        for _ in range(100):
            await asyncio.sleep(0)
        assert looks == []
        is_quiet = True
        await asyncio.wait_for(looked.wait(), 30)
        task.cancel()
        await asyncio.wait([task])
        assert gc.get_threshold() == before
        is_quiet = False
        looked.clear()
        task = asyncio.create_task(
            collect_garbage_when_idle(lambda: is_quiet, interval_s=0.0, max_interval_s=0.01, poll_interval_s=0.0)
        )
        await asyncio.wait_for(looked.wait(), 30)
    finally:
        task.cancel()
        await asyncio.wait([task])
        gc.callbacks.remove(note)
    assert looks[0]
    assert not looks[-1]


@pytest.mark.live
async def test_the_gap_between_two_statements_is_no_pause(served: Cluster) -> None:
    assert served.proxy is not None
    async with await served.connect() as session:
        asked_s = time.monotonic()
        await session.execute("select 1")
        await until(served.proxy.is_quiet)
        assert time.monotonic() - asked_s >= QUIET_PERIOD_S


async def test_no_pause_is_waited_for_while_memory_grows() -> None:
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
