"""Style rules that ruff does not check."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from tests.support.project_files import ROOT, python_files, relative, syntax_of


def test_only_tables_are_exempt_from_formatting() -> None:
    exemption = re.compile(r"# fmt: (skip|off)")
    findings = [
        f"{relative(path)}:{number}"
        for path in python_files()
        for number, line in enumerate(path.read_text().split("\n"), 1)
        if exemption.search(line) and number not in table_ends(path)
    ]
    assert not findings, "\n".join(findings)


def test_no_module_has_generic_name() -> None:
    vague = re.compile(r"\A(utils?|helpers?|common|misc|stuff)\Z")
    assert [
        relative(path) for path in python_files() if any(vague.match(part) for part in path.with_suffix("").parts)
    ] == []


def test_product_does_not_use_the_file_tests_of_pathlib() -> None:
    """They hide I/O errors. Use `holdfast.system.file_status`."""
    method = re.compile(r"(\.(exists|is_file|is_dir|is_symlink)\(\)|\bPath\.(exists|is_file|is_dir|is_symlink),)")
    assert [relative(path) for path in ROOT.glob("src/**/*.py") if method.search(path.read_text())] == []


def test_no_handler_swallows_all_exceptions() -> None:
    paths = [path for path in python_files() if "except" in path.read_text()]  # parsing is the slow part
    finding = [finding for path in paths for finding in blind_handlers(path)]
    assert not finding, "\n".join(finding)


def table_ends(path: Path) -> Iterator[int | None]:
    """Yield the last line of each module-level constant that consists only of literals."""
    for node in syntax_of(path).body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            names = {inner.id for inner in ast.walk(node.value) if isinstance(inner, ast.Name)}
            if names <= {"frozenset"}:
                yield node.end_lineno


def blind_handlers(path: Path) -> Iterator[str]:
    """Yield the handlers that catch every exception without raising, even if they have a noqa comment."""
    for node in ast.walk(syntax_of(path)):
        if isinstance(node, ast.ExceptHandler):
            caught = [node.type] if not isinstance(node.type, ast.Tuple) else node.type.elts
            blind = any(
                c is None or (isinstance(c, ast.Name) and c.id in ("Exception", "BaseException")) for c in caught
            )
            if blind and not any(isinstance(inner, ast.Raise) for inner in ast.walk(node)):
                yield f"{relative(path)}:{node.lineno}"
