"""`holdfast migrate` through the proxy of a cluster."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.features.migrate.types import Method
from holdfast.postgres.installation import Installation
from holdfast.system.waiting import Wait
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli import runner
from tests.support.e2e.fixtures import connect, current_leader, wait_until_healthy
from tests.support.features.migrate.manual import read_sql_blocks
from tests.support.features.migrate.schemas import APPS, apply_django_migrations, dump_schema

pytestmark = pytest.mark.live

_ROWS = {
    "contenttypes_0001_initial": "django_content_type (name, app_label, model) SELECT 'n', 'app', n",
    "auth_0001_initial": """auth_permission (name, content_type_id, codename) SELECT 'n', n, n FROM numbers;
        INSERT INTO auth_user (password, last_login, is_superuser, username, first_name, last_name, email, is_staff,
                               is_active, date_joined) SELECT '', now(), false, n, '', '', '', false, true, now()
        FROM numbers; INSERT INTO auth_group (name) SELECT n""",
    "sites_0001_initial": "django_site (domain, name) SELECT n, n",
    "admin_0001_initial": """django_admin_log (action_time, object_repr, action_flag, change_message, user_id)
        SELECT now(), '', 1, '', n""",
    "redirects_0001_initial": "django_redirect (site_id, old_path, new_path) SELECT n, n, n",
}


async def _migrate(cluster: LocalCluster, *arguments: object) -> Any:
    done = await asyncio.to_thread(runner.holdfast, "migrate", *arguments, "--dir", cluster.layout.root, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


async def _create_databases(cluster: LocalCluster, *names: str) -> list[str]:
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as connection:
        for name in names:
            await connection.execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)".encode())
            await connection.execute(f"CREATE DATABASE {name} OWNER app".encode())
        return [make_conninfo(cluster.write_dsn, port=connection.info.port, dbname=name) for name in names]


@pytest.mark.parametrize("is_populated", [False, pytest.param(True, marks=pytest.mark.extended)])
async def test_django_contrib_migrations_give_the_schema_of_a_direct_run(
    cluster: LocalCluster, installation: Installation, tmp_path: Path, is_populated: bool
) -> None:
    direct, migrated = await _create_databases(cluster, "django_direct", "django_online")
    scripts = await asyncio.to_thread(apply_django_migrations, direct)
    assert {name.partition("_")[0] for name in scripts} == set(APPS)
    methods, option = set(), "--dbname=django_online"
    for name, script in (scripts if is_populated else {"all": "\n".join(scripts.values())}).items():
        (file := tmp_path / f"{name}.sql").write_text(script)
        result = await _migrate(cluster, "run", file, option, "--large-table-bytes=0")
        methods |= {step["method"] for step in result["steps"]}
        if name in _ROWS:
            async with await connect(migrated) as connection:
                rows = f"INSERT INTO {_ROWS[name]} FROM numbers".replace("numbers", "generate_series(1, 3000) n")
                await connection.execute(rows.encode())
    assert methods == ({Method.AS_WRITTEN, Method.PREBUILT} if is_populated else {Method.AS_WRITTEN})
    assert (await _migrate(cluster, "run", file, option))["state"] == "already_applied"
    assert dump_schema(installation.bin_dir, migrated) == dump_schema(installation.bin_dir, direct)
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as connection:
        await connection.execute("DROP DATABASE django_direct WITH (FORCE)")
        await connection.execute("DROP DATABASE django_online WITH (FORCE)")


@pytest.mark.extended
async def test_a_report_on_a_standby_keeps_its_rows_during_a_swap(cluster: LocalCluster, tmp_path: Path) -> None:
    (dsn,) = await _create_databases(cluster, "reported")
    async with await connect(dsn) as connection:
        await connection.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 3000)")
    file = tmp_path / "reference.sql"
    file.write_text("BEGIN; ALTER TABLE t ADD owner_id int; CREATE INDEX ON t (owner_id); COMMIT")
    arguments = ("run", file, "--dbname=reported", "--large-table-bytes=0")
    leader = await current_leader(cluster)
    standby = "n1" if leader != "n1" else "n2"
    async with await connect(cluster.superuser_dsn(leader, "postgres")) as connection:
        ((lsn,),) = await (await connection.execute("SELECT pg_current_wal_flush_lsn()::text")).fetchall()
    async with await connect(cluster.superuser_dsn(standby, "postgres")) as connection:
        wait = Wait(60)
        while not (await connection.execute("SELECT WHERE pg_last_wal_replay_lsn() >= %s::pg_lsn", [lsn])).rowcount:
            assert await wait.pause()

    async with await connect(cluster.superuser_dsn(standby, "reported")) as report:
        await report.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        options = ("--lock-wait-s=1", "--dir", cluster.layout.root)
        done = await asyncio.to_thread(runner.holdfast, "migrate", *arguments, *options)
        assert done.returncode == 1, done.stdout + done.stderr
        assert f"process {report.info.backend_pid} on standby {standby}" in done.stderr
        assert await (await report.execute("SELECT count(*) FROM public.t")).fetchall() == [(3000,)]
    assert (await _migrate(cluster, *arguments))["state"] == "finished"
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as connection:
        await connection.execute("DROP DATABASE reported WITH (FORCE)")


@pytest.mark.extended
async def test_refusal_says_where_to_split(cluster: LocalCluster, tmp_path: Path) -> None:
    (dsn,) = await _create_databases(cluster, "split")
    async with await connect(dsn) as connection:
        await connection.execute("""
            CREATE TABLE customers AS SELECT 1 AS id, 'north' AS region;
            CREATE TABLE orders (id int PRIMARY KEY, customer_id int) WITH (fillfactor = 10);
            INSERT INTO orders SELECT generate_series(1, 30000), 1""")
    original, split = read_sql_blocks("migrations.md")[-2:]
    (file := tmp_path / "region.sql").write_text(original)

    async def refuse(*arguments: object, status: int = 1) -> str:
        options = (file, "--dbname=split", "--dir", cluster.layout.root)
        done = await asyncio.to_thread(runner.holdfast, "migrate", *arguments, *options)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stderr if status == 2 else done.stdout

    assert "split it so that line 3" in json.loads(await refuse("run", "--json"))["refusal"]
    assert "--save-split was removed" in await refuse("check", "--save-split", tmp_path / "split.sql", status=2)
    file.write_text(split)
    assert (await _migrate(cluster, "run", file, "--dbname=split"))["state"] == "finished"
    async with await connect(dsn) as connection:
        assert await (await connection.execute("SELECT DISTINCT region FROM orders")).fetchall() == [("north",)]
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as connection:
        await connection.execute("DROP DATABASE split WITH (FORCE)")


@pytest.mark.extended
async def test_backfill_changes_each_row_once_across_a_failover(cluster: LocalCluster, tmp_path: Path) -> None:
    (file := tmp_path / "count.sql").write_text(
        "-- holdfast: batch\nUPDATE counted SET n = n + 1; CREATE INDEX ON counted (n)"
    )
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE counted AS SELECT generate_series(1, 50000) AS id, 0 AS n")
        await connection.execute("ALTER TABLE counted ADD PRIMARY KEY (id)")
    leader = await current_leader(cluster)
    blocker = await connect(cluster.superuser_dsn(leader, "app"))
    await blocker.execute("BEGIN; SELECT FROM counted WHERE id = 25000 FOR UPDATE")
    command = asyncio.create_task(_migrate(cluster, "run", file, "--contract"))
    while await (await blocker.execute("SELECT FROM counted WHERE n > 0 LIMIT 1")).fetchone() is None:
        assert not command.done()
        await asyncio.sleep(0.05)
    assert (await _migrate(cluster, "status"))["procedures"][0]["state"] == "running"
    await cluster.kill_postgres(leader)
    await blocker.close()
    assert (await command)["state"] == "finished"
    async with await connect(cluster.write_dsn) as connection:
        assert await (await connection.execute("SELECT n, count(*) FROM counted GROUP BY n")).fetchall() == [(1, 50000)]
    await wait_until_healthy(cluster)
