"""The script behind ``./holdfast lint``, with the real checkers on a project of two modules."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.project_files import ROOT

FAULTLESS_FILES = {
    "pyproject.toml": '[tool.mypy]\nfiles = ["sample"]\n',
    ".importlinter": (
        "[importlinter]\nroot_package = sample\n"
        "[importlinter:contract:layers]\nname = Layers\ntype = layers\nlayers =\n  sample.high\n  sample.low\n"
    ),
    "mkdocs.yml": "site_name: Sample\n",
    "docs/index.md": "# Sample\n",
    "sample/__init__.py": "",
    "sample/high.py": "",
    "sample/low.py": "",
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for directory in ("docs", "sample", "tools"):
        (tmp_path / directory).mkdir()
    for name, text in FAULTLESS_FILES.items():
        (tmp_path / name).write_text(text)
    shutil.copy(ROOT / "tools/lint.py", tmp_path / "tools")
    return tmp_path


def run_lint(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(project / "tools/lint.py"), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_every_check_runs_and_reports_its_fault(project: Path) -> None:
    (project / "sample/low.py").write_text('import sample.high\ncount: int="one"\n')
    (project / "docs/index.md").write_text("[Link](missing.md)\n")
    process = run_lint(project, "--json")
    assert process.returncode == 1
    report = json.loads(process.stdout)
    assert report["passed"] is False
    failures = {check["name"]: check["output"] for check in report["checks"] if not check["passed"]}
    assert "F401" in failures["ruff"]
    assert "sample/low.py" in failures["format"]
    assert "sample.low -> sample.high" in failures["imports"]
    assert "missing.md" in failures["docs"]
    assert "[assignment]" in failures["mypy"]


def test_only_the_named_checks_decide_the_exit_status(project: Path) -> None:
    (project / "sample/low.py").write_text("count=1\n")
    assert run_lint(project, "ruff").returncode == 0
    process = run_lint(project, "format", "ruff")
    assert process.returncode == 1
    assert "sample/low.py" in process.stdout
    assert process.stdout.endswith("failed checks: format\n")


def test_unknown_check_is_refused(project: Path) -> None:
    process = run_lint(project, "mpy")
    assert process.returncode == 2
    assert "unknown check 'mpy'" in process.stderr
