"""PostgreSQL behavior that the failover protocol relies on, checked on both the simulator's model and real servers.

Each contract starts with three healthy servers and must leave them healthy.
"""

from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import WalPosition
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.config import BARRIER
from tests.support.postgres import replay_contracts
from tests.support.postgres.commits import (
    UNKNOWN_STANDBY,
    commit_row,
    is_released,
    start_waiting_commit,
    wait_for_sync_candidates,
)
from tests.support.postgres.environments import NODES, Environment
from tests.support.postgres.lab import ignore_progress, new_incarnation

Contract = Callable[[Environment], Coroutine[Any, Any, None]]

# Commits


async def commit_waits_for_num_sync_standbys(env: Environment) -> None:
    leader, first, second = await env.prepare_cluster()
    one, other = env.members[first], env.members[second]
    await env.servers[leader].set_quorum(Quorum(frozenset({one, other}), 2))
    await commit_row(env, leader)
    await env.servers[second].stop_streaming()
    _, commit = await start_waiting_commit(env, leader)
    await env.wait_for_catchup(first)
    assert not commit.is_done(), "only one of two required standbys has confirmed"
    await env.follow(second)
    assert await is_released(env, leader, commit)
    await env.servers[second].stop_streaming()
    await env.servers[leader].set_quorum(Quorum(frozenset({one, other}), 1))
    await commit_row(env, leader)
    await env.follow(second)


async def unlisted_standbys_do_not_release_commit(env: Environment) -> None:
    leader, first, second = await env.prepare_cluster()
    await env.servers[leader].set_quorum(UNKNOWN_STANDBY)
    await wait_for_sync_candidates(env, leader)
    number, commit = await start_waiting_commit(env, leader)
    await env.wait_for_catchup(first)
    await env.wait_for_catchup(second)
    assert not commit.is_done(), "both standbys have the commit, but neither is listed"
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[first]}), 1))
    assert await is_released(env, leader, commit)
    await wait_for_sync_candidates(env, leader, first)
    assert number in await env.rows(leader)


async def cancelled_wait_makes_row_visible(env: Environment) -> None:
    leader, *_ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(UNKNOWN_STANDBY)
    number, commit = await start_waiting_commit(env, leader)
    assert number not in await env.rows(leader), "the commit is still waiting"
    await commit.cancel()
    assert not await commit.acknowledged(), "success with a warning is not an acknowledgement"
    assert number in await env.rows(leader)


async def empty_standby_names_release_waiting_commits(env: Environment) -> None:
    leader, *_ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(UNKNOWN_STANDBY)
    _, commit = await start_waiting_commit(env, leader)
    await env.servers[leader].set_quorum(Quorum(UNKNOWN_STANDBY.members, 0))
    assert await commit.acknowledged(), "expected success without a warning"


async def restart_makes_waiting_commit_visible(env: Environment) -> None:
    leader, first, second = await env.prepare_cluster()
    server = env.servers[leader]
    await server.set_quorum(UNKNOWN_STANDBY)
    number, commit = await start_waiting_commit(env, leader)
    await server.kill()
    assert not await commit.acknowledged()
    assert (await server.poll()).status is ServerStatus.STOPPED
    end = await server.find_end_of_wal()
    await server.start(standby=False)
    view = await env.until(leader, lambda v: v.status is ServerStatus.PRIMARY)
    assert view.synchronous_standby_names == BARRIER, "the server must start behind the barrier"
    assert view.position is not None
    assert view.position >= end
    assert number in await env.rows(leader), "the row is visible although no standby confirmed it"
    _, blocked = await start_waiting_commit(env, leader)
    await env.wait_for_catchup(first)
    await env.wait_for_catchup(second)
    assert not blocked.is_done()
    await server.set_quorum(Quorum(UNKNOWN_STANDBY.members, 0))
    assert await blocked.acknowledged()


async def fast_shutdown_aborts_commit_wait(env: Environment) -> None:
    leader, *_ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(UNKNOWN_STANDBY)
    number, commit = await start_waiting_commit(env, leader)
    await env.servers[leader].stop("fast", 10_000)
    assert not await commit.acknowledged()
    await env.servers[leader].start(standby=False)
    await env.until(leader, lambda v: v.status is ServerStatus.PRIMARY)
    assert number in await env.rows(leader)


