"""The pytest options for continuous integration."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.project_files import ROOT

SKIPS = """
import pytest

@pytest.fixture
def program(): pytest.skip("no program")
def test_fixture(program): pass
@pytest.mark.skipif(True, reason="no program")
def test_mark(): pass
def test_call(): pytest.skip("no program")
def test_inherent(): pytest.skip("not applicable: another version")
@pytest.mark.xfail
def test_expected(): assert False
"""


def run_pytest(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.ci", "--rootdir=.", *arguments]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


def test_skip_fails_unless_it_is_inherent(tmp_path: Path) -> None:
    (tmp_path / "test_skips.py").write_text(SKIPS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('missing_module')")
    result = run_pytest(tmp_path, "--fail-on-skip", "--continue-on-collection-errors")
    assert result.returncode == 1
    assert "1 failed, 1 skipped, 1 xfailed, 3 errors" in result.stdout


def test_parts_cover_every_file_once_and_keep_shuffled_modules_together(tmp_path: Path) -> None:
    (tmp_path / "tests/e2e/shared").mkdir(parents=True)
    for name in (*(f"e2e/shared/test_{letter}" for letter in "abcde"), "test_x", "test_y"):
        (tmp_path / f"tests/{name}.py").write_text("def test(): pass")
    outputs = [run_pytest(tmp_path, "--collect-only", "--shuffle=1", f"--part={k}/2").stdout for k in (1, 2)]
    first, second = ("".join(re.findall(r"test_(\w)\.py", output)) for output in outputs)
    assert "".join(sorted(first)) == "abcdey" != first
    assert second == "x"
