"""Checks and version numbers of ``packaging/build``."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest

from tools.artifacts.deb import convert_version
from tools.artifacts.steps import BuildError
from tools.artifacts.wheel import build_wheel, require_compiled
from tools.compile import MODULES, compiled_name


def test_wheel_that_lacks_an_extension_module_is_refused(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "a.whl", "w") as archive:
        for module in MODULES[1:]:
            archive.writestr(compiled_name(module), "")
    with pytest.raises(BuildError, match=f"is not compiled: it lacks {MODULES[0]}"):
        require_compiled(tmp_path / "a.whl")


def test_invalid_version_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BuildError, match="invalid version"):
        build_wheel(tmp_path, "1.0-1")


@pytest.mark.parametrize(("python", "debian"), [("1.0rc1", "1.0~rc1"), ("1.0.dev2", "1.0~~dev2"), ("1.0+ab", "1.0+ab")])
def test_only_a_prerelease_gets_a_tilde(python: str, debian: str) -> None:
    assert convert_version(python) == debian
