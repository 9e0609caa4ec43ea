"""``holdfast apply`` runs no code of a database's owner, quotes all names, and keeps secrets out of the server log."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.features.deploy.apply import queries
from holdfast.features.deploy.apply.objects import plan_objects
from holdfast.features.deploy.apply.queries import ObjectManager
from holdfast.features.deploy.apply.types import DatabaseChange, Declaration
from holdfast_lab.sandbox.connection import connect
from tests.support.postgres.hostile import COLUMN, DATABASE, OWNER, SCHEMA, TABLE, Connection, HostileDatabase
from tests.support.postgres.lab import PARAMETERS, PASSWORD, Lab

pytestmark = pytest.mark.live

# The script of pg_buffercache calls pg_buffercache_pages() without a schema. The call is ambiguous if the script
# finds this function.
OVERLOAD = "CREATE FUNCTION public.pg_buffercache_pages(int = 0) RETURNS SETOF record LANGUAGE sql AS 'SELECT trap()'"
EVENT_FUNCTION = (
    "CREATE FUNCTION public.on_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.trap(); END'"
)


@dataclass
class Setup:
    dsn: str
    manager: ObjectManager
    owner: Connection

    async def apply(self, passwords: dict[str, str] | None = None, **sections: Any) -> None:
        """Make the changes, and check that a second run would make none."""
        arguments = self.manager, Declaration.model_validate(sections), passwords or {}
        plan = await plan_objects(*arguments)
        assert plan.changes
        await self.manager.change_roles(plan.roles)
        for change in plan.databases:
            await self.manager.change_database(change)
        assert (await plan_objects(*arguments)).changes == []

    async def as_superuser(self, statement: str) -> None:
        async with await connect(self.dsn, dbname=DATABASE) as connection:
            await connection.execute(statement.encode())


@pytest.fixture
async def setup(lab: Lab) -> AsyncIterator[Setup]:
    logging = {"log_statement": "all", "log_min_duration_statement": "0", "log_transaction_sample_rate": "1"}
    await lab.primary("a", parameters={**PARAMETERS, **logging})
    database = HostileDatabase(lab.root / "evidence")
    dsn = make_conninfo((await lab.connect("a")).info.dsn, password=PASSWORD)
    async with await database.create(dsn) as owner:
        yield Setup(dsn, ObjectManager(dsn), owner)
    database.assert_contained(lab.server_log("a"))


async def test_extension_scripts_do_not_see_objects_of_the_owner(setup: Setup) -> None:
    await setup.owner.execute(OVERLOAD)
    with pytest.raises(psycopg.errors.AmbiguousFunction):
        await setup.as_superuser("CREATE EXTENSION pg_buffercache SCHEMA public")
    await setup.owner.execute(EVENT_FUNCTION)
    await setup.as_superuser("CREATE EVENT TRIGGER on_ddl ON ddl_command_start EXECUTE FUNCTION public.on_ddl()")
    extensions = ["pg_buffercache", "citext", {"name": "amcheck", "schema": SCHEMA}]
    await setup.apply(databases={DATABASE: {"owner": OWNER, "extensions": extensions}})
    await setup.as_superuser("SELECT FROM public.pg_buffercache")

    # xml2 is neither trusted nor relocatable. The worker checks again, in case the schema is newer than the plan.
    with pytest.raises(ConfigurationError, match='searches schema "public"'):
        await setup.apply(databases={DATABASE: {"extensions": ["xml2"]}})
    with pytest.raises(ConfigurationError, match='searches schema "x"'):
        await setup.manager.change_database(DatabaseChange(DATABASE, extensions=(("xml2", "x"),)))
    await setup.apply(databases={DATABASE: {"extensions": [{"name": "xml2", "schema": TABLE}]}})

    await setup.as_superuser("ALTER EVENT TRIGGER on_ddl ENABLE ALWAYS")
    with pytest.raises(ConfigurationError, match='event trigger "on_ddl"'):
        await setup.apply(databases={DATABASE: {"extensions": ["hstore"]}})


async def test_names_are_quoted_and_secrets_are_not_logged(
    setup: Setup, lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    password = "Tr0ub4dor '\\ ü\u00a0%s"
    roles = {TABLE: {"login": True, "member_of": [COLUMN, OWNER], "connection_limit": 3}, COLUMN: {"createdb": True}}
    extensions = ["earthdistance", "cube"] if lab.installation.major >= 15 else []
    database = {"owner": TABLE, "encoding": "latin-1", "locale": "C", "connection_limit": -1, "extensions": extensions}
    await setup.apply({TABLE: "first"}, roles=roles, databases={COLUMN: database})
    roles = {TABLE: {"member_of": [], "connection_limit": -1}, COLUMN: {"member_of": [TABLE]}}
    await setup.apply({TABLE: password}, roles=roles)
    await (await connect(setup.dsn, user=TABLE, password=password, dbname=COLUMN)).close()

    monkeypatch.setitem(queries._SETTINGS, "session_preload_libraries", "passwordcheck")  # fails the secret's statement
    plan = await plan_objects(setup.manager, Declaration.model_validate({"roles": {"late": {}}}), {"late": "late"})
    with pytest.raises(PostgresError, match="must not equal user name") as failure:
        await setup.manager.change_roles(plan.roles)
    for text in (lab.server_log("a"), str(failure.value), repr(plan)):
        assert "Tr0ub4dor" not in text
        assert "SCRAM-SHA-256$" not in text
    assert '" createdb' in lab.server_log("a")  # set in the same transaction as a password
    assert await setup.manager.has_locale("C")
    assert not await setup.manager.has_locale("absent")


@pytest.mark.extended
async def test_role_that_another_created_first_is_reported(setup: Setup) -> None:
    await setup.as_superuser("CREATE ROLE maker CREATEROLE; SET ROLE maker; CREATE ROLE made; GRANT made TO maker")
    plan = await plan_objects(setup.manager, Declaration.model_validate({"roles": {"made": {"bypassrls": True}}}), {})
    assert list(map(str, plan.kept)) == ["roles.made: its grant to 'maker' is not in the file"]


@pytest.mark.extended
async def test_change_of_inherit_applies_to_existing_memberships(setup: Setup, lab: Lab) -> None:
    for inherits in (True, False, True):
        await setup.apply(roles={"app": {"inherit": inherits, "member_of": ["pg_read_all_data"]}})
        assert await lab.execute("a", "SELECT pg_has_role('app', 'pg_read_all_data', 'USAGE')") == [(inherits,)]


@pytest.mark.extended
async def test_creator_of_a_role_becomes_its_member(setup: Setup, lab: Lab) -> None:
    await setup.as_superuser("CREATE ROLE maker CREATEROLE; SET ROLE maker; CREATE ROLE made")
    await setup.apply(roles={"maker": {"member_of": ["made"]}})
    assert await lab.execute("a", "SELECT pg_has_role('maker', 'made', 'USAGE')") == [(True,)]


@pytest.mark.extended
async def test_membership_that_was_passed_on_is_revoked_from_both(setup: Setup) -> None:
    await setup.as_superuser("CREATE ROLE a; CREATE ROLE b; CREATE ROLE g ADMIN a; SET ROLE a; GRANT g TO b")
    await setup.apply(roles={"a": {"member_of": []}, "b": {"member_of": []}})
