"""The choice of a delayed standby's backup, and its service with a model of its server."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.model.archive import ArchiveState, DelayedStandbyReport
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import Finding
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.repository import CommittedHistory, Repository
from holdfast.features.backup.rescue import delayed
from holdfast.features.backup.rescue.delayed import DelayedStandby, can_continue, choose_seed
from holdfast.features.backup.rescue.standby import LOOKAHEAD_SEGMENTS, Workspace
from holdfast.features.backup.timeouts import REPLAY_STALL_TIMEOUT_S
from holdfast.postgres.stepwise_replay import ReplayState
from holdfast.postgres.wal.control_file import ControlFile
from tests.support.features.backup.history import ARCHIVE, FIRST, SECOND, SIZE, at, name, remove
from tests.support.features.backup.simulation import START_S, Server, Simulation, simulation, write_files
from tests.support.simulated_time import in_simulated_time, running

__all__ = ["simulation"]


@pytest.mark.parametrize(
    ("missing", "before_ms", "label"),
    [(0, 7999, "first"), (0, 8000, "second"), (0, 0, "first"), (5, 7999, "second"), (9, 9000, None)],
)
def test_seed_is_old_enough_unless_a_gap_follows_it(missing: int, before_ms: int, label: str | None) -> None:
    seed = choose_seed(remove(name(3, missing)), before_ms)
    assert (seed.label if seed else None) == label


@pytest.mark.parametrize(
    ("missing", "lsn", "expected"),
    [(0, at(5.5), True), (0, at(5.5) + 8, False), (3, at(5.5), True), (4, at(5.5), False)],
)
def test_standby_continues_only_on_the_committed_history_and_with_its_wal(
    missing: int, lsn: int, expected: bool
) -> None:
    control = ControlFile("in archive recovery", 1, at(4.1), at(4.1), 1, Lsn(lsn), SIZE, logs_hint_bits=True)
    assert can_continue(remove(name(1, missing)), control, SECOND) is expected


class Replay:
    """The delayed standby's server, which replays at once all WAL that it receives, up to ``limit_lsn``."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.state = ARCHIVE.mark
        self.limit_lsn: int = at(99)
        self.waits_for_delay = False
        self.error: Exception | None = None
        self.starts: list[float] = []
        self.findings: list[Finding] = []
        self.workspace = Workspace(simulation.installation, None, simulation.root / "delayed", 100)

    def create(self, server: Any, wal: object, redo_lsn: int, reserve_bytes: int, settings: dict[str, str]) -> Replay:
        self.server = server
        self.wal = wal
        self.settings = settings
        self.provided_lsn = redo_lsn
        return self

    async def get_repository(self) -> Repository:
        return self.simulation.repository

    async def start(self) -> None:
        self.starts.append(asyncio.get_running_loop().time())

    async def poll(self) -> ReplayState | None:
        if self.error is not None:
            raise self.error
        lsn = Lsn(min(self.provided_lsn, self.limit_lsn))
        return ReplayState(lsn, 1000, self.waits_for_delay, False) if lsn >= at(8.2) else None

    async def provide(self, limit: int) -> None:
        self.provided_lsn = max(self.provided_lsn, limit)

    async def stop(self) -> str:
        await self.poll()
        return "stopped"

    async def kill(self) -> None: ...

    def list_seeds(self) -> list[str]:
        return self.simulation.engine.reads

    @asynccontextmanager
    async def run(self, delay_s: int = START_S - 8) -> AsyncIterator[DelayedStandby]:
        report = partial(setattr, self, "findings")
        standby = DelayedStandby(delay_s, self.workspace, self.simulation.root, self, report)
        async with running(standby.run()):
            await asyncio.sleep(0.9)
            yield standby


