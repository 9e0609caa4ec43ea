"""Capture upload to a real SSH server, and to a fake S3 server that verifies signatures and checksums."""

import hashlib
import os
import pwd
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.secret import Secret
from holdfast.features.incident.capture.repository import FILES_DIR, MANIFEST_FILE, read_capture, verify_capture
from holdfast.features.incident.capture.upload import CaptureUploader, create_uploader
from holdfast.features.incident.manifest import CapturedFile, CaptureFileKind, CaptureManifest, CaptureState
from holdfast.features.incident.settings import CaptureSettings
from holdfast.system.storage.s3 import PART_BYTES, S3Bucket, S3Credentials
from holdfast_lab.sandbox.prerequisites import find_server_user
from tests.support.agent.object_storage import KEY, FakeStorage, build_authorization_header, storage
from tests.support.ports import free_port

CONTENTS = {
    "data/global/pg_control": b"control",
    "data/pg_wal/000000010000000000000001": b"log" * 700_000,
    'diagnostics/what is [odd] in *a* "name"?.json': b"{}",
    "empty": b"",
}


def write_capture(base: Path) -> CaptureManifest:
    """Write a small, complete capture under ``base``."""
    directory = base / "epoch-3-n1-abcd"
    files = []
    for path, content in CONTENTS.items():
        (directory / FILES_DIR / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / FILES_DIR / path).write_bytes(content)
        digest = hashlib.sha256(content).hexdigest()
        files.append(CapturedFile(path, CaptureFileKind.CONTROL, path, len(content), len(content), digest, "copied"))
    capture = CaptureManifest(
        "n1",
        "00000001",
        3,
        "abcd",
        CaptureTrigger.REWIND,
        CaptureState.COMPLETE,
        1,
        str(directory),
        2,
        files=tuple(files),
    )
    (directory / MANIFEST_FILE).write_bytes(capture.to_json())
    return capture


def ignore_progress(step: str, share: float | None) -> None:
    pass


def s3_uploader(place: FakeStorage, base: Path, **more: object) -> CaptureUploader:
    key_file = base / "key"
    key_file.write_text(f"{KEY.access_key_id}\n{KEY.secret.get_secret_value()}\n")
    destination = {"directory": base, "upload_url": "s3://evidence/clusters/main/"}
    credentials = {"s3_endpoint": place.endpoint, "s3_key_file": key_file}
    result = create_uploader(CaptureSettings.model_validate({**destination, **credentials, **more}), base, "n1")
    assert result is not None
    return result


# signatures

AMAZON = S3Credentials("AKIAIOSFODNN7EXAMPLE", Secret("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"))
AT = datetime(2013, 5, 24, tzinfo=UTC)


@pytest.mark.parametrize(
    ("method", "path", "headers", "signature"),
    [
        (
            "GET",
            "/test.txt",
            {"range": "bytes=0-9", "x-amz-content-sha256": hashlib.sha256().hexdigest()},
            "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
        ),
        (
            "PUT",
            "/test%24file.text",
            {
                "date": "Fri, 24 May 2013 00:00:00 GMT",
                "x-amz-content-sha256": "44ce7dd67c959e0d3524ffac1771dfbba87d2b6b4b4e99e42034a8b803f8b072",
                "x-amz-storage-class": "REDUCED_REDUNDANCY",
            },
            "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd",
        ),
    ],
)
def test_signatures_match_aws_examples(method: str, path: str, headers: dict[str, str], signature: str) -> None:
    signed = {**headers, "host": "examplebucket.s3.amazonaws.com", "x-amz-date": "20130524T000000Z"}
    assert build_authorization_header(AMAZON, "us-east-1", method, path, signed, AT).endswith(f"Signature={signature}")


# storage


async def test_all_files_are_uploaded_with_manifest_last(tmp_path: Path) -> None:
    capture, shares = write_capture(tmp_path), list[float | None]()
    async with storage() as place:
        uploader = s3_uploader(place, tmp_path)
        assert await uploader.list_pending() == [capture]
        assert await uploader.upload(capture, lambda step, share: shares.append(share)) == len(CONTENTS) + 1
        assert await uploader.list_pending() == []
        assert await uploader.upload(capture, ignore_progress) == 0
    prefix = "/evidence/clusters/main/epoch-3-n1-abcd/"
    assert place.objects == {
        **{f"{prefix}files/{path}": content for path, content in CONTENTS.items()},
        f"{prefix}manifest.json": (Path(capture.directory) / MANIFEST_FILE).read_bytes(),
    }
    assert list(place.objects)[-1] == f"{prefix}manifest.json"
    assert shares[-1] == 1.0
    result = read_capture(Path(capture.directory))
    assert result == replace(capture, sent_to="s3://evidence/clusters/main")
    assert verify_capture(Path(capture.directory)) == (result, [])


