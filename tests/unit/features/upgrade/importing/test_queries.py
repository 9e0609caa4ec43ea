"""The guards of an import's worker, on scripted servers. The SQL has tests with real ones."""

import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from unittest import mock

import psycopg
import pytest

from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.session_options import LOGIN_GROUP
from holdfast.features.upgrade.importing import objects, queries
from holdfast.features.upgrade.importing.database import DatabaseCopy
from holdfast.features.upgrade.importing.queries import Importer
from holdfast.features.upgrade.importing.source import SourceSession
from holdfast.features.upgrade.importing.types import DatabaseProgress, ImportLogin
from tests.support.features.upgrade.scripted_import import (
    DSN,
    LOGIN,
    Answer,
    ScriptedImport,
    list_databases,
    list_roles,
    servers,
)
from tests.support.procedures.interruption import lasting, refused, simulated

__all__ = ["servers"]

CLOSURE = "AND NOT datallowconn ORDER BY oid"
CREATED = "pg_get_userbyid(datdba) = ANY"
OPEN = "ALLOW_CONNECTIONS True"
SESSION: dict[str, Answer] = {objects.OTHER_SESSIONS: [(42, "process 42")]}


@pytest.fixture(autouse=True)
def catalog_version() -> Iterator[mock.AsyncMock]:
    """Replace the dumps of the source's schema, and provide the reader of its version."""
    reader = mock.AsyncMock(return_value={})
    with (
        mock.patch.multiple(DatabaseCopy, list_schema_changes=mock.AsyncMock(return_value=[])),
        mock.patch.multiple(DatabaseCopy, restore_schema=mock.AsyncMock(), release=mock.AsyncMock()),
        mock.patch.object(SourceSession, "read_catalog_version", reader),
        mock.patch.multiple(queries, install_trigger=mock.AsyncMock(), bind_fetch=mock.Mock()),
    ):
        yield reader


@contextlib.asynccontextmanager
async def begun(*, is_closed: bool = False) -> AsyncIterator[Importer]:
    async with Importer.open(DSN) as importer:
        await importer.check(LOGIN, [])
        await importer.begin()
        await importer.copy_roles()
        if is_closed:
            await importer.check_cutover([], terminates=False)
            await importer.close_source(terminates=False)
        yield importer


def set_phase(servers: ScriptedImport, phase: str) -> None:
    servers.documents["postgres"] = json.dumps(json.loads(servers.documents["postgres"]) | {"phase": phase})


@pytest.mark.parametrize(
    ("dsn", "login", "excluded", "identifier", "fact"),
    [
        (DSN, replace(LOGIN, superuser_password="wrong"), [], 7, "--superuser-password-file"),
        ("host=cluster", replace(LOGIN, superuser_password=""), [], 7, "--superuser-password-file"),
        (DSN, LOGIN, [], 8, "another server"),
        (DSN, LOGIN, ["crm", "shop"], 7, "exclude shop"),
    ],
)
@simulated
async def test_continuation_needs_the_superusers_password_and_the_same_source(
    servers: ScriptedImport, dsn: str, login: ImportLogin, excluded: list[str], identifier: int, fact: str
) -> None:
    async with begun(), Importer.open(dsn) as importer:
        servers.source.answers["pg_control_system"] = [(identifier,)]
        with refused(fact, error=ConfigurationError):
            await importer.check(login, excluded)


@pytest.mark.parametrize(("password", "changes"), [("secret", 1), ("new", 2)])
@simulated
async def test_continuation_takes_over_the_password_and_further_exclusions(
    servers: ScriptedImport, password: str, changes: int
) -> None:
    servers.source.answers[objects.ROLES] = [*list_roles("app", "known", "report"), ("group", {"LOGIN": False})]
    servers.cluster.answers |= {"rolpassword IS NOT NULL": [("known",)], CREATED: [("shop",)]}
    servers.cluster.answers[objects.SUBSCRIPTION] = [(1,)]
    async with begun() as importer:
        (notice,) = (await importer.check(replace(LOGIN, password=password), ["crm"])).notices
        await importer.begin()
    assert (notice.endswith(": report"), servers.state.excluded) == (True, ["crm"])
    assert [servers.cluster.count(part) for part in ('"app" PASSWORD', "ALTER SUBSCRIPTION")] == [changes, 1]


@simulated
async def test_steps_out_of_order_and_a_reserved_role_are_refused(servers: ScriptedImport) -> None:
    async with Importer.open(DSN) as importer:
        assert await importer.finish() == await importer.abort(without_source=False) == []
        with refused("no state"):
            await importer.begin()
    async with begun() as importer:
        with refused("holdfast adopt cutover"):
            await importer.close_source(terminates=False)
        with refused("failover"):
            await importer.finish()
        servers.source.answers[objects.ROLES] = list_roles(LOGIN_GROUP)
        with refused(LOGIN_GROUP):
            await importer.copy_roles()


