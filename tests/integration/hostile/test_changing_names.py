"""An owner who changes names between a check and its use gets no code run with another role's privileges."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import BackupError, ConfigurationError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.rescue import load
from holdfast.features.backup.rescue.source import describe_table
from holdfast.features.backup.rescue.types import END_OF_DATA, EventKind, LoadRequest
from holdfast.features.deploy.apply import queries as apply
from holdfast.features.deploy.apply.types import DatabaseChange
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast.postgres import owner_login
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.exemption import exempt
from holdfast.postgres.inventory import Fetch
from holdfast.postgres.schema_dump import DefinitionsChangedError, dump_unchanged
from holdfast.postgres.session import Connection
from tests.support.postgres.lab import PARAMETERS, Lab

pytestmark = pytest.mark.live

PASSWORD = "tenant"
SCHEMA = """
CREATE SCHEMA tools;
CREATE EXTENSION fuzzystrmatch SCHEMA tools;
CREATE SCHEMA mine;
CREATE FUNCTION mine.soundex(text) RETURNS text IMMUTABLE RETURN '';
CREATE TABLE names (id serial PRIMARY KEY, code text CHECK (code <> tools.soundex('x')));
CREATE TABLE gate (id int PRIMARY KEY)
"""
EXCHANGE = "ALTER SCHEMA tools RENAME TO t; ALTER SCHEMA mine RENAME TO tools; ALTER SCHEMA t RENAME TO mine"
CHANGES = (
    f"{EXCHANGE}; COMMIT; {EXCHANGE}",
    "CREATE OR REPLACE FUNCTION mine.soundex(text) RETURNS text IMMUTABLE RETURN 'other'",
    f"{EXCHANGE}; COMMIT; {EXCHANGE}; COMMIT; ALTER SCHEMA mine RENAME TO gone; DROP SCHEMA gone CASCADE",
    "ALTER TABLE gate RENAME TO other; COMMIT; ALTER TABLE other RENAME TO gate",
    "ALTER TABLE names RENAME code TO other; COMMIT; ALTER TABLE names RENAME other TO code",
)
TEMPORARY_OBJECTS = """
CREATE TEMPORARY TABLE work (id serial PRIMARY KEY, note text DEFAULT '' CHECK (note <> 'x'));
CREATE TEMPORARY VIEW seen AS TABLE work;
CREATE FUNCTION pg_temp.helper() RETURNS int RETURN 1
"""
ROUTINE_WORK = (
    "DISCARD TEMP",
    TEMPORARY_OBJECTS,
    "TRUNCATE names RESTART IDENTITY",
    "VACUUM (FULL, ANALYZE) names",
    "REINDEX TABLE names",
    "REFRESH MATERIALIZED VIEW stored",
    "REFRESH MATERIALIZED VIEW CONCURRENTLY stored",
    "GRANT SELECT ON names TO PUBLIC",
    "SELECT lo_unlink(oid), lo_create(0) FROM pg_largeobject_metadata",
    "CREATE TABLE added ()",
    "BEGIN; DROP TABLE gate; ROLLBACK",
)
FORGED_OBJECTS = """
CREATE SEQUENCE calls;
GRANT ALL ON calls TO PUBLIC;
CREATE SCHEMA holdfast_upgrade;
GRANT USAGE ON SCHEMA holdfast_upgrade TO PUBLIC;
CREATE FUNCTION holdfast_upgrade.read_fence() RETURNS bigint RETURN nextval('calls');
CREATE FUNCTION holdfast_upgrade.settle(bigint, bool) RETURNS bigint RETURN nextval('calls');
CREATE TABLE holdfast_upgrade.marker (number bigint CHECK (nextval('calls') > 0));
INSERT INTO holdfast_upgrade.marker VALUES (0)
"""
RESCUED_OBJECTS = """
CREATE SEQUENCE calls;
CREATE TYPE tools.mood AS ENUM ('good');
CREATE TABLE moods (mood tools.mood);
CREATE DOMAIN mine.mood AS text CHECK (nextval('public.calls') > 0);
CREATE TABLE mine.moods (mood mine.mood)
"""
RESCUE_ATTACKS = {
    "type": ("rescued", [EXCHANGE]),
    "own schema": ("tools", ["", EXCHANGE]),
    "new schema": (
        "rescued",
        ["CREATE SCHEMA rescued", "ALTER SCHEMA rescued RENAME TO t; ALTER SCHEMA mine RENAME TO rescued"],
    ),
}
"""The schema of the copy, and what the owner runs before each of the rescue's groups of DDL statements."""
REQUIRED_EXTENSION_ATTACKS = {
    "renamed schema": ("tools", "ALTER SCHEMA tools RENAME TO moved"),
    "created again": ("pg_catalog", "DROP EXTENSION cube; CREATE EXTENSION cube SCHEMA mine"),
}
"""The schema of the owner's extension, and what the owner runs once that has been read."""


