"""The replication, the fence and the row comparison of a major upgrade, between two servers without proxies."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any, cast

import psycopg
import pytest

from holdfast.api.service import AgentContext
from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import PostgresError
from holdfast.features.upgrade.comparison import Scan
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast.features.upgrade.replication import Link, compare_definitions, find_differing_tables
from holdfast.features.upgrade.service import FenceService
from holdfast.postgres.subscription_trigger import install_trigger
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.postgres.lab import PARAMETERS, PASSWORD, Lab

pytestmark = pytest.mark.live

TIMEOUT_MS = 60_000
ALLOW_DDL = "SET session_replication_role = replica; SET holdfast_upgrade.allow_ddl = on"
SCHEMA = """
CREATE ROLE app LOGIN;
CREATE TABLE orders (id serial PRIMARY KEY, body json, twice int GENERATED ALWAYS AS (2 * id) STORED);
CREATE TABLE "Key less%" (n int);
CREATE TABLE parts (n int, note text) PARTITION BY LIST (n);
CREATE TABLE part_1 PARTITION OF parts FOR VALUES IN (1);
CREATE TABLE part_2 PARTITION OF parts FOR VALUES IN (2);
CREATE TABLE secured (n int PRIMARY KEY DEFERRABLE);
ALTER TABLE secured OWNER TO app, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE SEQUENCE unused;
CREATE TABLE measures (value float8);
ALTER TABLE "Key less%" REPLICA IDENTITY FULL; ALTER TABLE measures REPLICA IDENTITY FULL;
ALTER TABLE part_1 REPLICA IDENTITY FULL; ALTER TABLE part_2 REPLICA IDENTITY FULL;
ALTER TABLE secured REPLICA IDENTITY FULL;
ALTER DATABASE postgres SET extra_float_digits = 0;
ALTER DATABASE postgres SET statement_timeout = '1h'
"""
WRITES = """
INSERT INTO orders (body) VALUES ('{}'); UPDATE orders SET body = '[]';
INSERT INTO "Key less%" VALUES (1), (1); UPDATE "Key less%" SET n = n + 1;
INSERT INTO measures VALUES (pi());
TRUNCATE parts; INSERT INTO parts VALUES (1); UPDATE parts SET n = 2;
INSERT INTO secured SELECT max(id) FROM orders; UPDATE secured SET n = -n
"""
FAILING_INDEX = """
CREATE FUNCTION planted() RETURNS int IMMUTABLE LANGUAGE sql RETURN 1;
CREATE INDEX ON "Key less%" (planted());
CREATE OR REPLACE FUNCTION planted() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RAISE ''was called''; END'
"""
STATE = """
SELECT (SELECT array_agg(ROW(relname, relreplident)::text ORDER BY oid) FROM pg_class WHERE oid >= 16384),
       (SELECT count(*) FROM pg_trigger), (SELECT count(*) FROM pg_event_trigger),
       (SELECT count(*) FROM pg_roles WHERE rolname <> 'holdfast_login'),  -- the permanent group of owner logins
       (SELECT count(*) FROM pg_publication), (SELECT count(*) FROM pg_replication_slots),
       (SELECT count(*) FROM pg_subscription), has_function_privilege('app', 'lo_creat(int)', 'EXECUTE')
