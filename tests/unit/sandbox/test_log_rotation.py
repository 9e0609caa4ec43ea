"""The logs of a local cluster's processes do not grow for ever."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.sandbox.log_rotation import rotate_log


def test_a_long_log_begins_anew_and_keeps_what_was_before(tmp_path: Path) -> None:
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


def test_no_log_is_no_fault(tmp_path: Path) -> None:
    assert not rotate_log(tmp_path / "none.log")


def test_what_there_is_no_room_to_copy_is_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL may be on the same disk."""
    path = tmp_path / "agent.log"
    path.write_text("first\n")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10))
    assert rotate_log(path, max_bytes=1)
    assert [(entry.name, entry.read_text()) for entry in tmp_path.iterdir()] == [("agent.log", "")]
