"""The stream of events for ``holdfast events --follow``."""

import contextlib
from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any, cast

from holdfast.cluster.event_stream import follow_events, wait_for_events
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX, DcsKeys
from holdfast.core.model.event import Event
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.procedures.cluster import ModelCluster
from tests.support.procedures.interruption import lasting, simulated


async def test_stream_has_the_events_of_agents_and_sidecars_but_no_forged_one() -> None:
    dcs = MemoryDcs("main")
    keys = DcsKeys("main")
    cluster: Any = SimpleNamespace(name="main", dcs=lambda: dcs)
    forged = Event(1, "n1", "epoch.serving", 9).to_json()
    opened = Event(2, "n1", "epoch.opened", 2)
    held = Event(3, f"{PROXY_SOURCE_PREFIX}app@10.0.0.1:6432", "clients.held", 2)
    await dcs.put(f"{keys.sidecar_events}app@1", forged)
    await dcs.append_event(opened)
    async with contextlib.aclosing(cast("AsyncGenerator[list[Event]]", follow_events(cluster))) as batches:
        assert await anext(batches) == [opened]
        await dcs.put(keys.policy, forged)
        await dcs.put(f"{keys.sidecar_events}app@2", forged)
        await dcs.append_event(held)
        while not (batch := await anext(batches)):
            pass
        assert batch == [held]
    await dcs.close()


@simulated
async def test_wait_ends_with_an_event_or_after_its_interval_but_not_with_another_key() -> None:
    cluster = ModelCluster(size=1)
    cluster.later(1, cluster.set_policy)
    cluster.later(7, cluster.dcs.store, f"{cluster.keys.events}1", Event(1, "n1", "epoch.opened", 2).to_json())
    async with contextlib.aclosing(
        cast("AsyncGenerator[None]", wait_for_events(cluster.client, max_interval_s=5))
    ) as rounds:
        for duration_s in (0, 0, 5, 2):  # the second round is for the existing events
            with lasting(duration_s, 0):
                await anext(rounds)
