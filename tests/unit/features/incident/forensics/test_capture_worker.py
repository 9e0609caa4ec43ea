"""Captures of a directory tree: selection of files, limits, failures, resumption and transfer."""

import asyncio
import errno
import json
import os
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyrage
import pytest

from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition
from holdfast.features.incident.capture import file_copy, manager, operations, repository, service, upload, worker
from holdfast.features.incident.capture.inventory import CaptureWalRange, collect_sources
from holdfast.features.incident.capture.worker import CaptureJob, CaptureWorker
from holdfast.features.incident.manifest import CaptureManifest, CaptureRequest, CaptureState, VolumeSnapshotResult
from holdfast.features.incident.operations import unpack_capture
from holdfast.features.incident.settings import CaptureSettings
from holdfast.postgres.layout import InstanceLayout
from holdfast.system.storage.encryption import Encryptor
from tests.support.agent.context import fake, returning
from tests.support.agent.routes import serve_routes
from tests.support.postgres.files import SEGMENT_BYTES, build_control, name_segment, read_tree, write_tree
from tests.support.postgres.scripted import ScriptedServer
from tests.support.simulated_time import in_simulated_time

KEY = pyrage.x25519.Identity.generate()
REQUEST = CaptureRequest(2, CaptureTrigger.REWIND, None, None, timeout_s=60)
FILES = {"data/global/pg_control": "c" * 10, "data/PG_VERSION": "v" * 30, "data/pg_xact/0000": "x" * 60}
"""In the order of their priority."""


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CaptureJob:
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    monkeypatch.setattr(file_copy, "lower_io_priority", lambda: None)
    monkeypatch.setattr(worker, "supports_reflink", lambda *paths: False)
    monkeypatch.setattr(worker, "get_free_bytes", lambda path: 1000)
    write_tree(tmp_path, FILES)
    layout = InstanceLayout(tmp_path / "data", tmp_path, None)
    settings = CaptureSettings()
    return CaptureJob("n1", "1", "id", REQUEST, layout, tmp_path / "captures", settings, None, None, b"", {}, None, 0)


def capture(job: CaptureJob, **changes: Any) -> CaptureManifest:
    return CaptureWorker(replace(job, **changes), threading.Event(), lambda *progress: None).run()


def interrupt(job: CaptureJob, count: int, **changes: Any) -> CaptureManifest:
    """Cancel a capture after it has copied ``count`` files."""
    cancelled = threading.Event()
    steps = iter([*[cancelled.clear] * count, cancelled.set])
    with pytest.raises(file_copy.CaptureCancelledError):
        CaptureWorker(replace(job, **changes), cancelled, lambda *progress: next(steps)()).run()
    return repository.read_captures(job.captures_dir)[-1]


def list_missing(manifest: CaptureManifest) -> list[tuple[int, str]]:
    assert manifest.state is (CaptureState.PARTIAL if manifest.missing_items else CaptureState.COMPLETE)
    assert all(item.file_count == 1 for item in manifest.omitted)
    return [(item.size_bytes, item.reason) for item in manifest.missing_items]


def test_capture_reports_its_progress_and_is_not_repeated(job: CaptureJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 7.0)
    fractions: list[float | None] = []
    manifest = CaptureWorker(job, threading.Event(), lambda _, fraction: fractions.append(fraction)).run()
    assert fractions == [0, 0.1, 0.4]
    assert (manifest.started_at_ms, manifest.ended_at_ms, list_missing(manifest)) == (7000, 7000, [])
    assert read_tree(Path(manifest.directory, "files")) == FILES
    assert capture(job, diagnostics=b"{}") == manifest


