"""The documentation site builds without broken links, broken anchors or pages missing from the navigation."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.project_files import ROOT


def test_site_builds_without_warnings(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=380)
    assert result.returncode == 0, result.stdout + result.stderr
