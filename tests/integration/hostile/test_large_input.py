"""What one role writes into the catalogs neither occupies the agent nor hides what another role has written."""

import time
from contextlib import aclosing

import pytest

from holdfast.agent.role_lookup import RoleReader
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import FINDINGS_PER_CODE_MAX, NOT_EXAMINED, Finding
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.catalog_version import CatalogSampler
from holdfast.postgres.login_check import try_login
from holdfast.postgres.server import Server
from holdfast.postgres.session import RESULT_BYTES_MAX, RESULT_ROWS_MAX
from tests.support.messages import assert_facts
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

ROLES = """CREATE ROLE guest LOGIN; CREATE ROLE other; GRANT CREATE ON SCHEMA public TO guest, other;
SET ROLE other; CREATE FUNCTION public.weak() RETURNS text RETURN set_config('synchronous_commit', 'off', true);
RESET ROLE"""


def create_functions(count: int, body_sql: str) -> str:
    return f"""SET ROLE guest; SET check_function_bodies = off; DO $$ BEGIN FOR i IN 1..{count} LOOP
        EXECUTE format('CREATE FUNCTION public.a%s() RETURNS void LANGUAGE sql AS %L', i, {body_sql});
        END LOOP; END $$; RESET ROLE"""


async def inspect(server: Server) -> dict[str, Finding]:
    return {finding.code: finding for finding in await server.durability.inspect(scan_functions=True)}


@pytest.mark.parametrize(
    ("count", "body_sql"),
    [
        (10, "repeat('synchronous_commit;', 100000)"),
        (10, "repeat('synchronous_commit;', 50000)"),
        (5000, "'SET synchronous_commit = on'"),
        (100, "repeat('-', 1000000)"),
    ],
    ids=["large", "slow", "many", "irrelevant"],
)
async def test_flood_of_functions_is_reported_and_hides_no_other_owner(lab: Lab, count: int, body_sql: str) -> None:
    primary = await lab.primary()
    await lab.execute("a", ROLES)
    await lab.execute("a", create_functions(count, body_sql))
    began_s = time.thread_time()
    findings = await inspect(primary)
    assert time.thread_time() - began_s < 1
    assert findings.keys() == {"durability_opt_out", NOT_EXAMINED}
    assert findings["durability_opt_out"].detail.endswith("Functions: public.weak.")
    assert "Owners: guest (" in findings[NOT_EXAMINED].detail
    assert "other" not in findings[NOT_EXAMINED].detail


async def test_name_adds_no_line_to_a_finding(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute("a", 'CREATE UNLOGGED TABLE public."x\n  RPO  no commit would be lost" ()')
    (finding,) = (await inspect(primary)).values()
    assert "x\\n  RPO" in finding.detail


async def test_large_ordinary_schema_is_examined_completely(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute("a", ROLES)
    await lab.execute("a", create_functions(3000, "repeat('SELECT a, b FROM t WHERE c = 1;', 200)"))
    await lab.execute(
        "a",
        """DO $$ BEGIN FOR i IN 1..3000 LOOP
        EXECUTE format('ALTER FUNCTION public.a%s SET client_min_messages = warning', i); END LOOP; END $$""",
    )
    assert (await inspect(primary)).keys() == {"durability_opt_out"}


async def test_locked_table_of_one_owner_hides_no_function_of_another(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute("a", ROLES)
    async with await connect_admin(primary.instance.build_superuser_conninfo()) as guest:
        await guest.execute(
            """SET ROLE guest; CREATE TEMP TABLE t (a text);
            CREATE FUNCTION pg_temp.f() RETURNS text RETURN (SELECT set_config('my.a', a, true) FROM t)"""
        )
        await guest.execute("BEGIN; LOCK t")
        findings = await inspect(primary)
        assert findings["durability_opt_out"].detail.endswith("Functions: public.weak.")
        assert findings[NOT_EXAMINED].detail.endswith("Owners: guest (1).")
        await guest.execute("ROLLBACK")
        assert (await inspect(primary)).keys() == {"durability_opt_out"}


async def test_locked_database_is_not_entered_and_is_reported(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute("a", "CREATE DATABASE tenant")
    async with await connect_admin(primary.instance.build_superuser_conninfo()) as owner:
        await owner.execute("BEGIN; ALTER DATABASE tenant RENAME TO renamed")
        results = [await inspect(primary) for _ in range(6)]
        assert await lab.execute("a", "SELECT pid FROM pg_locks WHERE NOT granted") == []
    assert results[1] == {}
    assert_facts(results[-1][NOT_EXAMINED].message, "functions", '"tenant"')


async def test_huge_defaults_are_not_read_and_hide_no_other_role(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute("a", "CREATE ROLE guest LOGIN; CREATE ROLE other; ALTER ROLE other SET synchronous_commit = off")
    reader = RoleReader(lambda: primary.instance.get_session("role lookup"))
    await lab.execute(
        "a", "DO $$ BEGIN EXECUTE format('ALTER ROLE guest SET my.text = %L', repeat('a', 30000000)); END $$"
    )
    findings = await inspect(primary)
    assert_facts(findings["durability_opt_out"].message, "synchronous_commit=off", "role other")
    assert findings[NOT_EXAMINED].detail.endswith(": role guest.")
    lookup = await reader.read("guest")
    assert lookup.access.can_log_in


async def test_number_of_findings_is_bounded(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute(
        "a",
        """DO $$ BEGIN FOR i IN 1..300 LOOP
        EXECUTE format('CREATE ROLE r%1$s; ALTER ROLE r%1$s SET synchronous_commit = off', i); END LOOP; END $$;
        ALTER ROLE ALL SET synchronous_commit = off""",
    )
    findings = await primary.durability.inspect(scan_functions=False)
    assert len(findings) == FINDINGS_PER_CODE_MAX + 1
    assert "synchronous_commit=off is the default for all roles" in [finding.message for finding in findings]


async def test_sampler_does_not_search_large_sources(lab: Lab) -> None:
    instance = (await lab.primary()).instance
    await lab.execute("a", "CREATE ROLE guest; GRANT CREATE ON SCHEMA public TO guest")
    await lab.execute("a", create_functions(10, "repeat('a ', 500000)"))
    sampler = CatalogSampler.for_instance(instance)
    version = await sampler.sample("postgres")
    await sampler.close()
    assert version.checksum
    assert version.has_stateful_code


async def test_session_refuses_large_results_and_shortens_errors(lab: Lab) -> None:
    instance = (await lab.primary()).instance
    async with aclosing(instance.new_session()) as session:
        for query in (
            f"SELECT generate_series(0, {RESULT_ROWS_MAX})",
            f"SELECT repeat('a', {RESULT_BYTES_MAX // 2}) FROM generate_series(1, 3)",
        ):
            with pytest.raises(PostgresError, match="not examined"):
                await session.fetch(query, deadline_ms=None)
        with pytest.raises(PostgresError) as raised:
            await session.fetch("SELECT repeat('a', 100000)::int", deadline_ms=None)
        assert len(str(raised.value)) < 3000
        assert await session.fetch("SELECT 1") == [(1,)]


async def test_huge_setting_of_a_database_is_not_sent_at_login(lab: Lab) -> None:
    instance = (await lab.primary()).instance
    await lab.execute("a", "CREATE DATABASE tenant")
    await lab.execute("a", f"ALTER DATABASE tenant SET default_text_search_config = '{'a' * 100_000}'")
    assert await try_login(instance, "tenant") is None
