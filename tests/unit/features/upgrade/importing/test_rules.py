"""The address of an import's source, and the rules that need no server."""

from dataclasses import replace

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.upgrade.importing import rules
from holdfast.features.upgrade.importing.source import parse_uri
from holdfast.features.upgrade.importing.types import (
    Database,
    DatabaseProgress,
    Membership,
    Role,
    Setting,
    SharedObjects,
)


@pytest.mark.parametrize(
    "uri",
    [
        "postgresql://u:secret@db",
        "postgresql://u@db?password=secret",
        "postgresql://u:secret%zz@db",
        "user=u host=db sslpassword=secret",
        "user=postgres host=/run/postgresql",
        "postgresql://u@a,b",
        "postgresql://db",
        "user=u host=@abstract",
        "user=u",
    ],
)
def test_unsafe_uri_is_refused_without_showing_a_password(uri: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        parse_uri(uri)
    assert "secret" not in str(raised.value)


def test_unknown_powers_are_omitted_and_named() -> None:
    memberships = [Membership("pg_monitor", "app"), Membership("pg_future", "app"), Membership("app", "pg_monitor")]
    settings = [Setting("app", None, name, "postgres") for name in ("role", "removed", "plperl.on_plperlu_init")]
    carried, notices = rules.select_carried(SharedObjects([], memberships, settings, []), 18, {})
    assert carried.memberships == memberships[:1]
    (statement,) = rules.build_opening_statements(carried)
    assert statement.endswith("'imported_postgres'")
    assert len(notices) == 4


def test_slow_copy_works_and_restarting_workers_do_not() -> None:
    copying = DatabaseProgress("shop", 2, 0, 0, 0, 10, [11], False, 0, 0)
    assert rules.is_working([copying], [copying])
    assert rules.is_working([copying], [replace(copying, copied_tables=1, copy_pids=[])])
    assert not rules.is_working([copying], [replace(copying, copy_pids=[12], copying_bytes=1)])
    assert not rules.is_working([copying], [replace(copying, apply_pid=12)])
    assert not rules.is_working([copying], [replace(copying, tables=3, copied_tables=1, copy_pids=[])])
    complete = replace(copying, copied_tables=2, copy_pids=[])
    assert rules.is_working([complete], [complete])
    stopped = replace(copying, copied_tables=2, apply_pid=None)
    assert not rules.is_working([stopped], [stopped])


@pytest.mark.parametrize(
    ("name", "major", "kept"), [("app", 16, ["CREATEROLE", "LOGIN"]), ("app", 15, ["LOGIN"]), ("rdsadmin", 15, [])]
)
def test_role_loses_the_attributes_that_lead_to_a_superusers_powers(name: str, major: int, kept: list[str]) -> None:
    roles = [Role(name, dict.fromkeys(("SUPERUSER", "CREATEROLE", "LOGIN"), True)), Role("group", {"SUPERUSER": False})]
    carried, notices = rules.select_carried(SharedObjects(roles, [], [], []), major, {})
    assert [attribute for attribute, is_set in carried.roles[0].attributes.items() if is_set] == kept
    assert len(notices) == 3 - len(kept)


@pytest.mark.parametrize(
    ("role", "database", "name", "outcome"),
    [
        ("app", None, "Work_Mem", "carried"),
        (None, "shop", "app.tenant", "carried"),
        ("app", "shop", "log_statement", "carried"),
        (None, None, "work_mem", "noticed"),
        ("app", None, "pgaudit.log", "noticed"),
        ("app", None, "temp_tablespaces", "noticed"),
        ("app", "excluded", "work_mem", "ignored"),
    ],
)
def test_setting_is_carried_if_any_user_could_make_it(
    role: str | None, database: str | None, name: str, outcome: str
) -> None:
    settings = [Setting(role, database, name, ""), Setting("last", None, "work_mem", "")]
    shared = SharedObjects([], [], settings, [Database("shop", 1, "app", "", -1, False, None, [])])
    contexts = {"work_mem": "user", "temp_tablespaces": "user", "pgaudit.log": "superuser"}
    carried, notices = rules.select_carried(shared, 18, contexts)
    assert (len(carried.settings) - 1, len(notices)) == (outcome == "carried", outcome == "noticed")


@pytest.mark.parametrize(
    ("membership", "options"),
    [
        (Membership("a", "b"), ""),
        (Membership("a", "b", True), "WITH ADMIN OPTION"),
        (Membership("a", "b", True, False, True), "WITH ADMIN True, INHERIT False, SET True"),
    ],
)
def test_membership_has_the_options_that_the_source_knows(membership: Membership, options: str) -> None:
    statements = rules.build_role_statements(SharedObjects([], [membership], [], []))
    assert list(statements) == [f'GRANT "a" TO "b" {options}']


@pytest.mark.parametrize(("value", "sql"), [('App, "a, ""b"""', """'app', 'a, "b"'"""), ("", "''")])
def test_search_path_remains_a_list(value: str, sql: str) -> None:
    (statement,) = rules.build_opening_statements(SharedObjects([], [], [Setting("a", None, "search_path", value)], []))
    assert statement.endswith(f"= {sql}")


def test_only_the_commands_with_the_key_of_the_header_are_removed() -> None:
    body = "\nSET a = 1;\n\\restrict other\n"
    assert rules.remove_psql_commands(f"\\restrict key{body}\\unrestrict key") == body
    assert rules.remove_psql_commands(body) == body


def test_change_of_a_definition_is_attributed_to_its_object() -> None:
    def hash_script(*bodies: str) -> dict[str, str]:
        entries = zip(("s; Type: SCHEMA; Schema: -", *["t; Type: ACL; Schema: s"] * 2), bodies, strict=True)
        script = "".join(f"-- Name: {heading}; Owner: app\n{body}\n" for heading, body in entries)
        return rules.hash_definitions(f"{script}-- PostgreSQL database dump complete {bodies}")

    differences = [rules.list_differences(hash_script(*"abc"), hash_script(*other)) for other in ("xbc", "axc", "abx")]
    assert differences == [["SCHEMA s"], ["ACL t in schema s"], ["ACL t in schema s"]]


def test_progress_shows_a_copy_and_a_problem_only_if_there_is_one() -> None:
    idle = DatabaseProgress("shop", 2, 1, 0, 0, 10, [], False, 0, 0)
    samples = idle, replace(idle, copying_bytes=1), replace(idle, apply_pid=None), replace(idle, is_slot_lost=True)
    assert [len(rules.describe_progress(sample).split(", ")) for sample in samples] == [3, 4, 4, 1]


def test_object_gets_exactly_the_privileges_of_the_source() -> None:
    grants = [(None, "SELECT", False), ("postgres", "UPDATE", True)]
    assert list(rules.build_ownership("X", "app", None, grants))[2:] == [
        'REVOKE ALL ON X FROM PUBLIC, "app"',
        "GRANT SELECT ON X TO PUBLIC ",
        'GRANT UPDATE ON X TO "imported_postgres" WITH GRANT OPTION',
    ]
    assert len(list(rules.build_ownership("X", "app", None, None))) == 2
