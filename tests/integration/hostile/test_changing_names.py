"""An owner who changes names between a check and its use gets no code run with another role's privileges."""

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.features.backup.rescue import load
from holdfast.features.backup.rescue.source import describe_table
from holdfast.features.backup.rescue.types import END_OF_DATA, EventKind, LoadRequest
from holdfast.features.deploy.apply import queries as apply
from holdfast.features.deploy.apply.types import DatabaseChange
from holdfast.postgres import owner_login
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.exemption import exempt
from holdfast.postgres.inventory import Fetch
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
