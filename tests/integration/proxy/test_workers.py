"""Several worker processes as one proxy service."""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from ipaddress import IPv4Address
from itertools import accumulate
from pathlib import Path
from typing import Any, cast

import psutil
import psycopg
import pytest
import trustme
from prometheus_client.parser import text_string_to_metric_families

from holdfast.api.cluster_move import find_unready_proxies, list_own_proxies
from holdfast.api.procedure.hold import HoldError, hold_clients
from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.proxy_status import ProxyStatus
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.ramp import RampAction, RampRequest
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.features.deploy.vip.network import is_listening
from holdfast.proxy.admin.show_columns import TABLES
from tests.integration.proxy.test_encryption import write_certificate
from tests.support.dcs.cluster_client import create_client
from tests.support.dcs.fixtures import installation, own_etcd
from tests.support.dcs.harness import EtcdProcess
from tests.support.proxy.cluster import KEYS, SURVIVABLE, fetch, until
from tests.support.proxy.servers import Server
from tests.support.proxy.service import Connection, ProxyService

__all__ = ["installation", "own_etcd"]
pytestmark = pytest.mark.live

TIMED = "select array[statement_timestamp(), clock_timestamp()] from pg_sleep(0.02)"


@pytest.fixture
async def service(tmp_path: Path, own_etcd: EtcdProcess, shared_primary: Server) -> AsyncIterator[ProxyService]:
    made = ProxyService(tmp_path, own_etcd.settings())
    try:
        await made.cluster.serve(shared_primary, 1)
        await made.set_policy({})
        yield made
    finally:
        await made.close()


async def read_counters(service: ProxyService) -> dict[str, float]:
    families = text_string_to_metric_families(await (await service.get("/metrics")).text())
    return {f"{s.name}{s.labels}": s.value for f in families if f.type != "gauge" for s in f.samples}


async def measure_concurrency(clients: list[Connection]) -> int:
    """Keep all clients busy until each has run five statements, and return the most that the server ran at once."""
    intervals: list[list[Any]] = [[] for _ in clients]

    async def run(client: Connection, own: list[Any]) -> None:
        while min(map(len, intervals)) < 5:
            own.append(await fetch(client, TIMED))

    await asyncio.gather(*map(run, clients, intervals, strict=False))
    changes = sorted(change for own in intervals for start, end in own for change in ((start, 1), (end, -1)))
    return max(accumulate(step for _, step in changes))


async def test_killed_worker_loses_only_its_clients_and_its_replacement_has_its_state(service: ProxyService) -> None:
    await service.start()
    lost = await service.connect(1)
    kept = await service.connect(2)
    for client in (lost, kept):
        await client.execute("select 1")
    await service.wait_for_status(lambda s: s["clients"] == 2 and s["databases"]["app"]["transactions"] == 2)
    tables = {table: await service.console(f"show {table}") for table in TABLES}
    assert [row["cl_active"] for row in tables["pools"] if row["database"] == "app"] == [2]
    assert len({row["ptr"] for row in tables["clients"] if row["database"] == "app"}) == 2
    service.configure(default_pool_size=7)
    await service.console("reload")
    before = await read_counters(service)
    await kept.execute("begin")

    await asyncio.gather(service.replace_worker(1), kept.execute("commit"))
    with pytest.raises(psycopg.OperationalError):
        await lost.execute("select 1")
    await kept.execute("select 1")
    await service.replace_worker(2)
    after = await read_counters(service)
    assert all(after[name] >= value for name, value in before.items())
    assert [row["total_xact_count"] for row in await service.console("show stats") if row["database"] == "app"] == [2]
    assert [row["value"] for row in await service.console("show config") if row["key"] == "default_pool_size"] == ["7"]
    status = await service.status()
    assert [worker["restarts"] for worker in status["workers"]] == [1, 1]
    assert not describe_restrictions(cast(ProxyStatus, status))

    workers = psutil.Process(service.process.pid).children()
    assert is_listening(IPv4Address("127.0.0.1"), service.cluster.write_port)
    workers[0].suspend()
    service.process.kill()
    await until(lambda: not is_listening(IPv4Address("127.0.0.1"), service.cluster.write_port))


@pytest.mark.extended
async def test_hold_and_shutdown_wait_for_every_worker(service: ProxyService) -> None:
    await service.start(shutdown_timeout_s=600)
    clients = [await service.connect(number) for number in (1, 2)]
    operator = create_client(service.cluster.dcs)
    assert len(await list_own_proxies(operator)) == 1
    for client in clients:
        await client.execute("begin")
        with pytest.raises(HoldError, match="transactions stayed open"):
            async with hold_clients(operator, "the test", drain_timeout_ms=50):
                pass
        await client.execute("commit")

    await clients[1].execute("begin")
    main = psutil.Process(service.process.pid)
    for process in (*main.children(), main):
        process.terminate()  # as systemd does
    await service.wait_for_status(lambda status: status["workers"][0]["pid"] is None)
    assert await (await service.get("/health")).json() == {"healthy": False, "serving": False, "stopping": True}
    await clients[1].execute("commit")
    assert await service.process.wait() == 0
    assert not (await service.cluster.dcs.list(KEYS.proxy_epochs)).entries


