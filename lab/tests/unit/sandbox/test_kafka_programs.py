"""The download of Kafka's files, from a repository in a directory."""

import hashlib
from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.sandbox.kafka import programs


@pytest.fixture
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "java").touch(0o755)
    (tmp_path / "kafka.jar").write_bytes(b"classes")
    (tmp_path / "lock").write_text(f"{hashlib.sha256(b'classes').hexdigest()}  kafka.jar\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv(programs.REPOSITORY_VARIABLE, tmp_path.as_uri())
    monkeypatch.setattr(programs, "LOCK_FILE", tmp_path / "lock")
    monkeypatch.setattr(programs, "FETCHED_DIR", tmp_path / "fetched")
    return tmp_path / "kafka.jar"


def test_files_are_downloaded_once(library: Path) -> None:
    programs.provide_programs(print)
    library.unlink()
    assert (programs.provide_programs(print).libraries / library.name).read_bytes() == b"classes"


def test_changed_file_is_refused_and_not_kept(library: Path) -> None:
    library.write_bytes(b"other")
    with pytest.raises(HostEnvironmentError, match="checksum"):
        programs.provide_programs(print)
    assert list(library.with_name("fetched").iterdir()) == []


@pytest.mark.parametrize(("name", "hint"), [("java", "install Java"), ("kafka.jar", programs.REPOSITORY_VARIABLE)])
def test_missing_prerequisite_is_named(library: Path, name: str, hint: str) -> None:
    library.with_name(name).unlink()
    with pytest.raises(HostEnvironmentError, match=hint):
        programs.provide_programs(print)
