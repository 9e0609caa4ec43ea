"""Archiving and the retention of WAL on one node (docs/internals/archiving.md), in simulated time."""

import asyncio
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.api.service import NotPrimaryError
from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.errors import BackupError, PostgresError
from holdfast.core.model.findings import Finding
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.backup import archive_writer, archiver
from holdfast.features.backup.archiver import Archiver
from holdfast.features.backup.operations import complete_archive
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.segments import SegmentFetcher
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.wal.retention import ARCHIVE_COMMAND_SLOT, ARCHIVE_SLOT, SECOND_ARCHIVE_SLOT
from holdfast.postgres.wal.timelines import build_placeholder, find_timeline_at, format_history_name, parse_history
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.features.backup.agents import KEYS
from tests.support.features.backup.history import ARCHIVE, SIZE, at, make_backup, name
from tests.support.features.backup.simulation import START_S, Simulation, simulation, write_files
from tests.support.simulated_time import in_simulated_time, running

__all__ = ["simulation"]


def render(number: int) -> bytes:
    return struct.pack("=8xQ", at(number)).ljust(SIZE, b"x")


@dataclass
class Report:
    cluster_id: str = "0a"
    archive: ArchiveState | None = None
    second_archive: ArchiveState | None = None
    archive_command_position: WalPosition | None = None


