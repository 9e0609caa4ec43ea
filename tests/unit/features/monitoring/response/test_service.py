"""The stages of the first response on one node, from the shortage to its end (docs/admin/first-response.md)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from holdfast.core.model.client_sessions import ActiveSession
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.server_rules import MemoryState
from holdfast.features.monitoring.response import queries, service
from holdfast.features.monitoring.response.disk_rules import compute_reserve_bytes
from holdfast.features.monitoring.response.types import ServerEvidence, SpaceUsage, VolumeState
from holdfast.ha.health_checks import HealthCondition
from holdfast.system.disk import DiskTimeoutError
from tests.support.agent.context import SIMULATED_TIME, FakeAgent, fake, now_s, returning, running_all
from tests.support.ha.builders import N1, N2, at, peer, report
from tests.support.simulated_time import in_simulated_time

GIB = 1024**3
TOTAL_BYTES = 100 * GIB
LONG_WRITE = ActiveSession((1, "", ""), "app", "shop", "", "", True, 1000, True, False, "insert into t select f()")


class Node:
    """A node with the real responder, on a volume that its writes fill."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, member: Member = N1) -> None:
        self.agent = FakeAgent(member)
        self.report = report(member, position=at(1, 0))
        self.volumes: object = [VolumeState("data", TOTAL_BYTES // 2, TOTAL_BYTES)]
        self.memory = MemoryState(32 * GIB, 64 * GIB)
        self.sessions: list[ActiveSession] = []
        self.stopped: dict[int, bool] = {}
        """By PID, whether the session was terminated."""
        self.recycles_wal = True
        self.reload_errors: list[PostgresError] = []
        self.statements: set[str] = set()
        session = fake(fetch=returning(lambda sql, deadline_ms: self.statements.add(sql)), close=returning(bool))
        self.instance = fake(
            node=member.node,
            layout=fake(data_dir=None),
            postmaster_pid=None,
            timeouts=self.agent.settings.timeouts,
            configuration=fake(recycles_wal=True),
            run_disk_io=returning(lambda purpose, work: self.volumes if purpose == "free space" else {}),
            apply_config=returning(self._reload),
            get_session=lambda purpose: session,
            new_session=lambda: session,
        )
        usage = SpaceUsage(wal_bytes=GIB, past_wal_bytes=GIB)
        monkeypatch.setattr(queries, "read_space_usage", returning(lambda *_, **__: usage))
        monkeypatch.setattr(queries, "read_memory", lambda pid: self.memory)
        monkeypatch.setattr(service, "time", SIMULATED_TIME)
        monkeypatch.setattr(service, "list_client_sessions", returning(lambda instance: self.sessions))
        monkeypatch.setattr(service, "stop_statement", returning(self._stop))
        for name in ("UsageHistory", "VolumeMaintenance"):
            monkeypatch.setattr(service, name, lambda _: fake(run=returning(bool), findings={}, hook_findings=[]))
        findings = partial(self.agent.findings.replace, "response")
        observe = lambda: self.agent.observation  # noqa: E731
        self.responder = service.FirstResponder(self.agent, self.instance, observe, lambda: self.report, findings)

    def _reload(self) -> PostgresError | None:
        if self.reload_errors:
            return self.reload_errors.pop()
        self.recycles_wal = self.instance.configuration.recycles_wal
        return None

    def _stop(self, instance: object, statement: tuple[int, ...], terminate: bool) -> bool:
        self.stopped[statement[0]] = terminate
        return True

    @contextlib.asynccontextmanager
    async def run(self, **policy: Any) -> AsyncIterator[None]:
        self.agent.policy = self.agent.policy.with_changes(policy)
        async with running_all(self.responder.run()):
            await asyncio.sleep(0.1)
            yield

    async def write_until(self, reserves: float) -> None:
        """Leave this many reserves of space, and wait for the response."""
        thresholds = self.agent.settings.thresholds
        free_bytes = thresholds.disk_full_bytes + int(reserves * compute_reserve_bytes(TOTAL_BYTES, thresholds))
        self.volumes = [VolumeState("data", free_bytes, TOTAL_BYTES)]
        self.report = replace(self.report, position=at(1, TOTAL_BYTES - free_bytes))
        await asyncio.sleep(6)

    @property
    def actions(self) -> set[object]:
        """The actions that the event log shows to be in effect."""
        actions = set[object]()
        for event in self.agent.event_log.recent:
            if event.kind in ("response.started", "response.ended"):
                assert (event.rule in actions) is (event.kind == "response.ended")
                actions ^= {event.rule}
        return actions


@in_simulated_time
async def test_full_volume_rejects_writes_and_frees_wal_until_there_is_space(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(monkeypatch)
    async with node.run():
        await asyncio.sleep(4)
        assert (node.actions, node.responder.pauses_background_work(), node.recycles_wal) == (set(), False, True)
        await node.write_until(1.9)
        assert "disk.free-wal" in node.actions
        assert (node.agent.list_codes(), node.recycles_wal, node.statements) == (
            ["disk_filling"],
            False,
            {"CHECKPOINT"},
        )
        await node.write_until(0.9)
        node.volumes = DiskTimeoutError("slow")
        await asyncio.sleep(4)
        assert node.actions == {"disk.pause-background", "disk.free-wal", "disk.reject-writes"}
        restriction = node.responder.get_write_restriction()
        assert restriction is not None
        assert (restriction.slowdown, node.responder.pauses_background_work()) == (None, True)
        assert node.agent.list_codes() == ["writes_restricted"]
        await node.write_until(40)
        assert (node.actions, node.responder.get_write_restriction(), node.agent.list_codes()) == (set(), None, [])
        assert node.recycles_wal
        await node.write_until(0.9)
    assert (node.actions, node.responder.get_write_restriction()) == (set(), None)


@in_simulated_time
async def test_failed_reload_is_repeated_and_does_not_delay_the_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(monkeypatch)
    node.reload_errors = [PostgresError("timed out")] * 4
    async with node.run():
        await node.write_until(1.9)
        assert (node.recycles_wal, node.statements) == (True, {"CHECKPOINT"})
        await asyncio.sleep(6)
        assert not node.recycles_wal


@pytest.mark.parametrize(
    ("member", "policy", "reserves", "is_restricted", "is_reloaded", "is_stopped"),
    [
        (N1, {}, 0.4, True, True, True),
        (N1, {}, 0.6, True, True, False),
        (N1, {}, 0, True, False, True),
        (N2, {}, 0.4, False, True, True),
        (N1, {"paused": True}, 0.4, None, False, False),
        (N1, {"first_response_disabled": "disk-exhaustion"}, 0.4, False, False, False),
    ],
)
@in_simulated_time
async def test_actions_against_a_full_volume_depend_on_the_role_and_the_policy(
    monkeypatch: pytest.MonkeyPatch,
    member: Member,
    policy: dict[str, Any],
    reserves: float,
    is_restricted: bool | None,
    is_reloaded: bool,
    is_stopped: bool,
) -> None:
    node = Node(monkeypatch, member)
    spared: list[dict[str, Any]] = [{"elapsed_ms": 999}, {"is_active": False}, {"is_waiting_for_standbys": True}]
    spared += [{"has_written": False}, {"query": "commit"}, {"query": "with d as (delete from t returning 1) table d"}]
    node.sessions = [replace(LONG_WRITE, id=(pid, "", ""), **changes) for pid, changes in enumerate(spared, 2)]
    node.sessions.append(LONG_WRITE)
    async with node.run(**policy):
        await node.write_until(reserves)
        assert is_restricted in (None, node.responder.get_write_restriction() is not None)
    assert (node.recycles_wal, bool(node.statements)) == (not is_reloaded, is_reloaded and member == N1)
    assert (node.stopped, len(node.agent.list_codes())) == ({1: True} if is_stopped else {}, 1)


@pytest.mark.parametrize(
    ("memory", "disabled", "is_paused", "is_stopped"),
    [
        (MemoryState(GIB, 60 * GIB, 7, 12 * GIB), None, True, True),
        (MemoryState(GIB, 60 * GIB, 7, 12 * GIB - 1), None, True, False),
        (MemoryState(GIB, 60 * GIB, 7, 30 * GIB), "memory-and-connections", False, False),
        (MemoryState(20 * GIB, 60 * GIB, 7, 30 * GIB), None, False, False),
    ],
)
@in_simulated_time
async def test_only_a_very_large_statement_is_stopped_for_memory(
    monkeypatch: pytest.MonkeyPatch, memory: MemoryState, disabled: str | None, is_paused: bool, is_stopped: bool
) -> None:
    node = Node(monkeypatch)
    node.memory = memory
    node.sessions = [LONG_WRITE, replace(LONG_WRITE, id=(7, "", ""), has_written=False)]
    async with node.run(first_response_disabled=disabled):
        await asyncio.sleep(2)
        assert node.responder.pauses_background_work() is is_paused
    assert (node.stopped, len(node.agent.list_events("response.stopped"))) == (
        {7: False} if is_stopped else {},
        is_stopped,
    )


@pytest.mark.parametrize(
    ("member", "policy", "actions"),
    [
        (N1, {}, {"lag.delay-writes"}),
        (N1, {"nodes": {"n2": {"promotable": False}}}, set()),
        (N1, {"first_response_disabled": "rising-lag"}, set()),
        (N2, {}, {"lag.pause-background"}),
        (N2, {"first_response_disabled": "rising-lag"}, set()),
    ],
)
@in_simulated_time
async def test_primary_delays_writes_for_a_slow_standby_which_pauses_its_background_work(
    monkeypatch: pytest.MonkeyPatch, member: Member, policy: dict[str, Any], actions: set[str]
) -> None:
    node = Node(monkeypatch, member)
    findings = (HealthCondition.REPLAY_BACKLOG.describe(),)
    async with node.run(**policy):
        for step in range(6):
            node.agent.changes["peers"] = {"n2": peer(N2, replay_lsn=Lsn(1000 * step), findings=findings)}
            node.report = report(member, position=at(1, GIB + 9000 * step), findings=findings * (member == N2))
            await asyncio.sleep(2)
        assert node.actions == actions


@in_simulated_time
async def test_evidence_is_shared_only_while_it_is_recent_and_compares_the_rates_of_wal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def sample_server(*_: object) -> ServerEvidence:
        started_s = now_s()
        await asyncio.sleep(5)
        return ServerEvidence(cpus=round(started_s))

    async def collect(delay_s: float) -> float | None:
        await asyncio.sleep(delay_s)
        server = (await node.responder.collect_evidence()).server
        return None if server is None else server.cpus

    node = Node(monkeypatch)
    monkeypatch.setattr(queries, "sample_server", sample_server)
    assert list(await asyncio.gather(collect(0), collect(2), collect(2.1))) == [0, 0, 5]

    monkeypatch.setattr(queries, "sample_server", returning(lambda *_: PostgresError("stopped")))
    async with node.run():
        for lsn in (*range(100, 700, 100), *range(1600, 7600, 1000)):
            assert (await node.responder.collect_evidence()).wal_bytes_per_s is None
            node.report = replace(node.report, position=at(1, lsn))
            await asyncio.sleep(10)
        evidence = await node.responder.collect_evidence()
    assert list(evidence.wal_bytes_per_s or ()) == pytest.approx([100, 10])
    assert evidence.server_error == "stopped"
