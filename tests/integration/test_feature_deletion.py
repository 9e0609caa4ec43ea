"""A feature that no other uses can be deleted with its tests and its line in ``FEATURES``."""

from __future__ import annotations

import os
import re
import shutil
import site
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

import pytest

from holdfast.features import FEATURES
from tests.support.project_files import ROOT

pytestmark = pytest.mark.timeout(1200)  # without a cache, the first case checks everything

FEATURES_DIR = Path("src/holdfast/features")
USED_OUTSIDE_TESTS = {
    "deploy",  # tools/ builds the Debian package and the reference of the cluster file from it
    "region",  # the lab adds a second region to a local cluster
}
"""Without one of these, only the product must pass."""
_IMPORT = re.compile(r"^\s*(?:from|import) holdfast\.features(?:\.| import )(\w+)", re.MULTILINE)


def list_unused_features() -> list[str]:
    used = set[str]()
    for name in FEATURES:
        for path in (ROOT / FEATURES_DIR / name).rglob("*.py"):
            used |= set(_IMPORT.findall(path.read_text())) - {name}
    return [name for name in FEATURES if name not in used]


def copy_sources(target: Path) -> None:
    """Copy what mypy checks. The modification times are kept, so that its cache stays valid."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]
    for name in ("pyproject.toml", *settings["files"]):
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy2(ROOT / name, target / name)


@pytest.fixture(scope="module")
def cache_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a cache for all cases. It starts as that of ``./holdfast lint``, or else the first case fills it."""
    path = tmp_path_factory.mktemp("mypy")
    if (ROOT / ".mypy_cache").is_dir():
        shutil.copytree(ROOT / ".mypy_cache", path, dirs_exist_ok=True)
    return path


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return an interpreter with this one's libraries, but without its path to the original, undeleted sources."""
    path = tmp_path_factory.mktemp("environment")
    venv.create(path, symlinks=True)
    (site_packages,) = path.glob("lib/*/site-packages")
    (site_packages / "libraries.pth").write_text("\n".join(site.getsitepackages()))
    return path / "bin/python"


def delete_feature(root: Path, name: str) -> None:
    tests = [path for top in ("tests", "lab/tests") for path in (root / top).glob(f"**/features/{name}")]
    for directory in (root / FEATURES_DIR / name, *tests):
        shutil.rmtree(directory)
    listing = root / FEATURES_DIR / "__init__.py"
    text, count = re.subn(rf'^ +"{name}",\n', "", listing.read_text(), flags=re.MULTILINE)
    assert count == 1
    listing.write_text(text)


def run_mypy(root: Path, python: Path, cache_dir: Path, *paths: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "mypy", f"--cache-dir={cache_dir}", f"--python-executable={python}", *paths]
    environment = {name: value for name, value in os.environ.items() if name not in ("MYPYPATH", "PYTHONPATH")}
    return subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", list_unused_features())
def test_types_are_correct_without_an_unused_feature(name: str, tmp_path: Path, python: Path, cache_dir: Path) -> None:
    copy_sources(tmp_path)
    delete_feature(tmp_path, name)
    done = run_mypy(tmp_path, python, cache_dir, *(["src"] if name in USED_OUTSIDE_TESTS else []))
    assert done.returncode == 0, done.stdout + done.stderr


def test_remaining_import_of_a_deleted_feature_is_found(tmp_path: Path, python: Path, cache_dir: Path) -> None:
    name = list_unused_features()[0]
    copy_sources(tmp_path)
    delete_feature(tmp_path, name)
    (tmp_path / "tests/remaining.py").write_text(f"import holdfast.features.{name}\n")
    done = run_mypy(tmp_path, python, cache_dir, "tests/remaining.py")
    assert f'module named "holdfast.features.{name}"' in done.stdout
