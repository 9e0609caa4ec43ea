"""The control file, and the end of a stopped server's WAL, with a model of pg_waldump."""

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.postgres.programs import ProgramResult
from holdfast.postgres.wal import control_file
from holdfast.postgres.wal.control_file import ControlFile, WalEndFinder, compute_record_end, read_control
from holdfast.postgres.wal.timelines import build_placeholder
from tests.support.postgres.files import SEGMENT_BYTES as MB
from tests.support.postgres.files import build_control, name_segment, write_tree
from tests.unit.postgres.test_shutdown_checkpoint import NO_INSTALLATION, PAGE, write_shutdown

CONTROLDATA = """WARNING without a colon
Database cluster state:               shut down in recovery
pg_control last modified:             Sat Nov 21 11:06:53 2026
Latest checkpoint location:           0/60
Latest checkpoint's REDO location:    0/28
Latest checkpoint's TimeLineID:       2
Minimum recovery ending location:     1/0
Min recovery ending loc's timeline:   3
wal_log_hints setting:                {}
Bytes per WAL segment:                1048576
Data page checksum version:           {}
"""


async def parse_controldata(text: str, monkeypatch: pytest.MonkeyPatch) -> ControlFile:
    monkeypatch.setattr(control_file, "run_program", AsyncMock(return_value=ProgramResult(0, text, "the reason")))
    return await read_control(NO_INSTALLATION, Path(), None)


