"""Reading of the server's log files, in which any client can write."""

import os
import time
from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.server_log import MAX_LINE_CHARACTERS, read_log_tail
from holdfast.postgres.startup_errors import ServerLogCursor, find_recent_fatal_error, prune_logs

SERVER = "2026-01-01 10:00:00.000 UTC [100] "
CLIENT = "2026-01-01 10:00:00.000 UTC [200] app@app "


def test_current_log_is_kept_and_read_after_the_local_time_went_back(layout: InstanceLayout) -> None:
    for minute in range(40, 60):
        path = layout.log_dir / f"postgresql-20261025-02{minute}00.log"
        path.touch()
        os.utime(path, (minute, minute))
    cursor = ServerLogCursor(layout)
    (layout.log_dir / "postgresql-20261025-020000.log").write_text("current")
    prune_logs(layout)
    assert cursor.read_text().strip() == "current"
    assert len(list(layout.log_dir.iterdir())) == 10


def write_log(layout: InstanceLayout, number: int, *lines: str) -> Path:
    """Append to a file of the logging collector, whose time of modification is its number."""
    path = layout.log_dir / f"postgresql-{number}.log"
    with path.open("a") as file:
        file.writelines(f"{line}\n" for line in lines)
    os.utime(path, (number, number))
    return path


def read_new(layout: InstanceLayout, *lines: str) -> ServerLogCursor:
    write_log(layout, 1, f"{SERVER}FATAL:  an earlier error")
    cursor = ServerLogCursor(layout)
    write_log(layout, 1, *lines)
    return cursor


@pytest.mark.parametrize(
    ("start", "max_bytes", "text"), [(0, 9, "ab\ncd\nef\n"), (1, 8, "b\ncd\nef\n"), (0, 8, "cd\nef\n"), (20, 8, "")]
)
def test_tail_has_no_line_whose_beginning_was_cut_off(tmp_path: Path, start: int, max_bytes: int, text: str) -> None:
    (tmp_path / "log").write_text("ab\ncd\nef\n")
    assert read_log_tail(tmp_path / "log", start, max_bytes) == text


def test_tail_has_a_limited_number_of_short_lines_without_control_characters(tmp_path: Path) -> None:
    (tmp_path / "log").write_text("x\n" * 6000 + "\x1b" + "y" * 2000)
    *lines, last = read_log_tail(tmp_path / "log").split("\n")
    assert (lines, len(last), last.isprintable()) == (["x"] * 4999, MAX_LINE_CHARACTERS, True)


def test_cursor_reads_what_was_added_to_the_startup_log_and_the_two_newest_files(layout: InstanceLayout) -> None:
    write_log(layout, 1, "old")
    cursor = ServerLogCursor(layout)
    layout.startup_log.write_text("startup")
    assert not cursor.has_collector_output()
    write_log(layout, 1, "a")
    write_log(layout, 2)
    assert (cursor.has_collector_output(), cursor.read_text().split()) == (True, ["startup", "a"])
    write_log(layout, 3)
    assert (cursor.has_collector_output(), cursor.read_text().split()) == (False, ["startup"])
    write_log(layout, 3, "")
    assert cursor.has_collector_output()


@pytest.mark.parametrize(
    ("lines", "kind", "facts"),
    [
        ([f"{SERVER}LOG:  all is well"], None, []),
        ([f"{SERVER}ERROR:  first", f"{SERVER}ERROR:  second", f"{SERVER}FATAL:  last"], PostgresError, [": last"]),
        (
            [f"{SERVER}LOG:  could not bind IPv4 address.", f"{SERVER}FATAL:  other"],
            HostEnvironmentError,
            [": could not bind IPv4 address. Postgres.host and"],
        ),
        (["could not load library x"], ConfigurationError, [": could not load library x. "]),
        ([f"{CLIENT}ERROR:  No space left on device", "\tPANIC:  Permission denied"], None, []),
        ([f"{CLIENT}PANIC:  No space left on device"], HostEnvironmentError, ["postgres.data_dir"]),
    ],
)
def test_exit_is_explained_by_the_server_or_by_a_panic(
    layout: InstanceLayout, lines: list[str], kind: type | None, facts: list[str]
) -> None:
    error = read_new(layout, *lines).find_exit_error()
    assert (error and type(error)) is kind
    assert all(fact in str(error) for fact in facts), error


def test_last_error_of_a_server_process_is_found(layout: InstanceLayout, monkeypatch: pytest.MonkeyPatch) -> None:
    assert find_recent_fatal_error(layout, 60) is None
    forged = [f"{CLIENT}FATAL:  client", f"\t{SERVER}FATAL:  continued"]
    assert read_new(layout, *forged).find_server_error() is None
    errors = [f"{SERVER}FATAL:  {text}" for text in ("No space left on device", "last", "due to administrator command")]
    assert str(read_new(layout, *errors, *forged).find_server_error()).endswith(": last")
    monkeypatch.setattr(time, "time", lambda: 62.0)
    assert find_recent_fatal_error(layout, 60) is None
    path = write_log(layout, 2, *forged)
    assert find_recent_fatal_error(layout, 60) is None
    write_log(layout, 2, errors[0], errors[0], errors[1], *forged)
    assert find_recent_fatal_error(layout, 60) == ("last", path)


@pytest.mark.parametrize(("positions", "expected"), [([], None), (["0/10", "0/20", "0/30"], Lsn(0x30))])
def test_last_failed_replay_of_a_tablespace_is_found(
    layout: InstanceLayout, positions: list[str], expected: Lsn | None
) -> None:
    lines = [f"{SERVER}CONTEXT:  WAL redo at {lsn} for Tablespace/CREATE: 1 x" for lsn in positions]
    assert read_new(layout, *lines).find_tablespace_failure() == expected
