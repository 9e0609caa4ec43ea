"""The manual builds without broken links or pages missing from the navigation, and has a uniform layout."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.support.project_files import ROOT, relative

MAX_COLUMNS = 100

_LISTS = ("index", "glossary")
_UNBREAKABLE = re.compile(r"(?s:```.*?```)|^(?:[|<#]|!\[| {4}holdfast).*|^[ >-]*\S*(?:`[^`\n]*`\S*)?$", re.MULTILINE)
"""Code blocks, usage lines, table rows, HTML, headings, pictures, and lines of one word or code span."""


def test_site_builds_without_warnings(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=380)
    assert result.returncode == 0, result.stdout + result.stderr


def list_user_pages() -> list[Path]:
    pages = sorted(ROOT.glob("docs/**/*.md"))
    return [page for page in pages if not relative(page).startswith(("docs/internals/", "docs/reference/"))]


def test_prose_is_wrapped() -> None:
    long_lines = []
    for page in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")):
        lines = _UNBREAKABLE.sub("", page.read_text()).splitlines()
        long_lines += [f"{relative(page)}: {line}" for line in lines if len(line) > MAX_COLUMNS]
    assert not long_lines, "\n".join(long_lines)


def test_user_pages_end_with_their_limits() -> None:
    """A runbook ends with its final check instead."""
    pages = [page for page in list_user_pages() if page.parent.name != "runbooks" and page.stem not in _LISTS]
    assert [relative(page) for page in pages if re.findall(r"(?m)^## (.*)", page.read_text())[-1:] != ["Limits"]] == []


def test_paths_for_contributors_exist() -> None:
    paths = re.findall(r"`(\w+/[\w/.]*)`", (ROOT / "CONTRIBUTING.md").read_text())
    assert "ha/election.py" in paths
    assert [path for path in paths if not ((ROOT / path).exists() or (ROOT / "src/holdfast" / path).exists())] == []
