"""The product sleeps only in the modules that define how to wait (docs/internals/waiting.md)."""

import ast
from collections.abc import Iterator

import pytest

from tests.support.project_files import ROOT, relative, syntax_of

ALLOWED = {"src/holdfast/system/schedule.py", "src/holdfast/system/waiting.py"}


def find_sleeps(module: ast.AST) -> Iterator[int]:
    """Yield the lines that refer to a module's ``sleep``, or that poll a condition with `schedule.delay`."""
    for node in ast.walk(module):
        match node:
            case ast.Attribute(attr="sleep") | ast.alias(name="sleep"):
                yield node.lineno
            case ast.While(body=[only]) if ast.unparse(only).startswith("await schedule.delay("):
                yield node.lineno


def test_product_has_no_other_sleeps() -> None:
    paths = [path for path in ROOT.glob("src/**/*.py") if relative(path) not in ALLOWED]
    paths = [path for path in paths if any(word in path.read_text() for word in ("sleep", "schedule.delay"))]
    findings = [f"{relative(path)}:{line}" for path in paths for line in find_sleeps(syntax_of(path))]
    assert not findings, f"use holdfast.system.waiting or holdfast.system.schedule: {findings}"


@pytest.mark.parametrize(
    "source", ["time.sleep(1)", "f(aio.sleep)", "from asyncio import sleep as s", "while x: await schedule.delay(1)"]
)
def test_sleep_is_found(source: str) -> None:
    assert list(find_sleeps(ast.parse(source))) == [1]
