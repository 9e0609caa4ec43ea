"""One cluster with TLS through its first backup, a crash, a switchover and a restore, operated by commands.

The tests run in this order, and the last one stops the cluster.
"""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.installation import Installation
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt, run_json
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import connect, current_leader, other_node, run_cluster
from tests.support.sandbox.fixtures import place

__all__ = ["place"]

pytestmark = pytest.mark.live

SCHEMA = """
CREATE TABLE IF NOT EXISTS orders (id serial PRIMARY KEY);
CREATE TABLE IF NOT EXISTS receipts (order_id int PRIMARY KEY REFERENCES orders);
CREATE OR REPLACE FUNCTION add_receipt() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO receipts VALUES (NEW.id); RETURN NULL; END';
CREATE OR REPLACE TRIGGER add_receipt AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION add_receipt()
"""
INSERT_ORDER = "INSERT INTO orders DEFAULT VALUES RETURNING id"
LIST_ORDERS = "SELECT id FROM orders JOIN receipts ON order_id = id ORDER BY id"


@pytest.fixture(scope="module")
def running(installation: Installation) -> Iterator[Path]:
    with run_cluster(installation, {}, tls=True) as root:
        yield root


async def test_first_backup_needs_no_configuration_and_appears_in_list_and_status(cluster: LocalCluster) -> None:
    assert "\nbackups     none: run `" in (await attempt(cluster, "status")).stdout
    assert (await run_json(cluster, "backup", "list"))["backups"] == list(cluster.layout.backups.iterdir()) == []

    backup = await run_json(cluster, "backup", "create")
    listing = await run_json(cluster, "backup", "list")
    assert [(entry["backup"], entry["state"]) for entry in listing["backups"]] == [(backup, "unverified")]
    assert [(w["start_lsn"], w["missing_segment"]) for w in listing["windows"]] == [(backup["stop_lsn"], None)]
    status = (await attempt(cluster, "status")).stdout
    for fragment in (f"newest: {backup['label']} (full, ", "), unverified\n", " recoverable from ", " archive lag: "):
        assert fragment in status


async def test_crash_under_load_loses_no_write_and_is_reported(cluster: LocalCluster, tmp_path: Path) -> None:
    former = await current_leader(cluster)
    output = tmp_path / "result.json"
    options = ("--seed", 7, "--output", output, "--report", tmp_path / "report")
    done = await attempt(cluster, "lab", "drill", "run", "primary-crash", *options)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(output.read_text())
    assert result["writes"]["acknowledged"] > 0
    assert result["writes"]["lost"] == result["writes"]["duplicated"] == 0
    assert result["rejoined"]
    assert await current_leader(cluster) == result["new_primary"] != former
    incidents = await attempt(cluster, "incident", "list")
    assert former in incidents.stdout
    assert result["new_primary"] in incidents.stdout


async def test_switchover_keeps_a_writing_session_and_its_commits(cluster: LocalCluster) -> None:
    target = other_node(cluster, await current_leader(cluster))
    acknowledged = []
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute(SCHEMA)
        switchover = asyncio.create_task(run_json(cluster, "switchover", "--to", target))
        while not switchover.done():
            acknowledged += await (await connection.execute(INSERT_ORDER)).fetchall()
            await asyncio.wait([switchover], timeout=0.02)
        assert switchover.result()["ok"]
        assert await (await connection.execute(LIST_ORDERS)).fetchall() == acknowledged
    assert await current_leader(cluster) == target


async def test_restore_has_the_commits_of_every_timeline(
    cluster: LocalCluster, installation: Installation, place: Path
) -> None:
    if not (await run_json(cluster, "backup", "list"))["backups"]:  # only this test was selected
        await run_json(cluster, "backup", "create")
    await fetch(cluster.write_dsn, f"{SCHEMA}; {INSERT_ORDER}")
    orders = await fetch(cluster.write_dsn, LIST_ORDERS)
    ((lsn,),) = await fetch(cluster.write_dsn, "SELECT (pg_logical_emit_message(true, 'test', '') - '0/0')::bigint")
    await run_json(cluster, "down")
    assert Lsn.parse((await run_json(cluster, "backup", "list"))["windows"][0]["end_lsn"]) > lsn

    root = place / "restored"
    environment = {"HOLDFAST_PG_BINDIR": str(installation.bin_dir)}
    check = ("restore", "--from", cluster.layout.node_config("n1"), "--dry-run")
    done = await asyncio.to_thread(holdfast, *check, environment=environment)
    assert (done.returncode, "has no gap" in done.stdout) == (0, True), done.stdout + done.stderr
    try:
        for command in (("restore", "--from", cluster.layout.root), ("up",)):
            done = await asyncio.to_thread(holdfast, *command, "--dir", root, environment=environment)
            assert done.returncode == 0, done.stdout + done.stderr
        restored_dsn = LocalCluster.open(root).write_dsn
        assert await fetch(restored_dsn, LIST_ORDERS) == orders
        (new_order,) = await fetch(restored_dsn, INSERT_ORDER)
        assert new_order > max(orders)
    finally:
        await asyncio.to_thread(holdfast, "down", "--dir", root)
