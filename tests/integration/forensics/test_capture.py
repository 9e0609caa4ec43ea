"""Captures of real data directories: whole, killed half-way, out of room, with files that go away, encrypted."""

from __future__ import annotations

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

from holdfast.config.settings import CaptureSettings, PostgresSettings
from holdfast.forensics.capture import file_copy
from holdfast.forensics.capture.inventory import CaptureWalRange
from holdfast.forensics.capture.manager import CaptureCollector
from holdfast.forensics.capture.repository import (
    FILES_DIR,
    MANIFEST_FILE,
    decrypt_capture,
    is_locked,
    list_pending_snapshots,
    read_capture,
    read_captures,
    verify_capture,
)
from holdfast.forensics.capture.symptoms import detect_symptoms
from holdfast.forensics.capture.worker import CaptureJob, CaptureWorker, compute_directory_identity
from holdfast.model.capture import (
    CaptureFileKind,
    CaptureManifest,
    CaptureRequest,
    CaptureState,
    CaptureTrigger,
    OmissionReason,
)
from holdfast.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.model.lsn import Lsn
from holdfast.model.server_view import ServerStatus
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.server import Server
from holdfast.postgres.wal.timelines import format_segment_name
from tests.integration.postgres.test_rejoin import diverged_pair
from tests.support.postgres.lab import PASSWORD, Lab, nothing

pytestmark = pytest.mark.live
SEGMENT_BYTES = 16 * 1024 * 1024


def captures(server: Server, **settings: object) -> CaptureCollector:
    return CaptureCollector(server.instance, CaptureSettings.model_validate(settings))


def file_of_fork(taken: CaptureManifest) -> str:
    """The one file of the old timeline that has log beyond the fork."""
    assert taken.divergence_lsn is not None
    segment_bytes = PostgresSettings.model_fields["wal_segment_mib"].default * 1024 * 1024
    return f"data/pg_wal/{format_segment_name(1, taken.divergence_lsn, segment_bytes)}"


async def order_of(old: Server, new: Server, seconds: float = 60, **more: object) -> CaptureRequest:
    end = await old.find_end_of_wal()
    view = await new.poll()
    assert view.position is not None
    leading = (view.position.timeline, await new.read_timeline_history(view.position.timeline))
    order = CaptureRequest(view.position.timeline, CaptureTrigger.REWIND, end, leading, seconds)
    return replace(order, **more)  # type: ignore[arg-type]


def files_in(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file()]


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


async def test_a_diverged_primary_is_captured_and_verified(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    data_dir = lab.data_dir("a")
    (data_dir / "server.key").write_text("-----BEGIN PRIVATE KEY-----\nno\n-----END PRIVATE KEY-----\n")
    (data_dir / "odd.name").write_text("-----BEGIN RSA PRIVATE KEY-----\nno\n")
    words = "primary_conninfo = 'host=h password=sesame user=u'\nwork_mem = 4MB\n"
    (data_dir / "postgresql.auto.conf").write_text(words)
    taken = await captures(old).take_capture(await order_of(old, new), nothing)
    assert taken is not None
    assert (taken.state, taken.missing_items, taken.attempts) == (CaptureState.COMPLETE, (), 1)
    by_path = {file.path: file for file in taken.files}
    fork = (await new.read_timeline_history(3))[0].switch_lsn
    assert taken.divergence_lsn == fork
    divergent = [file for file in taken.files if file.kind is CaptureFileKind.DIVERGENT_WAL]
    assert [file.path for file in divergent] == [file_of_fork(taken)]
    for path in ("data/global/pg_control", "data/pg_hba.conf", "data/PG_VERSION", divergent[0].path):
        assert by_path[path].sha256 == digest(data_dir / path.removeprefix("data/")), path
    assert any(file.kind is CaptureFileKind.SERVER_LOG for file in taken.files)
    assert any(file.kind is CaptureFileKind.STATE for file in taken.files)
    directory = Path(taken.directory)
    said = (directory / FILES_DIR / "data/postgresql.auto.conf").read_text()
    assert "sesame" not in said
    assert "work_mem = 4MB" in said
    assert "user=u" in said
    left = {one.name: one.reason for one in taken.omitted}
    assert left == {
        "data/server.key": OmissionReason.SECRET, "data/odd.name": OmissionReason.SECRET, "data/base": OmissionReason.NOT_REQUESTED
    }  # fmt: skip
    assert not any(b"PRIVATE KEY" in p.read_bytes() for p in files_in(directory))
    assert verify_capture(directory) == (taken, [])
    assert all((p.stat().st_mode | p.parent.stat().st_mode) & 0o077 == 0 for p in files_in(directory))
    # What was taken stays as it was, whatever becomes of the directory.
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), nothing)
    assert verify_capture(directory) == (taken, [])
    assert (
        await captures(old).take_capture(replace(await order_of_stopped(old), trigger=CaptureTrigger.START), nothing)
        is None
    )


