"""Transaction pools: their queues, expiry and warnings, and the sharing of a full server."""

import asyncio
import math
import time
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.model.server_activity import WINDOW_SAMPLES
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.pool import Pool, PoolLimits, PoolWaiter, QueuedSession
from holdfast.proxy.pool.reclaim import ConnectionReclaimer
from holdfast.proxy.pool.registry import set_pool_share
from holdfast.proxy.pool.rollback import roll_back_and_release
from holdfast.proxy.pool.server_connection import ServerConnection
from tests.support.proxy.simulated_endpoint import (
    APP_KEY,
    DATABASE_LIMIT,
    ROLE_LIMIT,
    build_full_error,
    change_settings,
    fill_pool,
    finish,
    measure_ms,
    open_server,
)
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]


class Queued(QueuedSession):
    """A session that records how and when its wait has ended."""

    def __init__(self) -> None:
        self.end: tuple[object, int] | None = None
        self._began_s = time.monotonic()

    def on_server_assigned(self, server: ServerConnection, waiter: PoolWaiter, now_s: float) -> None:
        self.end = server, measure_ms(self._began_s)

    def on_wait_timeout(self) -> None:
        self.end = "timeout", measure_ms(self._began_s)


def make_pool(sim: SimulatedProxy, size: int = 2, user: str = "app") -> Pool:
    sim.endpoint.pools.set_limits(PoolLimits(size, idle_timeout_s=10, lifetime_s=100, wait_timeout_s=3))
    return sim.endpoint.pools.get(replace(APP_KEY, user=user, database=user))


def reserve(sim: SimulatedProxy, pool: Pool, waiter: PoolWaiter | None = None) -> asyncio.Task[Any]:
    task = sim.loop.create_task(pool.reserve(waiter))
    sim.advance(0)
    return task


@pytest.mark.parametrize(
    ("open_count", "idle_count", "is_queued"), [(1, 0, False), (2, 1, False), (2, 0, True), (3, 0, True)]
)
def test_session_is_queued_only_without_an_idle_connection_and_a_free_slot(
    sim: SimulatedProxy, open_count: int, idle_count: int, is_queued: bool
) -> None:
    pool = make_pool(sim)
    fill_pool(sim, pool, open_count, idle_count=idle_count)
    for enqueue in (pool.enqueue_if_exhausted, pool.enqueue_first_if_exhausted):
        assert (enqueue(Queued(), None, time.monotonic()) is not None) == is_queued


def test_each_queued_session_times_out_on_its_own_unless_it_is_served(sim: SimulatedProxy) -> None:
    pool = make_pool(sim, 1)
    (server,) = fill_pool(sim, pool, 1)
    sessions = []
    for pause_s in (1, 0.01, 0.99, 0):
        sessions.append(Queued())
        pool.enqueue(sessions[-1], None, time.monotonic())
        sim.advance(pause_s)
    urgent = Queued()
    pool.enqueue_first_if_exhausted(urgent, None, time.monotonic())
    task = reserve(sim, pool)
    pool.put(server)
    sim.advance(10)
    assert urgent.end == (server, 0)
    assert [session.end for session in sessions] == [("timeout", ms) for ms in (3000, 3000, 3040, 3000)]
    assert (task.done(), pool.waiting_count) == (False, 1)


@pytest.mark.parametrize("assigned", ["nothing", "slot", "connection", "timeout"])
@pytest.mark.parametrize("has_waited", [False, True])
def test_assignment_of_a_cancelled_task_passes_to_the_next(
    sim: SimulatedProxy, assigned: str, has_waited: bool
) -> None:
    pool = make_pool(sim, 2)
    server, _ = fill_pool(sim, pool, 2)
    waiter = pool.enqueue(Queued(), None, 0)
    waiter.switch_to_task()
    first = reserve(sim, pool, waiter) if has_waited else None
    second = reserve(sim, pool)
    if assigned == "slot":
        pool.release_slot()
    elif assigned == "connection":
        pool.put(server)
    elif assigned == "timeout":
        pool.time_out_waiters(1)
    if first is not None:
        first.cancel()
        sim.advance(0)
    waiter.abandon(pool)
    sim.advance(0)
    expected = {"slot": None, "connection": server}.get(assigned, "waiting")
    assert (second.result() if second.done() else "waiting") == expected
    assert (pool.open_count, pool.waiting_count, len(pool.idle)) == (2, int(expected == "waiting"), 0)


