"""Reading the end of WAL from the shutdown checkpoint, which must yield either the exact LSN or no result."""

import struct
from pathlib import Path

import psutil
import pytest

from holdfast.core.model.lsn import WalPosition
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.wal.control_file import read_control
from holdfast.postgres.wal.shutdown_checkpoint import CleanShutdown, read_clean_shutdown
from holdfast.postgres.wal.timelines import format_segment_name
from tests.support.postgres.lab import DEADLINE_S, Lab

pytestmark = pytest.mark.live

PAGE_BYTES = 8192
SHUT_DOWN_STATE = 1
STATE_OFFSET = 16

FILL_PAGE = """
DO $$ BEGIN
  LOOP
    PERFORM pg_logical_emit_message(false, 't', 'x');
    EXIT WHEN mod(pg_current_wal_insert_lsn() - '0/0', 8192) > 8192 - 100;
  END LOOP;
END $$
"""
"""SQL that leaves too little space on the current WAL page for a shutdown checkpoint."""


async def stop_cleanly(lab: Lab) -> CleanShutdown:
    """Stop a primary so that its shutdown checkpoint lies within one page, with free space after it."""
    primary = await lab.primary("a")
    await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 1000)")
    await lab.execute("a", "CHECKPOINT")
    await primary.stop("fast", 30_000)
    shutdown = read_clean_shutdown(lab.data_dir("a"))
    assert shutdown is not None
    return shutdown


def segment_of(lab: Lab, shutdown: CleanShutdown) -> Path:
    return (
        lab.data_dir("a")
        / "pg_wal"
        / format_segment_name(shutdown.timeline, shutdown.checkpoint, shutdown.segment_bytes)
    )


def write_at(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


async def test_shutdown_lsn_matches_standby_and_pg_waldump(lab: Lab) -> None:
    primary = await lab.primary("a")
    standby, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 1000)")
    await primary.stop("fast", 30_000)
    shutdown = read_clean_shutdown(lab.data_dir("a"))
    assert shutdown is not None
    end = WalPosition(1, shutdown.end)
    assert await primary.find_end_of_wal() == end
    view = await lab.until(standby, lambda v: v.position is not None and v.position >= end)
    assert view.position == end
    # A newer history file forces the fallback to pg_waldump.
    (lab.data_dir("a") / "pg_wal" / "00000002.history").write_text("1\t0/1000000\ttest history\n")
    assert await primary.find_end_of_wal() == end


async def test_checkpoint_crossing_page_falls_back_to_pg_waldump(lab: Lab) -> None:
    primary = await lab.primary("a")
    for _ in range(10):  # background WAL records may shift the checkpoint
        await lab.execute("a", FILL_PAGE)
        await primary.stop("fast", 30_000)
        shutdown, end = read_clean_shutdown(lab.data_dir("a")), await primary.find_end_of_wal()
        begins = (await read_control(lab.installation, lab.data_dir("a"), None)).redo
        if begins // PAGE_BYTES < (end.lsn - 1) // PAGE_BYTES:
            assert shutdown is None
            break
        assert shutdown is None or end == WalPosition(1, shutdown.end)
        await primary.start(standby=False)
        await lab.until(primary, lambda v: v.status is ServerStatus.PRIMARY)
    else:
        pytest.fail("no checkpoint crossed a page")
    restarted = lab.server("a")
    await restarted.start(standby=True)
    assert (await lab.until(restarted, lambda v: v.status is ServerStatus.STANDBY)).position == end


async def test_corrupt_checkpoint_record_is_rejected(lab: Lab) -> None:
    shutdown = await stop_cleanly(lab)
    segment, offset = segment_of(lab, shutdown), shutdown.checkpoint % shutdown.segment_bytes
    original = segment.read_bytes()[offset : offset + 64]
    for at in (0, 4, 8, 16, 17, 20, 26, 34, 60):
        write_at(segment, offset + at, bytes([original[at] ^ 0x10]))
        assert read_clean_shutdown(lab.data_dir("a")) is None, at
        write_at(segment, offset + at, original[at : at + 1])
    assert read_clean_shutdown(lab.data_dir("a")) == shutdown


