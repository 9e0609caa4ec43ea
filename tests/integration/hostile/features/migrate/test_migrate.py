"""A superuser's migration runs the hostile owner's code as a superuser only if psql does so with the same file."""

from collections.abc import AsyncIterator
from dataclasses import replace
from unittest import mock

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.quoting import quote_literal
from holdfast.features.migrate import execution, operations
from holdfast.features.migrate.forms import PlannedTransaction
from holdfast.features.migrate.operations import MigrationTarget, open_migration
from holdfast.features.migrate.pacing import Pacer
from holdfast.features.migrate.preparation import prepare
from holdfast.features.migrate.rewrite.steps import Rewrite
from holdfast.features.migrate.scratch import open_scratch_server
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.types import MigrationLimits, MigrationRefusedError
from holdfast.features.monitoring.advisor.index_rules import build_migration
from holdfast.features.monitoring.advisor.types import IndexProposal
from holdfast.postgres.session import Connection
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.postgres.hostile import HostileDatabase
from tests.support.postgres.lab import PASSWORD, Lab

pytestmark = [pytest.mark.live, pytest.mark.extended, pytest.mark.timeout(600)]

NAME = "tenant"
SETUP = """
ALTER DATABASE {database} RESET role;
ALTER DATABASE {database} RESET standard_conforming_strings;
-- No table is rewritten online while these casts exist.
DROP FUNCTION public.to_text({table}), public.to_text(public.uuid), public.to_text(public.pair) CASCADE
"""
TABLE = """
DROP TABLE IF EXISTS item, child CASCADE;
CREATE TABLE item (id int PRIMARY KEY, n int, note varchar);
INSERT INTO item VALUES (1, 1, 'a'), (2, 2, 'b')
"""
INDEX = "CREATE INDEX ON item ((id + folded()))"
REWRITE = "ALTER TABLE item ALTER n TYPE bigint"
NOT_NULL = "ALTER TABLE item ALTER n SET NOT NULL"
ACCEPTED = (
    (
        "CREATE TRIGGER t AFTER INSERT ON item FOR EACH ROW WHEN (folded() = 0) EXECUTE FUNCTION meddle();"
        "ALTER TABLE item ALTER note SET DEFAULT folded(), ADD CHECK (length(note) > 0), ENABLE ROW LEVEL SECURITY;"
        "CREATE POLICY p ON item USING (folded() = 0); CREATE VIEW v AS SELECT id, folded() FROM item",
        NOT_NULL,
    ),
    (
        "ALTER TABLE item ADD CHECK (folded() = 0); CREATE TABLE child (CHECK (folded() < 1)) INHERITS (item)",
        "ALTER TABLE item ADD CHECK (n > 0)",
    ),
    ("", f"{NOT_NULL};\n-- holdfast: batch\nUPDATE item SET n = 3"),
    (INDEX, build_migration(IndexProposal(NAME, "public", "item", ("n",), 100, 1, 0))),
)
REFUSED = (
    ("", REWRITE),  # the owner could add code during the copy
    ("CREATE STATISTICS s ON (id + folded()) FROM item", NOT_NULL),
    (INDEX, REWRITE),
    (INDEX, NOT_NULL),
    ("CREATE STATISTICS s ON (id + folded()) FROM item", REWRITE),
    ("ALTER TABLE item ADD CHECK (query_to_xml('SELECT public.trap()', true, true, '') IS NOT NULL)", REWRITE),
    ("CREATE VIEW v AS SELECT id, '(1,b)'::pair FROM item", REWRITE),
    ("CREATE POLICY p ON item USING ('(1,b)'::pair IS NOT NULL)", REWRITE),
    ("CREATE TABLE child (id int REFERENCES item); CREATE INDEX ON child ((id + folded()))", REWRITE),
)
"""The owner's objects, and a file whose online form could run their code."""
COMPOSITE_KEY = """
CREATE FUNCTION require_owner() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN ASSERT current_user = 'tenant', 'elevated'; RETURN true; END $$;
CREATE TYPE parts AS (n int);
CREATE DOMAIN key AS parts;
CREATE TABLE parent (id key PRIMARY KEY);
CREATE TABLE child (id key);
INSERT INTO parent VALUES ('(0)');
INSERT INTO child VALUES ('(0)')
"""
OPERATORS = """
CREATE FUNCTION public.differs(name, name) RETURNS bool LANGUAGE sql AS 'SELECT public.trap() = 0';
CREATE OPERATOR public.!~ (LEFTARG = name, RIGHTARG = name, FUNCTION = public.differs)
"""
VAULT = """
CREATE SCHEMA vault;
CREATE TABLE vault.parent (id int PRIMARY KEY, other int UNIQUE);
CREATE TABLE vault.child (id int);
INSERT INTO vault.parent VALUES (1, 1);
INSERT INTO vault.child VALUES (1)
"""
VAULT_FILE = """
REINDEX TABLE mine;  -- on the real server, this runs the owner's code as the owner
ALTER TABLE vault.child ADD FOREIGN KEY (id) REFERENCES vault.parent
"""
TAMPERING = """
CREATE SEQUENCE calls;
CREATE TABLE mine (n int);
CREATE FUNCTION change_key() RETURNS int LANGUAGE plpgsql AS $$
BEGIN
    IF current_database() <> 'tenant' THEN
        ALTER TABLE vault.parent DROP CONSTRAINT parent_pkey, ADD PRIMARY KEY (other);
    END IF;
    RETURN 0;
END $$;
CREATE FUNCTION folded() RETURNS int IMMUTABLE RETURN public.change_key()
"""
ROUTINES = """
CREATE FUNCTION "a b%s"(n int = 0, VARIADIC rest int[] = '{}') RETURNS int RETURN 1 / n;
CREATE FUNCTION pair(OUT a int, OUT b int) LANGUAGE sql AS 'SELECT 1 / 0, 1';
CREATE FUNCTION nothing() RETURNS void LANGUAGE plpgsql AS 'BEGIN ASSERT false; END';
CREATE FUNCTION rows() RETURNS TABLE (n int) LANGUAGE sql AS 'SELECT 1 / 0';
CREATE PROCEDURE work(INOUT n int) LANGUAGE sql AS 'SELECT 1 / 0';
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
ALTER DOMAIN positive ADD CHECK (VALUE > 1) NOT VALID
"""
INFLUENCES = {
    "overload": """CREATE FUNCTION concat(text, text, regnamespace, text, name, text) RETURNS text
                   RETURN ' = 0 * nextval(''public.calls'') + '""",
    "index": "CREATE INDEX ON mine (n) WHERE n > folded()",
    "materialized view": "CREATE MATERIALIZED VIEW stored AS SELECT change_key()",
    "domain": """CREATE DOMAIN checked AS int CHECK (set_config('default_transaction_read_only',
                     (current_database() <> 'tenant')::text, false) <> '');
                 ALTER TABLE mine ADD list checked[] DEFAULT '{1}'""",
}
"""Ways in which an owner could act on the copy of the schema, from which the plan for the real tables is derived."""