@pytest.mark.parametrize("count", range(3))
def test_interrupted_capture_is_resumed(job: CaptureJob, count: int) -> None:
    snapshot = VolumeSnapshotResult(True, "", 1)
    directory = Path(interrupt(job, count, snapshot=snapshot).directory)
    write_tree(directory, {"files/data/incomplete": ""})
    with (directory / repository.PROGRESS_FILE).open("a") as file:
        file.write('{"path": "trunc')
    again = interrupt(job, 0)
    assert (again.state, [file.path for file in again.files]) == (CaptureState.INTERRUPTED, list(FILES)[:count])
    manifest = capture(job)
    assert (manifest.attempts, manifest.snapshot, [file.path for file in manifest.files]) == (3, snapshot, list(FILES))
    assert read_tree(directory / "files") == FILES


@pytest.mark.parametrize(
    ("max_bytes", "reserved_bytes", "has_reflinks", "missing"),
    [
        (100, 0, False, []),
        (99, 0, False, [(60, "size_limit")]),
        (999, 910, False, []),
        (999, 911, False, [(60, "no_space")]),
        (999, 2000, True, []),
    ],
)
def test_limits_of_a_resumed_capture_allow_for_its_files(
    job: CaptureJob,
    monkeypatch: pytest.MonkeyPatch,
    max_bytes: int,
    reserved_bytes: int,
    has_reflinks: bool,
    missing: list[Any],
) -> None:
    monkeypatch.setattr(worker, "supports_reflink", lambda *paths: has_reflinks)
    interrupt(job, 1)
    settings = job.settings.model_copy(update={"max_bytes": max_bytes})
    assert list_missing(capture(job, settings=settings, reserved_space_bytes=reserved_bytes)) == missing


@pytest.mark.parametrize(("limit_bytes", "names"), [(12, ["b.log", "a.log"]), (11, ["b.log"])])
def test_resumed_capture_keeps_the_log_limit_and_drops_vanished_files(
    job: CaptureJob, limit_bytes: int, names: list[str]
) -> None:
    write_tree(job.layout.log_dir, {"a.log": "a" * 5, "b.log": "b" * 7})
    os.utime(job.layout.log_dir / "a.log", (1, 1))
    interrupt(job, 4, diagnostics=b"{}")
    (job.layout.data_dir / "PG_VERSION").unlink()
    snapshot, *files = capture(job, settings=CaptureSettings(server_log_bytes=limit_bytes)).files
    assert snapshot.path.startswith("diagnostics/")
    assert [Path(file.path).name for file in files] == ["pg_control", *names, "0000"]


@pytest.mark.parametrize(("is_urgent", "reason"), [(False, "timeout"), (True, "node_needed")])
def test_files_after_the_time_limit_are_omitted(
    job: CaptureJob, monkeypatch: pytest.MonkeyPatch, is_urgent: bool, reason: str
) -> None:
    times_s = [1000]
    monkeypatch.setattr("time.monotonic", lambda: sum(times_s))
    job = replace(job, request=replace(REQUEST, essentials_only=is_urgent))
    manifest = CaptureWorker(job, threading.Event(), lambda *progress: times_s.append(30)).run()
    assert sorted(list_missing(manifest)) == [(30, reason), (60, reason)]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO])
