"""Events that record the impact on clients: held statements, wait times and failures."""

import asyncio
import socket
import time
from contextlib import suppress

import psycopg
import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.event import Event
from holdfast.core.model.traffic_series import TrafficSeries
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.protocol.inspection import Inspection
from tests.support.proxy.cluster import KEYS, Cluster, Pair, fetch, until
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


async def first_impact_event(cluster: Cluster) -> Event:
    return (await cluster.wait_for_events("clients.held"))[0]


async def test_event_records_held_statements_and_longest_wait(pair: Pair) -> None:
    connections = [await pair.cluster.connect() for _ in range(5)]
    loop = asyncio.get_running_loop()
    await pair.lose_primary()
    began_s = loop.time()
    tasks = [asyncio.create_task(fetch(c, "select 1")) for c in connections]
    await pair.wait_until_held(5)
    await asyncio.sleep(0.2)
    await pair.promote()
    await asyncio.gather(*tasks)
    waited_ms = (loop.time() - began_s) * 1000
    event = await first_impact_event(pair.cluster)
    longest_ms = event.detail.pop("longest_ms")
    series = TrafficSeries.from_detail(event.detail.pop("traffic"))
    assert series is not None
    assert (max(series.held), sum(series.done), sum(series.failed)) == (5, 5, 0)
    assert series.held[-1] == 0, "the series must end with no held statements"
    counts = {"held": 5, "refused": 0, "unknown": 0, "rolled_back": 0}
    duration_ms = event.detail.pop("duration_ms")
    assert isinstance(duration_ms, int)
    assert isinstance(longest_ms, int)
    assert duration_ms >= longest_ms
    assert event.detail.pop("resumed_epoch") == 2
    assert event.detail == {**counts, "classes": {"normal": {**counts, "longest_ms": longest_ms}}}
    assert isinstance(longest_ms, int)
    assert 200 <= longest_ms <= waited_ms + 1
    assert event.epoch == pair.proxy.routing.epoch
    assert event.source == f"proxy {socket.gethostname()}:{pair.cluster.write_port}", "every host has 127.0.0.1"
    for connection in connections:
        await connection.close()