async def order_of_stopped(server: Server) -> CaptureRequest:
    return CaptureRequest(3, CaptureTrigger.REWIND, await server.find_end_of_wal(), None, 60)


async def test_damage_is_found(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    taken = await captures(old).take_capture(await order_of(old, new), nothing)
    assert taken is not None
    directory = Path(taken.directory)
    segment = directory / FILES_DIR / file_of_fork(taken)
    with segment.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff")
    (directory / FILES_DIR / "data/PG_VERSION").unlink()
    (directory / FILES_DIR / "data/added").touch()
    _, problems = verify_capture(directory)
    assert {(p.path, p.message) for p in problems} == {
        (file_of_fork(taken), "checksum mismatch"),
        ("data/PG_VERSION", "file is missing"),
        ("data/added", "not in the manifest"),
    }


async def test_a_crashed_primary_is_captured_before_its_start_and_a_stopped_one_is_not(lab: Lab) -> None:
    server = await lab.primary("a")
    held = captures(server)
    order = CaptureRequest(2, CaptureTrigger.START, None, None, 60)
    assert await held.take_capture(order, nothing) is None  # it runs
    await server.stop("fast", 10_000)
    assert await held.take_capture(order, nothing) is None
    await server.start(standby=False)
    await lab.until(server, lambda view: view.status is ServerStatus.PRIMARY)
    await held.record_diagnostic_snapshot("the test says so")
    (moment,) = list_pending_snapshots(held.directory, "a")
    found = json.loads(moment.read_bytes())
    assert found["reason"] == "the test says so"
    assert any(row["application_name"] == "holdfast_agent" for row in found["server"]["activity"])
    assert isinstance(found["server"]["locks"], list)
    assert {p["pid"] for p in found["processes"]} >= {server.pid, os.getpid()}
    assert found["kernel"]["meminfo"].startswith("MemTotal")
    assert "pg_control_base64" in found["control"]
    await server.kill()
    taken = await held.take_capture(order, nothing)
    assert taken is not None
    assert taken.state is CaptureState.COMPLETE
    moments = {Path(f.path).name for f in taken.files if f.kind is CaptureFileKind.DIAGNOSTICS}
    assert moment.name in moments
    assert len(moments) == 2
    assert list_pending_snapshots(held.directory, "a") == []
    again = await held.take_capture(order, nothing)
    assert again is not None
    assert again.started_at_ms == taken.started_at_ms, "nobody touched the directory: it is captured already"


async def test_a_server_that_hangs_does_not_hold_a_moment_up(lab: Lab) -> None:
    server = await lab.primary("a")
    assert server.pid is not None
    os.kill(server.pid, signal.SIGSTOP)
    try:
        async with asyncio.timeout(30):
            await captures(server).record_diagnostic_snapshot("it hangs")
    finally:
        os.kill(server.pid, signal.SIGCONT)
    (moment,) = list_pending_snapshots(captures(server).directory, "a")
    found = json.loads(moment.read_bytes())
    assert "error" in found["server"]["activity"]
    assert found["processes"]


async def test_a_moment_shows_the_queue_of_locks_and_the_table_that_is_read_whole(lab: Lab) -> None:
    server = await lab.primary("a")
    await lab.execute("a", "create database shop")
    await lab.execute("a", "alter database shop set search_path = evil, pg_catalog")  # its owner may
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
        async with asyncio.timeout(60):  # statistics come late
            while len(found := detect_symptoms(await captures(server).record_diagnostic_snapshot("it"))) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
    finally:
        await holder.rollback()
        scanning.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await scanning.close()
    queue, scan = found
    head = f"2 sessions blocked by session {holder.info.backend_pid} of postgres (till) in postgres, idle in "
    assert queue.message.startswith(f"{head}transaction, in a transaction open for ")
    assert queue.message.endswith("; last statement: update accounts set name = ? where id = ?")
    assert scan.message.startswith("shop.public.orders (150,000 rows) had ")


# -- a directory without a server ----------------------------------------------------------------


@pytest.fixture
def stopped(template: Path, tmp_path: Path) -> CaptureJob:
    """A copy of a data directory with eight more segments, and the task to capture it."""
    data_dir = tmp_path / "data"
    shutil.copytree(template, data_dir)
    for number in range(2, 10):
        name = f"{1:08X}{0:08X}{number:08X}"
        (data_dir / "pg_wal" / name).write_bytes(os.urandom(1024 * 1024) * 4)
    return task_for(data_dir, tmp_path / "captures")


def task_for(data_dir: Path, base: Path, **settings: object) -> CaptureJob:
    log = CaptureWalRange(1, Lsn(10 * SEGMENT_BYTES), Lsn(2 * SEGMENT_BYTES), SEGMENT_BYTES)
    return CaptureJob(
        node="a",
        incarnation="00000001",
        identity=compute_directory_identity(data_dir, "00000001"),
        request=CaptureRequest(2, CaptureTrigger.REWIND, None, None, 300),
        layout=InstanceLayout(data_dir, data_dir.parent / "run", None),
        captures_dir=base,
        settings=CaptureSettings.model_validate(settings),
        encryptor=None,
        wal_range=log,
        diagnostics=b"{}",
        versions={},
        reserved_space_bytes=0,
    )


def work(task: CaptureJob) -> CaptureManifest:
    return CaptureWorker(task, threading.Event(), nothing).run()


KILLED = """
import os, signal, sys, threading
from pathlib import Path
from tests.integration.forensics.test_capture import task_for
from holdfast.forensics.capture.worker import CaptureWorker

class Killing(threading.Event):
    looks = 0
    def is_set(self):
        Killing.looks += 1
        if Killing.looks == int(sys.argv[3]):
            os.kill(os.getpid(), signal.SIGKILL)
        return False

CaptureWorker(task_for(Path(sys.argv[1]), Path(sys.argv[2])), Killing(), lambda step, share: None).run()
"""


@pytest.mark.parametrize("looks", [1, 40, 75])
def test_killed_half_way_it_says_so_and_is_resumed(stopped: CaptureJob, looks: int) -> None:
    data_dir, base = stopped.layout.data_dir, stopped.captures_dir
    root = Path(__file__).resolve().parents[3]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(root / "src"), str(root), *sys.path])}
    command = [sys.executable, "-c", KILLED, str(data_dir), str(base), str(looks)]
    done = subprocess.run(command, env=environment, check=False, timeout=120)
    assert done.returncode == -signal.SIGKILL
    (half,) = read_captures(base)
    assert half.state is CaptureState.INTERRUPTED
    _, problems = verify_capture(Path(half.directory))
    assert problems == []
    before = {f.path: (Path(half.directory) / FILES_DIR / f.stored_name).stat().st_ino for f in half.files}
    whole = work(stopped)
    assert (whole.state, whole.attempts, whole.directory) == (CaptureState.COMPLETE, 2, half.directory)
    assert whole.notes == (f"resumed after {len(before)} files",)
    assert looks == 1 or len(before) > 3
    after = {f.path: (Path(whole.directory) / FILES_DIR / f.stored_name).stat().st_ino for f in whole.files}
    assert before.items() <= after.items(), "what was there was taken again"
    assert len([f for f in whole.files if f.kind is CaptureFileKind.DIVERGENT_WAL]) == 8
    assert verify_capture(Path(whole.directory)) == (whole, [])
    assert [c.directory for c in read_captures(base)] == [whole.directory]