def test_idle_connection_ends_after_the_idle_timeout_or_its_lifetime(sim: SimulatedProxy) -> None:
    pool = make_pool(sim, 3)
    servers = fill_pool(sim, pool, 3, idle_count=1)

    def count_open_after(duration_s: float) -> int:
        sim.advance(duration_s)
        pool.expire()
        return sum(server.is_open for server in servers)

    assert [count_open_after(10), count_open_after(0.5), count_open_after(89.5)] == [3, 2, 2]
    pool.put(servers[1])
    assert [count_open_after(0), count_open_after(0.5)] == [2, 1]
    pool.put(servers[2])
    assert (servers[2].is_open, count_open_after(0), pool.open_count) == (False, 0, 0)


def test_pool_that_a_full_server_has_capped_tries_one_more_slot_at_a_time(sim: SimulatedProxy) -> None:
    pool = make_pool(sim, 4)
    fill_pool(sim, pool, 1)
    assert reserve(sim, pool).result() is None
    waiter = pool.requeue_on_server_full()
    tasks = [reserve(sim, pool), reserve(sim, pool), reserve(sim, pool, waiter)]
    pool.expire()
    sim.advance(0)
    assert ([task.done() for task in tasks], pool.is_capped_by_server) == ([False, False, True], True)
    pool.add_connection(open_server(sim))
    sim.advance(0)
    assert (all(task.done() for task in tasks), pool.open_count, pool.is_capped_by_server) == (True, 4, False)


def test_connection_that_has_ended_or_is_outdated_does_not_stay_in_the_pool(sim: SimulatedProxy) -> None:
    pool = make_pool(sim)
    ended, outdated = open_server(sim), open_server(sim)
    ended.close()
    outdated.is_outdated = True
    outdated.opened_s = -math.inf
    sim.advance(0)
    for server in (ended, outdated):
        pool.add_connection(server, replaces_existing=True)
        pool.put(server)
    sim.advance(0)
    assert (pool.open_count, len(pool.idle)) == (0, 0)


@pytest.mark.parametrize(
    ("data", "is_reused"),
    [
        (m.parameter_status("TimeZone", "CET"), True),
        (m.error("01000", "notice").encode(m.NOTICE) + m.message(m.NOTIFICATION, bytes(6)), True),
        (m.parameter_status("TimeZone", "CET")[:-1], False),
        (m.fatal("57P01", "terminated").encode(), False),
        (m.ready_for_query(m.IDLE), False),
        (m.message(m.PARAMETER_STATUS, b"x"), False),
    ],
)
def test_idle_connection_survives_only_complete_asynchronous_messages(
    sim: SimulatedProxy, data: bytes, is_reused: bool
) -> None:
    pool = make_pool(sim)
    older, server = fill_pool(sim, pool, 2, idle_count=2)
    server.data_received(data)
    assert (pool.acquire_idle(), server.is_open) == (server if is_reused else older, is_reused)
    assert (server.parameters["TimeZone"] == "CET") == (is_reused and b"CET" in data)


def test_connections_are_kept_but_not_assigned_while_the_lease_is_expired(sim: SimulatedProxy) -> None:
    pool = make_pool(sim, 1)
    (server,) = fill_pool(sim, pool, 1)
    task = reserve(sim, pool)
    sim.set_lease_valid(False)
    pool.put(server)
    sim.advance(1)
    assert (task.done(), pool.peek(), server.is_open) == (False, None, True)
    sim.set_lease_valid(True)
    assert finish(sim, task) == (server, 0)


def test_smaller_share_closes_the_surplus_as_soon_as_it_is_idle(sim: SimulatedProxy) -> None:
    pool = make_pool(sim, 5)
    servers = fill_pool(sim, pool, 4, idle_count=2)
    counts = []
    for share in (4, 3, 1):
        set_pool_share(pool, share)
        sim.advance(0)
        counts.append(pool.open_count)
    for server in servers[2:]:
        pool.put(server)
        sim.advance(0)
    assert (counts, list(pool.idle)) == ([4, 3, 2], servers[3:])


@pytest.mark.parametrize(("duration_s", "is_reused"), [(4.998, True), (5.0, False)])
def test_rollback_has_five_seconds(sim: SimulatedProxy, duration_s: float, is_reused: bool) -> None:
    pool = make_pool(sim)
    (server,) = fill_pool(sim, pool, 1)
    sim.run(server.query("begin"))
    sim.n1.delays_s["ROLLBACK"] = duration_s
    roll_back_and_release(server, pool)
    sim.advance(6)
    assert (pool.peek() is server, server.is_open) == (is_reused, is_reused)