@pytest.mark.extended
async def test_cluster_move_waits_for_every_worker(service: ProxyService) -> None:
    await service.start()
    await service.cluster.dcs.put(KEYS.cluster_move, ClusterMove("main", "next", "main").to_json())
    problems = await find_unready_proxies(create_client(service.cluster.dcs))
    assert [problem.partition("#")[2][:14] for problem in problems] == ["1 cannot serve", "2 cannot serve"]


@pytest.mark.extended
async def test_stopped_worker_is_reported_but_keeps_its_clients_and_delays_no_other(service: ProxyService) -> None:
    await service.start()
    client = await service.connect(1)
    pid = await service.find_pid(1)
    os.kill(pid, signal.SIGSTOP)
    await asyncio.gather(*(service.connect() for _ in range(12)))
    assert (await service.get("/health")).status == 200
    await service.wait_for_status(lambda status: "worker 1 does not respond" in str(status["findings"]))
    os.kill(pid, signal.SIGCONT)
    assert await fetch(client, "select 1") == 1


@pytest.mark.extended
async def test_worker_that_cannot_start_is_reported_and_its_connections_are_served(service: ProxyService) -> None:
    certificate, key = write_certificate(trustme.CA(), service.path.parent, "proxy")
    await service.start(tls_cert_file=certificate, tls_key_file=key)
    key.unlink()
    os.kill(await service.find_pid(1), signal.SIGKILL)
    await service.wait_for_status(lambda status: "It could not start" in str(status["findings"]))
    await asyncio.gather(*(service.connect(sslmode="require") for _ in range(12)))

    for expected in (b"the port is in use", b"proxy.tls_"):
        second = await asyncio.create_subprocess_exec(*service.argv, stderr=asyncio.subprocess.PIPE)
        assert expected in (await second.communicate())[1]
        assert second.returncode == 2
        if service.process.returncode is None:
            service.process.send_signal(signal.SIGINT)
            assert await service.process.wait() == 0


@pytest.mark.extended
async def test_reloaded_client_limit_applies_to_the_sum_and_to_a_replacement(service: ProxyService) -> None:
    await service.start()
    first = await service.connect(1)
    service.configure(max_client_conn=1, workers=3)
    service.process.send_signal(signal.SIGHUP)
    await service.wait_for_status(lambda status: "proxy.workers" in str(status["findings"]))
    service.path.write_text("invalid")
    with pytest.raises(psycopg.errors.ConfigFileError):
        await service.console("reload")
    await service.replace_worker(2)
    for _ in range(12):
        with pytest.raises(psycopg.OperationalError, match="too many clients"):
            await service.connect()
    await first.close()
    await service.wait_for_status(lambda status: not status["clients"])
    await service.connect()


@pytest.mark.extended
async def test_pool_is_limited_in_total_and_available_to_each_worker(service: ProxyService) -> None:
    await service.start(pool_mode="transaction", default_pool_size=3)
    groups = [[await service.connect(number) for _ in range(3)] for number in (1, 2)]
    assert await measure_concurrency(groups[0] + groups[1]) <= 3
    for client in groups[0]:
        await client.execute("begin")
    waiting = asyncio.gather(*(client.execute("begin") for client in groups[1]))
    await service.wait_for_status(lambda s: [(p["open"], p["waiting"]) for p in s["pools"]["write"]] == [(3, 3)])
    await service.replace_worker(1)
    await waiting


@pytest.mark.extended
async def test_stopped_worker_does_not_keep_the_whole_pool(service: ProxyService) -> None:
    await service.set_policy({"classes": {"normal": {"queue_timeout_ms": 60_000}}})
    await service.start(pool_mode="transaction", default_pool_size=2)
    other, *stopped = [await service.connect(number) for number in (2, 1, 1)]
    for client in stopped:
        await client.execute("begin")
    pid = await service.find_pid(1)
    os.kill(pid, signal.SIGSTOP)
    assert await fetch(other, "select 1") == 1
    os.kill(pid, signal.SIGCONT)
    for client in stopped:
        await client.execute("commit")
    await service.wait_for_status(lambda status: status["pools"]["write"][0]["open"] <= 2)
    assert await measure_concurrency([other, *stopped]) <= 2


@pytest.mark.extended
async def test_function_changed_through_another_worker_leaves_no_state_in_the_pool(service: ProxyService) -> None:
    await service.start(pool_mode="transaction", default_pool_size=2)
    author, caller, other = [await service.connect(number) for number in (1, 2, 2)]
    define = "create or replace function changed() returns void language plpgsql as 'begin {} end'"
    await author.execute(define.format("").encode())
    for _ in range(300):  # a frequent statement is not followed by a check of its own
        await caller.execute("select changed()")
    await author.execute(define.format("set work_mem = 7168;").encode())
    await service.console("show pools")  # reaches the second worker after the announcement
    await caller.execute("select changed()")
    assert await fetch(other, "show work_mem") == "4MB"
    await author.execute("drop function changed")


