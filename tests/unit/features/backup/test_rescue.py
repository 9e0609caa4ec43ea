"""The rescue job, from the choice of the event to the transfer of the rows, with a model of the table's past."""

import asyncio
import stat
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import psycopg
import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.archived_wal import open_archived_wal
from holdfast.features.backup.rescue import extraction, service, source, standby
from holdfast.features.backup.rescue.cascades import Dependent
from holdfast.features.backup.rescue.extraction import PastTable, open_extraction
from holdfast.features.backup.rescue.operations import rescue_table
from holdfast.features.backup.rescue.standby import ArchiveStandby, StoppedStandby, Workspace
from holdfast.features.backup.rescue.types import (
    END_OF_DATA,
    EventKind,
    LoadRequest,
    RescuedTable,
    RescueRequest,
    RescueResult,
    RescueSubject,
    SourceTable,
    TableEvent,
)
from holdfast.features.backup.timeouts import REPLAY_STALL_TIMEOUT_S
from holdfast.postgres.stepwise_replay import ReplayState
from tests.support.features.backup.agents import run_cluster
from tests.support.features.backup.history import ARCHIVE, SIZE, Record, at, name, remove, second
from tests.support.features.backup.simulation import START_S, Server, Simulation, simulation, write_files
from tests.support.simulated_time import in_simulated_time

__all__ = ["simulation"]

DROP, TRUNCATE, REWRITE, TIME = EventKind
SUBJECT = RescueSubject(5, "UTF8", "public", "t", at(11))
TABLE = SourceTable(10, False, False, ())
REFERENCING = [Dependent(("public", "child"), True)]


class Past:
    """The relations of table ``t`` and the table ``other``, and the standby that replays their changes.

    A transaction's ID is ten times its position.
    """

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.heaps = {"t": True}
        """Whether each relation of the table is logged."""
        self.changes: list[tuple[Lsn, str, str | None]] = []
        self.lsn = 0
        simulation.answers["FROM pg_database"] = [("shop",)]

    def commit(self, position: float, kind: EventKind, *relations: str, locked_oid: int = 20_000) -> TableEvent:
        xid = round(10 * position)
        self.lsn = at(position)
        files = " ".join(str(self._get_file(relation)) for relation in relations or ("t",))
        new_file = {DROP: None, TRUNCATE: f"base/5/{xid}", REWRITE: f"base/5/{locked_oid}"}[kind]
        self.changes += [(at(position), relation, new_file) for relation in relations or ("t",)]
        description = f"COMMIT {second(position):%Y-%m-%d %H:%M:%S.%f} UTC; rels: {files}"
        lock = Record(Lsn(at(position) - 32), "Standby", f"LOCK xid {xid} db 5 rel {locked_oid}")
        self.simulation.records += [lock, Record(at(position), "Transaction", description, xid)]
        return TableEvent(kind, xid, at(position), round(1000 * position))

    def _get_file(self, relation: str) -> str | None:
        files = [file for lsn, changed, file in self.changes if changed == relation and lsn < self.lsn]
        return files[-1] if files else f"base/5/{30_000 + len(relation)}"

    def _list(self, relations: dict[str, bool]) -> list[source.Heap]:
        files = {relation: self._get_file(relation) for relation in relations}
        return [source.Heap(1, "public", r, relations[r], file, [int(file[7:])]) for r, file in files.items() if file]

    async def list_heaps(self, *_: object) -> list[source.Heap]:
        return self._list(self.heaps)

    async def list_other_heaps(self, session: object, own: object, files: set[str]) -> list[source.Heap]:
        return [heap for heap in self._list({"other": False}) if heap.file in files]

    async def find_files(self, session: object, heaps: Sequence[source.Heap]) -> list[str | None]:
        return [self._get_file(heap.name) for heap in heaps]

    def create_standby(self, server: Server, wal: object, redo_lsn: Lsn, reserve_bytes: int) -> AsyncMock:
        async def stop() -> StoppedStandby:
            return StoppedStandby(server, redo_lsn, Lsn(self.lsn), None, {5: {30_001, 40_000}})

        return AsyncMock(
            server=server,
            start=AsyncMock(side_effect=lambda: server.spawn({})),
            replay_to=AsyncMock(side_effect=lambda lsn, _: setattr(self, "lsn", lsn)),
            replay_record=AsyncMock(side_effect=lambda lsn, _: setattr(self, "lsn", lsn + 1)),
            stop=stop,
        )

    def stop_delayed(self, position: float, commit_ms: float | None) -> StoppedStandby:
        data_dir = self.simulation.root / "delayed"
        write_files(data_dir, self.simulation.engine.files | {f"base/5/{n}": "rows" for n in (1259, 30_001, 40_000)})
        return StoppedStandby(
            Mock(data_dir=data_dir), at(int(position)), at(position), commit_ms, {5: {30_001, 40_000}}
        )

    def open(self, **options: Any) -> Any:
        simulation = self.simulation
        workspace = Workspace(simulation.installation, None, simulation.root / "rescue", 100)
        request = RescueRequest("shop", "t", **options)
        return open_extraction(simulation.repository, workspace, request, SUBJECT, simulation.progress)

    async def find(self, delayed: StoppedStandby | None = None, **options: Any) -> tuple[PastTable, str | None]:
        async with self.open(**options) as rescue:
            return await rescue.find(delayed), rescue.backup and rescue.backup.label

    def install_psql(self, script: str) -> None:
        simulation = self.simulation
        simulation.installation = replace(simulation.installation, bin_dir=simulation.root)
        write_files(simulation.root, {"psql": f"#!/bin/sh\n{script}"})
        (simulation.root / "psql").chmod(0o700)


