"""Planning, execution and undo of migration files on one server."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from unittest import mock

import psycopg
import pytest

from holdfast.api.client import ClusterClient
from holdfast.dcs.memory import MemoryDcs
from holdfast.migrate import operations
from holdfast.migrate.operations import Migration, MigrationTarget, open_migration
from holdfast.migrate.session import MigrationSession
from holdfast.migrate.types import (
    Method,
    MigrationError,
    MigrationLimits,
    MigrationRefusedError,
    MigrationResult,
    MigrationState,
)
from holdfast.procedure.runner import list_procedures
from tests.support.dcs.cluster_client import create_client
from tests.support.migrate.schemas import dump_schema
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest
from tests.support.proxy.servers import USER, Server

__all__ = ["bin_dir", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

_TABLES = """
CREATE TABLE parent (id int PRIMARY KEY, label varchar(20) DEFAULT 'x', CONSTRAINT positive CHECK (id > 0));
CREATE TABLE item (id int PRIMARY KEY, parent_id int, n int NOT NULL DEFAULT 0, "Näme" text, old text);
CREATE INDEX item_n_idx ON item (n);
CREATE TABLE pair (a text, b int, n int DEFAULT 0, PRIMARY KEY (a, b));
CREATE TABLE keyless (k int);
CREATE TABLE small (id int, price numeric);
CREATE TABLE event (at int, kind text) PARTITION BY RANGE (at);
CREATE TABLE event_1 PARTITION OF event FOR VALUES FROM (0) TO (100);
CREATE TABLE event_2 PARTITION OF event DEFAULT;
CREATE TABLE alembic_version (version_num varchar(32) PRIMARY KEY);
INSERT INTO parent SELECT generate_series(1, 500);
INSERT INTO item SELECT i, i, 0, i, 'old' FROM generate_series(1, 500) i;
INSERT INTO pair SELECT i % 7 || '''%', i FROM generate_series(1, 500) i;
INSERT INTO keyless SELECT generate_series(1, 500);
INSERT INTO event SELECT i, 'a' FROM generate_series(1, 500) i;
INSERT INTO alembic_version VALUES ('a');
ANALYZE parent, item, pair, keyless;
"""


@dataclass
class Database:
    """A database with `_TABLES`, in which every table with rows counts as large."""

    server: Server
    cluster: ClusterClient
    limits: MigrationLimits
    messages: list[str] = field(default_factory=list)
    user: str = USER

    @property
    def dsn(self) -> str:
        return f"host={self.server.home} port={self.server.port} user={self.user} dbname=app"

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            cursor = connection.execute(sql.encode())
            return cursor.fetchall() if cursor.rownumber is not None else []

    def reset(self, extra: str = "") -> None:
        schemas = "DROP SCHEMA IF EXISTS public, other, holdfast_migrate CASCADE; CREATE SCHEMA public;"
        self.query(schemas + _TABLES + extra)

    def dump(self) -> str:
        return dump_schema(self.server.bin_dir, self.dsn)

    async def call(self, action: Callable[[Migration], Awaitable[MigrationResult]], **options: Any) -> MigrationResult:
        target = MigrationTarget(self.cluster, self.dsn, self.limits, self.messages.append, **options)
        async with open_migration(target) as migration:
            return await action(migration)

    async def run(self, script: str, **options: Any) -> MigrationResult:
        return await self.call(lambda migration: migration.run("file.sql", script, **options))

    async def abort(self, **options: Any) -> MigrationResult:
        return await self.call(lambda migration: migration.abort(**options))

    async def wait_for_message(self, task: asyncio.Task[Any], text: str) -> None:
        while not any(text in message for message in self.messages):
            assert not task.done(), (task.exception(), self.messages)
            await asyncio.sleep(0.01)


@pytest.fixture(scope="module")
def server(template: Server) -> Iterator[Server]:
    started = Server(template.home, "migrate", template.bin_dir)
    started.copy(template)
    started.start()
    started.query(f"ALTER SCHEMA public OWNER TO {USER}; GRANT other TO {USER}", "app")
    yield started
    started.kill()


@pytest.fixture
async def db(server: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Database]:
    monkeypatch.setattr(operations, "require_operator_right", mock.AsyncMock())
    database = Database(server, create_client(MemoryDcs("main")), MigrationLimits(large_table_bytes=0))
    database.reset()
    yield database
    await database.cluster.close()


_ONLINE = """
BEGIN;
CREATE INDEX ON item (n);
CREATE UNIQUE INDEX "ünique" ON item (lower("Näme")) INCLUDE (n) WHERE n >= 0;
ALTER TABLE item ADD FOREIGN KEY (parent_id) REFERENCES parent ON DELETE SET NULL DEFERRABLE, ADD CHECK (n >= 0);
ALTER TABLE item ADD COLUMN code text UNIQUE DEFERRABLE INITIALLY DEFERRED CHECK (code <> ';');
UPDATE item i SET code = 'c' || i.id || '%' WHERE n = 0 OR n = 1;
ALTER TABLE item ALTER code SET NOT NULL;
ALTER TABLE keyless ADD PRIMARY KEY (k) WITH (fillfactor = 80);
CREATE INDEX ON event (kind);
UPDATE alembic_version SET version_num = 'b' WHERE alembic_version.version_num = 'a';
COMMIT;
"""
_CATALOG = """
SET lock_timeout = '1ms';
BEGIN;
CREATE SCHEMA other;
CREATE TYPE mood AS ENUM ('ok');
CREATE FUNCTION other.touch() RETURNS trigger LANGUAGE plpgsql AS $f$ BEGIN RETURN NEW; END; $f$;
SET LOCAL search_path = other, public;
CREATE TABLE a (id serial PRIMARY KEY, b_id int, mood mood);
CREATE TABLE b (id int PRIMARY KEY, a_id int REFERENCES a);
ALTER TABLE a ADD FOREIGN KEY (b_id) REFERENCES b;
CREATE TRIGGER touch BEFORE UPDATE ON small FOR EACH ROW EXECUTE FUNCTION touch();
COMMIT;
ALTER TABLE other.a DROP COLUMN mood;
INSERT INTO other.a VALUES (1);
ALTER TABLE parent DROP CONSTRAINT positive, ALTER label SET DEFAULT 'y';
ALTER TABLE item ALTER n DROP NOT NULL, ADD mood mood DEFAULT 'ok' NOT NULL;
DROP INDEX CONCURRENTLY item_n_idx;
BEGIN;
ALTER TABLE small RENAME id TO free; ALTER TABLE small RENAME price TO id; ALTER TABLE small RENAME free TO price;
ALTER TABLE small ALTER price TYPE bigint USING price::bigint;
ALTER TABLE small RENAME TO tiny;
CREATE VIEW small AS SELECT * FROM tiny;
COMMENT ON COLUMN item.n IS 'count';
GRANT SELECT ON item TO other;
CREATE SEQUENCE counter;
ALTER TABLE item ADD counted bigint; ALTER TABLE item ALTER counted SET DEFAULT nextval('counter');
ALTER TABLE item ENABLE ROW LEVEL SECURITY;
CREATE POLICY own ON item USING (n > 0);
COMMIT;
"""
_REWRITES = """
ALTER TABLE parent ALTER label TYPE varchar(40);
ALTER TABLE item ALTER n TYPE bigint, ADD extra int;
CREATE INDEX ON item (extra);
ALTER TABLE item DROP old;
"""


@pytest.mark.parametrize(
    ("script", "methods"),
    [
        (_ONLINE, {Method.INDEX, Method.VALIDATE, Method.NOT_NULL, Method.BATCHES}),
        (_CATALOG, {Method.STANDALONE}),
        pytest.param(_REWRITES, {Method.INDEX, Method.REWRITE}, marks=pytest.mark.extended),
    ],
    ids=["online", "catalog", "rewrites"],
)
async def test_run_gives_the_schema_of_a_direct_run_and_abort_the_former_one(
    db: Database, script: str, methods: set[Method]
) -> None:
    db.query(script.replace("CONCURRENTLY", "").replace("'1ms'", "0"))
    direct = db.dump()
    db.reset()
    original = db.dump()
    result = await db.run(script)
    assert result.plan is not None
    assert {operation.method for operation in result.plan.operations} == {Method.TRANSACTION, *methods}
    if Method.REWRITE in methods:
        assert result.state is MigrationState.AWAITING_CONTRACT
        await db.abort()
        assert db.dump() == original
        await db.run(script, contract=True)
        assert db.dump() == direct
        return
    assert result.state is MigrationState.FINISHED
    assert db.dump() == direct
    assert (await db.run(script)).state is MigrationState.ALREADY_APPLIED
    with pytest.raises(MigrationRefusedError, match=r"abort --finished file\.sql"):
        await db.abort()
    await db.abort(finished="file.sql")
    assert db.dump() == original
    assert db.query("TABLE alembic_version") == [("a",)]
    assert (await operations.list_finished(db.cluster), await list_procedures(db.cluster)) == ([], [])


async def test_drops_and_what_depends_on_them_wait_for_contract(db: Database) -> None:
    script = """BEGIN;
        ALTER TABLE item DROP old;
        ALTER TABLE item ADD new int;
        ALTER TABLE item ADD old int;
        UPDATE alembic_version SET version_num = 'b';
        COMMIT"""
    columns = "SELECT to_jsonb(item) - '{id,parent_id,n,Näme}'::text[], (TABLE alembic_version) FROM item LIMIT 1"
    assert (await db.run(script)).state is MigrationState.AWAITING_CONTRACT
    assert db.query(columns) == [({"old": "old", "new": None}, "a")]
    assert "note: the transaction on line 1 is not atomic: it is split into steps 1, 2" in db.messages
    with pytest.raises(MigrationRefusedError, match="has changed since"):
        await db.run(script + " ")
    with pytest.raises(MigrationRefusedError, match=r"file\.sql is unfinished.*`holdfast migrate contract"):
        await db.call(lambda migration: migration.run("next.sql", "SELECT 1"))
    with pytest.raises(MigrationRefusedError, match=f"belongs to the role {USER}"):
        await replace(db, user="postgres").call(Migration.contract)
    assert (await db.call(Migration.contract)).state is MigrationState.FINISHED
    assert db.query(columns) == [({"old": None, "new": None}, "b")]
    assert (await db.call(Migration.contract)).state is MigrationState.NOTHING_TO_DO
    with pytest.raises(MigrationRefusedError, match="has no undo"):
        await db.abort(finished="file.sql")


async def test_unsafe_statements_are_refused_before_anything_changes(db: Database) -> None:
    db.reset("CREATE VIEW items AS TABLE item; ALTER TABLE parent ADD up int REFERENCES parent")
    db.query("CREATE MATERIALIZED VIEW stored AS TABLE pair")
    for statement, reason in {
        "ALTER TABEL item ADD x int": "syntax error",
        "ALTER TABLE item ADD x int\nALTER TABLE item ADD y int": '"ALTER" on line 3',
        "ALTER TABLE item ADD n int": 'of relation "item" already exists',
        "ALTER TABLE missing ADD x int": "missing does not exist",
        "CREATE INDEX ON item (missing)": '"missing" does not exist',
        "CREATE EXTENSION missing": "missing",
        "ALTER TABLE item ADD x int NOT NULL": "Give the column a default",
        "ALTER TABLE item ADD EXCLUDE (n WITH =)": "without blocking writes",
        "UPDATE keyless SET k = 1": "has no primary key",
        "UPDATE item SET id = -id": "changes the table's key",
        "UPDATE item SET n = (SELECT max(n) + 1 FROM item)": "reads the table that it changes",
        "UPDATE item SET n = (SELECT max(n) + 1 FROM items)": "view items",
        "UPDATE item SET n = (SELECT random() * 9)": "volatile function random",
        "DELETE FROM parent": "parent_up_fkey",
        "BEGIN; ALTER TABLE item DISABLE TRIGGER USER; UPDATE item SET n = 1;"
        "ALTER TABLE item ENABLE TRIGGER USER; END": "apply to the clients",
        "REFRESH MATERIALIZED VIEW stored": "Add CONCURRENTLY",
        "VACUUM FULL item": "blocks clients",
        "DO $$ BEGIN ALTER TABLE item ALTER n TYPE bigint; END $$": "DO block",
    }.items():
        with pytest.raises(MigrationRefusedError, match=f"line 2 .*{reason}"):
            await db.run(f"CREATE TABLE first ();\n{statement}")
    assert db.query("SELECT to_regclass('first'), to_regnamespace('holdfast_migrate')") == [(None, None)]
    await db.run("-- holdfast: direct\nUPDATE keyless SET k = 1", contract=True)
    assert db.query("SELECT DISTINCT k FROM keyless") == [(1,)]


async def test_failed_step_leaves_nothing_that_rejects_writes(db: Database) -> None:
    leftovers = "SELECT indexrelid FROM pg_index WHERE NOT indisvalid UNION "
    leftovers += "SELECT oid FROM pg_constraint WHERE NOT convalidated"
    for script in (
        "CREATE UNIQUE INDEX ON item (n)",
        "ALTER TABLE item ADD CHECK (n > 0)",
        "BEGIN; DROP TABLE small; SELECT 1 / 0; COMMIT",
    ):
        with pytest.raises(MigrationError, match="Nothing has changed"):
            await db.run(script, contract=True)
        assert (db.query(leftovers), db.query("TABLE small"), await list_procedures(db.cluster)) == ([], [], [])
    with pytest.raises(MigrationError, match="abort --keep-changes"):
        await db.run("DROP TABLE small; SELECT 1 / 0", contract=True)
    with pytest.raises(MigrationRefusedError, match="point of no return"):
        await db.abort()
    assert (await db.abort(keep_changes=True)).state is MigrationState.ABANDONED


async def test_invalid_index_is_rebuilt_despite_if_not_exists_and_the_files_lock_timeout(db: Database) -> None:
    with pytest.raises(psycopg.errors.UniqueViolation):
        db.query("CREATE UNIQUE INDEX CONCURRENTLY u ON item (n)")
    db.query("UPDATE item SET n = id")
    with psycopg.connect(db.dsn) as reader:
        reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT FROM small")
        script = "SET lock_timeout = 1; CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS u ON item (n)"
        task = asyncio.create_task(db.run(script))
        waiting = "SELECT FROM pg_locks WHERE locktype = 'virtualxid' AND waitstart < now() - interval '60 ms'"
        while not task.done() and not db.query(waiting):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    await task
    assert db.query("SELECT indisvalid FROM pg_index WHERE indexrelid = 'u'::regclass") == [(True,)]


@pytest.mark.extended
async def test_interrupted_build_of_an_unnamed_index_leaves_one_valid_index(db: Database) -> None:
    script, indexes = (
        "CREATE INDEX ON keyless (k)",
        "SELECT indisvalid FROM pg_index WHERE indrelid = 'keyless'::regclass",
    )
    with psycopg.connect(db.dsn) as writer:
        writer.execute("INSERT INTO keyless VALUES (0)")
        task = asyncio.create_task(db.run(script))
        while not task.done() and not db.query(indexes):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        task.cancel()
        await asyncio.wait([task])
    assert db.query(indexes) == [(False,)]
    await db.run(script)
    assert db.query(indexes) == [(True,)]


@pytest.mark.extended
async def test_file_may_set_the_role(db: Database) -> None:
    db.query("GRANT ALL ON SCHEMA public TO other")
    await db.run("SET ROLE other; CREATE TABLE owned (id int); CREATE INDEX CONCURRENTLY ON owned (id)")
    assert db.query("SELECT tableowner, hasindexes FROM pg_tables WHERE tablename = 'owned'") == [("other", True)]
    assert (await db.abort(finished="file.sql")).state is MigrationState.ABORTED


async def test_backfill_changes_each_row_once_despite_locks_interruption_and_lost_commits(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.query("ALTER TABLE pair ADD at timestamptz")
    script, execute, commits = "UPDATE pair SET n = n + 1, at = now()", MigrationSession.execute, itertools.count()
    with psycopg.connect(db.dsn) as client:
        client.execute("SELECT FROM pair WHERE b = 5 FOR UPDATE")
        task = asyncio.create_task(db.run(script, contract=True))
        await db.wait_for_message(task, f"held by process {client.info.backend_pid}")
        task.cancel()
        await asyncio.wait([task])
    assert db.query("SELECT DISTINCT n FROM pair ORDER BY n") == [(0,), (1,)]

    async def lose_commit(session: MigrationSession, query: str, parameters: Any = None) -> int:
        count = await execute(session, query, parameters)
        if query == "COMMIT" and next(commits) == 4:
            raise psycopg.OperationalError("the connection is lost")
        return count

    monkeypatch.setattr(MigrationSession, "execute", lose_commit)
    await db.run(script, contract=True)
    assert db.query("SELECT n, count(*), count(DISTINCT at) FROM pair GROUP BY n") == [(1, 500, 1)]


async def test_lock_wait_ends_with_the_name_of_the_blocker(db: Database) -> None:
    with psycopg.connect(db.dsn, application_name="report") as client:
        client.execute("TABLE small")
        task = asyncio.create_task(db.run("ALTER TABLE small ADD x int"))
        await db.wait_for_message(task, f"lock on small is held by process {client.info.backend_pid} ({USER}, report")
        db.query("SET lock_timeout = '30s'; TABLE small")
        task.cancel()
        await asyncio.wait([task])
        db.limits = replace(db.limits, lock_wait_s=0)
        with pytest.raises(MigrationError, match=r"could not get a lock within 0 s.*Nothing has changed"):
            await db.run("ALTER TABLE small ADD x int")
        assert await list_procedures(db.cluster) == []
    assert (await db.run("ALTER TABLE small ADD x int")).state is MigrationState.FINISHED


@pytest.mark.extended
async def test_no_exclusive_lock_is_taken_while_commits_are_not_confirmed(db: Database) -> None:
    session = MigrationSession(db.dsn, db.limits, db.messages.append)
    db.server.set_standby_names("absent")
    try:
        task = asyncio.create_task(session.transaction(lambda: session.execute("ALTER TABLE small ADD x int")))
        await db.wait_for_message(task, "do not confirm commits")
        assert db.query("SELECT FROM pg_locks WHERE relation = 'small'::regclass") == []
    finally:
        db.server.set_standby_names(None)
    await task
    await session.close()


@pytest.mark.extended
async def test_autovacuum_is_displaced(db: Database) -> None:
    db.query("""CREATE TABLE busy (n int, filler char(500)) WITH (autovacuum_vacuum_cost_delay = 100,
        autovacuum_vacuum_cost_limit = 1); INSERT INTO busy SELECT generate_series(1, 20000), ''""")
    db.server.query("ALTER SYSTEM SET autovacuum_naptime = 1")
    db.server.query("SELECT pg_reload_conf()")
    try:
        db.server.wait_for("SELECT count(*) > 0 FROM pg_stat_activity WHERE query LIKE 'autovacuum: %.busy'")
        db.limits = replace(db.limits, lock_wait_s=60)
        assert (await db.run("ALTER TABLE busy ADD x int")).state is MigrationState.FINISHED
    finally:
        db.server.query("ALTER SYSTEM RESET autovacuum_naptime")
        db.server.query("SELECT pg_reload_conf()")


async def test_abort_restores_a_dropped_index_also_after_a_failed_drop(db: Database) -> None:
    original = db.dump()
    with pytest.raises(MigrationError, match="requires it"):
        await db.run("DROP INDEX item_n_idx; DROP INDEX CONCURRENTLY item_pkey")
    await db.abort()
    assert db.dump() == original


async def test_statements_that_belong_together_wait_for_contract_together(db: Database) -> None:
    for script, phases in {
        "ALTER TABLE small ADD x int; DROP INDEX item_n_idx; DELETE FROM small; CREATE INDEX i ON item (n)": "rccc",
        "CREATE TABLE stage AS SELECT 1 AS id; DELETE FROM small WHERE id IN (TABLE stage)": "cc",
        "ALTER TABLE small ADD p int; UPDATE small SET p = price; ALTER TABLE small DROP price CASCADE": "rrc",
        "ALTER TABLE small RENAME TO former; CREATE TABLE small (id int)": "cc",
        "ALTER TABLE small RENAME price TO former; ALTER TABLE small ADD price int": "cc",
        "CREATE TABLE event_3 PARTITION OF event FOR VALUES FROM (900) TO (999)": "c",
    }.items():
        plan = (await db.call(partial(Migration.run, name="file.sql", script=script), dry_run=True)).plan
        assert plan is not None
        assert "".join("rc"[operation.is_deferred] for operation in plan.operations) == phases, script
        assert any("later writes" in note for op in plan.operations for note in op.notes) == ("CASCADE" in script)
    with pytest.raises(MigrationRefusedError, match="during the copy would be lost"):
        await db.run(
            "BEGIN; ALTER TABLE item ADD m bigint; UPDATE item SET m = n;"
            "ALTER TABLE item DROP n; ALTER TABLE item RENAME m TO n; COMMIT",
            contract=True,
        )


async def test_role_of_a_transaction_ends_with_it(db: Database) -> None:
    db.query("GRANT ALL ON SCHEMA public TO other")
    await db.run("BEGIN; CREATE TABLE a (); SET LOCAL ROLE other; CREATE TABLE b (); COMMIT; CREATE TABLE c ()")
    owners = db.query("SELECT tableowner FROM pg_tables WHERE tablename IN ('a', 'b', 'c') ORDER BY tablename")
    assert owners == [(USER,), ("other",), (USER,)]


async def test_progress_of_another_role_is_not_used(db: Database) -> None:
    db.query("CREATE SCHEMA holdfast_migrate AUTHORIZATION other")
    with pytest.raises(MigrationRefusedError, match="belongs to the role other"):
        await db.call(Migration.contract)


@pytest.mark.extended
async def test_abort_undoes_a_rewrite_that_renames_follow(db: Database) -> None:
    original = db.dump()
    await db.run("ALTER TABLE ONLY item ALTER n TYPE bigint; ALTER TABLE item RENAME n TO m")
    db.query("UPDATE item SET m = 7 WHERE id = 1")
    await db.abort()
    assert (db.dump(), db.query("SELECT n FROM item WHERE id = 1")) == (original, [(7,)])


@pytest.mark.extended
async def test_interrupted_detach_is_completed(db: Database) -> None:
    script = "ALTER TABLE event DETACH PARTITION event_1 CONCURRENTLY"
    db.query("DROP TABLE event_2")
    with psycopg.connect(db.dsn) as reader:
        reader.execute("TABLE event")
        task = asyncio.create_task(db.run(script, contract=True))
        while not task.done() and not db.query("SELECT FROM pg_inherits WHERE inhdetachpending"):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        db.query("SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE query LIKE 'ALTER%CONCURRENTLY'")
    assert (await task).state is MigrationState.FINISHED
    assert db.query("SELECT FROM pg_inherits WHERE inhrelid = 'event_1'::regclass") == []


@pytest.mark.extended
@pytest.mark.parametrize(
    "script",
    [
        "ALTER TABLE item DROP CONSTRAINT item_pkey, ADD PRIMARY KEY (id, parent_id)",
        "BEGIN; ALTER TABLE item DROP CONSTRAINT u; ALTER TABLE item DROP CONSTRAINT item_pkey; ALTER TABLE item "
        "ADD x int; ALTER TABLE item ADD CONSTRAINT u UNIQUE (id, x), ADD PRIMARY KEY (parent_id); COMMIT",
        "BEGIN; ALTER TABLE item DROP CONSTRAINT item_pkey; CREATE UNIQUE INDEX i ON item (id, n);"
        "ALTER TABLE item ADD PRIMARY KEY USING INDEX i; COMMIT",
    ],
    ids=["statement", "block", "using_index"],
)
async def test_replaced_key_is_never_absent(db: Database, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    unique, execute, states = "ALTER TABLE item ADD CONSTRAINT u UNIQUE (parent_id);", MigrationSession.execute, set()
    db.query(unique + script)
    direct = db.dump()
    db.reset(unique)
    original = db.dump()

    async def observe(session: MigrationSession, query: str, parameters: Any = None) -> int:
        count = await execute(session, query, parameters)
        if query == "COMMIT":
            keys = "SELECT count(*) FROM pg_constraint WHERE conrelid = 'item'::regclass AND contype IN ('p', 'u')"
            states.update(await session.fetch(keys))
        return count

    monkeypatch.setattr(MigrationSession, "execute", observe)
    await db.run(script)
    assert db.dump() == direct
    await db.abort(finished="file.sql")
    assert db.dump() == original
    with pytest.raises(MigrationError, match="Nothing has changed"):
        await db.run("ALTER TABLE item DROP CONSTRAINT item_pkey, ADD UNIQUE (n)")
    with pytest.raises(MigrationRefusedError, match="would lack this key"):
        await db.run(
            "BEGIN; ALTER TABLE item DROP CONSTRAINT u; UPDATE item SET n = id; ALTER TABLE item ADD UNIQUE (n); END"
        )
    assert (db.dump(), states) == (original, {(2,)})


@pytest.mark.extended
async def test_scans_under_blocking_locks_are_refused_and_their_alternatives_are_not(db: Database) -> None:
    db.query("""CREATE DOMAIN amount AS int; CREATE DOMAIN unused AS int; ALTER TABLE pair ADD amount amount;
        CREATE UNIQUE INDEX k ON keyless (k); CREATE TABLE loose AS SELECT 900 AS at, 'a' AS kind""")
    attach = "ALTER TABLE event ATTACH PARTITION loose FOR VALUES FROM (900) TO (999)"
    bounds = "ALTER TABLE loose ADD CHECK (at IS NOT NULL AND at >= 900 AND at < 999);"
    default = "ALTER TABLE event_2 ADD CHECK (at < 900);"
    for preparation, statement, reason in [
        ("", "ALTER TABLE keyless ADD PRIMARY KEY USING INDEX k", "k SET NOT NULL"),
        ("CREATE UNIQUE INDEX j ON keyless (k);", "ALTER TABLE keyless ADD PRIMARY KEY USING INDEX j", "for nulls"),
        ("ALTER TABLE keyless ALTER k SET NOT NULL;", "ALTER TABLE keyless ADD PRIMARY KEY USING INDEX k", ""),
        ("", "ALTER DOMAIN amount ADD CHECK (VALUE > 0)", "writes to pair"),
        ("ALTER TABLE item ADD x unused;", "ALTER DOMAIN unused SET NOT NULL", "writes to .*item"),
        ("", "ALTER DOMAIN amount ADD CHECK (VALUE > 0) NOT VALID", ""),
        ("", "ALTER DOMAIN unused SET NOT NULL", ""),
        (default, attach, "clients of .*loose"),
        (bounds, attach, "clients of .*event_2"),
        (bounds + default + "CREATE INDEX ON event (kind);", attach, "clients of .*loose"),
        (bounds + default, attach, ""),
    ]:
        script = preparation + statement
        if reason:
            with pytest.raises(MigrationRefusedError, match=reason):
                await db.run(script)
            script = f"{preparation}\n-- holdfast: direct\n{statement}"
        await db.call(partial(Migration.run, name="file.sql", script=script), dry_run=True)


@pytest.mark.extended
async def test_steps_that_a_failover_loses_are_repeated_before_later_ones(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_over(message: str) -> None:
        if message.startswith("step 2 of"):
            db.query("DELETE FROM small; DELETE FROM holdfast_migrate.progress WHERE key = '1'")
            monkeypatch.setattr(
                "holdfast.migrate.session._START", "SELECT pg_backend_pid(), 0, set_config('lock_timeout', %s, true)"
            )

    async with open_migration(MigrationTarget(db.cluster, db.dsn, db.limits, fail_over)) as migration:
        script = "INSERT INTO small VALUES (1); UPDATE small SET id = id + 1"
        await migration.run("file.sql", script, contract=True, restore_point=False)
    assert db.query("SELECT id FROM small") == [(2,)]


@pytest.mark.extended
@pytest.mark.parametrize("is_partitioned", [False, True])
async def test_backfill_stops_if_a_client_has_changed_a_key(db: Database, is_partitioned: bool) -> None:
    db.query("ALTER TABLE event ADD PRIMARY KEY (at)")
    table, key = ("event", "at") if is_partitioned else ("item", "id")
    script = f"ALTER TABLE {table} ADD x int; UPDATE {table} SET x = 1"
    triggers = "SELECT FROM pg_trigger WHERE NOT tgisinternal"

    async def move_row(duration_s: float) -> None:
        db.query(f"UPDATE {table} SET {key} = 0 WHERE {key} = 500")

    with mock.patch("holdfast.migrate.pacing.Pacer.pause", side_effect=move_row):
        for _ in range(2):
            with pytest.raises(MigrationError, match=r"such as \(500\) to \(0\)"):
                await db.run(script)
    assert db.query(triggers) == []
    db.query("DELETE FROM holdfast_migrate.progress WHERE key LIKE '2.moved.%'")
    assert (await db.run(script)).state is MigrationState.FINISHED
