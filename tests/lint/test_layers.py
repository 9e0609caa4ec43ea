"""Imports follow the layer contracts in pyproject.toml."""

from __future__ import annotations

import subprocess
import sys

from tests.support.project_files import ROOT


def test_imports_follow_layer_contracts() -> None:
    # In this process, the linter would disable every existing logger for the tests that follow.
    script = "from importlinter.cli import lint_imports_command as main; main()"
    command = [sys.executable, "-c", script, "--config=pyproject.toml", "--no-cache"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
