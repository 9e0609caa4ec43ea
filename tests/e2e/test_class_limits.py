"""Limits of time for classes: what lasts too long is stopped on the primary, and nothing else."""

from __future__ import annotations

import asyncio
import json
import subprocess
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.api.requests import send_request
from holdfast.model.event import Event
from holdfast.ops.status import read_status
from holdfast.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import another, connect, noted_by_all, the_leader
from tests.support.installations import oldest_and_newest, version_id
from tests.support.metrics import scrape

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
REPORTS = {"application_names": ["reports"], "statement_timeout_ms": 1000, "idle_in_transaction_timeout_ms": 1000}


def stopped(events: tuple[Event, ...]) -> list[Event]:
    return [e for e in events if e.kind in ("session.cancelled", "session.ended")]


async def test_one_class_is_kept_within_its_time_and_others_are_not(cluster: LocalCluster) -> None:
    async with await connect(cluster.write_dsn) as patient:
        await patient.execute("CREATE TABLE IF NOT EXISTS limited (id int)")
        await send_request(cluster, "/policy", {"classes": {"background": REPORTS}})
        try:
            free = asyncio.create_task(patient.execute("SELECT pg_sleep(4)"))
            async with await connect(make_conninfo(cluster.write_dsn, application_name="reports")) as reports:
                with pytest.raises(psycopg.errors.QueryCanceled):
                    await reports.execute("SELECT pg_sleep(600), 'a secret'")
                await reports.execute("BEGIN")
                await reports.execute("INSERT INTO limited VALUES (1)")
                events = await noted_by_all(cluster, lambda events: len(stopped(events)) == 2)
                with pytest.raises(psycopg.Error) as lost:
                    await reports.execute("COMMIT")
            await free
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
        assert lost.value.sqlstate == "57P01"
        cursor = await patient.execute("SELECT count(*) FROM limited")
        assert await cursor.fetchone() == (0,)
    cancelled, ended = stopped(events)
    assert (cancelled.kind, cancelled.rule, ended.kind, ended.rule) == (
        "session.cancelled", "limit.statement", "session.ended", "limit.idle",
    )  # fmt: skip
    assert cancelled.detail["application"] == "reports"
    assert cancelled.detail["statement"] == "select pg_sleep (?), ?"


async def test_a_standby_keeps_the_limits_too_and_is_named(cluster: LocalCluster) -> None:
    standby = another(cluster, await the_leader(cluster))
    dsn = make_conninfo(await cluster.direct_dsn(standby), application_name="bi")
    async with await connect(dsn) as reports, await connect(dsn) as idle:
        await idle.execute("BEGIN")
        await idle.execute("SELECT 1")
        await send_request(cluster, "/policy", {"classes": {"background": {**REPORTS, "application_names": ["bi"]}}})
        try:
            with pytest.raises(psycopg.errors.QueryCanceled):
                await reports.execute("SELECT pg_sleep(30)")
            events = await noted_by_all(cluster, lambda events: len(of_bi(events)) == 2)
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
        with pytest.raises(psycopg.OperationalError):
            await idle.execute("COMMIT")
    assert {(e.source, e.rule) for e in of_bi(events)} == {(standby, "limit.idle"), (standby, "limit.statement")}


def of_bi(events: tuple[Event, ...]) -> list[Event]:
    return [e for e in stopped(events) if e.detail["application"] == "bi"]


