"""The evidence that an agent gathers for its repair ladder."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.repair_monitor import RepairMonitor
from holdfast.core.model.errors import CopyFailedError, PostgresError, RecoveryError
from holdfast.core.model.node_health import HeartbeatStats
from holdfast.core.model.server_view import Upstream
from holdfast.ha import actions as a
from holdfast.ha.observation import Observation
from holdfast.ha.repair_ladder import RepairEvidence
from holdfast.postgres.session import DATABASE
from tests.support.agent.context import FakeAgent, fake, make_record, now_s, returning, running_all
from tests.support.ha.builders import N1, TIMEOUTS, observation, report, standby
from tests.support.simulated_time import in_simulated_time


class Standby:
    """A monitor whose ladder asks for trials. A trial of the source ends with ``result``, or hangs."""

    def __init__(self, o: Observation, result: object = None, *, has_source: bool = True) -> None:
        self._o = o
        self._result = result
        self.trials: list[tuple[float, bool]] = []
        self.ladder = fake(needs_trials=True, step=None, symptom=None)
        agent = FakeAgent()
        self.monitor: Any = RepairMonitor(
            fake(is_replay_idle=returning(lambda: True), check_upstream=self._check),
            TIMEOUTS,
            self.ladder,
            agent.event_log,
            agent.findings,
            lambda: o,
            FeatureHooks(),
            lambda: Upstream.from_record(make_record(N1)) if has_source else None,
            returning(lambda: PostgresError("no space")),
        )

    async def _check(self, source: Upstream, *, needs_slot: bool) -> None:
        self.trials.append((now_s(), needs_slot))
        await (asyncio.sleep(600) if self._result == "hang" else returning(lambda: self._result)())

    def collect(self) -> RepairEvidence:
        health = fake(local_heartbeat=HeartbeatStats(), quorum_heartbeat=HeartbeatStats())
        evidence: RepairEvidence = self.monitor.collect_evidence(self._o.server, health, lambda: report(N1))
        return evidence

    async def collect_after(self, duration_s: float) -> tuple[bool | None, bool]:
        self.collect()
        await asyncio.sleep(duration_s)
        evidence = self.collect()
        return evidence.reaches_source, evidence.is_replay_idle


@pytest.mark.parametrize("is_streaming", [False, True])
@pytest.mark.parametrize(
    ("result", "duration_s", "times_s"),
    [(None, 3.5, [1, 2, 3]), (PostgresError(), 6, [1, 5]), (OSError(), 6, [1, 5]), ("hang", 26, [1, 25])],
)
@in_simulated_time
async def test_source_is_tried_while_a_repair_may_be_needed_and_less_often_after_a_failure(
    result: object, duration_s: float, times_s: list[int], is_streaming: bool
) -> None:
    node = Standby(observation(server=replace(standby(1, 100), streaming=is_streaming)), result)
    async with running_all(node.monitor.run_trials()):
        assert await node.collect_after(duration_s) == (result is None, True)
        node.ladder.needs_trials = False
        assert await node.collect_after(30) == (None, False)
    assert node.trials == [(time_s, not is_streaming) for time_s in times_s]


@pytest.mark.parametrize(
    ("o", "has_source", "broken", "expected"),
    [
        (observation(N1), True, "", None),
        (observation(), False, "", False),
        (observation(), True, "shop", True),
        (observation(), True, DATABASE, False),
        (observation(server=standby(1, 100)), True, DATABASE, True),
    ],
)
@in_simulated_time
async def test_standby_that_may_need_a_clone_after_its_restart_also_checks_the_space(
    o: Observation, has_source: bool, broken: str, expected: bool | None
) -> None:
    node = Standby(o, has_source=has_source)
    node.monitor.logins.errors[broken] = fake()
    async with running_all(node.monitor.run_trials()):
        assert (await node.collect_after(1.5))[0] is expected
    assert node.collect().fails_only_for_agent is (broken == DATABASE)


@pytest.mark.parametrize(
    ("kind", "error", "expected"),
    [
        (a.Clone, PostgresError(), ["clone not made"]),
        (a.StageClone, CopyFailedError(), ["clone failed"]),
        (a.StartPostgres, RecoveryError(), ["recovery attempted"]),
        (a.ReadEndOfWal, PostgresError(), ["recovery attempted"]),
        (a.StartPostgres, PostgresError(), ["start prevented"]),
        (a.ReadEndOfWal, OSError(), []),
        (a.Follow, PostgresError(), []),
    ],
)
def test_only_a_failure_of_recovery_is_evidence_against_the_files(
    kind: type[a.Action], error: Exception, expected: list[str]
) -> None:
    node = Standby(observation())
    seen: list[str] = []
    node.ladder.on_clone_failed = lambda text, has_copied: seen.append(
        "clone failed" if has_copied else "clone not made"
    )
    node.ladder.on_recovery_attempted = lambda: seen.append("recovery attempted")
    node.ladder.on_start_prevented = lambda: seen.append("start prevented")
    node.monitor.on_action_failed(kind, error)
    assert seen == expected
