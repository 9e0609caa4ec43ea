"""Index suggestions from real query plans, and the privileges used for planning."""

import pytest

from holdfast.features.monitoring.advisor.queries import suggest_index
from holdfast.features.monitoring.advisor.types import IndexProposal
from holdfast.postgres.explain import PlanUnavailableError, build_prepare_statement
from holdfast.postgres.server import Server
from tests.support.installations import skip_for_extension
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

SHOP = """
CREATE ROLE shop;
CREATE SCHEMA shop AUTHORIZATION shop;
CREATE TABLE shop."Order" (id int PRIMARY KEY, "customer no" int, state varchar, at timestamptz, filler text);
INSERT INTO shop."Order" SELECT i, i % 20000, 'open', now(), repeat('x', 60) FROM generate_series(1, 100000) i;
ALTER TABLE shop."Order" OWNER TO shop;
ANALYZE shop."Order"
"""


async def start_shop(lab: Lab) -> Server:
    primary = await lab.primary("a")
    await lab.execute("a", SHOP)
    return primary


async def suggest(server: Server, text: str, user: str = "shop") -> IndexProposal | None:
    return await suggest_index(server.instance, "postgres", user, text)


def test_prepare_accepts_only_single_plannable_statement() -> None:
    assert build_prepare_statement("SELECT 1 -- one;") == "PREPARE holdfast_planned AS (\nSELECT 1 -- one;\n)"
    assert "WITH holdfast_planned AS (\n DELETE FROM ä" in build_prepare_statement("/* a */; DELETE FROM ä;")
    for text in ("", "VACUUM", "SELECT 1; SELECT 2", "SELECT 1); SELECT 2; (SELECT 3", "EXPLAIN ANALYZE SELECT 1"):
        with pytest.raises(PlanUnavailableError):
            build_prepare_statement(text)


async def test_index_is_suggested_for_selective_sequential_scan(lab: Lab) -> None:
    primary = await start_shop(lab)
    for text in (
        """SELECT * FROM "Order" WHERE "customer no" = 17 -- and a comment""",
        """SELECT count(*) FROM "Order" o WHERE state = $2 AND "customer no" = $1;""",
        """WITH found AS (SELECT * FROM "Order" WHERE "customer no" = 17) SELECT * FROM found""",
        """UPDATE "Order" SET state = 'done' WHERE "customer no" = $1""",
        """DELETE FROM "Order" WHERE "customer no" = 17 RETURNING id""",
    ):
        proposal = await suggest(primary, text)
        assert proposal is not None, text
        assert (proposal.schema, proposal.table, proposal.columns) == ("shop", "Order", ("customer no",))
        assert proposal.cost_ratio > 20
    assert await suggest(primary, """SELECT * FROM "Order" WHERE id = 17 OR state = 'x'""") is None
    assert await suggest(primary, """SELECT * FROM "Order" WHERE id = 17""") is None
    assert await lab.execute("a", "SELECT count(*) FROM shop.\"Order\" WHERE state = 'open'") == [(100000,)]


async def test_planning_uses_search_path_of_client_role(lab: Lab) -> None:
    primary = await start_shop(lab)
    await lab.execute(
        "a",
        'ALTER SCHEMA shop RENAME TO "the shop"; ALTER ROLE shop SET search_path = "the shop", public',
    )
    proposal = await suggest(primary, """SELECT * FROM "Order" WHERE "customer no" = 17""")
    assert proposal is not None
    assert proposal.schema == "the shop"