async def delayed_feedback_releases_commit_after_detach(env: Environment) -> None:
    """Detaching a standby does not revoke feedback that it has already sent."""
    leader, first, _ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[first]}), 1))
    await env.servers[first].stop_streaming()
    link = await env.follow_with_link(first)
    await env.wait_for_catchup(first)
    await wait_for_sync_candidates(env, leader, first)
    link.hold()
    _, commit = await start_waiting_commit(env, leader)
    end = await env.servers[leader].read_flush_lsn()
    await env.until(first, lambda v: v.position is not None and v.position.lsn >= end)
    await env.servers[first].stop_streaming()
    assert not commit.is_done()
    link.release()
    assert await commit.acknowledged()
    await env.follow(first)


async def slot_admits_one_connection(env: Environment) -> None:
    """PostgreSQL counts connections, not names, so a standby must not reconnect while its old walsender exists."""
    leader, first, second = await env.prepare_cluster()
    await env.servers[second].stop_streaming()
    both = frozenset({env.members[first], env.members[second]})
    await env.servers[leader].set_quorum(Quorum(both, 2))
    await env.servers[first].stop_streaming()
    link = await env.follow_with_link(first)
    _, commit = await start_waiting_commit(env, leader)
    await env.wait_for_catchup(first)
    link.hold()
    await env.servers[first].stop_streaming()
    refusals = env.count_refusals(first)
    await env.servers[first].follow(env.upstream(leader), env.members[first])
    await env.wait_for_refusals(first, refusals + 1)
    assert not (await env.servers[first].poll()).streaming
    assert not commit.is_done(), "only one standby has the commit"
    link.release()
    await env.until(first, lambda v: v.streaming)
    await env.follow(second)
    assert await is_released(env, leader, commit)


# Standbys


async def detached_standby_confirms_no_commit(env: Environment) -> None:
    leader, first, _ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[first]}), 1))
    await commit_row(env, leader)
    confirmed = await env.servers[leader].poll()
    flushed = next(r.flush_lsn for r in confirmed.replicas if r.member == env.members[first])
    position = await env.servers[first].stop_streaming()
    assert flushed is not None
    assert position.lsn >= flushed, "the standby must have all WAL that it confirmed"
    view = await env.servers[first].poll()
    assert (view.upstream_host, view.has_walreceiver, view.streaming) == (None, False, False)
    assert await env.servers[first].stop_streaming() == position
    _, commit = await start_waiting_commit(env, leader)
    assert (await env.servers[first].poll()).position == position
    assert not commit.is_done()
    await env.follow(first)
    assert await is_released(env, leader, commit)


async def frozen_standby_delays_commit_and_keeps_connection(env: Environment) -> None:
    leader, first, _ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[first]}), 1))
    await commit_row(env, leader)
    env.freeze(first)
    try:
        _, commit = await start_waiting_commit(env, leader)
        assert (await env.servers[first].poll()).status is ServerStatus.UNRESPONSIVE
        assert not commit.is_done()
    finally:
        env.thaw(first)
    assert await commit.acknowledged()
    assert (await env.servers[first].poll()).streaming, "the connection must survive the freeze"


async def standby_position_survives_restart(env: Environment) -> None:
    leader, first, second = await env.prepare_cluster()
    await commit_row(env, leader)
    await env.wait_for_catchup(first)
    before = await env.servers[first].stop_streaming()
    await env.servers[first].stop("fast", 10_000)
    assert await env.servers[first].find_end_of_wal() == before
    await env.servers[first].start(standby=True)
    after = await env.until(first, lambda v: v.status is ServerStatus.STANDBY)
    assert (after.position, after.upstream_host, after.streaming) == (before, None, False)
    assert after.synchronous_standby_names == BARRIER
    await env.follow(first)
    await env.wait_for_catchup(second)


async def killed_standby_keeps_confirmed_wal(env: Environment) -> None:
    leader, first, _ = await env.prepare_cluster()
    await env.servers[leader].set_quorum(Quorum(frozenset({env.members[first]}), 1))
    number = await commit_row(env, leader)
    view = await env.servers[leader].poll()
    flushed = next(r.flush_lsn for r in view.replicas if r.member == env.members[first])
    await env.servers[first].kill()
    end = await env.servers[first].find_end_of_wal()
    assert flushed is not None
    assert end.lsn >= flushed
    await env.servers[first].start(standby=True)
    again = await env.until(first, lambda v: v.status is ServerStatus.STANDBY)
    assert again.position is not None
    assert again.position >= end
    assert number in await env.rows(first)
    await env.follow(first)


