"""Failovers that the operator requests, with modelled agents. tests/unit/ha covers the plans."""

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.cluster import failover
from holdfast.cluster.failover import FailoverProposal, apply_failover, propose_failover
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.lsn import Lsn
from holdfast.dcs.local_member import LocalMember
from holdfast_lab.memory_dcs import DcsFault
from tests.support.procedures.cluster import STALL_S, ModelCluster, Reply, both, disconnect
from tests.support.procedures.interruption import Interruption, at_every_change, lasting, refused, simulated

LOCAL = LocalMember("n2", "http://n2:2380", "http://n2:2379", Path("/etcd"), True)


class Cluster(ModelCluster):
    """Three nodes without the ``lost`` ones. An election ends after a second, with the forced node or with n2."""

    def __init__(self, *lost: str) -> None:
        super().__init__()
        self.elects = True
        for name in lost:
            self.nodes[name].is_agent_up = False
        self.dcs.observers.append(lambda: self.later(1, self._elect))

    def _elect(self) -> None:
        if self.elects and self.state.leader is None:
            self.promote(self.state.committed.leader.node if self.state.forced_epoch else "n2")

    def lose_etcd(self, monkeypatch: pytest.MonkeyPatch, *, is_witness: bool = False) -> AsyncMock:
        """Leave `LOCAL` as the only member, and return the function that restarts it."""

        async def list_members() -> None:
            await self.dcs.get("")

        self.dcs.set_fault(DcsFault.REFUSED)
        for node in self.nodes.values():
            node.report["dcs_connected"] = False
        restart = AsyncMock(side_effect=lambda member: self.dcs.set_fault(DcsFault.NONE))
        monkeypatch.setattr(failover, "find_local_member", lambda settings: LOCAL)
        monkeypatch.setattr(failover, "path_exists", lambda path: is_witness)
        monkeypatch.setattr(failover, "EtcdMembers", lambda settings: Mock(list=list_members, aclose=AsyncMock()))
        monkeypatch.setattr(failover, "restart_as_only_member", restart)
        return restart

    async def propose(self, target: str | None = None, *, force: bool = False) -> FailoverProposal:
        return await propose_failover(self.client, target, self.show, force=force)

    async def apply(self, proposal: FailoverProposal) -> str:
        return (await apply_failover(self.client, proposal, self.show)).committed.leader.node

    async def fail_over(self, target: str | None = None, *, force: bool = False) -> str:
        return await self.apply(await self.propose(target, force=force))


Change = Callable[[Cluster], object]


@pytest.mark.parametrize(("target", "force"), [("n3", False), (None, True)])
@at_every_change()
async def test_interrupted_failover_is_completed_in_one_epoch(
    interruption: Interruption, target: Any, force: bool
) -> None:
    cluster = Cluster("n1")
    if not await interruption.run(cluster.fail_over(target, force=force)):
        await cluster.fail_over(target, force=force)
    assert (cluster.state.committed.leader.node, cluster.state.epoch) == (("n2", 130) if force else ("n3", 3))


@pytest.mark.parametrize(
    ("force", "detail"),
    [
        (False, {"quorum": "ANY 1 (n2_00000001, n3_00000001)"}),
        (True, {"skipped_epoch": "2", "overruled_nodes": ["n1", "n3"]}),
    ],
)
@simulated
async def test_new_epoch_is_recorded_and_an_unnecessary_force_is_named(force: bool, detail: dict[str, Any]) -> None:
    cluster = Cluster("n1")
    with lasting(10 * force):
        proposal = await cluster.propose(force=force)
    assert any("--force may be unnecessary" in risk for risk in proposal.plan.risks) is force
    assert await cluster.apply(proposal) == "n2"
    (event,) = await cluster.list_events("epoch.opened")
    assert {name: event[name] for name in ("quorum", "skipped_epoch", "overruled_nodes") if name in event} == detail


@simulated
async def test_working_primary_is_left_alone() -> None:
    cluster = Cluster()
    before = cluster.state
    with lasting(0):
        assert await cluster.fail_over() == await cluster.fail_over(force=True) == "n1"
    assert cluster.state == before


@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (lambda c: setattr(c.nodes["n3"], "is_agent_up", False), "the cluster has changed"),
        (
            lambda c: c.routes.update(
                {"POST /authorize": both(lambda *_: c.change_state(generation=9), lambda *_: Reply())}
            ),
            "concurrently",
        ),
        (lambda c: c.routes.update({"POST /authorize": lambda *_: Reply("", 403)}), "operator right"),
    ],
)
@simulated
async def test_epoch_opens_only_as_the_operator_has_confirmed_it(change: Change, fact: str) -> None:
    cluster = Cluster("n1")
    proposal = await cluster.propose(force=True)
    change(cluster)
    with refused(fact):
        await cluster.apply(proposal)
    assert cluster.state.epoch == 1


