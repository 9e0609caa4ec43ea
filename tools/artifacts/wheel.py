"""The wheel, with extension modules from the launcher's cache and a platform tag from auditwheel."""

import re
import shutil
import sys
import zipfile
from pathlib import Path

from tools.artifacts.steps import ROOT, BuildError, move_to_output, run, scratch_directory
from tools.compile import MODULES, compiled_name
from tools.launcher.build_cache import find_build_dir
from tools.launcher.building import build
from tools.launcher.environment import print_status

_VERSION = re.compile(r"\d+(\.\d+)*((a|b|rc)\d+)?(\.post\d+)?(\.dev\d+)?(\+[a-z0-9]+(\.[a-z0-9]+)*)?")


def build_wheel(output: Path, version: str | None = None) -> Path:
    """Write the wheel to the directory ``output``, and return its path. Raises `BuildError` and `LauncherError`."""
    if version is not None and not _VERSION.fullmatch(version):
        raise BuildError(f'invalid version "{version}": use a form such as 1.2.0, 1.2.0rc1 or 1.2.0+site1')
    if not Path(find_build_dir(sys.prefix)).is_dir():
        print_status("compiling the proxy, which takes several minutes the first time")
        build(sys.prefix)
    print_status("building the wheel")
    with scratch_directory() as scratch:
        _copy_sources(scratch, version)
        hatchling = (sys.executable, "-m", "hatchling", "build", "--target=wheel", "--directory=plain")
        run(*hatchling, cwd=scratch, HOLDFAST_EXTENSIONS_DIR=find_build_dir(sys.prefix))
        (plain,) = scratch.glob("plain/*.whl")
        require_compiled(plain)
        run(sys.executable, "-m", "auditwheel", "repair", "--wheel-dir=repaired", plain, cwd=scratch)
        (repaired,) = scratch.glob("repaired/*.whl")
        return move_to_output(repaired, output)


def require_compiled(wheel: Path) -> None:
    """Raise `BuildError` unless the wheel has every extension module for this interpreter."""
    with zipfile.ZipFile(wheel) as archive:
        missing = set(map(compiled_name, MODULES)).difference(archive.namelist())
    if missing:
        raise BuildError(f"{wheel.name} is not compiled: it lacks {min(missing)}. Install gcc and Python's headers")


def _copy_sources(target: Path, version: str | None) -> None:
    for name in ("src", "tools", "docs"):
        shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    for name in (".gitignore", "LICENSE", "README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, target)
    if version is not None:
        for path in (target / "pyproject.toml", target / "src/holdfast/__init__.py"):
            path.write_text(re.sub(r'(?m)^(version|__version__) = ".*"', rf'\1 = "{version}"', path.read_text()))