async def test_interrupted_upload_resumes(tmp_path: Path) -> None:
    capture = write_capture(tmp_path)
    async with storage() as place:
        place.refuses_after = 2
        with pytest.raises(HostEnvironmentError, match=r"503 .*<Code>SlowDown"):
            await s3_uploader(place, tmp_path).upload(capture, ignore_progress)
        assert len(place.objects) == 2
        assert read_capture(Path(capture.directory)).sent_to is None
        place.refuses_after = None
        place.objects.clear()
        assert await s3_uploader(place, tmp_path).upload(capture, ignore_progress) == len(CONTENTS) - 1
        assert len(place.objects) == len(CONTENTS) - 1, "uploaded files were sent again"


async def test_changed_destination_receives_all_files(tmp_path: Path) -> None:
    capture = write_capture(tmp_path)
    async with storage() as place:
        await s3_uploader(place, tmp_path).upload(capture, ignore_progress)
        other = s3_uploader(place, tmp_path, upload_url="s3://elsewhere")
        assert [c.directory for c in await other.list_pending()] == [capture.directory]
        assert await other.upload(capture, ignore_progress) == len(CONTENTS) + 1
    assert "/elsewhere/epoch-3-n1-abcd/manifest.json" in place.objects


async def test_file_modified_after_capture_is_rejected(tmp_path: Path) -> None:
    capture = write_capture(tmp_path)
    (Path(capture.directory) / FILES_DIR / "data/global/pg_control").write_bytes(b"forged!")
    async with storage() as place:
        with pytest.raises(HostEnvironmentError, match="checksum does not match"):
            await s3_uploader(place, tmp_path).upload(capture, ignore_progress)


async def test_unreachable_s3_endpoint_is_named_in_error(tmp_path: Path) -> None:
    place = FakeStorage(f"http://127.0.0.1:{free_port()}")
    with pytest.raises(HostEnvironmentError, match=r"could not upload .* to http://127.0.0.1:\d+"):
        await s3_uploader(place, tmp_path).upload(write_capture(tmp_path), ignore_progress)


def test_incomplete_upload_settings_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"capture\.s3_endpoint and capture\.s3_key_file"):
        create_uploader(CaptureSettings(upload_url="s3://bucket"), tmp_path, "n1")
    key_file = tmp_path / "key"
    key_file.write_text("one-word-that-is-secret")
    settings = CaptureSettings(upload_url="s3://bucket", s3_endpoint="http://127.0.0.1:1", s3_key_file=key_file)
    with pytest.raises(ConfigurationError, match="must hold two words") as raised:
        create_uploader(settings, tmp_path, "n1")
    assert "secret" not in str(raised.value).replace("its secret", "")
    assert create_uploader(CaptureSettings(), tmp_path, "n1") is None
    with pytest.raises(ValueError, match="upload_url"):
        CaptureSettings(upload_url="ftp://somewhere/else")


# ssh


