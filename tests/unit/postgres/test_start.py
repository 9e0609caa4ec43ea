"""The preparation of a start, and the meaning of its failure."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError, RecoveryError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.postgres import crashes, tablespaces
from holdfast.postgres import instance as instance_module
from holdfast.postgres.config import RuntimeConfig
from holdfast.postgres.process import Postmaster
from holdfast.postgres.programs import ProgramResult
from holdfast.postgres.wal.control_file import WalEndFinder
from holdfast.postgres.wal.timelines import list_timelines
from tests.support.postgres.files import SEGMENT_BYTES as MB
from tests.support.postgres.files import Tree, build_control, name_segment, write_tree
from tests.support.postgres.scripted import ScriptedServer


@pytest.fixture(autouse=True)
def spawn(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stop the server. The next postmaster writes the files in the returned mock's ``files``, and may then exit."""

    def start(command: list[str], log: Path, user: None, data_dir: Path, exited: asyncio.Event, *rest: object) -> Mock:
        write_tree(data_dir, mock.files)
        if "postmaster.pid" in mock.files:
            exited.clear()
        return Mock(pid=7, is_alive=lambda: not exited.is_set())

    mock = Mock(side_effect=start, files={"postmaster.pid": "7" + "\n" * 7 + "starting"})
    server.exited.set()
    monkeypatch.setattr(Postmaster, "spawn", mock)
    monkeypatch.setattr(socket.socket, "bind", Mock())
    monkeypatch.setattr(server.instance, "kill_orphans", AsyncMock())
    monkeypatch.setattr(instance_module, "build_recovery_options", AsyncMock(return_value=["--raised"]))
    monkeypatch.setattr(instance_module, "clear_outdated_recovery_point", AsyncMock())
    monkeypatch.setattr(instance_module, "is_control_file_intact", lambda data_dir: not (data_dir / "torn").exists())
    for module in (instance_module, tablespaces):
        monkeypatch.setattr(module, "read_control", AsyncMock(return_value=build_control(timeline=2, redo=Lsn(MB))))
    return mock


@pytest.mark.parametrize("is_standby", [True, False])
async def test_server_starts_at_the_barrier_with_nothing_of_the_previous_postmaster(
    server: ScriptedServer, spawn: Mock, is_standby: bool
) -> None:
    instance = server.instance
    write_tree(instance.layout.data_dir, {"recovery.signal": "", "standby.signal": ""})
    flags = ("is_adopted", "is_wal_end_known", "has_accepted_connection", "promoted_externally", "promoting_to")
    vars(instance).update(dict.fromkeys(flags, True), runtime=RuntimeConfig(""), before_standby_start=(hook := Mock()))
    await server.start(standby=is_standby)
    assert (instance.runtime, instance.configuration.read_runtime_config()) == (RuntimeConfig(), RuntimeConfig())
    assert (server.pid, instance.is_config_applied, any(getattr(instance, flag) for flag in flags)) == (7, True, False)
    assert [path.name for path in instance.layout.data_dir.glob("*.signal")] == ["standby.signal"] * is_standby
    assert instance.layout.standby_record.exists() is hook.called is is_standby
    assert {"--fsync=on", "--raised"}.issubset(spawn.call_args.args[0]) is is_standby
    with pytest.raises(PostgresError, match="PID 7"):
        await server.start(standby=is_standby)
    await server.close()


@pytest.mark.parametrize(
    ("before", "after", "error"),
    [
        ({"../data.holdfast/half-done": ""}, {}, PostgresError),
        ({"PG_VERSION": "x"}, {}, ConfigurationError),
        ({"pg_hba.conf/": ""}, {}, HostEnvironmentError),
        ({"pg_tblspc/9": Path("missing")}, {}, HostEnvironmentError),
        ({}, {}, PostgresError),
        ({}, {"torn": ""}, RecoveryError),
        ({}, {"../data.holdfast/log/postgresql-1.log": "PANIC:  invalid record"}, RecoveryError),
        ({}, {"../data.holdfast/log/postgresql-1.log": "PANIC:  No space left on device"}, HostEnvironmentError),
    ],
)
async def test_failed_start_is_blamed_on_the_data_only_if_recovery_has_begun(
    server: ScriptedServer, spawn: Mock, before: Tree, after: Tree, error: type[Exception]
) -> None:
    write_tree(server.instance.layout.data_dir, before)
    spawn.files = after
    with pytest.raises(error) as raised:
        await server.start(standby=False)
    assert (raised.type, spawn.called) == (error, not before)
    await server.close()


