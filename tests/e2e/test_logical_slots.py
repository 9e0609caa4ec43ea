"""Logical slots on a real cluster: copies, switchovers, gaps and the command."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.cluster.switchover import dry_run_switchover, switch_over
from holdfast.core.model.errors import HoldfastError
from holdfast.features.cdc.operations import clear_gap, read_slots
from holdfast.features.cdc.types import SlotMarker, SlotsReport
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_until_healthy,
)
from tests.support.e2e.health import wait_for_new_leader
from tests.support.e2e.scenarios import (
    force_failover,
    frozen,
    make_asynchronous,
    policy_cluster,
    process_of,
    wait_for_report,
)
from tests.support.metrics import scrape

__all__ = ["policy_cluster"]
pytestmark = [pytest.mark.live, pytest.mark.timeout(400)]
CREATE = "SELECT pg_create_logical_replication_slot('orders_cdc', 'test_decoding')"
ADVANCE = "SELECT pg_replication_slot_advance('orders_cdc', pg_current_wal_flush_lsn())"
NAMES = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' ORDER BY 1"


@pytest.fixture(scope="module")
def parameters() -> Mapping[str, str]:
    return {"wal_level": "logical"}


@pytest.fixture(autouse=True)
async def _drop_slots(cluster: LocalCluster) -> AsyncIterator[None]:
    await fetch(cluster, "DROP TABLE IF EXISTS orders; CREATE TABLE orders (id int)")
    yield
    await fetch(cluster, f"SELECT pg_drop_replication_slot(slot_name) FROM ({NAMES}) slots")
    await read_slots(cluster)  # updates the DCS; otherwise, a failover in the next test would report them as lost


async def fetch(cluster: LocalCluster, query: str, node: str | None = None, database: str = "app") -> list[Any]:
    """Return the first column of a query on ``node``, by default the primary."""
    async with await connect(cluster.superuser_dsn(node or await current_leader(cluster), database)) as connection:
        cursor = await connection.execute(query.encode())
        return [row[0] for row in await cursor.fetchall()] if cursor.description else []


async def wait_for(condition: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(HoldfastError, psycopg.OperationalError):  # a standby may be restarting
                if await condition():
                    return
            await asyncio.sleep(0.1)


async def wait_for_rows(cluster: LocalCluster, query: str, node: str, expected: list[Any]) -> None:
    async def has_rows() -> bool:
        return await fetch(cluster, query, node) == expected

    await wait_for(has_rows)


async def wait_for_slots(cluster: LocalCluster, wanted: Callable[[SlotsReport], object], *, step: str = "") -> None:
    """Wait for a report, and meanwhile run the consumer's statement ``step``."""
    last = None

    async def is_wanted() -> object:
        nonlocal last
        if step:
            await fetch(cluster, step)
        return wanted(last := await read_slots(cluster))

    try:
        await wait_for(is_wanted)
    except TimeoutError:
        pytest.fail(f"timed out; the last report was {last}")


def is_ready(report: SlotsReport) -> bool:
    return bool(report.slots) and all(len(slot.ready_on) == 2 for slot in report.slots)


async def is_unprotected_everywhere(cluster: LocalCluster, slot: str) -> bool:
    markers = (cluster.layout.data_dir(node) / "pg_replslot" / slot / "holdfast.json" for node in cluster.nodes)
    return all(SlotMarker.from_json(path.read_bytes()).is_unprotected for path in markers)


async def switch_when_possible(cluster: LocalCluster) -> None:
    await wait_until_healthy(cluster)
    await wait_for(lambda: dry_run_switchover(cluster, None))
    await switch_over(cluster, None)


async def read_orders(cluster: LocalCluster) -> list[int]:
    changes = await fetch(cluster, "SELECT data FROM pg_logical_slot_peek_changes('orders_cdc', NULL, NULL)")
    return [int(change.rpartition(":")[2]) for change in changes if change.startswith("table public.orders")]


async def test_slot_follows_switchover_with_unconsumed_changes(cluster: LocalCluster) -> None:
    await fetch(cluster, CREATE)
    await wait_for_slots(cluster, is_ready, step=ADVANCE)
    standby = other_node(cluster, await current_leader(cluster))
    logs = [path.read_text() for path in cluster.layout.node(standby).rglob("postgresql-*.log")]
    assert logs
    assert not any("starting logical decoding" in text for text in logs)
    await fetch(cluster, "INSERT INTO orders VALUES (1)")
    shown = await asyncio.to_thread(holdfast, "status", "slots", "--dir", cluster.layout.root)
    assert "orders_cdc  app" in shown.stdout
    await switch_when_possible(cluster)
    await fetch(cluster, "INSERT INTO orders VALUES (2)")
    assert await read_orders(cluster) == [1, 2]
    await wait_until_healthy(cluster)


