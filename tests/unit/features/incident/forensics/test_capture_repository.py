"""Handling of captures that were written in another manifest format."""

import json
from pathlib import Path

import pytest

from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import StoredStateError
from holdfast.features.incident.capture.repository import MANIFEST_FILE, prune_captures, read_capture
from holdfast.features.incident.manifest import CaptureManifest, CaptureState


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
