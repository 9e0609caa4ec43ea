"""Run-time policy settings on real processes, changed through the requests that the commands send."""

import asyncio
import contextlib

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.cluster.switchover import switch_over
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, NodeRecord
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.event import Event
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.interface import WatchResync
from holdfast.features.incident.analysis import build_incidents
from holdfast.ha.candidate_selection import ChoiceReason
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
    watch,
)
from tests.support.e2e.scenarios import (
    NEWEST,
    frozen,
    is_alive,
    make_asynchronous,
    policy_cluster,
    postmaster,
    process_of,
    wait_for_report,
    wait_for_state,
    wait_until_dead,
)
from tests.support.installations import version_id

__all__ = ["policy_cluster"]

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


@pytest.mark.extended
async def test_async_primary_with_frozen_agent_is_killed_before_promotion(policy_cluster: LocalCluster) -> None:
    """No quorum fences an asynchronous primary, so the lease watchdog must."""
    before = await make_asynchronous(policy_cluster)
    leader = before.committed.leader.node
    server = postmaster(policy_cluster, leader)
    alive_at_promotion: list[bool] = []

    def serves_again(state: ClusterState) -> bool:
        if state.epoch > before.epoch and state.phase in (EpochPhase.PROMOTING, EpochPhase.SERVING):
            alive_at_promotion.append(is_alive(server))
        return state.epoch > before.epoch and state.phase is EpochPhase.SERVING

    async with frozen(process_of(policy_cluster, leader)):
        after = await wait_for_state(policy_cluster, serves_again)
        assert not any(alive_at_promotion)
        assert after.committed.leader.node != leader
        async with await connect(policy_cluster.write_dsn) as connection:
            await connection.execute("CREATE TABLE IF NOT EXISTS after_the_lease (id int)")

    def chosen(events: tuple[Event, ...]) -> list[Event]:
        return [e for e in events if e.kind == "candidate.chosen" and e.epoch == after.epoch]

    reasons = [e.detail["reason"] for e in chosen(await wait_for_events(policy_cluster, chosen))]
    assert reasons == [ChoiceReason.WITHIN_LAG.value]
    await wait_until_healthy(policy_cluster)