@pytest.mark.extended
async def test_copied_files_decode_transaction_that_spans_the_restart_lsn(cluster: LocalCluster) -> None:
    """At the slot's restart_lsn a transaction is running, so only the saved snapshot makes decoding consistent."""
    leader = await current_leader(cluster)
    for node in cluster.nodes:
        await wait_for_rows(cluster, NAMES, node, [])
    assert (await asyncio.to_thread(holdfast, "pause", "--dir", cluster.layout.root)).returncode == 0
    await wait_for_report(cluster, leader, lambda report: report.goal_state == "paused")
    await fetch(cluster, "SELECT pg_create_logical_replication_slot('orders_cdc', 'test_decoding', false, true)")
    dsn = cluster.superuser_dsn(leader, "app")
    async with await connect(dsn) as first, await connect(dsn) as second:
        await first.execute("BEGIN; INSERT INTO orders VALUES (1)")
        await fetch(cluster, "CHECKPOINT")  # writes a record of the running transactions
        await second.execute("BEGIN; INSERT INTO orders VALUES (2)")
        await first.execute("COMMIT")
        for _ in range(2):
            await fetch(cluster, "CHECKPOINT")
            await fetch(cluster, "SELECT count(*) FROM pg_logical_slot_get_changes('orders_cdc', NULL, NULL)")
        await second.execute("COMMIT")
    await wait_for_slots(cluster, lambda report: str(report.list_not_ready()).count("cluster is paused") == 2)
    assert (await asyncio.to_thread(holdfast, "resume", "--dir", cluster.layout.root)).returncode == 0
    await wait_for_slots(cluster, is_ready)
    await wait_until_healthy(cluster)
    await cluster.kill_postgres(leader)
    await wait_for_new_leader(cluster, leader)
    assert await read_orders(cluster) == [2]
    assert await fetch(cluster, "SELECT two_phase FROM pg_replication_slots WHERE slot_name = 'orders_cdc'") == [True]
    await wait_for_slots(cluster, is_ready, step=ADVANCE)
    await wait_for_slots(cluster, lambda report: report.gaps)  # the slot was read with an SQL function
    await clear_gap(cluster, "orders_cdc")


@pytest.mark.extended
async def test_slot_that_is_not_ready_blocks_switchover_and_is_reported_as_gap(cluster: LocalCluster) -> None:
    place, target = ("--dir", cluster.layout.root), other_node(cluster, await current_leader(cluster))

    async def configure(statement: str) -> bool:
        for node in cluster.nodes:
            await fetch(cluster, statement, node)
            await fetch(cluster, "SELECT pg_reload_conf()", node)
        return True

    await configure("ALTER SYSTEM SET hot_standby_feedback = off")
    await fetch(cluster, CREATE)
    await wait_for_slots(cluster, lambda r: str(r.list_not_ready()).count("hot_standby_feedback") == 2, step=ADVANCE)
    await wait_until_healthy(cluster)
    await wait_for(lambda: dry_run_switchover(cluster, target, lose_slots=True))
    switchover = ("switchover", "--to", target)
    for command in (
        switchover,
        (*switchover, "--force"),
        ("switchover", "--dry-run"),
        ("check", "failover"),
        ("status", "slots"),
    ):
        done = await asyncio.to_thread(holdfast, *command, *place)
        assert 'slot "orders_cdc" is not ready on n' in done.stdout + done.stderr
    assert (await asyncio.to_thread(holdfast, "switchover", "--lose-slots", "--to", target, *place)).returncode == 0
    assert await fetch(cluster, NAMES) == []
    await wait_for_report(cluster, target, lambda report: "slot_lost" in [f.code for f in report.findings])
    await fetch(cluster, CREATE)
    shown = await asyncio.to_thread(holdfast, "status", "slots", "--json", *place)
    assert (shown.returncode, [gap["name"] for gap in json.loads(shown.stdout)["gaps"]]) == (1, ["orders_cdc"])
    assert (await asyncio.to_thread(holdfast, "status", "slots", "--clear-gap", "orders_cdc", *place)).returncode == 0
    await wait_for_slots(cluster, lambda report: not report.gaps)
    await wait_for(lambda: configure("ALTER SYSTEM RESET hot_standby_feedback"))