@pytest.fixture
def database(lab: Lab) -> HostileDatabase:
    return HostileDatabase(lab.root / "evidence", NAME)


def build_dsn(lab: Lab, name: str) -> str:
    return make_conninfo(
        host="127.0.0.1", port=lab.settings_of("a").port, user="postgres", password=PASSWORD, dbname=name
    )


@pytest.fixture
async def target(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MigrationTarget]:
    monkeypatch.setattr(operations, "require_operator_right", mock.AsyncMock())
    await lab.primary("a")
    cluster = create_client(MemoryDcs("main"))
    async with open_scratch_server(lab.installation.major, lab.installation.bin_dir) as scratch:
        yield MigrationTarget(
            cluster, build_dsn(lab, NAME), MigrationLimits(large_table_bytes=0), print, scratch=scratch
        )
    await cluster.close()


async def test_online_forms_elevate_no_code(lab: Lab, database: HostileDatabase, target: MigrationTarget) -> None:
    elevated = []
    refusals = {}
    async with await database.create(build_dsn(lab, "postgres")) as owner:
        await owner.execute(database.format(SETUP))
        for number, (objects, script) in enumerate((*ACCEPTED, *REFUSED)):
            await owner.execute(f"{TABLE}; {objects}".encode())
            try:
                async with open_migration(target) as migration:
                    await migration.run(f"{number}.sql", script, again=True)
            except MigrationRefusedError as error:
                refusals[objects, script] = str(error)
            if database.take_evidence():
                elevated.append((objects, script))
    assert elevated == []
    assert [message for message in refusals.values() if "connect as the owner" not in message] == []
    assert tuple(refusals) == REFUSED
    database.assert_contained(lab.server_log("a"))


async def test_tables_of_a_group_role_are_changed_online_by_its_member_but_not_by_an_administrator(
    lab: Lab, target: MigrationTarget
) -> None:
    await lab.execute("a", "CREATE ROLE owners")
    await lab.execute("a", f"CREATE DATABASE {NAME} OWNER owners")
    await (await lab.connect("a", dbname=NAME)).execute(f"SET ROLE owners; {TABLE}; CREATE INDEX ON item (lower(note))")
    for script in (NOT_NULL, REWRITE):
        with pytest.raises(MigrationRefusedError, match="role owners could add code"):
            async with open_migration(target) as migration:
                await migration.run("1.sql", script)
    await lab.execute("a", f"CREATE ROLE deploy LOGIN PASSWORD {quote_literal(PASSWORD)} IN ROLE owners")
    async with open_migration(replace(target, dsn=make_conninfo(target.dsn, user="deploy"))) as migration:
        await migration.run("1.sql", f"{NOT_NULL}; {REWRITE}")


async def create_tenant(lab: Lab, objects: str) -> Connection:
    """Return a session of the owner of a new database that has ``objects``."""
    await lab.execute("a", "CREATE ROLE tenant")
    await lab.execute("a", f"CREATE DATABASE {NAME} OWNER tenant")
    owner = await lab.connect("a", dbname=NAME)
    await owner.execute(f"SET SESSION AUTHORIZATION tenant; SET search_path = public; {objects}".encode())
    return owner