@dataclass
class Tenant:
    dsn: str
    """The superuser's, for the tenant's database."""
    owner: Connection


async def connect_owner(lab: Lab, database: str = "shop") -> Connection:
    port = lab.settings_of("a").port
    dsn = make_conninfo(host="127.0.0.1", port=port, user="tenant", password=PASSWORD, dbname=database)
    return await Connection.connect(dsn, autocommit=True)


@pytest.fixture
async def tenant(lab: Lab) -> AsyncIterator[Tenant]:
    parameters = {**PARAMETERS, "wal_level": "logical", "max_prepared_transactions": "2"}
    server = await lab.primary("a", parameters=parameters, hba=("host all all 127.0.0.1/32 scram-sha-256",))
    await lab.execute("a", f"CREATE ROLE tenant LOGIN CREATEDB PASSWORD '{PASSWORD}'")
    await lab.execute("a", "CREATE DATABASE shop OWNER tenant")
    async with await connect_owner(lab) as owner:
        await owner.execute(SCHEMA)
        yield Tenant(make_conninfo(server.instance.build_superuser_conninfo(), dbname="shop"), owner)


async def dump_for_upgrade(dsn: str) -> str:
    async with CopySource.open(dsn) as source:
        script, refusals = await source.dump_schema()
    assert refusals == []
    return script


async def test_schemas_exchanged_during_a_dump_do_not_change_the_function_called(lab: Lab, tenant: Tenant) -> None:
    async with tenant.owner.transaction():
        await tenant.owner.execute("LOCK gate")
        task = asyncio.create_task(dump_for_upgrade(tenant.dsn))
        await lab.until_rows("a", "SELECT FROM pg_stat_activity WHERE wait_event = 'relation'")
        await tenant.owner.execute(EXCHANGE)
    script = await task
    assert "fuzzystrmatch WITH SCHEMA mine;" in script
    assert "code <> mine.soundex(" in script


async def test_dump_is_repeated_after_a_change_even_if_undone_but_not_after_routine_work(tenant: Tenant) -> None:
    async def count_attempts(*statements: str, disturbed: int = 1) -> int:
        snapshots = []

        async def dump(snapshot: str) -> int:
            snapshots.append(snapshot)
            for statement in statements if len(snapshots) <= disturbed else ():
                await tenant.owner.execute(statement.encode())
            return len(snapshots)

        return await dump_unchanged(source.fetch, dump)

    await tenant.owner.execute(f"{TEMPORARY_OBJECTS}; SELECT lo_create(0)")
    await tenant.owner.execute("CREATE MATERIALIZED VIEW stored AS SELECT 1 AS n; CREATE UNIQUE INDEX ON stored (n)")
    async with CopySource.open(tenant.dsn) as source:
        assert await count_attempts(*ROUTINE_WORK) == 1
        with pytest.raises(DefinitionsChangedError):
            await count_attempts(CHANGES[0], disturbed=100)
        for change in CHANGES:
            assert await count_attempts(change) == 2, change


async def test_transaction_from_before_the_block_of_schema_changes_prevents_a_switch(tenant: Tenant) -> None:
    owner = tenant.owner
    async with ReplicatedDatabases.open(tenant.dsn, "shop") as source:
        await owner.execute("BEGIN")
        await source.prepare()
        (refusal,) = await source.find_untrusted_code()
        assert f"process {owner.info.backend_pid} runs a transaction" in refusal.problem

        await owner.execute("ALTER TABLE names ADD CHECK (mine.soundex(code) = '')")  # no event trigger fires
        await owner.execute("PREPARE TRANSACTION 'late'")
        (refusal,) = await source.find_untrusted_code()
        assert "prepared transaction 'late'" in refusal.problem

        await owner.execute("COMMIT PREPARED 'late'")
        (refusal,) = await source.find_untrusted_code()
        assert "could run function mine.soundex" in refusal.problem