async def test_checkpoint_followed_by_record_is_rejected(lab: Lab) -> None:
    """This happens if a starting server is killed before it updates the control file."""
    shutdown = await stop_cleanly(lab)
    segment, offset = segment_of(lab, shutdown), shutdown.end % shutdown.segment_bytes
    write_at(segment, offset, struct.pack("=IIQ", 50, 0, shutdown.checkpoint))
    assert read_clean_shutdown(lab.data_dir("a")) is None
    write_at(segment, offset, struct.pack("=IIQ", 50, 0, shutdown.checkpoint - 8))  # stale data in a recycled segment
    assert read_clean_shutdown(lab.data_dir("a")) == shutdown


async def test_missing_or_truncated_files_yield_no_result(lab: Lab) -> None:
    shutdown = await stop_cleanly(lab)
    segment, control = segment_of(lab, shutdown), lab.data_dir("a") / "global" / "pg_control"
    content, control_data = segment.read_bytes(), control.read_bytes()
    for size in (0, shutdown.segment_bytes - 1, shutdown.checkpoint % shutdown.segment_bytes + 10):
        segment.write_bytes(content[:size])
        assert read_clean_shutdown(lab.data_dir("a")) is None
    segment.unlink()
    assert read_clean_shutdown(lab.data_dir("a")) is None
    segment.write_bytes(content)
    control.write_bytes(control_data[:40])
    assert read_clean_shutdown(lab.data_dir("a")) is None
    control.write_bytes(control_data)
    assert read_clean_shutdown(lab.data_dir("a")) == shutdown


async def test_only_cleanly_stopped_primary_has_shutdown_checkpoint(lab: Lab) -> None:
    primary = await lab.primary("a")
    standby, _ = await lab.standby("b")
    control = lab.data_dir("a") / "global" / "pg_control"
    assert read_clean_shutdown(lab.data_dir("a")) is None  # still running
    await standby.stop("fast", 30_000)
    assert read_clean_shutdown(lab.data_dir("b")) is None
    await primary.stop("immediate", 30_000)
    assert read_clean_shutdown(lab.data_dir("a")) is None
    (state,) = struct.unpack_from("=i", control.read_bytes(), STATE_OFFSET)
    assert state != SHUT_DOWN_STATE
    await primary.start(standby=False)
    await lab.until(primary, lambda v: v.status is ServerStatus.PRIMARY)
    await primary.stop("fast", 30_000)
    assert read_clean_shutdown(lab.data_dir("a")) is not None


async def test_fast_stop_leaves_no_process(lab: Lab) -> None:
    """The agent relies on this to skip a process scan while clients are waiting."""
    primary = await lab.primary("a")
    session = await lab.connect("a")
    await session.execute("BEGIN")
    await primary.stop("fast", 30_000)
    left = {p.pid: p for p in find_server_processes(lab.data_dir("a"))}
    # The postmaster does not wait for the logging collector, which exits when its pipe is closed.
    assert {title for title in map(read_process_title, left.values()) if title} <= {"postgres: a: logger"}
    _, alive = psutil.wait_procs(left.values(), timeout=DEADLINE_S)
    assert alive == []
    assert primary.exited.is_set()


def read_process_title(process: psutil.Process) -> str | None:
    """Return the process title, or None if the process has exited."""
    try:
        return " ".join(process.cmdline()).strip() or None
    except psutil.NoSuchProcess:
        return None


async def test_end_of_wal_is_found_despite_preallocated_segments(lab: Lab) -> None:
    """``pg_waldump`` takes the segment size from the first file in the directory listing."""
    primary = await lab.primary("a")
    await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 1000)")
    await primary.stop("immediate", 30_000)
    end = await primary.find_end_of_wal()
    assert end is not None
    control = await read_control(lab.installation, lab.data_dir("a"), None)
    preallocated = [end.lsn + n * control.segment_bytes for n in range(1, 40)]
    for lsn in preallocated:
        path = lab.data_dir("a") / "pg_wal" / format_segment_name(end.timeline, lsn, control.segment_bytes)
        with path.open("wb") as file:
            file.truncate(control.segment_bytes)
    assert await lab.server("a").find_end_of_wal() == end