@pytest.mark.extended
async def test_recreated_slot_replaces_copies_and_dropped_slots_release_everything(cluster: LocalCluster) -> None:
    await fetch(cluster, "CREATE DATABASE other")
    await fetch(cluster, "SELECT pg_create_logical_replication_slot('other_cdc', 'test_decoding')", database="other")
    await fetch(cluster, CREATE)
    await wait_for_slots(cluster, is_ready, step=ADVANCE)  # other_cdc has no consumer
    await switch_when_possible(cluster)
    await fetch(cluster, "DROP DATABASE other")
    await fetch(
        cluster, f"SELECT pg_drop_replication_slot('orders_cdc'); {CREATE.replace('test_decoding', 'pgoutput')}"
    )
    await wait_for_slots(cluster, lambda report: is_ready(report) and not report.gaps, step=ADVANCE)
    for node in cluster.nodes:
        await wait_for_rows(cluster, "SELECT plugin FROM pg_replication_slots WHERE datoid > 0", node, ["pgoutput"])
    await fetch(cluster, "SELECT pg_drop_replication_slot('orders_cdc')")
    for node in cluster.nodes:  # this includes the feedback that the former primary had received
        held = "SELECT slot_name FROM pg_replication_slots WHERE coalesce(xmin, catalog_xmin) IS NOT NULL"
        await wait_for_rows(cluster, held, node, [])
    assert (await read_slots(cluster)).gaps == ()