@pytest.mark.parametrize(
    ("version", "options", "created", "clauses"),
    [
        (140019, "", [], [""]),
        (150014, "", [], [" LOCALE_PROVIDER libc"]),
        (150014, "LOCALE_PROVIDER icu", [], ["LOCALE_PROVIDER icu"]),
        (150014, "", [("shop",)], []),
    ],
)
@simulated
async def test_database_is_created_once_with_the_provider_of_the_source(
    servers: ScriptedImport, version: int, options: str, created: list[tuple[str]], clauses: list[str]
) -> None:
    async with begun() as importer:
        servers.cluster.version = version
        servers.cluster.answers[CREATED] = list(created)
        servers.source.answers[objects.DATABASES] = [("shop", 4, "app", options, -1, False, None, [])]
        await importer.create_databases()
    creations = [text for text in servers.cluster.statements if text.startswith("CREATE DATABASE")]
    assert [text.partition('OWNER "app" ')[2] for text in creations] == clauses


@simulated
async def test_missing_slot_counts_as_lost_and_a_missing_subscription_is_an_error(servers: ScriptedImport) -> None:
    async with begun() as importer:
        with refused("no subscription"):
            await importer.read_progress()
        servers.cluster.answers[objects.SUBSCRIPTION_PROGRESS] = [(2, 1, 5, 100, 7, [])]
        assert await importer.read_progress() == [DatabaseProgress("shop", 2, 1, 5, 100, 7, [], True, 0, 0)]


@simulated
async def test_table_is_copied_again_if_it_is_stranded_twice_in_a_row(servers: ScriptedImport) -> None:
    servers.source.answers["wal_status <> 'lost'"] = [("kept",)]
    copies = []
    async with begun() as importer:
        for slot in ("gone", "kept", "gone", "gone", "gone"):
            servers.cluster.answers[objects.FINISHED_COPIES] = [("t", slot)]
            await importer.repair_copies()
            copies.append(servers.cluster.count("DELETE FROM ONLY t"))
    assert copies == [0, 0, 0, 1, 1]


@pytest.mark.parametrize(
    ("answers", "terminates", "facts", "duration_s"),
    [
        ({objects.DATABASES: list_databases("postgres")}, False, ["shop was dropped"], 0),
        ({objects.DATABASES: list_databases("crm", "postgres", "shop")}, False, ["--exclude crm"], 0),
        ({objects.ROLES: list_roles("app", "allowed", "report")}, False, ["--without-password report"], 0),
        ({objects.EXTENSION_TABLES: [("cron", "jobs", 1, [], "", True)]}, False, ["postgres.jobs"], 0),
        ({objects.PREPARED_TRANSACTIONS: [("gid",)]}, True, ["gid"], 0),
        ({objects.STARTING_SESSIONS: [(1,)]}, False, ["--terminate"], 3),
        (SESSION, False, ["process 42"], 3),
        (SESSION, True, [], 0),
    ],
)
@simulated
async def test_cutover_is_refused_for_what_it_would_lose(
    servers: ScriptedImport, answers: dict[str, Answer], terminates: bool, facts: list[str], duration_s: int
) -> None:
    terminate = mock.Mock(return_value=[])
    async with begun() as importer:
        servers.source.answers |= answers
        servers.source.answers["pg_terminate_backend"] = terminate
        with lasting(duration_s, 0.3):
            check = await importer.check_cutover(["allowed"], terminates)
    assert all(fact in str(refusal) for fact, refusal in zip(facts, check.refusals, strict=True))
    assert not any(call.args[-1] for call in terminate.call_args_list)


@pytest.mark.parametrize(
    ("cause", "fact"), [(psycopg.errors.InsufficientPrivilege(), "process 42"), (psycopg.errors.DiskFull(), "failed")]
)
@simulated
async def test_source_is_opened_again_if_a_session_cannot_be_ended(
    servers: ScriptedImport, cause: Exception, fact: str
) -> None:
    error = PostgresError("failed")
    error.__cause__ = cause
    with refused(fact):
        async with begun() as importer:
            await importer.check_cutover([], terminates=True)
            servers.source.answers |= SESSION | {"pg_terminate_backend": error}
            await importer.close_source(terminates=True)
    assert (servers.state.phase, servers.source.count(OPEN) > 0) == ("following", True)


@simulated
async def test_closing_notices_what_has_happened_since_the_checks(
    servers: ScriptedImport, catalog_version: mock.AsyncMock
) -> None:
    async with begun() as importer:
        await importer.check_cutover([], terminates=False)
        with mock.patch.dict(servers.source.answers, {"pg_control_system": [(8,)]}), refused("another server"):
            await importer.close_source(terminates=False)
        set_phase(servers, "committed")
        with refused("another command"):
            await importer.close_source(terminates=False)
        assert not servers.source.count("ALLOW_CONNECTIONS")
        set_phase(servers, "closing")
        catalog_version.return_value = {"pg_class": 2}
        with refused("shop", "changed"):
            await importer.close_source(terminates=False)