@pytest.fixture
def past(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> Past:
    past = Past(simulation)
    monkeypatch.setattr(extraction, "ArchiveStandby", past.create_standby)
    for function in ("list_heaps", "list_other_heaps", "find_files"):
        monkeypatch.setattr(source, function, getattr(past, function))
    results = {"describe_table": TABLE, "list_referencing_tables": REFERENCING, "list_dependent_objects": ("view v",)}
    for function, result in {**results, "prepare_export": ("COPY", 8)}.items():
        monkeypatch.setattr(source, function, AsyncMock(return_value=result))
    return past


async def test_newest_drop_or_truncate_is_found_behind_rewrites_and_newer_backups(past: Past) -> None:
    early = past.commit(3.1, TRUNCATE)
    truncation = past.commit(7.6, TRUNCATE)
    past.commit(8.3, TRUNCATE, "other")
    rewrite = past.commit(9.1, REWRITE)
    past.commit(9.3, TRUNCATE, locked_oid=1259)
    async with past.open() as rescue:
        found = await rescue.find(None)
        assert (found.event, found.dependents, found.dropped_objects) == (truncation, [], ())
        assert (rescue.backup.label, rescue.events) == ("first", [early, truncation, rewrite])
    for event, label in ((early, "first"), (rewrite, "second")):
        found, backup = await past.find(xid=event.xid)
        assert (found.event, backup) == (event, label)


@pytest.mark.parametrize(
    ("relations", "partitions", "objects"), [(("t", "p2"), (), ("view v",)), (("p2",), ("public.p2",), ())]
)
async def test_drop_names_its_partitions_and_what_else_it_removed(
    past: Past, relations: tuple[str, ...], partitions: tuple[str, ...], objects: tuple[str, ...]
) -> None:
    past.heaps["p2"] = True
    event = past.commit(9.1, DROP, *relations, "other")
    found, _ = await past.find()
    others = [Dependent(("public", "other"), False)]
    assert found == PastTable(replace(event, partitions=partitions), TABLE, found.heaps, others, objects)
    assert tuple(heap.name for heap in found.heaps) == relations


@pytest.mark.parametrize(
    ("time_ms", "commit_ms", "label", "xid"),
    [(7999, 8000, "first", 80), (8000, None, "second", 704), (8600, 8600, None, 703), (8599, 8600, "second", 703)],
)
async def test_time_selects_the_next_commit_from_the_newest_earlier_starting_point(
    past: Past, time_ms: int, commit_ms: int | None, label: str | None, xid: int
) -> None:
    past.commit(8, TRUNCATE, "other")
    found, backup = await past.find(past.stop_delayed(8.7, commit_ms), time_ms=time_ms)
    assert (found.event.kind, found.event.xid, found.dependents, backup) == (TIME, xid, REFERENCING, label)


async def test_delayed_standby_is_used_for_events_after_its_position_unless_it_fails(past: Past) -> None:
    event = past.commit(9.1, DROP)
    for position, label in ((9.1, None), (9.2, "second")):
        found, backup = await past.find(past.stop_delayed(position, None))
        assert (found.event, backup) == (event, label)
    past.simulation.invalid_lsns = {at(3.5)}
    assert (await past.find(past.stop_delayed(3.1, None)))[1] == "second"


async def test_impossible_rescue_is_refused_with_the_reason(simulation: Simulation, past: Past) -> None:
    async def assert_refused(error_type: type[Exception], detail: str, **options: Any) -> None:
        with pytest.raises(error_type, match=detail):
            await past.find(**options)
        assert not (simulation.root / "rescue").exists()

    await assert_refused(BackupError, r"truncated since .*00:00:02.*rows, use --time$")
    await assert_refused(BackupError, "by transaction 7 ", xid=7)
    await assert_refused(BackupError, "time precedes .*00:00:02", time_ms=1999)
    past.commit(8.3, REWRITE)
    past.commit(8.4, REWRITE, locked_oid=20_001)
    await assert_refused(BackupError, "Transaction 84 rewrote")
    event = past.commit(9.1, DROP)
    await assert_refused(ConfigurationError, r"public\.t did not exist", time_ms=9200)
    await simulation.set_archive(remove(name(3, 10)))
    await assert_refused(BackupError, name(3, 10))
    past.heaps["t"] = False
    await assert_refused(BackupError, r"public\.t was unlogged", xid=event.xid)
    simulation.answers["FROM pg_database"] = []
    await assert_refused(ConfigurationError, "shop did not exist", xid=event.xid)
    simulation.answers["FROM pg_database"] = psycopg.OperationalError("lost")
    await assert_refused(PostgresError, "lost", xid=event.xid)
    simulation.free_bytes = 5099
    await assert_refused(HostEnvironmentError, "5,100", xid=event.xid)


async def test_copy_of_the_delayed_standby_has_only_the_catalog_and_the_table(
    simulation: Simulation, past: Past
) -> None:
    async def receive(chunks: AsyncIterator[bytes]) -> None:
        assert [chunk async for chunk in chunks] == [b"row\n"]
        files = {path.name: path.read_bytes() for path in simulation.server.data_dir.glob("base/5/*")}
        assert files == {"1259": b"rows", "30001": b"rows", "40000": bytes(4)}
        raise BackupError("incomplete")

    simulation.engine.restored = ARCHIVE.backups[-1]
    simulation.records = [record for record in simulation.records if record.lsn >= at(9)]
    past.install_psql("echo row; echo bad page >&2; exit 1")
    past.commit(9.1, DROP)
    async with past.open() as rescue:
        found = await rescue.find(past.stop_delayed(9, None))
        with pytest.raises(BackupError, match=r"public\.t.*bad page"):
            await rescue.export(found, receive)
    assert simulation.stages["Copying the rows"] == [0.5]


async def test_job_on_a_standby_sends_the_rows_to_the_primary(
    simulation: Simulation, past: Past, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def load_table(connection: object, request: LoadRequest, chunks: AsyncIterator[bytes]) -> RescuedTable:
        assert b"".join([chunk async for chunk in chunks]) == (b"" if request.check_only else b"row\n" + END_OF_DATA)
        assert request.subject == resolve.return_value
        return RescuedTable(request.into_schema, "t", "app", None if request.check_only else 1, (), ())

    async def rescue(**options: Any) -> RescueResult:
        return await rescue_table(cluster, RescueRequest("shop", "t", **options), None, simulation.progress)

    cluster: Any
    past.install_psql("echo row")
    earlier = past.commit(8.3, TRUNCATE)
    event = past.commit(9.1, DROP)
    monkeypatch.setattr(service, "create_session", MagicMock())
    monkeypatch.setattr(service, "AgentClient", lambda *_: cluster.agent_client("n1"))
    monkeypatch.setattr(service, "connect_admin", AsyncMock(return_value=MagicMock(**{"__aexit__.return_value": None})))
    monkeypatch.setattr(
        service, "resolve_subject", resolve := AsyncMock(return_value=replace(SUBJECT, end_lsn=at(10.6)))
    )
    monkeypatch.setattr(service, "load_table", load_table)
    async with run_cluster(simulation) as cluster:
        copy = RescuedTable("rescue_91", "t", "app", 1, (), ())
        assert await rescue() == RescueResult("public.t", event, (earlier,), "n2", "second", copy, (), ("view v",))
        assert simulation.server.replayed[-1].end_lsn == event.lsn
        assert (await rescue(dry_run=True, into_schema="copies")).copy == replace(copy, schema="copies", rows=None)
        assert cluster.events == [("n1", "table.rescued", {"copy": "shop.rescue_91.t", "rows": 1})]
        with pytest.raises(BackupError, match="in the future"):
            await rescue(time_ms=1000 * simulation.now_s)
        resolve.side_effect = psycopg.OperationalError("lost")
        with pytest.raises(BackupError, match="on the primary: lost"):
            await rescue(time_ms=1000 * START_S)
        cluster.leader = "n2"
        with pytest.raises(BackupError, match="n1 is not the primary"):
            await rescue()
        cluster.leader = None
        with pytest.raises(BackupError, match="no primary"):
            await rescue()


@in_simulated_time
async def test_standby_receives_exactly_the_wal_before_its_target_and_fails_only_without_progress(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_state(_: object) -> ReplayState:
        result = faults.pop() if faults else None
        if isinstance(result, Exception):
            raise result
        return ReplayState(Lsn(min(replay.provided_lsn, at(9.7))), 9500, False, result == "paused")

    faults: list[Any] = ["paused", psycopg.OperationalError("starting up")]
    monkeypatch.setattr(standby, "read_replay_state", read_state)
    monkeypatch.setattr(standby, "read_child_titles", lambda _: {})
    monkeypatch.setattr(standby, "_POLL_S", 10)
    data_dir = simulation.root / "data"
    write_files(
        data_dir, simulation.engine.files | dict.fromkeys(("pg_wal/stale", "pg_tblspc/1", "postmaster.pid"), "")
    )
    server = Server("rescue", simulation.installation, None, data_dir, simulation.root, simulation.root)
    fetch = simulation.engine.fetch_wal
    async with open_archived_wal(ARCHIVE, fetch, simulation.installation, simulation.root / "wal") as wal:
        replay = ArchiveStandby(server, wal, at(7.1), 100)
        await replay.start()
        modes = [stat.S_IMODE(path.stat().st_mode) for path in (data_dir, data_dir / "pg_tblspc")]
        assert (modes, (data_dir / "postmaster.pid").exists()) == ([0o700, 0o500], False)
        await replay.replay_to(at(9), simulation.progress)
        assert {path.name for path in data_dir.glob("pg_wal/*")} == {name(3, 7), name(3, 8), "00000003.history"}
        simulation.engine.contents[name(3, 9)] = bytes(SIZE // 2) + bytes([32]) + bytes(SIZE // 2 - 1)
        await replay.replay_record(at(9.5), simulation.progress)
        assert (replay.provided_lsn, simulation.stages) == (at(9.5) + 32, {"Replaying the catalog": [0, 0]})
        began_s = asyncio.get_running_loop().time()
        with pytest.raises(PostgresError, match=str(at(10))):
            await replay.replay_to(at(10), simulation.progress)
        assert asyncio.get_running_loop().time() - began_s == pytest.approx(REPLAY_STALL_TIMEOUT_S, abs=30)
        simulation.free_bytes = 99
        with pytest.raises(HostEnvironmentError, match="99 bytes"):
            await replay.poll()
        simulation.free_bytes = 100
        simulation.answers = {"FROM pg_database": [(5, "shop")], "SELECT relfilenode": [(40_000,)]}
        assert await replay.stop() == StoppedStandby(server, at(8.2), at(8.2), 9500, {5: {40_000}})
        assert (server.is_running, stat.S_IMODE((data_dir / "pg_tblspc").stat().st_mode)) == (False, 0o700)
