"""Recognition of the statements that Holdfast sends as a client's role."""

import pytest

from holdfast.core.model.role_version import build_role_state_sql
from holdfast.core.sql.lexer import remove_literals
from holdfast.features.monitoring.statements.rules import is_own_statement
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