@pytest.mark.extended
async def test_failover_reports_new_slot_and_direct_consumer_but_not_relayed_one(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    await fetch(cluster, "CREATE ROLE capturer LOGIN REPLICATION PASSWORD 'pw'")
    direct_dsn = make_conninfo(cluster.superuser_dsn(leader, "app"), replication="database")
    proxy_dsn = make_conninfo(cluster.write_dsn, user="capturer", password="pw", replication="database")
    for name in ("direct", "relayed"):
        await fetch(cluster, CREATE.replace("orders_cdc", name))
    advance = f"SELECT pg_replication_slot_advance(slot_name, pg_current_wal_flush_lsn()) FROM ({NAMES}) slots"
    await wait_for_slots(cluster, is_ready, step=advance)
    await wait_until_healthy(cluster)
    async with contextlib.AsyncExitStack() as stack:
        for name, dsn in (("relayed", proxy_dsn), ("direct", direct_dsn)):
            consumer = await connect(dsn)
            stack.push_async_callback(consumer.close)
            consumer.pgconn.send_query(f"START_REPLICATION SLOT {name} LOGICAL 0/0".encode())
            await wait_for_rows(
                cluster, f"SELECT active FROM pg_replication_slots WHERE slot_name = '{name}'", leader, [True]
            )
        await wait_for_report(cluster, leader, lambda r: [f.code for f in r.findings].count("consumer_direct") == 1)
        await wait_for(lambda: is_unprotected_everywhere(cluster, "direct"))
        creator = await connect(proxy_dsn)
        stack.push_async_callback(creator.close)
        await creator.execute("CREATE_REPLICATION_SLOT young LOGICAL test_decoding")
        await cluster.kill_postgres(leader)
    await wait_for_new_leader(cluster, leader)
    await wait_for_slots(cluster, lambda report: report.gaps)
    assert {gap.name for gap in (await read_slots(cluster)).gaps} == {"direct", "young"}
    assert await fetch(cluster, NAMES) == ["direct", "relayed"]
    for name in ("direct", "young"):
        await clear_gap(cluster, name)
    assert (await read_slots(cluster)).gaps == ()


@pytest.mark.extended
async def test_failover_reports_direct_consumer_that_no_sample_has_shown(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    await fetch(cluster, CREATE)
    await wait_for_slots(cluster, is_ready, step=ADVANCE)
    await wait_until_healthy(cluster)
    await fetch(cluster, "INSERT INTO orders VALUES (1)")
    assert not await is_unprotected_everywhere(cluster, "orders_cdc")
    async with frozen(process_of(cluster, leader)):
        consumer = await connect(make_conninfo(cluster.superuser_dsn(leader, "app"), replication="database"))
        try:
            consumer.pgconn.send_query(b"START_REPLICATION SLOT orders_cdc LOGICAL 0/0")
            await wait_for_rows(cluster, "SELECT total_txns > 0 FROM pg_stat_replication_slots", leader, [True])
        finally:
            await consumer.close()
        await wait_for_rows(cluster, "SELECT active FROM pg_replication_slots WHERE datoid > 0", leader, [False])
    await wait_for_report(cluster, leader, lambda report: "consumer_direct" in [f.code for f in report.findings])
    await wait_for(lambda: is_unprotected_everywhere(cluster, "orders_cdc"))
    await cluster.kill_postgres(leader)
    await wait_for_new_leader(cluster, leader)
    await wait_for_slots(cluster, lambda report: [gap.name for gap in report.gaps] == ["orders_cdc"])
    await clear_gap(cluster, "orders_cdc")


@pytest.mark.extended
async def test_brief_relayed_consumers_are_not_taken_for_direct_ones(cluster: LocalCluster) -> None:
    await wait_until_healthy(cluster)
    leader = await current_leader(cluster)
    await fetch(cluster, "CREATE ROLE brief LOGIN REPLICATION PASSWORD 'pw'")
    dsn = make_conninfo(cluster.write_dsn, user="brief", password="pw", replication="database")
    starts = {"brief_a": "0/0", "brief_b": "0/1", "brief_c": "0/1"}
    for name in (*starts, "orders_cdc"):
        await fetch(cluster, CREATE.replace("orders_cdc", name))
    await fetch(cluster, "INSERT INTO orders VALUES (1)")
    for name, lsn in starts.items():
        consumer = await connect(dsn)
        try:
            consumer.pgconn.send_query(f"START_REPLICATION SLOT {name} LOGICAL {lsn}".encode())
            has_decoded = f"SELECT total_txns > 0 FROM pg_stat_replication_slots WHERE slot_name = '{name}'"
            await wait_for_rows(cluster, has_decoded, leader, [True])
        finally:
            await consumer.close()
    assert await read_orders(cluster) == [1]  # the control: its warning follows a sample of all counts
    report = await wait_for_report(
        cluster, leader, lambda r: any(f.code == "consumer_direct" and "orders_cdc" in str(f) for f in r.findings)
    )
    assert [finding.code for finding in report.findings].count("consumer_direct") == 1


@pytest.mark.extended
async def test_former_primary_reports_slot_that_its_agent_had_not_seen(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    async with frozen(process_of(cluster, before.committed.leader.node)):
        await fetch(cluster, CREATE)
        after = await force_failover(cluster, before)
    await wait_for_report(cluster, after.committed.leader.node, lambda r: "slot_lost" in [f.code for f in r.findings])
    await wait_until_healthy(cluster)
    assert [gap.name for gap in (await read_slots(cluster)).gaps] == ["orders_cdc"]
    await clear_gap(cluster, "orders_cdc")


@pytest.mark.extended
async def test_asynchronous_failover_reports_slot_of_relayed_consumer(policy_cluster: LocalCluster) -> None:
    cluster = policy_cluster
    await fetch(cluster, "CREATE ROLE streamer LOGIN REPLICATION PASSWORD 'pw'")
    await fetch(cluster, CREATE)
    await wait_for_slots(cluster, is_ready, step=ADVANCE)
    await wait_until_healthy(cluster)
    await make_asynchronous(cluster)
    dsn = make_conninfo(cluster.write_dsn, user="streamer", password="pw", replication="database")
    async with contextlib.AsyncExitStack() as stack:
        consumer = await connect(dsn)
        stack.push_async_callback(consumer.close)
        consumer.pgconn.send_query(b"START_REPLICATION SLOT orders_cdc LOGICAL 0/0")
        await wait_for(lambda: is_unprotected_everywhere(cluster, "orders_cdc"))
        after = await force_failover(cluster, await read_cluster_state(cluster))
    await wait_for_report(cluster, after.committed.leader.node, lambda r: "slot_lost" in [f.code for f in r.findings])
    (gap,) = (await read_slots(cluster)).gaps
    assert (gap.name, "replication was asynchronous" in gap.reason) == ("orders_cdc", True)
    assert await fetch(cluster, NAMES) == ["orders_cdc"]
    await wait_until_healthy(cluster)
    await clear_gap(cluster, "orders_cdc")


async def test_metric_grows_until_the_consumer_confirms(cluster: LocalCluster) -> None:
    url = cluster.topology.addresses[await current_leader(cluster)].api_url + "/metrics"

    async def read_unconfirmed_s() -> float:
        return (await scrape(url)).get(("slot_unconfirmed_seconds", "orders_cdc"), -1)

    async def has_grown() -> bool:
        return await read_unconfirmed_s() > 3

    async def has_fallen() -> bool:
        await fetch(cluster, "INSERT INTO orders VALUES (1)")
        await fetch(cluster, ADVANCE)
        return 0 <= await read_unconfirmed_s() < 3

    await fetch(cluster, CREATE)
    await wait_for(has_grown)
    await wait_for(has_fallen)
    await wait_for_slots(cluster, is_ready, step=ADVANCE)  # the standbys must not restart during the next test