@pytest.mark.parametrize(("outage_s", "timeout_ms"), [(0, 4000), (2.5, 6000)])
def test_queue_timeout_counts_only_time_with_a_server(sim: SimulatedProxy, outage_s: float, timeout_ms: int) -> None:
    pool = make_pool(sim, 1)
    fill_pool(sim, pool, 1)
    pools = sim.endpoint.pools
    pools._wait_max_ms = lambda traffic_class: 3000
    sim.start(pools.run("write", lambda *event: None))
    sim.endpoint.held_count = 1
    sim.after(outage_s, lambda: setattr(sim.endpoint, "held_count", 0))
    task = reserve(sim, pool)
    assert (pools.has_waiters(pool.traffic_class), pools.has_waiters("other")) == (True, False)
    sim.advance(timeout_ms / 1000 - 2.5)
    later = reserve(sim, pool)
    assert [finish(sim, each) for each in (task, later)] == [("TimeoutError", 2500), ("TimeoutError", 1000)]


def test_pool_reports_that_it_is_nearly_full_and_that_it_has_recovered(sim: SimulatedProxy) -> None:
    pool = make_pool(sim, 4)
    servers = fill_pool(sim, pool, 4, idle_count=1)
    pool.set_limits(replace(pool.limits, idle_timeout_s=999, lifetime_s=999))
    events: list[tuple[object, ...]] = []
    sim.start(sim.endpoint.pools.run("write", lambda kind, rule, detail: events.append((kind, detail))))
    sim.advance(WINDOW_SAMPLES + 0.5)
    name = {"user": "app", "database": "app", "class": pool.traffic_class, "size": 4, "waiting": 0}
    assert events == [("pool.nearly-full", {"port": "write", **name, "percent": 75})]
    state = {"open": 4, "idle": 1, "capped_by_server": False, "use_percent": 75, "nearly_full": True}
    assert (list[object](sim.endpoint.pools.status()), sim.endpoint.pools.capacity) == ([name | state], 4)
    pool.put(servers[1])
    sim.advance(WINDOW_SAMPLES)
    assert [kind for kind, _ in events[1:]] == ["pool.recovered"]


@pytest.mark.parametrize(("workers", "percent"), [(1, 25), (2, 100)])
def test_worker_with_waiters_counts_its_pool_as_full_until_the_pool_is_gone(
    sim: SimulatedProxy, workers: int, percent: int
) -> None:
    pool = make_pool(sim, 4)
    pools = sim.endpoint.pools
    pools._group = Mock(count=workers)
    pool.open_count = 1
    pool.enqueue(Queued(), None, math.inf)
    events: list[str] = []
    sim.start(pools.run("write", lambda kind, rule, detail: events.append(kind)))
    sim.advance(WINDOW_SAMPLES + 0.5)
    assert pools.status()[0]["use_percent"] == percent
    pools._pools.clear()
    sim.advance(1)
    assert events == (["pool.nearly-full", "pool.recovered"] if percent == 100 else [])


def test_reload_resizes_the_existing_pools(sim: SimulatedProxy) -> None:
    pool = make_pool(sim, 1)
    fill_pool(sim, pool, 1)
    task = reserve(sim, pool)
    change_settings(sim, default_pool_size=2, server_idle_timeout_s=7, server_lifetime_s=8)
    assert (finish(sim, task), pool.limits) == ((None, 0), PoolLimits(2, 7, 8, 30))


def test_connection_to_a_former_primary_is_closed_when_it_is_released(sim: SimulatedProxy) -> None:
    pool = make_pool(sim)
    idle, busy = fill_pool(sim, pool, 2, idle_count=1)
    sim.promote(sim.n2)
    assert (idle.is_open, busy.is_open) == (False, True)
    pool.put(busy)
    assert not busy.is_open


def test_idle_connections_of_only_one_database_are_closed(sim: SimulatedProxy) -> None:
    servers = [fill_pool(sim, make_pool(sim, user=user), 1, idle_count=1)[0] for user in "ab"]
    sim.endpoint.pools.close_idle_in_database("a")
    assert [server.is_open for server in servers] == [False, True]


def share_server(sim: SimulatedProxy, reclaimer: ConnectionReclaimer, user: str, count: int, idle_count: int) -> Pool:
    pool = make_pool(sim, 9, user)
    for server in fill_pool(sim, pool, count, idle_count=idle_count):
        reclaimer.register(pool, server)
    return pool


