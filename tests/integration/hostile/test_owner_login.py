"""An owner login has no more than its owner's privileges, and leaves nothing behind."""

import asyncio
from typing import Any

import psycopg
import pytest
from psycopg.errors import InsufficientPrivilege

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import quote_literal
from holdfast.postgres.maintenance import ServerRepairs
from holdfast.postgres.owner_login import PrivilegedOwnerError, create_login, read_table
from holdfast.postgres.schema import EMPTY_COMMIT
from tests.support.postgres.lab import Lab
from tests.support.postgres.recovery import commit, cut_off, fail_over, start_pair

pytestmark = pytest.mark.live

LOGINS = "SELECT rolcanlogin, pg_has_role(oid, 'tenant', 'MEMBER') FROM pg_roles WHERE rolname ~ '^holdfast_login_'"
ACLS = "SELECT datacl::text FROM pg_database UNION SELECT relacl::text FROM pg_class ORDER BY 1"
TABLES = """
CREATE ROLE tenant CONNECTION LIMIT 0;
CREATE TABLE own AS SELECT 1 AS id;
CREATE TABLE other AS SELECT 2 AS id;
ALTER TABLE own OWNER TO tenant, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
ALTER TABLE other ENABLE ROW LEVEL SECURITY;
CREATE FUNCTION run(text) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; END';
REVOKE CONNECT ON DATABASE postgres FROM PUBLIC
"""


async def test_reader_sees_all_rows_or_fails_and_gains_no_privilege(lab: Lab) -> None:
    dsn = (await lab.primary("a")).instance.build_superuser_conninfo()
    await lab.execute("a", TABLES)
    ((oid,),) = await lab.execute("a", "SELECT 'own'::regclass::oid")

    async def read(query: str) -> list[tuple[Any, ...]]:
        async with create_login(dsn, "tenant", is_reader=True) as login, await login.connect(dsn) as session:
            condition = f"public.run({quote_literal(query)}) IS NOT NULL"
            return await read_table(session, oid, ("public", "own"), "id", condition)

    acls = await lab.execute("a", ACLS)
    assert await asyncio.gather(*(read("TABLE public.own") for _ in range(4))) == [[(1,)]] * 4
    for query in ("TABLE public.other", "SET ROLE postgres", "SET SESSION AUTHORIZATION postgres"):
        with pytest.raises(InsufficientPrivilege):
            await read(query)
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        await read("ALTER ROLE SESSION_USER PASSWORD 'known'")
    assert await lab.execute("a", ACLS) == acls

    await lab.execute("a", "GRANT SELECT (id) ON other TO PUBLIC")
    for query in ("TABLE public.own", "TABLE public.other"):
        with pytest.raises(InsufficientPrivilege, match="row-level security"):
            await read(query)

    await lab.execute("a", "CREATE ROLE admins NOINHERIT IN ROLE postgres ROLE tenant")
    assert await read("TABLE public.own") == [(1,)]
    for query in ("SET ROLE tenant", "SET ROLE postgres", "COPY (SELECT) TO PROGRAM 'true'"):
        with pytest.raises(InsufficientPrivilege):
            await read(query)
    for owner in ("tenant", "postgres", "pg_database_owner"):
        with pytest.raises(PrivilegedOwnerError):
            async with create_login(dsn, owner):
                pass
    assert await lab.execute("a", LOGINS) == []


