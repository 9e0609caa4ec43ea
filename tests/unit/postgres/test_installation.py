"""Selection of the PostgreSQL installation and its operating system user."""

import shutil
import tempfile
from pathlib import Path

import pytest

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.postgres import installation as finder
from holdfast.postgres.installation import (
    ENVIRONMENT_VARIABLE,
    PROGRAMS,
    Installation,
    ensure_readable,
    find_installation,
    forget_newer_installations,
    remember_installation,
    require_installation,
)
from holdfast.system.account import resolve_os_user


def make_fake_installation(directory: Path, version: str) -> Path:
    directory.mkdir()
    for program in PROGRAMS:
        path = directory / program
        path.write_text(f"#!/bin/sh\necho 'postgres (PostgreSQL) {version}'\n")
        path.chmod(0o755)
    return directory


def test_bin_dir_unreadable_by_server_user_is_rejected(tmp_path: Path) -> None:
    if resolve_os_user(None) is None:
        pytest.skip("switching users requires root")
    tmp_path.chmod(0o700)
    with pytest.raises(HostEnvironmentError, match=r"cannot read .*make its parent directories searchable"):
        find_installation(make_fake_installation(tmp_path / "a", "16.2"))


def test_setting_overrides_environment_variable(open_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    explicit, named = (
        make_fake_installation(open_path / "a", "16.2 (Distribution 1)"),
        make_fake_installation(open_path / "b", "17beta1"),
    )
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(named))
    assert find_installation(explicit) == Installation(explicit, (16, 2), "setting")
    assert find_installation(None) == Installation(named, (17, 0), "environment")


def test_old_or_incomplete_installation_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old = make_fake_installation(tmp_path / "old", "13.9")
    with pytest.raises(ConfigurationError, match=r"postgres\.bin_dir = .* 13 is too old; set postgres\.bin_dir or"):
        find_installation(old)
    (old / "pg_rewind").unlink()
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(old))
    with pytest.raises(ConfigurationError, match=f"{ENVIRONMENT_VARIABLE} = .*pg_rewind cannot be executed"):
        find_installation(None)


def test_system_installation_is_preferred_to_fetched_one(open_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(ENVIRONMENT_VARIABLE, raising=False)
    monkeypatch.setattr(finder, "SYSTEM_BIN_PATTERNS", ())
    monkeypatch.setattr(finder, "FETCHED_BIN_DIR", open_path / "fetched")
    monkeypatch.setenv("PATH", str(make_fake_installation(open_path / "old", "13.9")))
    with pytest.raises(
        HostEnvironmentError, match=r"found only PostgreSQL 13\.9 .*apt install postgresql.*or set postgres"
    ):
        find_installation(None)
    fetched = make_fake_installation(open_path / "fetched", "15.18")
    assert find_installation(None) == Installation(fetched, (15, 18), "fetched")
    new = make_fake_installation(open_path / "new", "14.1")
    monkeypatch.setenv("PATH", str(new))
    assert find_installation(None) == Installation(new, (14, 1), "system")
    monkeypatch.setenv("PATH", str(open_path))
    (fetched / "initdb").unlink()
    with pytest.raises(HostEnvironmentError, match=r"fetched: initdb cannot be executed there"):
        find_installation(None)


def test_major_version_of_data_directory_is_preferred_to_newest(
    open_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(ENVIRONMENT_VARIABLE, raising=False)
    for version in ("17.9", "17.10", "18.1"):
        make_fake_installation(open_path / version, version)
    monkeypatch.setattr(finder, "SYSTEM_BIN_PATTERNS", (str(open_path.relative_to("/") / "*"),))
    assert find_installation(None).version == (18, 1)
    assert find_installation(None, major=17).version == (17, 10)
    assert find_installation(None, major=16).version == (18, 1)  # the mismatch is reported at startup


def test_node_finds_the_version_of_its_data_although_the_setting_names_the_former_one(open_path: Path) -> None:
    old = make_fake_installation(open_path / "old", "41.1")
    new = make_fake_installation(open_path / "new", "42.1")
    settings = _make_settings(open_path, old)
    with pytest.raises(HostEnvironmentError, match="PostgreSQL 42 is not installed"):
        require_installation(settings, open_path, 42)
    remember_installation(open_path, require_installation(settings, open_path, None, new))
    assert require_installation(settings, open_path, 42).bin_dir == new
    assert require_installation(settings, open_path, 41).bin_dir == old
    forget_newer_installations(open_path, 42)
    assert require_installation(settings, open_path, 42).bin_dir == new
    forget_newer_installations(open_path, 41)
    with pytest.raises(HostEnvironmentError, match="PostgreSQL 42 is not installed"):
        require_installation(settings, open_path, 42)


@pytest.mark.parametrize("writable", ["", "bin", "bin/initdb"])
def test_requested_programs_that_others_can_change_are_not_run(open_path: Path, writable: str) -> None:
    prefix = open_path / "prefix"
    prefix.mkdir()
    bin_dir = make_fake_installation(prefix / "bin", "42.1")
    (bin_dir / "postgres").write_text(f"#!/bin/sh\ntouch {open_path}/ran\n")
    (prefix / writable).chmod(0o1777)
    with pytest.raises(HostEnvironmentError, match=f"another user can change {prefix / writable}"):
        require_installation(_make_settings(open_path, None), open_path, None, bin_dir)
    assert not (open_path / "ran").exists()


def _make_settings(directory: Path, bin_dir: Path | None) -> PostgresSettings:
    return PostgresSettings(
        data_dir=directory / "data",
        bin_dir=bin_dir,
        port=5432,
        socket_dir=directory,
        superuser_password_file=directory / "superuser",
        replication_password_file=directory / "replication",
    )


def test_unreadable_installation_is_copied_once(tmp_path: Path) -> None:
    user = resolve_os_user(None)
    if user is None:
        pytest.skip("switching users requires root")
    hidden = tmp_path / "hidden"
    hidden.mkdir(mode=0o700)
    installation = Installation(make_fake_installation(hidden / "bin", "17.1"), (17, 1), "fetched")
    with pytest.raises(HostEnvironmentError, match=r"cannot read .*postgres\.bin_dir"):
        ensure_readable(user, installation, None)
    copies = Path(tempfile.mkdtemp(prefix="holdfast-copies-"))
    try:
        copies.chmod(0o711)
        first = ensure_readable(user, installation, copies)
        assert first.bin_dir.is_relative_to(copies)
        mtime_ns = first.bin_dir.stat().st_mtime_ns
        assert ensure_readable(user, installation, copies) == first
        assert first.bin_dir.stat().st_mtime_ns == mtime_ns
    finally:
        shutil.rmtree(copies)


def test_unknown_or_root_os_user_is_rejected() -> None:
    if resolve_os_user(None) is None:
        pytest.skip("switching users requires root")
    with pytest.raises(ConfigurationError, match=r"postgres\.os_user = 'nosuchuser'"):
        resolve_os_user("nosuchuser")
    with pytest.raises(ConfigurationError, match="is root"):
        resolve_os_user("root")
