"""Per-class limits: sessions that exceed them are stopped, and other sessions are unaffected."""

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.api.requests import send_request
from holdfast.cluster.status import read_status
from holdfast.core.model.event import Event
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import connect, current_leader, other_node, wait_for_events
from tests.support.installations import oldest_and_newest, version_id
from tests.support.metrics import scrape

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
REPORTS = {"application_names": ["reports"], "statement_timeout_ms": 1000, "idle_in_transaction_timeout_ms": 1000}


def stopped(events: tuple[Event, ...]) -> list[Event]:
    return [e for e in events if e.kind in ("session.cancelled", "session.ended")]


async def test_time_limits_apply_only_to_their_class(cluster: LocalCluster) -> None:
    async with await connect(cluster.write_dsn) as unlimited:
        await unlimited.execute("CREATE TABLE IF NOT EXISTS limited (id int)")
        await send_request(cluster, "/policy", {"classes": {"background": REPORTS}})
        try:
            free = asyncio.create_task(unlimited.execute("SELECT pg_sleep(4)"))
            async with await connect(make_conninfo(cluster.write_dsn, application_name="reports")) as reports:
                with pytest.raises(psycopg.errors.QueryCanceled):
                    await reports.execute("SELECT pg_sleep(600), 'a secret'")
                await reports.execute("BEGIN")
                await reports.execute("INSERT INTO limited VALUES (1)")
                events = await wait_for_events(cluster, lambda events: len(stopped(events)) == 2)
                with pytest.raises(psycopg.Error) as lost:
                    await reports.execute("COMMIT")
            await free
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
        assert lost.value.sqlstate == "57P01"
        cursor = await unlimited.execute("SELECT count(*) FROM limited")
        assert await cursor.fetchone() == (0,)
    cancelled, ended = stopped(events)
    assert (cancelled.kind, cancelled.rule, ended.kind, ended.rule) == (
        "session.cancelled",
        "limit.statement",
        "session.ended",
        "limit.idle",
    )
    assert cancelled.detail["application"] == "reports"
    assert cancelled.detail["statement"] == "select pg_sleep (?), ?"


@pytest.mark.extended
async def test_standby_enforces_limits_and_is_the_event_source(cluster: LocalCluster) -> None:
    standby = other_node(cluster, await current_leader(cluster))
    dsn = make_conninfo(await cluster.direct_dsn(standby), application_name="bi")
    async with await connect(dsn) as reports, await connect(dsn) as idle:
        await idle.execute("BEGIN")
        await idle.execute("SELECT 1")
        await send_request(cluster, "/policy", {"classes": {"background": {**REPORTS, "application_names": ["bi"]}}})
        try:
            with pytest.raises(psycopg.errors.QueryCanceled):
                await reports.execute("SELECT pg_sleep(30)")
            events = await wait_for_events(cluster, lambda events: len(bi_events(events)) == 2)
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
        with pytest.raises(psycopg.OperationalError):
            await idle.execute("COMMIT")
    assert {(e.source, e.rule) for e in bi_events(events)} == {(standby, "limit.idle"), (standby, "limit.statement")}


def bi_events(events: tuple[Event, ...]) -> list[Event]:
    return [e for e in stopped(events) if e.detail["application"] == "bi"]


@pytest.mark.parametrize(
    ("limit", "rule", "greedy", "used"),
    [
        ({"max_cpu_ms": 500}, "limit.cpu", "SELECT count(*) FROM generate_series(1, 10000000000)", "cpu_ms"),
        (
            {"max_temp_mib": 8},
            "limit.temp",
            "SELECT pg_sleep(600) FROM (SELECT i FROM generate_series(1, 10000000) i ORDER BY i % 7 OFFSET 0) s",
            "temp_bytes",
        ),
    ],
)
@pytest.mark.extended
async def test_resource_limit_cancels_heavy_statement_but_not_sleeping_one(
    cluster: LocalCluster, limit: dict[str, int], rule: str, greedy: str, used: str
) -> None:
    dsn = make_conninfo(cluster.write_dsn, application_name="greedy")
    async with await connect(dsn) as reports, await connect(dsn) as waiting:
        await send_request(cluster, "/policy", {"classes": {"background": {"application_names": ["greedy"], **limit}}})
        try:
            sleep = asyncio.create_task(waiting.execute("SELECT pg_sleep(4)"))
            with pytest.raises(psycopg.errors.QueryCanceled):
                await reports.execute(greedy)
            await reports.execute("SELECT 1")
            await sleep
            events = await wait_for_events(cluster, lambda events: any(e.rule == rule for e in events))
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
    (item,) = [e for e in stopped(events) if e.detail["application"] == "greedy" and e.rule == rule]
    limit_name = "limit_bytes" if used == "temp_bytes" else "limit_ms"
    assert int(str(item.detail[used])) > int(str(item.detail[limit_name]))