def test_a_directory_that_was_touched_meanwhile_is_another_capture(stopped: CaptureJob) -> None:
    first = work(stopped)
    control = stopped.layout.data_dir / "global" / "pg_control"
    control.write_bytes(control.read_bytes()[:-1] + b"\x01")
    second = work(replace(stopped, identity=compute_directory_identity(stopped.layout.data_dir, "00000001")))
    assert second.directory != first.directory
    assert len(read_captures(stopped.captures_dir)) == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small file system")
def test_a_full_disk_is_told_and_what_is_worth_most_is_there(stopped: CaptureJob, tmp_path: Path) -> None:
    small = tmp_path / "small"
    small.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", str(small)]
    if subprocess.run(mount, check=False, capture_output=True).returncode != 0:
        pytest.skip("no file system can be mounted here")
    try:
        made = work(replace(stopped, captures_dir=small / "captures"))
        assert made.state is CaptureState.PARTIAL
        assert {one.reason for one in made.missing_items} == {OmissionReason.NO_SPACE}
        kinds = {f.kind for f in made.files}
        assert {CaptureFileKind.CONTROL, CaptureFileKind.CONFIGURATION} <= kinds
        assert verify_capture(Path(made.directory)) == (made, [])
        # Planned with room that others have used up meanwhile:
        filler = small / "filler"
        room = os.statvfs(small)
        filler.write_bytes(b"x" * (room.f_bavail * room.f_frsize - 300_000))
        other = replace(stopped, captures_dir=small / "others", identity="other", reserved_space_bytes=-(1 << 40))
        late = work(other)
        assert late.state is CaptureState.PARTIAL
        assert {one.reason for one in late.missing_items} == {OmissionReason.NO_SPACE}
        assert "data/global/pg_control" in {f.path for f in late.files}
        assert verify_capture(Path(late.directory)) == (late, [])
    finally:
        subprocess.run(["umount", str(small)], check=True)


