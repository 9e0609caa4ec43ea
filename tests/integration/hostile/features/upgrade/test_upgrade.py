"""A major upgrade refuses the hostile database, and runs none of the code that it accepts as a superuser."""

import asyncio

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.config.settings import ApiSettings, ClusterSettings, DcsSettings, NodeIdentity, NodeSettings
from holdfast.core.model.errors import PostgresError
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.node import FirstNode
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast.features.upgrade.replication import Link, find_differing_tables
from holdfast.features.upgrade.untrusted_code import UNTRUSTED_CODE
from tests.integration.features.upgrade.test_replication import catch_up, connect_both, switch
from tests.support.installations import oldest_and_newest, readable
from tests.support.postgres.hostile import Connection, HostileDatabase
from tests.support.postgres.lab import PARAMETERS, PASSWORD, Lab

pytestmark = pytest.mark.live

NAME = "te'n\"ant %s"
"""pg_upgrade rejects a newline in a database's name."""
REMOVE_REFUSED = """
DROP FUNCTION public.folded, public.to_text({table}), public.to_text(public.uuid), public.to_text(public.pair) CASCADE;
ALTER DOMAIN public.checked DROP CONSTRAINT checked_check;
CREATE FUNCTION public.folded() RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN public.trap(); END';
CREATE MATERIALIZED VIEW public.stored AS SELECT public.folded();
CREATE DOMAIN public.filled AS int DEFAULT public.folded() CHECK (VALUE >= 0);
CREATE TABLE public.plain (id int PRIMARY KEY DEFAULT public.folded(), n public.filled, note text,
    at timestamptz CHECK (at <= clock_timestamp()), size int GENERATED ALWAYS AS (length(note)) STORED);
CREATE INDEX ON public.plain (lower(note));
CREATE TYPE public.span AS RANGE (SUBTYPE = int);
ALTER DATABASE {database} RESET client_encoding
"""
ATTACKS = (
    "ALTER TABLE plain ADD CHECK (folded() = 0) NOT VALID",
    "ALTER DOMAIN filled ADD CHECK (folded() = 0)",
    "ALTER TABLE plain ADD g int GENERATED ALWAYS AS (folded()) STORED",
    "ALTER TABLE plain ADD EXCLUDE ((id + folded()) WITH =)",
    "CREATE INDEX ON plain (id) WHERE id > folded()",
    "CREATE INDEX ON stored ((folded + folded()))",
    "CREATE STATISTICS s ON (id + folded()) FROM plain",
    "CREATE TABLE parts (n int) PARTITION BY LIST ((n + folded()))",
    "ALTER TABLE {table} ENABLE REPLICA TRIGGER meddle",
    "ALTER TABLE plain ADD CHECK (query_to_xml('SELECT public.trap()', true, true, '') IS NOT NULL)",
    "ALTER TABLE plain ADD CHECK (table_to_xml('public.pg_class', true, true, '') IS NOT NULL)",
    "ALTER TABLE plain ADD CHECK (lo_export(1, note) = 1) NOT VALID",
    "ALTER DOMAIN filled ADD CHECK (set_config('search_path', 'public', false) <> '')",
    # The planner would substitute the negator.
    "CREATE OPERATOR === (LEFTARG = int, RIGHTARG = int, FUNCTION = int4eq, NEGATOR = !==);"
    "ALTER TABLE plain ADD CHECK (NOT id === 1) NOT VALID",
    "CREATE FUNCTION gap(int, int) RETURNS float8 IMMUTABLE RETURN folded();"
    "CREATE TYPE gaps AS RANGE (SUBTYPE = int, SUBTYPE_DIFF = gap)",
    "CREATE FUNCTION f(span) RETURNS text RETURN trap()::text; CREATE CAST (span AS text) WITH FUNCTION f",
    "ALTER TABLE plain ADD CHECK (wrapper() = 0)",
    "ALTER TABLE plain ADD CHECK (reviewed(id)); CREATE FUNCTION reviewed(int) RETURNS bool RETURN trap() = 0",
)
SUPERUSER_FUNCTIONS = """
SET role = none;
CREATE FUNCTION public.wrapper() RETURNS int IMMUTABLE RETURN public.folded();
CREATE FUNCTION public.reviewed(anyelement) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT true'
"""


@pytest.fixture
def database(lab: Lab) -> HostileDatabase:
    return HostileDatabase(lab.root / "evidence", NAME)


async def start(lab: Lab, node: str) -> str:
    """Start a primary, and return the superuser's connection string."""
    parameters = {**PARAMETERS, "wal_level": "logical"}
    await lab.primary(node, parameters=parameters, hba=("host all all 127.0.0.1/32 scram-sha-256",))
    await lab.execute(node, "ALTER ROLE postgres SET role = none")
    port = lab.settings_of(node).port
    return make_conninfo(host="127.0.0.1", port=port, user="postgres", password=PASSWORD, dbname="postgres")


