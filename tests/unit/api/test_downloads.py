"""Downloads of evidence from an agent."""

import os
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from holdfast.api.agent_client import CHUNK_BYTES
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.incident.capture import service as capture
from holdfast.features.incident.capture.operations import download_and_decrypt
from holdfast.features.incident.lost import service as lost
from holdfast.features.incident.manifest import CapturedFile, CaptureFileKind, CaptureManifest, CaptureState
from tests.support.agent.routes import NODE, serve_routes


async def test_only_allowed_regular_files_below_the_root_are_sent(tmp_path: Path) -> None:
    root = tmp_path / "evidence"
    rows, files, secret = root / "epoch-2" / "rows", root / "epoch-2" / "files", tmp_path / "secret"
    rows.mkdir(parents=True)
    files.mkdir()
    for path in (secret, root / "epoch-2" / "postgresql.conf"):
        path.write_text("password")
    (rows / "a%2Eb +c.jsonl").write_bytes(content := os.urandom(3 * CHUNK_BYTES + 1))
    (rows / "link").symlink_to(secret)
    (files / "up").symlink_to(tmp_path)
    os.mkfifo(rows / "pipe")
    refused = {
        "/lost/file": ("epoch-2/postgresql.conf", "epoch-2/rows/link", "epoch-2/rows/pipe", "epoch-2/rows/a\0", ""),
        "/captures/file": (
            str(secret),
            "../secret",
            "epoch-2/files/../../../secret",
            "epoch-2/files/../postgresql.conf",
            "epoch-2/files/up/secret",
            "epoch-2/files/.",
            "epoch-2/files/none",
        ),
    }
    async with serve_routes(tmp_path, *lost.build_routes(tmp_path), *capture.build_routes(root, NODE)) as cluster:
        await cluster.download(NODE, "/lost/file", "epoch-2/rows/a%2Eb +c.jsonl", copy := tmp_path / "copy")
        assert (copy.read_bytes(), copy.stat().st_mode & 0o077) == (content, 0)
        for route, names in refused.items():
            for name in names:
                copy.unlink()
                with pytest.raises(HostEnvironmentError, match=f"on the host of {NODE}"):
                    await cluster.download(NODE, route, name, copy)


async def test_wrong_token_is_not_mistaken_for_an_unresponsive_agent(tmp_path: Path) -> None:
    async with serve_routes(tmp_path, *lost.build_routes(tmp_path)) as cluster:
        cluster.settings.api.token_file.write_text("wrong")
        with pytest.raises(ConfigurationError, match=r"refused the token: api\.token_file"):
            await cluster.agent_client(NODE).fetch_lost_reports()


async def test_capture_is_decrypted_from_a_temporary_copy(tmp_path: Path) -> None:
    key, stored, output = pyrage.x25519.Identity.generate(), tmp_path / "captures" / "epoch-2", tmp_path / "output"
    (identity := tmp_path / "key").write_text(str(key))
    (stored / "files" / "log").mkdir(parents=True)
    size_bytes = (stored / "files" / "log" / "a.age").write_bytes(pyrage.encrypt(b"text", [key.to_public()]))
    file = CapturedFile("log/a", CaptureFileKind.SERVER_LOG, "log/a.age", 4, size_bytes, "", "copied")
    manifest = CaptureManifest(
        NODE, "1", 2, "", CaptureTrigger.START, CaptureState.COMPLETE, 0, str(stored), files=(file,)
    )
    (stored / "manifest.json").write_bytes(manifest.to_json())
    async with serve_routes(tmp_path, *capture.build_routes(stored.parent, NODE)) as cluster:
        forged = replace(manifest, files=(replace(file, stored_name="../../a"),))
        with pytest.raises(HostEnvironmentError, match="outside the capture"):
            await download_and_decrypt(cluster, forged, identity, output / "plain", lambda done, total: None)
        (written,) = await download_and_decrypt(cluster, manifest, identity, output / "plain", lambda done, total: None)
    assert (written, written.read_bytes()) == (output / "plain" / "log" / "a", b"text")
    assert [path.name for path in output.iterdir()] == ["plain"]
