"""Recognition of the statements that Holdfast sends as a client's role."""

import pytest

from holdfast.core.model.role_version import build_role_state_sql
from holdfast.core.sql.lexer import remove_literals
from holdfast.features.monitoring.activity.own_statements import is_own_statement
from holdfast.proxy import cancellation
from holdfast.proxy.pool import server_connection
from holdfast.proxy.protocol import catalog_queries, effects, inspection

SCRIPTS = {
    "wait": cancellation._WAIT_SQL,
    "role": server_connection.ROLE_CHECK_SQL,
    "role version": server_connection._ROLE_VERSION_SQL.format(role_state=build_role_state_sql(18)),
    "reserve": server_connection._USES_RESERVE_SQL,
    "versions": catalog_queries._VERSIONS_SQL,
    "definitions": catalog_queries._DEFINITIONS_SQL,
    "objects": effects._OBJECTS_SQL,
    "state": inspection._ROWS_SQL,
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_own_script_and_each_of_its_queries_are_recognized(name: str) -> None:
    script = remove_literals(SCRIPTS[name])
    assert is_own_statement(script)
    assert all(is_own_statement(part) for part in script.split("; ") if part.startswith("select"))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('SELECT "Größe"\n FROM t /* secret */ WHERE a = $1 -- secret', 'SELECT "Größe" FROM t WHERE a = $1'),
        ("ALTER ROLE a PASSWORD 'it''s secret'", "ALTER ROLE a PASSWORD ?"),
        ("DO $x$ BEGIN PERFORM 'secret'; END $x$", "DO ?"),
        ("CALL pay(4111, 'truncated secr", "CALL pay(?, ?"),
        (r"ALTER ROLE a PASSWORD 'it\'s secret'", "ALTER ROLE a PASSWORD ?"),
        ("SET a = E'truncated secret\\\\\\", "SET a = ?"),
    ],
)
def test_literals_and_comments_are_removed(text: str, expected: str) -> None:
    assert remove_literals(text) == expected
