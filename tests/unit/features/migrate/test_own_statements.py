"""Recognition of the statements that a migration sends as a client's role."""

from holdfast.core.sql.lexer import remove_literals
from holdfast.features.migrate import session
from holdfast.features.monitoring.activity.own_statements import is_own_statement


def test_own_script_and_each_of_its_queries_are_recognized() -> None:
    script = remove_literals(session._WAITS)
    assert is_own_statement(script)
    assert all(is_own_statement(part) for part in script.split("; ") if part.startswith("select"))
