"""Timeline history files, placeholder files, and the timeline of an LSN."""

from pathlib import Path

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition
from holdfast.postgres.wal.timelines import (
    DivergencePoint,
    build_placeholder,
    find_divergence_point,
    find_timeline_at,
    find_unreached_timeline,
    find_upgrade_timeline,
    format_segment_name,
    install_history,
    is_placeholder,
    list_segment_names,
    list_timelines,
    locate_lsn,
    parse_history,
    parse_segment_number,
    read_history,
    read_newest_history,
    remove_histories_above,
    write_placeholders,
)
from tests.support.postgres.files import name_segment, read_tree, write_tree

SEGMENT = 16 * 1024 * 1024
REAL = "1\t0/1800000\tno recovery target specified\n\n4\t0/2000000\tx\n"
HISTORY = (TimelineSwitch(1, Lsn(0x1800000)), TimelineSwitch(4, Lsn(0x2000000)))


@pytest.fixture
def wal(tmp_path: Path) -> Path:
    (tmp_path / "archive_status").mkdir()
    return tmp_path


def test_read_history_parses_file(wal: Path) -> None:
    (wal / "00000007.history").write_text(REAL)
    assert read_history(wal, 7) == HISTORY
    assert read_history(wal, 1) == ()
    assert read_history(wal, 6) is None
    assert parse_history("# comment\n" + REAL) == HISTORY
    for malformed in ("what is this\n", "1\n"):
        with pytest.raises(PostgresError):
            parse_history(malformed)


def test_placeholders_are_rejected_for_timeline_one(wal: Path) -> None:
    with pytest.raises(PostgresError, match="timeline 1 already exists"):
        write_placeholders(wal, 1, None, archived=False)


def test_placeholders_fill_only_missing_timelines(wal: Path) -> None:
    (wal / "00000004.history").write_text("1\t0/1800000\tx\n")
    assert write_placeholders(wal, 7, None, archived=True) == [2, 3, 5, 6]
    assert [t for t in list_timelines(wal) if is_placeholder(wal, t)] == [2, 3, 5, 6]
    assert (wal / "00000005.history").read_text() == build_placeholder(5)
    assert read_tree(wal / "archive_status").keys() == {"00000005.history.ready", "00000006.history.ready"}
    assert read_history(wal, 5) is None
    assert write_placeholders(wal, 7, None, archived=True) == []
    with pytest.raises(PostgresError, match="timeline 6 already exists"):
        write_placeholders(wal, 6, None, archived=False)


def test_histories_above_timeline_are_removed(wal: Path) -> None:
    write_placeholders(wal, 5, None, archived=True)
    assert remove_histories_above(wal, 3) == [4]
    assert list_timelines(wal) == [2, 3]
    assert not (wal / "archive_status" / "00000004.history.ready").exists()


@pytest.mark.parametrize(
    ("timeline", "lsn", "segment_bytes", "name"),
    [
        (1, 0x1800000, SEGMENT, "000000010000000000000001"),
        (0x1F, 0x1000_0013_FF00_0000, SEGMENT, "0000001F10000013000000FF"),
        (2, 0x1_0000_0000, 1024 * 1024, "000000020000000100000000"),
    ],
)
def test_segment_name_is_formatted_and_parsed(timeline: int, lsn: int, segment_bytes: int, name: str) -> None:
    assert format_segment_name(timeline, lsn, segment_bytes) == name
    assert parse_segment_number(name, segment_bytes) == lsn // segment_bytes


@pytest.mark.parametrize(
    ("lsn", "timeline"), [(0x1800000, 1), (0x1800001, 4), (0x2000000, 4), (0x2000001, 7), (0x9000000, 7)]
)
def test_timeline_at_lsn_is_that_of_preceding_byte(lsn: int, timeline: int) -> None:
    assert find_timeline_at(Lsn(lsn), 7, HISTORY) == timeline


def test_locate_lsn_uses_existing_segments(wal: Path) -> None:
    (wal / "00000007.history").write_text(REAL)
    for name in ("000000010000000000000001", "000000070000000000000002", "000000080000000000000002.partial"):
        (wal / name).touch()
    (wal / "000000090000000000000002").touch()  # a timeline without a history file
    assert locate_lsn(wal, Lsn(0x1400000), SEGMENT) == (WalPosition(1, Lsn(0x1400000)), ())
    assert locate_lsn(wal, Lsn(0x2000001), SEGMENT) == (WalPosition(7, Lsn(0x2000001)), HISTORY)
    (wal / "000000070000000000000001").touch()  # a timeline's first segment starts before the switch
    assert locate_lsn(wal, Lsn(0x1400000), SEGMENT) == (WalPosition(1, Lsn(0x1400000)), ())
    assert locate_lsn(wal, Lsn(0x1900000), SEGMENT) == (WalPosition(4, Lsn(0x1900000)), HISTORY[:1])
    with pytest.raises(PostgresError, match="no segment"):
        locate_lsn(wal, Lsn(0x9000000), SEGMENT)