@pytest.mark.parametrize(
    ("limit", "rule", "greedy", "used"),
    [
        ({"max_cpu_ms": 500}, "limit.cpu", "SELECT count(*) FROM generate_series(1, 10000000000)", "cpu_ms"),
        (
            {"max_temp_mib": 8}, "limit.temp",
            "SELECT pg_sleep(600) FROM (SELECT i FROM generate_series(1, 10000000) i ORDER BY i % 7 OFFSET 0) s",
            "temp_bytes",
        ),
    ],
)  # fmt: skip
async def test_who_uses_too_much_is_stopped_and_who_only_waits_is_not(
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
            events = await noted_by_all(cluster, lambda events: any(e.rule == rule for e in events))
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
    (found,) = [e for e in stopped(events) if e.detail["application"] == "greedy" and e.rule == rule]
    limit_name = "limit_bytes" if used == "temp_bytes" else "limit_ms"
    assert int(str(found.detail[used])) > int(str(found.detail[limit_name]))


async def test_who_waited_for_a_lock_is_named_beside_who_held_it(cluster: LocalCluster) -> None:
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
            events = await noted_by_all(cluster, lambda events: any(e.rule == "limit.blocking" for e in events))
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
        with pytest.raises(psycopg.Error):
            await holder.execute("COMMIT")
    (found,) = [e for e in events if e.rule == "limit.blocking"]
    assert (found.kind, found.detail["application"], found.detail["waiting"]) == ("session.ended", "forgotten", 1)
    assert found.detail["longest_blocked"] == "app in app (orders): update held set id = ? where id = ?"


async def test_both_sides_of_a_deadlock_are_named(cluster: LocalCluster) -> None:
    def deadlocks(events: tuple[Event, ...]) -> list[Event]:
        return [e for e in events if e.kind == "session.deadlock"]

    names = "orders", "shipping"
    dsns = [make_conninfo(cluster.write_dsn, application_name=name) for name in names]
    async with await connect(dsns[0]) as orders, await connect(dsns[1]) as shipping:
        await orders.execute("CREATE TABLE locked (id int PRIMARY KEY, n int)")
        await orders.execute("INSERT INTO locked VALUES (1, 0), (2, 0)")
        for session, row in ((orders, 1), (shipping, 2)):
            await session.execute("BEGIN")
            await session.execute("UPDATE locked SET n = 1 WHERE id = %s", (row,))
        asked = (
            orders.execute("UPDATE locked SET n = 2 WHERE id = 2"),
            shipping.execute("UPDATE locked\n   SET n = 3, id = 1 WHERE id = 1"),
        )
        outcomes = await asyncio.gather(*asked, return_exceptions=True)
        assert sorted(isinstance(outcome, psycopg.errors.DeadlockDetected) for outcome in outcomes) == [False, True]
        (found,) = deadlocks(await noted_by_all(cluster, lambda events: bool(deadlocks(events))))
    loser, other = names if isinstance(outcomes[0], psycopg.Error) else names[::-1]
    assert (found.detail["application"], found.detail["user"]) == (loser, "app")
    assert f"app in app ({other})" in str(found.detail["others"])
    said = {loser: str(found.detail["statement"]), other: str(found.detail["others"])}
    assert "update locked set n = ? where id = ?" in said["orders"]
    assert "update locked set n = ?, id = ? where id = ?" in said["shipping"]


async def test_what_is_stopped_again_is_told_which_index_it_misses_and_a_command_builds_it(
    cluster: LocalCluster,
) -> None:
    def suggested(events: tuple[Event, ...]) -> list[Event]:
        return [e for e in events if e.kind == "index.suggested"]

    async with await connect(make_conninfo(cluster.write_dsn, application_name="reports")) as reports:
        await reports.execute("CREATE TABLE sold (id int, customer int, filler text)")
        await reports.execute("INSERT INTO sold SELECT i, i % 20000, repeat('x', 60) FROM generate_series(1, 100000) i")
        await reports.execute("ANALYZE sold")
        await send_request(cluster, "/policy", {"classes": {"background": {**REPORTS, "statement_timeout_ms": 100}}})
        try:
            for customer in (7, 8):
                with pytest.raises(psycopg.errors.QueryCanceled):
                    await reports.execute(f"SELECT pg_sleep(600) FROM sold WHERE customer = {customer} AND id <> 4711")
            (event,) = suggested(await noted_by_all(cluster, lambda events: bool(suggested(events))))
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
    assert "4711" not in str(event)
    key = str(event.detail["statement_id"])
    (found,) = answer(cluster, "list")["suggestions"]
    assert (found["id"], found["stopped"], found["standing"], found["index"]["columns"]) == (
        key, 2, "missing", ["customer"],
    )  # fmt: skip
    shown = index(cluster, "list").stdout
    assert f"{key}  missing" in shown
    assert "app: public.sold (customer), " in shown
    assert answer(cluster, "build", key)["name"] == "holdfast_sold_customer"
    assert answer(cluster, "list")["suggestions"][0]["standing"] == "there"
    assert "already exists" in index(cluster, "build", key).stderr
    assert answer(cluster, "drop-invalid") == {"dropped": []}


def index(cluster: LocalCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    return holdfast("index", *arguments, "--dir", cluster.layout.root)


def answer(cluster: LocalCluster, *arguments: str) -> Any:
    done = index(cluster, *arguments, "--json")
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    return json.loads(done.stdout)


async def test_limits_and_whom_they_stop_are_in_the_status_and_the_metrics(cluster: LocalCluster) -> None:
    limit, cancelled = "classes.counted.statement_timeout_ms", ("node_events_total", "session.cancelled")
    await send_request(cluster, "/policy", {"classes": {"counted": {**REPORTS, "application_names": ["counted"]}}})
    try:
        status, leader = await read_status(cluster), await the_leader(cluster)
        before = await scrape(status.metrics[leader])
        async with await connect(make_conninfo(cluster.write_dsn, application_name="counted")) as session:
            with pytest.raises(psycopg.errors.QueryCanceled):
                await session.execute("SELECT pg_sleep(600)")
        await noted_by_all(cluster, lambda events: any(e.detail["application"] == "counted" for e in stopped(events)))
        now = {name: await scrape(url) for name, url in status.metrics.items()}
    finally:
        await send_request(cluster, "/policy", {"classes": {"counted": None}})
    assert {status.policy_changes[limit], *(said["policy_setting", limit] for said in now.values())} == {1000}
    assert now[leader][cancelled] == before[cancelled] + 1
    assert [name for name in cluster.nodes if now[name]["node_primary",]] == [leader]
