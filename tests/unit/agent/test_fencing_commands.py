"""Conditions under which ``fencing.command`` and ``isolation.command`` run."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from holdfast.agent.fencing.command import FencingCommand
from holdfast.agent.fencing.network_fencing import NetworkFencing
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import FencingSettings, IsolationSettings
from holdfast.core.model.cluster_state import ClusterState, Member, Quorum
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.isolation import NetworkFenceRecord
from holdfast.dcs.event_log import EventLog
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.system.clock import monotonic_ms
from holdfast.system.commands import CommandResult
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from holdfast_lab.sim.host import build_node_settings
from tests.support.agent.context import KEYS, FakeAgent
from tests.support.ha.builders import (
    N1,
    N2,
    N3,
    NOW_MS,
    TIMEOUTS,
    at,
    make_state,
    observation,
    peer,
    primary,
    streaming,
)
from tests.support.simulated_time import in_simulated_time

PROMOTING = make_state().open_epoch().with_candidate(N2)


def quorum(*members: Member) -> Quorum:
    return Quorum(frozenset(members), 1)


@pytest.mark.parametrize(
    ("state", "fenced"),
    [
        (make_state(), ["n1"]),
        (make_state().with_switchover_target("n2"), ["n1"]),
        (make_state().open_epoch(), []),
        (make_state().with_switchover_target("n2").open_switchover_epoch(N2), []),
    ],
    ids=["serving", "switchover", "electing", "stopped-for-switchover"],
)
async def test_fencing_command_runs_if_election_replaces_serving_primary(
    state: ClusterState, fenced: list[str]
) -> None:
    event_log = EventLog(MemoryDcs("main"), "n3", TIMEOUTS)
    fencing = FencingCommand(FencingSettings(command=("true",)), "main", "n3", MemoryDcs("main"), event_log, 1000)
    fencing.on_epoch_opened(observation(N3, cluster_state=state))
    await asyncio.gather(*fencing._tasks)
    assert [event.detail["node"] for event in event_log.recent] == fenced


SERVING = PROMOTING.with_leader(N2, quorum(N3))


class Voters:
    """Agents that share a DCS after n2 has replaced n1."""

    def __init__(self) -> None:
        self.dcs = MemoryDcs("main")
        self.event_log = EventLog(self.dcs, "n2", TIMEOUTS)
        self.now_ms = NOW_MS

    def start(self, node: str, script: str = "true", timeout_s: float = 30) -> FencingCommand:
        settings = FencingSettings(command=("sh", "-c", script), command_timeout_s=timeout_s)
        return FencingCommand(settings, "main", node, self.dcs, self.event_log, 1000)

    async def lead(self, agent: FencingCommand, duration_s: int, *alive: Member, **changes: object) -> list[object]:
        """Let n2 observe once a second, and return the results of all runs so far."""
        for _ in range(duration_s):
            self.now_ms += 1000
            peers = {member.node: peer(member, self.now_ms, cluster_epoch=2) for member in alive}
            agent.observe(observation(N2, cluster_state=SERVING, now_ms=self.now_ms, peers=peers, **changes))
            await asyncio.gather(*agent._tasks)
        return [event.detail["ok"] for event in self.event_log.recent]


@pytest.fixture
async def voters() -> Voters:
    voters = Voters()
    await voters.dcs.put(DcsKeys("main").cluster_state, SERVING.to_json())
    return voters


async def test_new_primary_fences_once_if_voter_died_before_the_command(voters: Voters) -> None:
    assert await voters.lead(voters.start("n2"), 60) == [True]
    assert await voters.lead(voters.start("n2"), 60) == [True]


@pytest.mark.parametrize(("alive", "duration_s"), [((), 2), ((N3,), 30)], ids=["dead", "restarted"])
async def test_new_primary_takes_over_from_interrupted_voter(
    voters: Voters, alive: tuple[Member, ...], duration_s: int
) -> None:
    opener = voters.start("n3", "sleep 600")
    opener.on_epoch_opened(observation(N3, cluster_state=make_state()))
    leader = voters.start("n2")
    assert await voters.lead(leader, 10, N3) == []
    await opener.close()
    assert await voters.lead(leader, duration_s, *alive) == [True]


@pytest.mark.parametrize(("script", "results"), [("true", [True]), ("false", [False, True])])
async def test_new_primary_repeats_only_a_failed_command(voters: Voters, script: str, results: list[bool]) -> None:
    opener = voters.start("n3", script)
    opener.on_epoch_opened(observation(N3, cluster_state=make_state()))
    await asyncio.gather(*opener._tasks)
    assert await voters.lead(voters.start("n2"), 60, N3) == results


async def test_hanging_fencing_command_is_repeated_with_more_time(voters: Voters) -> None:
    await voters.lead(voters.start("n2", "sleep 600", timeout_s=0.05), 25)
    outcomes = [event.detail["outcome"] for event in voters.event_log.recent]
    assert outcomes == ["killed after 0.05 s (timeout)", "killed after 0.1 s (timeout)"]


async def test_node_that_has_stepped_down_is_not_fenced_when_it_stops_later(voters: Voters) -> None:
    assert await voters.lead(voters.start("n2"), 5, N1) == []
    assert await voters.lead(voters.start("n2"), 60) == []


async def test_late_failure_of_the_first_run_does_not_reopen_fencing(voters: Voters, tmp_path: Path) -> None:
    opener = voters.start("n3", f"until test -e {tmp_path}/end; do sleep 0.01; done; false")
    opener.on_epoch_opened(observation(N3, cluster_state=make_state()))
    assert await voters.lead(voters.start("n2"), 5, N1) == []
    (tmp_path / "end").touch()
    await asyncio.gather(*opener._tasks)
    assert await voters.lead(voters.start("n2"), 60) == [False]


async def test_replaced_primary_does_not_fence(voters: Voters) -> None:
    await voters.dcs.put(DcsKeys("main").cluster_state, SERVING.open_epoch().to_json())
    assert await voters.lead(voters.start("n2"), 60) == []


async def test_paused_cluster_does_not_fence(voters: Voters) -> None:
    assert await voters.lead(voters.start("n2"), 60, policy=Policy(paused=True)) == []


class Primaries:
    """Agents that share a DCS and log each run of ``isolation.command``."""

    def __init__(self, directory: Path) -> None:
        self._log = directory / "log"
        self._dcs = MemoryDcs("main")
        self._agents: dict[Member, NetworkFencing] = {}

    def restart(self) -> None:
        self._agents.clear()

    async def observe(self, member: Member, state: ClusterState, *replicas: Member) -> list[str]:
        """Let an agent observe ``state`` until it has nothing left to do, and return the commands that it ran."""
        command = ("sh", "-c", f"echo $HOLDFAST_ISOLATION $HOLDFAST_LOST_NODE >> {self._log}")
        settings = build_node_settings(member.node, state.voters, TIMEOUTS)
        settings = settings.model_copy(update={"isolation": IsolationSettings(command=command)})
        event_log = EventLog(self._dcs, member.node, TIMEOUTS)
        agent = self._agents.setdefault(member, NetworkFencing(settings, self._dcs, event_log))
        o = observation(
            member,
            cluster_state=ClusterState.from_json(state.to_json()),
            peers={m.node: peer(m, position=at(state.epoch, 150)) for m in replicas},
        )
        o = replace(o, server=primary(state.epoch, 150, replicas=tuple(streaming(m, 150) for m in replicas)))
        self._log.write_text("")
        for _ in range(10):
            agent.observe(o)
            if agent._task is None or agent._task.done():
                return self._log.read_text().splitlines()
            await agent._task
        raise AssertionError("the agent keeps working")


@pytest.fixture
def primaries(tmp_path: Path) -> Primaries:
    return Primaries(tmp_path)


async def test_former_primary_is_isolated_once_it_leaves_the_quorum(primaries: Primaries) -> None:
    serving = PROMOTING.with_leader(N2, quorum(N1, N3))
    assert await primaries.observe(N2, PROMOTING) == []
    assert await primaries.observe(N2, serving, N3) == []
    removed = serving.with_quorum(quorum(N3))
    assert await primaries.observe(N2, removed, N3) == ["begin n1"]
    assert await primaries.observe(N2, removed, N1, N3) == ["lift n1"]


async def test_restarted_agent_neither_skips_nor_repeats_the_isolation(primaries: Primaries) -> None:
    serving = PROMOTING.with_leader(N2, quorum(N3))
    for replicas, commands in (([N3], ["begin n1"]), ([N3], []), ([N1, N3], ["lift n1"]), ([N3], [])):
        primaries.restart()
        assert await primaries.observe(N2, serving, *replicas) == commands


async def test_former_primary_that_has_rejoined_is_not_isolated_when_it_stops(primaries: Primaries) -> None:
    serving = PROMOTING.with_leader(N2, quorum(N1, N3))
    assert await primaries.observe(N2, serving, N1, N3) == []
    primaries.restart()
    assert await primaries.observe(N2, serving.with_quorum(quorum(N3)), N3) == []


async def test_next_primary_isolates_the_node_that_its_predecessor_did_not(primaries: Primaries) -> None:
    electing = PROMOTING.with_leader(N2, quorum(N3)).open_epoch()
    serving = electing.with_candidate(N3).with_leader(N3, Quorum(frozenset(), 0))
    assert await primaries.observe(N3, serving) == ["begin n1", "begin n2"]


async def test_node_is_isolated_again_after_it_has_failed_again(primaries: Primaries) -> None:
    serving = PROMOTING.with_leader(N2, quorum(N3))
    assert await primaries.observe(N2, serving, N3) == ["begin n1"]
    back = serving.open_epoch().with_candidate(N1).with_leader(N1, quorum(N2, N3))
    assert await primaries.observe(N1, back, N2, N3) == ["lift n1"]
    again = back.open_epoch().with_candidate(N2).with_leader(N2, quorum(N3))
    assert await primaries.observe(N2, again, N3) == ["begin n1"]


async def test_former_primary_of_switchover_is_isolated_only_if_it_failed(primaries: Primaries) -> None:
    switching = make_state().with_switchover_target("n2")
    assert await primaries.observe(N2, switching.open_switchover_epoch(N2).with_leader(N2, quorum(N3)), N3) == []
    failed = switching.open_epoch().with_candidate(N2).with_leader(N2, quorum(N3))
    assert await primaries.observe(N2, failed, N3) == ["begin n1"]


class Script:
    """Both commands on n2, on the simulated clock. Each run takes the next of ``durations_s``, and None fails."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *durations_s: float | None) -> None:
        self._durations_s = iter(durations_s)
        self.starts_ms: list[int] = []
        self.timeouts_s: list[float] = []
        self.agent = agent = FakeAgent(N2)
        monkeypatch.setattr("holdfast.agent.fencing.command.run_command", self._run)
        monkeypatch.setattr("holdfast.agent.fencing.network_fencing.run_command", self._run)
        settings = agent.settings.model_copy(update={"isolation": IsolationSettings(command=("isolate",))})
        self.isolation = NetworkFencing(settings, agent.dcs, agent.event_log)
        self.fencing = FencingCommand(FencingSettings(command=("fence",)), "main", "n2", agent.dcs, agent.event_log, 1)

    async def _run(self, command: object, env: object, timeout_s: float, kill_ms: int) -> CommandResult:
        self.starts_ms.append(monotonic_ms())
        self.timeouts_s.append(timeout_s)
        if (duration_s := next(self._durations_s, 0)) is None:
            return CommandResult(False, "failed")
        await asyncio.sleep(min(duration_s, timeout_s))
        return CommandResult(True, "done") if duration_s < timeout_s else CommandResult(False, "killed", timed_out=True)

    @property
    def intervals_s(self) -> list[float]:
        return [(later - earlier) / 1000 for earlier, later in pairwise(self.starts_ms)]


