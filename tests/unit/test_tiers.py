"""The selection of test tiers."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.changes import belongs_to_change, list_changed_paths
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


SERVER_MODULES = {
    "tests/integration/proxy/test_proxy.py": "",
    "tests/integration/features/cdc/test_cdc.py": "",
    "tests/e2e/shared/features/cdc/test_nested.py": "",
    "tests/e2e/test_importer.py": "from holdfast.ha import switchover\n",
    "tests/integration/client/test_library.py": "",
    "tests/extended/proxy/test_long.py": "",
    "lab/tests/integration/test_lab.py": "",
}


def commit_all(directory: Path) -> None:
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in (["init"], ["add", "."], [*identity, "commit", "--message=test"]):
        subprocess.run(["git", *arguments], cwd=directory, check=True, capture_output=True)


def write_file(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    for name, imports in SERVER_MODULES.items():
        write_file(tmp_path / name, f"{imports}def {Path(name).stem}(): pass\n")
    write_file(tmp_path / "src/holdfast/proxy/pool/pool.py", "")
    write_file(tmp_path / ".gitignore", "__pycache__\n")
    commit_all(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("README.md", set()),
        ("src/holdfast/proxy/pool/pool.py", {"proxy", "long"}),
        ("src/holdfast/features/cdc/new.py", {"cdc", "nested"}),
        ("src/holdfast/features/slo/new.py", set()),
        ("src/holdfast/ha/new.py", {"importer"}),
        ("client/src/new.py", {"library"}),
        ("lab/src/new.py", {"lab"}),
        ("tests/integration/features/cdc/test_cdc.py", {"cdc"}),
    ],
)
def test_changed_file_selects_the_tests_of_its_package(repository: Path, changed: str, expected: set[str]) -> None:
    write_file(repository / changed, "# changed")
    paths = list_changed_paths(repository, "HEAD")
    selected = {Path(name).stem for name in SERVER_MODULES if belongs_to_change(repository, name, paths)}
    assert selected == {f"test_{name}" for name in expected}


def test_default_tier_adds_the_changes_of_the_working_tree_or_since_a_commit(repository: Path) -> None:
    def collect(*arguments: str) -> set[str]:
        result = run_pytest(repository, "-p", "tests.support.tiers", "--collect-only", *arguments)
        return set(re.findall(r"::test_(\w+)", result.stdout))

    write_file(repository / "src/holdfast/proxy/pool/pool.py", "# changed")
    commit_all(repository)
    write_file(repository / "client/src/new.py", "")
    assert collect() == {"library"}
    assert collect("--since=HEAD~") == {"library", "proxy"}
    assert collect("--only-quick") == set()
    refused = run_pytest(repository, "-p", "tests.support.tiers", "--since=misspelled")
    assert refused.returncode == pytest.ExitCode.USAGE_ERROR
    assert "misspelled" in refused.stderr


def test_quick_tier_lists_only_existing_paths() -> None:
    assert [path for path in (*QUICK_PATHS, *EXCLUDED_PATHS) if not (ROOT / path).exists()] == []


def test_quick_tier_has_integration_tests_of_every_package() -> None:
    modules = [*ROOT.glob("tests/integration/*/**/test_*.py"), *ROOT.glob("lab/tests/integration/*/**/test_*.py")]
    package = re.compile(r"integration/(\w+)/")
    assert set(package.findall(" ".join(QUICK_PATHS))) == set(package.findall(" ".join(map(relative, modules))))
