"""The inventory of the fixture database."""

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.inventory import Tablespace, UnloggedCheck
from holdfast.postgres.inventory import bind_fetch, list_unlogged_relations, read_database_inventory, read_inventory
from holdfast_lab.drill.fixture_database import FIXTURE_DATABASE, create_fixture_database, read_fingerprint
from holdfast_lab.sandbox.connection import connect
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live


async def test_inventory_lists_every_kind_of_object_on_primary_and_standby(lab: Lab) -> None:
    primary = (await lab.primary()).instance.build_superuser_conninfo()
    standby = (await lab.standby("b"))[0].instance.build_superuser_conninfo()
    assert await list_unlogged_relations(primary) == []
    await create_fixture_database(primary, [standby])
    fingerprint = await read_fingerprint(primary)
    assert await read_fingerprint(standby) == fingerprint

    inventory = await read_inventory(standby)
    assert inventory.tablespaces == (Tablespace("fixture_space", f"{lab.data_dir('b')}.fixture_space"),)
    assert inventory.extensions >= {"citext", "hstore"}
    fixture, other, _ = inventory.databases
    since_15 = lab.installation.major >= 15
    assert list(fixture.unlogged_relations) == ["public.staging"] + ["public.staging_batch"] * since_15
    assert fixture.list_publications_of_new_table("public") == ["all_tables"] + ["one_schema"] * since_15
    assert fixture.list_publications_of_new_table("other") == ["all_tables"]
    assert [trigger.name for trigger in fixture.replica_event_triggers] == ["log_ddl_always"]
    assert (fixture.subscriptions, other.subscriptions) == (("upstream",), ())
    assert (fixture.has_large_objects, other.has_large_objects) == (True, False)

    async with await connect(primary, {"role": "fixture_owner"}, dbname=FIXTURE_DATABASE) as owner:
        assert await read_database_inventory(bind_fetch(owner)) == fixture
        await owner.execute("SELECT lo_put(content, 0, 'x') FROM public.documents")
        assert await read_fingerprint(primary) != fingerprint
        await owner.execute("BEGIN; LOCK public.staging, public.orders")
        assert "fixture.public.staging" in await list_unlogged_relations(primary)

    await lab.execute("a", "ALTER DATABASE fixture ALLOW_CONNECTIONS false")
    await lab.execute("a", "CREATE UNLOGGED TABLE moved (n serial) TABLESPACE fixture_space")
    assert await list_unlogged_relations(primary) == ["fixture.*", "postgres.public.moved"]
    await lab.execute("a", "ALTER TABLE moved DROP n")  # its sequence was in the default tablespace
    assert await list_unlogged_relations(primary) == ["fixture.*", "postgres.public.moved"]
    assert (await read_inventory(primary)).closed_databases == ("fixture",)


async def test_stopped_server_lists_only_unlogged_files_with_contents(lab: Lab) -> None:
    server = await lab.primary()
    await lab.execute("a", "ALTER ROLE postgres SET allow_in_place_tablespaces = on")
    await lab.execute("a", "CREATE TABLESPACE other LOCATION ''")
    await lab.execute("a", "CREATE UNLOGGED TABLE empty (n int); CREATE TABLE logged AS SELECT 1")
    await lab.execute(
        "a", "CREATE UNLOGGED TABLE one AS SELECT 1; CREATE UNLOGGED TABLE two TABLESPACE other AS SELECT 2"
    )
    await lab.execute("a", "CREATE UNLOGGED TABLE dropped AS SELECT 1")
    await lab.execute("a", "DROP TABLE dropped")
    [paths] = await lab.execute("a", "SELECT pg_relation_filepath('one'), pg_relation_filepath('two')")
    session = await lab.connect("a")
    await session.execute("BEGIN; CREATE UNLOGGED TABLE uncommitted AS SELECT 1")
    await server.stop_writing(60_000, lambda: None)
    assert await server.durability.list_unlogged_files(UnloggedCheck()) == list(paths)


HOSTILE_INDEX = """
CREATE FUNCTION public.trap() RETURNS int IMMUTABLE LANGUAGE plpgsql AS
  $$ BEGIN IF current_setting('application_name') LIKE 'holdfast%' THEN RAISE 'it ran'; END IF; RETURN 1; END $$;
CREATE INDEX ON emptied ((n + public.trap()));
ALTER TABLE emptied ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY
"""


async def test_unlogged_check_tells_deleted_and_disposable_rows_from_those_that_would_be_lost(lab: Lab) -> None:
    server = await lab.primary()
    server.durability.is_disposable = DEFAULT_POLICY.with_changes(
        {"disposable_unlogged_tables": "postgres.public.cache_*"}
    ).is_disposable
    long_value = "(SELECT string_agg(md5(i::text), '') FROM generate_series(1, 1000) i)"
    for name in ("emptied", "refilled", "full_", "cache_1"):
        await lab.execute("a", f"CREATE UNLOGGED TABLE {name} (n int PRIMARY KEY, t text)")
        await lab.execute("a", f"INSERT INTO {name} VALUES (1, {long_value})")
    await lab.execute("a", "ALTER TABLE cache_1 ADD id serial; DELETE FROM emptied; DELETE FROM refilled")
    await lab.execute("a", f"SET application_name = test; {HOSTILE_INDEX}")
    check = await server.durability.check_unlogged()
    assert check.names == ("postgres.public.emptied", "postgres.public.full_", "postgres.public.refilled")
    assert check.with_contents == ("postgres.public.full_",)

    await lab.execute("a", "DROP TABLE full_")
    session = await lab.connect("a")
    await session.execute("BEGIN; INSERT INTO refilled VALUES (2)")
    await lab.execute(
        "a", f"SET application_name = test; INSERT INTO emptied VALUES (3, {long_value}); DELETE FROM emptied"
    )
    check = await server.durability.check_unlogged()
    assert check.with_contents == ()
    await session.execute("COMMIT")
    [paths] = await lab.execute("a", "SELECT pg_relation_filepath('refilled')")
    await server.stop_writing(60_000, lambda: None)
    assert await server.durability.list_unlogged_files(check) == list(paths)


async def test_sequence_of_an_empty_unlogged_table_counts_as_contents(lab: Lab) -> None:
    if lab.installation.major < 15:
        pytest.skip("not applicable: all sequences are logged")
    server = await lab.primary()
    await lab.execute("a", "CREATE UNLOGGED TABLE jobs (id serial)")
    assert (await server.durability.check_unlogged()).with_contents == ("postgres.public.jobs",)


async def test_installed_extensions_are_found(lab: Lab) -> None:
    assert lab.installation.list_extensions() >= {"plpgsql", "hstore"}
