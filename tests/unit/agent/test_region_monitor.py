"""The relay's agent passes a switchover of the other region on to its proxies, and then confirms it."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from holdfast.agent.region import RegionMonitor
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.region import RegionReport, RemoteRegion
from tests.unit.ha.test_region import DR, HOME, SWITCHING, relay, remote_report, view


async def test_switchover_is_published_without_the_ha_loop_and_confirmed_afterwards() -> None:
    answers: asyncio.Queue[RegionReport] = asyncio.Queue()
    published: asyncio.Queue[RemoteRegion] = asyncio.Queue()
    may_finish = asyncio.Semaphore(1)

    async def put(key: str, value: bytes) -> None:
        published.put_nowait(RemoteRegion.from_json(value))
        await may_finish.acquire()

    dcs: Any = SimpleNamespace(put=put)
    cache: Any = SimpleNamespace(cluster_state=None, nodes={}, proxy_addresses={}, connected=True)
    monitor = RegionMonitor(dcs, cache, DcsKeys("dr"), Timeouts(), lambda *_: answers.get(), lambda: None)
    monitor.observe(relay())
    try:
        for state in (HOME, SWITCHING):
            answers.put_nowait(remote_report(state))
            assert (await published.get()).state == state
        before = monitor.build_report()
        assert before is not None
        assert not before.holds_clients
        may_finish.release()
        after = await monitor.wait_for_report(before.tag)
        assert after is not None
        assert after.holds_clients
    finally:
        await monitor.close()


def test_primary_waits_for_a_confirmation_only_while_the_other_region_responds() -> None:
    unused: Any = None
    monitor = RegionMonitor(unused, unused, DcsKeys("home"), Timeouts(), None, lambda: None)
    pending = []
    for remote in (None, replace(view(DR), reports={}), view(DR), view(remote_report(DR, holds_clients=True))):
        monitor.view = remote
        pending.append(monitor.is_hold_pending())
    assert pending == [False, False, True, False]