@pytest.fixture
def replay(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> Replay:
    replay = Replay(simulation)
    monkeypatch.setattr(delayed, "ArchiveStandby", replay.create)
    monkeypatch.setattr(delayed, "IsolatedServer", Server)
    monkeypatch.setattr(delayed, "time", Mock(time=time.time, monotonic=lambda: asyncio.get_running_loop().time()))
    return replay


@in_simulated_time
async def test_standby_is_seeded_once_follows_the_archive_and_is_removed_without_a_delay(replay: Replay) -> None:
    async with replay.run() as standby:
        assert standby.report == DelayedStandbyReport(START_S - 8, "replaying", at(11), 1000)
        assert replay.settings["recovery_min_apply_delay"] == f"{START_S - 8}s"
        replay.state = ArchiveState(3, at(90))
        replay.limit_lsn = at(12.5)
        await asyncio.sleep(2)
        assert replay.provided_lsn == at(12 + LOOKAHEAD_SEGMENTS)
        replay.limit_lsn = at(99)
        replay.state = ArchiveState(1, at(90))  # of a deposed primary
        await asyncio.sleep(2)
        assert (replay.provided_lsn, len(replay.starts)) == (at(12 + LOOKAHEAD_SEGMENTS), 1)
    replay.state = ARCHIVE.mark
    async with replay.run():
        assert (replay.list_seeds(), len(replay.starts), replay.findings) == (["second"], 2, [])
    async with replay.run(0) as standby, standby.hold() as held:
        assert (standby.report, held, replay.workspace.directory.exists()) == (None, None, False)


@in_simulated_time
async def test_standby_waits_for_a_backup_and_needs_space_and_an_archive_without_a_gap(
    simulation: Simulation, replay: Replay
) -> None:
    await simulation.set_archive(replace(ARCHIVE, backups=()))
    replay.state = None
    async with replay.run(START_S - 7) as standby:
        replay.state = ARCHIVE.mark
        await asyncio.sleep(2)
        async with standby.hold() as held:
            assert (held, replay.findings, replay.starts) == (None, [], [])
        await simulation.set_archive(remove(name(3, 10)))
        await asyncio.sleep(1)
        assert "holdfast backup create" in replay.findings[0].detail
        await simulation.set_archive(ARCHIVE)
        simulation.free_bytes = FIRST.size_bytes + 99
        await asyncio.sleep(2)
        assert "5,100" in replay.findings[0].detail
        simulation.free_bytes += 1
        await asyncio.sleep(4)
        assert (replay.list_seeds(), replay.findings) == (["first"], [])


@pytest.mark.parametrize(("position", "waits", "is_stalled"), [(9, False, True), (9, True, False), (10, False, False)])
@in_simulated_time
async def test_replay_is_stalled_only_if_it_neither_waits_for_its_delay_nor_for_wal(
    replay: Replay, position: int, waits: bool, is_stalled: bool
) -> None:
    replay.limit_lsn = at(position)
    replay.waits_for_delay = waits
    async with replay.run():
        await asyncio.sleep(REPLAY_STALL_TIMEOUT_S - 1)
        assert replay.findings == []
        await asyncio.sleep(2)
        assert [finding.code for finding in replay.findings] == is_stalled * ["delayed_standby_stalled"]


@in_simulated_time
async def test_failed_standby_is_restarted_with_growing_delays_and_after_a_rescue(replay: Replay) -> None:
    replay.error = PostgresError("it has exited")
    async with replay.run() as standby:
        await asyncio.sleep(10)
        assert (replay.starts, replay.findings[0].detail) == ([0, 2, 6], "it has exited.")
        replay.error = None
        await asyncio.sleep(5)
        for error, expected in ((None, "stopped"), (OSError("I/O error"), None)):
            replay.error = error
            count = len(replay.starts)
            async with standby.hold() as held:
                replay.error = None
                await asyncio.sleep(5)
                assert (held, len(replay.starts)) == (expected, count)
            await asyncio.sleep(2)
            assert (len(replay.starts), replay.findings) == (count + 1, [])


@pytest.mark.parametrize("reason", [None, "another cluster", "damaged", "discarded WAL", "exit before a newer backup"])
@in_simulated_time
async def test_standby_is_seeded_again_only_if_it_cannot_continue(
    simulation: Simulation, replay: Replay, reason: str | None
) -> None:
    async with replay.run():
        directory = replay.workspace.directory
        await simulation.set_archive(replace(ARCHIVE, backups=(replace(SECOND, start_lsn=at(9), stop_lsn=at(9)),)))
        replay.error = PostgresError("failure")
        replay.server.postmaster = Mock(**{"is_alive.return_value": reason != "exit before a newer backup"})
        if reason == "another cluster":
            write_files(directory, {"seeded": "0b"})
        elif reason == "damaged":
            write_files(directory, {"data/global/pg_control": ""})
        elif reason == "discarded WAL":
            history = CommittedHistory(4, f"{ARCHIVE.history.text}\n3\t{at(8.15)}\tfailover\n")
            segments = ARCHIVE.segments | {name(4, number) for number in (8, 9, 10)}
            await simulation.set_archive(replace(ARCHIVE, history=history, segments=segments))
            replay.state = ArchiveState(4, at(11))
            replay.error = None
        await asyncio.sleep(1)
        replay.error = None
        await asyncio.sleep(3)
        assert (len(replay.starts), len(replay.list_seeds())) == (2, 1 if reason is None else 2)
