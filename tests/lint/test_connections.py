"""No module bypasses the import contracts that confine the superuser's sessions in users' databases."""

import ast
import re

import pytest

from tests.support.project_files import ROOT

ALLOWED = {
    "postgres/admin.py": "An import contract protects it.",
    "postgres/isolated_server.py": "An import contract protects it.",
    "postgres/instance.py": "It opens the agent's sessions in the database postgres.",
    "postgres/owner_login.py": "It logs in as an owner login.",
    "postgres/connection_check.py": "It uses the replication role.",
    "postgres/rehearsal.py": "It uses the replication role.",
    "postgres/rejoin.py": "It uses the replication role.",
    "agent/probes.py": "It uses the replication role.",
    "features/region/service.py": "It uses the replication role.",
    "features/incident/lost/divergent_wal.py": "It uses the replication role.",
    "features/adopt/queries.py": "It uses the database postgres, before there is an agent.",
    "features/migrate/session.py": "It uses the operator's login.",
    "features/migrate/scratch.py": "It connects to its copy.",
    "features/upgrade/queries.py": "It tests the login of the upgrade's subscriptions.",
}
"""The modules that open a connection by themselves."""


def opens_connection(source: str) -> bool:
    nodes = list(ast.walk(ast.parse(source)))
    origins: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            origins |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}

    def resolve(node: ast.AST) -> str:
        if isinstance(node, ast.Attribute):
            return f"{resolve(node.value)}.{node.attr}"
        if isinstance(node, ast.Subscript):
            return resolve(node.value)
        return origins.get(node.id, node.id) if isinstance(node, ast.Name) else ""

    for node in nodes:
        name = resolve(node)
        is_driver = name.startswith(("psycopg.", "holdfast.postgres.session.")) or "Connection." in name
        if is_driver and name.endswith((".connect", ".connect_start")):
            return True
        if isinstance(node, ast.Call):
            names_database = any(keyword.arg in ("database", None) for keyword in node.keywords)
            called = resolve(node.func)
            if called.endswith("SuperuserSession") or (called.endswith(".new_session") and names_database):
                return True
    return False


def test_only_listed_modules_open_connections() -> None:
    package = ROOT / "src/holdfast"
    sources = {str(path.relative_to(package)): path.read_text() for path in package.rglob("*.py")}
    found = {
        name for name, text in sources.items() if ("connect" in text or "ession" in text) and opens_connection(text)
    }
    assert found == ALLOWED.keys(), "Use holdfast.postgres.admin or holdfast.postgres.owner_login."


def test_no_module_sends_statements_past_the_check_of_a_superusers_cursor() -> None:
    bypass = re.compile(
        r"cursor_factory|(Async|Client|Raw|Server)Cursor\(|cursor\([^)]|pgconn\.(exec_|send_)|\bEXEMPTION\b"
    )
    package = ROOT / "src/holdfast"
    found = {str(path.relative_to(package)) for path in package.rglob("*.py") if bypass.search(path.read_text())}
    owners = {"core/sql/schemas.py", "postgres/exemption.py", "postgres/session.py"}
    assert found == {*owners, "postgres/owner_login.py"}, "Use Connection.execute, or holdfast.postgres.exemption."


@pytest.mark.parametrize(
    "source",
    [
        "import psycopg as driver; driver.connect(dsn)",
        "from psycopg import AsyncConnection as A; A[tuple].connect(dsn)",
        "from holdfast.postgres.session import connect as other; partial(other, dsn)",
        "from holdfast.postgres import session; session.SuperuserSession()",
        "self._instance.new_session(database=name)",
    ],
)
def test_bypass_is_found(source: str) -> None:
    assert opens_connection(source)
