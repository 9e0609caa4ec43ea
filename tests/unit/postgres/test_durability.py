"""The findings about everything on a server that can weaken acknowledged commits."""

from unittest.mock import AsyncMock

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import NOT_EXAMINED, UNLOGGED_TABLES, Finding, Severity
from holdfast.postgres import durability
from holdfast.postgres.config import BARRIER
from holdfast.postgres.function_scan import FunctionScanner
from holdfast.postgres.inventory import FIRST_UNLOGGED_QUERY
from holdfast.postgres.subscription_trigger import HAS_TRIGGER_QUERY
from tests.support.postgres.scripted import Answer, Rows, ScriptedServer

SETTINGS, FILES, ROLE, IMPOSTORS = (
    "coalesce(sourcefile, source)",
    "pg_file_settings",
    "SELECT pg_is_in_recovery()",
    "sync_priority",
)
DEFAULTS, SUBSCRIPTIONS, EXTENSIONS = "pg_db_role_setting", "subsynccommit", "pglogical"
DATABASES, TRIGGER_DATABASES, UNLOGGED_FILES = "AND NOT datistemplate", "holdfast_upgrade", ") d WHERE datname = %s"
SETTING_ALARM, OPT_OUT_ALARM, OPT_OUT = (
    ("durability_setting", "alarm"),
    ("durability_opt_out", "alarm"),
    ("durability_opt_out", "warning"),
)