def test_segment_with_a_switch_is_named_after_the_later_timeline() -> None:
    names = list_segment_names(Lsn(8), WalPosition(7, Lsn(3 * SEGMENT)), HISTORY, SEGMENT)
    assert names == [name_segment(1, 0), name_segment(4, 1), name_segment(7, 2)]


FILE_OF_4 = REAL.partition("\n")[0] + "\n"


@pytest.mark.parametrize(
    ("existing", "timeline", "expected"),
    [
        ({}, 1, {}),
        ({}, 4, {2: None, 3: None, 4: FILE_OF_4}),
        ({4: None}, 7, {2: None, 3: None, 4: FILE_OF_4, 5: None, 6: None, 7: REAL}),
        ({4: None}, 4, {2: None, 3: None, 4: FILE_OF_4}),
        ({5: None}, 4, {5: None}),
    ],
)
def test_history_is_installed_with_its_ancestors_and_placeholders(
    wal: Path, existing: dict[int, str | None], timeline: int, expected: dict[int, str | None]
) -> None:
    def build_files(texts: dict[int, str | None]) -> dict[str, str]:
        return {f"{number:08X}.history": text or build_placeholder(number) for number, text in texts.items()}

    write_tree(wal, build_files(existing))
    install_history(wal, timeline, 7, REAL, None)
    assert read_tree(wal) == build_files(expected)


@pytest.mark.parametrize(("end_lsn", "unreached"), [(None, None), (Lsn(0x1FFFFFF), 7), (Lsn(0x2000000), None)])
def test_newest_real_timeline_is_unreached_if_it_begins_after_the_wal(
    wal: Path, end_lsn: Lsn | None, unreached: int | None
) -> None:
    assert (read_newest_history(wal), find_unreached_timeline(wal, end_lsn)) == ((1, ""), None)
    write_tree(wal, {"00000004.history": FILE_OF_4, "00000007.history": REAL, "00000008.history": build_placeholder(8)})
    assert (read_newest_history(wal), find_unreached_timeline(wal, end_lsn)) == ((7, REAL), unreached)


@pytest.mark.parametrize(
    ("reasons", "timeline"),
    [(["x", "x"], 0), (["major upgrade", "x"], 4), (["x", "major upgrade"], 7), (["major upgrade"] * 2, 7)],
)
def test_last_upgrade_began_with_the_timeline_after_its_switch(wal: Path, reasons: list[str], timeline: int) -> None:
    (wal / "00000007.history").write_text("1\t0/1\t{}\n\n4\t0/2\t{}\n".format(*reasons))
    assert find_upgrade_timeline(wal) == timeline


@pytest.mark.parametrize(
    ("timeline", "local_history", "lsn"),
    [
        (4, {1: 0x1800000}, 0x2000000),
        (5, {1: 0x1800000, 4: 0x1900000}, 0x1900000),
        (5, {1: 0x1800000, 4: 0x2100000}, 0x2000000),
        (3, {1: 0x1700000, 2: 0x1900000}, 0x1700000),
        (8, {1: 0x1800000, 4: 0x2000000, 7: 0x3000000}, 0x3000000),
    ],
)
def test_wal_diverges_where_the_first_of_the_two_leaves_their_last_common_timeline(
    timeline: int, local_history: dict[int, int], lsn: int
) -> None:
    local = tuple(TimelineSwitch(number, Lsn(switch_lsn)) for number, switch_lsn in local_history.items())
    found = find_divergence_point(WalPosition(timeline, Lsn(0x9000000)), local, 7, HISTORY)
    assert found == DivergencePoint(timeline, Lsn(lsn))


def test_timelines_without_a_common_ancestor_are_an_error() -> None:
    with pytest.raises(PostgresError):
        find_divergence_point(WalPosition(3, Lsn(9)), (TimelineSwitch(2, Lsn(5)),), 7, HISTORY)


@pytest.mark.parametrize("name", [b"caf\xe9", "a\u2028b".encode()])
def test_history_can_name_a_restore_point_in_any_encoding(tmp_path: Path, name: bytes) -> None:
    (tmp_path / "00000002.history").write_bytes(b'1\t0/3000000\tat restore point "' + name + b'"\n')
    expected = (TimelineSwitch(1, Lsn(0x3000000)),)
    assert read_history(tmp_path, 2) == expected
    assert parse_history(read_newest_history(tmp_path)[1]) == expected
    assert write_placeholders(tmp_path, 4, None, archived=False) == [3]
