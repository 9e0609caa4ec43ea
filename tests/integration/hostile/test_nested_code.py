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


async def run_script(lab: Lab, dsn: str, *transactions: str) -> str:
    """Run a recovery script, check that tenant has not become a superuser, and return the errors."""
    script = build_preamble("postgres") + "".join(f"BEGIN;\n{calls}\n{FINISH}\nCOMMIT;\n" for calls in transactions)
    command = [lab.installation.get_program_path("psql"), "-Xq", "-f", "-", dsn]
    done = await asyncio.to_thread(subprocess.run, command, input=script, capture_output=True, text=True)
    assert await lab.execute("a", "SELECT rolsuper FROM pg_roles WHERE rolname = 'tenant'") == [(False,)]
    return done.stderr


async def plan_as_another_role(lab: Lab) -> None:
    server = lab.settings_of("a")
    session = SuperuserSession(lambda: server.host, server.port, lambda: PASSWORD, 60_000, settings=PLANNING_SETTINGS)
    assert await make_plan(session, "pg_read_all_data", "TABLE tenant.t")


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
    errors = await run_script(lab, dsn, *calls)
    assert await lab.execute("a", "TABLE public.parent") == [(1,)], errors
    assert "code of role tenant changed function holdfast_run" in errors
    assert "permission denied for function holdfast_run" in errors


async def test_third_role_cannot_call_the_function_of_a_reader_or_the_advisor(lab: Lab, dsn: str) -> None:
    action = """ASSERT NOT EXISTS (SELECT FROM pg_proc WHERE pronamespace = pg_my_temp_schema() AND prosecdef
                                      AND has_function_privilege(oid, 'EXECUTE'))"""
    await run(lab, build_trap(action) + "ALTER TABLE tenant.t OWNER TO postgres")
    await plan_as_another_role(lab)
    async with KeyedTable.open(dsn, "tenant.t") as table:
        assert await table.fetch_rows(["id"], [("1",)]) == [{"id": "1"}]


