"""Code that runs within one of Holdfast's functions can neither call it as another role nor empty its result."""

from __future__ import annotations

import asyncio
import subprocess

import pytest

from holdfast.change.upgrade.queries import ReplicatedDatabases
from holdfast.core.model.errors import PostgresError
from holdfast.health.tuning.advisor.explain import PLANNING_SETTINGS, make_plan
from holdfast.incident.forensics.lost.salvage.preamble import FINISH, build_call, build_preamble
from holdfast.incident.forensics.reconcile.queries import KeyedTable
from holdfast.postgres.session import SuperuserSession
from tests.support.postgres.lab import PASSWORD, Lab

pytestmark = pytest.mark.live


@pytest.fixture
async def dsn(lab: Lab) -> str:
    server = await lab.primary("a")
    await run(lab, "CREATE ROLE tenant; ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO tenant")
    return server.instance.build_superuser_conninfo()


async def run(lab: Lab, sql: str, database: str = "postgres") -> None:
    async with await lab.connect("a", dbname=database) as session:
        await session.execute(sql.encode())


def build_trap(action: str) -> str:
    """Return SQL that creates the table tenant.t. Planning a query on it runs ``action`` as the role tenant."""
    return f"""
        CREATE SCHEMA AUTHORIZATION tenant;
        SET SESSION AUTHORIZATION tenant;
        CREATE TABLE tenant.t (id int PRIMARY KEY);
        INSERT INTO tenant.t VALUES (1);
        CREATE FUNCTION tenant.act() RETURNS int LANGUAGE sql AS 'SELECT 1';
        CREATE FUNCTION tenant.folded() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN tenant.act(); END';
        CREATE INDEX ON tenant.t ((id + tenant.folded()));
        CREATE OR REPLACE FUNCTION tenant.act() RETURNS int LANGUAGE plpgsql SECURITY DEFINER
            AS $$ BEGIN {action}; RETURN 1; END $$;
        RESET SESSION AUTHORIZATION;"""


async def test_foreign_key_check_cannot_call_the_function_of_a_script(lab: Lab, dsn: str) -> None:
    action = """
        BEGIN GRANT EXECUTE ON FUNCTION pg_temp.holdfast_run TO PUBLIC; EXCEPTION WHEN OTHERS THEN END;
        BEGIN PERFORM pg_temp.holdfast_run('ALTER ROLE tenant SUPERUSER');
        EXCEPTION WHEN OTHERS THEN RAISE WARNING '%', SQLERRM; END"""
    await run(lab, "CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1), (2)")
    await run(lab, build_trap(action) + "ALTER TABLE tenant.t ADD FOREIGN KEY (id) REFERENCES public.parent")
    await run(lab, "SET ROLE tenant; CREATE TABLE tenant.other (id int DEFAULT tenant.act())")
    calls = (
        build_call("tenant", "other", "INSERT INTO tenant.other DEFAULT VALUES"),
        build_call("public", "parent", "DELETE FROM public.parent WHERE id = 2"),
    )
    script = build_preamble("postgres") + "".join(f"BEGIN;\n{call}\n{FINISH}\nCOMMIT;\n" for call in calls)
    command = [lab.installation.get_program_path("psql"), "-Xq", "-f", "-", dsn]
    done = await asyncio.to_thread(subprocess.run, command, input=script, capture_output=True, text=True)
    assert await lab.execute("a", "SELECT rolsuper FROM pg_roles WHERE rolname = 'tenant'") == [(False,)]
    assert await lab.execute("a", "TABLE public.parent") == [(1,)], done.stderr
    assert "code of role tenant changed function holdfast_run" in done.stderr
    assert "permission denied for function holdfast_run" in done.stderr


async def test_third_role_cannot_call_the_function_of_a_reader_or_the_advisor(lab: Lab, dsn: str) -> None:
    action = """ASSERT NOT EXISTS (SELECT FROM pg_proc WHERE pronamespace = pg_my_temp_schema() AND prosecdef
                                      AND has_function_privilege(oid, 'EXECUTE'))"""
    await run(lab, build_trap(action) + "ALTER TABLE tenant.t OWNER TO postgres")
    server = lab.settings_of("a")
    session = SuperuserSession(lambda: server.host, server.port, lambda: PASSWORD, 60_000, settings=PLANNING_SETTINGS)
    assert await make_plan(session, "postgres", "TABLE tenant.t")
    async with KeyedTable.open(dsn, "tenant.t") as table:
        assert await table.fetch_rows(["id"], [("1",)]) == [{"id": "1"}]


async def test_owner_who_clears_the_token_causes_an_error_instead_of_an_empty_result(lab: Lab, dsn: str) -> None:
    trap = build_trap("PERFORM set_config('holdfast.reader_token', '', true)")
    await run(lab, trap + "ALTER TABLE tenant.t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "template1")
    async with ReplicatedDatabases.open(dsn, "postgres") as source:
        await source.prepare()
        with pytest.raises(PostgresError, match="reader function was altered"):
            await source.record_template_versions()
