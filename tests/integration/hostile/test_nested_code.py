"""A third role's code does not gain the privileges of an owner login."""

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.features.incident.reconcile.queries import KeyedTable
from holdfast.postgres.explain import make_plan
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live


@pytest.fixture
async def dsn(lab: Lab) -> str:
    server = await lab.primary("a")
    await run(lab, "CREATE ROLE tenant")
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


async def test_advisor_uses_no_operator_from_a_search_path_that_a_third_role_has_set(lab: Lab, dsn: str) -> None:
    operator = """
        SET SESSION AUTHORIZATION tenant;
        CREATE FUNCTION tenant.compare(int, int) RETURNS bool LANGUAGE plpgsql
            AS $$ BEGIN ASSERT current_user = 'tenant'; RETURN true; END $$;
        CREATE OPERATOR tenant.<= (FUNCTION = tenant.compare, LEFTARG = int, RIGHTARG = int)"""
    await run(lab, build_trap("SET search_path = tenant, pg_catalog") + operator)
    await run(lab, "CREATE ROLE reader IN ROLE pg_read_all_data; ALTER ROLE reader SET search_path = tenant")
    assert await make_plan(dsn, "reader", "TABLE tenant.t")


async def test_reconcile_refuses_a_table_whose_child_has_a_less_privileged_owner(lab: Lab, dsn: str) -> None:
    await run(
        lab, build_trap("NULL") + "CREATE TABLE public.parent (id int); ALTER TABLE tenant.t INHERIT public.parent"
    )
    with pytest.raises(PostgresError, match=r"child table tenant\.t has another owner"):
        async with KeyedTable.open(dsn, "public.parent"):
            pass
    await run(lab, "ALTER TABLE public.parent OWNER TO tenant")
    async with KeyedTable.open(dsn, "public.parent") as table:
        assert await table.fetch_rows(["id"], [("1",)]) == [{"id": "1"}]
