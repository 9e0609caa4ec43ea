"""No module dumps a database without the proof that the dump describes one snapshot."""

import ast

from tests.support.project_files import ROOT

EXEMPT = {
    "features/backup/logical.py": "Holdfast never executes a logical backup.",
    "features/upgrade/local/checks.py": "It only tests that the program is installed.",
}


def test_modules_that_name_pg_dump_call_dump_unchanged() -> None:
    package = ROOT / "src" / "holdfast"
    unproven = set()
    for path in package.rglob("*.py"):
        if "pg_dump" not in (source := path.read_text()):
            continue
        nodes = list(ast.walk(ast.parse(source)))
        names = {str(node.value).rpartition("/")[2] for node in nodes if isinstance(node, ast.Constant)}
        calls = {ast.unparse(node.func) for node in nodes if isinstance(node, ast.Call)}
        if names & {"pg_dump", "pg_dumpall"} and "dump_unchanged" not in calls:
            unproven.add(str(path.relative_to(package)))
    assert unproven == set(EXEMPT)
