"""The generated reference pages are current, and the tests that the documentation cites exist."""

import re
import subprocess
import sys
from itertools import pairwise

import pytest

from tests.support.project_files import ROOT, list_test_modules


def test_generated_reference_pages_are_current() -> None:
    done = subprocess.run(
        [sys.executable, "tools/reference.py", "--check"], cwd=ROOT, capture_output=True, text=True, timeout=380
    )
    assert done.returncode == 0, f"run: python tools/reference.py\n{done.stdout}{done.stderr}"


@pytest.mark.parametrize("page", ["internals/rejoin.md", "internals/guarantee-tests.md"])
def test_every_table_row_cites_existing_tests(page: str) -> None:
    lines = (ROOT / "docs" / page).read_text().splitlines()
    rows = [
        line for line, following in pairwise([*lines, ""]) if line.startswith("| ") and "---" not in line + following
    ]
    assert rows
    defined = {
        name
        for path in list_test_modules()
        for name in re.findall(r"^(?:async )?def (test_\w+)", path.read_text(), re.MULTILINE)
    }
    for row in rows:
        cited = set(re.findall(r"`(test_\w+)`", row))
        assert cited, row
        assert cited <= defined, row
