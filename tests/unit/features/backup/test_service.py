"""The backup jobs of a cluster, from the operator's functions or the schedule to the repository."""

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.api.agent_client import AgentTimeoutError, AgentUnavailableError
from holdfast.core.model.archive import ArchiveState, DelayedStandbyReport, WalGap
from holdfast.core.model.errors import BackupError, ConfigurationError, HoldfastError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup import logical, operations, service
from holdfast.features.backup.configuration import list_versions
from holdfast.features.backup.dcs_records import build_summary_key, list_jobs, read_summary
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.rescue import operations as rescue_operations
from holdfast.features.backup.rules import DAY_MS
from holdfast.features.backup.summary import Attempts, BackupListing, BackupSummary, ListedBackup
from holdfast.features.backup.types import UNLOGGED_ON_STANDBY, BackupKind, BackupRecord, JobKind, VerificationRecord
from holdfast_lab.memory_dcs import DcsFault
from tests.support.features.backup.agents import run_cluster
from tests.support.features.backup.history import ARCHIVE, DUMP, FIRST, SECOND, at
from tests.support.features.backup.simulation import COPY_S, START_S, Simulation, simulation, write_files
from tests.support.simulated_time import in_simulated_time

__all__ = ["simulation"]

FULL = BackupKind.FULL
TEST_S = 30