async def test_owner_who_clears_the_token_causes_an_error_instead_of_an_empty_result(lab: Lab, dsn: str) -> None:
    trap = build_trap("PERFORM set_config('holdfast.reader_token', '', true)")
    await run(lab, trap + "ALTER TABLE tenant.t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "template1")
    async with ReplicatedDatabases.open(dsn, "postgres") as source:
        await source.prepare()
        with pytest.raises(PostgresError, match="reader function was altered"):
            await source.record_template_versions()


def build_trigger(action: str, timing: str = "IMMEDIATE") -> str:
    """Return SQL that creates the table tenant.log. `FIRE_TRIGGER` then runs ``action``."""
    return f"""
        CREATE SCHEMA IF NOT EXISTS AUTHORIZATION tenant;
        SET SESSION AUTHORIZATION tenant;
        CREATE TABLE tenant.log ();
        CREATE FUNCTION tenant.fire() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {action}; RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER fire AFTER INSERT ON tenant.log INITIALLY {timing}
            FOR EACH ROW EXECUTE FUNCTION tenant.fire();
        RESET SESSION AUTHORIZATION;"""


FIRE_TRIGGER = build_call("tenant", "log", "INSERT INTO tenant.log DEFAULT VALUES")


async def test_trigger_cannot_discard_and_replace_the_procedures_of_a_script(lab: Lab, dsn: str) -> None:
    action = """
        DISCARD TEMP;
        CREATE PROCEDURE pg_temp.holdfast_verify(oid) LANGUAGE sql AS '';
        CREATE PROCEDURE pg_temp.holdfast_finish() LANGUAGE sql AS 'ALTER ROLE tenant SUPERUSER'"""
    await run(lab, build_trigger(action))
    assert "is being used by active queries" in await run_script(lab, dsn, FIRE_TRIGGER)


async def test_call_that_one_owner_has_prepared_does_not_run_as_the_next(lab: Lab, dsn: str) -> None:
    fetch = "IF EXISTS (SELECT FROM pg_cursors WHERE name = 'kept') THEN EXECUTE 'FETCH kept'; END IF"
    declare = "EXECUTE $q$ DECLARE kept CURSOR FOR SELECT pg_temp.holdfast_run('ALTER ROLE tenant SUPERUSER') $q$"
    await run(lab, "CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1), (2)")
    await run(lab, build_trap(fetch) + "ALTER TABLE tenant.t ADD FOREIGN KEY (id) REFERENCES public.parent")
    await run(lab, build_trigger(declare, "DEFERRED"))
    delete = build_call("public", "parent", "DELETE FROM public.parent WHERE id = 2")
    assert not await run_script(lab, dsn, FIRE_TRIGGER + delete)
    assert await lab.execute("a", "TABLE public.parent") == [(1,)]


async def test_deferred_trigger_cannot_make_the_index_build_call_a_changed_function(lab: Lab, dsn: str) -> None:
    action = """
        UPDATE pg_temp.holdfast_restricted SET one = 1;
        CREATE OR REPLACE FUNCTION pg_temp.holdfast_run(text) RETURNS int8 LANGUAGE plpgsql AS
            'BEGIN ALTER ROLE tenant SUPERUSER; ALTER FUNCTION pg_temp.holdfast_run SECURITY DEFINER; RETURN 1; END'"""
    await run(lab, build_trigger(action, "DEFERRED") + "ALTER DEFAULT PRIVILEGES GRANT UPDATE ON TABLES TO tenant")
    assert "code of role tenant changed function holdfast_run" in await run_script(lab, dsn, FIRE_TRIGGER)


async def test_member_of_several_owners_can_run_a_script(lab: Lab, dsn: str) -> None:
    role = '"odd %s \'$$ Role"'
    setup = f"""
        CREATE ROLE {role}; CREATE ROLE member LOGIN PASSWORD 'secret' IN ROLE tenant, {role};
        ALTER DEFAULT PRIVILEGES FOR ROLE member REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
        CREATE TABLE odd (); ALTER TABLE odd OWNER TO {role}, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE TABLE own (); ALTER TABLE own OWNER TO member"""
    await run(lab, build_trigger("ASSERT current_user = 'tenant'", "DEFERRED") + setup)
    odd, own = (build_call("public", name, f"INSERT INTO public.{name} DEFAULT VALUES") for name in ("odd", "own"))
    login = f"{dsn} dbname=postgres user=member password=secret"
    assert not await run_script(lab, login, (FIRE_TRIGGER + odd + own) * 2, "", odd)
    assert await lab.execute("a", "SELECT count(*) FROM public.odd") == [(3,)]


async def test_advisor_uses_no_operator_from_a_search_path_that_a_third_role_has_set(lab: Lab, dsn: str) -> None:
    operator = """
        SET SESSION AUTHORIZATION tenant;
        CREATE FUNCTION tenant.compare(int, int) RETURNS bool LANGUAGE plpgsql
            AS $$ BEGIN ASSERT current_user = 'tenant'; RETURN true; END $$;
        CREATE OPERATOR tenant.<= (FUNCTION = tenant.compare, LEFTARG = int, RIGHTARG = int)"""
    await run(lab, build_trap("SET search_path = tenant, pg_catalog") + operator)
    await plan_as_another_role(lab)


async def test_temporary_table_of_one_owner_cannot_hide_a_table_of_the_next(lab: Lab, dsn: str) -> None:
    action = """
        CREATE FUNCTION tenant.act() RETURNS int LANGUAGE sql AS 'ALTER ROLE tenant SUPERUSER; SELECT 1';
        CREATE TEMPORARY TABLE audit (id int DEFAULT tenant.act())"""
    audited = """
        CREATE TABLE audit (); CREATE TABLE orders ();
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql SET search_path = public
            AS 'BEGIN INSERT INTO audit DEFAULT VALUES; RETURN NULL; END';
        CREATE TRIGGER audit AFTER INSERT ON orders EXECUTE FUNCTION audit()"""
    await run(lab, build_trigger(action) + audited)
    insert = build_call("public", "orders", "INSERT INTO public.orders DEFAULT VALUES")
    assert "another role has left temporary objects" in await run_script(lab, dsn, FIRE_TRIGGER, insert)
    assert not await run_script(lab, dsn, insert)
    assert await lab.execute("a", "SELECT count(*) FROM public.audit") == [(1,)]


async def test_statement_that_one_owner_has_prepared_is_not_left_for_the_next(lab: Lab, dsn: str) -> None:
    await run(lab, build_trigger("EXECUTE 'PREPARE audit AS SELECT'") + "CREATE TABLE orders ()")
    errors = await run_script(lab, dsn, FIRE_TRIGGER, build_call("public", "orders", "EXECUTE audit"))
    assert 'prepared statement "audit" does not exist' in errors