async def fast_shutdown_sends_all_wal_to_standbys(env: Environment) -> None:
    leader, first, second = await env.prepare_cluster()
    await commit_row(env, leader)
    await env.servers[leader].stop("fast", 10_000)
    end = await env.servers[leader].find_end_of_wal()
    for node in (first, second):
        view = await env.until(node, lambda v: not v.streaming)
        assert view.position == end
    await env.servers[leader].start(standby=False)
    await env.until(leader, lambda v: v.status is ServerStatus.PRIMARY)


# Promotion and rejoin


async def invalid_operations_are_rejected(env: Environment) -> None:
    leader, first, _ = await env.prepare_cluster()
    with pytest.raises(PostgresError):
        await env.servers[leader].promote(env.epoch + 1)
    with pytest.raises(PostgresError):
        await env.servers[leader].stop_streaming()
    with pytest.raises(PostgresError):
        await env.servers[leader].follow(env.upstream(first), env.members[leader])
    with pytest.raises(PostgresError):
        await env.servers[first].promote(env.epoch)
    with pytest.raises(PostgresError):
        await env.servers[first].find_end_of_wal()
    with pytest.raises(PostgresError):
        await env.servers[first].start(standby=True)
    await env.servers[first].set_quorum(Quorum(UNKNOWN_STANDBY.members, 0))
    with pytest.raises(PostgresError):
        await env.servers[first].promote(env.epoch + 1)
    await env.servers[first].set_quorum(None)
    await env.until(first, lambda v: v.standby_names_applied)


async def promotion_keeps_sessions_and_downstream_standbys(env: Environment) -> None:
    """Existing sessions write behind the barrier, standbys keep streaming, and the timeline is the epoch."""
    leader, first, second = await env.prepare_cluster()
    early = await env.session(first)
    former, epoch = env.epoch, env.epoch + 5
    await env.servers[leader].kill()
    position = await env.servers[first].stop_streaming()
    await env.servers[second].stop_streaming()
    await env.follow(second, first)
    receiver = await env.receiver(second)
    await env.servers[first].promote(epoch)
    await env.servers[first].promote(epoch)
    view = await env.until(first, lambda v: v.status is ServerStatus.PRIMARY)
    assert view.position is not None
    assert view.position.timeline == epoch
    assert (view.history[-1].timeline, view.history[-1].switch_lsn) == (former, position.lsn)
    assert await env.servers[first].read_timeline_history(epoch) == view.history
    assert view.synchronous_standby_names == BARRIER
    commit = early(number := env.next_number())
    assert await env.waits(first, commit)
    env.leader, env.epoch = first, epoch
    await env.wait_for_catchup(second)
    assert not commit.is_done(), "the barrier must block the commit"
    await env.servers[first].set_quorum(Quorum(frozenset({env.members[second]}), 1))
    assert await is_released(env, first, commit)
    followed = await env.until(second, lambda v: v.position is not None and v.position.timeline == epoch)
    assert followed.history == view.history
    assert await env.receiver(second) == receiver, "the walreceiver must keep its connection"
    assert number in await env.rows(second)
    await env.join(leader)  # its WAL has not diverged, so it needs no rewind


