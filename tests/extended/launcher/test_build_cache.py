"""The launcher compiles the proxy once, in the background, and never runs a stale build."""

import os
import sys
import time
from pathlib import Path

import pytest

from tests.support.launcher.fixtures import REPOSITORY, Clone, write_program
from tools.launcher.building import has_compiler

COMMAND = """
import json
from holdfast import hot
print(json.dumps({"compiled": not hot.__file__.endswith(".py"), "value": hot.VALUE}))
"""


@pytest.fixture
def compilable(clone: Clone) -> Clone:
    """Return a clone with one module to compile, whose build script runs the real one with this environment's tools."""
    package = clone.root / "src/holdfast"
    (package / "hot.py").write_text("VALUE = 1\n")
    (package / "hot.pxd").touch()
    (package / "cli/__main__.py").write_text(COMMAND)
    code = "import pathlib, sys, tools.compile as c; c.compile_modules(pathlib.Path(sys.argv[-1]), ['holdfast/hot'])"
    (clone.root / "tools/compile.py").write_text(
        f"import os, sys\nos.chdir({str(REPOSITORY)!r})\n"
        f"os.execve({sys.executable!r}, [{sys.executable!r}, '-c', {code!r}, *sys.argv], "
        f"{{'PATH': {os.environ['PATH']!r}}})"
    )
    write_program(clone.machine.bin / "cc", "")
    clone.run("test")  # the development environment provides Cython
    return clone


def wait_for_builds(clone: Clone, count: int) -> list[Path]:
    """Wait until ``count`` builds have succeeded or failed, and return their directories and logs."""
    while len(done := [p for p in clone.root.glob(".venv-holdfast/builds/*") if p.suffix != ".new"]) < count:
        time.sleep(0.1)
    return done


@pytest.mark.skipif(not has_compiler(), reason="no C compiler")
def test_build_is_cached_and_ignored_after_a_source_changes(compilable: Clone) -> None:
    first = compilable.run("demo")
    assert "in the background" in first.errors
    assert first.invocation == {"compiled": False, "value": 1}
    [build] = wait_for_builds(compilable, 1)
    second = compilable.run("demo")
    assert (second.errors, second.invocation) == ("", {"compiled": True, "value": 1})

    [extension] = build.rglob("*.so")
    (compilable.root / "src/holdfast" / extension.name).write_bytes(extension.read_bytes())
    (compilable.root / "src/holdfast/hot.py").write_text("VALUE = 22\n")
    assert compilable.run("demo").invocation == {"compiled": False, "value": 22}
    wait_for_builds(compilable, 2)
    assert compilable.run("status").invocation == {"compiled": True, "value": 22}


def test_failed_build_is_reported_with_its_log(compilable: Clone) -> None:
    (compilable.root / "tools/compile.py").write_text("raise SystemExit('Python.h is missing')")
    compilable.run("demo")
    [log] = wait_for_builds(compilable, 1)
    outcome = compilable.run("demo")
    assert f"the build failed; see {log}" in outcome.errors
    assert "Python.h is missing" in log.read_text()
    assert outcome.invocation["compiled"] is False


def test_missing_compiler_is_reported(compilable: Clone) -> None:
    (compilable.machine.bin / "cc").unlink()
    outcome = compilable.run("demo")
    assert "no C compiler was found" in outcome.errors
    assert outcome.invocation["compiled"] is False


@pytest.mark.skipif(not has_compiler(), reason="no C compiler")
def test_new_build_replaces_the_oldest_of_a_full_cache(compilable: Clone) -> None:
    cache = compilable.root / ".venv-holdfast/builds"
    for number in range(4):
        (cache / str(number)).mkdir(parents=True)
        os.utime(cache / str(number), (1000 + number, 1000 + number))
    os.utime(compilable.root / "src", (0, 0))
    compilable.run("demo")
    while (cache / "0").exists():
        time.sleep(0.1)
    assert compilable.run("status").invocation == {"compiled": True, "value": 1}