"""


async def start(lab: Lab, node: str, stack: AsyncExitStack, *, has_trigger: bool = False) -> ReplicatedDatabases:
    parameters = {**PARAMETERS, "wal_level": "logical"}
    server = await lab.primary(node, parameters=parameters, hba=("host all all 127.0.0.1/32 scram-sha-256",))
    if has_trigger:
        await install_trigger(server.instance.get_session("subscriptions").fetch)
    await lab.execute(node, SCHEMA)
    dsn = server.instance.build_superuser_conninfo()
    return await stack.enter_async_context(ReplicatedDatabases.open(dsn, "postgres"))


@pytest.fixture
async def stack(lab: Lab) -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as opened:
        yield opened


async def connect_both(lab: Lab, link: Link) -> None:
    """Replicate from node a to node b, and prepare the opposite direction."""
    for side in (link.publisher, link.subscriber):
        await side.prepare()
        await side.set_password(PASSWORD)
    for node, publisher, subscriber in (("a", link.publisher, link.subscriber), ("b", link.subscriber, link.publisher)):
        address = "127.0.0.1", str(lab.settings_of(node).port)
        await subscriber.subscribe([address], PASSWORD, False, await publisher.create_slots())
    await link.subscriber.settle(0, is_active=False)
    await link.subscriber.set_synchronous(True)
    await link.publisher.check_publishers()


async def catch_up(link: Link) -> None:
    assert not await link.subscriber.wait_for_markers(await link.publisher.write_markers(), TIMEOUT_MS)


async def switch(link: Link, generation: int) -> Link:
    markers = await link.publisher.close_fence(generation, TIMEOUT_MS)
    assert not await link.subscriber.wait_for_markers(markers, TIMEOUT_MS)
    position = await link.subscriber.write_sequences(generation, await link.publisher.read_sequences())
    await link.publisher.skip_to(generation, position)
    await link.subscriber.settle(generation + 1, is_active=True)
    await link.publisher.settle(generation + 1, is_active=False)
    return Link(link.subscriber, link.publisher)


async def compare(link: Link) -> dict[str, str]:
    await catch_up(link)
    return await find_differing_tables(link, "postgres", None, lambda _: None)


async def assert_fenced(lab: Lab, node: str) -> None:
    for statement in (
        "DELETE FROM orders",
        "INSERT INTO part_1 VALUES (1)",
        "UPDATE parts SET n = 1",
        "TRUNCATE parts",
    ):
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction, match="fenced"):
            await lab.execute(node, f"SET session_replication_role = replica; {statement}")


async def test_switch_and_switch_back_keep_every_write_once_and_removal_restores_the_source(
    lab: Lab, stack: AsyncExitStack
) -> None:
    link = Link(*await asyncio.gather(start(lab, "a", stack), start(lab, "b", stack)))
    before = await lab.execute("a", STATE)
    assert await link.publisher.find_refusals() == []
    await connect_both(lab, link)
    await lab.execute("a", f"SELECT setval('unused', 7, false); {WRITES}")
    await assert_fenced(lab, "b")

    old_snapshot = await lab.connect("a")
    await old_snapshot.execute("DELETE FROM orders WHERE false")  # the session caches the open fence
    await old_snapshot.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE secured")
    link = await switch(link, 1)
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        await old_snapshot.execute("DELETE FROM orders")
    await old_snapshot.close()
    await link.subscriber.settle(0, is_active=True)  # a process that has not seen the switch
    await assert_fenced(lab, "a")
    await lab.execute("b", WRITES)
    assert await lab.execute("b", "SELECT nextval('unused')") == [(7,)]
    assert await compare(link) == {}

    link = await switch(link, 3)
    await lab.execute("a", WRITES)
    with pytest.raises(PostgresError, match="took too long"):
        await link.publisher.close_fence(1, TIMEOUT_MS)
    with pytest.raises(PostgresError, match="took too long"):
        await link.subscriber.write_sequences(1, {"postgres": {"public.unused": (1, True)}})
    assert await compare(link) == {}
    assert await lab.execute("b", "SELECT id, twice FROM orders ORDER BY 1") == [(1, 2), (2, 4), (3, 6)]
    assert await lab.execute("b", 'SELECT count(*) FROM "Key less%"') == [(6,)]

    for _ in range(2):
        await link.subscriber.remove(keeps_fence=True)
        await link.publisher.remove(keeps_fence=False)
    assert await lab.execute("a", STATE) == before
    await assert_fenced(lab, "b")


async def test_comparison_under_writes_reports_only_real_differences(lab: Lab, stack: AsyncExitStack) -> None:
    link = Link(*await asyncio.gather(start(lab, "a", stack), start(lab, "b", stack)))
    await connect_both(lab, link)

    async def write(session: psycopg.AsyncConnection[Any]) -> None:
        while True:
            await session.execute("INSERT INTO orders DEFAULT VALUES; SELECT pg_sleep(0.002)")

    writer = asyncio.create_task(write(await lab.connect("a")))
    try:
        for _ in range(3):
            assert await compare(link) == {}
        assert await compare_definitions(link) == []
        bypass = f"{ALLOW_DDL}; ALTER TABLE part_1 DISABLE TRIGGER ALL"
        await lab.execute("b", f"{bypass}; INSERT INTO part_1 VALUES (1)")
        assert await compare(link) == {
            "public.part_1": "0 and 1 rows; the row at ctid (0,1) of the inactive cluster has no counterpart"
        }
    finally:
        await cancel_and_wait(writer)
    await lab.execute("a", "ALTER ROLE app PASSWORD 'new'; ALTER ROLE app SET work_mem = 64; SELECT lo_creat(0)")
    await lab.execute("a", f"{ALLOW_DDL}; CREATE TABLE hidden ()")
    assert await compare_definitions(link) == [
        "large objects in database postgres",
        "relation public.hidden in database postgres",
        "role app",
        "setting work_mem of app in all databases",
        "table public.hidden in database postgres, which is not replicated",
    ]


async def test_comparison_reports_each_privilege_that_only_one_cluster_has(lab: Lab, stack: AsyncExitStack) -> None:
    link = Link(*await asyncio.gather(start(lab, "a", stack), start(lab, "b", stack)))
    await connect_both(lab, link)
    for node in ("a", "b"):
        await lab.execute(node, "CREATE ROLE admins; GRANT admins TO app; GRANT CREATE ON DATABASE postgres TO app")
    membership = "membership of app in admins"
    cases = [  # the first version, a statement for which no event trigger fires, and the difference
        (14, "GRANT CREATE ON TABLESPACE pg_default TO app", "tablespace pg_default"),
        (14, "GRANT CREATE ON DATABASE postgres TO app WITH GRANT OPTION", "database postgres"),
        (14, "GRANT CREATE ON DATABASE postgres TO pg_monitor", "database postgres"),
        (14, "GRANT admins TO pg_monitor", "membership of pg_monitor in admins"),
        (15, "GRANT ALTER SYSTEM ON PARAMETER archive_command TO app", "privileges on parameter archive_command"),
        (15, "GRANT SET ON PARAMETER archive_command TO app", "privileges on parameter archive_command"),
        (16, "REVOKE INHERIT OPTION FOR admins FROM app", membership),
        (16, "REVOKE SET OPTION FOR admins FROM app", membership),
    ]
    major = (await lab.connect("a")).info.server_version // 10_000
    expected = {statement: [difference] for first_major, statement, difference in cases if first_major <= major}
    found = {}
    for statement in expected:
        await lab.execute("b", statement)
        found[statement] = await compare_definitions(link, is_shared_only=True)
        await lab.execute("a", statement)
        assert await compare_definitions(link) == []
    assert found == expected


async def change_template(lab: Lab, statement: str) -> None:
    async with await lab.connect("a", dbname="template1") as session:
        await session.execute(statement.encode())


async def test_each_change_outside_the_replicated_databases_is_reported(lab: Lab, stack: AsyncExitStack) -> None:
    source = await start(lab, "a", stack)
    await source.prepare()
    for statement in (
        "CREATE TABLE seed (n serial); CREATE FUNCTION one() RETURNS int RETURN 1",
        "INSERT INTO seed VALUES (1)",
        "DELETE FROM seed; INSERT INTO seed VALUES (1)",
        "SELECT nextval('seed_n_seq')",
        "SELECT setval('seed_n_seq', 33)",  # the value that nextval has logged in advance
        "CREATE MATERIALIZED VIEW sample AS SELECT random() WITH NO DATA",
        "REFRESH MATERIALIZED VIEW sample",
        "REFRESH MATERIALIZED VIEW sample",
        "CREATE OR REPLACE FUNCTION one() RETURNS int RETURN 2",
        "REVOKE USAGE ON SCHEMA public FROM PUBLIC",
        "GRANT SELECT ON seed TO app",
        "SELECT lo_create(0)",
        "ALTER TABLE seed SET UNLOGGED",
    ):
        await source.record_template_versions()
        assert await source.list_unreplicated_databases() == []
        await change_template(lab, statement)
        assert await source.list_unreplicated_databases() == ["template1"], statement
    assert "in database template1, relation public.seed is unlogged" in str(await source.find_refusals())
    await lab.execute("a", "CREATE DATABASE closed ALLOW_CONNECTIONS false")
    await lab.execute("a", "CREATE DATABASE later IS_TEMPLATE true")
    assert await source.list_unreplicated_databases() == ["closed", "later", "template1"]


async def test_maintenance_does_not_count_as_a_change_of_a_template(lab: Lab, stack: AsyncExitStack) -> None:
    server = await lab.primary("a")
    await change_template(lab, "CREATE TABLE seed (n serial PRIMARY KEY); INSERT INTO seed DEFAULT VALUES")
    dsn = server.instance.build_superuser_conninfo()
    source = await stack.enter_async_context(ReplicatedDatabases.open(dsn, "postgres"))
    await source.prepare()
    await source.record_template_versions()
    for statement in (
        "VACUUM (FREEZE, ANALYZE)",
        "VACUUM FULL",
        "REINDEX DATABASE template1",
        "CREATE TABLE mistake (note text); COMMIT; DROP TABLE mistake",
    ):
        await change_template(lab, statement)
        assert await source.list_unreplicated_databases() == [], statement


async def test_standby_has_the_exact_sequence_values_of_a_recorded_template(lab: Lab, stack: AsyncExitStack) -> None:
    primary = await lab.primary("a")
    standby, _ = await lab.standby("b")
    await change_template(lab, "CREATE TABLE seed (n int GENERATED ALWAYS AS IDENTITY)")
    await change_template(lab, "INSERT INTO seed DEFAULT VALUES")
    dsn = primary.instance.build_superuser_conninfo()
    source = await stack.enter_async_context(ReplicatedDatabases.open(dsn, "postgres"))
    await source.prepare()
    await source.record_template_versions()
    await lab.until_equal(primary, standby)
    async with await lab.connect("b", dbname="template1") as session:
        assert await (await session.execute("SELECT last_value FROM seed_n_seq")).fetchall() == [(1,)]


async def test_scan_of_a_template_commits_nothing_that_a_crash_could_leave(lab: Lab, stack: AsyncExitStack) -> None:
    source = await start(lab, "a", stack)
    await source.prepare()
    await change_template(lab, "CREATE TABLE seed (n serial)")
    await source.record_template_versions()
    async with await lab.connect("a", dbname="template1") as session:
        # A temporary schema remains after the first commit of an object in it.
        cursor = await session.execute("SELECT nspname FROM pg_namespace WHERE nspname ~ '^pg_temp_'")
        assert await cursor.fetchall() == []


async def test_digest_covers_rows_that_their_owner_may_not_read(lab: Lab, stack: AsyncExitStack) -> None:
    source = await start(lab, "a", stack)
    await lab.execute(
        "a",
        "ALTER TABLE orders ENABLE ROW LEVEL SECURITY; GRANT SELECT ON orders TO app; CREATE SCHEMA closed;"
        "CREATE TABLE closed.t (n int PRIMARY KEY); ALTER TABLE closed.t OWNER TO app;"
        "CREATE TABLE revoked (n int PRIMARY KEY); ALTER TABLE revoked OWNER TO app; REVOKE ALL ON revoked FROM app",
    )
    tables = ["closed.t", "public.revoked", "public.secured"]
    await lab.execute("a", ";".join(f"INSERT INTO {table} VALUES (1), (2)" for table in tables))
    await source.prepare()
    digests = []
    for _ in range(3):
        await source.take_publisher_snapshot("postgres")
        await lab.execute("a", ";".join(f"UPDATE {table} SET n = -n WHERE abs(n) = 1" for table in tables))
        digests.append(await source.scan_tables("postgres", tables, Scan()))
        await source.release_snapshot("postgres")
    assert digests[0] == digests[2]
    assert [digests[0][table].get_group().count for table in tables] == [2, 2, 2]
    assert all(digests[0][table] != digests[1][table] for table in tables)


async def test_versions_of_large_objects_change_with_each_write_only(lab: Lab, stack: AsyncExitStack) -> None:
    source = await start(lab, "a", stack)
    seen = [await source.read_large_object_versions()]
    for write in ("lo_create(7)", "lo_put(7, 0, 'a')", "lo_put(7, 0, 'b')", "lo_create(8)", "lo_unlink(7)"):
        await lab.execute("a", f"SELECT {write}")
        versions = await source.read_large_object_versions()
        assert versions not in seen
        seen.append(versions)
        await lab.execute("a", "VACUUM FREEZE pg_largeobject, pg_largeobject_metadata")
        assert await source.read_large_object_versions() == versions

    await source.prepare()
    assert await source.list_changed_large_objects() == []
    await source.record_large_object_versions(versions)
    direct = await lab.connect("a")
    await direct.execute("BEGIN; SELECT lo_unlink(8)")
    await source.close_fence(1, TIMEOUT_MS)
    with pytest.raises(PostgresError, match=f"writes are in progress by process {direct.info.backend_pid}"):
        await source.wait_for_writers(10)
    assert await source.list_changed_large_objects() == []
    await asyncio.gather(source.wait_for_writers(TIMEOUT_MS), direct.execute("COMMIT"))
    assert await source.list_changed_large_objects() == ["postgres"]


async def test_changes_of_roles_and_databases_after_the_record_are_listed(lab: Lab, stack: AsyncExitStack) -> None:
    source = await start(lab, "a", stack)
    await source.prepare()
    await lab.execute("a", "CREATE ROLE early; CREATE ROLE kept")
    assert await source.read_changed_definitions() == {}
    await source.record_shared_definitions()
    await lab.execute("a", "DROP ROLE early; ALTER ROLE app NOLOGIN; CREATE ROLE late")
    changed = await source.read_changed_definitions()
    assert {name: value is None for name, value in changed.items()} == {
        "role early": True,
        "role app": False,
        "role late": False,
    }
    await source.record_shared_definitions()
    assert await source.read_changed_definitions() == {}
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        await lab.execute("a", "SET ROLE kept; TABLE holdfast_upgrade.definitions")


async def test_source_refuses_what_replication_would_lose(lab: Lab, stack: AsyncExitStack) -> None:
    source = await start(lab, "a", stack)
    await lab.execute(
        "a",
        "CREATE UNLOGGED TABLE cache (n int PRIMARY KEY); CREATE TABLE documents (body json[]); CREATE TABLE bare (); "
        "CREATE TABLE derived (n int, m int GENERATED ALWAYS AS (n) STORED); CREATE PUBLICATION whole FOR ALL TABLES;"
        "ALTER TABLE documents REPLICA IDENTITY FULL; ALTER TABLE derived REPLICA IDENTITY FULL",
    )
    await lab.execute("a", FAILING_INDEX)
    problems = [refusal.problem for refusal in await source.find_refusals()]
    names = ("public.bare has no replica identity", "public.derived", "public.cache", "whole", "public.documents")
    assert [name in problem for name, problem in zip(names, problems, strict=True)] == [True] * 5
    await lab.execute(
        "a", "DROP TABLE cache, documents, derived; DROP FUNCTION planted CASCADE; DROP PUBLICATION whole"
    )
    await lab.execute("a", "ALTER TABLE parts ADD FOREIGN KEY (n) REFERENCES orders")
    with pytest.raises(PostgresError, match="bare in database postgres has no replica identity"):
        await source.prepare()
    await lab.execute("a", f"DELETE FROM bare; {ALLOW_DDL}; DROP TABLE bare")
    await source.prepare()

    for statement in (
        "TRUNCATE orders CASCADE",
        *("CREATE TABLE new ()", "DROP TABLE parts", "ALTER TABLE orders ALTER body TYPE text"),
        *("GRANT SELECT ON orders TO app", "CREATE INDEX CONCURRENTLY new ON orders (id)"),
        "SET session_replication_role = replica; CREATE FUNCTION new() RETURNS int RETURN 1",
        "SET session_replication_role = replica; ALTER TABLE measures ALTER value TYPE float8 USING 2 * value",
    ):
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="upgrade major finish"):
            await lab.execute("a", statement)
    assert await lab.execute("a", "SELECT to_regclass('new')") == [(None,)]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        await lab.execute("a", "SET ROLE app; SELECT lo_creat(0)")
    await lab.execute(
        "a",
        "SET ROLE app; CREATE TEMP TABLE t (id serial PRIMARY KEY, n int); CREATE INDEX ON t (n); "
        "ALTER TABLE t ALTER n TYPE bigint; DROP TABLE t; RESET ROLE; CREATE TABLE IF NOT EXISTS orders ()",
    )

    await lab.execute("a", "GRANT pg_write_all_data TO app")
    for statement in (
        "INSERT INTO holdfast_upgrade.undo VALUES ('GRANT postgres TO app')",
        "DELETE FROM holdfast_upgrade.undo",
        "DELETE FROM holdfast_upgrade.definitions",
        "UPDATE holdfast_upgrade.marker SET number = 1000",
        "SELECT holdfast_upgrade.write_fence(1)",
        "SELECT holdfast_upgrade.settle(2, false)",
    ):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            await lab.execute(
                "a", f"SET session_replication_role = replica; SET SESSION AUTHORIZATION app; {statement}"
            )
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        await lab.execute("a", f"{ALLOW_DDL}; SET ROLE app; ALTER TABLE secured ADD m int")

    direct = await lab.connect("a")
    await direct.execute("BEGIN; DELETE FROM orders")
    with pytest.raises(PostgresError, match=f"writes are in progress by process {direct.info.backend_pid}"):
        await source.close_fence(1, 10)
    await direct.execute("DELETE FROM parts; COMMIT")


async def test_removal_covers_a_database_that_was_renamed(lab: Lab) -> None:
    server = await lab.primary("a", parameters={**PARAMETERS, "wal_level": "logical"})
    dsn = server.instance.build_superuser_conninfo()
    await lab.execute("a", "CREATE DATABASE shop")
    async with ReplicatedDatabases.open(dsn, "shop") as source:
        await source.prepare()
        await source.create_slots()
    await lab.execute("a", "ALTER DATABASE shop RENAME TO store")

    async with ReplicatedDatabases.open(dsn) as source:
        await source.remove(keeps_fence=False)

    assert await lab.execute("a", "SELECT slot_name FROM pg_replication_slots WHERE plugin IS NOT NULL") == []
    async with await psycopg.AsyncConnection.connect(dsn, dbname="store") as session:
        await session.execute("CREATE TABLE allowed ()")


@pytest.mark.extended
async def test_agent_of_the_target_copies_each_decision_from_its_fence(lab: Lab, stack: AsyncExitStack) -> None:
    link = Link(*await asyncio.gather(*(start(lab, node, stack, has_trigger=True) for node in "ab")))
    await connect_both(lab, link)
    dcs = MemoryDcs("new")
    key = DcsKeys("new").cluster_move
    await dcs.put(key, ClusterMove("old", "new", "old").to_json())
    agent = SimpleNamespace(dcs=dcs, settings=SimpleNamespace(cluster=SimpleNamespace(name="new")))
    for generation, active, node in ((1, "new", "b"), (3, "old", "a")):
        link = await switch(link, generation)
        await FenceService(cast(AgentContext, agent), lab.server("b").instance)._poll()
        entry = await dcs.get(key)
        assert entry is not None
        assert ClusterMove.from_json(entry.value) == ClusterMove("old", "new", active, generation=generation + 1)
        await lab.execute(node, WRITES)
        assert await compare(link) == {}


async def test_only_the_work_that_was_listed_is_terminated(lab: Lab, stack: AsyncExitStack) -> None:
    source = await start(lab, "a", stack)
    direct = await lab.connect("a")
    await direct.execute("BEGIN")
    (first,) = [backend for backend in await source.list_backends() if backend.work_start]
    await direct.execute("COMMIT")
    await direct.execute("BEGIN")
    await source.terminate_work(first)
    await direct.execute("SELECT 1")
    (second,) = [backend for backend in await source.list_backends() if backend.work_start]
    await source.terminate_work(second)
    with pytest.raises(psycopg.OperationalError):
        await direct.execute("SELECT pg_sleep(30)")
