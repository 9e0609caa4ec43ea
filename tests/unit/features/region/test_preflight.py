"""The reasons for which a standby region is refused."""

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.features.region import preflight
from tests.support.ha.builders import N1, make_state, report


@pytest.fixture(autouse=True)
def _replace_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preflight, "list_procedures", AsyncMock(return_value=[]))
    monkeypatch.setattr(preflight, "query_proxies", AsyncMock(return_value=[]))
    monkeypatch.setattr(preflight, "check_new_nodes", AsyncMock(return_value=[]))


def make_region(
    host: str = "192.0.2.1", major: int = 17, digest: str = "a", problems: tuple[str, ...] = ()
) -> AsyncMock:
    """Return the client of a region with three empty nodes."""
    agent = AsyncMock()
    agent.call.return_value = Mock(digests={"token": digest}, problems=problems)
    agent.get.return_value = Mock(postgres=Mock(version=(major, 1)))
    region = AsyncMock(nodes=("n1", "n2", "n3"), agent_client=lambda _: agent, client_for=lambda _: agent, api_url=str)
    region.topology.addresses = {"n1": Mock(api_url=f"https://{host}:8008")}
    region.topology.proxies = [Mock(write_address=f"{host}:6432")]
    region.read_cluster_state.return_value = None
    region.read_policy.return_value = DEFAULT_POLICY
    region.fetch_required_reports.return_value = {}
    return region


async def check(home: AsyncMock, standby: AsyncMock) -> str:
    return "\n".join([refusal async for refusal in preflight.find_refusals(home, make_state(), standby)])


async def test_region_needs_a_primary_and_its_synchronous_standbys() -> None:
    home = make_region()
    home.read_policy.return_value = DEFAULT_POLICY.with_changes({"synchronous_node_count": 2})
    standby = make_region()
    assert await check(home, standby) == ""
    standby.nodes = ("n1", "n2")
    assert "too few nodes" in await check(home, standby)


@pytest.mark.parametrize(("identifier", "message"), [("sys", "may have diverged"), ("other", "unrelated data")])
async def test_region_with_data_is_refused(identifier: str, message: str) -> None:
    standby = make_region()
    standby.fetch_required_reports.return_value = {"n1": report(N1, system_identifier=identifier)}
    assert message in await check(make_region(), standby)
    standby.read_cluster_state.return_value = make_state()
    assert "already exists" in await check(make_region(), standby)


async def test_region_that_could_not_stream_is_refused_with_all_reasons() -> None:
    home = make_region()
    refusals = await check(home, make_region(major=16, digest="b", problems=("p1",)))
    for message in ("PostgreSQL 16 instead of 17", "token of n3", "replication connection to p1"):
        assert message in refusals
    assert "only on loopback" in await check(home, make_region("127.0.0.1"))
    home.topology.proxies = []
    assert "no running proxy" in await check(home, make_region())