LEADING = observation(N2, cluster_state=SERVING, server=primary(2, 150))
REJOINED = replace(
    LEADING, server=primary(2, 150, replicas=(streaming(N1, 150),)), peers={"n1": peer(N1, position=at(2, 150))}
)


async def show(observe: Callable[[Observation], None], o: Observation, duration_s: int, step_s: float = 0.25) -> None:
    for _ in range(int(duration_s / step_s)):
        observe(replace(o, now_ms=monotonic_ms()))
        await asyncio.sleep(step_s)


@in_simulated_time
async def test_failing_isolation_command_is_repeated_after_growing_pauses_and_reported_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = Script(monkeypatch, *[None] * 7, 0, None, None, 2)
    await show(script.isolation.observe, LEADING, 30)
    assert script.intervals_s == [0.25, 0.5, 1, 2, 4, 8, 10]
    await show(script.isolation.observe, REJOINED, 10)
    assert script.intervals_s[8:] == [0.25, 0.5]
    events = script.agent.list_events("isolation.command")
    assert [(event["operation"], event["ok"], event["duration_ms"]) for event in events] == [
        ("begin", False, 0),
        ("begin", True, 0),
        ("lift", False, 0),
        ("lift", True, 2000),
    ]


@in_simulated_time
async def test_slow_isolation_command_gets_more_time_until_it_is_fast_again(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(monkeypatch, 99, 1)
    await show(script.isolation.observe, LEADING, 40, 1)
    await show(script.isolation.observe, REJOINED, 2)
    assert script.timeouts_s == [30, 60, 30]


@in_simulated_time
async def test_isolation_command_waits_for_the_dcs_and_skips_unreadable_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = Script(monkeypatch)
    dcs = script.agent.dcs
    await dcs.put(KEYS.network_fence("n0"), b"{")
    await dcs.put(KEYS.network_fence("n1"), NetworkFenceRecord("n1", 2, command_ran=True).to_json())
    dcs.set_fault(DcsFault.REFUSED)
    await show(script.isolation.observe, REJOINED, 2)
    dcs.set_fault(DcsFault.NONE)
    await show(script.isolation.observe, REJOINED, 4)
    assert script.starts_ms == [4000], "the records are read at the fifth attempt, after 3.75 s"
    entry = await dcs.get(KEYS.network_fence("n1"))
    assert NetworkFenceRecord.from_json(entry.value) == NetworkFenceRecord("n1", 2, lifted=True)


@pytest.mark.parametrize(
    "o",
    [
        replace(LEADING, policy=Policy(paused=True)),
        replace(LEADING, state_problem=ClusterStateProblem.FOREIGN),
        replace(LEADING, cluster_state=None),
        observation(N3, cluster_state=SERVING),
    ],
)
@in_simulated_time
async def test_only_the_primary_of_a_managed_cluster_runs_a_command(
    monkeypatch: pytest.MonkeyPatch, o: Observation
) -> None:
    script = Script(monkeypatch)
    await script.agent.dcs.put(KEYS.cluster_state, SERVING.to_json())
    await show(script.isolation.observe, o, 3)
    await show(script.fencing.observe, o, 3)
    assert script.starts_ms == []


@in_simulated_time
async def test_failing_fencing_command_leaves_the_host_more_and_more_time_to_boot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = Script(monkeypatch, 99, *[None] * 5, 4)
    await script.agent.dcs.put(KEYS.cluster_state, SERVING.to_json())
    await script.agent.dcs.put(KEYS.fencing_record("n1"), b"{")
    await show(script.fencing.observe, LEADING, 1000, 2)
    assert script.intervals_s == [30 + 10, 20, 40, 80, 160, 300]
    assert script.timeouts_s == [30, *[60] * 6]
    assert [event["duration_ms"] for event in script.agent.list_events("fence.done")] == [30_000, *[0] * 5, 4000]


@in_simulated_time
async def test_only_the_first_run_of_the_fencing_command_does_without_the_dcs(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(monkeypatch)
    await script.agent.dcs.put(KEYS.cluster_state, SERVING.to_json())
    script.agent.dcs.set_fault(DcsFault.TIMEOUT)
    script.fencing.on_epoch_opened(observation(N2))
    await show(script.fencing.observe, LEADING, 10)
    assert script.starts_ms == [0]
    script.agent.dcs.set_fault(DcsFault.NONE)
    await show(script.fencing.observe, LEADING, 20)
    assert len(script.starts_ms) == 2, "the first success was not recorded"


@in_simulated_time
async def test_node_that_steps_down_between_two_runs_is_not_fenced_again(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(monkeypatch, None)
    await script.agent.dcs.put(KEYS.cluster_state, SERVING.to_json())
    for o, duration_s in ((LEADING, 3), (REJOINED, 1), (LEADING, 20)):
        await show(script.fencing.observe, o, duration_s)
    assert script.starts_ms == [TIMEOUTS.unreachable_timeout_ms]
