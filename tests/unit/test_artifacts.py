"""Checks and version numbers of ``packaging/build``."""

import zipfile
from pathlib import Path

import pytest

from tools.artifacts.deb import convert_version
from tools.artifacts.dpkg import publish
from tools.artifacts.programs import is_secure_etcd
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


def test_package_replaces_only_its_other_versions(tmp_path: Path) -> None:
    names = ["holdfast_2_amd64.deb", "holdfast-etcd_3_amd64.deb", "holdfast_1_amd64.deb"]
    for name in names:
        (tmp_path / name).touch()
        publish(tmp_path / name, tmp_path / "dist")
    assert sorted(path.name for path in tmp_path.glob("dist/*")) == names[1:]


def test_only_an_etcd_that_enforces_roles_is_secure() -> None:
    releases = ["3.3.99-1", "3.4.23-4+b4", "3.5.16-4", "3.5.30-2", "3.6.10-1", "3.6.11-1", "unknown"]
    assert list(filter(is_secure_etcd, releases)) == ["3.5.30-2", "3.6.11-1"]
