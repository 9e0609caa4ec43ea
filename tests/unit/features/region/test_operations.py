"""The region commands, with agents that report fixed cluster states."""

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region import RegionReport
from holdfast.features.region import operations, preflight
from holdfast.ha.region import find_promotion_blocker
from holdfast.proxy.routing.agent_token import AgentToken
from tests.support.ha.builders import N1, N2, make_state, report
from tests.unit.ha.test_region import DEMOTED, DR, HOME, NODES, PROMOTED, relay, remote_report, with_region


class FakeCluster:
    """A client of one region. Its agents have the URLs ``own/NODE``, and those of the other one ``http://NODE``."""

    location = "the test"
    nodes = NODES

    def __init__(self, own: ClusterState, other: ClusterState | None) -> None:
        self.topology = SimpleNamespace(addresses=NODES)
        self.auth_headers: dict[str, str] = {}
        self.states = {f"{url}{name}": state for url, state in (("own/", own), ("http://", other)) for name in NODES}
        self.without_etcd: set[str] = set()
        self.requests: list[tuple[str, str]] = []
        self.refusals: list[str | None] = []

    def api_url(self, name: str) -> str:
        return f"own/{name}"

    def client_for(self, url: str, headers: object) -> SimpleNamespace:
        async def get(*_: object) -> RegionReport:
            if (state := self.states[url]) is None:
                raise AgentUnavailableError("no response")
            return remote_report(state, url[-2:])

        async def fetch_report(*_: object) -> NodeReport:
            status = (await get()).status
            own = report(N1, status=status, dcs_connected=url not in self.without_etcd)
            return replace(own, node=url[-2:], observed_state="writable" if status == "primary" else "attached")

        async def submit(path: str, body: dict[str, Any], timeout_ms: int) -> SimpleNamespace:
            self.requests.append((url, body["operation"]))
            if self.refusals:
                return SimpleNamespace(ok=False, message=self.refusals.pop())
            return SimpleNamespace(ok=True, message="done")

        return SimpleNamespace(get=get, fetch_report=fetch_report, submit=submit)


def connect(own: ClusterState, other: ClusterState | None) -> Any:
    return FakeCluster(own, other)


def ignore(line: str) -> None:
    pass


@pytest.mark.parametrize("command", [operations.promote_region, operations.switch_regions, operations.remove_region])
async def test_removed_region_sends_no_request_to_a_new_pair(command: Callable[..., Any]) -> None:
    cluster = connect(DR, with_region(HOME, peer_id="another"))
    with pytest.raises(HoldfastError, match="has removed this region"):
        await command(cluster, ignore, dry_run=True)
    assert cluster.requests == []


async def test_agent_that_missed_the_removal_does_not_hide_it() -> None:
    cluster = connect(HOME.with_region(None), None)
    cluster.states["own/n3"] = HOME
    with pytest.raises(HoldfastError, match="has no other region"):
        await operations.read_regions(cluster)


async def test_promotion_avoids_a_relay_that_cannot_reach_etcd() -> None:
    cluster = connect(DR, None)
    cluster.without_etcd.add("own/n1")
    await operations.promote_region(cluster, ignore, force=True, dry_run=True)
    assert cluster.requests == [("own/n2", "promote")]


async def test_refusal_for_too_few_nodes_is_repeated_because_it_can_be_outdated() -> None:
    cluster = connect(DR, None)
    cluster.refusals.append(find_promotion_blocker(relay(peers={}), DR))
    await operations.promote_region(cluster, ignore, force=True, dry_run=True)
    assert len(cluster.requests) == 2


@pytest.mark.parametrize("term", [2, 4])
async def test_switchover_is_not_called_lossless_if_the_operator_has_promoted_the_region(term: int) -> None:
    cluster = connect(DEMOTED, DR)

    def promote(line: str) -> None:
        promoted = replace(with_region(PROMOTED, term=term), cluster_id=DR.cluster_id)
        cluster.states |= {f"http://{name}": promoted for name in NODES}

    if term == 2:
        assert "No commit was lost" in (await operations.switch_regions(cluster, promote)).message
    else:
        with pytest.raises(HoldfastError, match="may have been lost"):
            await operations.switch_regions(cluster, promote)


@pytest.mark.parametrize(("other", "is_warned"), [(DR, False), (None, True)])
async def test_removal_warns_of_a_region_that_may_not_be_fenced(other: ClusterState | None, is_warned: bool) -> None:
    result = await operations.remove_region(connect(HOME, other), ignore, dry_run=True)
    assert bool(result.warnings) is is_warned


async def test_removal_of_an_unreachable_region_needs_force() -> None:
    cluster = connect(HOME, None)
    with pytest.raises(HoldfastError, match="Give --force"):
        await operations.remove_region(cluster, ignore)
    assert cluster.requests == []


async def test_addition_is_refused_during_an_upgrade_or_without_a_proxy_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preflight, "list_procedures", AsyncMock(return_value=[]))
    (finding,) = AgentToken().findings
    proxies = [AsyncMock(status={"findings": [finding.to_dict()]})]
    monkeypatch.setattr(preflight, "query_proxies", AsyncMock(return_value=proxies))
    home, standby = AsyncMock(), AsyncMock(nodes=NODES)
    home.topology = standby.topology = SimpleNamespace(addresses={}, proxies=())
    home.read_policy.return_value = DEFAULT_POLICY
    home.fetch_required_reports.return_value = {"n1": report(N1), "n2": report(N2, version="0.0.1"), "n3": None}
    standby.read_cluster_state.return_value, standby.fetch_required_reports.return_value = None, {}
    refusals = [refusal async for refusal in preflight.find_refusals(home, make_state(), standby)]
    assert "cannot relay replication" in refusals[0]
    assert "several versions of Holdfast" in refusals[1]