@pytest.mark.extended
async def test_async_primary_survives_dcs_outage_with_lease_grants(policy_cluster: LocalCluster) -> None:
    before = await make_asynchronous(policy_cluster)
    server = postmaster(policy_cluster, before.committed.leader.node)
    lease_s = Timeouts().leader_lease_ms / 1000
    async with await connect(policy_cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS without_dcs (id int)")
        async with frozen(process_of(policy_cluster, "etcd")):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(3 * lease_s):
                    await wait_until_dead(server)
            await connection.execute("INSERT INTO without_dcs VALUES (1)")
    assert is_alive(server)
    await wait_until_healthy(policy_cluster)
    assert (await read_cluster_state(policy_cluster)).epoch == before.epoch


@pytest.mark.extended
async def test_degrading_cluster_writes_without_standbys_and_restores_quorum(
    policy_cluster: LocalCluster,
) -> None:
    await send_request(policy_cluster, "/policy", {"durability": "degrading"})
    leader = await current_leader(policy_cluster)
    standbys = [n for n in policy_cluster.nodes if n != leader]
    async with await connect(policy_cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS degraded (id int)")
        everything = [p for n in standbys for p in (process_of(policy_cluster, n), postmaster(policy_cluster, n))]
        walreceivers = [c for n in standbys for c in postmaster(policy_cluster, n).children()]
        async with frozen(*everything, *walreceivers), asyncio.timeout(TIMEOUT_S):
            await connection.execute("INSERT INTO degraded VALUES (1)")
            alone = await read_cluster_state(policy_cluster)
            assert alone.committed.quorum.num_sync == 0
            assert {m.node for m in alone.committed.quorum.members} == set(standbys)
            assert "asynchronous until a standby returns" in await send_request(
                policy_cluster, "/policy", {"durability": "strict"}
            )
    restored = await wait_for_state(policy_cluster, lambda r: r.committed.quorum.num_sync == 1)
    assert restored.committed.leader.node == leader
    await wait_until_healthy(policy_cluster)


async def test_failover_waits_for_approval_if_policy_requires_it(policy_cluster: LocalCluster) -> None:
    await send_request(policy_cluster, "/policy", {"promotion": "approved"})
    leader = await current_leader(policy_cluster)
    before = await read_cluster_state(policy_cluster)
    voter = other_node(policy_cluster, leader)
    with pytest.raises(HoldfastError, match="no failover is waiting for approval"):
        await send_request(policy_cluster, "/approve", {})
    async with frozen(process_of(policy_cluster, leader)):
        await policy_cluster.kill_postgres(leader)
        report = await wait_for_report(policy_cluster, voter, lambda r: r.wait_reason is not None)
        assert report.wait_reason is not None
        assert "waits for `holdfast failover approve`" in report.wait_reason
        assert (await read_cluster_state(policy_cluster)).epoch == before.epoch
        assert "is approved" in await send_request(
            policy_cluster,
            "/approve",
            {},
        )
        after = await wait_for_state(policy_cluster, lambda r: r.phase is EpochPhase.SERVING and r.epoch > before.epoch)
        assert after.committed.leader.node != leader
        assert await wait_for_events(policy_cluster, waited_for_approval)
    await wait_until_healthy(policy_cluster)


def waited_for_approval(events: tuple[Event, ...]) -> bool:
    """Return True if the last incident has an approval phase. Events reach the DCS after the failover itself."""
    phases = [phase for incident in build_incidents(events)[-1:] for phase in incident.phases]
    return any(phase.name == "approve" and phase.ms > 0 for phase in phases)


async def assert_clients_unaffected_by_pause(cluster: LocalCluster) -> None:
    async with contextlib.aclosing(watch(cluster, DcsKeys(cluster.name).nodes)) as records:
        change = await anext(records)
        assert isinstance(change, WatchResync)
        node_records = [NodeRecord.from_json(entry.value) for entry in change.snapshot.entries]
    assert {r.epoch for r in node_records} == {(await read_cluster_state(cluster)).epoch}
    async with await connect(cluster.read_dsn) as connection:
        cursor = await connection.execute("SELECT pg_is_in_recovery()")
        assert await cursor.fetchone() == (True,)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("SELECT 1")


@pytest.mark.extended
async def test_paused_cluster_neither_restarts_servers_nor_fails_over(policy_cluster: LocalCluster) -> None:
    leader = await current_leader(policy_cluster)
    standby = other_node(policy_cluster, leader)
    await send_request(policy_cluster, "/policy", {"paused": True})
    for node in policy_cluster.nodes:
        await wait_for_report(policy_cluster, node, lambda r: r.goal_state == "paused")
    await assert_clients_unaffected_by_pause(policy_cluster)
    before = await read_cluster_state(policy_cluster)
    await policy_cluster.kill_postgres(standby)
    await policy_cluster.kill_postgres(leader)
    await asyncio.sleep(1.5 * Timeouts().leader_restart_grace_ms / 1000)  # long enough for an agent to have acted
    for node in (leader, standby):
        report = await wait_for_report(policy_cluster, node, lambda r: r.status is ServerStatus.STOPPED)
        assert report.rule == "pause.observe"
    after = await read_cluster_state(policy_cluster)
    assert (after.epoch, after.phase) == (before.epoch, EpochPhase.SERVING)
    await send_request(policy_cluster, "/policy", {"paused": False})
    await wait_until_healthy(policy_cluster)
    async with await connect(policy_cluster.write_dsn) as connection:
        await connection.execute("SELECT 1")


async def test_non_promotable_node_leaves_quorum_and_is_refused_as_target(policy_cluster: LocalCluster) -> None:
    leader = await current_leader(policy_cluster)
    reporting, able = (n for n in policy_cluster.nodes if n != leader)
    await send_request(
        policy_cluster, "/policy", {"durability": "degrading", "nodes": {reporting: {"promotable": False}}}
    )
    await wait_for_state(policy_cluster, lambda r: {m.node for m in r.committed.quorum.members} == {able})
    with pytest.raises(HoldfastError, match="is not promotable"):
        await switch_over(policy_cluster, reporting)


async def test_invalid_policy_is_rejected_and_changes_nothing(policy_cluster: LocalCluster) -> None:
    before = await policy_cluster.read_policy()
    for changes, message in (
        ({"durability": "never"}, "policy durability: should be"),
        ({"synchronous_node_count": 2}, "would block all writes if one node failed"),
        ({"nodes": {"n9": {"priority": 1}}}, "there is no such node"),
        ({"nodes": {"n3": {"promotable": False}}}, "neither could be promoted without the other"),
    ):
        with pytest.raises(HoldfastError, match=message):
            await send_request(policy_cluster, "/policy", changes)
    assert await policy_cluster.read_policy() == before


@pytest.mark.extended
async def test_async_commit_survives_failover_after_return_to_strict(policy_cluster: LocalCluster) -> None:
    await make_asynchronous(policy_cluster)
    async with await connect(policy_cluster.write_dsn) as connection:
        await connection.execute("DROP TABLE IF EXISTS way_back")
        await connection.execute("CREATE TABLE way_back AS SELECT generate_series(1, 1000) AS id")
    await send_request(policy_cluster, "/policy", {"durability": "strict"})
    strict = await wait_for_state(policy_cluster, lambda r: r.committed.quorum.num_sync == 1)
    leader = strict.committed.leader.node
    async with frozen(process_of(policy_cluster, leader)):
        await policy_cluster.kill_postgres(leader)
        await wait_for_state(policy_cluster, lambda r: r.phase is EpochPhase.SERVING and r.epoch > strict.epoch)
        async with asyncio.timeout(TIMEOUT_S), await connect(policy_cluster.write_dsn) as connection:
            cursor: psycopg.AsyncCursor[tuple[object, ...]] = await connection.execute("SELECT count(*) FROM way_back")
            assert await cursor.fetchone() == (1000,)
    await wait_until_healthy(policy_cluster)