@pytest.mark.extended
async def test_blocking_limit_event_names_blocker_and_waiter(cluster: LocalCluster) -> None:
    dsns = [make_conninfo(cluster.write_dsn, application_name=name) for name in ("forgotten", "orders")]
    async with await connect(dsns[0]) as holder, await connect(dsns[1]) as orders:
        await holder.execute("CREATE TABLE held (id int)")
        await holder.execute("INSERT INTO held VALUES (1)")
        await holder.execute("BEGIN")
        await holder.execute("UPDATE held SET id = 2")
        limits = {"application_names": ["forgotten"], "max_blocking_ms": 500}
        await send_request(cluster, "/policy", {"classes": {"background": limits}})
        try:
            await orders.execute("UPDATE held SET id = 4711 WHERE id = 1")
            events = await wait_for_events(cluster, lambda events: any(e.rule == "limit.blocking" for e in events))
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
        with pytest.raises(psycopg.Error):
            await holder.execute("COMMIT")
    (item,) = [e for e in events if e.rule == "limit.blocking"]
    assert (item.kind, item.detail["application"], item.detail["waiting"]) == ("session.ended", "forgotten", 1)
    assert item.detail["longest_blocked"] == "app in app (orders): update held set id = ? where id = ?"


async def test_repeatedly_cancelled_statement_gets_index_suggestion_that_can_be_built(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    def suggested(events: tuple[Event, ...]) -> list[Event]:
        return [e for e in events[seen:] if e.kind == "index.suggested"]

    def find_suggestion(key: str) -> Any:
        (item,) = [item for item in run_index_json(cluster, "list")["suggestions"] if item["id"] == key]
        return item

    seen = len(await cluster.events())  # other tests leave suggestions in the shared cluster
    async with await connect(make_conninfo(cluster.write_dsn, application_name="reports")) as reports:
        await reports.execute("CREATE TABLE sold (id int, customer int, filler text)")
        await reports.execute("INSERT INTO sold SELECT i, i % 20000, repeat('x', 60) FROM generate_series(1, 100000) i")
        await reports.execute("ANALYZE sold")
        await send_request(cluster, "/policy", {"classes": {"background": {**REPORTS, "statement_timeout_ms": 100}}})
        try:
            for customer in (7, 8):
                with pytest.raises(psycopg.errors.QueryCanceled):
                    await reports.execute(
                        f"SELECT pg_sleep(600) FROM sold WHERE customer = {customer} AND id <> 1847110293"
                    )
            (event,) = suggested(await wait_for_events(cluster, lambda events: bool(suggested(events))))
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
    assert "1847110293" not in str(event)
    key = str(event.detail["statement_id"])
    item = find_suggestion(key)
    assert (item["id"], item["cancel_count"], item["status"], item["index"]["columns"]) == (
        key,
        2,
        "missing",
        ["customer"],
    )
    shown = run_index(cluster, "list").stdout
    assert f"{key}  missing" in shown
    assert "app: public.sold (customer), " in shown
    file = tmp_path / "index.sql"
    file.write_text(run_index(cluster, "migration", key).stdout)
    done = holdfast("migrate", "run", file, "--dbname", "app", "--dir", cluster.layout.root)
    assert done.returncode == 0, done.stderr
    assert find_suggestion(key)["status"] == "exists"
    assert "already exists" in run_index(cluster, "migration", key).stderr


def run_index(cluster: LocalCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    return holdfast("check", "index", *arguments, "--dir", cluster.layout.root)


def run_index_json(cluster: LocalCluster, *arguments: str) -> Any:
    done = run_index(cluster, *arguments, "--json")
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    return json.loads(done.stdout)


@pytest.mark.extended
async def test_limits_and_cancellations_appear_in_status_and_metrics(cluster: LocalCluster) -> None:
    limit, cancelled = "classes.counted.statement_timeout_ms", ("node_events_total", "session.cancelled")
    await send_request(cluster, "/policy", {"classes": {"counted": {**REPORTS, "application_names": ["counted"]}}})
    try:
        status, leader = await read_status(cluster), await current_leader(cluster)
        before = await scrape(status.metrics[leader])
        async with await connect(make_conninfo(cluster.write_dsn, application_name="counted")) as session:
            with pytest.raises(psycopg.errors.QueryCanceled):
                await session.execute("SELECT pg_sleep(600)")
        await wait_for_events(
            cluster, lambda events: any(e.detail["application"] == "counted" for e in stopped(events))
        )
        now = {name: await scrape(url) for name, url in status.metrics.items()}
    finally:
        await send_request(cluster, "/policy", {"classes": {"counted": None}})
    assert {status.policy_changes[limit], *(metrics["policy_setting", limit] for metrics in now.values())} == {1000}
    assert now[leader][cancelled] == before[cancelled] + 1
    assert [name for name in cluster.nodes if now[name]["node_primary",]] == [leader]