class Node:
    """An agent, its server and its peer n2. It begins as the primary of epoch 3, just after the end of `ARCHIVE`."""

    def __init__(self, simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
        self.simulation = simulation
        self.section = f'[backup]\nrepository = "{simulation.settings.repository}"\n'
        self.event_log = self
        self.epoch = 3
        self.timeline = 3
        self.history = ARCHIVE.history.text
        self.is_primary = True
        self.lsn = at(11)
        self.quorum_lag_bytes = 0
        self.uses_archive_command = False
        self.has_commits = False
        self.switch_count = 0
        self.slots: dict[str, int] = {}
        self.slot_error: Exception | None = None
        self.peer = Report()
        self.peer_segments: set[int] | None = set()
        """None if the peer does not respond."""
        self.cluster_state = SimpleNamespace(region=None, relay=None, data_nodes=("n1", "n2"), cluster_id="0a")
        self.remote: Any = None
        self.events: list[tuple[str, ...]] = []
        self.findings: list[Finding] = []
        layout = InstanceLayout(simulation.root / "data", simulation.root, None)
        self.wal_dir = layout.wal_dir
        write_files(self.wal_dir, {"00000003.history": self.history, "archive_status/other": ""})
        self.instance = Mock(node="n1", layout=layout, user=None, state_dir=simulation.root, password="", running=True)
        self.instance.installation = simulation.installation
        self.instance.system_identifier = simulation.repository.record.cluster.system_identifier
        self.instance.new_session.return_value = self.instance.get_session.return_value = self
        self.write(0.2)
        monkeypatch.setattr(archiver, "RetentionSlot", lambda _, slot_name: Slot(self, slot_name))
        monkeypatch.setattr(archive_writer, "sample_quorum_progress", self._sample)
        monkeypatch.setattr(archive_writer, "run_waldump", self._run_waldump)
        monkeypatch.setattr(SegmentFetcher, "fetch", lambda fetcher, path, _: self._fetch_segment(fetcher, path))

    @asynccontextmanager
    async def run(self, *, is_second: bool = False) -> AsyncIterator[Archiver]:
        self.settings = self.simulation.read_node_settings(self.section)
        self.dcs = MemoryDcs("main")
        nodes = {node: Mock() for node in ("n1", "n2", "witness")}
        agent: Any = self
        create = partial(Archiver, agent, self.instance, Mock(), nodes, partial(setattr, self, "findings"))
        service = create(create() if is_second else None)
        async with running(service.run()):
            await asyncio.sleep(3.5)
            yield service

    def write(self, segments: float) -> None:
        first = self.lsn // SIZE
        self.lsn = Lsn(self.lsn + at(segments))
        for number in range(first, self.lsn // SIZE + 1):
            timeline = find_timeline_at(at(number + 1), self.timeline, parse_history(self.history))
            write_files(self.wal_dir, {name(timeline, number): render(number)})

    def switch_timeline(self, timeline: int) -> None:
        self.history += f"\n{self.timeline}\t{self.lsn}\tfailover\n"
        self.epoch = self.timeline = timeline
        write_files(self.wal_dir, {format_history_name(timeline): self.history})
        self.write(0.1)

    @property
    def codes(self) -> list[str]:
        return [finding.code for finding in self.findings]

    @property
    def observation(self) -> object:
        status = ServerStatus.PRIMARY if self.is_primary else ServerStatus.STANDBY
        position = WalPosition(self.timeline, self.lsn)
        return SimpleNamespace(
            cluster_id="0a",
            cluster_state=self.cluster_state,
            state_problem=None,
            remote=self.remote,
            server=SimpleNamespace(status=status, position=position, history=parse_history(self.history)),
            peers={"n2": SimpleNamespace(report=self.peer), "witness": SimpleNamespace(report=None)},
        )

    def serves_writes(self) -> bool:
        return self.is_primary

    def record(self, kind: str, epoch: int, **details: str) -> None:
        self.events.append((kind, *details.values()))

    async def fetch(self, query: str, parameters: tuple[str, ...] = ()) -> list[tuple[object, ...]]:
        if "archive_mode" in query:
            return [(self.uses_archive_command, SIZE, parameters[0] in self.slots)]
        if "pg_switch_wal" not in query:
            return [("5/100",)]
        end_lsn = self.lsn
        self.switch_count += 1
        self.has_commits = False
        self.write(-self.lsn % SIZE / SIZE)
        return [(str(end_lsn),)]

    async def close(self) -> None: ...

    async def _sample(self, instance: object) -> object:
        return SimpleNamespace(epoch=self.timeline, flush_lsn=self.lsn, quorum_lsn=self.lsn - self.quorum_lag_bytes)

    async def _run_waldump(
        self, _: object, user: object, arguments: object, on_record: Callable[[str], None]
    ) -> object:
        if self.has_commits:
            on_record(f"rmgr: Transaction len 1, tx: 7, lsn: {self.lsn}, prev 0/0, desc: COMMIT")
        return (1 if "pg_waldump" in self.simulation.results else 0), ""

    async def _fetch_segment(self, fetcher: SegmentFetcher, path: Path) -> list[str] | None:
        number = int(path.name[16:], 16)
        if self.peer_segments is None:
            return list(fetcher.list_peers())
        if number not in self.peer_segments:
            return []
        write_files(path.parent, {path.name: render(number)})
        return None


@dataclass
class Slot:
    node: Node
    name: str

    async def retain(self, lsn: int | None) -> int:
        if self.node.slot_error is not None:
            raise self.node.slot_error
        previous = self.node.slots.get(self.name, at(9.5))
        self.node.slots[self.name] = max(previous, lsn or 0)
        return previous

    async def drop(self, session: object) -> None:
        self.node.slots.pop(self.name, None)


@pytest.fixture
def node(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(simulation, monkeypatch)


def list_new(simulation: Simulation) -> set[str]:
    return simulation.engine.segments - ARCHIVE.segments


async def read_stored(simulation: Simulation) -> ArchiveState:
    state = await simulation.repository.read_archive_state()
    assert state is not None
    return replace(state, archived_until_ms=None)


@in_simulated_time
async def test_primary_archives_up_to_the_quorum_and_publishes_its_progress(simulation: Simulation, node: Node) -> None:
    async with node.run() as service:
        assert (list_new(simulation), node.switch_count) == ({name(3, 11)}, 1)
        node.write(20)
        node.quorum_lag_bytes = 1
        node.dcs.set_fault(DcsFault.REFUSED)
        await asyncio.sleep(3)
        assert list_new(simulation) == {name(3, number) for number in range(11, 31)}
        assert (await read_stored(simulation), node.slots) == (ArchiveState(3, at(31)), {ARCHIVE_SLOT: at(31)})
        node.dcs.set_fault(DcsFault.NONE)
        await asyncio.sleep(17)
        assert (node.switch_count, node.codes) == (1, [])
        await asyncio.sleep(5)
        assert node.codes == ["wal_archive_lagging"]
        node.quorum_lag_bytes = 0
        await asyncio.sleep(3)
        assert service.state is not None
        assert (service.state.archived_lsn, node.codes) == (at(32), [])
        assert 1000 * START_S - 100 <= (service.state.archived_until_ms or 0) <= 1000 * START_S
        entry = await node.dcs.get(KEYS.archive)
        assert entry is not None
        assert ArchiveState.from_json(entry.value) == service.state
        report: Any = Report()
        assert service.extend_report(report) == replace(report, archive=service.state)
        view = service.build_view()
        assert (view.record, view.timeline, view.history) == (simulation.repository.record, 3, ARCHIVE.switches)
        assert (await simulation.repository.has_second(), view.is_standby_region) == (False, False)


@pytest.mark.parametrize(
    ("activity", "delay_s"),
    [("commit", 8), ("much WAL", 8), ("unreadable WAL", 8), ("request", 0), ("heartbeats", 300)],
)
@in_simulated_time
async def test_segment_is_switched_as_soon_as_a_restore_would_miss_something(
    simulation: Simulation, node: Node, monkeypatch: pytest.MonkeyPatch, activity: str, delay_s: int
) -> None:
    monkeypatch.setattr(archive_writer, "_MAX_IDLE_BYTES", at(0.5))
    async with node.run() as service:
        node.write(0.5 + (activity == "much WAL") / SIZE)
        node.has_commits = activity == "commit"
        if activity == "unreadable WAL":
            simulation.results["pg_waldump"] = Mock()
        if activity == "request":
            assert (await service.wait_until_archived(at(12))).archived_lsn == at(12)
            assert (await service.wait_until_archived(node.lsn)).archived_lsn == at(13)
            assert asyncio.get_running_loop().time() < 4
        else:
            await asyncio.sleep(delay_s - 3.5)
            assert (node.switch_count, node.codes) == (1, [])
            await asyncio.sleep(3 + (8 if activity == "heartbeats" else 0))
        assert (node.switch_count, list_new(simulation)) == (2, {name(3, 11), name(3, 12)})


@in_simulated_time
async def test_successor_writes_its_history_and_continues_from_the_point_of_divergence(
    simulation: Simulation, node: Node
) -> None:
    node.write(2)
    node.switch_timeline(6)
    simulation.engine.segments.add(name(3, 11))
    simulation.engine.faults[name(3, 11)] = BackupError("the archive has another copy")
    simulation.engine.contents["00000004.history"] = b"of a forced promotion"
    async with node.run():
        assert list_new(simulation) == {name(3, 11), name(3, 12), name(6, 13)}
        assert {file[7]: text.decode() for file, text in simulation.engine.contents.items() if "." in file} == {
            "4": "of a forced promotion",
            "5": build_placeholder(5),
            "6": node.history,
        }
        assert await simulation.repository.read_history() == CommittedHistory(6, node.history)
        assert await read_stored(simulation) == ArchiveState(6, at(14))


@pytest.mark.parametrize("has_backups", [False, True])
@in_simulated_time
async def test_archiving_without_a_stored_position_begins_in_the_current_segment(
    simulation: Simulation, node: Node, has_backups: bool
) -> None:
    await simulation.repository.store.delete_directory("progress" if has_backups else "")
    async with node.run() as service:
        if not has_backups:
            assert (service.is_enabled, node.slots, node.switch_count) == (False, {}, 0)
            with pytest.raises(BackupError, match="holdfast backup create"):
                await service.wait_until_archived(at(11))
            assert (await service.enable()).record.cluster == simulation.repository.record.cluster
            assert ARCHIVE_SLOT in node.slots
        state = await service.wait_until_archived(at(11.1))
        assert (state.archived_lsn, state.gaps) == (at(12), has_backups * (WalGap(Lsn(0), at(11)),))
        assert simulation.engine.contents.keys() == {name(3, 11), "00000003.history"}


@in_simulated_time
async def test_missing_segment_comes_from_a_peer_or_becomes_a_gap_that_a_backup_closes(
    simulation: Simulation, node: Node
) -> None:
    def lose(*numbers: int) -> None:
        node.write(len(numbers))
        for number in numbers:
            (node.wal_dir / name(3, number)).unlink()

    simulation.engine.segments.add(name(3, 15))
    async with node.run():
        node.peer_segments = {12}
        lose(12, 13, 14, 15)
        await asyncio.sleep(3)
        gap = WalGap(at(13), at(15))
        assert (await read_stored(simulation), node.codes) == (
            ArchiveState(3, at(16), gaps=(gap,)),
            ["wal_archive_gap"],
        )
        assert node.events == [("archive.fetched", name(3, 12)), ("archive.gap", name(3, 13))]
        assert not list(simulation.root.glob("archiver/spool/*"))
        await simulation.repository.add_backup(make_backup("after", 3, 15, 15))
        node.peer_segments = None
        node.write(1)
        lose(17)
        await asyncio.sleep(59)
        assert await read_stored(simulation) == ArchiveState(3, at(17))
        assert await simulation.repository.list_closed_gaps() == [gap]
        assert (node.codes, "from n2." in node.findings[0].detail) == (["wal_archive_failing"], True)
        await asyncio.sleep(4)
        assert (await read_stored(simulation)).gaps == (WalGap(at(17), at(18)),)


@in_simulated_time
async def test_failure_is_reported_after_a_while_and_fails_a_waiting_backup_much_later(
    simulation: Simulation, node: Node
) -> None:
    loop = asyncio.get_running_loop()
    async with node.run() as service:
        simulation.engine.segments.add(name(3, 12))
        simulation.engine.faults[name(3, 12)] = BackupError("no space")
        node.write(2)
        await asyncio.sleep(9)
        assert service.state is not None
        assert (node.codes, service.state.error, service.state.archived_lsn) == ([], "no space", at(12))
        await asyncio.sleep(3)
        assert node.codes == ["wal_archive_failing"]
        began_s = loop.time()
        with pytest.raises(BackupError, match="no space"):
            await service.wait_until_archived(at(13))
        assert loop.time() - began_s == pytest.approx(120, abs=0.3)
        for subject, attribute, value in ((node.instance, "running", False), (node, "epoch", 4)):
            node.instance.running = True
            loop.call_later(1, setattr, subject, attribute, value)
            with pytest.raises(NotPrimaryError):
                await service.wait_until_archived(at(13))
        node.epoch = 3
        simulation.engine.faults.clear()
        await asyncio.sleep(3)
        assert (node.codes, service.state.error, service.state.archived_lsn) == ([], None, at(14))


@in_simulated_time
async def test_deposed_primary_archives_nothing(simulation: Simulation, node: Node) -> None:
    await simulation.repository.write_history(CommittedHistory(4, ""))
    async with node.run():
        await asyncio.sleep(11)
        assert (list_new(simulation), node.codes) == (set(), ["wal_archive_failing"])
        assert "timeline 4" in node.findings[0].detail


@pytest.mark.parametrize(
    ("state", "released"),
    [(ArchiveState(3, at(10)), 10), (ArchiveState(4, at(12)), 12), (ArchiveState(2, at(12)), 9.5)],
)
@in_simulated_time
async def test_standby_retains_the_wal_that_its_peers_have_not_archived(
    simulation: Simulation, node: Node, state: ArchiveState, released: float
) -> None:
    node.is_primary = False
    node.peer = Report("another cluster", state)
    async with node.run() as service:
        assert (service.state, node.slots) == (None, {})
        node.peer = Report(archive=state, second_archive=ArchiveState(9, at(99)))
        await asyncio.sleep(2)
        node.peer = Report(archive=replace(state, archived_lsn=at(1)))
        await asyncio.sleep(2)
        assert (service.state, node.slots, node.codes) == (state, {ARCHIVE_SLOT: at(released)}, [])
        assert (list_new(simulation), await node.dcs.get(KEYS.archive)) == (set(), None)
        with pytest.raises(NotPrimaryError):
            await service.enable()


@in_simulated_time
async def test_standby_reports_what_would_keep_it_from_archiving(simulation: Simulation, node: Node) -> None:
    node.is_primary = False
    node.slots[ARCHIVE_SLOT] = at(9)
    async with node.run() as service:
        assert service.is_enabled
        await simulation.repository.store.delete("repository.json")
        node.slot_error = PostgresError("all slots are in use")
        await asyncio.sleep(5)
        assert node.codes == []
        await asyncio.sleep(7)
        assert node.codes == ["wal_retention_failed", "repository_unusable"]
        simulation.set_cluster("0a", 17, created_ms=1)
        node.slot_error = None
        await asyncio.sleep(12)
        assert (node.codes, (await service.get_repository()).record) == ([], simulation.repository.record)
    node.section = ""
    node.peer = Report(archive=ARCHIVE.mark)
    async with node.run() as service:
        assert (service.is_enabled, node.slots, node.codes) == (False, {}, ["repository_unusable"])


@in_simulated_time
async def test_second_repository_has_its_own_slot_and_state(simulation: Simulation, node: Node) -> None:
    node.section = f'[backup]\nrepository = "/first"\nsecond.repository = "{simulation.settings.repository}"'
    node.uses_archive_command = True
    node.slots[ARCHIVE_COMMAND_SLOT] = 1
    node.peer = Report(archive=ArchiveState(9, at(99)))
    async with node.run(is_second=True) as service:
        await asyncio.sleep(1)
        report: Any = Report()
        assert service.extend_report(report) == replace(report, second_archive=service.state)
        assert node.slots == {ARCHIVE_COMMAND_SLOT: 1, SECOND_ARCHIVE_SLOT: at(12)}
        assert (await simulation.repository.has_second(), await node.dcs.get(KEYS.archive)) == (True, None)


@in_simulated_time
async def test_new_primary_queues_the_segments_that_the_operators_command_may_lack(node: Node) -> None:
    node.section = ""
    node.uses_archive_command = True
    node.is_primary = False
    node.peer = Report(archive_command_position=WalPosition(3, at(11)))
    node.write(4)
    for number in (11, 12):
        (node.wal_dir / name(3, number)).unlink()
    async with node.run() as service:
        assert (service.command_position, node.slots) == (WalPosition(3, at(11)), {ARCHIVE_COMMAND_SLOT: at(11)})
        node.switch_timeline(4)
        node.is_primary = True
        await asyncio.sleep(3)
        assert node.events == [
            ("archive.incomplete", name(3, 11), name(3, 12)),
            ("archive.queued", name(3, 13), name(3, 14)),
        ]
        assert (service.command_position, node.switch_count) == (WalPosition(4, at(13)), 1)
        write_files(node.wal_dir / "archive_status", {f"{name(3, 13)}.done": ""})
        await asyncio.sleep(2)
        assert node.slots == {ARCHIVE_COMMAND_SLOT: at(14)}
        node.uses_archive_command = False
        node.instance.postmaster_pid = 2
        await asyncio.sleep(1)
        assert (service.command_position, node.slots) == (None, {})


@in_simulated_time
async def test_demoted_region_completes_its_archive_and_continues_after_a_gap(
    simulation: Simulation, node: Node
) -> None:
    node.is_primary = False
    node.peer = Report(archive=ARCHIVE.mark)
    node.cluster_state.region = Region(1, 2, "other", "0b", ())
    node.remote = Mock()
    node.remote.region.state.epoch = 4
    node.write(1)
    final_lsn = node.lsn
    node.switch_timeline(4)
    node.epoch = 3
    async with node.run() as service:
        assert (service.is_standby_region, list_new(simulation)) == (True, set())
        node.cluster_state.relay = "n1"
        await asyncio.sleep(2)
        assert list_new(simulation) == {name(3, 11)}
        node.write(5)
        await asyncio.sleep(3)
        assert list_new(simulation) == {name(3, 11), name(4, 12)}
        assert await read_stored(simulation) == ArchiveState(4, at(13), final_lsn=final_lsn)
        assert await simulation.repository.read_history() == CommittedHistory(4, node.history, 3)
        assert (node.slots, node.codes, node.switch_count) == ({ARCHIVE_SLOT: node.lsn}, [], 0)
        assert await node.dcs.get(KEYS.archive) is not None
        (node.wal_dir / name(4, 14)).unlink()
        node.cluster_state.region = Region(1, 3, "other", "0b", ())
        node.switch_timeline(5)
        node.is_primary = True
        await asyncio.sleep(3)
        assert await read_stored(simulation) == ArchiveState(5, at(18), gaps=(WalGap(at(13), at(15)),))
        assert node.events == [("archive.gap", name(4, 13))]


@in_simulated_time
async def test_first_epoch_has_no_history_file(simulation: Simulation, node: Node) -> None:
    await simulation.set_archive(replace(ARCHIVE, history=CommittedHistory(1, ""), mark=ArchiveState(1, at(11))))
    node.epoch = node.timeline = 1
    node.history = ""
    node.write(0)
    async with node.run():
        assert simulation.engine.contents.keys() == {name(1, 11)}
        assert await simulation.repository.read_history() == CommittedHistory(1, "")


async def test_wal_of_a_stopped_server_is_archived_unless_a_segment_is_missing(
    simulation: Simulation, node: Node
) -> None:
    async def complete(end_lsn: Lsn) -> str | None:
        end = WalPosition(4, end_lsn)
        return await complete_archive(simulation.repository, lambda _: node.wal_dir, end, node.history, 7)

    node.write(1)
    node.switch_timeline(4)
    node.write(2)
    assert (await complete(at(11)), await simulation.repository.read_history()) == (None, ARCHIVE.history)
    (node.wal_dir / name(4, 13)).unlink()
    assert await complete(node.lsn) == name(4, 13)
    assert await simulation.repository.read_archive_state() == ARCHIVE.mark
    simulation.engine.segments.add(name(4, 13))
    assert await complete(node.lsn) is None
    assert simulation.engine.contents.keys() == {name(3, 11), name(4, 12), name(4, 14)}
    assert await simulation.repository.read_archive_state() == ArchiveState(4, at(15), 7)
    assert await simulation.repository.read_history() == CommittedHistory(4, node.history)