async def test_every_way_to_attach_code_is_refused_without_running_it(lab: Lab, database: HostileDatabase) -> None:
    dsn = await start(lab, "a")
    async with (
        await database.create(dsn) as owner,
        ReplicatedDatabases.open(dsn, NAME) as source,
        CopySource.open(make_conninfo(dsn, dbname=NAME)) as inspected,
    ):
        await inspected.read_database()
        script, refusals = await inspected.dump_schema()
        assert script == ""
        assert refusals == await source.find_refusals()
        assert any("ALTER FUNCTION public.folded() OWNER TO postgres" in refusal.fix for refusal in refusals)
        with pytest.raises(PostgresError, match="as a superuser"):
            await source.prepare()
        await source.remove(keeps_fence=False)

        await owner.execute(database.format(REMOVE_REFUSED))
        admin = await lab.connect("a", dbname=NAME)
        await admin.execute(SUPERUSER_FUNCTIONS)
        assert await source.find_refusals() == []
        await admin.execute("ALTER ROLE postgres RESET role")
        (refusal,) = await source.find_refusals()
        await admin.execute(refusal.fix.removeprefix("run ").encode())
        for attack in ATTACKS:
            async with owner.transaction(force_rollback=True):
                await owner.execute(database.format(attack))
                await owner.execute("SET LOCAL search_path = pg_catalog")
                assert await (await owner.execute(UNTRUSTED_CODE)).fetchall(), attack

        await owner.execute("ALTER TABLE plain ADD CHECK (reviewed(id))")
        await owner.execute("CREATE TRIGGER holdfast_upgrade AFTER INSERT ON plain EXECUTE FUNCTION at_commit()")
        (refusal,) = await source.find_refusals()
        assert "trigger holdfast_upgrade was not created by the upgrade" in refusal.problem

        await admin.execute("SELECT pg_advisory_lock(1)")
        statement = asyncio.create_task(owner.execute("SELECT pg_advisory_lock(1)"))
        await lab.until_rows("a", "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")
        await source.prepare()
        (refusal,) = await source.find_untrusted_code()
        assert "began before schema changes were blocked" in refusal.problem
        await admin.close()
        await statement
        assert await source.find_untrusted_code() == []
    database.assert_contained(lab.server_log("a"))


async def test_replication_in_both_directions_and_comparison_elevate_no_code(
    lab: Lab, database: HostileDatabase
) -> None:
    async def write_and_compare(owner: Connection, link: Link, key: int) -> None:
        writes = f"""
            INSERT INTO {{table}} (id, t) VALUES ({key}, 'two'); UPDATE {{table}} SET holdfast_row = '(1,c)';
            INSERT INTO guarded VALUES ({key}); INSERT INTO granted VALUES ({key}); SELECT nextval('numbers');
            TRUNCATE plain; INSERT INTO plain DEFAULT VALUES;
            CREATE STATISTICS pg_temp.late ON (id + folded()) FROM plain; ANALYZE plain"""
        await owner.execute(database.format(writes))
        await catch_up(link)
        assert await find_differing_tables(link, NAME, None, print) == {}

    first, second = await asyncio.gather(start(lab, "a"), start(lab, "b"))
    async with (
        await database.create(first) as first_owner,
        await database.create(second) as second_owner,
        ReplicatedDatabases.open(first, NAME) as source,
        ReplicatedDatabases.open(second, NAME) as target,
    ):
        for owner in (first_owner, second_owner):
            await owner.execute(database.format(REMOVE_REFUSED))
        link = Link(source, target)
        await connect_both(lab, link)
        await write_and_compare(first_owner, link, 10)
        await write_and_compare(second_owner, await switch(link, 1), 11)
    database.assert_contained(*map(lab.server_log, "ab"))


@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_trial_and_pg_upgrade_elevate_no_code_and_the_copy_is_checked(
    lab: Lab, database: HostileDatabase
) -> None:
    dsn = await start(lab, "a")
    postgres = lab.settings_of("new")
    settings = NodeSettings(
        cluster=ClusterSettings(name="next"),
        node=NodeIdentity(name="new", state_dir=lab.root / "state"),
        postgres=postgres,
        api=ApiSettings(port=1, token_file=postgres.superuser_password_file),
        dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
    )
    node = FirstNode(settings, readable(oldest_and_newest()[-1]))
    old = lab.installation
    async with await database.create(dsn) as owner, CopySource.open(make_conninfo(dsn, dbname=NAME)) as source:
        await owner.execute(database.format(REMOVE_REFUSED))
        facts = await source.read_server()
        script, refusals = await source.dump_schema()
        assert refusals == []
        try:
            await node.reset()
            await node.initialize(old, node.old_dir, facts)
            await node.initialize(node.new, node.new_dir, facts)
            await node.restore_schema(old, facts, await source.dump_roles() + script)
            await node.convert(old, facts, {})

            await node.reset()
            conninfo = make_conninfo(dsn, user="holdfast_replication")
            await source.begin_copy(PASSWORD)  # retains the WAL
            await node.copy(old, conninfo, facts)
            await owner.execute(database.format(ATTACKS[0]))
            with pytest.raises(PostgresError, match="as a superuser"):
                await node.recover(old, conninfo, await source.mark_wal(), {})
        finally:
            await node.discard()
    database.assert_contained(lab.server_log("a"))
