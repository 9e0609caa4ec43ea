"""An agent's polls of the other region, and its answers to it."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.region import RegionMonitor, build_region_route, merge_report
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import NotPairedError, StoredStateError
from holdfast.core.model.region import RegionReport, RemoteRegion
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast_lab.memory_dcs import DcsFault
from tests.support.agent.context import KEYS, FakeAgent, now_s, returning
from tests.support.cli.cluster import build_request
from tests.support.ha.builders import TIMEOUTS, at, observation
from tests.support.simulated_time import in_simulated_time
from tests.unit.ha.test_region import (
    DR,
    HOME,
    HOME_REGION,
    PROMOTED,
    SWITCHING,
    relay,
    remote_report,
    view,
    with_region,
)


class Standby:
    """A node of the standby region. All agents of the other one fail, except that of n1, which gives ``answer``."""

    def __init__(self, o: Observation) -> None:
        self.answer: object = remote_report(HOME)
        self.dcs = FakeAgent().dcs
        self.cache = DcsCache(self.dcs, KEYS, lambda: None)
        self.cache.cluster_state, self.cache.connected = o.cluster_state, True
        self.failed_polls = self.changes = 0
        self.monitor = RegionMonitor(self.dcs, self.cache, KEYS, TIMEOUTS, self._fetch, self._count_change)
        self.monitor.observe(o)

    def _count_change(self) -> None:
        self.changes += 1

    async def _fetch(self, url: str, tag: str) -> RegionReport:
        if url != "http://n1":
            self.failed_polls += 1
            raise TimeoutError
        await asyncio.sleep(0.25 if tag else 0)
        report: RegionReport = await returning(lambda: self.answer)()
        return report


@pytest.mark.parametrize(
    "answer",
    [
        OSError(),
        StoredStateError(),
        *(remote_report(replace(HOME, cluster_id=name)) for name in "az"),
        *(remote_report(with_region(HOME, peer_id=name)) for name in "az"),
        remote_report(HOME.with_region(None)),
    ],
)
@in_simulated_time
async def test_report_counts_only_while_an_agent_of_the_paired_cluster_gives_it(answer: object) -> None:
    node = Standby(relay())
    monitor = node.monitor
    await asyncio.sleep(0.9)
    assert (set(monitor.errors), monitor.is_hold_pending()) == ({"http://n2", "http://n3"}, True)
    assert (node.failed_polls, node.changes) == (4, 1)
    node.answer = answer
    await asyncio.sleep(0.5)
    assert monitor.view is not None
    assert (len(monitor.errors), monitor.view.reports, monitor.is_hold_pending()) == (3, {}, False)
    assert all(map(str, monitor.errors.values()))
    is_same_cluster = isinstance(answer, RegionReport) and answer.region.state.cluster_id == HOME.cluster_id
    assert isinstance(monitor.errors["http://n1"], NotPairedError) is is_same_cluster
    monitor.observe(observation())
    assert (node.monitor.view, node.monitor.errors) == (None, {})


@pytest.mark.parametrize(
    ("o", "fault", "is_published"),
    [
        (relay(), DcsFault.NONE, True),
        (relay(), DcsFault.REFUSED, False),
        (relay(state_problem=ClusterStateProblem.FOREIGN), DcsFault.NONE, False),
    ],
)
@in_simulated_time
async def test_relay_confirms_a_switchover_only_once_its_proxies_can_see_it(
    o: Observation, fault: DcsFault, is_published: bool
) -> None:
    node = Standby(o)
    await asyncio.sleep(0.1)
    assert not getattr(node.monitor.build_report(), "holds_clients", False)
    node.dcs.set_fault(fault)
    node.answer = remote_report(SWITCHING)
    await asyncio.sleep(0.5)
    assert getattr(node.monitor.build_report(), "holds_clients", False) is is_published
    node.dcs.set_fault(DcsFault.NONE)
    assert (await node.dcs.get(KEYS.remote_region) is None) is (o.state_problem is not None)
    await node.monitor.close()


@in_simulated_time
async def test_poll_with_the_current_tag_waits_for_a_change_or_two_heartbeats() -> None:
    node = Standby(relay())
    report = await node.monitor.wait_for_report("")
    assert report is not None
    assert (await node.monitor.wait_for_report(report.tag), now_s()) == (report, 1)
    asyncio.get_running_loop().call_later(0.25, node.monitor.observe, relay(cluster_state=with_region(DR, term=3)))
    assert (await node.monitor.wait_for_report(report.tag) != report, now_s()) == (True, 1.25)
    node.cache.connected = False
    assert "etcd" in getattr(node.monitor.build_report(), "promotion_blocker", "")
    routes = build_region_route(node.monitor), build_region_route(None)
    assert [(await route.handler(build_request("GET"))).status for route in routes] == [200, 503]
    await node.monitor.close()


def test_position_of_the_other_primary_comes_only_from_itself_and_from_its_current_term() -> None:
    later = with_region(HOME, term=HOME_REGION.term + 2)
    for reports, position in (
        ([remote_report(HOME), remote_report(HOME, position=at(1, 300))], at(1, 300)),
        ([remote_report(HOME), remote_report(HOME, "n2", position=at(1, 300))], at(1, 200)),
        ([remote_report(HOME), remote_report(HOME, position=None)], at(1, 200)),
        ([remote_report(HOME), remote_report(HOME, position=at(2, 300))], at(1, 200)),
        ([remote_report(PROMOTED, position=at(1, 300))], None),
        ([remote_report(HOME), remote_report(later, "n2"), remote_report(HOME)], None),
    ):
        assert view(*reports).leader_position == position


def test_addresses_of_one_version_come_from_the_primary_while_it_responds() -> None:
    own, other = remote_report(HOME), remote_report(HOME, "n2")
    other = replace(other, region=replace(other.region, nodes=()))
    assert [view(*reports).region for reports in ((own, other), (other, own))] == [own.region] * 2
    assert merge_report(replace(view(own), reports={}), other, 0).region == other.region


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
