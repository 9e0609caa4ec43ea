"""Which PostgreSQL is used."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

import pytest

from holdfast.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.postgres import installation as finder
from holdfast.postgres.installation import (
    ENVIRONMENT_VARIABLE,
    PROGRAMS,
    Installation,
    ensure_readable,
    find_installation,
)
from holdfast.system.account import resolve_os_user


def fake(directory: Path, version: str) -> Path:
    directory.mkdir()
    for program in PROGRAMS:
        path = directory / program
        path.write_text(f"#!/bin/sh\necho 'postgres (PostgreSQL) {version}'\n")
        path.chmod(0o755)
    return directory


def test_what_was_named_and_cannot_be_run_by_the_servers_user_is_told(tmp_path: Path) -> None:
    if resolve_os_user(None) is None:
        pytest.skip("only root runs PostgreSQL as somebody else")
    tmp_path.chmod(0o700)
    with pytest.raises(HostEnvironmentError, match=r"cannot read .*make its parent directories searchable"):
        find_installation(fake(tmp_path / "a", "16.2"))


def test_the_setting_wins_over_the_environment(open_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    explicit, named = fake(open_path / "a", "16.2 (Distribution 1)"), fake(open_path / "b", "17beta1")
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(named))
    assert find_installation(explicit) == Installation(explicit, (16, 2), "setting")
    assert find_installation(None) == Installation(named, (17, 0), "environment")


def test_an_old_or_incomplete_one_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old = fake(tmp_path / "old", "13.9")
    with pytest.raises(ConfigurationError, match=r"postgres\.bin_dir = .* 13 is too old; set postgres\.bin_dir or"):
        find_installation(old)
    (old / "pg_rewind").unlink()
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(old))
    with pytest.raises(ConfigurationError, match=f"{ENVIRONMENT_VARIABLE} = .*pg_rewind cannot be executed"):
        find_installation(None)


def test_the_fetched_one_comes_after_the_systems(open_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(ENVIRONMENT_VARIABLE, raising=False)
    monkeypatch.setattr(finder, "SYSTEM_BIN_PATTERNS", ())
    monkeypatch.setattr(finder, "FETCHED_BIN_DIR", open_path / "fetched")
    monkeypatch.setenv("PATH", str(fake(open_path / "old", "13.9")))
    with pytest.raises(
        HostEnvironmentError, match=r"found only PostgreSQL 13\.9 .*apt install postgresql.*or set postgres"
    ):
        find_installation(None)
    fetched = fake(open_path / "fetched", "15.18")
    assert find_installation(None) == Installation(fetched, (15, 18), "fetched")
    new = fake(open_path / "new", "14.1")
    monkeypatch.setenv("PATH", str(new))
    assert find_installation(None) == Installation(new, (14, 1), "system")
    monkeypatch.setenv("PATH", str(open_path))
    (fetched / "initdb").unlink()
    with pytest.raises(HostEnvironmentError, match=r"fetched: initdb cannot be executed there"):
        find_installation(None)


def test_a_newer_one_beside_it_does_not_take_a_data_directory_from_its_own(
    open_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(ENVIRONMENT_VARIABLE, raising=False)
    for version in ("17.9", "17.10", "18.1"):
        fake(open_path / version, version)
    monkeypatch.setattr(finder, "SYSTEM_BIN_PATTERNS", (str(open_path.relative_to("/") / "*"),))
    assert find_installation(None).version == (18, 1)
    assert find_installation(None, major=17).version == (17, 10)
    assert find_installation(None, major=16).version == (18, 1)  # a start says what is wrong


def test_a_copy_is_made_for_a_user_who_cannot_read(tmp_path: Path) -> None:
    user = resolve_os_user(None)
    if user is None:
        pytest.skip("only root runs PostgreSQL as somebody else")
    hidden = tmp_path / "hidden"
    hidden.mkdir(mode=0o700)
    installation = Installation(fake(hidden / "bin", "17.1"), (17, 1), "fetched")
    with pytest.raises(HostEnvironmentError, match=r"cannot read .*postgres\.bin_dir"):
        ensure_readable(user, installation, None)
    copies = Path(tempfile.mkdtemp(prefix="holdfast-copies-"))
    try:
        copies.chmod(0o711)
        first = ensure_readable(user, installation, copies)
        assert first.bin_dir.is_relative_to(copies)
        made = first.bin_dir.stat().st_mtime_ns
        assert ensure_readable(user, installation, copies) == first
        assert first.bin_dir.stat().st_mtime_ns == made
    finally:
        shutil.rmtree(copies)


def test_a_user_that_does_not_exist_is_named() -> None:
    if resolve_os_user(None) is None:
        pytest.skip("only root runs PostgreSQL as somebody else")
    with pytest.raises(ConfigurationError, match=r"postgres\.os_user = 'nosuchuser'"):
        resolve_os_user("nosuchuser")
    with pytest.raises(ConfigurationError, match="is root"):
        resolve_os_user("root")
