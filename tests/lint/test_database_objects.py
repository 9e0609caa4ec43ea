"""Holdfast writes to no system catalog, and creates objects in a user's database only on request."""

import re

import pytest

from tests.support.project_files import list_strings

CATALOG_WRITE = re.compile(
    r"\b(UPDATE|(INSERT|MERGE)\s+INTO|DELETE\s+FROM|TRUNCATE(\s+TABLE)?)\s+(ONLY\s+)?\"?pg_(?!temp\.|settings\b)"
    r"|\ballow_system_table_mods\b|\bALTER\s+EXTENSION\s+\S+\s+ADD\b",
    re.IGNORECASE,
)
CREATION = re.compile(
    r"(^|;|\bTHEN|\bBEGIN|\(')\s*CREATE\s+(OR REPLACE |UNLOGGED |MATERIALIZED |EVENT )?"
    r"(EXTENSION|SCHEMA|TABLE|VIEW|SEQUENCE|FUNCTION|PROCEDURE|TRIGGER|TYPE|PUBLICATION|SUBSCRIPTION) (?!pg_temp\.)",
    re.MULTILINE,
)
CREATORS = {
    "features/backup/data_checks.py": "a disposable copy",
    "features/backup/rescue/load.py": "holdfast restore rescue",
    "features/migrate/": "holdfast migrate",
    "features/upgrade/": "holdfast upgrade major",
    "features/deploy/apply/": "holdfast apply",
    "features/monitoring/pg_stat_statements.py": "the text of a hint",
    "features/incident/lost/salvage/": "SQLite, and a script that the operator runs",
    "features/incident/reconcile/seen_keys.py": "SQLite",
    "postgres/bootstrap.py": "database postgres of a new cluster",
    "postgres/schema.py": "schema holdfast in database postgres",
    "postgres/subscription_trigger.py": "holdfast apply",
}
"""The sources that may create a permanent object, with the command that asks for it or the object's place."""


@pytest.mark.parametrize(
    "statement",
    ["UPDATE pg_proc SET proacl = NULL", "delete from\n pg_catalog.pg_depend", "ALTER EXTENSION plpgsql ADD TABLE t"],
)
def test_catalog_write_is_recognized(statement: str) -> None:
    assert CATALOG_WRITE.search(statement)


def test_no_statement_writes_to_a_catalog() -> None:
    assert [(path, match[0]) for path, text in list_strings() if (match := CATALOG_WRITE.search(text))] == []


def test_only_the_listed_sources_create_objects() -> None:
    paths = {path for path, text in list_strings() if CREATION.search(text)}
    assert {next(filter(path.startswith, CREATORS), path) for path in paths} == CREATORS.keys()
