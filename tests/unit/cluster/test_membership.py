"""`holdfast node add`, `remove` and `reinit`, with modelled agents."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest

from holdfast.cluster.membership import NotAMemberError, change_node, plan_node_change
from holdfast.core.model.cluster_state import NO_QUORUM, NodeChange, NodeOperation, Quorum
from holdfast.core.model.errors import RefusalCode
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.membership import NO_AGENT_MESSAGE, RETRY_MESSAGE
from holdfast_lab.memory_dcs import DcsFault
from tests.support.procedures.cluster import Body, ModelCluster, ModelNode, Reply, both, disconnect, refuse
from tests.support.procedures.interruption import Interruption, at_every_change, lasting, refused, simulated

ADD, REMOVE, REINIT = NodeOperation
CHANGES = [(ADD, "n4"), (REMOVE, "n3"), (REINIT, "n3")]
STOPPED = {"status": ServerStatus.STOPPED, "streaming": False}
NO_SPACE = refuse("no space", code=RefusalCode.CANNOT_COPY)
TRY_AGAIN = refuse(RETRY_MESSAGE, code=RefusalCode.TRY_AGAIN)


class Cluster(ModelCluster):
    """Three nodes and the host n4. The primary completes a change after ``change_s``."""

    def __init__(self) -> None:
        super().__init__()
        self.change_s = 0.5
        self.joins_quorum = True
        self.add_host("n4")
        self.routes["POST /membership"] = self._request

    def _request(self, agent: ModelNode, body: Body) -> Reply:
        operation, name = NodeOperation(body["operation"]), body["node"]
        if name not in self.nodes:
            return Reply(NO_AGENT_MESSAGE.format(node=name), 409, RefusalCode.NO_AGENT)
        is_done = operation is (ADD if name in self.state.voters else REMOVE)
        assert not is_done or operation is ADD or body["if_exists"]
        if not (body["dry_run"] or is_done or self.state.node_change):
            assert agent.name == self.state.upstream_node
            node = self.nodes[name]
            change = NodeChange(operation, name, node.incarnation if operation is REINIT else None, node.is_witness)
            self.state = self.state.with_node_change(change)
            self.record("membership.requested", operation=operation, node=name)
            self.later(self.change_s, self.complete, change)
        return Reply(f"{operation} {name}\na step")

    def record(self, kind: str, source: str = "n1", **detail: Any) -> None:
        self.dcs.store(
            f"{self.keys.events}{self.dcs.backend.revision}", Event(0, source, kind, 1, None, detail).to_json()
        )

    def complete(self, change: NodeChange) -> None:
        if self.state.node_change != change:
            return
        if change.operation is REINIT:
            self.nodes[change.node].incarnation = "00000002"
        self.state = self.state.complete_node_change()
        if self.joins_quorum and self.state.leader is not None:
            standbys = (self.nodes[name].member for name in self.state.data_nodes if name != self.state.leader.node)
            self.state = self.state.with_quorum(Quorum(frozenset(standbys), 1))

    async def change(self, operation: NodeOperation, node: str, *, wait: bool = True) -> str:
        return await change_node(self.client, operation, node, self.show, wait=wait)


Change = Callable[[Cluster], object]


@pytest.mark.parametrize(("operation", "node"), CHANGES)
@at_every_change()
async def test_interrupted_change_is_completed(interruption: Interruption, operation: NodeOperation, node: str) -> None:
    cluster = Cluster()
    if not await interruption.run(cluster.change(operation, node)):
        await cluster.change(operation, node)
    voters = {ADD: ("n1", "n2", "n3", "n4"), REMOVE: ("n1", "n2"), REINIT: ("n1", "n2", "n3")}[operation]
    assert (cluster.state.voters, cluster.client.nodes, cluster.state.node_change) == (voters, voters, None)


@pytest.mark.parametrize(
    ("operation", "node", "change", "duration_s", "facts"),
    [
        (ADD, "n4", lambda c: None, 0.5, ("from n1 and is in the quorum", "n1, n2, n3, n4")),
        (ADD, "n4", lambda c: setattr(c, "joins_quorum", False), 5.5, ("not in the quorum",)),
        (ADD, "n4", lambda c: c.add_host("n4", is_witness=True), 0.5, ("n4 is a witness",)),
        (ADD, "n4", Cluster.make_standby_region, 0.5, ("from the relay n1",)),
        (ADD, "n1", lambda c: None, 0, ("n1 is the primary",)),
        (ADD, "n1", Cluster.make_standby_region, 0, ("n1 is the relay",)),
        (REMOVE, "n3", lambda c: None, 0.5, ("data is kept", "are n1, n2")),
        (REMOVE, "n4", lambda c: c.record("membership.changed", operation="remove", node="n4"), 0, ("no longer",)),
        (REINIT, "n3", lambda c: None, 0.5, ("is in the quorum",)),
        (REINIT, "n3", lambda c: c.nodes["n3"].routes.update({"POST /membership": disconnect}), 0.5, ()),
        (REINIT, "n3", lambda c: c.nodes["n3"].routes.update({"POST /membership": refuse(RETRY_MESSAGE)}), 0.5, ()),
    ],
)
@simulated
async def test_result_describes_the_node(
    operation: NodeOperation, node: str, change: Change, duration_s: float, facts: tuple[str, ...]
) -> None:
    cluster = Cluster()
    change(cluster)
    assert await plan_node_change(cluster.client, operation, node) == [f"{operation} {node}", "a step"]
    assert not cluster.requests
    with lasting(duration_s):
        result = await cluster.change(operation, node)
    assert all(fact in result for fact in facts)


def lack_extension(cluster: Cluster) -> None:
    cluster.nodes["n4"].routes["POST /inventory/check"] = lambda *_: {"missing_extensions": ["postgis"], "problems": []}


@pytest.mark.parametrize(
    ("operation", "node", "change", "duration_s", "fact"),
    [
        (REMOVE, "n44", lambda c: c.record("membership.changed", operation="remove", node="n4"), 0, "n1, n2, n3"),
        (REMOVE, "n4", lambda c: c.record("membership.changed", operation="add", node="n4"), 0, "not a member"),
        (REMOVE, "n4", lambda c: c.record("other", operation="remove", node="n4"), 0, "not a member"),
        (REINIT, "n4", lambda c: c.record("membership.changed", operation="reinit", node="n4"), 0, "not a member"),
        (REMOVE, "n4", lambda c: c.change_state(node_change=NodeChange(ADD, "n5")), 0, "not a member"),
        (REMOVE, "n3", Cluster.lose_state, 0, "no cluster state"),
        (ADD, "n5", lambda c: None, 0, "named n5"),
        (ADD, "n4", lambda c: c.dcs.store(c.keys.node("n4"), None), 0, "named n4"),
        (ADD, "n4", lack_extension, 0, "postgis"),
        (
            REINIT,
            "n3",
            lambda c: c.nodes["n3"].routes.update({"POST /membership": NO_SPACE}),
            0,
            "no space",
        ),
        (ADD, "n4", lambda c: c.make_standby_region(is_fenced=True), 0, "region rejoin"),
        (ADD, "n4", Cluster.begin_failover, 15, "no primary"),
        (ADD, "n4", Cluster.lose_state, 15, "no primary"),
        (ADD, "n4", lambda c: c.routes.update({"POST /membership": disconnect}), 15, "primary n1"),
        (
            ADD,
            "n4",
            lambda c: c.routes.update({"POST /membership": TRY_AGAIN}),
            15,
            RETRY_MESSAGE,
        ),
        (ADD, "n4", lambda c: c.routes.update({"POST /membership": refuse("starting", 503)}), 15, "starting"),
    ],
)
@simulated
async def test_refusal_is_the_same_in_a_dry_run(
    operation: NodeOperation, node: str, change: Change, duration_s: int, fact: str
) -> None:
    cluster = Cluster()
    change(cluster)
    for command in (plan_node_change(cluster.client, operation, node), cluster.change(operation, node)):
        with lasting(duration_s), refused(fact):
            await command
    assert not cluster.requests


@simulated
async def test_pending_addition_can_be_removed_but_an_unknown_name_is_invalid_input() -> None:
    cluster = Cluster()
    with refused(error=NotAMemberError):
        await cluster.change(REMOVE, "n4")
    with lasting(0, 0):
        assert await cluster.change(ADD, "n4", wait=False) == "accepted: add n4"
    await plan_node_change(cluster.client, REMOVE, "n4")


@simulated
async def test_local_cluster_starts_the_agent_of_a_new_node(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    monkeypatch.setattr(cluster.client, "can_start_node", lambda name: True)
    monkeypatch.setattr(cluster.client, "start_node", lambda name: cluster.later(3, cluster.add_host, name))
    assert len(await plan_node_change(cluster.client, ADD, "n4")) == 2
    assert "create n5" in (await plan_node_change(cluster.client, ADD, "n5"))[1]
    with lasting(3.5):
        await cluster.change(ADD, "n5")
    cluster.routes["POST /membership"] = refuse("the cluster is paused")
    with lasting(0), refused("paused"):
        await plan_node_change(cluster.client, ADD, "n6")


@pytest.mark.parametrize(
    ("operation", "node", "change", "expected"),
    [
        (ADD, "n4", lambda c: None, "primary to change the voters"),
        (REMOVE, "n3", lambda c: None, "can do without n3"),
        (REMOVE, "n3", lambda c: c.set_num_sync(0), "primary to change the voters"),
        (
            REINIT,
            "n3",
            lambda c: c.change_state(committed=replace(c.state.committed, quorum=NO_QUORUM)),
            "n3: streaming",
        ),
        (REMOVE, "n3", lambda c: c.set_policy(paused=True), "holdfast resume"),
        (REMOVE, "n3", lambda c: c.dcs.set_fault(DcsFault.REFUSED), "the DCS"),
        (REMOVE, "n3", Cluster.begin_failover, "for a primary"),
        (REMOVE, "n3", lambda c: c.make_standby_region(is_fenced=True), "is fenced"),
    ],
)
@simulated
async def test_reason_for_a_wait_is_shown_once(
    operation: NodeOperation, node: str, change: Change, expected: str
) -> None:
    cluster = Cluster()
    cluster.later(
        0.01, both(lambda: cluster.later(0.4, setattr, cluster, "state", cluster.state), lambda: change(cluster))
    )
    cluster.later(0.4, cluster.dcs.set_fault, DcsFault.NONE)
    await cluster.change(operation, node)
    assert expected in cluster.lines[1]
    assert cluster.lines.count(cluster.lines[1]) == 1 or operation is REINIT


@pytest.mark.parametrize(("operation", "node"), CHANGES)
@pytest.mark.parametrize("has_clone_failed", [False, True])
@simulated
async def test_cancelled_change_is_an_error(operation: NodeOperation, node: str, has_clone_failed: bool) -> None:
    def cancel() -> None:
        cluster.record("action.failed", node, action="Clone", error="no space" if has_clone_failed else "")
        if not has_clone_failed:
            cluster.record("membership.requested")
        cluster.record("action.failed", "n2", action="Clone", error="")
        cluster.record("action.failed", node, action="Start", error="")
        cluster.change_state(node_change=NodeChange(ADD, "n9"))

    cluster = Cluster()
    cluster.later(0.2, cancel)
    with refused("no space" if has_clone_failed and operation is REINIT else f"{operation} {node} was cancelled"):
        await cluster.change(operation, node)


def fail_repair(attempts: int, **fields: Any) -> dict[str, Any]:
    return STOPPED | {"findings": (Finding("repair_failing", Severity.ALARM, "", f"Attempts: {attempts}."),)} | fields


@pytest.mark.parametrize(
    ("first", "later", "duration_s", "fact"),
    [
        (STOPPED, STOPPED | {"alarm": "foreign data"}, 3, "foreign data"),
        (STOPPED, fail_repair(1), 3, "Attempts: 1"),
        (fail_repair(5), fail_repair(6), 3, "Attempts: 6"),
        (fail_repair(5), fail_repair(5), 60, "Attempts: 5"),
        (STOPPED, fail_repair(1, status=ServerStatus.STANDBY), 60, "Attempts: 1"),
        (STOPPED, fail_repair(1, streaming=True), 3, None),
        (STOPPED, fail_repair(1, progress="cloning"), 70, None),
    ],
)
@simulated
async def test_failure_ends_the_wait_unless_it_precedes_the_command(
    first: Body, later: Body, duration_s: int, fact: str | None
) -> None:
    cluster = Cluster()
    node = cluster.nodes["n3"]
    node.report = first
    cluster.later(3, setattr, node, "report", later)
    cluster.later(70, setattr, node, "report", {})
    with lasting(duration_s), refused(fact) if fact else nullcontext():
        await cluster.change(ADD, "n3")


@simulated
async def test_reinit_ignores_the_alarm_about_the_files_that_it_replaces_and_outlasts_the_agent() -> None:
    cluster = Cluster()
    cluster.set_num_sync(0)
    cluster.change_s = 3
    node = cluster.nodes["n3"]
    node.report = fail_repair(5)
    cluster.later(1, setattr, node, "report", fail_repair(6))
    cluster.later(2, setattr, node, "is_agent_up", False)
    cluster.later(4, cluster.add_host, "n3")
    cluster.later(4, lambda: setattr(cluster.nodes["n3"], "incarnation", "00000002"))
    with lasting(4):
        await cluster.change(REINIT, "n3")
    assert cluster.has_shown("agent of n3")


@pytest.mark.parametrize(
    ("policy", "duration_s"),
    [({}, 10), ({"synchronous_node_count": 2}, 5), ({"nodes": {"n3": {"promotable": False}}}, 5)],
)
@simulated
async def test_first_standby_is_awaited_until_commits_are_synchronous(policy: Body, duration_s: int) -> None:
    cluster = Cluster()
    cluster.set_policy(**policy)
    cluster.later(10, setattr, cluster, "state", cluster.state)
    cluster.change_state(may_serve_alone=True, committed=replace(cluster.state.committed, quorum=NO_QUORUM))
    with lasting(duration_s):
        await cluster.change(ADD, "n3")
