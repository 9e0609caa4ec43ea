"""Listing of the project's files, for lint tests."""

import ast
import fnmatch
import gc
import os
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CODE_DIRS = ("src", "lab/src", "client/src", "examples/shop", "tests", "lab/tests", "tools", "bench")


def project_files() -> list[Path]:
    """Return the files that git tracks or, without git, all files that .gitignore does not match."""
    if (ROOT / ".git").exists():
        try:
            listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True).stdout
        except OSError, subprocess.CalledProcessError:
            return sorted(_walk())
        return sorted(path for name in listed.decode().split("\0") if name and (path := ROOT / name).is_file())
    return sorted(_walk())


def python_files() -> list[Path]:
    """Return all Python files, including untracked ones and the launcher."""
    found = [path for top in CODE_DIRS for path in (ROOT / top).rglob("*.py")]
    found = [path for path in found if ".venv" not in path.relative_to(ROOT).parts]  # see examples/shop/README.md
    return [*sorted(found), ROOT / "conftest.py", ROOT / "holdfast"]


def package_files() -> list[Path]:
    """Return the Python files of the product and of the lab."""
    return sorted([*ROOT.glob("src/**/*.py"), *ROOT.glob("lab/src/**/*.py")])


def list_test_modules() -> list[Path]:
    return sorted([*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("lab/tests/**/test_*.py")])


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def _walk() -> Iterator[Path]:
    ignored = [line.strip("/") for line in (ROOT / ".gitignore").read_text().split() if not line.startswith("#")]
    for top, dirs, names in os.walk(ROOT):
        kept = [d for d in dirs if d != ".git" and not any(fnmatch.fnmatch(d, pattern) for pattern in ignored)]
        dirs[:] = kept
        for name in names:
            if not any(fnmatch.fnmatch(name, pattern) for pattern in ignored):
                yield Path(top, name)


def syntax_of(path: Path) -> ast.Module:
    """Parse a file.

    Garbage collection is disabled meanwhile: a warning from a finalizer can itself parse source, which makes CPython
    fail with "AST constructor recursion depth mismatch".
    """
    gc.disable()
    try:
        return ast.parse(path.read_text())
    finally:
        gc.enable()


@cache
def list_strings() -> list[tuple[str, str]]:
    """Return the path and the text of each string constant in the product, other than a docstring."""
    sources = ROOT / "src/holdfast"
    strings = []
    for path in sources.rglob("*.py"):
        nodes = list(ast.walk(syntax_of(path)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        values = (node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
        strings += [(str(path.relative_to(sources)), value) for value in values if isinstance(value, str)]
    return strings


def read_commands(page: str, heading: str = "") -> list[str]:
    """Return the shell blocks of a documentation page, or of its section ``heading``."""
    text = (ROOT / "docs" / page).read_text()
    if heading:
        text = text.partition(f"\n## {heading}\n")[2].split("\n## ")[0]
    return re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