async def test_login_is_removed_despite_its_own_changes_and_the_loss_of_its_creator(lab: Lab) -> None:
    instance = (await lab.primary("a")).instance
    dsn = instance.build_superuser_conninfo()
    repairs = ServerRepairs(instance)
    await lab.execute("a", "CREATE ROLE tenant; CREATE SCHEMA AUTHORIZATION tenant; CREATE ROLE holdfast_login_mine")
    await lab.execute("a", "ALTER ROLE postgres SET log_statement = 'all'")
    async with create_login(dsn, "tenant") as login:
        await repairs.drop_abandoned_logins()
        await lab.execute("a", "DROP ROLE holdfast_login_mine")
        async with await login.connect(f"{dsn} dbname=template1") as elsewhere:
            await elsewhere.execute("SET ROLE NONE; SELECT lo_create(0)")
        session = await login.connect(dsn, {"application_name": login.name})
        await session.execute("SET ROLE NONE; CREATE TABLE tenant.t (); RESET ROLE; CREATE TABLE tenant.kept ()")
        await session.execute("BEGIN; SET ROLE NONE; ALTER ROLE SESSION_USER PASSWORD 'known'")
        await lab.execute("a", "CREATE VIEW dependent AS TABLE tenant.t")
        creator = f"pg_stat_activity WHERE application_name = '{login.name}' AND usename = 'postgres'"
        await lab.execute("a", f"SELECT pg_terminate_backend(pid, 60000) FROM {creator}")

        with pytest.raises(PostgresError, match=f"role {login.name}: cannot drop"):
            await repairs.drop_abandoned_logins()
        assert await lab.execute("a", LOGINS) == [(False, False)]
        with pytest.raises(psycopg.OperationalError):
            await session.execute("SELECT")
        await lab.execute("a", "DROP VIEW dependent")
        await repairs.drop_abandoned_logins()
        assert await lab.execute("a", LOGINS) == []
    assert await lab.execute("a", "SELECT tablename FROM pg_tables WHERE schemaname = 'tenant'") == [("kept",)]
    await lab.until_log("a", f"DROP ROLE IF EXISTS {login.name}")
    assert login.password not in lab.server_log("a")


async def test_reader_never_plans_a_relation_that_has_taken_the_name(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    dsn = (await lab.primary("a")).instance.build_superuser_conninfo()
    await lab.execute("a", "CREATE SCHEMA s; CREATE TABLE s.t AS SELECT 1 AS t")
    await lab.execute("a", "CREATE SCHEMA other; CREATE VIEW other.t AS SELECT 1 / 0 AS t")
    ((oid,),) = await lab.execute("a", "SELECT 's.t'::regclass::oid")
    exchange = "ALTER SCHEMA s RENAME TO x; ALTER SCHEMA other RENAME TO s; ALTER SCHEMA x RENAME TO other"
    async with create_login(dsn, "postgres", is_reader=True) as login, await login.connect(dsn) as session:
        wait = session.wait
        remaining_messages = 0

        async def exchange_after_message(*arguments: Any) -> Any:
            nonlocal remaining_messages
            result = await wait(*arguments)
            remaining_messages -= 1
            if remaining_messages == 0:
                await lab.execute("a", exchange)
            return result

        monkeypatch.setattr(session, "wait", exchange_after_message)
        for count in (1, 2):
            remaining_messages = count
            with pytest.raises(PostgresError, match="renamed or dropped"):
                await read_table(session, oid, ("s", "t"), "t.t")
            await lab.execute("a", exchange)
            assert await read_table(session, oid, ("s", "t"), "t.t") == [(1,)]


async def test_logins_are_not_reported_as_lost_transactions_of_clients(lab: Lab) -> None:
    owner = await start_pair(lab)
    await owner.execute("CREATE TABLE t (id int PRIMARY KEY)")
    await lab.execute("a", "REVOKE CONNECT ON DATABASE template1 FROM PUBLIC")
    await cut_off(lab)
    dsn = f"{lab.servers[0].instance.build_superuser_conninfo()} dbname=template1"
    async with create_login(dsn, "app") as login, await login.connect(dsn):
        imitation = await commit(owner, f"INSERT INTO t VALUES (1); {EMPTY_COMMIT}")
    role_change = await commit(owner, "ALTER ROLE app SET work_mem = '5MB'")
    report = await fail_over(lab)
    assert [lost.xid for lost in report.client_transactions] == [imitation, role_change]