class Work:
    """The test restores and the dumps, which other modules test. A test restore takes `TEST_S`."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.damage: str | None = None
        self.queries: object = None
        self.directories: set[object] = set()
        self.errors: dict[str, Exception] = {}
        """The failure of a dump, by node."""
        self.unlogged = AsyncMock(return_value=[])

    async def verify_backup(
        self, repository: Repository, backup: BackupRecord, *arguments: object, **options: object
    ) -> Any:
        self.queries = options["queries"]
        self.directories.add(arguments[1])
        await asyncio.sleep(TEST_S)
        return VerificationRecord(backup.label, round(1000 * self._simulation.now_s), 7, self.damage, 5000)

    async def dump_databases(self, store: object, instance: Any, *_: object) -> BackupRecord:
        if instance.node in self.errors:
            raise self.errors[instance.node]
        return DUMP


@pytest.fixture(autouse=True)
def work(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> Work:
    work = Work(simulation)
    monkeypatch.setattr(service, "verify_backup", work.verify_backup)
    monkeypatch.setattr(service, "find_pgbackrest_problem", lambda *_, **__: None)
    monkeypatch.setattr(logical, "dump_databases", work.dump_databases)
    monkeypatch.setattr(operations, "fetch_unlogged_relations", work.unlogged)
    return work


def ignore(*_: object) -> None: ...


async def back_up(cluster: Any, kind: BackupKind = FULL, *databases: str, **options: Any) -> BackupRecord:
    return await operations.create_backup(cluster, kind, databases, cluster.simulation.progress, **options)


async def verify(cluster: Any, label: str | None = None, node: str | None = None, repo: int = 1) -> VerificationRecord:
    return await operations.request_verification(cluster, label, node, ignore, repo)


async def get_summary(cluster: Any, repo: int = 1) -> BackupSummary:
    return await read_summary(cluster, repo) or BackupSummary()


def take_events(cluster: Any) -> list[str]:
    events = [f"{node} {kind}" for node, kind, _ in cluster.events]
    cluster.events.clear()
    return events


def add_second_repository(simulation: Simulation) -> str:
    """Copy the repository, and return the options of a cluster that has both."""
    shutil.copytree(simulation.root / "repository", simulation.root / "second")
    return f'scheduled = false\nsecond.repository = "{simulation.root}/second"'


@in_simulated_time
async def test_backup_is_recorded_with_the_configuration_and_summarized(simulation: Simulation) -> None:
    async with run_cluster(simulation) as cluster:
        backup, attached = await asyncio.gather(back_up(cluster), back_up(cluster))
        assert backup == attached == (await simulation.repository.list_backups())[-1]
        assert simulation.stages["copying files"] == [0.5, 0.5]
        details = {"repo": 1, "type": "full", "label": backup.label, "bytes": 5000, "duration_ms": 1000 * COPY_S}
        assert cluster.events == [("n1", "backup.done", details)]
        listing = await operations.fetch_listing(cluster)
        entry = ListedBackup(backup)
        assert listing.backups[-1] == entry
        expected = BackupSummary(simulation.settings.repository, entry, entry, windows=listing.windows)
        assert await get_summary(cluster) == expected
        assert len(await list_versions(simulation.repository)) == 1
        assert await list_jobs(cluster) == []
        assert (await back_up(cluster, BackupKind.INCREMENTAL)).kind is BackupKind.INCREMENTAL
        await simulation.repository.remove_records(backup.label)
        assert (await back_up(cluster, BackupKind.INCREMENTAL)).kind is FULL


@pytest.mark.parametrize(("start", "end", "fails"), [(-9, 0, False), (-9, 1, True), (-1, 9, True), (0, 9, False)])
@in_simulated_time
async def test_backup_fails_if_a_gap_overlaps_its_wal(
    simulation: Simulation, start: int, end: int, fails: bool
) -> None:
    async with run_cluster(simulation) as cluster:
        cluster.change_view(state=ArchiveState(3, at(11), gaps=(WalGap(Lsn(at(9.1) + start), Lsn(at(9.1) + end)),)))
        (result,) = await asyncio.gather(back_up(cluster), return_exceptions=True)
        assert ("max_slot_wal_keep_size" in str(result)) is fails
        assert len(await simulation.repository.list_backups()) == len(ARCHIVE.backups) + (not fails)


@in_simulated_time
async def test_failures_are_counted_and_reported_until_the_job_succeeds(simulation: Simulation) -> None:
    async with run_cluster(simulation) as cluster:
        simulation.engine.faults["backup"] = BackupError(2000 * "x")
        for count in (1, 2):
            with pytest.raises(BackupError, match=r"x{2000}"):
                await back_up(cluster)
            expected = {JobKind.BACKUP: Attempts(count, 1000 * (START_S + count * COPY_S), "n1", 1000 * "x")}
            assert (await get_summary(cluster)).attempts == expected
        assert (cluster.primary.list_codes(), cluster.standby.list_codes()) == (["backup_job_failed"], [])
        simulation.engine.faults["backup"] = ConfigurationError("the operator's mistake")
        with pytest.raises(ConfigurationError):
            await back_up(cluster)
        assert (await get_summary(cluster)).attempts == expected
        assert take_events(cluster) == 3 * ["n1 backup.failed"]
        simulation.engine.faults.clear()
        await back_up(cluster)
        assert ((await get_summary(cluster)).attempts, cluster.primary.list_codes()) == ({}, [])


@pytest.mark.parametrize(
    "fault",
    [lambda cluster: setattr(cluster, "epoch", 4), lambda cluster: setattr(cluster.primary.instance, "running", False)],
    ids=["failover", "crash"],
)
@in_simulated_time
async def test_backup_ends_with_its_primary_and_is_no_failure(
    simulation: Simulation, fault: Callable[[Any], None]
) -> None:
    async with run_cluster(simulation) as cluster:
        asyncio.get_running_loop().call_later(1, fault, cluster)
        with pytest.raises(BackupError, match="n1 is no longer the primary"):
            await back_up(cluster)
        await asyncio.sleep(COPY_S)
        assert (simulation.engine.backups, (await get_summary(cluster)).attempts) == (list(ARCHIVE.backups), {})


@in_simulated_time
async def test_backup_on_a_demoted_primary_counts_only_if_it_is_complete(simulation: Simulation) -> None:
    async with run_cluster(simulation) as cluster:
        asyncio.get_running_loop().call_later(1, setattr, cluster, "leader", None)
        await back_up(cluster)
        with pytest.raises(BackupError, match="no primary"):
            await back_up(cluster)
        cluster.leader = "n1"
        simulation.engine.faults["backup"] = BackupError("connection lost")
        asyncio.get_running_loop().call_later(1, setattr, cluster, "leader", None)
        with pytest.raises(BackupError, match="no longer the primary"):
            await back_up(cluster)
        cluster.leader = "n1"
        cluster.primary.serves_writes = lambda: False
        with pytest.raises(BackupError, match="n1 is not the primary"):
            await back_up(cluster)


@in_simulated_time
async def test_conflicting_job_waits_and_a_cancelled_one_is_not_restarted_at_once(simulation: Simulation) -> None:
    async with run_cluster(simulation) as cluster:
        test = asyncio.create_task(verify(cluster))
        await asyncio.sleep(1)
        backup = asyncio.create_task(back_up(cluster))
        await asyncio.sleep(2 * COPY_S)
        simulation.now_s += 60
        assert [(job.kind, job.node) for job in await operations.cancel_jobs(cluster)] == [(JobKind.VERIFICATION, "n2")]
        with pytest.raises(BackupError, match="cancelled by the operator"):
            await test
        assert (await backup).started_ms == 1000 * (START_S + 60)
        assert (await get_summary(cluster)).attempts == {JobKind.VERIFICATION: Attempts(1, 1000 * (START_S + 60), "n2")}
        assert sum("test restore on n2" in stage for stage in simulation.stages) == 1


@in_simulated_time
async def test_job_outlasts_an_outage_of_the_dcs_unless_another_takes_its_lock(simulation: Simulation) -> None:
    async with run_cluster(simulation) as cluster:
        loop = asyncio.get_running_loop()
        loop.call_later(1, cluster.standby.dcs.set_fault, DcsFault.REFUSED)
        loop.call_later(TEST_S + 5, cluster.standby.dcs.set_fault, DcsFault.NONE)
        assert (await verify(cluster)).label == "second"
        assert (await get_summary(cluster)).tested_epoch == 3

        loop.call_later(1, cluster.standby.dcs.set_fault, DcsFault.REFUSED)
        loop.call_later(21, cluster.standby.dcs.set_fault, DcsFault.NONE)
        test = asyncio.create_task(verify(cluster))
        await asyncio.sleep(20)
        other = asyncio.create_task(verify(cluster, "first", "n1"))
        with pytest.raises(BackupError, match="n2 lost contact with the DCS, and n1 has started"):
            await test
        assert (await other).label == "first"


@pytest.mark.parametrize("error", [AgentUnavailableError("refused"), BackupError("the agent was restarted")])
@in_simulated_time
async def test_command_notices_the_loss_of_the_agent(simulation: Simulation, error: Exception) -> None:
    async with run_cluster(simulation) as cluster:
        asyncio.get_running_loop().call_later(1, setattr, cluster.primary, "error", error)
        with pytest.raises(BackupError, match="interrupted"):
            await back_up(cluster)
        cluster.primary.error = AgentTimeoutError("timed out")
        with pytest.raises(AgentUnavailableError, match="n1: timed out"):
            await back_up(cluster)
        cluster.standby.error = error
        with pytest.raises(AgentUnavailableError, match="--config"):
            await operations.fetch_listing(cluster)


@in_simulated_time
async def test_result_of_a_test_restore_is_stored_and_published(simulation: Simulation, work: Work) -> None:
    async with run_cluster(simulation, 'scheduled = false\nverification_queries.shop = ["a", "b"]') as cluster:
        test = await verify(cluster)
        assert work.queries == [("shop", "a"), ("shop", "b")]
        work.damage = "bad page"
        damaged = await verify(cluster, "first", "n1")
        assert await simulation.repository.list_verifications() == {"second": test, "first": damaged}
        assert cluster.events == [
            ("n2", "backup.verified", {"repo": 1, "label": "second", "duration_ms": 7}),
            ("n1", "backup.damaged", {"repo": 1, "label": "first", "reason": "bad page"}),
        ]
        simulation.now_s += 1
        await verify(cluster, "first", "n1")
        assert cluster.primary.list_codes() == ["backup_verification_failed"]
        samples = [line for line in cluster.primary.process.metrics[0]().decode().splitlines() if line[0] != "#"]
        assert {name: float(value) for name, value in map(str.split, samples)} == {
            'holdfast_backup_timestamp_seconds{type="physical"}': 8,
            'holdfast_backup_timestamp_seconds{type="full"}': 8,
            'holdfast_backup_test_timestamp_seconds{result="failed"}': START_S + 1,
            "holdfast_backup_restore_duration_seconds": 5,
            "holdfast_backup_window_start_timestamp_seconds": 2,
        }
        assert b'physical"}' not in cluster.standby.process.metrics[0]()
        with pytest.raises(ConfigurationError, match="n1, n2"):
            await verify(cluster, None, "n3")
        with pytest.raises(ConfigurationError, match='"unknown"'):
            await verify(cluster, "unknown")
        await simulation.repository.store.put("repository.json", b"damaged")
        with pytest.raises(BackupError, match=r"^could not read .*repository\.json"):
            await verify(cluster)
        await simulation.repository.store.delete("repository.json")
        with pytest.raises(ConfigurationError, match="could not be tested"):
            await verify(cluster)


@in_simulated_time
async def test_test_restores_leave_a_reserve_and_do_not_count_on_the_same_space(
    simulation: Simulation, work: Work
) -> None:
    async with run_cluster(simulation, add_second_repository(simulation)) as cluster:
        cluster.change_view(2, is_enabled=True)
        needed_bytes = 2 * SECOND.size_bytes + SECOND.size_bytes // 10
        simulation.free_bytes = needed_bytes - 1
        with pytest.raises(ConfigurationError, match="10,500 bytes needed"):
            await verify(cluster)
        for free_bytes, count in ((needed_bytes, 1), (needed_bytes + 5499, 1), (needed_bytes + 5500, 0)):
            simulation.free_bytes = free_bytes
            results = await asyncio.gather(verify(cluster), verify(cluster, repo=2), return_exceptions=True)
            assert [isinstance(result, VerificationRecord) for result in results] == [True, not count]
        assert work.directories == {simulation.root / "n2" / f"{n}test-restore-n2" for n in ("", "second-")}
        assert (await operations.fetch_listing(cluster, 2)).repository == f"{simulation.root}/second/main-0a"
        assert (await get_summary(cluster, 2)).repository == f"{simulation.root}/second"


@pytest.mark.parametrize(
    ("unlogged", "databases", "lag_bytes", "error", "node"),
    [
        ([], (), 0, None, "n2"),
        (["other.public.cache"], ("shop",), 0, None, "n2"),
        (["other.public.cache"], (), 0, None, "n1"),
        ([], (), 1, None, "n1"),
        ([], (), 0, "canceling statement due to conflict with recovery", "n1"),
        ([], (), 0, UNLOGGED_ON_STANDBY, "n1"),
        ([], (), 0, "no space", None),
    ],
)
@in_simulated_time
async def test_dump_is_taken_on_a_standby_that_has_all_rows(
    simulation: Simulation,
    work: Work,
    unlogged: list[str],
    databases: tuple[str, ...],
    lag_bytes: int,
    error: str | None,
    node: str | None,
) -> None:
    work.unlogged.side_effect = [unlogged, ["shop.public.new"] if error == UNLOGGED_ON_STANDBY else unlogged]
    work.errors = {"n2": BackupError(error)} if error else {}
    async with run_cluster(simulation) as cluster:
        cluster.change_view(is_enabled=False)
        cluster.standby.replay_lsn -= lag_bytes
        (result,) = await asyncio.gather(back_up(cluster, BackupKind.LOGICAL, *databases), return_exceptions=True)
        assert cluster.views[0].is_enabled
        assert (result == DUMP) is (node is not None)
        assert take_events(cluster)[-1] == (f"{node} backup.done" if node else "n2 backup.failed")
        assert cluster.standby.dumping == ([False, True, False] if node == "n2" or error else [False])


@in_simulated_time
async def test_schedule_backs_up_expires_and_tests_each_on_its_node(simulation: Simulation) -> None:
    simulation.now_s += 100 * DAY_MS / 1000
    async with run_cluster(simulation, "") as cluster:
        cluster.standby.is_paused = True
        await asyncio.sleep(30)
        assert take_events(cluster) == ["n1 backup.done", "n1 backup.expired"]
        assert [backup.label for backup in simulation.engine.backups] == ["second", "taken-3"]
        assert (await simulation.repository.read_retention()).days == cluster.policy.backup_retention_days
        cluster.standby.is_paused = False
        await asyncio.sleep(15)
        assert [job.node for job in await list_jobs(cluster)] == ["n2"]
        cluster.standby.is_paused = True
        await asyncio.sleep(TEST_S)
        assert (await list_jobs(cluster), take_events(cluster)) == ([], [])
        cluster.standby.is_paused = False
        simulation.now_s += 16 * 60
        cluster.primary.is_paused = True
        await asyncio.sleep(TEST_S + 15)
        assert take_events(cluster) == ["n2 backup.verified"]
        simulation.now_s += DAY_MS / 1000 - 600
        await asyncio.sleep(15)
        assert simulation.engine.backups[-1].kind is BackupKind.DIFFERENTIAL


@pytest.mark.parametrize("obstacle", ["start delay", "standby region", "no primary", "not scheduled"])
@in_simulated_time
async def test_schedule_starts_nothing_while_it_must_not(simulation: Simulation, obstacle: str) -> None:
    simulation.now_s += 100 * DAY_MS / 1000
    async with run_cluster(simulation, "scheduled = false" if obstacle == "not scheduled" else "") as cluster:
        summary = BackupSummary(simulation.settings.repository).with_backups([ListedBackup(SECOND)])
        await cluster.dcs().put(build_summary_key("main", 1), summary.to_json())
        cluster.policy = cluster.policy.with_changes({"backup_start_delay_s": int(obstacle == "start delay")})
        cluster.change_view(is_standby_region=obstacle == "standby region")
        cluster.leader = None if obstacle in ("standby region", "no primary") else "n1"
        cluster.standby.streaming = cluster.primary.streaming = obstacle != "no primary"
        await asyncio.sleep(15)
        assert (await list_jobs(cluster), cluster.events) == ([], [])


@pytest.mark.parametrize("stored", [b"damaged", BackupSummary("/elsewhere").to_json(), None])
@in_simulated_time
async def test_primary_rebuilds_a_summary_that_is_unusable_or_precedes_an_upgrade(
    simulation: Simulation, stored: bytes | None
) -> None:
    async with run_cluster(simulation) as cluster:
        outdated = BackupSummary(simulation.settings.repository).with_backups([ListedBackup(FIRST)])
        await cluster.dcs().put(build_summary_key("main", 1), stored or outdated.to_json())
        await asyncio.sleep(2)
        if stored is None:
            assert await get_summary(cluster) == outdated
            write_files(cluster.primary.instance.layout.wal_dir, {"00000003.history": "1\t0/10\tmajor upgrade\n"})
            await asyncio.sleep(10)
        assert (await get_summary(cluster)).newest == ListedBackup(SECOND)


@in_simulated_time
async def test_missing_repository_is_recreated_only_on_request(simulation: Simulation) -> None:
    async with run_cluster(simulation) as cluster:
        await back_up(cluster)
        simulation.set_cluster("0a", 17, created_ms=1)
        with pytest.raises(BackupError, match="--recreate-repository`"):
            await back_up(cluster)
        await back_up(cluster, may_recreate=True)


@in_simulated_time
async def test_jobs_are_refused_without_a_repository_or_a_first_backup(simulation: Simulation) -> None:
    async with run_cluster(simulation, None) as cluster:
        with pytest.raises(ConfigurationError, match=r"backup\.repository"):
            await back_up(cluster)
        with pytest.raises(BackupError, match=r"backup\.second\.repository"):
            await operations.fetch_listing(cluster, 2)
    async with run_cluster(simulation) as cluster:
        cluster.change_view(is_enabled=False)
        assert await operations.fetch_listing(cluster) == BackupListing(str(simulation.settings.repository))
        for job in (verify, partial(operations.create_restore_point, name="a", progress=ignore)):
            with pytest.raises(ConfigurationError, match="holdfast backup create"):
                await job(cluster)


@in_simulated_time
async def test_expiry_spans_versions_and_needs_the_policy(simulation: Simulation) -> None:
    earlier = simulation.repository
    simulation.set_cluster("0a.18", 18, created_ms=1)
    newest = replace(SECOND, label="upgraded", finished_ms=9000)
    await simulation.set_archive(replace(ARCHIVE, backups=(newest,)))
    await simulation.repository.add_verification(VerificationRecord("upgraded", 1, 1))
    simulation.engine.backups += ARCHIVE.backups
    simulation.now_s += 100 * DAY_MS / 1000
    async with run_cluster(simulation) as cluster:
        expire = partial(operations.expire_backups, cluster, ignore)
        (version,) = (await operations.fetch_listing(cluster)).earlier
        assert (version.cluster, len(version.listing.backups)) == (earlier.record.cluster, 3)
        simulation.installation = replace(simulation.installation, version=(17, 0))
        assert (await verify(cluster, "first")).label in await earlier.list_verifications()
        plan = await expire(dry_run=True)
        cluster.primary.is_policy_current = False
        with pytest.raises(HoldfastError, match="retention period"):
            await expire(dry_run=False)
        assert len(await earlier.list_backups()) == 3
        cluster.primary.is_policy_current = True
        assert await expire(dry_run=False) == plan
        assert (await earlier.list_backups(), await simulation.repository.list_backups()) == ([], [newest])


@pytest.mark.parametrize(
    ("archiving", "marked"),
    [
        ({1: (0, None), 2: (9, None)}, [1, 2]),
        ({1: (11, None), 2: (0, None)}, [2]),
        ({1: (0, BackupError("first")), 2: (11, None)}, [2]),
        ({1: (0, BackupError("first")), 2: (1, BackupError("last"))}, []),
    ],
)
@in_simulated_time
async def test_restore_point_needs_one_repository_and_waits_briefly_for_the_other(
    simulation: Simulation, archiving: object, marked: list[int]
) -> None:
    async with run_cluster(simulation, add_second_repository(simulation)) as cluster:
        cluster.change_view(2, is_enabled=True)
        cluster.archiving = archiving
        name = 63 * "a"
        (result,) = await asyncio.gather(operations.create_restore_point(cluster, name, ignore), return_exceptions=True)
        await asyncio.sleep(5)
        assert str(result) == (str(at(10)) if marked else "last")
        assert [details for _, _, details in cluster.events] == [
            {"repo": n, "name": name, "lsn": result} for n in marked
        ]


@pytest.mark.parametrize("name", ["", 64 * "a", 32 * "ä", "a\n"])
async def test_name_of_a_restore_point_must_fit_its_record(name: str) -> None:
    with pytest.raises(ConfigurationError, match="63 bytes"):
        await operations.create_restore_point(AsyncMock(), name, ignore)


@in_simulated_time
async def test_rescue_prefers_a_replaying_delayed_standby_and_then_any_standby(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rescue_operations, "run_job", AsyncMock(side_effect=lambda cluster, node, *_: node))
    async with run_cluster(simulation) as cluster:
        choose: Any = partial(rescue_operations.rescue_table, cluster, AsyncMock(), progress=ignore)
        assert (await choose(node=None), await choose(node="n1")) == ("n2", "n1")
        cluster.primary.delayed_standby = DelayedStandbyReport(1, "stalled")
        assert await choose(node=None) == "n1"
        cluster.primary.delayed_standby = DelayedStandbyReport(60, "stalled")
        cluster.standby.delayed_standby = DelayedStandbyReport(1, DelayedStandbyReport.REPLAYING)
        assert await choose(node=None) == "n2"
        with pytest.raises(ConfigurationError, match="n1, n2"):
            await choose(node="n3")
