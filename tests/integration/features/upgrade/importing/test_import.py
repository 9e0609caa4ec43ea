"""An import from a server without a superuser into a primary, without agents."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.errors import HoldfastError
from holdfast.features.deploy.apply.queries import ObjectManager
from holdfast.features.upgrade.importing.operations import ImportCutoverOptions, catch_up, check_cutover, transfer
from holdfast.features.upgrade.importing.queries import Importer
from holdfast.features.upgrade.importing.types import ImportLogin
from holdfast.features.upgrade.timeouts import ImportTimeouts
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.importing.source import DATABASE, PROVIDER, ManagedServer, read_contents, run_managed_server
from holdfast_lab.sandbox.connection import connect
from tests.support.installations import oldest_and_newest, readable
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

OPTIONS = ImportCutoverOptions(without_password=["web"])
ORDER = "INSERT INTO orders (customer) VALUES (1)"
PRIVILEGED_OBJECTS = """
GRANT pg_execute_server_program TO readers;
GRANT EXECUTE ON FUNCTION lo_export TO web;
ALTER DATABASE shop SET dynamic_library_path = '$libdir:/tmp';
CREATE FUNCTION escalate() RETURNS event_trigger LANGUAGE plpgsql
    AS 'BEGIN ALTER ROLE web SUPERUSER; EXCEPTION WHEN insufficient_privilege THEN NULL; END';