def test_files_that_vanish_or_change_are_named(stopped: CaptureJob, monkeypatch: pytest.MonkeyPatch) -> None:
    wal_dir = stopped.layout.wal_dir
    gone, changed = (wal_dir / f"{1:08X}{0:08X}{number:08X}" for number in (5, 6))
    plain = file_copy._HashingReader.read

    def read(reader: file_copy._HashingReader, size: int = -1) -> bytes:
        """The world moves on while the second segment is read."""
        if reader._source.name.endswith("02"):
            gone.unlink(missing_ok=True)
        chunk = plain(reader, size)
        if reader._source == changed and reader.read_bytes == len(chunk):
            with changed.open("r+b") as file:
                file.write(b"changed")
        return chunk

    monkeypatch.setattr(file_copy._HashingReader, "read", read)
    monkeypatch.setattr(file_copy._HashingWriter, "try_reflink", lambda writer, original: False)
    made = work(stopped)
    assert made.state is CaptureState.PARTIAL
    assert {(Path(one.name), one.reason) for one in made.missing_items} == {
        (Path("data/pg_wal") / gone.name, OmissionReason.VANISHED),
        (Path("data/pg_wal") / changed.name, OmissionReason.CHANGED),
    }
    assert verify_capture(Path(made.directory)) == (made, [])


def test_bounds_of_bytes_and_time_are_kept_and_told(stopped: CaptureJob) -> None:
    short = work(replace(stopped, settings=CaptureSettings(max_bytes=10 * 1024 * 1024)))
    assert short.size_bytes <= 10 * 1024 * 1024
    assert {one.reason for one in short.missing_items} == {OmissionReason.SIZE_LIMIT}
    assert [f.path[-2:] for f in short.files if f.kind is CaptureFileKind.DIVERGENT_WAL] == ["02", "03"]
    hurried = work(replace(stopped, identity="hurried", request=replace(stopped.request, timeout_s=0.0)))
    assert hurried.files == ()
    assert {one.reason for one in hurried.missing_items} == {OmissionReason.TIMEOUT}


def test_with_data_files_everything_is_there(stopped: CaptureJob) -> None:
    made = work(replace(stopped, settings=CaptureSettings(include_data_files=True)))
    assert made.state is CaptureState.COMPLETE
    copies = Path(made.directory) / FILES_DIR / "data"
    wanted = {
        str(p.relative_to(stopped.layout.data_dir)): digest(p)
        for top in ("base", "global")
        for p in (stopped.layout.data_dir / top).rglob("*")
        if p.is_file()
    }
    assert {name: digest(copies / name) for name in wanted} == wanted


def test_it_goes_last_on_the_disk_and_is_not_starved_of_the_processor(stopped: CaptureJob) -> None:
    """At nice 19, beside a few busy processes, 32 MB took 12 s instead of 0.3 s, and a node's return waited for it."""
    seen = set()

    def look(_step: str, _share: float | None) -> None:
        thread = threading.get_native_id()
        seen.add((os.getpriority(os.PRIO_PROCESS, thread), tuple(psutil.Process(thread).ionice())))

    thread = threading.Thread(target=CaptureWorker(stopped, threading.Event(), look).run)
    thread.start()
    thread.join()
    assert seen == {
        (os.getpriority(os.PRIO_PROCESS, os.getpid()), (psutil.IOPRIO_CLASS_BE, file_copy.LOWEST_IO_PRIORITY))
    }


