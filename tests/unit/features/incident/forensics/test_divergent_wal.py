"""The steps before a salvage: copying of evidence, scanning of WAL, and preparation of the copy."""

import contextlib
import os
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport, SalvageResult, WalAnalysisFailure
from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition
from holdfast.features.incident.lost import divergent_wal, service, wal_scan
from holdfast.features.incident.lost.salvage import isolated_server
from holdfast.postgres.instance import Instance
from holdfast.postgres.wal.timelines import DivergencePoint
from tests.support.agent.context import fake, now_s, returning
from tests.support.postgres.files import SEGMENT_BYTES, build_control, name_segment, read_tree, write_tree
from tests.support.postgres.scripted import ScriptedServer
from tests.support.simulated_time import in_simulated_time


def at(segments: float) -> Lsn:
    return Lsn(int(segments * SEGMENT_BYTES))


class Waldump:
    """The output for WAL in which transaction 7 inserts a row at 20.625 segments, and commits at 20.75."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.records = {
            at(20.625): ("Heap", 7, "INSERT off 2 flags 0x00, blkref #0: rel 1663/5/9 blk 3"),
            at(20.75): ("Transaction", 7, "COMMIT 2026-01-01 00:00:00.0 UTC"),
        }
        self.damage = at(99)
        self.starts: list[float] = []
        """Where the reads began, in segments."""
        monkeypatch.setattr(wal_scan, "run_waldump", returning(self._run))
        monkeypatch.setattr(wal_scan, "stream_waldump", self._stream)

    def _run(
        self, installation: None, user: None, arguments: list[str], feed: Callable[[str], None]
    ) -> tuple[int, str]:
        start, end = (Lsn.parse(arguments[arguments.index(option) + 1]) for option in ("-s", "-e"))
        self.starts.append(start / SEGMENT_BYTES)
        is_damaged = start <= self.damage < end
        for lsn, (rmgr, xid, text) in sorted(self.records.items()):
            if start <= lsn < (self.damage if is_damaged else end) and arguments[0] in ("-p", f"--rmgr={rmgr}"):
                feed(f"rmgr: {rmgr} len (rec/tot): 1/1, tx: {xid:10}, lsn: {lsn}, prev 0/0, desc: {text}")
        return (1, "damaged") if is_damaged else (0, "")

    async def _stream(
        self, installation: None, user: None, arguments: list[str], feed: Callable[[list[str]], Awaitable[None]]
    ) -> tuple[int, str]:
        lines: list[str] = []
        result = self._run(installation, user, arguments, lines.append)
        for line in lines:
            await feed([line])
        return result


@pytest.fixture
def waldump(monkeypatch: pytest.MonkeyPatch) -> Waldump:
    return Waldump(monkeypatch)


@pytest.fixture
def instance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Instance:
    instance = ScriptedServer(tmp_path, monkeypatch).instance
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    for module in (divergent_wal, isolated_server):
        monkeypatch.setattr(module, "run_in_thread", returning(lambda function, *arguments: function(*arguments)))
    monkeypatch.setattr(divergent_wal, "read_control", returning(lambda *arguments: build_control()))
    monkeypatch.setattr(divergent_wal, "connect", returning(lambda conninfo: psycopg.OperationalError()))
    write_tree(instance.layout.wal_dir, {name_segment(1, number): "wal" for number in (19, 20, 21)})
    return instance


@pytest.mark.parametrize(
    ("oldest", "running", "damage", "starts", "error"),
    [
        (2, 20.25, None, [20.5, 20, 20.25], ""),
        (2, 16.25, None, [20.5, 20, 19, 16, 16.25], ""),
        (2, None, None, [20.5, 20, 19, 16, 4, 2, 2], ""),
        (18, None, 18.5, [20.5, 20, 19, 18, 19], ""),
        (20, None, 20.25, [20.5, 20, 20.5], ""),
        (20, None, 20.875, [20.5, 20, 20], "damaged"),
    ],
)
@in_simulated_time
async def test_earlier_wal_is_read_in_growing_windows_until_the_transactions_had_not_begun(
    instance: Instance,
    waldump: Waldump,
    oldest: int,
    running: float | None,
    damage: float | None,
    starts: list[float],
    error: str,
) -> None:
    if running:
        waldump.records[at(running)] = ("Standby", 0, "RUNNING_XACTS nextXid 7 latestCompletedXid 6")
    waldump.damage = at(damage or 99)
    segments = [Path(name_segment(1, number)) for number in range(oldest, 21)]
    scan = wal_scan.WalScan(instance, segments, DivergencePoint(1, at(20.5)), at(21), SEGMENT_BYTES)
    fractions: list[float | None] = []
    wal, message = await scan.run(None, lambda _, fraction: fractions.append(fraction))
    assert (waldump.starts, message, wal.writes) == (starts, error, [])
    assert [(t.xid, t.is_partial) for t in wal.list_transactions()] == [(7, running is None)]
    assert fractions[-1] == (20.75 - starts[-1]) / (21 - starts[-1])
    assert not running or fractions[1] == 0


async def analyze(instance: Instance, divergence: float = 20.5, timeline: int = 2, encryptor: Any = None) -> Any:
    source = fake(timeline=timeline, history=(TimelineSwitch(1, at(divergence)),))
    end = WalPosition(1, at(21.5))
    return await service.report_lost_transactions(instance, end, source, "", lambda *_: None, encryptor)


@pytest.fixture
def salvages(monkeypatch: pytest.MonkeyPatch) -> list[SalvageResult]:
    """Return the results that the following salvages have, one each."""
    results: list[SalvageResult] = []

    def create(instance: Instance, report: LostTransactionReport, *arguments: object) -> Any:
        assert report.salvage is not None
        assert not report.salvage.is_complete
        assert report in divergent_wal.read_lost_transaction_reports(instance.state_dir)
        return fake(run=returning(lambda: replace(report, salvage=results.pop() if results else None)))

    monkeypatch.setattr(divergent_wal, "SalvageJob", create)
    return results


@pytest.mark.usefixtures("waldump", "salvages")
@pytest.mark.parametrize(("free_bytes", "numbers"), [(12, [20, 21]), (11, [])])
@in_simulated_time
async def test_evidence_has_the_divergent_wal_if_it_fits_twice_and_the_end_of_the_newest_log(
    instance: Instance, monkeypatch: pytest.MonkeyPatch, free_bytes: int, numbers: list[int]
) -> None:
    monkeypatch.setattr(divergent_wal, "get_free_bytes", lambda path: free_bytes)
    monkeypatch.setattr(divergent_wal, "_SERVER_LOG_BYTES", 3)
    write_tree(instance.layout.log_dir, {"a.log": "old", "b.log": "the end"})
    os.utime(instance.layout.log_dir / "a.log", (1, 1))
    write_tree(instance.layout.data_dir, {"a.conf": "primary_conninfo = 'password=secret'", "pg_wal/2.history": ""})
    report = await analyze(instance)
    files = read_tree(Path(report.evidence_dir))
    wal = {f"pg_wal/{name_segment(1, number)}" for number in numbers}
    assert files.keys() == {"lost.json", "pg_control", "a.conf", "server.log", "pg_wal/2.history", *wal}
    assert (files["server.log"], "secret" in str(files["a.conf"]), bool(report.omitted)) == ("end", False, not numbers)
    assert [(t.xid, t.timeline) for t in report.transactions] == [(7, 1)]
    assert [path.stat().st_mode & 0o777 for path in (instance.state_dir / "evidence").iterdir()] == [0o700]


@pytest.mark.usefixtures("waldump")
@pytest.mark.parametrize(
    ("first", "divergence", "is_repeated", "count"),
    [
        (SalvageResult(True), 20.5, False, 1),
        (SalvageResult(False, rows=1), 20.5, False, 1),
        (SalvageResult(False), 20.5, True, 1),
        (SalvageResult(True), 20.25, True, 2),
    ],
)
@in_simulated_time
async def test_salvage_of_the_same_wal_is_repeated_only_if_it_had_no_result(
    instance: Instance,
    salvages: list[SalvageResult],
    first: SalvageResult,
    divergence: float,
    is_repeated: bool,
    count: int,
) -> None:
    second = SalvageResult(True, rows=9)
    salvages += [second, first]
    await analyze(instance)
    assert (await analyze(instance, divergence, timeline=3)).salvage == (second if is_repeated else first)
    assert len(divergent_wal.list_report_files(instance.state_dir)) == count


@in_simulated_time
async def test_ten_reports_are_kept_and_one_without_client_transactions_has_no_salvage(
    instance: Instance, waldump: Waldump
) -> None:
    waldump.records[at(20.25)] = ("Standby", 0, "RUNNING_XACTS nextXid 7 latestCompletedXid 6")
    del waldump.records[at(20.625)]
    for number in range(10):
        write_tree(instance.state_dir, {f"evidence/{number}/lost.json": "damaged"})
        os.utime(instance.state_dir / f"evidence/{number}", (number, number))
    assert (await analyze(instance)).salvage is None
    assert sorted(os.listdir(instance.state_dir / "evidence"))[:-1] == list("123456789")


@pytest.mark.usefixtures("salvages")
@in_simulated_time
async def test_missing_or_unreadable_wal_is_reported_and_not_raised(instance: Instance, waldump: Waldump) -> None:
    assert (await analyze(instance, 19)).read_error == ""
    assert f"{at(18.5)} to {at(19)}" in (await analyze(instance, 18.5)).read_error
    waldump.damage = at(20.5)
    assert "damaged" in (await analyze(instance)).reason
    for name in (f"pg_wal/{name_segment(1, 21)}", "global/pg_control"):
        (instance.layout.data_dir / name).unlink()
        assert isinstance(await analyze(instance), WalAnalysisFailure)


class Replay:
    """A `StepwiseReplay` that records the names of the segments."""

    def __init__(self) -> None:
        self.provided_lsn = at(19)
        self.names: list[str] = []

    def provide(self, path: Path, name: str, limit: Lsn) -> None:
        self.names.append(name)
        self.provided_lsn = min(limit, at(self.provided_lsn // SEGMENT_BYTES + 1))


def create_copy(instance: Instance, monkeypatch: pytest.MonkeyPatch, replay: Replay, **server: object) -> Any:
    monkeypatch.setattr(isolated_server, "StepwiseReplay", lambda *arguments: replay)
    monkeypatch.setattr(isolated_server, "IsolatedServer", lambda *_: fake(kill=returning(lambda: None), **server))
    copy = isolated_server.IsolatedCopy(instance, 2, SEGMENT_BYTES, at(19))
    copy._socket_dir = instance.state_dir / "s"
    monkeypatch.setattr(isolated_server, "MAX_SOCKET_PATH_BYTES", len(f"{copy._socket_dir}/.s.PGSQL.5432"))
    return copy


@pytest.mark.parametrize(("may_share", "has_reflinks"), [(True, False), (False, False), (True, True)])
@in_simulated_time
async def test_copy_needs_space_for_the_files_that_it_cannot_share(
    instance: Instance, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, may_share: bool, has_reflinks: bool
) -> None:
    data_dir = instance.layout.data_dir
    write_tree(tmp_path, {"space/1": "x"})
    write_tree(data_dir, {"base/1/PG_VERSION": "17", "base/1/9": "t", "pg_tblspc/8": tmp_path / "space"})
    write_tree(data_dir / "pg_wal", {"00000002.history": "1\t0/1\tx\n", "00000003.history": "2\t0/2\tx\n"})
    write_tree(data_dir / "pg_wal", {name_segment(2, 20): "", name_segment(3, 20): ""})
    is_shared = may_share and not has_reflinks
    copied = ["PG_VERSION", "global/pg_control", "base/1/PG_VERSION", "pg_tblspc/8/1", *["base/1/9"] * (not is_shared)]
    needed_bytes = isolated_server.RESERVED_SPACE_BYTES + sum((data_dir / n).stat().st_blocks * 512 for n in copied)
    free_bytes = [0] if has_reflinks else [needed_bytes, needed_bytes - 1]
    links: list[str] = []

    def copy_tree(source: Path, target: Path, excluded: object = (), is_linked: Any = bool) -> None:
        if source == data_dir:
            links.extend(name for name in ("base/1/9", "base/1/PG_VERSION") if is_linked(f"{source}/{name}"))
        shutil.copytree(source, target, True, shutil.ignore_patterns("pg_wal"), dirs_exist_ok=True)

    monkeypatch.setattr(type(instance.layout), "prepare", lambda layout: None)
    monkeypatch.setattr(isolated_server, "copy_tree", returning(copy_tree))
    monkeypatch.setattr(isolated_server, "supports_reflink", lambda *paths: has_reflinks)
    monkeypatch.setattr(isolated_server, "get_free_bytes", lambda path: free_bytes.pop())
    replay = Replay()
    copy = create_copy(instance, monkeypatch, replay)
    if not has_reflinks:
        with pytest.raises(HostEnvironmentError, match="salvage_dir"):
            await copy.create(at(21), may_share=may_share)
    await copy.create(at(21), may_share=may_share)
    assert (links, replay.names) == (["base/1/9"] * is_shared, [name_segment(1, 19), name_segment(2, 20)])
    assert os.listdir(instance.salvage_dir / "data/pg_wal") == ["00000002.history"]
    assert (instance.salvage_dir / "data/pg_tblspc/8/1").resolve().is_relative_to(instance.salvage_dir)
    with pytest.raises(PostgresError, match=str(at(22))):
        await copy.replay_to(at(23), at(22))
    await copy.close()
    assert not instance.salvage_dir.exists()


@in_simulated_time
async def test_replay_must_pass_the_record_and_is_the_only_progress_of_a_ready_copy(
    instance: Instance, monkeypatch: pytest.MonkeyPatch
) -> None:
    states: list[object] = [psycopg.OperationalError(), fake(lsn=101), fake(lsn=100), fake(lsn=99)]
    monkeypatch.setattr(isolated_server, "read_replay_state", returning(lambda session: states.pop()))
    replay: Any = Replay()
    replay.spawn = succeed = returning(lambda *arguments: None)
    server = {"connect": succeed, "wait_until_ready": succeed, "require_alive": list, "list_pids": list}
    copy = create_copy(instance, monkeypatch, replay, **server)
    before = copy.read_progress()
    write_tree(instance.salvage_dir, {"file": ""})
    assert copy.read_progress() != before
    await copy.start()
    await copy.replay_to(at(20), Lsn(100))
    assert copy.read_progress() == (at(20), 101)
    assert now_s() == pytest.approx(0.01)
    with pytest.raises(PostgresError, match="respond"):
        await copy.replay_to(at(20), Lsn(100))


@pytest.mark.parametrize("is_promoted", [True, False])
@in_simulated_time
async def test_failed_promotion_is_an_error(
    instance: Instance, monkeypatch: pytest.MonkeyPatch, is_promoted: bool
) -> None:
    session = fake(execute=returning(lambda query: fake(fetchone=returning(lambda: (is_promoted,)))))
    copy = create_copy(instance, monkeypatch, Replay(), connect=returning(lambda *arguments: session))
    with contextlib.nullcontext() if is_promoted else pytest.raises(PostgresError):
        await copy.promote()


@in_simulated_time
async def test_opening_a_segment_is_progress_of_recovery(instance: Instance, monkeypatch: pytest.MonkeyPatch) -> None:
    copy = create_copy(instance, monkeypatch, Replay(), list_pids=lambda: [2**30, os.getpid()])
    with (instance.layout.wal_dir / name_segment(1, 20)).open("rb"):
        assert copy.read_progress()[0] == name_segment(1, 20)


@pytest.mark.usefixtures("waldump", "salvages")
@pytest.mark.parametrize("is_encrypted", [False, True])
@in_simulated_time
async def test_evidence_is_durable_before_the_rewind(
    instance: Instance, monkeypatch: pytest.MonkeyPatch, is_encrypted: bool
) -> None:
    synced: set[int] = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    encryptor = fake(encrypt=shutil.copyfileobj) if is_encrypted else None
    directory = Path((await analyze(instance, encryptor=encryptor)).evidence_dir)
    paths = [
        *directory.parents[:2],
        directory,
        directory / "pg_wal",
        *(directory / name for name in read_tree(directory)),
    ]
    assert [path for path in paths if path.stat().st_ino not in synced] == []
    assert ("pg_control.age" in read_tree(directory)) == is_encrypted