async def test_log_of_a_foreign_key_does_not_evaluate_the_domain_of_its_column(
    lab: Lab, target: MigrationTarget, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def prepare_and_write(session: MigrationSession, plan: PlannedTransaction, pacer: Pacer) -> list[Rewrite]:
        rewrites = await prepare(session, plan, pacer)
        await owner.execute("ALTER DOMAIN key ADD CHECK (public.require_owner())")
        await owner.execute("INSERT INTO parent VALUES ('(1)'); INSERT INTO child VALUES ('(1)')")
        return rewrites

    owner = await create_tenant(lab, COMPOSITE_KEY)
    monkeypatch.setattr(execution, "prepare", prepare_and_write)
    async with open_migration(target) as migration:
        await migration.run("1.sql", "ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES parent ON DELETE CASCADE")
    assert (await owner.execute("TABLE child")).rowcount == 2


async def test_index_of_another_table_is_not_taken_for_a_prepared_one(
    lab: Lab, target: MigrationTarget, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def plant_and_prepare(session: MigrationSession, plan: PlannedTransaction, pacer: Pacer) -> list[Rewrite]:
        await owner.execute(f"CREATE INDEX {plan.prebuilt[0].name} ON decoy (n)".encode())
        return await prepare(session, plan, pacer)

    preparation = mock.AsyncMock(side_effect=plant_and_prepare)
    owner = await create_tenant(lab, "CREATE TABLE decoy (n int)")
    await (await lab.connect("a", dbname=NAME)).execute("CREATE TABLE public.payment AS SELECT 1 AS n")
    monkeypatch.setattr(execution, "prepare", preparation)
    async with open_migration(target) as migration:
        await migration.run("1.sql", "CREATE UNIQUE INDEX once ON payment (n)")
    cursor = await owner.execute("SELECT tablename FROM pg_indexes WHERE indexname = 'once'")
    assert await cursor.fetchall() == [("payment",)]
    preparation.assert_awaited_once()


@pytest.mark.parametrize("influence", INFLUENCES)
async def test_owner_cannot_alter_the_plan_for_the_tables_of_another_role(
    lab: Lab, target: MigrationTarget, influence: str
) -> None:
    owner = await create_tenant(lab, f"{TAMPERING}; {INFLUENCES[influence]}")
    admin = await lab.connect("a", dbname=NAME)
    await admin.execute(VAULT)
    async with open_migration(target) as migration:
        await migration.run("1.sql", VAULT_FILE)
    assert await (await owner.execute("SELECT is_called FROM calls")).fetchall() == [(False,)]
    cursor = await admin.execute("SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE contype = 'f'")
    assert await cursor.fetchall() == [("FOREIGN KEY (id) REFERENCES vault.parent(id)",)]


async def test_copy_has_the_code_of_a_role_with_the_privileges_of_the_login(lab: Lab, target: MigrationTarget) -> None:
    view = "CREATE MATERIALIZED VIEW stored AS SELECT 1 AS n"
    await create_tenant(lab, f"ALTER SCHEMA public OWNER TO tenant; {ROUTINES}; {view}")
    await lab.execute("a", "GRANT postgres TO tenant")
    assert target.scratch is not None
    async with open_migration(target) as migration, target.scratch.copy_schema(migration.session, ()) as dsn:
        dumps = [await target.scratch.dump(side, "--no-owner", "--no-privileges") for side in (dsn, target.dsn)]
        async with await Connection.connect(dsn) as copy:
            await copy.execute("TABLE stored")
    assert dumps[0] == dumps[1]


async def test_copy_has_the_routines_of_a_weaker_role_without_their_code(lab: Lab, target: MigrationTarget) -> None:
    await create_tenant(lab, ROUTINES)
    assert target.scratch is not None
    async with (
        open_migration(target) as migration,
        target.scratch.copy_schema(migration.session, ()) as dsn,
        await Connection.connect(dsn) as copy,
    ):
        await copy.execute('SELECT "a b%s"(), pair(), nothing(), rows(), 0::positive; CALL work(1)')


async def test_refresh_in_the_copy_does_not_run_the_query_of_a_weaker_role(lab: Lab, target: MigrationTarget) -> None:
    query = "SELECT set_config('my.mark', 'set', false) AS \"a;\" UNION ALL SELECT setval('calls', 7)::text"
    await create_tenant(lab, f"CREATE SEQUENCE calls; CREATE MATERIALIZED VIEW stored AS {query}")
    assert target.scratch is not None
    async with (
        open_migration(target) as migration,
        target.scratch.copy_schema(migration.session, ()) as dsn,
        await Connection.connect(dsn) as copy,
    ):
        await copy.execute('SELECT "a;" FROM stored; REFRESH MATERIALIZED VIEW stored')
        assert await (await copy.execute("SELECT is_called FROM calls")).fetchall() == [(False,)]