@pytest.fixture
def ssh(tmp_path: Path) -> Iterator[CaptureSettings]:
    """Run sshd on the loopback interface, and yield settings that upload to it."""
    sshd = shutil.which("sshd", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")
    if sshd is None or shutil.which("sftp") is None:
        pytest.skip("needs the server and the client of OpenSSH")
    user = find_server_user() or pwd.getpwuid(os.geteuid()).pw_name
    owner = pwd.getpwnam(user)
    place, target, port = tmp_path / "sshd", tmp_path / "target", free_port()
    for directory in (place, target):
        directory.mkdir()
    for name in ("host", "client"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", place / name], check=True)
    (place / "known").write_text(f"[127.0.0.1]:{port} {(place / 'host.pub').read_text()}")
    (place / "config").write_text(
        f"Port {port}\nListenAddress 127.0.0.1\nHostKey {place}/host\nAuthorizedKeysFile {place}/client.pub\n"
        "StrictModes no\nUsePAM no\nPidFile none\nPasswordAuthentication no\nSubsystem sftp internal-sftp\n"
    )
    if os.geteuid() == 0:
        for path in (tmp_path, place, target, *place.iterdir()):
            if path.name != "client":
                os.chown(path, owner.pw_uid, owner.pw_gid)
        for parent in tmp_path.parents[:3]:
            parent.chmod(parent.stat().st_mode | 0o011)
    identity: dict[str, Any] = {}
    if os.geteuid() == 0:
        identity = {"user": owner.pw_uid, "group": owner.pw_gid, "extra_groups": []}
    server = subprocess.Popen([sshd, "-D", "-e", "-f", place / "config"], stderr=subprocess.DEVNULL, **identity)
    try:
        until_it_listens(port, server)
        yield CaptureSettings(
            directory=tmp_path / "captures",
            upload_url=f"ssh://{user}@127.0.0.1:{port}{target}/of/n1",
            ssh_key_file=place / "client",
            ssh_options=(f"UserKnownHostsFile={place}/known", "StrictHostKeyChecking=yes", "IdentitiesOnly=yes"),
        )
    finally:
        server.kill()
        server.wait()


def until_it_listens(port: int, server: subprocess.Popen[bytes]) -> None:
    while True:
        assert server.poll() is None, "sshd has ended"
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return


async def test_capture_is_uploaded_over_ssh(ssh: CaptureSettings, tmp_path: Path) -> None:
    assert ssh.directory is not None
    capture = write_capture(ssh.directory)
    uploader = create_uploader(ssh, tmp_path, "n1")
    assert uploader is not None
    assert await uploader.upload(capture, ignore_progress) == len(CONTENTS) + 1
    uploaded = tmp_path / "target/of/n1" / Path(capture.directory).name
    files = [path for path in (uploaded / FILES_DIR).rglob("*") if path.is_file()]
    assert {str(path.relative_to(uploaded / FILES_DIR)): path.read_bytes() for path in files} == CONTENTS
    result, problems = verify_capture(uploaded)
    assert (result.files, problems) == (capture.files, [])
    assert read_capture(Path(capture.directory)).sent_to == ssh.upload_url
    assert await uploader.list_pending() == []


async def test_interrupted_ssh_upload_resumes(ssh: CaptureSettings, tmp_path: Path) -> None:
    assert ssh.directory is not None
    capture = write_capture(ssh.directory)
    uploader = create_uploader(ssh, tmp_path, "n1")
    assert uploader is not None
    name = Path(capture.directory).name
    in_the_way = tmp_path / "target/of/n1" / name / FILES_DIR / "empty"  # where the last file should go
    in_the_way.parent.mkdir(parents=True)
    in_the_way.touch(mode=0o400)
    if os.geteuid() == 0:
        owner = (tmp_path / "target").stat()
        for path in (in_the_way, *in_the_way.parents[:4]):
            os.chown(path, owner.st_uid, owner.st_gid)
    with pytest.raises(HostEnvironmentError, match="could not upload capture"):
        await uploader.upload(capture, ignore_progress)
    assert read_capture(Path(capture.directory)).sent_to is None
    in_the_way.chmod(0o600)
    assert await uploader.upload(capture, ignore_progress) == 2
    assert verify_capture(in_the_way.parents[1])[1] == []


async def test_unreachable_ssh_host_is_named_in_error(ssh: CaptureSettings, tmp_path: Path) -> None:
    assert ssh.directory is not None
    elsewhere = ssh.model_copy(update={"upload_url": f"ssh://backup@127.0.0.1:{free_port()}/captures"})
    uploader = create_uploader(elsewhere, tmp_path, "n1")
    assert uploader is not None
    with pytest.raises(HostEnvironmentError, match=r"ssh://backup@127.0.0.1.*Connection refused"):
        await uploader.upload(write_capture(ssh.directory), ignore_progress)


async def test_large_file_is_uploaded_in_parts_only_if_its_checksum_matches(tmp_path: Path) -> None:
    content, path = os.urandom(PART_BYTES + 1000), tmp_path / "large"
    path.write_bytes(content)
    async with storage() as server:
        bucket = S3Bucket(server.endpoint, "bucket", "us-east-1", KEY, None)
        with pytest.raises(HostEnvironmentError, match="checksum does not match"):
            await bucket.put("large", path, "0" * 64)
        assert server.objects == {}
        await bucket.put("large", path, hashlib.sha256(content).hexdigest())
    assert len(server.parts) == 2
    assert server.objects == {"/bucket/large": content}


def test_missing_obstore_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(ConfigurationError, match=r"pip install 'pg-holdfast\[s3\]'"):
        S3Bucket("http://127.0.0.1:1", "bucket", "us-east-1", KEY, None)
