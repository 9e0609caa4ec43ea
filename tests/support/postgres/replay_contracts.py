"""Contracts for a standby whose replay is paused or lags behind the WAL it has received."""

from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.server_view import ServerStatus
from tests.support.postgres.commits import commit_row
from tests.support.postgres.environments import Environment

ReplayAction = Callable[[str], Coroutine[Any, Any, None]]


async def walreceiver_survives_reload_while_replay_is_paused(env: Environment) -> None:
    await _check_walreceiver_survives_reload(env, env.pause_replay, resumes=True)


async def walreceiver_survives_reload_while_replay_lags(env: Environment) -> None:
    await _check_walreceiver_survives_reload(env, env.slow_replay, resumes=False)


async def _check_walreceiver_survives_reload(env: Environment, block_replay: ReplayAction, *, resumes: bool) -> None:
    leader, first, _ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[first]}), 1))
    await block_replay(first)
    await commit_row(env, leader)
    await env.reload_without_upstream(first)
    view = await env.until(first, lambda v: v.upstream_host is None)  # each session processes the reload separately
    assert view.has_walreceiver, view
    number = await commit_row(env, leader)
    behind = await env.servers[first].poll()
    assert behind.position is not None
    assert behind.replay_lsn is not None
    assert behind.replay_lsn < behind.position.lsn
    assert number not in await env.rows(first), "the commit must not be replayed yet"
    position = await env.servers[first].stop_streaming()
    assert position.lsn >= await env.servers[leader].read_flush_lsn(), "the position must include unreplayed WAL"
    if not resumes:
        assert number not in await env.rows(first)
        await env.restore_replay_speed(first)
    await env.until(first, lambda v: v.replay_lsn is not None and v.replay_lsn >= position.lsn)
    assert number in await env.rows(first), "detaching must resume paused replay"
    await env.follow(first)


async def standby_does_not_reconnect_while_replay_is_paused(env: Environment) -> None:
    await _check_no_reconnect(env, env.pause_replay, env.resume_replay)


async def standby_does_not_reconnect_while_replay_lags(env: Environment) -> None:
    await _check_no_reconnect(env, env.slow_replay, env.restore_replay_speed)


async def _check_no_reconnect(env: Environment, block_replay: ReplayAction, unblock_replay: ReplayAction) -> None:
    leader, first, second = await env.prepare_cluster()
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[first]}), 1))
    await block_replay(first)
    await commit_row(env, leader)
    await env.servers[leader].kill()
    await env.servers[leader].start(standby=False)
    await env.until(leader, lambda v: v.status is ServerStatus.PRIMARY)
    await env.until(first, lambda v: not v.has_walreceiver)
    await env.wait_for_catchup(second)
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[second]}), 1))
    number = await commit_row(env, leader)
    view = await env.servers[first].poll()
    assert (view.has_walreceiver, view.streaming) == (False, False)
    await unblock_replay(first)
    await env.wait_for_catchup(first)
    assert number in await env.rows(first)


async def standby_is_starting_until_local_wal_is_replayed(env: Environment) -> None:
    """Check that a standby reports its end of WAL, and requests more, only after replaying its local WAL."""
    leader, first, _ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[first]}), 1))
    await env.slow_replay(first)
    number = await commit_row(env, leader)
    await env.servers[first].kill()
    end = await env.servers[first].find_end_of_wal()
    await env.servers[first].start(standby=True)
    view = await env.until(first, lambda v: v.replay_lsn is not None)
    assert (view.status, view.position, view.has_walreceiver) == (ServerStatus.STARTING, None, False)
    with pytest.raises(PostgresError):
        await env.servers[first].stop_streaming()
    await env.restore_replay_speed(first)
    again = await env.until(first, lambda v: v.status is ServerStatus.STANDBY)
    assert again.position == end
    assert number in await env.rows(first)
    await env.follow(first)
