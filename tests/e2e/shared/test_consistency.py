"""Consistency check: no false mismatches under load, and injected corruption is detected."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import struct
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.cluster.ops.status import read_status
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.quoting import format_name
from holdfast.incident.forensics.consistency.operations import ComparisonProgress, Throttle, compare_standbys
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.prerequisites import find_server_user
from tests.support.cli import runner
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, other_node, wait_until_healthy
from tests.support.e2e.scenarios import wait_for_report
from tests.support.postgres.hostile import DATABASE, SCHEMA, TABLE, HostileDatabase

pytestmark = pytest.mark.live
BLOCK_BYTES = 8192
_XMIN_COMMITTED, _XMIN_INVALID = 0x0100, 0x0200
FAST = Throttle(1.0)


async def holdfast(cluster: LocalCluster, *arguments: str) -> tuple[int, dict[str, Any]]:
    """Run a command with ``--json``; return its exit status and output."""
    done = await asyncio.to_thread(runner.holdfast, *arguments, "--dir", cluster.layout.root, "--json")
    return done.returncode, json.loads(done.stdout)


@contextlib.asynccontextmanager
async def load(cluster: LocalCluster) -> AsyncIterator[None]:
    """Insert, update and delete rows continuously."""

    async def write(number: int) -> None:
        rng = random.Random(number)
        async with await connect(cluster.write_dsn) as connection:
            while True:
                key = rng.randrange(2000)
                await connection.execute(
                    "INSERT INTO busy VALUES (%s, repeat('x', %s)) ON CONFLICT (id) DO UPDATE SET v = excluded.v",
                    (key, rng.randrange(3000)),
                )
                await connection.execute("DELETE FROM busy WHERE id = %s", (rng.randrange(2000),))

    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("DROP TABLE IF EXISTS busy")
        await connection.execute("CREATE TABLE busy (id int PRIMARY KEY, v text)")
        await connection.execute("INSERT INTO busy SELECT i, repeat('y', 200) FROM generate_series(0, 1999, 2) AS i")
    writers = [asyncio.create_task(write(number)) for number in range(4)]
    try:
        yield
    finally:
        for writer in writers:
            writer.cancel()
        ended = await asyncio.gather(*writers, return_exceptions=True)
    assert all(isinstance(e, asyncio.CancelledError) for e in ended), ended


@pytest.mark.parametrize("rounds", [1, pytest.param(3, marks=pytest.mark.extended)])
async def test_no_mismatch_under_concurrent_writes(cluster: LocalCluster, rounds: int) -> None:
    seen: list[ComparisonProgress] = []
    async with load(cluster):
        for _ in range(rounds):
            results = await compare_standbys(cluster, (), (), FAST, check_indexes=False, progress=seen.append)
            assert [report.node for report in results] == [
                n for n in cluster.nodes if n != await current_leader(cluster)
            ]
            for report in results:
                assert report.is_consistent, report.mismatches
                assert report.skipped == ()
                assert report.rows > 500
    assert seen


@pytest.mark.extended
async def test_no_mismatch_for_concurrently_rewritten_table(cluster: LocalCluster) -> None:
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE moved AS SELECT i FROM generate_series(1, 200) AS i")

    moving: set[asyncio.Task[None]] = set()

    async def move() -> None:
        async with await connect(cluster.write_dsn) as connection:
            while True:
                await connection.execute("VACUUM FULL moved")

    moving.add(asyncio.create_task(move()))
    try:
        for _ in range(5):
            results = await compare_standbys(cluster, (), (), FAST, check_indexes=False, progress=lambda _: None)
            assert all(report.is_consistent for report in results), results
    finally:
        for task in moving:
            task.cancel()
        await asyncio.gather(*moving, return_exceptions=True)


async def test_hostile_database_is_compared_without_privilege_escalation(cluster: LocalCluster) -> None:
    dsn = cluster.superuser_dsn(await current_leader(cluster), "postgres")
    database = HostileDatabase(cluster.layout.root / "hostile")
    try:
        await (await database.create(dsn)).close()
        status, report = await holdfast(
            cluster, "check", "consistency", "--time-fraction=1", "--table", format_name(DATABASE, SCHEMA, TABLE)
        )
        assert status == 0
        assert {(node["rows"], len(node["skipped"])) for node in report["nodes"]} == {(3, 0)}
        assert database.take_evidence() == []
    finally:
        async with await connect(dsn) as admin:
            await admin.execute(database.format("DROP DATABASE IF EXISTS {database} (FORCE)"))
            await admin.execute(database.format("DROP ROLE IF EXISTS {owner}"))
        database.directory.rmdir()


async def test_invalid_node_or_table_is_rejected(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    for nodes, tables, arguments in (
        ((leader,), (), "is the primary"),
        (("n9",), (), "not a node of this cluster"),
        ((), ("app.public.nothing",), "--table app.public.nothing: no such table"),
    ):
        with pytest.raises(ConfigurationError, match=arguments):
            await compare_standbys(cluster, nodes, tables, FAST, check_indexes=False, progress=lambda _: None)


async def test_missing_row_is_detected_and_standby_is_excluded_from_reads(
    cluster: LocalCluster, installation: Installation
) -> None:
    victim = other_node(cluster, await current_leader(cluster))
    block = await create_corrupt_table(cluster, installation, "paid", victim, fix_checksum=True)
    status, document = await holdfast(cluster, "check", "consistency", "--time-fraction", "1.0")
    assert (status, document["consistent"], document["excluded"]) == (1, False, [victim])
    results = {node["node"]: node for node in document["nodes"]}
    (mismatch,) = results.pop(victim)["mismatches"]
    assert mismatch["table"] == f"{database_of(cluster)}.public.paid"
    assert (mismatch["missing"], mismatch["extra"], mismatch["different"]) == (1, 0, 0)
    assert (mismatch["keys"], mismatch["first_block"]) == (["(777)"], block)
    assert (mismatch["first_key"], mismatch["last_key"]) == ("(777)", "(777)")
    assert [node["mismatches"] for node in results.values()] == [[]]

    assert (await read_status(cluster)).unreadable_nodes == (victim,)
    port = cluster.file.ports.nodes[victim].postgres
    async with asyncio.timeout(TIMEOUT_S):  # until the proxy applies the exclusion
        while port in [await read_port(cluster) for _ in range(4)]:
            continue
    assert port not in [await read_port(cluster) for _ in range(10)]
    status, _ = await holdfast(
        cluster, "check", "consistency", "--table", f"{database_of(cluster)}.public.busy", "--time-fraction", "1.0"
    )
    assert status == 0, "the other tables are consistent"


@pytest.mark.extended
async def test_unreadable_page_is_reported_as_corruption(cluster: LocalCluster, installation: Installation) -> None:
    victim = cluster.nodes[-1] if await current_leader(cluster) != cluster.nodes[-1] else cluster.nodes[0]
    block = await create_corrupt_table(cluster, installation, "damaged", victim, fix_checksum=False)
    status, document = await holdfast(cluster, "check", "consistency", victim, "--time-fraction", "1.0")
    assert (status, document["consistent"], document["excluded"]) == (1, False, [victim])
    (damage,) = document["nodes"][0]["corruptions"]
    assert damage["node"] == victim
    assert f"{database_of(cluster)}.public.damaged: invalid page in block {block}" in damage["message"]
    assert document["nodes"][0]["rows"] > 500, "the other tables are still compared"


def database_of(cluster: LocalCluster) -> str:
    return str(psycopg.conninfo.conninfo_to_dict(cluster.write_dsn)["dbname"])


async def create_corrupt_table(
    cluster: LocalCluster, installation: Installation, table: str, victim: str, *, fix_checksum: bool
) -> int:
    """Create a table and hide row 777 in the standby's data file. Return the row's block number."""
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, v int) WITH (autovacuum_enabled = off)")
        await connection.execute(f"INSERT INTO {table} SELECT i, i * 100 FROM generate_series(1, 1000) AS i")
        cursor = await connection.execute(
            "SELECT pg_relation_filepath(tableoid), (ctid::text::point)[0]::int, (ctid::text::point)[1]::int "
            f"FROM {table} WHERE id = 777"
        )
        ((file, block, offset),) = await cursor.fetchall()
        # Set the hint bits now. Setting them after the checkpoint would send a full-page image to the standbys, which
        # would repair the corruption.
        await connection.execute(f"SELECT count(*) FROM {table} WHERE v > 0")
    await force_restartpoint(cluster, await current_leader(cluster), victim)
    await send_request(cluster, "/policy", {"paused": True})
    await wait_for_report(cluster, victim, lambda r: r.goal_state == "paused")
    row = RowLocation(str(file), int(str(block)), int(str(offset)))
    await asyncio.to_thread(hide_row, installation, cluster.layout.data_dir(victim), row, fix_checksum=fix_checksum)
    await send_request(cluster, "/policy", {"paused": False})
    await wait_until_healthy(cluster)
    return row.block


async def force_restartpoint(cluster: LocalCluster, leader: str, standby: str) -> None:
    """Flush the standby's pages and advance its redo point, so that replay does not overwrite the corruption."""
    async with await connect(cluster.superuser_dsn(leader, "postgres")) as connection:
        await connection.execute("CHECKPOINT")
        cursor = await connection.execute("SELECT pg_current_wal_insert_lsn()")
        (lsn,) = await cursor.fetchall()
    async with await connect(cluster.superuser_dsn(standby, "postgres")) as connection, asyncio.timeout(TIMEOUT_S):
        query = "SELECT 1 WHERE pg_last_wal_replay_lsn() >= %s"
        while not await (await connection.execute(query, lsn)).fetchall():  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.02)
        await connection.execute("CHECKPOINT")