async def diverged_standby_needs_rewind(env: Environment) -> None:
    """Divergent WAL prevents streaming until a rewind removes it, together with the unreplicated rows.

    Until then the standby must not be synchronous. Streaming starts at a segment boundary, so the primary accepts it
    briefly. It then reports the replay position of its own WAL, which confirms commits that it does not have.
    """
    leader, first, second = await env.prepare_cluster()
    # Up to PostgreSQL 15, pg_rewind takes a server's timeline from its last checkpoint.
    await env.servers[leader].checkpoint()
    await commit_row(env, leader)  # moves the divergence point off the segment boundary
    await env.wait_for_catchup(first)
    await env.wait_for_catchup(second)
    await env.servers[first].stop_streaming()
    await env.servers[second].stop_streaming()
    session = await env.session(leader)
    lost = [env.next_number() for _ in range(60)]
    for number in lost:
        assert await session(number).acknowledged()
    await env.servers[leader].kill()
    epoch = env.epoch + 1
    await env.servers[first].promote(epoch)
    await env.until(first, lambda v: v.status is ServerStatus.PRIMARY)
    former, env.leader, env.epoch = leader, first, epoch
    await env.servers[first].set_quorum(Quorum(frozenset({env.members[former]}), 1))
    kept, commit = await start_waiting_commit(env, first)
    diverged = env.servers[former]
    await diverged.start(standby=True)
    await env.until(former, lambda v: v.status is ServerStatus.STANDBY)
    refusals = env.count_refusals(former)
    await env.servers[first].ensure_slots(NODES)
    await diverged.follow(env.upstream(first), env.members[former])
    assert await commit.acknowledged(), "the diverged standby confirms WAL that it does not have"
    await env.wait_for_refusals(former, refusals + 1)
    rows = await env.rows(former)
    assert kept not in rows
    assert rows.issuperset(lost), "the diverged standby still returns the lost rows"
    await env.servers[first].set_quorum(Quorum(UNKNOWN_STANDBY.members, 0))
    await env.servers[first].write_epoch_record(epoch)
    await env.follow(second)
    await diverged.stop("fast", 10_000)
    end = await diverged.find_end_of_wal()
    divergence_lsn = (await env.servers[first].poll()).history[-1].switch_lsn
    assert end.lsn > divergence_lsn
    await diverged.rewind(env.upstream(first), end, ignore_progress)
    assert diverged.read_incarnation() is None, "a rewind must remove the incarnation"
    env.members[former] = Member(former, new_incarnation())
    await diverged.set_incarnation(env.members[former].incarnation)
    await env.join(former)
    await env.wait_for_catchup(former)
    rows = await env.rows(former)
    assert kept in rows
    assert rows.isdisjoint(lost)


async def rewind_is_skipped_without_divergence(env: Environment) -> None:
    leader, first, _ = await env.prepare_cluster()
    await env.servers[first].stop("fast", 10_000)
    end = await env.servers[first].find_end_of_wal()
    assert await env.servers[first].rewind(env.upstream(leader), end, ignore_progress) is None
    assert env.servers[first].read_incarnation() == env.members[first].incarnation
    beyond = WalPosition(end.timeline, type(end.lsn)(end.lsn + (1 << 30)))
    with pytest.raises(PostgresError, match="clone is needed"):
        await env.servers[first].rewind(env.upstream(leader), beyond, ignore_progress)
    await env.join(first)


async def clone_gets_new_incarnation(env: Environment) -> None:
    leader, first, _ = await env.prepare_cluster()
    number = await commit_row(env, leader)
    former = env.members[first]
    with pytest.raises(PostgresError):
        await env.servers[first].clone(env.upstream(leader), former, ignore_progress)
    await env.servers[first].stop("immediate", 5000)
    env.members[first] = renewed = Member(first, new_incarnation())
    await env.servers[first].clone(env.upstream(leader), renewed, ignore_progress)
    assert env.servers[first].read_incarnation() == renewed.incarnation
    await env.join(first)
    await env.wait_for_catchup(first)
    assert number in await env.rows(first)
    named = {r.member for r in (await env.servers[leader].poll()).replicas}
    assert renewed in named
    assert former not in named


CONTRACTS: tuple[Contract, ...] = (
    commit_waits_for_num_sync_standbys,
    unlisted_standbys_do_not_release_commit,
    cancelled_wait_makes_row_visible,
    empty_standby_names_release_waiting_commits,
    restart_makes_waiting_commit_visible,
    fast_shutdown_aborts_commit_wait,
    delayed_feedback_releases_commit_after_detach,
    slot_admits_one_connection,
    detached_standby_confirms_no_commit,
    replay_contracts.walreceiver_survives_reload_while_replay_is_paused,
    replay_contracts.walreceiver_survives_reload_while_replay_lags,
    replay_contracts.standby_does_not_reconnect_while_replay_is_paused,
    replay_contracts.standby_does_not_reconnect_while_replay_lags,
    replay_contracts.standby_is_starting_until_local_wal_is_replayed,
    frozen_standby_delays_commit_and_keeps_connection,
    standby_position_survives_restart,
    killed_standby_keeps_confirmed_wal,
    fast_shutdown_sends_all_wal_to_standbys,
    invalid_operations_are_rejected,
    promotion_keeps_sessions_and_downstream_standbys,
    diverged_standby_needs_rewind,
    rewind_is_skipped_without_divergence,
    clone_gets_new_incarnation,
)
