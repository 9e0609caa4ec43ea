"""The command and the agents of an upgrade in place together, as in docs/internals/upgrade-in-place.md."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.drain import ClientBackend, DrainOptions
from holdfast.core.model.errors import BackupError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.types import JobAccess, JobStatus
from holdfast.features.upgrade.in_place import operations, service
from holdfast.features.upgrade.in_place.types import UpgradeOperation, UpgradeRequest
from holdfast.features.upgrade.local.types import Stage, UpgradeCheck
from holdfast.features.upgrade.timeouts import InPlaceUpgradeTimeouts
from holdfast.features.upgrade.types import Refusal
from holdfast.ha.observation import ClusterStateProblem
from holdfast_lab.memory_dcs import DcsFault
from tests.support.features.upgrade.in_place import CONVERTED, InPlaceCluster, replace_local_access
from tests.support.procedures.cluster import END_LSN
from tests.support.procedures.interruption import Fault, Interruption, at_every_change, lasting, refused, simulated

Change = Callable[[InPlaceCluster], object]
NOTICES = ["notice of databases", "notice of backup"]
REPORT = ClientBackend(7, "app", "app", "report", "active", "1", 60_000)


@pytest.fixture(autouse=True)
def _use_models(monkeypatch: pytest.MonkeyPatch) -> None:
    replace_local_access(monkeypatch)
    for name, value in {"settle_s": 20, "min_conversion_s": 20, "estimate_factor": 2}.items():
        monkeypatch.setattr(InPlaceUpgradeTimeouts, name, value)


def fail(error: Exception) -> Callable[[], None]:
    def raise_error() -> None:
        raise error

    return raise_error


def list_events(cluster: InPlaceCluster, node: str) -> list[str]:
    return [event.partition(" ")[0] for event in cluster.models[node].events]


@at_every_change(Fault.KILLED, stride=7)
async def test_killed_upgrade_is_continued(interruption: Interruption) -> None:
    cluster = InPlaceCluster()
    await interruption.run(cluster.upgrade())
    await cluster.upgrade()
    cluster.assert_serves(18)
    assert cluster.models["n1"].done.count("convert") == 1


@at_every_change(Fault.KILLED, Fault.RESPONSE_LOST, stride=9)
async def test_interrupted_upgrade_is_aborted_unless_it_is_committed(interruption: Interruption) -> None:
    cluster = InPlaceCluster()
    await interruption.run(cluster.upgrade())
    await asyncio.sleep(1)
    if cluster.state.system_identifier == "sys":
        await cluster.abort()
        cluster.assert_serves(15)
        assert not any(host.remembered for host in cluster.models.values())
    elif cluster.has_procedure():
        with refused("cannot abort", "--in-place --to 18"):
            await cluster.abort()


@pytest.mark.parametrize(("size", "witnesses"), [(1, 0), (2, 1), (3, 0)])
@simulated
async def test_upgrade_follows_its_dry_run_and_is_done_once(size: int, witnesses: int) -> None:
    cluster = InPlaceCluster(size, witnesses=witnesses)
    for host in cluster.models.values():
        host.check_result = replace(host.check_result, notices=("a notice",))
    plan = await cluster.upgrade(dry_run=True)
    assert {body["operation"] for _, _, body in cluster.requests} == {"check"}
    assert (plan.changed, plan.from_version, plan.to_version, plan.estimated_downtime_s) == (False, 15, 18, 7.0)
    assert [step.name for step in plan.steps if step.is_irreversible] == ["convert"]
    result = await cluster.upgrade()
    steps = [replace(step, is_done=True) for step in plan.steps]
    assert result == replace(
        plan, changed=True, downtime_s=result.downtime_s, warnings=["a notice", *NOTICES], steps=steps
    )
    assert 0.3 < (result.downtime_s or 0) < 1.1
    cluster.assert_serves(18)
    assert cluster.state.epoch == 2
    assert [line.partition(":")[0] for line in cluster.lines].count("pg_upgrade") == 1
    for name in cluster.models:
        assert list_events(cluster, name) == ["postgres.stopped", "upgrade.committed"] + ["epoch.serving"] * (
            name == "n1"
        )
    for dry_run in (True, False):
        assert await cluster.upgrade(dry_run=dry_run) == operations.InPlaceResult(False, 18, 18)
    assert await cluster.abort() == []


def set_move(cluster: InPlaceCluster, active: str, *, is_final: bool) -> None:
    cluster.dcs.store(cluster.keys.cluster_move, ClusterMove("first", "next", active, is_final).to_json())


def refuse_check(cluster: InPlaceCluster, node: str) -> None:
    cluster.models[node].check_result = UpgradeCheck((Refusal("no space", "free some"),), (), None, 0)


@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (lambda c: c.set_policy(paused=True), "paused"),
        (lambda c: c.models["n2"].kill_agent(), "agent of n2"),
        (lambda c: set_move(c, "main", is_final=False), "cluster next"),
        (lambda c: set_move(c, "next", is_final=True), "cluster next"),
        (lambda c: refuse_check(c, "n1"), "n1: no space"),
        (lambda c: refuse_check(c, "n2"), "n2: no space"),
        (lambda c: c.models["n1"].hooks.update(check=fail(OSError("disk"))), "n1: disk"),
        (lambda c: c.models["n2"].hooks.update(check=fail(PostgresError("down"))), "n2: down"),
        (lambda c: setattr(c.models["n2"], "installed_major", 17), "--to"),
    ],
)
@simulated
async def test_refusal_is_returned_and_changes_nothing(change: Change, fact: str) -> None:
    cluster = InPlaceCluster()
    change(cluster)
    result = await cluster.upgrade(None)
    assert [fact in refusal for refusal in result.refusals] == [True]
    assert {body["operation"] for _, _, body in cluster.requests} <= {"check"}
    assert (result.changed, cluster.has_procedure()) == (False, False)


@pytest.mark.parametrize(
    ("change", "backup", "facts"),
    [
        (lambda c: set_move(c, "main", is_final=True), 1, []),
        (lambda c: None, 2, []),
        (lambda c: None, 0, ["no backup"]),
        (lambda c: setattr(c.models["n1"], "check_result", UpgradeCheck((), (), 24.9, 0)), 1, []),
        (lambda c: setattr(c.models["n1"], "check_result", UpgradeCheck((), (), 25, 0)), 1, ["(30 s"]),
        (lambda c: setattr(c.nodes["n2"], "sessions", ("session 7",)), 1, ["n2: session 7"]),
    ],
)
@simulated
async def test_dry_run_warns(change: Change, backup: int, facts: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_summary(client: object, number: int) -> Mock | None:
        return {1: Mock(newest=None), backup: Mock()}.get(number)

    monkeypatch.setattr(operations, "read_summary", read_summary)
    cluster = InPlaceCluster()
    change(cluster)
    result = await cluster.upgrade(dry_run=True)
    assert (len(result.steps), result.refusals) == (6, [])
    assert all(fact in warning for fact, warning in zip(facts, result.warnings, strict=True))


@pytest.mark.parametrize(
    ("node", "work"),
    [
        ("n1", "prepare"),
        ("n2", "checkpoint"),
        ("n1", "hold"),
        ("n1", "stop"),
        ("n1", "convert"),
        ("n2", "stop"),
        ("n2", "build"),
    ],
)
@pytest.mark.parametrize("is_crash", [False, True])
@simulated
async def test_failure_before_the_commit_keeps_the_old_version(node: str, work: str, is_crash: bool) -> None:
    cluster = InPlaceCluster()
    host = cluster.models[node]
    host.hooks[work] = host.restart_agent if is_crash else fail(PostgresError("it broke\nCREATE secret"))
    with refused(f"{node}: connection reset" if is_crash else f"{node}: it broke"):
        await cluster.upgrade()
    await asyncio.sleep(2)
    await cluster.abort()
    assert cluster.is_serving_primary(cluster.nodes["n1"])
    assert (cluster.has_procedure(), cluster.state.system_identifier) == (False, "sys")
    assert is_crash or not any("secret" in event for event in cluster.models["n1"].events)
    assert ("upgrade.abandoned" in list_events(cluster, "n1")) is (work in ("stop", "convert", "build"))
    assert {host.stage for host in cluster.models.values()} <= {Stage.NONE, Stage.PREPARED}


def lag_behind(cluster: InPlaceCluster) -> None:
    cluster.models["n2"].replay_lsn = END_LSN - 1


@pytest.mark.parametrize(
    ("change", "duration_s", "fact"),
    [
        (lambda c: c.models["n1"].durations_s.update(convert=1000), 20, "20 s (pg_upgrade"),
        (lag_behind, 10, "has not replayed"),
        (lambda c: c.models["n2"].backends.append(REPORT), 5, "report"),
        (lambda c: c.models["n1"].hooks.update(hold=lambda: c.models["n2"].backends.append(REPORT)), 8, "report"),
        (lambda c: c.on_line("step 2", lambda: c.nodes["n2"].report.update(streaming=False)), 5, "not caught up"),
        (lambda c: c.models["n1"].hooks.update(hold=lambda: c.nodes["n2"].report.update(alarm="full")), 0, "full"),
        (lambda c: c.models["n2"].observed.update(persisted_version=(1, 0)), 11, "changed"),
        (lambda c: c.on_line("step 2", lambda: c.promote("n2")), 0, "not prepared"),
    ],
)
@simulated
async def test_upgrade_that_cannot_proceed_is_undone_in_time(change: Change, duration_s: int, fact: str) -> None:
    cluster = InPlaceCluster()
    change(cluster)
    with lasting(duration_s, 2), refused("PostgreSQL 15 is serving", fact):
        await cluster.upgrade(drain=DrainOptions(5))
    cluster.assert_serves(15)


@simulated
async def test_slow_conversion_has_a_multiple_of_its_estimate_and_outlasts_the_command() -> None:
    cluster = InPlaceCluster(1)
    host = cluster.models["n1"]
    host.check_result = UpgradeCheck((), (), 8, 0)
    host.durations_s["convert"] = 25
    command = asyncio.create_task(cluster.upgrade())
    await asyncio.sleep(3.5)
    command.cancel()
    assert host.service.describe_progress() == "pg_upgrade: converting the primary (3 s)"
    with refused("another upgrade", "--to 18"):
        await cluster.upgrade(17)
    with lasting(0):
        plan = await cluster.upgrade(dry_run=True)
        assert await cluster.abort(dry_run=True) == ["convert", "prepare"]
    assert [step.is_done for step in plan.steps] == [True] + 5 * [False]
    assert "not repeated" in plan.warnings[-1]
    assert (await cluster.upgrade()).downtime_s is None
    cluster.assert_serves(18)
    assert host.service.describe_progress() is None


@simulated
async def test_abort_ends_a_running_conversion() -> None:
    cluster = InPlaceCluster()
    cluster.models["n2"].durations_s["build"] = 100
    command = asyncio.create_task(cluster.upgrade())
    await asyncio.sleep(1)
    command.cancel()
    with lasting(0):
        await cluster.abort()
    cluster.assert_serves(15)
    assert len(await cluster.list_events("upgrade.abandoned")) == 1


@pytest.mark.parametrize("node", ["n1", "n2"])
@simulated
async def test_agent_that_crashes_after_the_commit_installs_the_new_version(node: str) -> None:
    cluster = InPlaceCluster()
    host = cluster.models[node]
    host.hooks = {"activate": host.restart_agent, "discard_trial": fail(OSError())}
    await cluster.upgrade()
    cluster.assert_serves(18)


@simulated
async def test_standby_that_is_away_at_the_commit_installs_the_new_version_later() -> None:
    cluster = InPlaceCluster(3)
    away = cluster.models["n2"]
    cluster.models["n3"].durations_s["build"] = 1
    cluster.later(0.9, away.restart_agent, 30)
    with lasting(21, 2), refused("incomplete", "does not serve on n2", "--to 18"):
        await cluster.upgrade()
    away.archive_gaps = ()
    cluster.models["n1"].archive_gaps = ("a gap",)
    assert (await cluster.upgrade()).warnings == NOTICES
    assert "suspend" in away.done
    cluster.assert_serves(18)
    cluster.models["n2"].archive_gaps = None
    assert (await cluster.upgrade()).warnings == ["a gap"]


@simulated
async def test_failed_installation_raises_an_alarm_until_it_succeeds() -> None:
    cluster = InPlaceCluster()
    host = cluster.models["n2"]
    host.hooks["activate"] = fail(OSError("no space"))
    host.durations_s["activate"] = 2
    command = asyncio.create_task(cluster.upgrade())
    await asyncio.sleep(2)
    assert [(alarm.code, alarm.detail) for alarm in host.alarms] == [("operator_required", "no space.")]
    assert (host.service.describe_progress(), host.service.get_status().is_busy) == (None, True)
    await command
    cluster.assert_serves(18)
    assert list_events(cluster, "n2").count("upgrade.committed") == 1


@simulated
async def test_servers_stay_stopped_while_etcd_is_unavailable() -> None:
    cluster = InPlaceCluster()
    cluster.models["n2"].hooks["build"] = lambda: cluster.dcs.set_fault(DcsFault.REFUSED)
    with refused("not known yet"):
        await cluster.upgrade()
    assert not any(node.is_running for node in cluster.nodes.values())
    assert not cluster.models["n1"].alarms
    cluster.dcs.set_fault(DcsFault.NONE)
    cluster.wake()
    await cluster.upgrade()
    cluster.assert_serves(18)


@simulated
async def test_command_gives_up_on_a_silent_agent_and_on_a_server_that_does_not_return() -> None:
    cluster = InPlaceCluster()
    cluster.models["n2"].durations_s["check"] = 1000
    cluster.later(20, setattr, cluster.nodes["n2"], "is_agent_up", False)
    with lasting(34.5):
        assert (await cluster.upgrade()).refusals == ["the agent of n2 does not respond"]
    cluster = InPlaceCluster()
    cluster.models["n1"].can_start = False
    with lasting(20, 2), refused("incomplete", "20 s"):
        await cluster.upgrade()


@pytest.mark.parametrize(("job_s", "terminates", "duration_s"), [(3, False, 4), (100, True, 6), (100, False, None)])
@simulated
async def test_backup_job_is_awaited_like_other_work(job_s: int, terminates: bool, duration_s: int | None) -> None:
    cluster = InPlaceCluster()
    key = f"{cluster.keys.backup_jobs}1"
    cluster.dcs.store(key, JobStatus("1", "backup", None, next(iter(JobAccess)), "n2", 0).to_json())
    cluster.later(job_s, cluster.dcs.store, key, None)
    if duration_s is None:
        with lasting(5), refused("backup on n2"):
            await cluster.upgrade(drain=DrainOptions(5))
        return
    with lasting(duration_s - 0.5):
        await cluster.upgrade(drain=DrainOptions(5, terminate_sessions=terminates))


@simulated
async def test_old_wal_is_archived_without_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = InPlaceCluster()
    monkeypatch.setattr(operations, "back_up", AsyncMock(side_effect=BackupError("no space")))
    with refused("incomplete", "no space"):
        await cluster.upgrade()
    await asyncio.sleep(1)
    assert ["archive" in host.done for host in cluster.models.values()] == [True, False]


@pytest.mark.parametrize(
    ("node", "operation", "fields", "fact"),
    [
        ("n2", "check", {}, '"major"'),
        ("n2", "drain", {}, '"attempt"'),
        ("n2", "stop", {"attempt": (1, 1)}, '"end_lsn"'),
        ("n2", "build", {"attempt": (1, 1)}, '"converted"'),
        ("n2", "stop", {"attempt": (1, 0), "end_lsn": Lsn(1)}, "changed"),
        ("n2", "build", {"attempt": (1, 2), "converted": CONVERTED}, "changed"),
        ("n1", "stop", {"attempt": (1, 1), "end_lsn": Lsn(1)}, "changed"),
        ("n2", "discard", {}, "converting"),
    ],
)
@simulated
async def test_incomplete_or_outdated_request_is_refused(node: str, operation: str, fields: Any, fact: str) -> None:
    cluster = InPlaceCluster()
    if operation != "check":
        cluster.state = cluster.state.start_upgrade(18)
    with refused(fact):
        await cluster.models[node].service.execute(UpgradeRequest(UpgradeOperation(operation), **fields))
    assert (cluster.nodes[node].is_running, cluster.models[node].stage) == (True, Stage.NONE)


@pytest.mark.parametrize(
    ("method", "body", "status"),
    [
        ("GET", b"", 200),
        ("POST", UpgradeRequest(UpgradeOperation.DISCARD).to_json(), 200),
        ("POST", UpgradeRequest(UpgradeOperation.CHECK).to_json(), 503),
        ("POST", b"{}", 400),
    ],
)
@simulated
async def test_route_answers_an_error_with_its_status(method: str, body: bytes, status: int) -> None:
    route, *_ = service.build_routes(InPlaceCluster(1).models["n1"].service)
    response = await route.handler(Mock(method=method, headers={}, read=AsyncMock(return_value=body)))
    assert response.status == status


@pytest.mark.parametrize(
    ("stage", "work", "after"),
    [
        (Stage.PREPARED, [], Stage.PREPARED),
        (Stage.CONVERTING, ["revert"], Stage.NONE),
        (Stage.READY, ["suspend"], Stage.READY),
        (Stage.INSTALLING, ["activate"], Stage.ACTIVE),
    ],
)
@simulated
async def test_starting_agent_settles_what_needs_no_cluster_state(stage: Stage, work: list[str], after: Stage) -> None:
    cluster = InPlaceCluster(1)
    host = cluster.models["n1"]
    host.stage = stage
    if stage is Stage.INSTALLING:
        cluster.change_state(system_identifier="new")
    settings = Mock(**{"postgres.data_dir.resolve.return_value": host})
    if work:
        host.hooks[work[0]] = fail(OSError("no space"))
        with refused("no space", error=HostEnvironmentError):
            await service.recover_directory(settings)
        host.done.clear()
    await service.recover_directory(settings)
    assert (host.done, host.stage) == (["discard_trial", *work], after)


@simulated
async def test_primary_that_has_not_stopped_serves_again_without_a_restart() -> None:
    cluster = InPlaceCluster()
    cluster.models["n1"].can_start = False
    cluster.models["n1"].hooks["hold"] = lambda: cluster.models["n2"].hooks.update(drain=fail(PostgresError("down")))
    with refused("PostgreSQL 15 is serving"):
        await cluster.upgrade()
    cluster.assert_serves(15)


@simulated
async def test_standby_waits_for_its_ha_loop_and_the_primary_for_its_transactions() -> None:
    cluster = InPlaceCluster()
    cluster.models["n2"].observed["persisted_version"] = (1, 0)
    cluster.later(5, cluster.models["n2"].observed.clear)
    cluster.models["n1"].active_transactions = 1
    with lasting(6.9, 1):
        await cluster.upgrade()


@simulated
async def test_node_without_a_valid_state_keeps_both_versions_and_refuses_requests() -> None:
    cluster = InPlaceCluster(3)
    host = cluster.models["n2"]
    cluster.models["n3"].durations_s["build"] = 1
    cluster.later(0.9, host.observed.update, {"state_problem": ClusterStateProblem.FOREIGN})
    command = asyncio.create_task(cluster.upgrade())
    await asyncio.sleep(3)
    assert (host.stage, host.service.describe_progress()) == (Stage.READY, None)
    with refused("no valid cluster state"):
        await host.service.execute(UpgradeRequest(UpgradeOperation.DISCARD))
    host.observed.clear()
    cluster.wake()
    await command
    cluster.assert_serves(18)


@simulated
async def test_work_that_outlasts_twice_its_limit_no_longer_counts_as_progress() -> None:
    cluster = InPlaceCluster(1)
    host = cluster.models["n1"]
    host.durations_s["activate"] = 1000
    command = asyncio.create_task(cluster.upgrade())
    await asyncio.sleep(1)
    command.cancel()
    await asyncio.sleep(39)
    assert str(host.service.describe_progress()).endswith("(39 s)")
    await asyncio.sleep(0.5)
    assert host.service.describe_progress() is None


@simulated
async def test_primary_that_loses_the_state_makes_its_old_directory_readable_for_a_rebuild() -> None:
    cluster = InPlaceCluster()
    host = cluster.models["n1"]
    cluster.later(0.4, host.observed.update, {"state_problem": ClusterStateProblem.FOREIGN})
    command = asyncio.create_task(cluster.upgrade())
    for _ in range(2):
        await asyncio.sleep(0.45)
        cluster.wake()
    await asyncio.sleep(1)
    assert (host.stage, host.done.count("suspend")) == (Stage.READY, 1)
    host.observed.clear()
    cluster.wake()
    with refused("PostgreSQL 15 is serving", "not valid"):
        await command