@pytest.mark.parametrize(
    ("counts", "has_clients", "held", "routine", "kept", "duration_ms"),
    [
        # The open and the idle connections of the pools a and b. The limit of a role or database is that of a.
        ([(3, 2), (1, 1)], False, None, None, [1, 0], 250),
        ([(3, 2), (1, 1)], False, None, ROLE_LIMIT, [1, 1], 250),
        ([(3, 2), (1, 1)], False, None, DATABASE_LIMIT, [1, 1], 250),
        ([(3, 3), (1, 1)], True, None, None, [1, 1], 250),
        ([(3, 1), (1, 1)], True, 1, None, [2, 1], 250),
        ([(3, 3), (1, 1)], True, 0, None, [0, 0], 250),
        ([(1, 1), (1, 1)], True, None, None, [1, 1], 200),
        ([(3, 0), (4, 0)], True, None, None, [3, 4], 0),
        ([(3, 0), (4, 0)], True, 1, None, [3, 3], 50),
        ([(3, 0), (4, 0)], True, 2, None, [3, 3], 50),
        ([(3, 0), (4, 0)], True, 3, None, [3, 4], 0),
        ([(3, 0), (4, 0)], True, 1, ROLE_LIMIT, [2, 4], 50),
    ],
)
def test_pools_release_unused_connections_or_else_one_of_the_largest(
    sim: SimulatedProxy,
    counts: list[tuple[int, int]],
    has_clients: bool,
    held: int | None,
    routine: str | None,
    kept: list[int],
    duration_ms: int,
) -> None:
    pools: list[Pool] = []
    reclaimer = ConnectionReclaimer(list_pools_with_clients=lambda: pools if has_clients else ())
    pools += (share_server(sim, reclaimer, user, *count) for user, count in zip("ab", counts, strict=True))
    has_released = kept != [count for count, _ in counts]
    assert finish(sim, reclaimer.request(build_full_error(routine, "a", "a"), held)) == (has_released, duration_ms)
    assert list(map(reclaimer.count_connections, pools)) == kept


def test_connection_that_is_used_during_the_observation_is_kept(sim: SimulatedProxy) -> None:
    reclaimer = ConnectionReclaimer()
    pool = share_server(sim, reclaimer, "a", 2, 2)
    server = pool.peek()
    assert server is not None
    sim.after(0.07, pool.acquire_idle)
    sim.after(0.12, lambda: pool.put(server))
    finish(sim, reclaimer.request(build_full_error()))
    assert reclaimer.count_connections(pool) == 1


def test_connection_that_is_about_to_end_satisfies_a_further_request(sim: SimulatedProxy) -> None:
    reclaimer = ConnectionReclaimer()
    pool = share_server(sim, reclaimer, "a", 3, 0)
    for _ in range(2):
        assert finish(sim, reclaimer.request(build_full_error(), held=1)) == (True, 50)
    assert reclaimer.count_connections(pool) == 2
    sim.n1.terminate_backends()
    assert not reclaimer.is_yielding(pool)


def test_release_counts_for_two_seconds_in_which_the_pool_does_not_grow(sim: SimulatedProxy) -> None:
    reclaimer = ConnectionReclaimer()
    large, small = share_server(sim, reclaimer, "a", 3, 0), share_server(sim, reclaimer, "b", 2, 0)
    finish(sim, reclaimer.request(build_full_error(), held=1))
    assert not reclaimer.is_yielding(small)
    sim.advance(1.949)
    for expected in (True, False):
        assert reclaimer.is_yielding(large) == expected
        assert finish(sim, reclaimer.release(build_full_error().shortage))[0] == expected


@pytest.mark.parametrize(
    ("answers", "expected"),
    [({0.1: False, 0.3: True, 9: False}, (True, 300)), ({0.1: False}, (False, 100)), ({9: True}, (False, 2000))],
)
def test_request_waits_for_a_peer_that_releases_and_a_refusal_is_shared_briefly(
    sim: SimulatedProxy, answers: dict[float, bool], expected: tuple[bool, int]
) -> None:
    reclaimer = ConnectionReclaimer(lambda _: [asyncio.create_task(asyncio.sleep(*a)) for a in answers.items()])
    request = reclaimer.request(build_full_error())
    assert finish(sim, request) == expected
    sim.advance(0.199)
    assert (reclaimer.request(build_full_error()) is request) != expected[0]
    sim.advance(0.002)
    assert reclaimer.request(build_full_error()) is not request


@pytest.mark.parametrize(
    ("is_released", "is_walsender", "attempts"), [(True, False, 6), (True, True, 1), (False, False, 1)]
)
def test_login_is_repeated_while_connections_are_released_for_it(
    sim: SimulatedProxy, is_released: bool, is_walsender: bool, attempts: int
) -> None:
    reclaimer = ConnectionReclaimer(lambda _: [asyncio.create_task(asyncio.sleep(0, is_released))])
    error = build_full_error()
    error.is_walsender = is_walsender

    async def log_in() -> None:
        await asyncio.sleep(1)
        raise error

    assert finish(sim, reclaimer.retry_login(log_in)) == ("ServerFullError 53300", 1000 * attempts)