async def test_database_that_takes_the_name_of_a_replicated_one_is_not_used(lab: Lab, tenant: Tenant) -> None:
    await lab.execute("a", "CREATE DATABASE other OWNER tenant")
    async with ReplicatedDatabases.open(tenant.dsn, "other") as source:
        await source.prepare()
    async with await connect_owner(lab, "postgres") as session:
        await session.execute("ALTER DATABASE other RENAME TO moved")
        await session.execute("CREATE DATABASE other")
    async with await connect_owner(lab, "other") as owner, ReplicatedDatabases.open(tenant.dsn, "other") as source:
        await owner.execute(FORGED_OBJECTS)
        await source.set_password(PASSWORD)
        await source.subscribe([("127.0.0.1", str(lab.settings_of("a").port))], PASSWORD, False, Lsn(1))
        for use in (
            source.read_settlement,
            source.write_markers,
            source.read_sequences,
            lambda: source.settle(2, is_active=True),
            lambda: source.settle_publishers(2, is_active=True),
        ):
            with pytest.raises(PostgresError, match="belongs to another role"):
                await use()
        assert await (await owner.execute("SELECT last_value FROM calls")).fetchall() == [(1,)]


@pytest.mark.parametrize("attack", RESCUE_ATTACKS)
async def test_rescue_loads_no_rows_into_the_table_or_type_of_an_owner(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch, attack: str
) -> None:
    async def run_after_change(fetch: Fetch, *statements: str) -> None:
        await tenant.owner.execute(next(remaining, "").encode())
        await run_without_event_triggers(fetch, *statements)

    async def send_rows() -> AsyncIterator[bytes]:
        yield b"good\n" + END_OF_DATA

    schema, changes = RESCUE_ATTACKS[attack]
    remaining = iter(changes)
    await tenant.owner.execute(RESCUED_OBJECTS)
    monkeypatch.setattr(load, "run_without_event_triggers", run_after_change)
    async with await connect_admin(tenant.dsn) as primary:
        subject = await load.resolve_subject(primary, "moods")
        request = LoadRequest("shop", subject, EventKind.DROP, await describe_table(primary, subject), schema, False)
        with suppress(BackupError, psycopg.errors.DuplicateSchema):
            await load.load_table(primary, request, send_rows())
    assert await (await tenant.owner.execute("SELECT is_called FROM calls")).fetchall() == [(False,)]


async def test_reader_gets_no_privilege_on_a_table_that_has_taken_a_name(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_after_exchange(fetch: Fetch, *statements: str) -> None:
        await tenant.owner.execute(EXCHANGE)
        await run_without_event_triggers(fetch, *statements)

    await tenant.owner.execute("CREATE TABLE mine.salaries (); REVOKE ALL ON mine.salaries FROM tenant")
    async with await connect_admin(tenant.dsn) as admin:
        await admin.execute(exempt("CREATE TABLE tools.salaries AS SELECT 1 AS secret").encode())
    monkeypatch.setattr(owner_login, "run_without_event_triggers", run_after_exchange)
    async with (
        owner_login.create_login(tenant.dsn, "tenant", is_reader=True) as login,
        await login.connect(tenant.dsn) as reader,
    ):
        for schema in ("mine", "tools"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                await reader.execute(f"TABLE {schema}.salaries".encode())


@pytest.mark.parametrize("attack", REQUIRED_EXTENSION_ATTACKS)
async def test_script_of_an_extension_never_searches_a_schema_of_the_owner(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch, attack: str
) -> None:
    async def fetch_and_change(connection: Connection, query: str, *parameters: object) -> Any:
        rows = await fetch(connection, query, *parameters)
        if "extversion" in query:
            with suppress(psycopg.errors.LockNotAvailable):
                await tenant.owner.execute(f"SET LOCAL lock_timeout = 100; {change}".encode())
        return rows

    schema, change = REQUIRED_EXTENSION_ATTACKS[attack]
    await tenant.owner.execute(f"CREATE EXTENSION cube SCHEMA {schema}".encode())
    manager = apply.ObjectManager(tenant.dsn)
    if (await manager.read_extensions("shop")).available["earthdistance"].is_trusted:
        pytest.skip("the owner could run this script anyway")
    fetch = apply._fetch
    monkeypatch.setattr(apply, "_fetch", fetch_and_change)
    with suppress(ConfigurationError):
        await manager.change_database(DatabaseChange("shop", extensions=(("earthdistance", "earth"),)))
    monkeypatch.undo()
    installed = (await manager.read_extensions("shop")).installed
    assert "earthdistance" not in installed or installed["cube"].schema == "pg_catalog"