@pytest.mark.parametrize(
    ("before", "during", "fact"),
    [
        ({}, {objects.DATABASES: list_databases("crm", "postgres", "shop")}, "crm"),
        ({}, {objects.ROLES: list_roles("app", "new")}, "roles"),
        ({}, {CLOSURE: [("later",)]}, "opened"),
        ({CLOSURE: []}, {}, "opened"),
    ],
)
@simulated
async def test_change_of_the_closed_source_prevents_the_commit(
    servers: ScriptedImport, before: dict[str, Answer], during: dict[str, Answer], fact: str
) -> None:
    servers.source.answers |= before
    async with begun(is_closed=True) as importer:
        servers.source.answers |= during
        with refused(fact):
            await importer.commit()
    assert servers.state.phase == "following"


@pytest.mark.parametrize("has_tried_to_commit", [False, True])
@simulated
async def test_source_is_opened_without_the_cluster_only_if_no_commit_was_attempted(
    servers: ScriptedImport, has_tried_to_commit: bool
) -> None:
    async with begun(is_closed=True) as importer:
        servers.cluster.answers |= dict.fromkeys(("SET document", objects.HAS_STATE), PostgresError())
        if has_tried_to_commit:
            with refused():
                await importer.commit()
    assert servers.source.count(OPEN) == (not has_tried_to_commit)


@pytest.mark.parametrize(
    ("phase", "is_closed", "is_opened"),
    [("following", False, False), ("following", True, True), ("closing", False, True), ("committed", True, False)],
)
@simulated
async def test_later_command_opens_the_source_unless_the_cutover_is_committed(
    servers: ScriptedImport, phase: str, is_closed: bool, is_opened: bool
) -> None:
    servers.source.answers[objects.CLOSED_DATABASES] = [(1,)] if is_closed else []
    async with begun() as importer:
        set_phase(servers, phase)
        assert await importer.reopen_source() is (phase != "committed")
    assert servers.source.count(OPEN) == is_opened


@pytest.mark.parametrize("is_source_lost", [False, True])
@simulated
async def test_commit_is_final_and_clients_are_admitted_once_even_without_the_source(
    servers: ScriptedImport, is_source_lost: bool
) -> None:
    async with begun(is_closed=True) as importer:
        await importer.commit()
        with refused("committed"):
            await importer.abort(without_source=False)
        servers.source.answers["pg_drop_replication_slot"] = PostgresError() if is_source_lost else []
        servers.cluster.statements.clear()
        assert len(await importer.finish()) == is_source_lost
    async with Importer.open(DSN) as importer:
        await importer.finish()
    assert (servers.cluster.count('"app" LOGIN'), servers.source.count(OPEN)) == (1, 0)
    assert servers.source.count("DROP PUBLICATION") == (not is_source_lost)


@pytest.mark.parametrize(
    ("phase", "without_source", "warnings"),
    [("following", False, 0), ("closing", False, 0), ("following", True, 1), ("closing", True, 2)],
)
@simulated
async def test_abort_without_the_source_leaves_it_alone_and_says_what_remains(
    servers: ScriptedImport, phase: str, without_source: bool, warnings: int
) -> None:
    servers.source.answers["FROM pg_publication WHERE pubname"] = [(1,)]
    async with begun():
        set_phase(servers, phase)
    servers.cluster.answers[CREATED] = [("shop",)]
    servers.source.statements.clear()
    async with Importer.open(DSN) as importer:
        assert len(await importer.abort(without_source)) == warnings
    assert bool(servers.source.statements) == servers.source.count("DROP PUBLICATION") == (not without_source)
    drops = ('DROP DATABASE "shop"', 'DROP ROLE IF EXISTS "app"', "DROP SUBSCRIPTION")
    assert [servers.cluster.count(drop) for drop in drops] == [1, 1, 0]


@simulated
async def test_check_finds_new_rows_of_an_extension_and_notices_a_dropped_role(servers: ScriptedImport) -> None:
    servers.source.answers[objects.ROLES] = list_roles("app", "former")
    async with begun() as importer:
        servers.source.answers[objects.ROLES] = list_roles("app")
        table: tuple[object, ...] = ("cron", "jobs", 1, [], "", True)
        servers.source.answers[objects.EXTENSION_TABLES] = lambda database: [table] if database == "shop" else []
        check = await importer.check_cutover([], terminates=False)
    assert ["shop.jobs" in refusal.problem for refusal in check.refusals] == [True]
    assert "former" in check.notices[-1]
