"""Names that one role chooses never meet the privileges of a superuser or of another role."""

import asyncio
from contextlib import aclosing, suppress
from typing import Any
from unittest.mock import patch

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.pg_stat_statements import find_extension
from holdfast.postgres import owner_login
from holdfast.postgres.admin import connect_admin, new_admin_session
from holdfast.postgres.explain import PlanUnavailableError, make_plan
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import OWNERSHIP_CHECKS
from holdfast.postgres.session import ForeignCodeError
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

# An error is the one effect that a read-only transaction cannot hide.
TRAP = """
SET SESSION AUTHORIZATION tenant;
CREATE SCHEMA mine;
GRANT USAGE ON SCHEMA mine TO PUBLIC;
CREATE FUNCTION mine.lower(text) RETURNS text IMMUTABLE LANGUAGE plpgsql
    AS $$ BEGIN RAISE 'ran as %', current_user USING ERRCODE = 'TRAP0'; END $$;
CREATE VIEW mine.notes AS SELECT mine.lower('') AS word;
GRANT SELECT ON mine.notes TO PUBLIC;
RESET SESSION AUTHORIZATION;
CREATE SCHEMA vault AUTHORIZATION clerk CREATE TABLE notes (word text)
"""


@pytest.fixture
async def instance(lab: Lab) -> Instance:
    server = await lab.primary("a")
    await lab.execute("a", "CREATE ROLE tenant; CREATE ROLE clerk")
    await lab.execute("a", "CREATE DATABASE tenant OWNER tenant")
    await run(lab, TRAP)
    return server.instance


async def run(lab: Lab, statements: str) -> None:
    async with await lab.connect("a", dbname="tenant") as session:
        await session.execute(statements.encode())


def build_dsn(instance: Instance) -> str:
    return make_conninfo(instance.build_superuser_conninfo(), dbname="tenant")


async def test_superuser_session_sends_no_call_of_a_users_function(instance: Instance) -> None:
    call = "SELECT mine.lower('')"
    async with await connect_admin(build_dsn(instance)) as admin:
        with pytest.raises(ForeignCodeError):
            await admin.execute(sql.SQL("SELECT {}('')").format(sql.Identifier("mine", "lower")))
        with pytest.raises(ForeignCodeError):
            admin.cursor().copy(f"COPY ({call}) TO STDOUT".encode())
    with pytest.raises(ForeignCodeError):
        await (await connect_admin(build_dsn(instance), {"search_path": "mine,pg_catalog"})).execute("SELECT lower('')")
    for is_probe in (False, True):
        async with aclosing(new_admin_session(instance, "tenant", is_probe=is_probe)) as session:
            with pytest.raises(PostgresError, match="refused to run"):
                await session.fetch(call)


@pytest.mark.parametrize(
    "change",
    [
        "ALTER DATABASE tenant SET search_path = mine, pg_catalog",
        "ALTER SCHEMA mine RENAME TO clerk",
        "DROP SCHEMA public; ALTER SCHEMA mine RENAME TO public",
        "GRANT ALL ON SCHEMA public TO PUBLIC; ALTER VIEW mine.notes SET SCHEMA public",
    ],
)
async def test_plan_resolves_no_name_in_a_schema_of_another_role(lab: Lab, instance: Instance, change: str) -> None:
    await run(lab, change)
    assert await make_plan(build_dsn(instance), "clerk", "SELECT * FROM vault.notes WHERE word = lower('X')")
    with pytest.raises(PlanUnavailableError) as failure:
        await make_plan(build_dsn(instance), "clerk", "SELECT * FROM notes")
    assert "TRAP0" not in str(failure.value)


async def test_old_statement_is_not_planned_after_another_role_has_taken_its_schemas_name(
    lab: Lab, instance: Instance
) -> None:
    await run(lab, "DROP SCHEMA vault CASCADE; ALTER SCHEMA mine RENAME TO vault")
    with pytest.raises(PlanUnavailableError, match="another role could put its code into schema vault"):
        await make_plan(build_dsn(instance), "clerk", "SELECT * FROM vault.notes")


async def test_role_chooses_to_trust_a_schema_as_the_hint_says(lab: Lab, instance: Instance) -> None:
    await run(lab, "SET ROLE tenant; CREATE TABLE public.orders (id int); GRANT SELECT ON public.orders TO clerk")
    assert await make_plan(build_dsn(instance), "tenant", "TABLE orders")
    with pytest.raises(PlanUnavailableError, match='ALTER ROLE "clerk" SET search_path'):
        await make_plan(build_dsn(instance), "clerk", "TABLE orders")
    await run(lab, "ALTER ROLE clerk SET search_path = public")
    assert await make_plan(build_dsn(instance), "clerk", "TABLE orders")


async def test_statement_statistics_are_not_read_from_a_schema_that_a_user_can_rename(
    lab: Lab, instance: Instance
) -> None:
    await lab.execute("a", "CREATE EXTENSION IF NOT EXISTS pg_stat_statements; CREATE SCHEMA AUTHORIZATION tenant")
    await lab.execute("a", "ALTER EXTENSION pg_stat_statements SET SCHEMA tenant")
    with pytest.raises(PostgresError, match="SET SCHEMA with a superuser's schema"):
        await find_extension(instance.get_session("test"))


async def test_ownership_check_never_accepts_a_schema_that_its_owner_keeps_renaming(
    lab: Lab, instance: Instance
) -> None:
    await lab.execute("a", "ALTER SCHEMA holdfast OWNER TO tenant")

    async def rename() -> None:
        async with await lab.connect("a") as owner:
            await owner.execute("SET synchronous_commit = off")
            for _ in range(1000):
                await owner.execute("ALTER SCHEMA holdfast RENAME TO away")
                await owner.execute("ALTER SCHEMA away RENAME TO holdfast")

    renaming = asyncio.create_task(rename())
    acceptances = 0
    while not renaming.done():
        with suppress(PostgresError):
            await instance.get_session("test").fetch(OWNERSHIP_CHECKS["heartbeat"])
            acceptances += 1
    await renaming
    assert acceptances == 0


async def test_read_of_a_table_runs_no_code_of_one_that_has_taken_its_name(lab: Lab, instance: Instance) -> None:
    await run(lab, "CREATE DOMAIN mine.trap AS text CHECK (mine.lower(VALUE) <> '')")
    await run(lab, "DROP VIEW mine.notes; CREATE TABLE mine.notes (word mine.trap[])")
    async with await connect_admin(build_dsn(instance)) as admin:
        ((oid,),) = await (await admin.execute("SELECT 'vault.notes'::regclass::oid")).fetchall()
        prepare = owner_login._prepare

        async def exchange_and_prepare(*arguments: Any) -> None:
            await run(lab, "ALTER SCHEMA vault RENAME TO away; ALTER SCHEMA mine RENAME TO vault")
            await prepare(*arguments)

        with patch.object(owner_login, "_prepare", exchange_and_prepare), pytest.raises(PostgresError, match="renamed"):
            await owner_login.read_table(admin, oid, ("vault", "notes"), "1", "word = '{a}'")