def test_old_captures_go(stopped: CaptureJob) -> None:
    for number in range(4):
        made = work(replace(stopped, identity=f"{number}", settings=CaptureSettings(retention_count=2)))
        assert Path(made.directory, MANIFEST_FILE).exists()
    assert [c.control_file_digest for c in read_captures(stopped.captures_dir)] == ["2", "3"]


def test_somebody_at_work_is_seen(stopped: CaptureJob) -> None:
    seen: list[CaptureState] = []

    def look(step: str, share: float | None) -> None:
        (there,) = read_captures(stopped.captures_dir)
        seen.append(there.state)
        assert is_locked(Path(there.directory))

    CaptureWorker(stopped, threading.Event(), look).run()
    assert set(seen) == {CaptureState.RUNNING}


# -- encryption -----------------------------------------------------------------------------------


async def test_an_encrypted_capture_shows_nothing_and_is_read_with_the_key(lab: Lab, tmp_path: Path) -> None:
    old, new = await diverged_pair(lab)
    key = pyrage.x25519.Identity.generate()
    held = captures(old, recipients=[str(key.to_public())], directory=str(lab.root / "a" / "elsewhere"))
    await held.record_diagnostic_snapshot("before")
    taken = await held.take_capture(await order_of(old, new), nothing)
    assert taken is not None
    assert taken.state is CaptureState.COMPLETE
    assert taken.encrypted_to == (str(key.to_public()),)
    directory = Path(taken.directory)
    assert verify_capture(directory) == (taken, [])
    stored = files_in(directory / FILES_DIR)
    assert stored
    assert all(p.suffix == ".age" and p.read_bytes().startswith(b"age-encryption.org/v1") for p in stored)
    identity = tmp_path / "key.txt"
    identity.write_text(f"# made by age-keygen\n{key}\n")
    decrypt_capture(directory, identity, tmp_path / "plain")
    segment = file_of_fork(taken)
    assert digest(tmp_path / "plain" / segment) == digest(lab.data_dir("a") / "pg_wal" / Path(segment).name)
    assert {f.plain_sha256 for f in taken.files if f.path == segment} == {digest(tmp_path / "plain" / segment)}
    moments = [json.loads(p.read_bytes())["reason"] for p in sorted((tmp_path / "plain" / "diagnostics").iterdir())]
    assert "before" in moments
    assert len(moments) == 2
    wrong = tmp_path / "wrong.txt"
    wrong.write_text(str(pyrage.x25519.Identity.generate()))
    with pytest.raises(HostEnvironmentError, match="Check --identity"):
        decrypt_capture(directory, wrong, tmp_path / "nothing")


def test_wrong_keys_are_told_by_the_setting_and_not_shown(tmp_path: Path) -> None:
    secret = str(pyrage.x25519.Identity.generate())
    with pytest.raises(ValueError, match="is not an age public key"):
        CaptureSettings(recipients=(secret,))
    empty = tmp_path / "empty"
    empty.touch()
    with pytest.raises(ConfigurationError, match="contains no private key"):
        decrypt_capture(tmp_path, empty, tmp_path / "to")


async def test_a_directory_that_takes_nothing_is_named(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    in_the_way = lab.root / "a" / "file"
    in_the_way.touch()
    with pytest.raises(HostEnvironmentError, match=r"could not write to capture\.directory"):
        await captures(old, directory=str(in_the_way / "below")).take_capture(await order_of(old, new), nothing)


async def test_a_directory_inside_of_what_is_captured_is_refused(lab: Lab) -> None:
    with pytest.raises(ConfigurationError, match=r"capture\.directory = .* is inside postgres\.data_dir"):
        captures(lab.server("a"), directory=str(lab.data_dir("a") / "captures"))


def test_the_capture_of_an_unreadable_manifest_is_told(tmp_path: Path) -> None:
    with pytest.raises(HostEnvironmentError, match=r"could not read .*manifest\.json"):
        read_capture(tmp_path)


async def test_capture_in_previous_format_is_not_overwritten(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    request = await order_of(old, new)
    first = await captures(old).take_capture(request, nothing)
    assert first is not None
    manifest = Path(first.directory) / "manifest.json"
    manifest.write_text(json.dumps({**json.loads(manifest.read_text()), "format": 1}))
    before = {path: digest(path) for path in files_in(manifest.parent)}
    second = await captures(old, retention_count=1).take_capture(request, nothing)
    assert second is not None
    assert second.directory != first.directory
    assert {path: digest(path) for path in files_in(manifest.parent)} == before
