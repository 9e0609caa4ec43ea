"""The compiled modules pass the same tests as their sources."""

import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tools.compile import (
    COVERAGE_FLAGS,
    MODULES,
    CompileError,
    compile_modules,
    compiled_name,
    compiler_command,
    list_instrumented_modules,
)

ROOT = Path(__file__).resolve().parents[3]
_FAST = "tests/unit/proxy/test_fast_path.py::test_fast_path_matches_general_path"
TESTS = (
    *(
        "tests/unit/core/pgwire",
        "tests/unit/proxy/protocol",
        "tests/unit/proxy/test_streams.py",
        "tests/unit/proxy/test_tls.py",
    ),
    *(f"{_FAST}[session]", f"{_FAST}[transaction-tracked]"),  # a subset of the parameters
)

needs_compiler = pytest.mark.skipif(
    importlib.util.find_spec("Cython") is None
    or shutil.which(compiler_command()[0]) is None
    or not Path(sysconfig.get_path("include"), "Python.h").exists(),
    reason="no Cython, no C compiler or no Python.h here",
)


def _run(sources: Path, *arguments: str) -> None:
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join([str(sources), *sys.path])}
    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, env=environ)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(1500)  # compiles, then repeats the longest tests
@needs_compiler
def test_compiled_modules_pass_unit_tests(tmp_path: Path) -> None:
    sources = tmp_path / "src"
    shutil.copytree(ROOT / "src", sources, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    compile_modules(sources)
    names = ", ".join(module.replace("/", ".") for module in MODULES)
    _run(
        sources,
        "-c",
        f"import sys, {names}; assert not any(sys.modules[n].__file__.endswith('.py') for n in '{names}'.split(', '))",
    )
    paths = f"pythonpath={sources} {ROOT}"
    _run(sources, "-m", "pytest", "-q", "-n0", "-p", "no:cacheprovider", "-o", paths, *TESTS)


@needs_compiler
def test_coverage_instrumented_module_runs_without_fuzzer(tmp_path: Path) -> None:
    sources = tmp_path / "src"
    shutil.copytree(ROOT / "src", sources, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    try:
        compile_modules(sources, ["holdfast/core/pgwire/frames"], COVERAGE_FLAGS)
    except CompileError as reason:
        if "needs GCC 12" in str(reason):
            pytest.skip("no GCC 12 here")
        raise
    code = "from holdfast.core.pgwire import frames as f; assert f.__file__.endswith('.so'), f.__file__"
    _run(sources, "-c", f"{code}; assert f.FrameDecoder().feed(bytes((90, 0, 0, 0, 5, 73)))[1]")


def test_missing_cython_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with pytest.raises(CompileError, match="requires Cython"):
        compile_modules(tmp_path)


def test_in_tree_compiled_modules_are_up_to_date() -> None:
    old = []
    for module in list_instrumented_modules(ROOT / "src"):
        made = ROOT / "src" / compiled_name(module)
        sources = [ROOT / "src" / f"{module}.py", ROOT / "src" / f"{module}.pxd"]
        if made.exists() and any(s.exists() and s.stat().st_mtime > made.stat().st_mtime for s in sources):
            old.append(made.name)
    assert not old, "run tools/compile.py again, or with --remove"