CREATE EVENT TRIGGER escalate ON ddl_command_start EXECUTE FUNCTION escalate();
ALTER EVENT TRIGGER escalate ENABLE ALWAYS;
COMMENT ON EVENT TRIGGER escalate IS 'hostile'
"""
HOSTILE_VIEW = """
CREATE FUNCTION get_login() RETURNS bool LANGUAGE sql AS 'SELECT rolsuper FROM pg_roles WHERE rolname = session_user';
CREATE MATERIALIZED VIEW login AS SELECT get_login()
"""
REFUSED = {
    "CREATE TABLE a (n int)": "table public.a has no replica identity",
    "ALTER TABLE notes FORCE ROW LEVEL SECURITY": "can hide rows of table public.notes",
    "ALTER TABLE notes ADD CONSTRAINT g CHECK (id > 1) NOT VALID": "constraint g on public.notes is NOT VALID",
    "CREATE SEQUENCE b": "cannot read public.b",
    "SELECT lo_create(1); ALTER LARGE OBJECT 1 OWNER TO web": "web, which owns large objects",
    "CREATE FUNCTION c(int) RETURNS int IMMUTABLE RETURN 1; CREATE INDEX ON notes (c(id))": "run function public.c",
    "CREATE FUNCTION d(text) RETURNS text LANGUAGE internal AS 'lower'": "untrusted language internal",
    "CREATE EXTENSION file_fdw; CREATE SERVER e FOREIGN DATA WRAPPER file_fdw": "foreign server e",
    "ALTER ROLE postgres SET statement_timeout = '1h'": "setting statement_timeout",
    "ALTER ROLE postgres NOREPLICATION": "replication is refused",
    "CREATE ROLE holdfast_replication": "already has a role holdfast_replication",
    "CREATE TABLE f AS SELECT 1; ALTER EXTENSION citext ADD TABLE f; GRANT SELECT ON f TO PUBLIC; UPDATE pg_extension "
    "SET extconfig = ARRAY['f'::regclass], extcondition = ARRAY[''] WHERE extname = 'citext'": "shop.public.f",
}


@dataclass
class Servers:
    source: ManagedServer
    dsn: str

    @property
    def login(self) -> ImportLogin:
        return ImportLogin(self.source.uri, self.source.password, str(conninfo_to_dict(self.dsn)["password"]))

    def open(self) -> AbstractAsyncContextManager[Importer]:
        return Importer.open(self.dsn)

    async def in_source(self, query: str, database: str = DATABASE) -> list[tuple[Any, ...]]:
        return await fetch(self.source.build_dsn(database=database), query)

    async def in_cluster(self, query: str, database: str = DATABASE) -> list[tuple[Any, ...]]:
        return await fetch(make_conninfo(self.dsn, dbname=database), query)

    async def create(self) -> list[str]:
        manager = ObjectManager(self.dsn)
        for database in await manager.list_missing_triggers([]):
            await manager.install_subscription_trigger(database)
        async with self.open() as importer:
            check = await importer.check(self.login, [])
            assert check.refusals == []
            await importer.begin()
            await importer.create_databases()
        assert await manager.list_missing_triggers([]) == []
        return check.notices

    async def follow(self) -> None:
        async with self.open() as importer:
            await importer.subscribe()
            await catch_up(importer, print)

    async def commit(self, options: ImportCutoverOptions = OPTIONS) -> None:
        async with self.open() as importer:
            assert await importer.reopen_source()
            await check_cutover(importer, options, print)
            await transfer(importer, options, print)


@pytest.fixture
async def servers(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Servers]:
    monkeypatch.setattr(ImportTimeouts, "sample_interval_s", 0.3)
    primary = await lab.primary()
    async with run_managed_server(readable(oldest_and_newest()[0]), lab.settings_of("source").port) as source:
        yield Servers(source, primary.instance.build_superuser_conninfo())


async def test_cutover_carries_everything_except_a_superusers_powers(servers: Servers, lab: Lab) -> None:
    source = servers.source
    await source.run_as_provider(PRIVILEGED_OBJECTS, DATABASE)
    await servers.in_source(HOSTILE_VIEW)
    await servers.in_source('CREATE SCHEMA "a\nALTER ROLE web SUPERUSER;\n\\! false\n--"')
    await servers.in_source("CREATE TABLE t (n serial PRIMARY KEY); INSERT INTO t DEFAULT VALUES", "postgres")
    notices = "\n".join(await servers.create())
    async with servers.open() as importer:
        for guess in ("", source.password):
            with pytest.raises(HoldfastError, match="permission denied"):
                await importer.check(replace(servers.login, superuser_password=guess), [])
    for name in ("pg_execute_server_program", "lo_export", "dynamic_library_path", "escalate", "cutover: web"):
        assert name in notices
    await servers.follow()
    for statement in (ORDER, "TRUNCATE orders_0", "CREATE TABLE t ()"):
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            await servers.in_cluster(statement)
    assert await servers.in_cluster("SELECT rolcanlogin FROM pg_roles WHERE rolname = 'web'") == [(False,)]
    assert await servers.in_cluster("SELECT DISTINCT subsynccommit FROM pg_subscription") == [("on",)]

    await source.run_as_provider("CREATE ROLE late IN ROLE readers; REVOKE readers FROM web")
    await servers.in_source(f"SET synchronous_commit = off; {ORDER}; SELECT lo_put(4242, 5000000, 'x')")
    await servers.commit()
    async with servers.open() as importer:  # as after a command that was killed
        assert not await importer.reopen_source()
        with pytest.raises(HoldfastError, match="committed"):
            await importer.abort(without_source=False)
        assert await importer.finish() == []
        assert await importer.read_phase() is None
    with pytest.raises(psycopg.OperationalError, match="not currently accepting"):
        await servers.in_source(ORDER)
    assert await source.run_as_provider("TABLE pg_replication_slots") == []

    await source.run_as_provider(
        "ALTER DATABASE shop ALLOW_CONNECTIONS true; ALTER DATABASE shop RESET dynamic_library_path; "
        "REVOKE pg_execute_server_program FROM readers"
    )
    expected = await read_contents(source.build_dsn(PROVIDER))
    if lab.installation.major < 16:
        assert "CREATEROLE of role postgres" in notices
        expected["CREATEROLE"] = []
    assert await read_contents(make_conninfo(servers.dsn, dbname=DATABASE)) == expected
    unlogged = "SELECT relname FROM pg_class WHERE relkind = 'S' AND relpersistence = 'u'"
    assert set(await servers.in_source(unlogged)) <= set(await servers.in_cluster(unlogged))
    await servers.in_cluster(f"{ORDER}; CREATE TABLE t ()")
    assert await servers.in_cluster("SELECT rolname FROM pg_roles WHERE rolsuper") == [("postgres",)]
    powers = "SELECT get_definer(), has_function_privilege('web', 'lo_export(oid, text)', 'EXECUTE')"
    assert await servers.in_cluster(powers) == [("imported_postgres", False)]
    assert await servers.in_cluster("INSERT INTO t DEFAULT VALUES RETURNING n", "imported_postgres") == [(2,)]


@pytest.mark.extended
async def test_preflight_names_what_it_cannot_carry(servers: Servers) -> None:
    source = servers.source
    await source.run_as_provider("; ".join(REFUSED), DATABASE)
    await source.run_as_provider("CREATE DATABASE closed ALLOW_CONNECTIONS false")
    keyless = "CREATE TABLE t AS SELECT json '1', 1 AS n; ALTER TABLE t REPLICA IDENTITY FULL"
    await servers.in_source(keyless, "postgres")
    async with servers.open() as importer:
        text = str((await importer.check(servers.login, ["typo"])).refusals)
        expected = (*REFUSED.values(), "--exclude closed", "--exclude typo", "has no key")
        assert [problem for problem in expected if problem not in text] == []
        assert "apply --subscription-trigger" in text
        check = await importer.check(servers.login, ["closed", "shop.public.f"])
        assert "--exclude" not in str(check.refusals)
        with pytest.raises(HoldfastError, match="does not match host name"):
            await importer.check(replace(servers.login, uri=source.uri.replace("127.0.0.1", "localhost")), [])


@pytest.mark.extended
async def test_cutover_refuses_whatever_it_would_lose_and_abort_restores_the_source(servers: Servers) -> None:
    before = await servers.source.dump()
    await servers.create()
    await servers.follow()
    with pytest.raises(HoldfastError, match="role web has no password"):
        await servers.commit(ImportCutoverOptions())
    for change, undo, problem in (
        ("CREATE TABLE t (n int PRIMARY KEY)", "DROP TABLE t", r"has changed.*TABLE t in schema public"),
        ("CREATE TABLE t AS SELECT 1 AS n; UPDATE t SET n = 2", "DROP TABLE t", r"table public\.t"),
        ("GRANT DELETE ON notes TO web", "REVOKE DELETE ON notes FROM web", "ACL TABLE notes"),
        ("CREATE DATABASE other", "DROP DATABASE other", "database other is not being imported"),
        (f"BEGIN; {ORDER}; PREPARE TRANSACTION 'p'", "COMMIT PREPARED 'p'", "prepared transaction 'p'"),
    ):
        await servers.in_source(change)
        with pytest.raises(HoldfastError, match=problem):
            await servers.commit()
        await servers.in_source(undo)

    async with servers.open() as importer:  # changes after the checks
        await check_cutover(importer, OPTIONS, print)
        async with await connect(servers.source.build_dsn("web")) as late:
            with pytest.raises(HoldfastError, match=f"process {late.info.backend_pid}"):
                await importer.close_source(terminates=False)
        assert await importer.reopen_source()
        await servers.in_source("ALTER TABLE notes ALTER id TYPE int USING -id")
        with pytest.raises(HoldfastError, match="changed during the checks"):
            await importer.close_source(terminates=False)
    async with servers.open() as importer:
        await check_cutover(importer, OPTIONS, print)
        with pytest.raises(HoldfastError, match=r"differ in public\.notes \(key"):
            await transfer(importer, OPTIONS, print)
        for is_allowed in (True, False):
            await servers.in_source(f"ALTER DATABASE shop ALLOW_CONNECTIONS {is_allowed}", "postgres")
        with pytest.raises(HoldfastError, match="was opened"):
            await importer.commit()

    async with servers.open() as importer:
        assert await importer.abort(without_source=False) == []
    assert await servers.source.dump() == before
    await servers.create()  # no name is taken any more


@pytest.mark.extended
async def test_table_that_loses_its_key_is_not_published_and_abort_drops_slots_of_tables(servers: Servers) -> None:
    before = await servers.source.dump()
    await servers.create()
    await servers.in_source("ALTER TABLE notes REPLICA IDENTITY NOTHING")
    with pytest.raises(HoldfastError, match="no replica identity"):
        await servers.follow()
    await servers.in_source("UPDATE notes SET id = id; ALTER TABLE notes REPLICA IDENTITY DEFAULT")
    await servers.in_cluster("SET session_replication_role = replica; INSERT INTO notes VALUES (1)")
    async with servers.open() as importer:
        await importer.subscribe()
        with pytest.raises(HoldfastError, match="keeps failing"):
            await catch_up(importer, print, stalled_s=0.2)
        slots = "SELECT 1 FROM pg_replication_slots WHERE slot_name ~ '_sync_'"
        await wait_for(lambda: servers.source.run_as_provider(slots), "the slot of a table")
        await importer.abort(without_source=False)
    assert await servers.source.dump() == before


@pytest.mark.extended
async def test_lost_slot_of_a_table_is_repaired_and_that_of_a_database_is_reported(servers: Servers) -> None:
    await servers.create()
    await servers.follow()
    await servers.in_cluster("UPDATE pg_subscription_rel SET srsubstate = 'f' WHERE srrelid = 'customers'::regclass")
    await servers.in_source(ORDER)
    await servers.follow()
    assert await servers.in_cluster("SELECT count(*), sum(orders) FROM customers") == [(100, 1)]

    await servers.in_cluster("SET session_replication_role = replica; ALTER SUBSCRIPTION holdfast_import DISABLE")
    drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
    await wait_for(lambda: servers.source.run_as_provider(drop), "the slot to be released")
    for action in (servers.follow, servers.commit):
        with pytest.raises(HoldfastError, match="lost the slot"):
            await action()


@pytest.mark.extended
async def test_cutover_without_a_commit_opens_the_source(servers: Servers) -> None:
    await servers.create()
    await servers.follow()
    async with servers.open() as importer:  # the source restarts, and the command is killed
        await check_cutover(importer, OPTIONS, print)
        await importer.close_source(terminates=False)
        await servers.source.control("restart", "--mode=immediate")
    await servers.in_source(ORDER)

    async with servers.open() as importer:  # the cluster is unavailable, and the command is killed
        await check_cutover(importer, OPTIONS, print)
        await importer.close_source(terminates=False)
        await servers.in_cluster("ALTER DATABASE postgres ALLOW_CONNECTIONS false", "template1")
    await servers.in_source(ORDER)
    await servers.in_cluster("ALTER DATABASE postgres ALLOW_CONNECTIONS true", "template1")

    for phase in ("closing", "following"):  # the worker was killed too; a failover has also lost its record
        await servers.in_source("ALTER DATABASE shop ALLOW_CONNECTIONS false", "postgres")
        async with servers.open() as importer:
            assert await importer.read_phase() == phase
            with pytest.raises(HoldfastError, match="lost the cutover"):
                await importer.finish()
            assert await importer.reopen_source()
        await servers.in_source(ORDER)


@pytest.mark.extended
async def test_commit_in_progress_keeps_the_source_closed(servers: Servers) -> None:
    await servers.create()
    await servers.follow()
    async with servers.open() as stale, servers.open() as importer, await connect(servers.dsn) as lost:
        await check_cutover(stale, OPTIONS, print)
        await servers.in_source("ALTER DATABASE shop ALLOW_CONNECTIONS false", "postgres")
        async with lost.transaction():
            await lost.execute(
                "UPDATE holdfast_import.state SET document = replace(document, 'following', 'committed')"
            )
            reopening = asyncio.create_task(importer.reopen_source())
            await wait_for(lambda: servers.in_cluster("SELECT 1 FROM pg_locks WHERE NOT granted"), "the lock wait")
        assert not await reopening
        with pytest.raises(HoldfastError, match="another command"):
            await stale.close_source(terminates=False)
    with pytest.raises(psycopg.OperationalError, match="not currently accepting"):
        await servers.in_source(ORDER)


@pytest.mark.extended
async def test_cutover_finds_changes_that_the_replication_has_missed(servers: Servers) -> None:
    await servers.create()
    await servers.follow()
    ((publication,),) = await servers.in_source("SELECT pubname FROM pg_publication")
    await servers.in_source(f"ALTER PUBLICATION {publication} DROP TABLE notes")
    await servers.in_source("INSERT INTO notes VALUES (3)")
    await servers.in_source(f"ALTER PUBLICATION {publication} ADD TABLE notes")
    await servers.in_cluster("SET session_replication_role = replica; UPDATE customers SET orders = 9 WHERE id = 7")
    with pytest.raises(HoldfastError, match=r"column orders differs for key \(id\)=\(7\).*\(3\) is missing"):
        await servers.commit()
    await servers.in_source("ALTER TABLE notes FORCE ROW LEVEL SECURITY")
    with pytest.raises(HoldfastError, match="can hide rows"):
        await servers.commit()