async def test_port_in_use_is_reported_before_the_start(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket.socket, "bind", Mock(side_effect=OSError(98, "in use")))
    with pytest.raises(HostEnvironmentError, match=r"postgres\.host.*5432: in use"):
        await server.start(standby=False)


@pytest.mark.parametrize(("newest", "end", "kept"), [(2, None, [2]), (4, 1, [2]), (4, 3, [2, 3])])
async def test_history_files_beyond_the_wal_and_the_control_file_are_removed(
    server: ScriptedServer, newest: int, end: int | None, kept: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_tree(server.instance.layout.wal_dir, {f"{n:08X}.history": "" for n in range(2, newest + 1)})
    monkeypatch.setattr(WalEndFinder, "find_end", AsyncMock(side_effect=[WalPosition(end, Lsn(0))] if end else []))
    await server.start(standby=True)
    assert list_timelines(server.instance.layout.wal_dir) == kept
    await server.close()


@pytest.mark.parametrize(
    ("lsn", "record", "status", "is_created"),
    [
        (MB, "Tablespace", 0, True),
        (MB - 8, "Tablespace", 0, False),
        (MB + 8, "Heap", 0, False),
        (MB + 8, "Tablespace", 1, True),
    ],
)
async def test_directory_is_created_only_for_a_tablespace_that_recovery_would_replay(
    server: ScriptedServer, lsn: int, record: str, status: int, is_created: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def dump(installation: object, user: None, arguments: list[str], on_record: Callable[[str], None]) -> None:
        if arguments[-2:] == [name_segment(2, 1), name_segment(2, 2)]:  # the record continues in the next segment
            on_record(f'rmgr: {record} len 1, desc: CREATE 16384 "{location}"')

    instance = server.instance
    location = instance.state_dir / "space"
    write_tree(instance.layout.wal_dir, dict.fromkeys(["00000002.history", name_segment(2, 1), name_segment(2, 2)], ""))
    instance.log_cursor = Mock(find_tablespace_failure=lambda: Lsn(lsn))
    monkeypatch.setattr(tablespaces, "run_waldump", dump)
    monkeypatch.setattr(
        tablespaces, "run_executable", mkdir := AsyncMock(return_value=ProgramResult(status, "", "a: b: denied"))
    )
    with pytest.raises(HostEnvironmentError, match=r"WAL: denied") if status else contextlib.nullcontext():
        await server.start(standby=True)
    assert [call.args[0][-1] for call in mkdir.await_args_list] == [str(location)] * is_created
    await server.close()


@pytest.mark.parametrize(
    ("state", "file", "is_running", "expected"),
    [
        ("in production", "other", False, True),
        ("in crash recovery", "other", False, True),
        ("in archive recovery", "other", False, False),
        ("in production", "other", True, False),
        ("in production", "backup_label", False, False),
        ("in production", "../data.holdfast/half-done", False, False),
        (None, "other", False, False),
    ],
)
async def test_crashed_primary_is_a_stopped_server_that_was_in_production(
    server: ScriptedServer,
    state: str | None,
    file: str,
    is_running: bool,
    expected: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        crashes, "read_control", AsyncMock(side_effect=[build_control(state=state) if state else PostgresError])
    )
    write_tree(server.instance.layout.data_dir, {file: ""})
    if is_running:
        server.exited.clear()
    assert await server.is_crashed_primary() is expected
