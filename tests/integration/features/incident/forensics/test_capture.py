"""Captures of real data directories, including interruption, full disks, changing files and encryption."""

import asyncio
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import psutil
import psycopg
import pyrage
import pytest

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.incident.capture import file_copy
from holdfast.features.incident.capture.inventory import CaptureWalRange
from holdfast.features.incident.capture.manager import CaptureCollector
from holdfast.features.incident.capture.repository import (
    FILES_DIR,
    MANIFEST_FILE,
    decrypt_capture,
    is_locked,
    list_pending_snapshots,
    read_capture,
    read_captures,
    verify_capture,
)
from holdfast.features.incident.capture.symptoms import detect_symptoms
from holdfast.features.incident.capture.worker import CaptureJob, CaptureWorker, compute_directory_identity
from holdfast.features.incident.manifest import (
    CaptureFileKind,
    CaptureManifest,
    CaptureRequest,
    CaptureState,
    OmissionReason,
)
from holdfast.features.incident.settings import CaptureSettings
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.server import Server
from holdfast.postgres.wal.timelines import format_segment_name
from tests.integration.postgres.test_rejoin import diverged_pair
from tests.support.postgres.lab import PASSWORD, Lab, ignore_progress
from tests.support.project_files import ROOT

pytestmark = pytest.mark.live
SEGMENT_BYTES = 16 * 1024 * 1024


def make_collector(server: Server, **settings: object) -> CaptureCollector:
    return CaptureCollector(server.instance, CaptureSettings.model_validate(settings))


def get_divergent_segment(capture: CaptureManifest) -> str:
    """Return the path of the old timeline's only segment with divergent WAL."""
    assert capture.divergence_lsn is not None
    segment_bytes = PostgresSettings.model_fields["wal_segment_mib"].default * 1024 * 1024
    return f"data/pg_wal/{format_segment_name(1, capture.divergence_lsn, segment_bytes)}"


async def make_request(old: Server, new: Server, seconds: float = 60, **more: object) -> CaptureRequest:
    end = await old.find_end_of_wal()
    view = await new.poll()
    assert view.position is not None
    leading = (view.position.timeline, await new.read_timeline_history(view.position.timeline))
    request = CaptureRequest(view.position.timeline, CaptureTrigger.REWIND, end, leading, seconds)
    return replace(request, **more)  # type: ignore[arg-type]


def files_in(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file()]


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