@pytest.mark.parametrize(("hints", "checksums", "is_logged"), [("off", 0, False), ("on", 0, True), ("off", 1, True)])
async def test_control_file_is_parsed(
    hints: str, checksums: int, is_logged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    control = await parse_controldata(CONTROLDATA.format(hints, checksums), monkeypatch)
    assert control == ControlFile("shut down in recovery", 2, Lsn(0x60), Lsn(0x28), 3, Lsn(1 << 32), MB, is_logged)
    assert (control.is_shut_down, control.newest_timeline) == (True, 3)


@pytest.mark.parametrize("text", ["", CONTROLDATA.format("off", "?")], ids=["missing field", "invalid field"])
async def test_unreadable_control_file_is_an_error(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(PostgresError, match="the reason"):
        await parse_controldata(text, monkeypatch)


@pytest.mark.parametrize(
    ("start", "total_bytes", "end"),
    [
        (64, 24, 88),
        (64, 25, 96),
        (8192 - 32, 32, 8192),
        (8192 - 32, 33, 8192 + 24 + 8),
        (8192 - 32, 32 + 8168 + 8, 2 * 8192 + 24 + 8),
        (MB - 32, 40, MB + 40 + 8),
    ],
)
def test_record_is_aligned_and_continues_after_page_headers(start: int, total_bytes: int, end: int) -> None:
    assert compute_record_end(Lsn(start), total_bytes, MB) == end


Record = tuple[int, int, str]
"""The LSN, the size and the description."""


class Wal:
    """The WAL of a crashed server whose recovery starts on timeline 1."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self.records: dict[int, list[Record]] = {}
        self.redo = MB + 64
        self.synced: set[str] = set()

    def add(self, timeline: int, *records: Record, history: dict[int, int] | None = None) -> None:
        self.records[timeline] = list(records)
        numbers = range(
            records[0][0] // MB, (compute_record_end(Lsn(records[-1][0]), records[-1][1], MB) - 1) // MB + 1
        )
        write_tree(self.data_dir / "pg_wal", {name_segment(timeline, number): "" for number in numbers})
        if history:
            text = "".join(f"{parent}\t{Lsn(lsn)}\treason\n" for parent, lsn in history.items())
            write_tree(self.data_dir / "pg_wal", {f"{timeline:08X}.history": text})

    async def dump(self, *call: Any) -> tuple[int, str]:
        """Imitate pg_waldump, which reports the last valid record unless that reaches the end of the range."""
        on_record: Callable[[str], None] = call[-1]
        *options, _, _, _, start, _, end, first, last = call[-2]
        assert all((self.data_dir / "pg_wal" / name).exists() for name in (first, last))
        records = [r for r in self.records[int(first[:8], 16)] if Lsn.parse(start) <= r[0] < Lsn.parse(end)]
        if not records:
            return 1, "pg_waldump: first line\ncould not find a valid record"
        for lsn, size, text in {"--stats": [], "--limit=1": records[:1], "": records}["".join(options)]:
            rmgr, description = text.split()
            on_record(f"rmgr: {rmgr} len (rec/tot): 1/ {size}, tx: 0, lsn: {Lsn(lsn)}, prev 0/0, desc: {description}")
        lsn, size, text = records[-1]
        if "--limit=1" in options or text == "XLOG SWITCH" or compute_record_end(Lsn(lsn), size, MB) == Lsn.parse(end):
            return 0, ""
        return 1, f"error in WAL record at {Lsn(lsn)}: invalid record length"

    async def find_end(self, **options: bool) -> WalPosition:
        return await WalEndFinder(NO_INSTALLATION, self.data_dir, None, **options).find_end()


@pytest.fixture
def wal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Wal:
    model = Wal(tmp_path)
    monkeypatch.setattr(control_file, "run_waldump", model.dump)
    monkeypatch.setattr(
        control_file, "read_control", AsyncMock(side_effect=lambda *_: build_control(redo=Lsn(model.redo)))
    )
    monkeypatch.setattr(control_file, "sync_file", lambda path: model.synced.add(path.name))
    return model


FIRST = (MB + 64, 64, "Heap INSERT")


@pytest.mark.parametrize(
    ("last", "end"),
    [
        ((MB + 128, 30, "Heap INSERT"), MB + 160),
        ((2 * MB + 64, 30, "Heap SWITCH"), 2 * MB + 96),
        ((2 * MB + 64, 30, "XLOG NOOP"), 2 * MB + 96),
        ((2 * MB + 64, 24, "XLOG SWITCH"), 3 * MB),
        ((2 * MB - 24, 24, "XLOG SWITCH"), 2 * MB),
        ((3 * MB - 64, 64, "Heap INSERT"), 3 * MB),
        ((2 * MB - 64, 64 + MB - 40 - 127 * 24, "Heap INSERT"), 3 * MB),
    ],
)
async def test_wal_ends_after_its_last_record_and_is_synced(wal: Wal, last: Record, end: int) -> None:
    wal.add(1, (64, 64, "Heap INSERT"), FIRST, last)
    write_tree(wal.data_dir / "pg_wal", {name_segment(1, 4): "after a gap"})
    assert await wal.find_end(syncs=False) == WalPosition(1, Lsn(end))
    assert not wal.synced
    await wal.find_end()
    assert wal.synced == {name_segment(1, number) for number in range(1, (end - 1) // MB + 1)}


@pytest.mark.parametrize(
    ("history", "first_lsn", "end"),
    [
        ({1: MB + 128}, MB + 128, WalPosition(3, Lsn(MB + 160))),
        ({1: MB + 64}, MB + 64, WalPosition(3, Lsn(MB + 96))),
        ({1: 2 * MB}, 2 * MB + 40, WalPosition(3, Lsn(2 * MB + 72))),
        ({1: MB + 128, 2: MB + 256}, MB + 256, WalPosition(3, Lsn(MB + 288))),
        ({1: MB + 56}, MB + 56, None),  # it has branched before the checkpoint
        ({2: MB + 128}, MB + 128, None),
        ({1: MB + 128}, MB + 136, None),  # a record is missing
        ({1: MB + 128}, MB + 64, None),  # only the copied part of its first segment has arrived
        ({1: 2 * MB}, MB + 64, None),
    ],
)
async def test_wal_continues_on_the_newest_timeline_that_recovery_can_reach(
    wal: Wal, history: dict[int, int], first_lsn: int, end: WalPosition | None
) -> None:
    wal.add(1, FIRST)
    wal.add(3, (first_lsn, 32, "Heap INSERT"), history=history)
    write_tree(wal.data_dir, {"pg_wal/00000004.history": build_placeholder(4)})
    assert await wal.find_end() == (end or WalPosition(1, Lsn(MB + 128)))
    assert end is None or name_segment(3, first_lsn // MB) in wal.synced


async def test_wal_without_a_record_at_the_redo_point_has_no_end(wal: Wal) -> None:
    wal.add(1, (MB + 40, 24, "Heap INSERT"))
    with pytest.raises(PostgresError, match=r"0/100040.*\(could not find a valid record\)"):
        await wal.find_end()


@pytest.mark.parametrize("has_later_timeline", [False, True])
async def test_shutdown_checkpoint_ends_the_wal_unless_a_later_timeline_exists(
    wal: Wal, has_later_timeline: bool
) -> None:
    write_shutdown(wal.data_dir)
    wal.redo = PAGE
    if has_later_timeline:
        wal.add(4, (PAGE + 184, 32, "Heap INSERT"), history={1: PAGE, 3: PAGE + 184})
        (wal.data_dir / "pg_wal" / name_segment(4, 5)).write_bytes(bytes(MB))
    expected = WalPosition(4, Lsn(PAGE + 216)) if has_later_timeline else WalPosition(3, Lsn(PAGE + 184))
    assert await wal.find_end() == expected
    assert name_segment(3, 5) in wal.synced