@simulated
async def test_primary_is_awaited_while_it_replays_wal() -> None:
    cluster = Cluster("n1")
    cluster.elects = False
    cluster.later(0.5, lambda: setattr(cluster, "state", cluster.state.with_candidate(cluster.nodes["n2"].member)))
    cluster.later(8, cluster.nodes["n2"].report.update, {"replay_lsn": Lsn(1)})
    cluster.later(9, cluster.dcs.set_fault, DcsFault.REFUSED)
    with lasting(8 + STALL_S), refused("no primary accepts writes"):
        await cluster.fail_over()


@simulated
async def test_forced_failover_restarts_etcd_only_when_it_is_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster("n1", "n3")
    cluster.state = cluster.state.with_region(Region(0, 0, "dr", "", ()))
    restart = cluster.lose_etcd(monkeypatch)
    with lasting(10), refused("--force", error=DcsUnavailableError):
        await cluster.propose()
    proposal = await cluster.propose(force=True)
    assert (proposal.surviving_member, proposal.expected_nodes[0], proposal.is_forced) == (LOCAL, "n2", True)
    assert all(fact in str(proposal.plan) for fact in ("from n1, n3", "WAL of n2 ends at 0/40000000", "(dr)"))
    restart.assert_not_awaited()
    assert await cluster.apply(proposal) == "n2"
    assert cluster.client.settings.dcs.endpoints == (LOCAL.client_url,)
    assert cluster.has_shown("promote n2")


@pytest.mark.parametrize(
    ("lost", "target", "is_witness", "expected", "loses_survivors"),
    [
        (("n1",), None, False, {"n2", "n3"}, False),
        (("n1",), "n3", False, {"n2", "n3"}, True),
        (("n1", "n2"), "n3", False, {"n2", "n3"}, False),
        (("n1", "n2"), None, True, {"n3"}, False),
        (("n1", "n2", "n3"), "n2", False, {"n2"}, False),
    ],
)
@simulated
async def test_provisional_plan_counts_on_the_local_node_and_the_responding_ones(
    monkeypatch: pytest.MonkeyPatch, lost: Any, target: Any, is_witness: bool, expected: Any, loses_survivors: bool
) -> None:
    cluster = Cluster(*lost)
    cluster.lose_etcd(monkeypatch, is_witness=is_witness)
    cluster.nodes["n3"].routes["GET /node"] = disconnect  # an agent that has started without etcd
    proposal = await cluster.propose(target, force=True)
    assert set(proposal.expected_nodes) == expected
    assert ("other survivors" in str(proposal.plan.risks)) is loses_survivors
    assert ("if there is one" in str(proposal.plan.risks)) is ("n2" in lost)


@pytest.mark.parametrize(
    ("change", "target", "fact"),
    [
        (lambda c, patch: c.nodes["n3"].report.clear(), None, "works for n3"),
        (lambda c, patch: None, "n9", "no such node"),
        (lambda c, patch: None, "n1", "to n1"),
        (lambda c, patch: patch.setattr(failover, "find_local_member", lambda _: None), None, "--force-new-cluster"),
        (
            both(lambda c, patch: c.lose_etcd(patch, is_witness=True), lambda c, patch: c.hosts.clear()),
            None,
            "is a witness",
        ),
    ],
)
@simulated
async def test_etcd_is_not_given_up_without_need_or_means(
    monkeypatch: pytest.MonkeyPatch, change: Any, target: str | None, fact: str
) -> None:
    cluster = Cluster("n1")
    cluster.lose_etcd(monkeypatch)
    change(cluster, monkeypatch)
    with refused(fact):
        await cluster.propose(target, force=True)


@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (lambda c, restart: c.dcs.set_fault(DcsFault.NONE), "has a quorum again"),
        (lambda c, restart: setattr(restart, "side_effect", None), "has not started"),
        (lambda c, restart: setattr(c.nodes["n3"], "is_agent_up", False), "WAL of n3"),
        (lambda c, restart: c.on_line("asking", lambda: c.dcs.set_fault(DcsFault.REFUSED)), "failed again"),
    ],
)
@simulated
async def test_no_node_is_promoted_if_the_provisional_plan_fails(
    monkeypatch: pytest.MonkeyPatch, change: Any, fact: str
) -> None:
    cluster = Cluster("n1")
    restart = cluster.lose_etcd(monkeypatch)
    proposal = await cluster.propose(force=True)
    change(cluster, restart)
    with refused(fact):
        await cluster.apply(proposal)
    assert (cluster.state.epoch, restart.called) == (1, "quorum" not in fact)
