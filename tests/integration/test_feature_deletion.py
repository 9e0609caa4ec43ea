"""A feature that no other uses can be deleted with its tests and its line in ``FEATURES``."""

import os
import re
import shutil
import site
import subprocess
import sys
import tomllib
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.features import FEATURES
from tests.support.project_files import ROOT

pytestmark = pytest.mark.timeout(1200)  # without a cache, the first run checks everything

FEATURES_DIR = Path("src/holdfast/features")
CACHE_DIR = ".mypy_cache"
USED_OUTSIDE_TESTS = {
    "deploy",  # tools/ builds the Debian package and the reference of the cluster file from it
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
    target.mkdir(exist_ok=True)
    for name in ("pyproject.toml", *settings["files"]):
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy2(ROOT / name, target / name)


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return an interpreter with this one's libraries, but without its path to the original, undeleted sources."""
    path = tmp_path_factory.mktemp("environment")
    venv.create(path, symlinks=True)
    (site_packages,) = path.glob("lib/*/site-packages")
    (site_packages / "libraries.pth").write_text("\n".join(site.getsitepackages()))
    return path / "bin/python"


@pytest.fixture(scope="module")
def full_cache(tmp_path_factory: pytest.TempPathFactory, python: Path) -> Path:
    """Return mypy's cache of the complete sources. It starts as that of ``./holdfast lint``, if there is one."""
    root = tmp_path_factory.mktemp("complete")
    copy_sources(root)
    if (ROOT / CACHE_DIR).is_dir():
        shutil.copytree(ROOT / CACHE_DIR, root / CACHE_DIR)
    done = run_mypy(root, python)
    assert done.returncode == 0, done.stdout + done.stderr
    return root / CACHE_DIR


@pytest.fixture
def root(tmp_path: Path, full_cache: Path) -> Iterator[Path]:
    """Yield a copy with its own cache, because mypy would remember the errors of an earlier deletion."""
    path = tmp_path / "copy"
    copy_sources(path)
    shutil.copytree(full_cache, path / CACHE_DIR)
    yield path
    shutil.rmtree(path)


def delete_feature(root: Path, name: str) -> None:
    tests = [path for top in ("tests", "lab/tests") for path in (root / top).glob(f"**/features/{name}")]
    for directory in (root / FEATURES_DIR / name, *tests):
        shutil.rmtree(directory)
    listing = root / FEATURES_DIR / "__init__.py"
    text, count = re.subn(rf'^ +"{name}",\n', "", listing.read_text(), flags=re.MULTILINE)
    assert count == 1
    listing.write_text(text)


def run_mypy(root: Path, python: Path, *paths: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "mypy", f"--cache-dir={CACHE_DIR}", f"--python-executable={python}", *paths]
    environment = {name: value for name, value in os.environ.items() if name not in ("MYPYPATH", "PYTHONPATH")}
    return subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", list_unused_features())
def test_types_are_correct_without_an_unused_feature(name: str, root: Path, python: Path) -> None:
    delete_feature(root, name)
    done = run_mypy(root, python, *(["src"] if name in USED_OUTSIDE_TESTS else []))
    assert done.returncode == 0, done.stdout + done.stderr


def test_remaining_import_of_a_deleted_feature_is_found(root: Path, python: Path) -> None:
    name = list_unused_features()[0]
    delete_feature(root, name)
    (root / "tests/remaining.py").write_text(f"import holdfast.features.{name}\n")
    done = run_mypy(root, python, "tests/remaining.py")
    assert f'module named "holdfast.features.{name}"' in done.stdout