async def test_idle_proxy_resumes_for_its_first_client_and_records_the_impact(
    cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.proxy.run.open_backends", {})  # other tests share this process
    monkeypatch.setattr(Timeouts, "idle_check_interval_ms", 500)
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(hold_timeout_ms=200)
    proxy.start_process_services()
    await until(lambda: proxy.pacer.is_idle)
    async with await cluster.connect() as connection:
        assert not proxy.pacer.is_idle
        await cluster.open_epoch()
        await until(lambda: not proxy.is_serving())
        with pytest.raises(psycopg.Error):
            await fetch(connection, "select 1")
    series = TrafficSeries.from_detail((await first_impact_event(cluster)).detail["traffic"])
    assert series is not None
    assert sum(series.failed) == 1
    await until(lambda: proxy.pacer.is_idle)


async def test_hold_timeout_is_recorded_as_refused(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(hold_timeout_ms=200)
    async with await cluster.connect() as connection:
        await cluster.open_epoch()
        with pytest.raises(psycopg.OperationalError):
            await connection.execute("select 1")
        assert proxy.endpoints[EndpointKind.WRITE].counters.holds_failed == 1
    event = await first_impact_event(cluster)
    assert (event.detail["held"], event.detail["refused"]) == (1, 1)


async def test_impact_is_recorded_per_class(cluster: Cluster, shared_primary: Server) -> None:
    """A critical session is held and times out; a background session loses its transaction."""
    await cluster.serve(shared_primary, 1)
    classes = {"critical": {"application_names": ["shop"]}, "background": {"application_names": ["report"]}}
    policy = DEFAULT_POLICY.with_changes({"classes": classes})
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    proxy = await cluster.start(hold_timeout_ms=2000)
    await until(lambda: proxy.routing.policy == policy)
    shop = await cluster.connect(application_name="shop")
    report = await cluster.connect(application_name="report")
    await report.execute("begin")
    await report.execute("select 1")
    await cluster.open_epoch()
    for connection in (shop, report):
        with pytest.raises(psycopg.OperationalError):
            await connection.execute("select 1")
        await connection.close()
    assert proxy.endpoints[EndpointKind.WRITE].counters.status()["classes"] == {
        "critical": {"held": 1, "refused": 1, "unknown": 0, "rolled_back": 0},
        "background": {"held": 0, "refused": 0, "unknown": 0, "rolled_back": 1},
    }
    event = await first_impact_event(cluster)
    by_class = event.detail["classes"]
    assert isinstance(by_class, dict)
    assert by_class["background"] == {"held": 0, "refused": 0, "unknown": 0, "rolled_back": 1, "longest_ms": 0}
    assert isinstance(by_class["critical"], dict)
    assert by_class["critical"]["longest_ms"] == event.detail["longest_ms"]
    assert (event.detail["held"], event.detail["refused"], event.detail["rolled_back"]) == (1, 1, 1)


async def test_pending_impact_is_recorded_at_shutdown(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await pair.lose_primary()
        waiting = asyncio.create_task(connection.execute("select 1"))
        await pair.wait_until_held(1)
        await asyncio.sleep(0.2)  # shorter holds are not recorded
        await pair.proxy.stop()
        with pytest.raises(psycopg.OperationalError):
            await waiting
    event = await first_impact_event(pair.cluster)
    assert event.detail["held"] == 1
    assert 200 <= event.detail["longest_ms"] < 60_000  # type: ignore[operator]


async def test_lost_transaction_is_recorded_as_rolled_back(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await connection.execute("begin")
        await connection.execute("select 1")
        await pair.fail_over()
        with pytest.raises(psycopg.OperationalError):
            await connection.execute("select 1")
    event = await first_impact_event(pair.cluster)
    assert event.detail["rolled_back"] == 1


@pytest.mark.parametrize("commit_tracking", [False, True])
async def test_only_acknowledged_writes_count_as_commits(
    cluster: Cluster, shared_primary: Server, commit_tracking: bool
) -> None:
    await cluster.serve(shared_primary, 1)
    tracker = (await cluster.start()).endpoints[EndpointKind.WRITE].commit_tracker
    tracker.is_enabled = commit_tracking
    table = f"acknowledged_{commit_tracking}"
    insert = f"insert into {table} values (1)"
    cases: list[tuple[list[str], bool]] = [
        ([insert], True),
        (["select 1"], False),
        (["begin", "select 1", "commit"], False),
        (["begin", insert, "select 1", "commit"], True),
        (["begin", insert, "rollback", "select 1"], False),
        (["begin", insert, "select 1 / 0", "commit"], False),
        ([f"begin; {insert}; commit"], True),
        ([f"{insert}; select 1 / 0", "select 1"], False),
        ([f"delete from {table} where false"], False),
    ]
    async with await cluster.connect() as connection:
        await connection.execute(f"create table {table} (n int)".encode())
        for statements, is_commit in cases * 8:  # psycopg prepares a repeated statement
            previous_s = tracker.last_commit_s
            for statement in statements:
                with suppress(psycopg.errors.DivisionByZero):
                    await connection.execute(statement.encode())
            assert (tracker.last_commit_s > previous_s) is is_commit, statements
        await connection.execute(f"drop table {table}".encode())


async def test_commit_counts_as_acknowledged_only_after_the_state_check(
    cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.serve(shared_primary, 1)
    tracker = (await cluster.start()).endpoints[EndpointKind.WRITE].commit_tracker
    answered_s: list[float] = []
    feed = Inspection.feed

    def record_answer(inspection: Inspection, data: bytes) -> None:
        answered_s.append(time.monotonic())
        feed(inspection, data)

    async with await cluster.connect() as connection:
        await connection.execute("create table checked_commit (value text)")
        monkeypatch.setattr(Inspection, "feed", record_answer)
        tracker.first_commit_s = 0.0
        await connection.execute("insert into checked_commit values (set_config('work_mem', '5MB', false))")
        assert tracker.last_commit_s < answered_s[-1] < tracker.first_commit_s
        await connection.execute("drop table checked_commit")


async def test_pause_in_commits_is_recorded_after_failover(pair: Pair) -> None:
    loop = asyncio.get_running_loop()
    async with await pair.cluster.connect() as connection:
        await connection.execute("create table gap (n int)")
        began_s = loop.time()
        await connection.execute("insert into gap values (1)")
        committed_s = loop.time()
        await pair.fail_over()
        await connection.execute("create table if not exists gap (n int)")  # replication is asynchronous
        resumed_s = loop.time()
        await connection.execute("insert into gap values (2)")
        ended_s = loop.time()
    (event,) = await pair.cluster.wait_for_events("writes.resumed")
    before_ms, after_ms = event.detail["before_ms"], event.detail["after_ms"]
    assert isinstance(before_ms, int)
    assert isinstance(after_ms, int)
    assert event.epoch == 2
    assert 1000 * (resumed_s - committed_s) - 3 <= before_ms + after_ms <= 1000 * (ended_s - began_s) + 3
    assert isinstance(event.detail["seen_at_ms"], int)
