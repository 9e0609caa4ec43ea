"""Rotation of the logs of a local cluster's processes."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast_lab.sandbox.log_rotation import rotate_log


def test_oversized_log_is_copied_and_truncated(tmp_path: Path) -> None:
    path = tmp_path / "agent.log"
    with path.open("ab", buffering=0) as process:
        process.write(b"first\n")
        assert not rotate_log(path, max_bytes=6)
        process.write(b"second\n")
        assert rotate_log(path, max_bytes=6)
        process.write(b"third\n")
    assert path.read_text() == "third\n"
    assert (tmp_path / "agent.log.1").read_text() == "first\nsecond\n"
    assert os.stat(path).st_mode == os.stat(tmp_path / "agent.log.1").st_mode


def test_missing_log_is_ignored(tmp_path: Path) -> None:
    assert not rotate_log(tmp_path / "none.log")


def test_log_is_truncated_without_copy_if_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL may be on the same disk."""
    path = tmp_path / "agent.log"
    path.write_text("first\n")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10))
    assert rotate_log(path, max_bytes=1)
    assert [(entry.name, entry.read_text()) for entry in tmp_path.iterdir()] == [("agent.log", "")]
