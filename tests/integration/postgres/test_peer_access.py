"""Admission of peers in other subnets."""

import asyncio
from collections.abc import Collection
from dataclasses import replace
from typing import cast

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.peer_access import PeerAccessService
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member, NodeRecord, NodeState, Region
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.interface import Dcs
from holdfast.ha.observation import Observation
from holdfast.postgres.config import HbaState
from holdfast.system.tasks import cancel_and_wait
from tests.support.ha.builders import make_state, observation
from tests.support.postgres.lab import DEADLINE_S, Lab

_ADDRESSES = "SELECT address FROM pg_hba_file_rules WHERE address LIKE '10.%' AND database = '{postgres}'"


async def test_published_addresses_are_admitted_and_survive_a_restart(lab: Lab) -> None:
    instance, admin = (await lab.primary("a")).instance, await lab.connect("a")

    async def wait_for_rules(expected: Collection[str]) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while sorted(row[0] for row in await (await admin.execute(_ADDRESSES)).fetchall()) != expected:  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    cache = DcsCache(cast(Dcs, None), DcsKeys("main"), lambda: None)
    cache.synced.set()
    observed: Observation | None = None
    service = asyncio.create_task(PeerAccessService(cache, instance, Timeouts(), lambda: observed).run())
    try:
        witness = NodeRecord(Member("w", "00000000"), NodeState.WITNESS, 0, "", 0, "https://10.3.0.1:8008")
        cache.nodes["w"] = witness
        await wait_for_rules(["10.3.0.1"])
        late = NodeRecord(Member("b", "00000000"), NodeState.STOPPED, 0, "10.2.0.1", 5432, "https://localhost:8008")
        cache.nodes = {"b": late}  # an incomplete list removes no peer
        await wait_for_rules(["10.2.0.1", "10.3.0.1"])
        cache.nodes = {"b": late, "w": witness}  # the agent of a removed node may keep running
        observed = observation(cluster_state=replace(make_state(), voters=("w",)))
        await wait_for_rules(["10.3.0.1"])
        cache.proxy_addresses["forged"] = ProxyRecord.build("", "10.9.9.9", 6432, 6433, None)
        observed = observation(
            cluster_state=replace(make_state(), voters=("w", "b"), region=Region(1, 1, "dr", "id", ()))
        )
        await wait_for_rules(["10.2.0.1", "10.3.0.1"])
    finally:
        await cancel_and_wait(service)
    assert lab.server("a").instance.configuration.peer_addresses == ["10.2.0.1", "10.3.0.1"]
    await instance.allow_peers(["10.2.0.1"])
    await wait_for_rules(["10.2.0.1"])
    assert instance.configuration.inspect_hba() is HbaState.UNCHANGED