@pytest.mark.extended
async def test_drop_database_closes_the_idle_connections_of_other_workers(service: ProxyService) -> None:
    await service.start(pool_mode="transaction")
    owner = await service.connect(1, user="trusted", password="anything")
    await owner.execute("create database dropped")
    async with await service.connect(2, dbname="dropped") as client:
        await client.execute("select 1")
    await owner.execute("drop database dropped")


@pytest.mark.extended
@pytest.mark.parametrize(
    "policy",
    [
        {"max_concurrent_statements": 1},
        {"classes": {"normal": {"max_concurrent_statements": 1, "quota_scope": "user"}}},
    ],
    ids=["port", "quota"],
)
async def test_workers_take_turns_under_a_limit_of_one(service: ProxyService, policy: dict[str, Any]) -> None:
    await service.set_policy(policy)
    await service.start(workers=3)
    assert await measure_concurrency([await service.connect(number) for number in (1, 1, 1, 2, 3)]) == 1


@pytest.mark.extended
async def test_rate_quota_applies_to_the_sum(service: ProxyService) -> None:
    await service.set_policy({"classes": {"normal": {"max_statements_per_s": 10}}})
    await service.start()
    clients = [await service.connect(number) for number in (1, 2)]
    started_s = time.monotonic()
    await asyncio.gather(*(client.execute("select 1") for client in clients for _ in range(10)))
    assert time.monotonic() - started_s >= 1, "the bucket has ten tokens"


@pytest.mark.extended
async def test_query_on_probation_runs_in_one_worker_at_a_time(service: ProxyService) -> None:
    sql = "select pg_advisory_xact_lock_shared(7)"
    query = fingerprint(sql.encode())
    record = QuarantinedQuery(query.id, query.text, (1,), QuarantineState.PROBATION, "", 50, 1, 1000 * time.time())
    await service.cluster.dcs.put(KEYS.quarantined_queries + query.id, record.to_json())
    await service.start()
    blocker, *clients = [await service.connect(number) for number in (1, 1, 2)]
    await blocker.execute("select pg_advisory_lock(7)")
    running = asyncio.gather(*(fetch(client, sql) for client in clients))
    await service.wait_for_status(lambda s: [(q["in_flight"], q["waiting"]) for q in s["quarantine"]] == [(1, 1)])
    await blocker.close()
    await running


@pytest.mark.extended
async def test_ramp_starts_from_the_baseline_of_all_workers(service: ProxyService, shared_primary: Server) -> None:
    await service.start()
    clients = [await service.connect(number) for number in (1, 2) for _ in range(6)]
    confirmations = 0
    while confirmations < 10:  # both workers must have read the other's baseline
        await measure_concurrency(clients)
        confirmations += (await service.status())["admission"]["write"]["baseline"] == len(clients)
    await service.cluster.serve(shared_primary, 2)
    await service.wait_for_status(lambda status: status["epoch"] == 2)
    events = await service.cluster.wait_for_events("ramp.started", lambda found: len(found) == 2)
    assert {(event.source[-2:], event.detail["baseline"]) for event in events} == {("#1", 12), ("#2", 12)}


@pytest.mark.extended
async def test_replaced_worker_sheds_until_the_operator_ends_it(
    service: ProxyService, make_server: Callable[..., Server]
) -> None:
    primary = await asyncio.to_thread(make_server, "n1")
    standby = await asyncio.to_thread(make_server, "n2", primary)
    cluster = service.cluster
    await cluster.serve(primary, 1)
    await cluster.change_policy(shed_min_duration_s=300, ramp_min_duration_s=900)
    await service.start()
    for number in (1, 2):  # each worker knows the first primary
        await fetch(await service.connect(number), "select 1")
    await asyncio.to_thread(standby.promote)
    await cluster.serve(standby, 2)
    await cluster.wait_for_events("shed.started", lambda found: len(found) == 2)
    await service.replace_worker(2)
    await cluster.wait_for_events("shed.started", lambda found: len(found) == 3)
    jobs = [await service.connect(number, options=f"{SURVIVABLE} -c holdfast.class=background") for number in (1, 2)]
    for job in jobs:
        with pytest.raises(psycopg.errors.TooManyConnections):
            await job.execute("select 1")
    status = (await service.status())["admission"]["write"]
    assert (status["limit"], status["shed"]["min_duration_s"], status["shed"]["rejected"]) == (8, 300, 2)
    await cluster.dcs.put(KEYS.ramp_request, RampRequest(2, RampAction.END).to_json())
    await service.wait_for_status(lambda s: s["admission"]["write"]["limit"] is None)
    assert (await service.status())["admission"]["write"]["shed"] is None
