"""Stored captures: other manifest formats, verification and unpacking."""

import hashlib
import json
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import BackupError, ConfigurationError, StoredStateError
from holdfast.features.incident.capture.repository import (
    FILES_DIR,
    MANIFEST_FILE,
    prune_captures,
    read_capture,
    verify_capture,
)
from holdfast.features.incident.manifest import CapturedFile, CaptureFileKind, CaptureManifest, CaptureState
from holdfast.features.incident.operations import unpack_capture


def test_capture_in_previous_format_is_rejected_and_not_pruned(tmp_path: Path) -> None:
    for epoch, version in ((1, 1), (2, 2), (3, 2)):
        directory = tmp_path / f"epoch-{epoch}-n1-abcd"
        directory.mkdir()
        manifest = CaptureManifest(
            "n1", "00000001", epoch, "abcd", CaptureTrigger.REWIND, CaptureState.COMPLETE, epoch, str(directory)
        )
        (directory / MANIFEST_FILE).write_text(json.dumps({**json.loads(manifest.to_json()), "format": version}))
    assert prune_captures(tmp_path, "n1", keep=1, retention_bytes=0) == ["epoch-2-n1-abcd"]
    with pytest.raises(StoredStateError, match="has format 1, but this version of Holdfast reads format 2"):
        read_capture(tmp_path / "epoch-1-n1-abcd")


def test_only_an_intact_capture_is_unpacked(tmp_path: Path) -> None:
    def list_problems(manifest: CaptureManifest) -> list[str]:
        (tmp_path / MANIFEST_FILE).write_bytes(manifest.to_json())
        return [f"{problem.path} {problem.message.split()[0]}" for problem in verify_capture(tmp_path)[1]]

    digest = hashlib.sha256(b"abc").hexdigest()
    file = CapturedFile("data/a", CaptureFileKind.DATA, "data/a", 3, 3, digest, "copied")
    intact = CaptureManifest("n1", "1", 2, "", CaptureTrigger.REWIND, CaptureState.COMPLETE, 0, "", files=(file,))
    data_dir = tmp_path / FILES_DIR / "data"
    data_dir.mkdir(parents=True)
    assert list_problems(intact) == ["data/a file"]
    with pytest.raises(BackupError, match="data/a: file is missing"):
        unpack_capture(tmp_path, None, tmp_path)
    for content, problems in ((b"ab", ["data/a size"]), (b"abd", ["data/a checksum"]), (b"abc", [])):
        (data_dir / "a").write_bytes(content)
        assert list_problems(intact) == problems
    assert unpack_capture(tmp_path, None, tmp_path)[1] == data_dir
    assert list_problems(replace(intact, encrypted_to=("age1",))) == []
    with pytest.raises(ConfigurationError, match="--identity"):
        unpack_capture(tmp_path, None, tmp_path)
    assert list_problems(replace(intact, files=())) == ["data/a not"]
    assert list_problems(replace(intact, files=(), state=CaptureState.RUNNING)) == []