async def read_port(cluster: LocalCluster) -> object:
    """Return the port of the server to which the read-only port routes a new session."""
    async with await connect(cluster.read_dsn) as connection:
        cursor = await connection.execute("SELECT inet_server_port()")
        ((port,),) = await cursor.fetchall()
    return port


@dataclass(frozen=True, slots=True)
class RowLocation:
    """Physical location of a row version."""

    file: str
    block: int
    offset: int


def hide_row(installation: Installation, data_dir: Path, row: RowLocation, *, fix_checksum: bool) -> None:
    """Make a row version invisible on a standby. With ``fix_checksum``, the page checksum stays valid."""

    def run(program: str, *arguments: str) -> None:
        subprocess.run(
            [installation.bin_dir / program, *arguments, "-D", data_dir], user=find_server_user(), check=True, cwd="/"
        )

    run("pg_ctl", "stop", "-m", "fast", "-w")
    with (data_dir / row.file).open("r+b") as relation:
        page_at = row.block * BLOCK_BYTES
        relation.seek(page_at + 24 + 4 * (row.offset - 1))
        (line_pointer,) = struct.unpack("=I", relation.read(4))
        infomask_at = page_at + (line_pointer & 0x7FFF) + 20
        relation.seek(infomask_at)
        (infomask,) = struct.unpack("=H", relation.read(2))
        relation.seek(infomask_at)
        relation.write(struct.pack("=H", infomask & ~_XMIN_COMMITTED | _XMIN_INVALID))
    if fix_checksum:
        run("pg_checksums", "--disable", "--no-sync")
        run("pg_checksums", "--enable", "--no-sync")
