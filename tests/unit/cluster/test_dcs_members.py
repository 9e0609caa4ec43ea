"""The changes of a managed etcd's members, as in docs/admin/membership.md."""

from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.cluster import dcs_members
from holdfast.cluster.dcs_members import change_members, describe_member_changes, list_awaited_hosts
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.etcd_facts import EtcdMember
from tests.support.procedures import interruption as requests
from tests.support.procedures.cluster import STALL_S, ModelCluster
from tests.support.procedures.interruption import Interruption, at_every_change, lasting, refused, simulated

ADD, REMOVE, REINIT = NodeOperation


class Cluster(ModelCluster):
    """Hosts with a managed etcd. Each argument has the numbers of some hosts, such as ``"123"``."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, hosts: str, voting: str, offers: str = "", **others: str
    ) -> None:
        super().__init__(size=int(max(hosts + voting)))
        self.change_state(voters=tuple(f"n{n}" for n in hosts), forced_epoch=int(others.get("forced", 0)))
        self.client.topology = replace(self.client.topology, nodes=self.state.voters)
        self.members = [self._build_member(f"n{n}", is_learner=False) for n in voting]
        self.members += [self._build_member(f"n{n}", is_learner=True) for n in others.get("learners", "")]
        self.broken = {member.id for member in self.members if member.name[1] in others.get("broken", "")}
        self.changes: list[str] = []
        for number in offers:
            self.dcs.store(f"{self.keys.spare_members}n{number}", f"http://n{number}.main:2380".encode())
        for number in others.get("down", ""):
            self.nodes[f"n{number}"].is_agent_up = False
        settings = self.client.settings
        self.client.settings = settings.model_copy(update={"dcs": settings.dcs.model_copy(update={"managed": True})})
        monkeypatch.setattr(dcs_members, "EtcdMembers", lambda settings, urls=(): Members(self, urls))
        monkeypatch.setattr(dcs_members, "find_endpoints", AsyncMock(return_value=()))

    def _build_member(self, name: str, *, is_learner: bool) -> EtcdMember:
        return EtcdMember(name, name, (name,), is_learner, (f"http://{name}.main:2380",))

    def start_learner(self, learner: EtcdMember) -> None:
        name = learner.peer_urls[0][7:9]
        self.members[self.members.index(learner)] = replace(learner, name=name, client_urls=(name,))


class Members:
    def __init__(self, cluster: Cluster, urls: tuple[str, ...]) -> None:
        self._cluster = cluster
        self._urls = urls

    async def list(self) -> tuple[EtcdMember, ...]:
        requests.read()
        if any(
            member.client_urls == self._urls and member.id in self._cluster.broken for member in self._cluster.members
        ):
            raise DcsUnavailableError("it does not respond")
        return tuple(self._cluster.members)

    async def add_learner(self, peer_url: str) -> None:
        cluster = self._cluster
        with requests.change("add", DcsUnavailableError):
            cluster.members.append(learner := EtcdMember(f"new {peer_url}", "", (), True, (peer_url,)))
            cluster.dcs.store(cluster.keys.spare_members + peer_url[7:9], None)
            cluster.changes.append(f"add {peer_url[7:9]}")
            cluster.later(0.2, cluster.start_learner, learner)

    async def promote(self, member: EtcdMember) -> None:
        members = self._cluster.members
        with requests.change("promote", DcsUnavailableError):
            assert member.name
            self._cluster.broken.discard(member.id)
            members[members.index(member)] = replace(member, is_learner=False)
            self._cluster.changes.append(f"promote {member.name}")

    async def remove(self, member: EtcdMember) -> None:
        with requests.change("remove", DcsUnavailableError):
            self._cluster.members.remove(member)
            self._cluster.changes.append(f"remove {member.name}")

    async def aclose(self) -> None:
        pass


def join(*names: str) -> list[str]:
    return [f"{change} {name}" for name in names for change in ("add", "promote")]


@pytest.mark.parametrize(
    ("operation", "node", "hosts", "voting", "others", "expected"),
    [
        (ADD, "n2", "12", "1", {"offers": "2"}, []),
        (ADD, "n3", "123", "1", {"offers": "23"}, join("n2", "n3")),
        (ADD, "n2", "123", "1", {"offers": "2", "forced": "101"}, join("n2")),
        (ADD, "n4", "1234", "123", {"offers": "4"}, []),
        (ADD, "n5", "12345", "123", {"offers": "45"}, join("n4", "n5")),
        (ADD, "n5", "12345", "123", {"offers": "4"}, join("n4")),
        (ADD, "n5", "12345", "123", {"offers": "45", "down": "2"}, []),
        (ADD, "n3", "123", "123", {}, []),
        (ADD, "n3", "123", "12", {"learners": "3", "broken": "3"}, ["promote n3"]),
        (ADD, "n3", "123", "123", {"offers": "3", "broken": "3"}, ["remove n3", *join("n3")]),
        (ADD, "n5", "12345", "12345", {"offers": "5", "broken": "5", "down": "2"}, ["remove n5", *join("n5")]),
        (REMOVE, "n3", "124", "123", {"offers": "4"}, ["remove n3", *join("n4")]),
        (REMOVE, "n4", "123", "123", {"learners": "4"}, ["remove n4"]),
        (REMOVE, "n5", "123", "123", {"learners": "4"}, ["remove n4"]),
        (REMOVE, "n3", "12", "123", {}, ["remove n3"]),
        (REINIT, "n3", "123", "1", {"offers": "23"}, []),
    ],
)
@simulated
async def test_members_follow_the_hosts(
    monkeypatch: pytest.MonkeyPatch,
    operation: NodeOperation,
    node: str,
    hosts: str,
    voting: str,
    others: Any,
    expected: Any,
) -> None:
    cluster = Cluster(monkeypatch, hosts, voting, **others)
    plan = await describe_member_changes(cluster.client, operation, node)
    assert (bool(plan), cluster.changes) == (bool(expected), [])
    await change_members(cluster.client, operation, node, cluster.show)
    assert cluster.changes == expected
    assert set(plan) <= set(cluster.lines)
    assert len(await cluster.list_events("dcs.members_changed")) == len(expected)
    assert await describe_member_changes(cluster.client, operation, node) == []


@at_every_change()
async def test_interrupted_replacement_is_completed(
    interruption: Interruption, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(monkeypatch, "124", "123", "4")
    if not await interruption.run(change_members(cluster.client, REMOVE, "n3", cluster.show)):
        await change_members(cluster.client, REMOVE, "n3", cluster.show)
    assert cluster.changes == ["remove n3", *join("n4")]
    assert cluster.lines[-1].endswith("n1, n2, n4")


@pytest.mark.parametrize(
    ("node", "hosts", "voting", "others", "awaited"),
    [
        ("n2", "123", "1", {"offers": "2"}, "n3"),
        ("n4", "1234", "12", {}, "n4"),
        ("n3", "1234", "123", {"broken": "3"}, "n3"),
    ],
)
@simulated
async def test_missing_service_is_awaited_before_etcd_would_have_two_members(
    monkeypatch: pytest.MonkeyPatch, node: str, hosts: str, voting: str, others: Any, awaited: str
) -> None:
    cluster = Cluster(monkeypatch, hosts, voting, **others)
    with lasting(STALL_S + 10 * ("broken" in others)), refused(f"member on {awaited}"):
        await change_members(cluster.client, ADD, node, cluster.show)
    assert cluster.changes == ["remove n3"] * ("broken" in others)


@simulated
async def test_only_voting_member_is_not_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch, "2", "1", learners="2")
    with refused("n1", "only etcd member"):
        await change_members(cluster.client, REMOVE, "n1", cluster.show)


@pytest.mark.parametrize(
    ("hosts", "voting", "others", "expected"),
    [
        ("12", "1", {"offers": "2"}, []),
        ("123", "1", {"offers": "29", "learners": "3"}, ["n2", "n3"]),
        ("123", "12", {"offers": "3"}, ["n3"]),
        ("1234", "123", {"offers": "34"}, ["n3"]),
    ],
)
@simulated
async def test_awaited_hosts_are_those_that_etcd_needs(
    monkeypatch: pytest.MonkeyPatch, hosts: str, voting: str, others: Any, expected: list[str]
) -> None:
    assert await list_awaited_hosts(Cluster(monkeypatch, hosts, voting, **others).client) == expected
    assert await list_awaited_hosts(ModelCluster().client) == []
