"""Planned restarts of modelled nodes. The model fails if two servers are stopped together."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.api.procedure.runner import list_procedures
from holdfast.cluster.restart import abort_rolling_restart, restart_agents, restart_node, restart_rolling
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import NO_QUORUM
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import ReplicaReport
from holdfast.ha.repair_backoff import REPAIR_FAILING
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
from tests.support.ha.builders import at
from tests.support.procedures.cluster import (
    END_LSN,
    STALL_S,
    Body,
    ModelCluster,
    ModelNode,
    Reply,
    both,
    disconnect,
    refuse,
)
from tests.support.procedures.interruption import Interruption, at_every_change, lasting, refused, simulated

Change = Callable[[ModelCluster], object]
PENDING = {"pending_restart": ("max_connections",)}
ALL = ["n2 standby", "n3 standby", "n1 switchover"]
IN_PLACE = ["n2 standby", "n3 standby", "n1 in place"]


async def roll(cluster: ModelCluster, **options: Any) -> list[str]:
    return [f"{step.node} {step.method}" for step in await restart_rolling(cluster.client, cluster.show, **options)]


def count_restarts(cluster: ModelCluster) -> list[int]:
    return [node.starts - 1 for node in cluster.nodes.values()]


def set_pending(cluster: ModelCluster, *names: str, **fields: Any) -> None:
    for name in names:
        cluster.nodes[name].config = PENDING | fields


async def stop_at_n3(cluster: ModelCluster, **options: Any) -> None:
    cluster.nodes["n3"].routes["POST /restart"] = lambda node, body: Reply("busy", 409 if "role" in body else 200)
    with refused("n3", "busy"):
        await roll(cluster, **options)
    cluster.nodes["n3"].routes.clear()


@at_every_change(stride=4)
async def test_interrupted_rolling_restart_restarts_each_server_once(interruption: Interruption) -> None:
    cluster = ModelCluster()
    if not await interruption.run(roll(cluster)) and (cluster.has_procedure() or not cluster.requests):
        await roll(cluster)
    assert count_restarts(cluster) == [1, 1, 1]
    assert not cluster.has_procedure()


@pytest.mark.parametrize(
    ("change", "only_pending", "expected"),
    [
        (lambda c: None, False, ALL),
        (lambda c: None, True, []),
        (lambda c: set_pending(c, "n3"), True, ["n3 standby"]),
        (lambda c: set_pending(c, "n1", "n2", "n3", pending_decreases=("x",)), True, ["n1 in place", *ALL[:2]]),
        (lambda c: c.set_policy(nodes={"n3": {"promotable": False}}), False, ALL),
        (lambda c: c.set_policy(nodes={n: {"promotable": False} for n in ("n2", "n3")}), False, IN_PLACE),
        (lambda c: c.nodes["n1"].routes.update({"GET /inventory/unlogged": lambda *_: ["app.t"]}), False, IN_PLACE),
        (lambda c: c.nodes["n2"].routes.update({"GET /inventory/unlogged": lambda *_: ["app.t"]}), False, ALL),
        (ModelCluster.make_standby_region, False, ["n2 standby", "n3 standby", "n1 standby"]),
    ],
)
@simulated
async def test_rolling_restart_follows_its_dry_run(change: Change, only_pending: bool, expected: list[str]) -> None:
    cluster = ModelCluster()
    change(cluster)
    cluster.nodes["n3"].sessions = ("session 7",)
    assert await roll(cluster, only_pending=only_pending, dry_run=True) == expected
    assert cluster.has_shown("n3: session 7") is bool(expected)
    assert not cluster.requests
    assert await roll(cluster, only_pending=only_pending) == expected
    assert [f"{e['node']} {e['method']}" for e in await cluster.list_events("restart.requested")] == expected
    assert [node for node, _, _ in cluster.requests] == [step[:2] for step in expected]
    assert cluster.has_shown("terminating session 7") is bool(expected)
    assert all(node.is_running for node in cluster.nodes.values())
    assert not cluster.has_procedure()


@pytest.mark.parametrize(
    ("change", "facts"),
    [
        (lambda c: setattr(c.nodes["n3"], "is_agent_up", False), ("agent of n3",)),
        (lambda c: c.nodes["n3"].config.update(error="invalid", is_applied=False), ("n3", "holdfast config show")),
        (lambda c: c.nodes["n3"].config.update(error="invalid", config=ClusterConfig()), ("n3", "config show")),
        (lambda c: c.nodes["n1"].routes.update({"POST /restart": refuse("would not start")}), ("n1", "not start")),
        (lambda c: c.nodes["n3"].routes.update({"POST /restart": disconnect}), ("restart n3", "reset")),
        (lambda c: c.set_num_sync(2), ("n2", "another standby", "--force")),
        (lambda c: c.make_standby_region(is_fenced=True), ("region rejoin",)),
    ],
)
@simulated
async def test_refused_rolling_restart_changes_nothing(change: Change, facts: tuple[str, ...]) -> None:
    cluster = ModelCluster()
    cluster.set_config({"work_mem": "1MB"})
    change(cluster)
    with refused(*facts):
        await roll(cluster)
    assert not cluster.requests
    assert not cluster.has_procedure()


@simulated
async def test_only_standby_is_restarted_only_by_force() -> None:
    cluster = ModelCluster(size=2)
    with refused("n2", "third node"):
        await restart_node(cluster.client, "n2", cluster.show, dry_run=True)
    await restart_node(cluster.client, "n1", cluster.show)
    assert await roll(cluster, force=True) == ["n2 standby", "n1 switchover"]
    assert count_restarts(cluster) == [2, 1]


@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (lambda c: c.promote("n3"), "primary has changed"),
        (lambda c: c.nodes["n2"].report.update(streaming=False), "--force"),
        (ModelCluster.begin_failover, "no primary"),
    ],
)
@simulated
async def test_each_step_checks_the_cluster_again(change: Change, fact: str) -> None:
    cluster = ModelCluster()
    cluster.on_line("step 2", lambda: change(cluster))
    with refused(fact):
        await roll(cluster)
    assert count_restarts(cluster) == [0, 1, 0]


@simulated
async def test_restart_of_pending_nodes_does_not_complete_that_of_all_nodes() -> None:
    cluster = ModelCluster()
    set_pending(cluster, "n3")
    await stop_at_n3(cluster, only_pending=True)
    assert [s.resume_command for s in await list_procedures(cluster.client)] == ["holdfast restart --rolling --pending"]
    await stop_at_n3(cluster)
    assert await roll(cluster, only_pending=True) == ["n3 standby"]
    assert [s.resume_command for s in await list_procedures(cluster.client)] == ["holdfast restart --rolling"]
    assert await roll(cluster) == ["n1 switchover"]
    assert not cluster.has_shown("still pending")


@simulated
async def test_restart_after_an_abort_includes_all_nodes() -> None:
    cluster = ModelCluster()
    await stop_at_n3(cluster)
    await abort_rolling_restart(cluster.client, cluster.show, dry_run=True)
    await abort_rolling_restart(cluster.client, cluster.show)
    with refused("nothing to abort"):
        await abort_rolling_restart(cluster.client, cluster.show)
    assert await roll(cluster) == ALL


@simulated
async def test_parameter_that_stays_pending_is_reported() -> None:
    cluster = ModelCluster()
    with refused("n2", "max_connections"):
        await restart_rolling(cluster.client, lambda line: set_pending(cluster, "n2") if "n1 runs" in line else None)


def set_sender(cluster: ModelCluster, state: str, flush_lsn: int | None) -> None:
    senders = [ReplicaReport(cluster.nodes[name].member, "streaming", Lsn(END_LSN)) for name in ("n3", "n2")]
    senders[1] = replace(senders[1], state=state, flush_lsn=None if flush_lsn is None else Lsn(flush_lsn))
    cluster.nodes["n1"].report["replicas"] = tuple(senders)


@pytest.mark.parametrize(
    ("change", "serves"),
    [
        (lambda c: set_sender(c, "streaming", END_LSN - CATCH_UP_BYTES), True),
        (lambda c: set_sender(c, "streaming", END_LSN - CATCH_UP_BYTES - 1), False),
        (lambda c: set_sender(c, "streaming", None), False),
        (lambda c: set_sender(c, "catchup", END_LSN), False),
        (lambda c: c.nodes["n1"].report.update(position=None), False),
        (lambda c: c.nodes["n2"].report.update(streaming=False), False),
        (lambda c: c.nodes["n2"].report.update(replay_lsn=Lsn(END_LSN - 1)), False),
        (lambda c: c.nodes["n2"].report.update(replay_lsn=None), False),
        (lambda c: c.nodes["n2"].config.update(started_at="1"), False),
        (lambda c: setattr(c.nodes["n2"], "is_agent_up", False), False),
        (lambda c: c.change_state(committed=replace(c.state.committed, quorum=NO_QUORUM)), False),
        (ModelCluster.begin_failover, False),
        (ModelCluster.make_standby_region, True),
        (
            both(lambda c: c.make_standby_region(), lambda c: c.nodes["n2"].report.update(replay_lsn=Lsn(END_LSN - 1))),
            False,
        ),
        (
            both(
                lambda c: c.make_standby_region(),
                lambda c: c.nodes["n2"].routes.update({"GET /replica": refuse("", 503)}),
            ),
            False,
        ),
    ],
)
@simulated
async def test_standby_serves_once_it_has_caught_up_and_is_in_the_quorum(change: Change, serves: bool) -> None:
    cluster = ModelCluster()
    cluster.later(0.01, change, cluster)
    if serves:
        with lasting(0):
            await restart_node(cluster.client, "n2", cluster.show)
        return
    with lasting(STALL_S, 4), refused("n2", "no further node"):
        await restart_node(cluster.client, "n2", cluster.show)


@pytest.mark.parametrize("is_standby_region", [False, True])
@simulated
async def test_slow_standby_is_awaited_until_it_has_the_wal_from_before_its_start(is_standby_region: bool) -> None:
    cluster = ModelCluster()
    if is_standby_region:
        cluster.make_standby_region()
    cluster.nodes["n2"].report["replay_lsn"] = Lsn(0)
    for second in range(1, 2 * STALL_S + 1):
        own = {"replay_lsn": Lsn(END_LSN - 2 * STALL_S + second)}
        cluster.later(second, cluster.nodes["n2"].report.update, own)
        upstream = {"position": at(1, END_LSN + second), "replay_lsn": Lsn(END_LSN + second)}
        cluster.later(second, cluster.nodes["n1"].report.update, upstream)
    with lasting(2 * STALL_S):
        await restart_node(cluster.client, "n2", cluster.show)


@simulated
async def test_restart_of_the_primary_waits_for_the_standbys() -> None:
    cluster = ModelCluster()
    cluster.set_policy(nodes={name: {"promotable": False} for name in ("n2", "n3")})

    def delay_n3(line: str) -> None:
        if line.startswith("step 3"):
            cluster.nodes["n3"].report["streaming"] = False
            cluster.later(3, cluster.nodes["n3"].report.clear)

    with lasting(3):
        await restart_rolling(cluster.client, delay_n3)


@simulated
async def test_only_a_new_failure_to_start_ends_the_wait() -> None:
    cluster = ModelCluster()
    node = cluster.nodes["n2"]
    node.routes["POST /restart"] = lambda node, body: Reply()
    old, new = (Finding(REPAIR_FAILING, Severity.ALARM, "", f"Attempts: {count}.") for count in (1, 2))
    node.report["findings"] = (old,)
    cluster.later(1, node.report.update, {"findings": (old, Finding("disk_low", Severity.WARNING, "", "other"))})
    cluster.later(3, node.report.update, {"findings": (new,)})
    with lasting(3), refused("n2", "Attempts: 2"):
        await restart_node(cluster.client, "n2", cluster.show)


@simulated
async def test_restart_of_one_node_passes_the_drain_options_and_has_a_dry_run() -> None:
    cluster = ModelCluster()
    cluster.nodes["n1"].sessions = ("session 7",)
    drain = DrainOptions(terminate_sessions=True)
    with refused("n4", "n1, n2, n3", error=ConfigurationError):
        await restart_node(cluster.client, "n4", cluster.show)
    planned = await restart_node(cluster.client, "n1", cluster.show, dry_run=True)
    assert cluster.lines == ["n1: session 7"]
    assert await restart_node(cluster.client, "n1", cluster.show, drain=drain) == planned
    assert [step.method for step in planned] == ["in place"]
    assert cluster.requests == [("n1", "/restart", {"role": "primary"} | drain.to_body())]


@pytest.mark.parametrize(("is_dry_run", "limit_s"), [(True, STALL_S), (False, STALL_S + 120)])
@simulated
async def test_only_the_restart_itself_has_the_time_for_a_drain(is_dry_run: bool, limit_s: int) -> None:
    async def hang(node: ModelNode, body: Body) -> Reply:
        await asyncio.sleep(1000 * (body.get("dry_run", False) is is_dry_run))
        return Reply()

    cluster = ModelCluster()
    cluster.routes["POST /restart"] = hang
    with lasting(limit_s), refused("n2", "timed out"):
        await restart_node(cluster.client, "n2", cluster.show)


def create_restartable_agents(restart_s: float = 1) -> ModelCluster:
    cluster = ModelCluster(size=2, witnesses=1)
    restarting: list[str] = []

    def restart(node: ModelNode, body: Body) -> Reply:
        if node.name in restarting:
            return Reply("it is restarting", 409)
        if not body["dry_run"]:
            assert not restarting, "two agents restart together"
            restarting.append(node.name)
            cluster.later(restart_s, restarting.clear)
        return Reply()

    cluster.routes["POST /restart-agent"] = restart
    return cluster


@pytest.mark.parametrize(("node", "expected"), [(None, ["n3", "n2", "n1"]), ("n3", ["n3"])])
@simulated
async def test_agents_restart_in_turn_and_that_of_the_primary_last(node: str | None, expected: list[str]) -> None:
    cluster = create_restartable_agents()
    planned = await restart_agents(cluster.client, cluster.show, node=node, dry_run=True)
    assert await restart_agents(cluster.client, cluster.show, node=node) == planned
    assert [step.node for step in planned] == [name for name, _, _ in cluster.requests] == expected
    assert cluster.has_shown(f"1 of {len(expected)}", "n3")


@simulated
async def test_restart_of_agents_stops_at_the_first_problem() -> None:
    cluster = create_restartable_agents(restart_s=3 * STALL_S)
    with refused("n4", error=ConfigurationError):
        await restart_agents(cluster.client, cluster.show, node="n4")
    cluster.nodes["n1"].routes["POST /restart-agent"] = refuse("invalid settings")
    with refused("n1", "invalid settings"):
        await restart_agents(cluster.client, cluster.show)
    cluster.nodes["n1"].routes.clear()
    with refused("agent of n3"):
        await restart_agents(cluster.client, cluster.show)
    assert [name for name, _, _ in cluster.requests] == ["n3"]
