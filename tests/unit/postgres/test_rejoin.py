"""Rewinds and clones from a scripted source, with a failure at each step."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import psycopg
import pytest

from holdfast.core.model.errors import (
    ConfigurationError,
    CopyFailedError,
    CopySpaceError,
    HostEnvironmentError,
    PostgresError,
)
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.repair import CloneResources, VolumeDemand
from holdfast.core.model.server_view import Upstream
from holdfast.postgres import rejoin
from holdfast.postgres.programs import ProgramResult
from holdfast.postgres.schema import HAS_PRIVILEGES_QUERY
from tests.support.ha.builders import N1, N2
from tests.support.postgres.files import IN_PRODUCTION, build_control, name_segment, pack_control, read_tree, write_tree
from tests.support.postgres.files import SEGMENT_BYTES as MB
from tests.support.postgres.scripted import Answer, Rows, ScriptedServer

UPSTREAM = Upstream("n2", "n2", 5432, ip_address="10.0.0.2")
DIVERGED = WalPosition(1, Lsn(MB + 0x200))
STATE, HISTORY, SEGMENT, TABLESPACES = "pg_control_system()),", "pg_read_binary_file(%s)", "%s::bigint", "starts_with"
FAILED = ProgramResult(1, "", "error: the cause\nthe last line")


def source_state(identifier: str = "7", timeline: int = 2, control_timeline: int = 2, lsn: int = MB + 0x300) -> Rows:
    return [(False, identifier, control_timeline, name_segment(timeline, 1), str(Lsn(lsn)))]


class Source:
    """A primary whose timeline 2 began at 0/100100, and the programs that copy its files to a stopped server."""

    def __init__(self, server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
        self.server, self.layout = server, server.instance.layout
        self.control = build_control(state="shut down", redo=Lsn(MB))
        self.rewound_control = replace(self.control, min_recovery_timeline=2, min_recovery_lsn=Lsn(MB + 0x300))
        self.results: dict[str, ProgramResult | OSError] = {}
        self.programs: list[str] = []
        self.users: list[str] = []
        self.progress: list[tuple[str, float | None]] = []
        server.answers = {HAS_PRIVILEGES_QUERY: [(True,)], STATE: source_state(), HISTORY: [(b"1\t0/100100\tx\n",)]}
        server.answers[SEGMENT] = lambda name, offset, size_bytes: [(b"w" * size_bytes,)]
        server.exited.set()
        self.layout.set_incarnation(N1.incarnation)
        write_tree(self.layout.data_dir, {"notes": "own"})
        monkeypatch.setattr(server.instance, "kill_processes", AsyncMock())
        monkeypatch.setattr(rejoin, "connect", self._connect)
        monkeypatch.setattr(rejoin, "run_program", self._run)
        monkeypatch.setattr(rejoin, "read_control", AsyncMock(side_effect=lambda *arguments: self.control))
        monkeypatch.setattr(rejoin, "get_free_bytes", lambda path: 64 * MB)

    async def _connect(self, conninfo: str, **options: object) -> contextlib.AbstractAsyncContextManager[object]:
        async def execute(query: str | bytes, parameters: tuple[Any, ...] | None = None, **options: object) -> object:
            text = query if isinstance(query, str) else query.decode()
            rows = await self.server.instance.new_session().fetch(text, parameters or ())
            return SimpleNamespace(
                fetchall=lambda: asyncio.sleep(0, rows), fetchone=lambda: asyncio.sleep(0, next(iter(rows), None))
            )

        self.users.append(user := str(psycopg.conninfo.conninfo_to_dict(conninfo)["user"]))
        info = SimpleNamespace(
            server_version=170009, parameter_status=lambda name: "on" if user == "postgres" else "off"
        )
        return contextlib.nullcontext(SimpleNamespace(execute=execute, info=info))

    async def _run(self, installation: object, arguments: list[str], user: None, **options: Any) -> ProgramResult:
        self.programs.append(program := arguments[0])
        for line in ("connected", "1/2 kB (50%)", "3/2 kB (150%)") if "on_line" in options else ():
            options["on_line"](line)
        if program == "pg_rewind":
            assert not (self.layout.data_dir / "notes").exists()
            write_tree(self.layout.data_dir, {"backup_label": "", "holdfast.incarnation": N2.incarnation})
            self.control = self.rewound_control
        elif program == "pg_basebackup":
            self.copy(Path(arguments[2]))
        if isinstance(result := self.results.get(program, ProgramResult(0, "", "")), OSError):
            raise result
        return result

    def copy(self, directory: Path, identifier: int = 7) -> None:
        control = pack_control(IN_PRODUCTION, identifier=identifier)
        files = {"PG_VERSION": "17", "base/copied": "", "backup_manifest": "", f"pg_wal/{name_segment(2, 1)}": "s" * MB}
        write_tree(directory, {**files, "global/pg_control": control})

    def report(self, step: str, fraction: float | None) -> None:
        self.progress.append((step, fraction))

    def list_fractions(self, step: str) -> list[float | None]:
        return [fraction for name, fraction in self.progress if name == step]

    def describe(self) -> str:
        """Return the state of the data directory, after checking what must hold in each."""
        assert (self.layout.data_dir / "notes").read_text() == "own"
        assert not self.layout.staging_dir.exists()
        assert ":postgres:" not in str(read_tree(self.layout.agent_dir))
        if not self.layout.is_complete():
            return "incomplete"
        names = {N1.incarnation: "unchanged", N2.incarnation: "cloned", None: "rewound"}
        assert self.layout.rewound_marker.exists() is (self.layout.read_incarnation() is None)
        return names[self.layout.read_incarnation()]


@pytest.fixture
def source(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> Source:
    return Source(server, monkeypatch)


@pytest.mark.parametrize(
    ("state", "end", "recovers"),
    [("shut down", DIVERGED, False), ("in production", DIVERGED, True), ("shut down", WalPosition(3, Lsn(MB)), True)],
)
async def test_rewound_server_is_a_standby_with_the_wal_that_makes_it_consistent(
    source: Source, state: str, end: WalPosition, recovers: bool
) -> None:
    write_tree(source.layout.wal_dir, {"00000003.history": "1\t0/100000\tx\n"})
    source.control = replace(source.control, state=state)
    source.rewound_control = replace(source.rewound_control, min_recovery_lsn=Lsn(2 * MB + 8))
    positions = iter([MB + 0x300] * 5 + [2 * MB + 7, 2 * MB + 8])
    source.server.answers[STATE] = lambda: source_state(lsn=next(positions))
    source.server.before_rewind = hook = AsyncMock(side_effect=lambda *arguments: source.describe())
    assert await source.server.rewind(UPSTREAM, end, source.report) == "unchanged"  # type: ignore[comparison-overlap]
    assert (source.describe(), hook.await_count) == ("rewound", 1)
    assert source.programs == ["postgres"] * recovers + ["pg_rewind", "initdb"]
    assert (source.layout.data_dir / "standby.signal").exists()
    segments = [(source.layout.wal_dir / name_segment(2, number)).read_bytes() for number in (1, 2)]
    assert segments == [b"w" * MB, (b"w" * 8).ljust(MB, b"\0")]
    assert (source.list_fractions("rewinding"), source.progress[-1][1]) == ([0, 0.5, 1], 1)


@pytest.mark.parametrize("end", [WalPosition(1, Lsn(MB + 0x100)), WalPosition(2, Lsn(MB + 0x300))])
async def test_wal_that_the_source_has_needs_no_rewind(source: Source, end: WalPosition) -> None:
    write_tree(source.layout.wal_dir, {"00000002.history": "1\t0/100100\tx\n"})
    assert await source.server.rewind(UPSTREAM, end, source.report) is None
    assert (source.describe(), source.programs, source.progress[-1][1]) == ("unchanged", [], 1)


@pytest.mark.parametrize(
    ("switch_lsn", "end", "is_promoted_externally"),
    [("0/100108", (2, MB + 0x300), False), ("0/100100", (2, MB + 0x301), False), ("0/100100", (2, MB + 0x300), True)],
)
async def test_wal_that_pg_rewind_would_take_for_the_sources_needs_a_clone(
    source: Source, switch_lsn: str, end: tuple[int, int], is_promoted_externally: bool
) -> None:
    write_tree(source.layout.wal_dir, {"00000002.history": f"1\t{switch_lsn}\tx\n"})
    source.server.instance.promoted_externally = is_promoted_externally
    with pytest.raises(PostgresError, match="clone"):
        await source.server.rewind(UPSTREAM, WalPosition(end[0], Lsn(end[1])), source.report)
    assert source.describe() == "unchanged"


@pytest.mark.parametrize(
    ("part", "answer", "error", "state"),
    [
        (HAS_PRIVILEGES_QUERY, psycopg.OperationalError(), PostgresError, "unchanged"),
        (HAS_PRIVILEGES_QUERY, TimeoutError(), PostgresError, "unchanged"),
        (STATE, source_state("8"), ConfigurationError, "unchanged"),
        (STATE, [(True, "7", 2, None, None)], PostgresError, "unchanged"),
        (STATE, source_state(control_timeline=1), PostgresError, "unchanged"),
        (HISTORY, [], PostgresError, "unchanged"),
        (TABLESPACES, psycopg.OperationalError(), PostgresError, "unchanged"),
        (SEGMENT, psycopg.errors.UndefinedFile(), PostgresError, "incomplete"),
    ],
)
async def test_rewind_that_the_source_fails_leaves_the_old_member_or_the_marker(
    source: Source, part: str, answer: Answer, error: type[Exception], state: str
) -> None:
    source.server.answers[part] = answer
    with pytest.raises(error):
        await source.server.rewind(UPSTREAM, DIVERGED, source.report)
    assert (source.describe(), "postgres" in source.users) == (state, False)


@pytest.mark.parametrize(
    ("program", "result"),
    [
        *((program, FAILED) for program in ("postgres", "pg_rewind", "initdb")),
        ("pg_rewind", ProgramResult(0, "", "no rewind required")),
        ("pg_rewind", OSError()),
    ],
)
async def test_rewind_whose_program_fails_leaves_the_marker(
    source: Source, program: str, result: ProgramResult | OSError
) -> None:
    source.control = replace(source.control, state="in production")
    source.results[program] = result
    with pytest.raises(PostgresError, match="clone"):
        await source.server.rewind(UPSTREAM, DIVERGED, source.report)
    assert (source.describe(), source.programs[-1]) == ("incomplete", program)


@pytest.mark.parametrize("fault", ["hint bits", "timeline", "failover", "start"])
async def test_rewind_that_cannot_be_trusted_leaves_the_marker(
    source: Source, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    @contextlib.asynccontextmanager
    async def prevent_start() -> AsyncIterator[list[int]]:
        yield [7] * (fault == "start")

    monkeypatch.setattr(source.server.instance, "prevent_postmaster_start", prevent_start)
    source.control = replace(source.control, logs_hint_bits=fault != "hint bits")
    source.rewound_control = replace(source.rewound_control, min_recovery_timeline=1 if fault == "timeline" else 2)
    source.server.answers[STATE] = lambda: source_state(timeline=3 if fault == "failover" and source.programs else 2)
    with pytest.raises(PostgresError, match="clone"):
        await source.server.rewind(UPSTREAM, DIVERGED, source.report)
    assert source.describe() == "incomplete"


@pytest.mark.parametrize(
    ("privileges", "user", "statement"),
    [
        ([(True,)], "holdfast_replication", "request_checkpoint"),
        ([(False,)], "postgres", "CHECKPOINT"),
        (psycopg.errors.UndefinedFunction(), "postgres", "CHECKPOINT"),
        (psycopg.OperationalError("too many connections"), "postgres", "CHECKPOINT"),
    ],
)
async def test_source_gets_a_checkpoint_and_the_superuser_is_used_only_if_necessary(
    source: Source, privileges: Answer, user: str, statement: str
) -> None:
    checkpoints = [1]
    source.server.answers = {statement: lambda: checkpoints.append(2) or [], **source.server.answers}  # type: ignore[func-returns-value]
    source.server.answers |= {
        HAS_PRIVILEGES_QUERY: privileges,
        STATE: lambda: source_state(control_timeline=checkpoints[-1]),
    }
    await source.server.rewind(UPSTREAM, DIVERGED, source.report)
    assert (source.describe(), source.users[-1], checkpoints) == ("rewound", user, [1, 2])


@pytest.mark.parametrize("has_sql", [True, False])
async def test_clone_needs_only_a_replication_connection(source: Source, has_sql: bool) -> None:
    source.server.answers[STATE] = source_state() if has_sql else psycopg.OperationalError()
    source.layout.rewound_marker.touch()
    await source.server.clone(UPSTREAM, N2, source.report)
    assert (source.describe(), (source.layout.data_dir / "base/copied").exists()) == ("cloned", True)
    assert source.list_fractions("copying") == [0.5, 1]


FULL = ProgramResult(1, "", "error: No space left on device")


@pytest.mark.parametrize(
    ("answer", "result", "error", "fact"),
    [
        (source_state("8"), FAILED, ConfigurationError, "8"),
        (source_state(), FAILED, CopyFailedError, "the cause"),
        (source_state(), ProgramResult(1, "", "Permission denied"), CopyFailedError, "denied"),
        (source_state(), FULL, CopySpaceError, "full"),
        (source_state(), OSError("injected"), HostEnvironmentError, "injected"),
    ],
)
async def test_failed_clone_leaves_the_old_member(
    source: Source, answer: Answer, result: ProgramResult | OSError, error: type[Exception], fact: str
) -> None:
    source.server.answers[STATE] = answer
    source.results["pg_basebackup"] = result
    with pytest.raises(error, match=fact) as raised:
        await source.server.clone(UPSTREAM, N2, source.report)
    assert (raised.type, source.describe()) == (error, "unchanged")


async def test_full_disk_is_freed_of_a_data_directory_that_cannot_be_started(source: Source) -> None:
    source.layout.incomplete_marker.touch()
    source.results["pg_basebackup"] = FULL
    with pytest.raises(CopySpaceError):
        await source.server.clone(UPSTREAM, N2, source.report)
    assert read_tree(source.layout.data_dir) == {"notes": "own"}


@pytest.mark.parametrize(
    ("missing", "has_manifest", "state"),
    [(None, True, "cloned"), (1, False, "cloned"), (1, True, "unchanged"), (2, False, "unchanged")],
)
async def test_copy_beside_a_running_server_gets_the_later_wal_before_it_is_installed(
    source: Source, missing: int | None, has_manifest: bool, state: str
) -> None:
    def read_segment(name: str, offset: int, size_bytes: int) -> Rows:
        if missing and name.endswith(name_segment(2, missing)):
            raise psycopg.errors.UndefinedFile
        return [(b"w" * size_bytes,)]

    source.server.answers |= {SEGMENT: read_segment, "pg_last_wal_replay_lsn": [("0/200008",)]}
    source.server.exited.clear()
    async with source.server.stage_clone(UPSTREAM, source.report) as install:
        if not has_manifest:
            (source.layout.staging_dir / "backup_manifest").unlink()
        source.server.exited.set()
        with contextlib.nullcontext() if state == "cloned" else pytest.raises(CopyFailedError):
            await install(N2)
    assert source.describe() == state
    if state == "cloned":
        assert (source.layout.wal_dir / name_segment(2, 2)).read_bytes() == (b"w" * 8).ljust(MB, b"\0")


@pytest.mark.parametrize(("free_bytes", "error"), [(64 * MB - 1, CopySpaceError), (64 * MB, HostEnvironmentError)])
async def test_copy_beside_a_running_server_stops_before_it_fills_the_volume(
    source: Source, free_bytes: int, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    source.server.exited.clear()
    source.results["pg_basebackup"] = TimeoutError()
    monkeypatch.setattr(rejoin, "get_free_bytes", lambda path: free_bytes)
    with pytest.raises(error) as raised:
        await source.server.stage_clone(UPSTREAM, source.report).__aenter__()
    assert (raised.type, source.describe()) == (error, "unchanged")


async def test_demands_of_a_clone_are_added_up_by_file_system(source: Source, tmp_path: Path) -> None:
    source.server.answers |= {
        "AS limits": [("max_wal_senders", 3)],
        "AS relations": [("", 1000), (f"{tmp_path}/new", 10)],
    }
    demand = VolumeDemand(str(source.layout.agent_dir), 1100 + 11 + 128 * MB, 64 * MB)
    assert await source.server.measure_clone(UPSTREAM) == CloneResources({"max_wal_senders": 3}, (demand,))


@pytest.mark.parametrize(
    ("answer", "fact"), [([(True,)], None), ([(False,)], "in use"), ([], "missing"), (psycopg.Error(), "connect")]
)
async def test_upstream_needs_a_free_slot_only_on_request(source: Source, answer: Answer, fact: str | None) -> None:
    source.server.answers["pg_get_replication_slots"] = answer
    await source.server.check_upstream(UPSTREAM, needs_slot=False)
    with pytest.raises(PostgresError, match=fact) if fact else contextlib.nullcontext():
        await source.server.check_upstream(UPSTREAM, needs_slot=True)


@pytest.mark.parametrize("is_shared", [True, False])
async def test_tablespace_on_storage_that_the_source_uses_is_refused(
    source: Source, tmp_path: Path, is_shared: bool
) -> None:
    source.server.answers |= {
        TABLESPACES: [("9", f"{tmp_path}/space")],
        "pg_stat_file(%s": [(4096 if is_shared else None,)],
    }
    with pytest.raises(HostEnvironmentError, match="/space") if is_shared else contextlib.nullcontext():
        await source.server.rewind(UPSTREAM, DIVERGED, source.report)
    assert (source.describe(), list((tmp_path / "space").iterdir())) == ("unchanged" if is_shared else "rewound", [])
