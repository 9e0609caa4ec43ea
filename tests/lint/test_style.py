"""Style rules that can be checked automatically."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.project_files import CODE_DIRS, ROOT, python_files, relative, syntax_of

FUNCTION_LINES_MAX = 60
SOURCES = [top for top in CODE_DIRS if any((ROOT / top).rglob("*.py"))] + ["holdfast"]


def run_tool(*command: str) -> tuple[int, str]:
    done = subprocess.run([sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True, timeout=380)
    return done.returncode, done.stdout + done.stderr


def test_ruff_check_passes() -> None:
    status, output = run_tool("ruff", "check", "--no-cache", "--output-format=concise", *SOURCES)
    assert status == 0, output


def test_files_are_formatted() -> None:
    status, output = run_tool("ruff", "format", "--no-cache", "--check", *SOURCES)
    assert status == 0, output


def test_mypy_passes() -> None:
    cache = ROOT / ".mypy_cache" if os.access(ROOT, os.W_OK) else Path(tempfile.gettempdir(), "holdfast-mypy-cache")
    status, output = run_tool("mypy", "--no-error-summary", f"--cache-dir={cache}", *SOURCES)
    assert status == 0, output


def test_functions_are_short() -> None:
    finding = [finding for path in python_files() for finding in long_functions(path)]
    assert not finding, "\n".join(finding)


def test_no_module_has_generic_name() -> None:
    vague = re.compile(r"\A(utils?|helpers?|common|misc|stuff)\Z")
    assert [
        relative(path) for path in python_files() if any(vague.match(part) for part in path.with_suffix("").parts)
    ] == []


def test_no_regex_group_has_possessive_quantifier() -> None:
    """Before Python 3.11.5, such a group matches too little (CPython issue 106052). Use an atomic group instead."""
    possessive = re.compile(r"(?<!\\)\)[*+?]\+")
    assert [
        relative(path)
        for path in python_files()
        if relative(path).startswith("src/") and possessive.search(path.read_text())
    ] == []


def test_no_handler_swallows_all_exceptions() -> None:
    finding = [finding for path in python_files() for finding in blind_handlers(path)]
    assert not finding, "\n".join(finding)


def long_functions(path: Path) -> Iterator[str]:
    for node in ast.walk(syntax_of(path)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                yield f"{relative(path)}:{node.lineno} {node.name}: {lines} lines"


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