def test_only_a_full_disk_yields_a_partial_capture(job: CaptureJob, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def fail(directory: Path) -> None:
        raise OSError(code, "detail")

    monkeypatch.setattr(file_copy, "make_private_directory", fail)
    if code == errno.EIO:
        with pytest.raises(file_copy.CaptureWriteError):
            capture(job)
    else:
        assert [(item.reason, item.detail) for item in capture(job).missing_items] == [("no_space", "detail")] * 3


def test_unreadable_captures_are_kept_and_expired_ones_removed(job: CaptureJob) -> None:
    write_tree(job.captures_dir, {"epoch-2-n1-id/manifest.json": "", "epoch-2-n1-id-2/manifest.json": "{}"})
    capture(job, identity="other")
    capture(job, request=replace(REQUEST, timeout_s=0))
    names = sorted(path.name for path in job.captures_dir.iterdir())
    assert names == ["epoch-2-n1-id", "epoch-2-n1-id-2", "epoch-2-n1-id-3", "epoch-2-n1-other"]
    capture(job, identity="last", settings=CaptureSettings(retention_count=1))
    assert len(repository.read_captures(job.captures_dir)) == 1


def test_pending_snapshots_are_encrypted_once_and_removed_when_captured(job: CaptureJob, tmp_path: Path) -> None:
    pending = {"n1-20260101T1.json": b"1", "n1-20260101T2.json.age": pyrage.encrypt(b"2", [KEY.to_public()])}
    kept = {"n1-20260101T3.json": "3" * 2000, "n1-a-20260101T1.json": "another node"}
    write_tree(job.captures_dir / "diagnostics", {**pending, **kept})
    write_tree(tmp_path, {"key": str(KEY)})
    manifest = capture(job, encryptor=Encryptor([str(KEY.to_public())]), diagnostics=b"0")
    assert read_tree(job.captures_dir / "diagnostics") == kept
    _, data_dir = unpack_capture(Path(manifest.directory), tmp_path / "key", tmp_path)
    assert sorted(map(str, read_tree(data_dir.parent / "diagnostics").values())) == ["0", "1", "2"]
    assert {f"data/{name}": text for name, text in read_tree(data_dir).items()} == FILES
    assert data_dir.parent.stat().st_mode & 0o777 == 0o700
    assert (data_dir / "PG_VERSION").stat().st_mode & 0o777 == 0o600


def test_twenty_pending_snapshots_are_kept(tmp_path: Path) -> None:
    write_tree(tmp_path / "diagnostics", {f"n1-20260101T{number}.json": "" for number in range(10, 31)})
    assert sorted(os.listdir(repository.prepare_snapshots_dir(tmp_path, "n1")))[0] == "n1-20260101T12.json"


@pytest.mark.parametrize(
    ("end", "divergence", "limit_bytes", "expected"),
    [
        (4 * SEGMENT_BYTES + 1, 3, 8, "3:divergent 4:divergent 2:earlier 1:earlier"),
        (4 * SEGMENT_BYTES, 3, 7, "3:divergent 2:earlier"),
        (3 * SEGMENT_BYTES, None, 99, "2:earlier 1:earlier"),
        (None, None, 4, "5:earlier"),
    ],
)
def test_wal_is_selected_from_the_divergence_to_the_end_and_then_backwards(
    job: CaptureJob, end: int | None, divergence: int | None, limit_bytes: int, expected: str
) -> None:
    write_tree(job.layout.wal_dir, {name_segment(1, number): "four" for number in range(1, 6)})
    divergence_lsn = None if divergence is None else Lsn(divergence * SEGMENT_BYTES)
    wal_range = None if end is None else CaptureWalRange(1, Lsn(end), divergence_lsn, SEGMENT_BYTES)
    files = capture(job, wal_range=wal_range, settings=CaptureSettings(wal_before_divergence_bytes=limit_bytes)).files
    assert [f"{f.path[-1]}:{f.kind.removesuffix('-wal')}" for f in files if "pg_wal" in f.path] == expected.split()


def test_keys_are_secret_and_links_are_followed_only_to_tablespaces(job: CaptureJob, tmp_path: Path) -> None:
    key = "-----BEGIN EC PRIVATE KEY-----"
    texts = {"a.conf": key, "b.crt": key, "c.crt": "", "d.key": "", ".pgpass": "", "notes": "", "pg_wal/2.history": "h"}
    links = {"pg_tblspc/9": tmp_path / "space", "pg_tblspc/1": tmp_path / "gone", "base/link": tmp_path / "space"}
    write_tree(tmp_path, {"space/1": "t"})
    write_tree(job.layout.data_dir, {**texts, **links, "link.conf": tmp_path / "space/1"})
    sources = collect_sources(job.layout, CaptureSettings(include_data_files=True), None)
    others = [source for source in sources if source.candidate.path not in FILES]
    assert [(s.candidate.path[5:], s.candidate.size_bytes, s.candidate.secret, s.redact) for s in others] == [
        (".pgpass", 0, True, False),
        ("a.conf", len(key), False, True),
        ("b.crt", len(key), True, False),
        ("c.crt", 0, False, False),
        ("d.key", 0, True, False),
        ("pg_wal/2.history", 1, False, False),
        ("pg_tblspc/9/1", 1, False, False),
    ]


@pytest.mark.parametrize("is_finished", [True, False])
async def test_download_is_complete_or_removed(job: CaptureJob, tmp_path: Path, is_finished: bool) -> None:
    stored = capture(job) if is_finished else interrupt(job, 2)
    progress: list[tuple[int, int]] = []
    async with serve_routes(tmp_path, *service.build_routes(job.captures_dir, "n1")) as cluster:
        assert await operations.read_captures(cluster) == ([stored], [])
        await operations.download_capture(cluster, stored, tmp_path / "a/copy", lambda *sizes: progress.append(sizes))
        outside = replace(stored, files=(replace(stored.files[0], stored_name="../../x"),))
        with pytest.raises(HostEnvironmentError, match="outside"):
            await operations.download_capture(cluster, outside, tmp_path / "other", lambda *sizes: None)
    copy, problems = repository.verify_capture(tmp_path / "a/copy")
    assert (copy.files, problems, (tmp_path / "other").exists()) == (stored.files, [], False)
    assert (progress[0], progress[-1]) == ((10, stored.size_bytes), (stored.size_bytes, stored.size_bytes))


@pytest.mark.parametrize("name", ["diagnostics", "epoch-1/../.."])
def test_name_outside_the_captures_is_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(ConfigurationError):
        repository.StoredCapture(tmp_path, name)


class Sftp:
    """A batch of ``sftp`` that echoes each command, and fails at the upload with number ``fails_at``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, fails_at: int | None = None) -> None:
        self.commands: list[str] = []
        self._fails_at = fails_at
        self._status = 0
        self._output = asyncio.StreamReader()
        monkeypatch.setattr(asyncio, "create_subprocess_exec", self._start)
        monkeypatch.setattr(os, "killpg", lambda pid, number: None)

    async def _start(self, *arguments: str, **options: object) -> Any:
        self.arguments = arguments
        stdin = fake(write=self._execute, drain=returning(lambda: None), close=self._output.feed_eof)
        return fake(pid=0, stdin=stdin, stdout=self._output, wait=returning(lambda: self._status))

    def _execute(self, batch: bytes) -> None:
        for command in batch.decode().splitlines():
            self._output.feed_data(f"sftp> {command}\n".encode())
            if command.startswith("put") and sum(c.startswith("put") for c in self.commands) == self._fails_at:
                self._output.feed_data(b"one\ntwo\nthree\nfour\n")
                self._status = 1
                return
            self.commands.append(command)


@pytest.mark.parametrize("fails_at", [0, 1, 3])
async def test_failed_upload_resumes_with_the_unconfirmed_file(
    job: CaptureJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails_at: int
) -> None:
    manifest = capture(job)
    interrupt(job, 0, identity="unfinished")
    uploader = upload.create_uploader(CaptureSettings(upload_url="ssh://u@h/a/"), tmp_path, "n1")
    assert uploader is not None
    failing = Sftp(monkeypatch, fails_at)
    with pytest.raises(HostEnvironmentError, match=r"ssh://u@h/a: two; three; four$"):
        await uploader.upload(manifest, lambda *progress: None)
    assert await uploader.list_pending() == [manifest]
    directories = ["/a", *(f"/a/epoch-2-n1-id{name}" for name in ("", "/files", "/files/data", "/files/data/global"))]
    assert failing.commands[:5] == [f'-mkdir "{directory}"' for directory in directories]
    sftp = Sftp(monkeypatch)
    fractions: list[float | None] = []
    names = [*(f"files/{name}" for name in FILES), "manifest.json"][fails_at:]
    assert await uploader.upload(manifest, lambda _, fraction: fractions.append(fraction)) == len(names)
    puts = [f'put "{manifest.directory}/{name}" "/a/epoch-2-n1-id/{name}"' for name in names]
    assert [command for command in sftp.commands if command.startswith("put")] == puts
    assert fractions == [number / len(names) for number, _ in enumerate(names, 1)]
    assert await uploader.list_pending() == []


@pytest.mark.parametrize(
    ("url", "key_file", "beginning", "end"),
    [("ssh://u@h/a", None, "-o A=1", "ServerAliveCountMax=3 u@h"), ("ssh://u@[::1]:22/a", "/k", "-i /k", "22 u@[::1]")],
)
async def test_sftp_gets_the_address_and_options(
    monkeypatch: pytest.MonkeyPatch, url: str, key_file: Path | None, beginning: str, end: str
) -> None:
    sftp = Sftp(monkeypatch)
    destination = upload.SftpDestination(CaptureSettings(upload_url=url, ssh_key_file=key_file, ssh_options=("A=1",)))
    assert [name async for name in destination.upload(Path("/c"), [('a"b', "")])] == ['a"b']
    assert sftp.commands[-2:] == ['put "/c/a\\"b" "/a/c/a\\"b"', "bye"]
    assert (" ".join(sftp.arguments[3:5]), " ".join(sftp.arguments[-2:])) == (beginning, end)
    with pytest.raises(HostEnvironmentError):
        await anext(destination.upload(Path("/c"), [("a\n!command", "")]))


@pytest.mark.parametrize("given", [{"s3_endpoint": "http://h"}, {"s3_key_file": "/k"}])
def test_s3_needs_both_endpoint_and_key(tmp_path: Path, given: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match="s3_endpoint and"):
        upload.create_uploader(CaptureSettings(upload_url="s3://bucket", **given), tmp_path, "n1")


@pytest.fixture
def collector(job: CaptureJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> manager.CaptureCollector:
    instance = ScriptedServer(tmp_path, monkeypatch).instance
    instance.postmaster = None
    monkeypatch.setattr(worker, "get_free_bytes", lambda path: 2**40)
    monkeypatch.setattr(manager, "read_control", returning(lambda *arguments: build_control()))
    monkeypatch.setattr(manager, "take_diagnostic_snapshot", returning(lambda _, reason, **options: {"reason": reason}))
    return manager.CaptureCollector(instance, job.settings)


@pytest.mark.parametrize(("end", "is_urgent", "divergence"), [(100, True, None), (101, False, 100)])
@in_simulated_time
async def test_collector_finds_the_divergence_and_skips_diagnostics_if_urgent(
    collector: manager.CaptureCollector, end: int, is_urgent: bool, divergence: int | None
) -> None:
    history = (2, (TimelineSwitch(1, Lsn(100)),))
    request = replace(REQUEST, end_of_wal=WalPosition(1, Lsn(end)), leader_history=history, essentials_only=is_urgent)
    manifest = await collector.take_capture(request, lambda *progress: None)
    assert manifest is not None
    assert (manifest.divergence_lsn, manifest.files[0].path in FILES) == (divergence, is_urgent)


@pytest.mark.parametrize(
    ("duration_s", "error", "ended_s", "is_cancelled"),
    [(64, PostgresError(""), 64, False), (69, file_copy.CaptureCancelledError(""), 69, True), (999, None, 70, None)],
)
@in_simulated_time
async def test_worker_is_cancelled_and_then_abandoned(
    collector: manager.CaptureCollector,
    monkeypatch: pytest.MonkeyPatch,
    duration_s: int,
    error: Exception,
    ended_s: int,
    is_cancelled: bool | None,
) -> None:
    seen: list[bool] = []

    async def call(purpose: str, run: Any, deadline_ms: None) -> None:
        await asyncio.sleep(duration_s)
        seen.append(run.__self__._cancelled.is_set())
        raise error

    monkeypatch.setattr(collector._instance.disk, "call", call)
    with pytest.raises(HostEnvironmentError, match="within 70 s" if is_cancelled is None else "finish:"):
        await collector.take_capture(REQUEST, lambda *progress: None)
    assert (asyncio.get_running_loop().time(), seen) == (ended_s, [] if is_cancelled is None else [is_cancelled])


@in_simulated_time
async def test_snapshot_is_stored_with_its_time(
    collector: manager.CaptureCollector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("time.time", lambda: 7.25)
    snapshot = await collector.record_diagnostic_snapshot("hung")
    (path,) = repository.list_pending_snapshots(collector.directory, "n1")
    assert (path.name[18:], json.loads(path.read_text())) == (".250Z.json", snapshot)


@pytest.mark.parametrize("before", ["none", "other key", "same key"])
def test_resumed_capture_is_readable_with_the_current_key(job: CaptureJob, tmp_path: Path, before: str) -> None:
    current = Encryptor([str(KEY.to_public())])
    other = Encryptor([str(pyrage.x25519.Identity.generate().to_public())])
    interrupted = interrupt(job, 1, encryptor={"other key": other, "same key": current}.get(before))
    (earlier,) = interrupted.files
    manifest = capture(job, encryptor=current)
    assert (manifest.encrypted_to, earlier in manifest.files) == (current.recipients, before == "same key")
    assert Path(interrupted.directory, "files", earlier.stored_name).exists()
    assert read_tree(Path(manifest.directory, "files")).keys() == {f"{name}.age" for name in FILES}
    write_tree(tmp_path, {"key": str(KEY)})
    _, data_dir = unpack_capture(Path(manifest.directory), tmp_path / "key", tmp_path)
    assert read_tree(data_dir.parent) == FILES


@in_simulated_time
async def test_capture_needs_no_control_file_but_a_writable_directory(
    collector: manager.CaptureCollector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manager, "read_control", returning(lambda *arguments: PostgresError("damaged")))
    request = replace(REQUEST, end_of_wal=WalPosition(1, Lsn(1)))
    collector.directory.touch()
    for attempt in (collector.take_capture(request, lambda *_: None), collector.record_diagnostic_snapshot("")):
        with pytest.raises(HostEnvironmentError, match=r"capture\.directory"):
            await attempt
    collector.directory.unlink()
    assert await collector.take_capture(request, lambda *_: None) is not None


@pytest.mark.parametrize(("limit_bytes", "sizes"), [(65_546, [10, 65_536]), (65_545, [10])])
def test_log_limit_applies_to_the_logs_together_and_keeps_a_tail_of_64_kib(
    job: CaptureJob, monkeypatch: pytest.MonkeyPatch, limit_bytes: int, sizes: list[int]
) -> None:
    monkeypatch.setattr(worker, "get_free_bytes", lambda path: 2**40)
    write_tree(job.layout.log_dir, {"a.log": "a" * 70_000, "b.log": "b" * 10})
    os.utime(job.layout.log_dir / "a.log", (1, 1))
    manifest = capture(job, settings=CaptureSettings(server_log_bytes=limit_bytes))
    assert [file.size_bytes for file in manifest.files if file.path.endswith(".log")] == sizes
    assert list_missing(manifest) == []


def test_newest_matching_capture_is_selected_or_the_choices_are_named(job: CaptureJob) -> None:
    first = capture(job)
    captures = [first, replace(first, epoch=3), replace(first, node="n2")]
    choices = [("n1", 2), ("n1", None), (None, None)]
    assert [operations.select_capture(captures, [], node, epoch) for node, epoch in choices] == captures
    with pytest.raises(ConfigurationError, match=r"--node n2 --epoch 2 \(n3"):
        operations.select_capture(captures, ["n3"], "n2", 3)