@pytest.fixture(autouse=True)
def healthy(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    server.answers = {
        SETTINGS: [("fsync", "on", "default")],
        ROLE: [(False, BARRIER)],
        DATABASES: [],
        TRIGGER_DATABASES: [],
    }
    monkeypatch.setattr(server.commit_waits, "follow_log", AsyncMock())
    monkeypatch.setattr(durability, "_read_options", lambda pid: {})
    monkeypatch.setattr(FunctionScanner, "scan", AsyncMock(return_value=[]))


async def inspect(server: ScriptedServer, fact: str = "", *, rescan: bool = False) -> list[tuple[str, str]]:
    findings = await server.durability.inspect(scan_functions=rescan)
    assert all(fact in f"{finding.message} {finding.detail}" for finding in findings), findings
    return [(finding.code, finding.severity.name.lower()) for finding in findings]


@pytest.mark.parametrize(
    ("part", "rows", "expected", "fact", "is_immediate", "applies_to_standby"),
    [
        (SETTINGS, [("fsync", "off", "a.conf")], SETTING_ALARM, "a.conf", True, True),
        (SETTINGS, [("wal_log_hints", "off", "")], ("restart_needed", "warning"), "wal_log_hints", True, True),
        (FILES, [("on", "a"), ("on", "b"), ("local", "c.conf")], SETTING_ALARM, "c.conf", True, True),
        (FILES, [("remote_apply", "a"), ("on", "b")], ("setting_overridden", "warning"), "is on", True, True),
        (FILES, [("off", "a"), ("remote_apply", "b")], None, "", True, True),
        (DEFAULTS, [("all roles", True, "synchronous_commit=off")], OPT_OUT_ALARM, "all roles", True, False),
        (DEFAULTS, [("role a", False, "synchronous_commit=off")], OPT_OUT, "role a", True, False),
        (
            DEFAULTS,
            [("role a", False, None), ("role b", False, None)],
            (NOT_EXAMINED, "warning"),
            "role b",
            True,
            False,
        ),
        (SUBSCRIPTIONS, [("a", "app", "on"), ("b", "app", "local")], OPT_OUT, "subscription b", True, False),
        (SUBSCRIPTIONS, [("a", "app", "off")], OPT_OUT_ALARM, "subscription a", False, False),
        (EXTENSIONS, [("spock.synchronous_commit",)], OPT_OUT, "spock", True, False),
        (IMPOSTORS, [("n2_0000000a", "10.0.0.7")], ("impostor_standby", "alarm"), "10.0.0.7", False, False),
    ],
)
async def test_each_weakness_is_reported(
    server: ScriptedServer,
    part: str,
    rows: Rows,
    expected: tuple[str, str] | None,
    fact: str,
    is_immediate: bool,
    applies_to_standby: bool,
) -> None:
    assert await inspect(server) == []
    server.answers[part] = rows
    found = [expected] if expected else []
    assert [await inspect(server, fact), await inspect(server, fact)] == [found * is_immediate, found]
    server.answers[ROLE] = [(True, BARRIER)]
    assert await inspect(server) == found * applies_to_standby
    server.exited.set()
    assert await inspect(server) == []


async def test_new_subscription_does_not_hide_the_next(server: ScriptedServer) -> None:
    server.answers[SUBSCRIPTIONS] = [("a", "app", "off"), ("b", "app", "local")]
    assert await inspect(server, "subscription b") == [OPT_OUT]


async def test_command_line_overrides_the_files(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    server.answers[FILES] = [("on", "a.conf")]
    monkeypatch.setattr(durability, "_read_options", lambda pid: {"synchronous_commit": "off"})
    assert await inspect(server, "command line") == [SETTING_ALARM]


@pytest.mark.parametrize("is_applied", [True, False])
async def test_foreign_standby_names_are_reported_unless_a_reload_is_pending(
    server: ScriptedServer, is_applied: bool
) -> None:
    server.instance.is_config_applied = is_applied
    server.answers[ROLE] = [(False, "*")]
    assert [await inspect(server), await inspect(server, "'*'")] == [[], [SETTING_ALARM] * is_applied]


@pytest.mark.parametrize(("names", "expected"), [("", [SETTING_ALARM]), ("ANY 1 (n2_0000000a)", [])])
async def test_bypass_that_the_agent_has_undone_is_reported_once(
    server: ScriptedServer, names: str, expected: list[tuple[str, str]]
) -> None:
    server.instance.undone_standby_names = names
    assert [await inspect(server), await inspect(server)] == [expected, []]


def answer_by_database(server: ScriptedServer, query: str, answers: dict[str, Answer]) -> list[str]:
    """Return the list that receives each database in which ``query`` runs."""
    asked: list[str] = []

    def answer() -> Rows:
        asked.append(server.database)
        if isinstance(found := answers[server.database], BaseException):
            raise found
        assert isinstance(found, list)
        return found

    server.answers[query] = answer
    return asked


async def test_trigger_is_checked_in_each_new_database_and_in_one_known_one(server: ScriptedServer) -> None:
    triggers: dict[str, Answer] = {"b": [(1,)], "c": [(1,)], "d": [(1,)]}
    asked = answer_by_database(server, HAS_TRIGGER_QUERY, triggers)
    server.answers[TRIGGER_DATABASES] = lambda: [(name,) for name in triggers]
    assert [await inspect(server) for _ in range(3)] == [[]] * 3
    triggers |= {"a": PostgresError(), "d": PostgresError()}
    assert await inspect(server, 'could not check database "a"') == [OPT_OUT_ALARM]
    triggers |= {"b": []}
    assert await inspect(server, '"b" lacks') == [OPT_OUT_ALARM]
    assert "".join(asked) == "bcd" + "b" + "c" + "da" + "b"


async def test_each_check_scans_a_new_database_or_on_request_the_one_scanned_longest_ago(
    server: ScriptedServer,
) -> None:
    check = server.durability
    check.is_disposable = lambda name: name == "b.public.cache"
    tables: dict[str, Answer] = {"a": [("public.cache",)], "b": [("public.cache",)]}
    asked = answer_by_database(server, FIRST_UNLOGGED_QUERY, tables)
    server.answers[DATABASES] = lambda: [(name,) for name in tables]
    assert not check.has_new_databases
    for has_new in (True, False, False):
        assert (await inspect(server, '"a"'), check.has_new_databases) == ([(UNLOGGED_TABLES, "warning")], has_new)
    check.outdate_scans()
    for has_outdated in (True, False, False):
        await inspect(server, rescan=True)
        assert check.has_outdated_scans is has_outdated
    del tables["a"]
    assert (await inspect(server), check.has_new_databases, "".join(asked)) == ([], False, "ab" + "aba")
    tables |= {"c": [], "d": []}
    await inspect(server)
    server.answers[ROLE] = [(True, BARRIER)]
    assert (await inspect(server), check.has_new_databases) == ([], False)


async def test_database_that_cannot_be_scanned_keeps_its_findings_and_is_reported_at_the_third_failure(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def list_codes(answer: Answer) -> list[str]:
        server.answers[FIRST_UNLOGGED_QUERY] = answer
        return [code for code, _ in await inspect(server, rescan=True)]

    finding = Finding("durability_opt_out", Severity.WARNING, "a function")
    monkeypatch.setattr(FunctionScanner, "scan", AsyncMock(return_value=[finding]))
    server.answers[DATABASES] = [("app",)]
    answers: list[Answer] = [[], PostgresError(), PostgresError()]
    for _ in range(2):
        assert [await list_codes(answer) for answer in answers] == [[finding.code]] * 3
    server.answers[UNLOGGED_FILES] = [(1,)]
    assert await list_codes(PostgresError()) == [finding.code, NOT_EXAMINED, UNLOGGED_TABLES]
