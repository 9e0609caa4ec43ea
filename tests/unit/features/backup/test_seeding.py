"""The creation of a standby's files from the repository."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.errors import BackupError
from holdfast.features.backup.pgbackrest import PgBackRest
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.seeding import Seeder
from holdfast.postgres.programs import ProgramResult
from holdfast.system.account import OsUser
from tests.support.features.backup.history import ARCHIVE, FIRST, SECOND, SIZE, name
from tests.support.features.backup.simulation import Simulation, list_tree, simulation, write_files

__all__ = ["simulation"]


class Node:
    """A node of epoch 3 whose policy allows seeding."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.data_dir = simulation.root / "staging"
        self.wal_dir = self.data_dir / "pg_wal"
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.agent = Mock(epoch=3, policy=Policy().with_changes({"seed_from_backup": True}))
        self.agent.event_log.record = lambda kind, epoch, **details: self.events.append((kind, details))
        self.archiver = Mock(is_standby_region=False, get_repository=AsyncMock(return_value=simulation.repository))
        self.seeder = Seeder(self.agent, simulation.build_instance(), self.archiver)

    async def seed(self) -> bool:
        return await self.seeder.seed(self.data_dir, self.wal_dir, self.simulation.progress)

    async def assert_fails(self, reason: str) -> None:
        assert await self.seed() is False
        kind, details = self.events[-1]
        assert (kind, reason in details["error"]) == ("seed.failed", True), details
        assert not self.data_dir.exists()
        assert not self.wal_dir.exists()


@pytest.fixture
def node(simulation: Simulation) -> Node:
    return Node(simulation)


@pytest.mark.parametrize("wal_dir", ["staging/pg_wal", "volume/wal"])
async def test_standby_gets_the_newest_backup_once_with_all_later_wal(
    simulation: Simulation, node: Node, wal_dir: str
) -> None:
    node.wal_dir = simulation.root / wal_dir
    expected = {*simulation.engine.files, "global", "pg_tblspc", "pg_wal"}
    simulation.engine.files |= dict.fromkeys(("tablespace_map", "postmaster.pid", "pg_wal/stale"), "")
    simulation.free_bytes = 4 * SIZE
    assert await node.seed() is True
    assert node.events == [("seed.done", {"label": "second", "reused_files": 0})]
    assert {path for path in list_tree(node.data_dir) if not path.startswith("pg_wal/")} == expected
    assert (node.data_dir / "pg_wal").resolve() == node.wal_dir
    segments = {name(3, number) for number in range(7, 11)}
    assert list_tree(node.wal_dir) == {*segments, "00000002.history", "00000003.history", "archive_status"}
    assert all((node.wal_dir / segment).read_bytes().startswith(segment.encode()) for segment in segments)
    assert (node.wal_dir / "00000003.history").read_text() == ARCHIVE.history.text
    assert simulation.stages == {"restoring backup second": [1], "fetching archived WAL": [0, 0.25, 0.5, 0.75]}
    await node.assert_fails("already been seeded from backup second")


@pytest.mark.parametrize(("history", "timeline"), [("", 1), ("1\t0/10\tfailover\n", 2)])
async def test_only_later_timelines_have_a_history_file(
    simulation: Simulation, node: Node, history: str, timeline: int
) -> None:
    segments = frozenset(name(timeline, number) for number in (1, 2))
    archive = replace(ARCHIVE, segments=segments, backups=(replace(FIRST, timeline=timeline),), mark=None)
    await simulation.set_archive(replace(archive, history=CommittedHistory(timeline, history)))
    node.agent.epoch = timeline
    assert await node.seed()
    assert [path.read_text() for path in node.wal_dir.glob("*.history")] == ([history] if history else [])


async def test_all_files_are_given_to_the_servers_user(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    owned = set()
    monkeypatch.setattr("holdfast.postgres.instance.resolve_os_user", lambda _: OsUser("", os.getuid(), os.getgid()))
    monkeypatch.setattr(os, "lchown", lambda path, *_: owned.add(path))
    node = Node(simulation)
    node.wal_dir = simulation.root / "volume"
    assert await node.seed()
    assert owned >= {*node.data_dir.rglob("*"), *node.wal_dir.rglob("*")}


async def test_seeding_needs_the_policy_and_the_primary_region(node: Node) -> None:
    node.archiver.is_standby_region = True
    assert await node.seed() is False
    node.archiver.is_standby_region = False
    node.agent.policy = Policy()
    assert await node.seed() is False
    assert node.events == []


async def test_own_tables_are_reused_up_to_the_size_of_the_backup(simulation: Simulation, node: Node) -> None:
    half = bytes(SECOND.size_bytes // 2)
    files = {"base/5/1": half, "base/5/2": half, "base/5/3": b"x", "base/5/4": b"", "base/pgsql_tmp/1": b""}
    write_files(simulation.node_dir / "data", files)
    assert await node.seed()
    assert node.events == [("seed.done", {"label": "second", "reused_files": 2})]
    assert list_tree(node.data_dir / "base") == {"5", "5/1", "5/2"}
    assert (node.data_dir / "base" / "5").stat().st_mode & 0o777 == 0o700
    assert simulation.stages["copying this node's files"] == [0, 0.25, 0.5]


async def test_own_link_is_not_followed_and_an_unreadable_file_is_skipped(simulation: Simulation, node: Node) -> None:
    write_files(simulation.node_dir / "data", {"base/5/1/directory": "", "base/5/3": ""})
    (simulation.node_dir / "data/base/5/2").symlink_to(simulation.node_dir / "superuser")
    assert await node.seed()
    assert {path.name: path.is_symlink() for path in node.data_dir.glob("base/5/*")} == {"2": True, "3": False}


@pytest.mark.parametrize(
    ("free_bytes", "reason"),
    [(SECOND.size_bytes - 1, "for backup"), (SECOND.size_bytes, "for the WAL"), (4 * SIZE - 1, "for the WAL")],
)
async def test_backup_and_wal_must_fit(simulation: Simulation, node: Node, free_bytes: int, reason: str) -> None:
    simulation.free_bytes = free_bytes
    await node.assert_fails(reason)


async def test_failure_is_recorded_and_leaves_no_files(simulation: Simulation) -> None:
    node = Node(simulation)
    node.agent.epoch = 4
    await node.assert_fails("epoch 4")
    simulation.results["initdb"] = ProgramResult(1, "", "I/O error")
    await Node(simulation).assert_fails("I/O error")
    for error in (BackupError("timeout"), OSError("no space")):
        simulation.engine.faults[name(3, 9)] = error
        await Node(simulation).assert_fails(str(error))
    simulation.engine.tablespaces = {"1": "/source"}
    await Node(simulation).assert_fails("tablespaces")


async def test_seeding_ends_only_after_ten_minutes_without_progress(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    times = []

    async def restore(_: PgBackRest, label: str, data_dir: Path, spaces: Path, progress: Any, **__: object) -> None:
        for fraction in (0.1, 0.2, 0.3, 0.3, 0.3):
            progress(fraction)
            times.append(now_s := loop.time() + 599)
            monkeypatch.setattr(loop, "time", lambda now_s=now_s: now_s)
            for _turn in range(3):
                await asyncio.sleep(0)

    monkeypatch.setattr(PgBackRest, "restore", restore)
    await node.assert_fails("no progress for 600 s")
    assert len(times) == 4
    assert node.simulation.stages == {"restoring backup second": [0.1, 0.2, 0.3]}
