"""The lease of a primary that acknowledges alone, and the guard that ends the server with it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.config.timeouts import Timeouts
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.server_view import ServerStatus
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.processes import find_postmaster
from holdfast.sandbox.supervisor import wait_for_exit
from tests.e2e.test_dcs_rebuild import recovered, wait_until_alarmed
from tests.e2e.test_policy import (
    NEWEST,
    asynchronous,
    ended,
    frozen,
    is_alive,
    ordered,
    postmaster,
    process_of,
    until_reported,
)
from tests.e2e.test_processes import kill_process, reconfigured, status_at
from tests.support.e2e.fixtures import another, children_named, connect, the_register, until_whole
from tests.support.installations import version_id

__all__ = ["ordered"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
LEASE_MS = 12_000


@pytest.fixture
async def long_lease(cluster: LocalCluster) -> AsyncIterator[None]:
    async with reconfigured(cluster, f"[timeouts]\nleader_lease_ms = {LEASE_MS}"):
        await until_whole(cluster)
        yield


@pytest.fixture
def patient(long_lease: None, ordered: LocalCluster) -> LocalCluster:
    """Its agents have a lease so long that one is started anew before it ends, also on a busy machine."""
    return ordered


async def test_a_killed_agent_finds_the_lease_of_its_former_life(patient: LocalCluster) -> None:
    """So does one that is replaced in a pause. Only a server that outlives the former's lease shows it."""
    before = await asynchronous(patient)
    leader = before.committed.leader.node
    server = postmaster(patient, leader)
    async with await connect(patient.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS local_commits (id int)")
        await kill_process(patient, leader)
        await connection.execute("INSERT INTO local_commits VALUES (1)")
    assert await outlives_a_lease(patient, leader)
    await send_request(patient, "/policy", {"paused": True})
    await until_reported(patient, leader, lambda r: r.rule == "pause.observe")
    process_of(patient, leader).terminate()
    assert await outlives_a_lease(patient, leader)
    await until_whole(patient)
    after = await the_register(patient)
    assert (after.epoch, after.committed.leader) == (before.epoch, before.committed.leader)
    assert postmaster(patient, leader) == server


async def outlives_a_lease(cluster: LocalCluster, node: str) -> bool:
    server = find_postmaster(cluster.layout.data_dir(node))
    return server is not None and not await wait_for_exit(server, LEASE_MS / 1000)


async def test_an_agent_started_anew_without_the_store_leaves_the_guard_of_its_former_life(
    patient: LocalCluster,
) -> None:
    """It cannot know who leads now: the server must end when the lease of the former agent does."""
    before = await asynchronous(patient)
    leader = before.committed.leader.node
    server = postmaster(patient, leader)
    began = time.monotonic()
    async with frozen(process_of(patient, "etcd")):
        await kill_process(patient, leader)
        await status_at(patient, leader, "/health")
        assert is_alive(server)
        await ended(server)
        assert LEASE_MS / 2000 < time.monotonic() - began < LEASE_MS / 1000
    await until_whole(patient)
    async with await psycopg.AsyncConnection.connect(patient.write_dsn, autocommit=True) as connection:
        await connection.execute("CREATE TABLE after_the_guard (id int)")


async def test_without_a_register_local_commits_go_on_by_the_word_of_all_others(ordered: LocalCluster) -> None:
    """One that says nothing may have a register, and take over by it."""
    leader = (await asynchronous(ordered)).committed.leader.node
    server = postmaster(ordered, leader)
    await until_reported(ordered, leader, lambda r: r.synchronous_standby_names == "")
    async with await connect(ordered.write_dsn) as connection:
        await ordered.dcs().delete(DcsKeys(ordered.name).cluster_state)
        await wait_until_alarmed(ordered)
        await asyncio.sleep(1.5 * Timeouts().leader_lease_ms / 1000)  # nothing is to happen for longer than a lease
        await connection.execute("CREATE TABLE by_their_word AS SELECT 1 AS id")
    async with frozen(process_of(ordered, another(ordered, leader))):
        await ended(server)
    await until_reported(ordered, leader, lambda r: r.status is ServerStatus.STOPPED and r.position is not None)
    await recovered(ordered, "--yes")
    await until_whole(ordered)
    async with await connect(ordered.write_dsn) as connection:
        assert await (await connection.execute("TABLE by_their_word")).fetchall() == [(1,)]


async def test_the_guard_stays_with_a_server_that_does_not_answer(ordered: LocalCluster) -> None:
    """It could acknowledge alone as soon as it goes on; and its agent may be the next to stand still.

    The other agents stand still from the beginning: they would replace it, and its own agent end it for that.
    """
    before = await asynchronous(ordered)
    leader = before.committed.leader.node
    server = postmaster(ordered, leader)
    others = (process_of(ordered, node) for node in ordered.nodes if node != leader)
    async with frozen(*others, server, *server.children()):
        await until_reported(ordered, leader, lambda r: r.status is ServerStatus.UNRESPONSIVE)
        async with frozen(process_of(ordered, leader)):
            await ended(server)
    await until_whole(ordered)


async def test_an_agent_that_ends_leaves_its_server_the_time_for_a_clean_stop(ordered: LocalCluster) -> None:
    before = await asynchronous(ordered)
    leader = before.committed.leader.node
    server = postmaster(ordered, leader)
    async with frozen(*children_named(server, "checkpointer")):
        process_of(ordered, leader).terminate()
        await asyncio.sleep(1.5 * Timeouts().leader_lease_ms / 1000)  # nothing is to happen for longer than a lease
        assert is_alive(server)
    await ended(server)
    await until_whole(ordered)
