"""The creation and advancing of replication slots, and the termination of stale WAL senders."""

import asyncio
import itertools
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.agent.slots import SlotManager
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.server_view import WalSender
from holdfast.ha.observation import Observation, PeerState
from tests.support.ha.builders import (
    N1,
    N2,
    N3,
    TIMEOUTS,
    make_health,
    make_state,
    observation,
    peer,
    primary,
    streaming,
)
from tests.support.simulated_time import in_simulated_time, running

LEADER = observation(N1, server=primary(1, 100, replicas=(streaming(N2, 100),)))
SENDER = WalSender(7, "noon")
DISCONNECTED = peer(N2, streaming=False)


@pytest.fixture
def server() -> AsyncMock:
    return AsyncMock(list_walsenders=AsyncMock(return_value={"n2": SENDER}))


async def manage(server: AsyncMock, o: Observation, n2: PeerState, duration_ms: int = 10_000) -> None:
    manager = SlotManager(server, TIMEOUTS, Mock(states={"n2": n2}), Mock(), lambda: o)
    await manager.ensure(o)
    async with running(manager.run()):
        await asyncio.sleep(duration_ms / 1000)


@in_simulated_time
async def test_silent_sender_is_terminated_after_the_timeout(server: AsyncMock) -> None:
    await manage(server, LEADER, DISCONNECTED, TIMEOUTS.walsender_idle_timeout_ms)
    server.terminate_walsender.assert_not_awaited()
    await manage(server, LEADER, DISCONNECTED)
    server.terminate_walsender.assert_awaited_with("n2", SENDER)
    server.kill_walsender.assert_not_awaited()


@in_simulated_time
async def test_sender_that_receives_replies_is_kept(server: AsyncMock) -> None:
    server.list_walsenders.side_effect = ({"n2": WalSender(7, str(n))} for n in itertools.count())
    await manage(server, LEADER, DISCONNECTED)
    server.terminate_walsender.assert_not_awaited()


@pytest.mark.parametrize("n2", [peer(N2), PeerState(), peer(N2, 0, streaming=False)])
@in_simulated_time
async def test_silent_sender_is_kept_without_a_recent_report_of_disconnection(server: AsyncMock, n2: PeerState) -> None:
    await manage(server, LEADER, n2)
    server.terminate_walsender.assert_not_awaited()


@in_simulated_time
async def test_sender_that_ignores_termination_and_blocks_commits_is_killed(server: AsyncMock) -> None:
    await manage(server, replace(LEADER, health_status=make_health(HealthState.REPLICATION_STALLED)), DISCONNECTED)
    server.terminate_walsender.assert_awaited()
    server.kill_walsender.assert_awaited_with(SENDER)


@in_simulated_time
async def test_sender_of_a_removed_node_is_terminated(server: AsyncMock) -> None:
    server.list_walsenders.return_value = {"n9": SENDER}
    await manage(server, LEADER, peer(N2))
    server.terminate_walsender.assert_awaited_with("n9", SENDER)


@in_simulated_time
async def test_slots_advance_only_on_a_standby_outside_a_failover(server: AsyncMock) -> None:
    duration_ms = 2 * TIMEOUTS.slot_check_interval_ms
    for o in (LEADER, observation(N3, cluster_state=make_state(2, EpochPhase.PROMOTING, N3))):
        await manage(server, o, peer(N2), duration_ms)
    server.advance_slots.assert_not_awaited()
    await manage(server, observation(N3), peer(N2), duration_ms)
    server.advance_slots.assert_awaited_with({"n2": 100})


async def test_creation_is_repeated_until_it_succeeds(server: AsyncMock) -> None:
    server.ensure_slots.side_effect = [PostgresError("busy"), None, None]
    manager = SlotManager(server, TIMEOUTS, Mock(), Mock(), lambda: None)
    for _ in range(3):
        await manager.ensure(LEADER)
    assert server.ensure_slots.await_count == 2
