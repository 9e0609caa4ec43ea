"""The selection of test tiers."""

import re
from pathlib import Path

import pytest

from tests.support.project_files import ROOT, relative
from tests.support.tiers import EXCLUDED_PATHS, QUICK_PATHS
from tests.unit.test_ci_options import run_pytest

MODULES = {
    "unit/test_a.py": "import pytest\ndef test_unit(): pass\n@pytest.mark.extended\ndef test_marked(): pass",
    "e2e/test_lifecycle.py": "def test_listed(): pass",
    "integration/test_b.py": "def test_unlisted(): pass",
    "sim/test_mutants.py": "def test_excluded(): pass",
    "extended/test_c.py": "def test_extended(): pass",
}


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", {"unit", "listed"}),
        ("--full", {"unit", "listed", "unlisted", "excluded"}),
        ("--full --skip-quick", {"unlisted", "excluded"}),
        ("--all --skip-quick", {"unlisted", "excluded", "marked", "extended"}),
        ("tests/integration tests/extended", {"unlisted", "extended"}),
    ],
)
def test_options_select_their_tiers(tmp_path: Path, arguments: str, expected: set[str]) -> None:
    for name, source in MODULES.items():
        path = tmp_path / "tests" / name
        path.parent.mkdir(parents=True)
        path.write_text(source)
    result = run_pytest(tmp_path, "-p", "tests.support.tiers", "--collect-only", *arguments.split())
    assert set(re.findall(r"::test_(\w+)", result.stdout)) == expected, result.stdout + result.stderr


def test_quick_tier_lists_only_existing_paths() -> None:
    assert [path for path in (*QUICK_PATHS, *EXCLUDED_PATHS) if not (ROOT / path).exists()] == []


def test_quick_tier_has_integration_tests_of_every_package() -> None:
    modules = [*ROOT.glob("tests/integration/*/**/test_*.py"), *ROOT.glob("lab/tests/integration/*/**/test_*.py")]
    package = re.compile(r"integration/(\w+)/")
    assert set(package.findall(" ".join(QUICK_PATHS))) == set(package.findall(" ".join(map(relative, modules))))
