"""The conditions under which a requested failover changes nothing."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.cluster import failover
from holdfast.cluster.failover import FailoverProposal, apply_failover, propose_failover
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.ha import manual_failover
from holdfast.ha.manual_failover import FailoverPlan
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.ha.builders import N2, make_state, report

KEY = DcsKeys("main").cluster_state
NEXT = make_state(2, EpochPhase.PROMOTING, N2)
PLAN = FailoverPlan(None, (), ("commits of n1 are lost",), cluster_state=NEXT)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Return a client that does not wait for etcd, and for which the current plan is `PLAN`."""
    monkeypatch.setattr(manual_failover, "plan_election", Mock(return_value=PLAN))
    monkeypatch.setattr(failover, "require_operator_right", AsyncMock())
    monkeypatch.setattr(failover, "find_local_member", Mock(return_value=None))
    client = AsyncMock(dcs=Mock(return_value=MemoryDcs("main")), is_running=lambda: False)
    client.timeouts.local_start_timeout_ms = 60_000
    client.name = "main"
    client.settings.tls = None
    client.fetch_required_reports.return_value = {"n2": report(N2)}
    client.read_cluster_state.return_value = make_state()
    client.find_serving_primary.return_value = "n1"
    return client


async def test_epoch_opens_only_with_the_confirmed_risks(cluster: AsyncMock) -> None:
    with pytest.raises(HoldfastError, match="the cluster has changed"):
        await apply_failover(cluster, FailoverProposal(replace(PLAN, risks=()), False), Mock())
    assert await cluster.dcs().get(KEY) is None
    await apply_failover(cluster, FailoverProposal(PLAN, False), Mock())
    assert (await cluster.dcs().get(KEY)).value == NEXT.to_json()


async def test_concurrent_change_is_not_overwritten(cluster: AsyncMock, monkeypatch: pytest.MonkeyPatch) -> None:
    other = make_state().to_json()
    monkeypatch.setattr(failover, "require_operator_right", lambda _: cluster.dcs().put(KEY, other))
    with pytest.raises(HoldfastError, match="changed concurrently"):
        await apply_failover(cluster, FailoverProposal(PLAN, False), Mock())
    assert (await cluster.dcs().get(KEY)).value == other


@pytest.mark.parametrize(("force", "message"), [(False, "no quorum or is unreachable"), (True, "but works for n2")])
async def test_host_that_is_cut_off_from_etcd_cannot_fail_over(cluster: AsyncMock, force: bool, message: str) -> None:
    cluster.dcs().set_fault(DcsFault.REFUSED)
    with pytest.raises(HoldfastError, match=message):
        await propose_failover(cluster, None, Mock(), force=force)


async def test_etcd_that_has_regained_its_quorum_is_not_restarted(
    cluster: AsyncMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    restart = AsyncMock()
    monkeypatch.setattr(failover, "restart_as_only_member", restart)
    monkeypatch.setattr(failover, "EtcdMembers", Mock(return_value=AsyncMock()))
    with pytest.raises(HoldfastError, match="has a quorum again"):
        await apply_failover(cluster, FailoverProposal(PLAN, True, surviving_member=Mock()), Mock())
    restart.assert_not_awaited()