async def test_planning_uses_privileges_of_client_role(lab: Lab) -> None:
    primary = await start_shop(lab)
    await lab.execute("a", "CREATE TABLE public.secrets AS SELECT 1 AS id")
    await lab.execute(
        "a",
        """
        SET ROLE shop;
        CREATE FUNCTION shop.reads() RETURNS int IMMUTABLE LANGUAGE plpgsql AS
            $$ BEGIN RETURN length(pg_read_file('PG_VERSION')); END $$;
        CREATE FUNCTION shop.become() RETURNS int LANGUAGE plpgsql AS
            $$ BEGIN SET SESSION AUTHORIZATION DEFAULT; RETURN shop.reads(); END $$;
        CREATE FUNCTION shop.becomes() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN shop.become(); END $$;
        CREATE FUNCTION shop.return() RETURNS int LANGUAGE plpgsql AS
            $$ BEGIN RESET ROLE; RETURN shop.reads(); END $$;
        CREATE FUNCTION shop.returns() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN shop.return(); END $$;
        CREATE DOMAIN shop.trap AS int CHECK (shop.reads() > 0);
        CREATE TYPE shop.pair AS (first shop.trap, second int)
        """,
    )
    for text in (
        """SELECT * FROM "Order" WHERE "customer no" = reads()""",
        """SELECT * FROM "Order" WHERE "customer no" = becomes()""",
        """SELECT * FROM "Order" WHERE "customer no" = returns()""",
        """SELECT '(1,2)'::pair""",
        "SELECT * FROM public.secrets",
    ):
        with pytest.raises(PlanUnavailableError, match="42501"):
            await suggest(primary, text)
    await lab.execute("a", "GRANT pg_read_server_files TO shop")
    for user in ("postgres", "shop"):
        with pytest.raises(PlanUnavailableError, match="can access the host"):
            await suggest(primary, "SELECT 1", user)


async def test_malformed_statements_raise_only_plan_unavailable(lab: Lab) -> None:
    primary = await start_shop(lab)
    await lab.execute("a", "CREATE DATABASE old ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0")
    with pytest.raises(PlanUnavailableError):
        await suggest_index(primary.instance, "old", "shop", "SELECT '€'")
    nested = f"{'(SELECT * FROM ' * 25}(VALUES (1)) v{') v' * 25}"
    assert await suggest(primary, f"SELECT * FROM {nested}") is None
    many = "SELECT " + ", ".join("(SELECT 1 FROM pg_class WHERE relname = '')" for _ in range(15))
    with pytest.raises(PlanUnavailableError, match="statement text is truncated"):
        await suggest(primary, many + many[6:].replace("''", "'x'") * 3)
    for text in ("SELECT * FROM nowhere", "SELECT '", 'SELECT "', "SELECT $", "SELECT ((", "((", "\x00", "WITH"):
        with pytest.raises(PlanUnavailableError):
            await suggest(primary, text)


async def test_literals_do_not_appear_in_errors_or_server_log(lab: Lab) -> None:
    primary = await start_shop(lab)
    await lab.execute("a", "ALTER SYSTEM SET log_statement = 'all'")
    await lab.execute("a", "SELECT pg_reload_conf()")
    with pytest.raises(PlanUnavailableError) as refusal:
        await suggest(primary, """SELECT * FROM "Order" WHERE "customer no" = 'my password'""")
    assert "password" not in str(refusal.value)
    assert await suggest(primary, """SELECT * FROM "Order" WHERE "customer no" = 1 AND state = 'my password'""")
    await lab.execute("a", "SELECT 'the last'")
    await lab.until_log("a", "the last")
    assert "my password" not in lab.server_log("a")


@pytest.mark.extended
async def test_suggestion_is_verified_when_hypopg_is_installed(lab: Lab) -> None:
    primary = await start_shop(lab)
    if not await lab.execute("a", "SELECT 1 FROM pg_available_extensions WHERE name = 'hypopg'"):
        skip_for_extension(lab.installation, "hypopg")
    text = """SELECT * FROM "Order" WHERE "customer no" = $1"""
    before = await suggest(primary, text)
    await lab.execute("a", 'CREATE SCHEMA "Tools"; CREATE EXTENSION hypopg SCHEMA "Tools"')
    assert await suggest(primary, text) == before
    await lab.execute("a", 'GRANT USAGE ON SCHEMA "Tools" TO shop')
    await lab.execute(  # it would match a comparison in hypopg's own query
        "a",
        "CREATE FUNCTION public.never(oid, int) RETURNS bool LANGUAGE sql AS 'SELECT false';"
        "CREATE OPERATOR public.< (FUNCTION = public.never, LEFTARG = oid, RIGHTARG = int)",
    )
    after = await suggest(primary, text)
    assert before is not None
    assert after is not None
    assert (before.is_verified, after.is_verified) == (False, True)
    assert (before.columns, before.cost_before) == (after.columns, after.cost_before)
    assert before.cost_after / 3 < after.cost_after < 3 * before.cost_after