async def test_diverged_primary_is_captured_and_verified(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    data_dir = lab.data_dir("a")
    (data_dir / "server.key").write_text("-----BEGIN PRIVATE KEY-----\nno\n-----END PRIVATE KEY-----\n")
    (data_dir / "odd.name").write_text("-----BEGIN RSA PRIVATE KEY-----\nno\n")
    auto_conf = "primary_conninfo = 'host=h password=sesame user=u'\nwork_mem = 4MB\n"
    (data_dir / "postgresql.auto.conf").write_text(auto_conf)
    capture = await make_collector(old).take_capture(await make_request(old, new), ignore_progress)
    assert capture is not None
    assert (capture.state, capture.missing_items, capture.attempts) == (CaptureState.COMPLETE, (), 1)
    by_path = {file.path: file for file in capture.files}
    divergence_lsn = (await new.read_timeline_history(3))[0].switch_lsn
    assert capture.divergence_lsn == divergence_lsn
    divergent = [file for file in capture.files if file.kind is CaptureFileKind.DIVERGENT_WAL]
    assert [file.path for file in divergent] == [get_divergent_segment(capture)]
    for path in ("data/global/pg_control", "data/pg_hba.conf", "data/PG_VERSION", divergent[0].path):
        assert by_path[path].sha256 == digest(data_dir / path.removeprefix("data/")), path
    assert any(file.kind is CaptureFileKind.SERVER_LOG for file in capture.files)
    assert any(file.kind is CaptureFileKind.STATE for file in capture.files)
    directory = Path(capture.directory)
    captured_conf = (directory / FILES_DIR / "data/postgresql.auto.conf").read_text()
    assert "sesame" not in captured_conf
    assert "work_mem = 4MB" in captured_conf
    assert "user=u" in captured_conf
    omitted = {one.name: one.reason for one in capture.omitted}
    assert omitted == {
        "data/server.key": OmissionReason.SECRET,
        "data/odd.name": OmissionReason.SECRET,
        "data/base": OmissionReason.NOT_REQUESTED,
    }
    assert not any(b"PRIVATE KEY" in p.read_bytes() for p in files_in(directory))
    assert verify_capture(directory) == (capture, [])
    assert all((p.stat().st_mode | p.parent.stat().st_mode) & 0o077 == 0 for p in files_in(directory))
    # A rewind of the data directory must not alter the capture.
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert verify_capture(directory) == (capture, [])
    assert (
        await make_collector(old).take_capture(
            replace(await make_request_without_leader(old), trigger=CaptureTrigger.START), ignore_progress
        )
        is None
    )


async def make_request_without_leader(server: Server) -> CaptureRequest:
    return CaptureRequest(3, CaptureTrigger.REWIND, await server.find_end_of_wal(), None, 60)


async def test_verify_detects_modified_missing_and_added_files(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    capture = await make_collector(old).take_capture(await make_request(old, new), ignore_progress)
    assert capture is not None
    directory = Path(capture.directory)
    segment = directory / FILES_DIR / get_divergent_segment(capture)
    with segment.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff")
    (directory / FILES_DIR / "data/PG_VERSION").unlink()
    (directory / FILES_DIR / "data/added").touch()
    _, problems = verify_capture(directory)
    assert {(p.path, p.message) for p in problems} == {
        (get_divergent_segment(capture), "checksum mismatch"),
        ("data/PG_VERSION", "file is missing"),
        ("data/added", "not in the manifest"),
    }


async def test_capture_before_start_is_taken_only_after_crash(lab: Lab) -> None:
    server = await lab.primary("a")
    collector = make_collector(server)
    request = CaptureRequest(2, CaptureTrigger.START, None, None, 60)
    assert await collector.take_capture(request, ignore_progress) is None  # still running
    await server.stop("fast", 10_000)
    assert await collector.take_capture(request, ignore_progress) is None
    await server.start(standby=False)
    await lab.until(server, lambda view: view.status is ServerStatus.PRIMARY)
    await collector.record_diagnostic_snapshot("requested by test")
    (snapshot,) = list_pending_snapshots(collector.directory, "a")
    diagnostics = json.loads(snapshot.read_bytes())
    assert diagnostics["reason"] == "requested by test"
    assert any(row["application_name"] == "holdfast_agent" for row in diagnostics["server"]["activity"])
    assert isinstance(diagnostics["server"]["locks"], list)
    assert {p["pid"] for p in diagnostics["processes"]} >= {server.pid, os.getpid()}
    assert diagnostics["kernel"]["meminfo"].startswith("MemTotal")
    assert "pg_control_base64" in diagnostics["control"]
    await server.kill()
    capture = await collector.take_capture(request, ignore_progress)
    assert capture is not None
    assert capture.state is CaptureState.COMPLETE
    snapshots = {Path(f.path).name for f in capture.files if f.kind is CaptureFileKind.DIAGNOSTICS}
    assert snapshot.name in snapshots
    assert len(snapshots) == 2
    assert list_pending_snapshots(collector.directory, "a") == []
    again = await collector.take_capture(request, ignore_progress)
    assert again is not None
    assert again.started_at_ms == capture.started_at_ms, "an unchanged directory is not captured again"


async def test_diagnostic_snapshot_completes_when_server_hangs(lab: Lab) -> None:
    server = await lab.primary("a")
    assert server.pid is not None
    os.kill(server.pid, signal.SIGSTOP)
    try:
        async with asyncio.timeout(30):
            await make_collector(server).record_diagnostic_snapshot("it hangs")
    finally:
        os.kill(server.pid, signal.SIGCONT)
    (snapshot,) = list_pending_snapshots(make_collector(server).directory, "a")
    diagnostics = json.loads(snapshot.read_bytes())
    assert "error" in diagnostics["server"]["activity"]
    assert diagnostics["processes"]


async def test_diagnostic_snapshot_does_not_wait_for_a_login(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server may be fenced before the login times out."""
    server = await lab.primary("a")
    instance = server.instance
    monkeypatch.setattr("holdfast.features.incident.capture.diagnostic_snapshot.DIAGNOSTICS_TIMEOUT_MS", 600_000)
    await instance.get_session("slots").fetch("SELECT")
    observer = await lab.connect("a")
    last_view = "select from pg_stat_activity where query ~ 'pending_restart FROM' and pid <> pg_backend_pid()"
    assert server.pid is not None
    os.kill(server.pid, signal.SIGSTOP)
    snapshot = asyncio.create_task(make_collector(server).record_diagnostic_snapshot("it hangs"))
    try:
        async with asyncio.timeout(30):
            while await (await observer.execute(last_view)).fetchone() is None:  # noqa: ASYNC110  # polling
                await asyncio.sleep(0.02)
    finally:
        os.kill(server.pid, signal.SIGCONT)
        result = json.loads(json.dumps(await snapshot))
    assert observer.info.backend_pid in [row["pid"] for row in result["server"]["activity"]]


async def test_diagnostic_snapshot_shows_lock_queue_and_sequential_scan(lab: Lab) -> None:
    server = await lab.primary("a")
    await lab.execute("a", "create database shop")
    await lab.execute("a", "alter database shop set search_path = evil, pg_catalog")  # any database owner can do this
    holder = await lab.connect("a", application_name="till")
    async with await psycopg.AsyncConnection.connect(holder.info.dsn, dbname="shop", password=PASSWORD) as session:
        await session.execute("create schema evil")
        await session.execute("create view evil.pg_stat_user_tables as select 1 / 0 as seq_tup_read")
        await session.execute("create table public.orders as select generate_series(1, 150000) as id")
        await session.commit()
        await session.execute("select count(*) from public.orders where id < 0")
    await holder.execute("create table accounts as select 1 as id, 'secret' as name")
    await holder.set_autocommit(False)
    await holder.execute("update accounts set name = 'secret' where id = 1")
    others = [await lab.connect("a") for _ in range(2)]
    scanning = await psycopg.AsyncConnection.connect(holder.info.dsn, dbname="shop", password=PASSWORD)
    tasks = [asyncio.create_task(other.execute("delete from accounts")) for other in others]
    tasks.append(asyncio.create_task(scanning.execute("select pg_sleep(60) from public.orders limit 1")))
    try:
        await lab.until_rows("a", "select from pg_stat_activity where wait_event_type = 'Lock' offset 1")
        await lab.until_rows("a", "select from pg_stat_activity where wait_event = 'PgSleep'")
        async with asyncio.timeout(60):  # statistics are updated with a delay
            while True:
                found = detect_symptoms(await make_collector(server).record_diagnostic_snapshot("it"))
                # On a slow machine, the sleeping statement becomes a long query meanwhile.
                symptoms = [symptom for symptom in found if symptom.code != "long_query"]
                if len(symptoms) >= 2:
                    break
                await asyncio.sleep(0.1)
    finally:
        await holder.rollback()
        scanning.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await scanning.close()
    queue, scan = symptoms
    assert queue.message.startswith("2 sessions waited up to ")
    assert f" for backend {holder.info.backend_pid}, idle in a transaction that began " in queue.message
    assert queue.message.endswith("(postgres (till) in postgres: update accounts set name = ? where id = ?)")
    assert scan.message.startswith("shop.public.orders (150,000 rows) had ")


# Data directories without a running server


@pytest.fixture
def stopped(template: Path, tmp_path: Path) -> CaptureJob:
    """Return a capture job for a copy of the template with eight additional WAL segments."""
    data_dir = tmp_path / "data"
    shutil.copytree(template, data_dir)
    for number in range(2, 10):
        name = f"{1:08X}{0:08X}{number:08X}"
        (data_dir / "pg_wal" / name).write_bytes(os.urandom(1024 * 1024) * 4)
    return task_for(data_dir, tmp_path / "captures")


def task_for(data_dir: Path, base: Path, **settings: object) -> CaptureJob:
    wal_range = CaptureWalRange(1, Lsn(10 * SEGMENT_BYTES), Lsn(2 * SEGMENT_BYTES), SEGMENT_BYTES)
    return CaptureJob(
        node="a",
        incarnation="00000001",
        identity=compute_directory_identity(data_dir, "00000001"),
        request=CaptureRequest(2, CaptureTrigger.REWIND, None, None, 300),
        layout=InstanceLayout(data_dir, data_dir.parent / "run", None),
        captures_dir=base,
        settings=CaptureSettings.model_validate(settings),
        encryptor=None,
        wal_range=wal_range,
        diagnostics=b"{}",
        versions={},
        reserved_space_bytes=0,
    )


def run_job(job: CaptureJob) -> CaptureManifest:
    return CaptureWorker(job, threading.Event(), ignore_progress).run()


KILLED = """
import os, signal, sys, threading
from pathlib import Path
from tests.integration.features.incident.forensics.test_capture import task_for
from holdfast.features.incident.capture.worker import CaptureWorker

class Killing(threading.Event):
    checks = 0
    def is_set(self):
        Killing.checks += 1
        if Killing.checks == int(sys.argv[3]):
            os.kill(os.getpid(), signal.SIGKILL)
        return False

CaptureWorker(task_for(Path(sys.argv[1]), Path(sys.argv[2])), Killing(), lambda step, fraction: None).run()
"""


@pytest.mark.parametrize("checks", [1, 40, 75])
def test_killed_capture_is_marked_interrupted_and_resumed(stopped: CaptureJob, checks: int) -> None:
    data_dir, base = stopped.layout.data_dir, stopped.captures_dir
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT), *sys.path])}
    command = [sys.executable, "-c", KILLED, str(data_dir), str(base), str(checks)]
    done = subprocess.run(command, env=environment, check=False, timeout=120)
    assert done.returncode == -signal.SIGKILL
    (interrupted,) = read_captures(base)
    assert interrupted.state is CaptureState.INTERRUPTED
    _, problems = verify_capture(Path(interrupted.directory))
    assert problems == []
    before = {
        f.path: (Path(interrupted.directory) / FILES_DIR / f.stored_name).stat().st_ino for f in interrupted.files
    }
    resumed = run_job(stopped)
    assert (resumed.state, resumed.attempts, resumed.directory) == (CaptureState.COMPLETE, 2, interrupted.directory)
    assert resumed.notes == (f"resumed after {len(before)} files",)
    assert checks == 1 or len(before) > 3
    after = {f.path: (Path(resumed.directory) / FILES_DIR / f.stored_name).stat().st_ino for f in resumed.files}
    assert before.items() <= after.items(), "existing files must not be copied again"
    assert len([f for f in resumed.files if f.kind is CaptureFileKind.DIVERGENT_WAL]) == 8
    assert verify_capture(Path(resumed.directory)) == (resumed, [])
    assert [c.directory for c in read_captures(base)] == [resumed.directory]


def test_modified_directory_gets_new_capture(stopped: CaptureJob) -> None:
    first = run_job(stopped)
    control = stopped.layout.data_dir / "global" / "pg_control"
    control.write_bytes(control.read_bytes()[:-1] + b"\x01")
    second = run_job(replace(stopped, identity=compute_directory_identity(stopped.layout.data_dir, "00000001")))
    assert second.directory != first.directory
    assert len(read_captures(stopped.captures_dir)) == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small file system")
def test_full_disk_yields_partial_capture_with_essential_files(stopped: CaptureJob, tmp_path: Path) -> None:
    small = tmp_path / "small"
    small.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", str(small)]
    if subprocess.run(mount, check=False, capture_output=True).returncode != 0:
        pytest.skip("no file system can be mounted here")
    try:
        capture = run_job(replace(stopped, captures_dir=small / "captures"))
        assert capture.state is CaptureState.PARTIAL
        assert {one.reason for one in capture.missing_items} == {OmissionReason.NO_SPACE}
        kinds = {f.kind for f in capture.files}
        assert {CaptureFileKind.CONTROL, CaptureFileKind.CONFIGURATION} <= kinds
        assert verify_capture(Path(capture.directory)) == (capture, [])
        # Simulate free space that is used up after the capture was planned.
        filler = small / "filler"
        fs_stats = os.statvfs(small)
        filler.write_bytes(b"x" * (fs_stats.f_bavail * fs_stats.f_frsize - 300_000))
        other = replace(stopped, captures_dir=small / "others", identity="other", reserved_space_bytes=-(1 << 40))
        late = run_job(other)
        assert late.state is CaptureState.PARTIAL
        assert {one.reason for one in late.missing_items} == {OmissionReason.NO_SPACE}
        assert "data/global/pg_control" in {f.path for f in late.files}
        assert verify_capture(Path(late.directory)) == (late, [])
    finally:
        subprocess.run(["umount", str(small)], check=True)


def test_vanished_and_changed_files_are_reported(stopped: CaptureJob, monkeypatch: pytest.MonkeyPatch) -> None:
    wal_dir = stopped.layout.wal_dir
    gone, changed = (wal_dir / f"{1:08X}{0:08X}{number:08X}" for number in (5, 6))
    plain = file_copy._HashingReader.read

    def read(reader: file_copy._HashingReader, size: int = -1) -> bytes:
        """Remove one segment and modify another during the capture."""
        if reader._source.name.endswith("02"):
            gone.unlink(missing_ok=True)
        chunk = plain(reader, size)
        if reader._source == changed and reader.read_bytes == len(chunk):
            with changed.open("r+b") as file:
                file.write(b"changed")
        return chunk

    monkeypatch.setattr(file_copy._HashingReader, "read", read)
    monkeypatch.setattr(file_copy._HashingWriter, "try_reflink", lambda writer, original: False)
    capture = run_job(stopped)
    assert capture.state is CaptureState.PARTIAL
    assert {(Path(one.name), one.reason) for one in capture.missing_items} == {
        (Path("data/pg_wal") / gone.name, OmissionReason.VANISHED),
        (Path("data/pg_wal") / changed.name, OmissionReason.CHANGED),
    }
    assert verify_capture(Path(capture.directory)) == (capture, [])


def test_size_and_time_limits_are_enforced_and_reported(stopped: CaptureJob) -> None:
    short = run_job(replace(stopped, settings=CaptureSettings(max_bytes=10 * 1024 * 1024)))
    assert short.size_bytes <= 10 * 1024 * 1024
    assert {one.reason for one in short.missing_items} == {OmissionReason.SIZE_LIMIT}
    assert [f.path[-2:] for f in short.files if f.kind is CaptureFileKind.DIVERGENT_WAL] == ["02", "03"]
    hurried = run_job(replace(stopped, identity="hurried", request=replace(stopped.request, timeout_s=0.0)))
    assert hurried.files == ()
    assert {one.reason for one in hurried.missing_items} == {OmissionReason.TIMEOUT}
    request = replace(stopped.request, timeout_s=0.0, essentials_only=True)
    urgent = run_job(replace(stopped, identity="urgent", request=request))
    assert {one.reason for one in urgent.missing_items} == {OmissionReason.NODE_NEEDED}


@pytest.mark.extended
def test_include_data_files_copies_all_relations(stopped: CaptureJob) -> None:
    capture = run_job(replace(stopped, settings=CaptureSettings(include_data_files=True)))
    assert capture.state is CaptureState.COMPLETE
    copies = Path(capture.directory) / FILES_DIR / "data"
    wanted = {
        str(p.relative_to(stopped.layout.data_dir)): digest(p)
        for top in ("base", "global")
        for p in (stopped.layout.data_dir / top).rglob("*")
        if p.is_file()
    }
    assert {name: digest(copies / name) for name in wanted} == wanted


def test_capture_lowers_io_priority_but_not_cpu_priority(stopped: CaptureJob) -> None:
    """At nice 19 on a busy host, copying 32 MB took 12 s instead of 0.3 s and delayed the rejoin."""
    seen = set()

    def on_progress(_step: str, _fraction: float | None) -> None:
        thread = threading.get_native_id()
        seen.add((os.getpriority(os.PRIO_PROCESS, thread), tuple(psutil.Process(thread).ionice())))

    thread = threading.Thread(target=CaptureWorker(stopped, threading.Event(), on_progress).run)
    thread.start()
    thread.join()
    assert seen == {
        (os.getpriority(os.PRIO_PROCESS, os.getpid()), (psutil.IOPRIO_CLASS_BE, file_copy.LOWEST_IO_PRIORITY))
    }


def test_retention_removes_oldest_captures(stopped: CaptureJob) -> None:
    for number in range(4):
        capture = run_job(replace(stopped, identity=f"{number}", settings=CaptureSettings(retention_count=2)))
        assert Path(capture.directory, MANIFEST_FILE).exists()
    assert [c.control_file_digest for c in read_captures(stopped.captures_dir)] == ["2", "3"]


def test_running_capture_is_locked_and_reported_as_running(stopped: CaptureJob) -> None:
    seen: list[CaptureState] = []

    def on_progress(step: str, fraction: float | None) -> None:
        (capture,) = read_captures(stopped.captures_dir)
        seen.append(capture.state)
        assert is_locked(Path(capture.directory))

    CaptureWorker(stopped, threading.Event(), on_progress).run()
    assert set(seen) == {CaptureState.RUNNING}


# Encryption


async def test_encrypted_capture_is_readable_only_with_key(lab: Lab, tmp_path: Path) -> None:
    old, new = await diverged_pair(lab)
    key = pyrage.x25519.Identity.generate()
    collector = make_collector(old, recipients=[str(key.to_public())], directory=str(lab.root / "a" / "elsewhere"))
    await collector.record_diagnostic_snapshot("before")
    capture = await collector.take_capture(await make_request(old, new), ignore_progress)
    assert capture is not None
    assert capture.state is CaptureState.COMPLETE
    assert capture.encrypted_to == (str(key.to_public()),)
    directory = Path(capture.directory)
    assert verify_capture(directory) == (capture, [])
    stored = files_in(directory / FILES_DIR)
    assert stored
    assert all(p.suffix == ".age" and p.read_bytes().startswith(b"age-encryption.org/v1") for p in stored)
    identity = tmp_path / "key.txt"
    identity.write_text(f"# made by age-keygen\n{key}\n")
    decrypt_capture(directory, identity, tmp_path / "plain")
    segment = get_divergent_segment(capture)
    assert digest(tmp_path / "plain" / segment) == digest(lab.data_dir("a") / "pg_wal" / Path(segment).name)
    assert {f.plain_sha256 for f in capture.files if f.path == segment} == {digest(tmp_path / "plain" / segment)}
    snapshots = [json.loads(p.read_bytes())["reason"] for p in sorted((tmp_path / "plain" / "diagnostics").iterdir())]
    assert "before" in snapshots
    assert len(snapshots) == 2
    wrong = tmp_path / "wrong.txt"
    wrong.write_text(str(pyrage.x25519.Identity.generate()))
    with pytest.raises(HostEnvironmentError, match="Check --identity"):
        decrypt_capture(directory, wrong, tmp_path / "nothing")


def test_invalid_recipient_and_identity_are_rejected(tmp_path: Path) -> None:
    secret = str(pyrage.x25519.Identity.generate())
    with pytest.raises(ValueError, match="is not an age public key"):
        CaptureSettings(recipients=(secret,))
    empty = tmp_path / "empty"
    empty.touch()
    with pytest.raises(ConfigurationError, match="contains no private key"):
        decrypt_capture(tmp_path, empty, tmp_path / "to")


async def test_unwritable_capture_directory_error_names_setting(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    regular_file = lab.root / "a" / "file"
    regular_file.touch()
    with pytest.raises(HostEnvironmentError, match=r"could not write to capture\.directory"):
        await make_collector(old, directory=str(regular_file / "below")).take_capture(
            await make_request(old, new), ignore_progress
        )


async def test_capture_directory_inside_data_directory_is_rejected(lab: Lab) -> None:
    with pytest.raises(ConfigurationError, match=r"capture\.directory = .* is inside postgres\.data_dir"):
        make_collector(lab.server("a"), directory=str(lab.data_dir("a") / "captures"))


def test_unreadable_manifest_is_reported(tmp_path: Path) -> None:
    with pytest.raises(HostEnvironmentError, match=r"could not read .*manifest\.json"):
        read_capture(tmp_path)


async def test_capture_in_previous_format_is_not_overwritten(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    request = await make_request(old, new)
    first = await make_collector(old).take_capture(request, ignore_progress)
    assert first is not None
    manifest = Path(first.directory) / "manifest.json"
    manifest.write_text(json.dumps({**json.loads(manifest.read_text()), "format": 1}))
    before = {path: digest(path) for path in files_in(manifest.parent)}
    second = await make_collector(old, retention_count=1).take_capture(request, ignore_progress)
    assert second is not None
    assert second.directory != first.directory
    assert {path: digest(path) for path in files_in(manifest.parent)} == before
