"""The upgrade of a local cluster from the oldest to the newest installed PostgreSQL."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.cluster.cluster_config import read_config
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import TIMEOUT_S, cluster, connect, current_leader, run_cluster
from tests.support.installations import oldest_and_newest, readable

__all__ = ["cluster"]

VERSIONS = oldest_and_newest()
pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(900),
    pytest.mark.skipif(len({found.major for found in VERSIONS}) < 2, reason="needs two major versions"),
]
TRACES_QUERY = """
SELECT rolname FROM pg_roles UNION ALL SELECT tgname FROM pg_trigger
UNION ALL SELECT slot_name FROM pg_replication_slots WHERE slot_name NOT LIKE 'holdfast\\_n_'
UNION ALL SELECT pubname FROM pg_publication
UNION ALL SELECT evtname FROM pg_event_trigger
UNION ALL SELECT nspname FROM pg_namespace WHERE nspname NOT LIKE 'pg\\_%' ORDER BY 1
"""
ADDED_OBJECTS_QUERY = """
SELECT name FROM (
    SELECT oid, relname FROM pg_class UNION ALL SELECT oid, proname FROM pg_proc
    UNION ALL SELECT oid, extname FROM pg_extension UNION ALL SELECT oid, evtname FROM pg_event_trigger
    UNION ALL SELECT oid, nspname FROM pg_namespace) AS objects (oid, name)
 WHERE oid >= 16384 AND name !~ '^(events|pg_toast|public$)'
"""


@pytest.fixture(scope="module")
def running() -> Iterator[Path]:
    with run_cluster(readable(VERSIONS[0]), {"wal_level": "logical", "work_mem": "5MB"}) as root:
        try:
            yield root
        finally:
            holdfast("down", "--dir", root)


def build_start_arguments(root: Path) -> tuple[str, ...]:
    return "upgrade", "major", "start", "--dir", str(root), "--bin-dir", str(readable(VERSIONS[-1]).bin_dir)


async def run(*arguments: object) -> str:
    done = await asyncio.to_thread(holdfast, *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def query(dsn: str, statement: str) -> list[tuple[Any, ...]]:
    async with await connect(dsn) as session:
        cursor = await session.execute(statement.encode())
        return await cursor.fetchall() if cursor.description else []


async def kill_start_at(root: Path, text: str) -> None:
    command = [sys.executable, "-m", "holdfast.cli", *build_start_arguments(root)]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    assert process.stdout is not None
    while text not in (line := (await process.stdout.readline()).decode()):
        assert line, "the command has ended"
    process.kill()
    await process.wait()


async def test_preflight_reports_all_reasons_and_changes_nothing(cluster: LocalCluster) -> None:
    primary, root = await current_leader(cluster), cluster.layout.root
    postgres, refused = cluster.superuser_dsn(primary, "postgres"), cluster.superuser_dsn(primary, "refused")
    await query(postgres, "CREATE DATABASE refused")
    await query(refused, "CREATE TABLE routines (id int PRIMARY KEY, routine regproc)")
    await query(refused, "CREATE TABLE documents (body json); CREATE MATERIALIZED VIEW totals AS SELECT 1")
    before = await query(refused, TRACES_QUERY)

    done = await asyncio.to_thread(holdfast, *build_start_arguments(root))

    assert done.returncode == 1, done.stderr
    for name in ("public.routines.routine", "documents", "public.totals"):
        assert name in done.stderr
    assert await query(refused, TRACES_QUERY) == before
    assert not cluster.layout.upgrade_target.root.exists()
    assert "no major upgrade" in await run("upgrade", "major", "status", "--dir", root)
    await query(postgres, "DROP DATABASE refused WITH (FORCE)")


async def test_abort_after_a_kill_leaves_no_trace(cluster: LocalCluster) -> None:
    dsn, root = await cluster.direct_dsn(await current_leader(cluster)), cluster.layout.root
    before = await query(dsn, TRACES_QUERY)
    await kill_start_at(root, "recovering the copy")

    await run("upgrade", "major", "abort", "--dir", root)

    assert await query(dsn, TRACES_QUERY) == before
    assert (await read_config(cluster)).config.hba == ()
    assert not cluster.layout.upgrade_target.root.exists()


async def test_killed_start_resumes_under_writes_and_clients_keep_their_address(cluster: LocalCluster) -> None:
    root, dsn, count = cluster.layout.root, cluster.write_dsn, 0
    await query(dsn, "CREATE TABLE events (id serial PRIMARY KEY)")

    async def write() -> None:
        nonlocal count
        async with await connect(dsn) as session:
            while not is_done.is_set():
                await session.execute("INSERT INTO events DEFAULT VALUES")
                count += 1
                await asyncio.sleep(0.01)

    is_done = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        group.create_task(write())
        await kill_start_at(root, "running pg_upgrade")  # the logical slots are then older than the second copy
        await run(*build_start_arguments(root))
        is_done.set()
    status = await asyncio.to_thread(holdfast, "status", "--dir", cluster.layout.upgrade_target.root)
    assert "primary" in status.stdout
    assert "holdfast_subscriptions" not in status.stdout
    await run("upgrade", "major", "cutover", "--dir", root)
    await run("upgrade", "major", "finish", "--dir", root)
    assert json.loads(await run("incident", "lost", "show", "--dir", root, "--json"))["doubts"] == []
    await run("down", "--dir", root)
    assert json.loads(await run("up", "--dir", root, "--json"))["write_port"] == cluster.file.ports.write

    assert not cluster.is_running()
    async with asyncio.timeout(TIMEOUT_S):
        facts = "current_setting('server_version_num')::int / 10000, current_setting('work_mem')"
        assert await query(dsn, f"SELECT count(*), {facts} FROM events") == [(count, VERSIONS[-1].major, "5MB")]
        await query(dsn, "INSERT INTO events DEFAULT VALUES; ALTER TABLE events ADD note text")
        for database in ("app", "template1"):
            assert await query(make_conninfo(dsn, dbname=database), ADDED_OBJECTS_QUERY) == []
