"""An agent's answers about its role, its start and stop, and its handling of failed actions."""

import asyncio
import contextlib
from dataclasses import replace
from typing import Any, cast

import pytest

from holdfast.agent.dependencies import AgentDependencies
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.ha_loop import Agent
from holdfast.agent.persistent_state import PersistentState
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model import errors
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus, ServerView
from holdfast.ha import actions as a
from holdfast.ha.election import switchover_timeout_ms
from holdfast.ha.growth import MemberAnnouncement
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.ha.state_table import decide
from holdfast.system.clock import monotonic_ms
from holdfast_lab.memory_dcs import DcsFault
from tests.support.agent.context import KEYS, FakeAgent, fake, make_record, now_s, returning, running_all
from tests.support.agent.node import MemoryStateStore, StubServer
from tests.support.ha import builders as b
from tests.support.ha.builders import N1, N2, N4, TIMEOUTS, make_state, observation
from tests.support.simulated_time import in_simulated_time
from tests.unit.ha.test_region import DR, relay

NEW = "0000000f"
UNRESPONSIVE = ServerView(ServerStatus.UNRESPONSIVE)
PRIMARY = FakeAgent(N1).observation
STANDBY = observation(peers={"n1": b.polled(N1, status=ServerStatus.PRIMARY)})
ELECTING = make_state().open_epoch()


class Node:
    """An agent whose HA loop does not run. `show` takes the place of an iteration."""

    def __init__(self, member: Member = N1, epoch: int = 1, timeouts: Timeouts = TIMEOUTS) -> None:
        self.context = context = FakeAgent(member)
        self.server: Any = StubServer(member.incarnation)
        self.store = MemoryStateStore(PersistentState("main", "id", epoch, member.incarnation))
        self.features = FeatureHooks()
        ids = fake(new_incarnation=lambda: NEW)
        dependencies = AgentDependencies(
            cast(Any, self.server), context.dcs, fake(), fake(), self.store, context.event_log, ids, self.features
        )
        self.agent = Agent(context.settings.model_copy(update={"timeouts": timeouts}), dependencies, bootstrap=True)

    def show(self, o: Observation) -> Agent:
        agent = self.agent
        agent.dcs_cache.cluster_state = o.cluster_state
        agent.dcs_cache.policy = o.policy
        agent._last_observation = o
        agent._decision = decide(o)
        return agent


def list_abilities(agent: Agent) -> str:
    abilities = {
        "writes": agent.serves_writes(),
        "reads": agent.serves_reads(),
        "limits": agent.enforces_limits(),
        "healthy": agent.is_healthy(),
        "policy": agent.is_policy_current,
    }
    return " ".join(name for name, is_true in abilities.items() if is_true)


@pytest.mark.parametrize(
    ("o", "expected"),
    [
        (PRIMARY, "writes limits healthy policy"),
        (replace(PRIMARY, policy=b.PAUSED), "writes limits healthy policy"),
        (replace(PRIMARY, cluster_state=make_state().with_switchover_target("n2")), "healthy policy"),
        (replace(PRIMARY, cluster_state=ELECTING), "healthy policy"),
        (replace(PRIMARY, cluster_state=ELECTING, policy=b.PAUSED), "healthy policy"),
        (replace(PRIMARY, server=UNRESPONSIVE), "policy"),
        (replace(PRIMARY, server=STANDBY.server, policy=b.PAUSED), "limits healthy policy"),
        (STANDBY, "reads limits healthy policy"),
        (replace(STANDBY, policy=b.PAUSED), "reads limits healthy policy"),
        (replace(STANDBY, server=PRIMARY.server, policy=b.PAUSED), "healthy policy"),
        (replace(STANDBY, server=replace(STANDBY.server, streaming=False)), "limits healthy policy"),
        (replace(STANDBY, retiring_since_ms=1), "limits healthy policy"),
        (replace(STANDBY, cluster_state=ELECTING), "healthy policy"),
        (replace(STANDBY, state_problem=ClusterStateProblem.FOREIGN), "limits healthy"),
        (replace(STANDBY, cluster_state=None, state_problem=ClusterStateProblem.MISSING), "healthy"),
        (relay(), "reads limits healthy policy"),
        (relay(remote=None), "reads limits healthy policy"),
        (relay(policy=b.PAUSED), "reads limits healthy policy"),
        (replace(relay(), server=b.STOPPED), "policy"),
    ],
)
@in_simulated_time
async def test_abilities_follow_the_role(o: Observation, expected: str) -> None:
    assert o.member is not None
    agent = Node(o.member).show(o)
    assert list_abilities(agent) == expected
    assert (agent.find_remote_primary() is not None) is (o.remote is not None)


@in_simulated_time
async def test_agent_that_has_not_polled_claims_nothing() -> None:
    node = Node()
    agent = node.agent
    assert (list_abilities(agent), agent.is_ready(), agent.has_polled(), agent.fresh_for_ms()) == ("", False, False, 0)
    assert (agent.grant_lease(N1, 1, 1000), agent.find_remote_primary(), agent.promised_epoch) == (False, None, 1)
    node.store.current = None
    assert (agent.promised_epoch, agent.epoch) == (0, 0)
    await agent.switch_over_for_shutdown(force=False)


@in_simulated_time
async def test_drain_alarm_stop_and_changes_in_the_dcs_count_before_the_next_iteration() -> None:
    node = Node(N2)
    agent = node.show(STANDBY)
    assert (agent.fresh_for_ms(), agent.grant_lease(N1, 1, 1000)) == (0, True)
    node.features.is_draining = lambda: True
    agent._executor.alarm = "alarm"
    agent.dcs_cache.policy = b.DEGRADING
    agent.dcs_cache.cluster_state = ELECTING
    assert (list_abilities(agent), agent.is_ready(), agent.grant_lease(N1, 1, 1000)) == ("limits", False, False)
    agent = Node().show(PRIMARY)
    assert agent.is_ready()
    agent.leave()
    assert not agent.is_ready()


@pytest.mark.parametrize(
    ("o", "is_probed"),
    [(STANDBY, True), (PRIMARY, False), (observation(N4), False), (observation(cluster_state=ELECTING), False)],
)
@in_simulated_time
async def test_only_other_members_probe_the_primary(o: Observation, is_probed: bool) -> None:
    assert o.member is not None
    agent = Node(o.member).show(o)
    agent.dcs_cache.nodes["n1"] = make_record(N1)
    assert agent._find_probe_target() == (make_record(N1) if is_probed else None)
    agent.receive_announcement(MemberAnnouncement("other cluster", "n2", (9, 0)))
    assert agent._observer.announcement is None


@in_simulated_time
async def test_hooks_get_only_definite_roles() -> None:
    node = Node()
    roles: list[str] = []
    node.agent._hooks = fake(set_role=lambda role, epoch: roles.append(role))
    runs_primary = []
    starting = ServerView(ServerStatus.STARTING)
    for server in (PRIMARY.server, UNRESPONSIVE, b.STOPPED, starting, STANDBY.server, UNRESPONSIVE, ABSENT_SERVER):
        o = replace(PRIMARY, server=server, member=None if server is ABSENT_SERVER else N1)
        node.show(o)._update_role(o)
        runs_primary.append(node.agent._runs_primary)
    assert (roles, runs_primary) == (["primary", "stopped", "standby", "stopped"], [True, True, *[False] * 5])


@pytest.mark.parametrize(
    ("heartbeat_ms", "unreachable_ms", "primary_ms", "standby_ms"),
    [(400, 3000, 400, 800), (100, 3000, 250, 250), (900, 3000, 900, 1000), (500, 1000, 500, 666)],
)
@in_simulated_time
async def test_idle_interval_is_too_short_to_be_taken_for_a_suspension(
    heartbeat_ms: int, unreachable_ms: int, primary_ms: int, standby_ms: int
) -> None:
    changes = {"heartbeat_interval_ms": heartbeat_ms, "unreachable_timeout_ms": unreachable_ms}
    agent = Node(timeouts=TIMEOUTS.model_copy(update=changes)).agent
    assert agent._idle_interval_ms == standby_ms
    agent._runs_primary = True
    assert agent._idle_interval_ms == primary_ms


@pytest.mark.parametrize(
    ("o", "exit_s", "pause_s"),
    [
        (PRIMARY, 9, 0.25),
        (PRIMARY, 0.1, 0.1),
        (replace(PRIMARY, cluster_state=ELECTING, progress_ms=b.NOW_MS), 9, 0.01),
    ],
)
@in_simulated_time
async def test_next_iteration_follows_the_interval_or_the_exit_of_the_server(
    o: Observation, exit_s: float, pause_s: float
) -> None:
    node = Node()
    asyncio.get_running_loop().call_later(exit_s, node.server.exited.set)
    await node.show(o)._wait_for_next_iteration()
    assert now_s() == pause_s


@pytest.mark.parametrize(
    ("error", "epoch", "is_running", "retries", "is_fatal"),
    [
        (errors.ConfigurationError(), 1, False, False, True),
        (errors.ConfigurationError(), 1, True, False, False),
        (errors.ConfigurationError(), 0, False, True, False),
        (errors.HostEnvironmentError(), 0, False, False, True),
        (errors.HostEnvironmentError(), 1, False, False, False),
        *(
            (error, 0, False, False, False)
            for error in (errors.PostgresError(), errors.DcsUnavailableError(), errors.StoredStateError(), OSError())
        ),
    ],
)
@pytest.mark.parametrize("is_job", [False, True])
@in_simulated_time
async def test_only_a_faulty_set_up_before_the_first_start_ends_the_agent(
    error: Exception, epoch: int, is_running: bool, retries: bool, is_fatal: bool, is_job: bool
) -> None:
    node = Node(epoch=epoch)
    agent = node.agent
    node.server.results |= {"adopt": is_running, "start": error}
    agent.retries_first_start |= retries
    await agent.prepare()
    assert agent._executor.bootstrapping is (epoch == 0)
    actions = a.StartPostgres(standby=True), a.KillPostgres()
    with pytest.raises(type(error)) if is_fatal else contextlib.nullcontext():
        if is_job:
            agent._executor.finished_jobs = [(a.ReadEndOfWal, None), (a.StartPostgres, error)]
            agent._collect_job_results()
        for _ in range(2):  # the second attempt is too early
            assert not await agent._execute_actions(actions, "rule", observation(now_ms=0))
    events = [(event.kind, event.detail.get("retry_in_ms")) for event in agent.recent_events()]
    assert events == ([] if is_fatal else [("action.failed", TIMEOUTS.min_retry_delay_ms)])


@in_simulated_time
async def test_programming_error_in_a_job_ends_the_agent() -> None:
    agent = Node().agent
    agent._executor.finished_jobs = [(a.Clone, KeyError())]
    with pytest.raises(KeyError):
        agent._collect_job_results()


@pytest.mark.parametrize(
    ("error", "codes"), [(errors.PostgresError(), ["repair_failing"]), (errors.DcsUnavailableError(), [])]
)
@in_simulated_time
async def test_lasting_failure_becomes_one_alarm_unless_it_is_that_of_the_dcs(
    error: Exception, codes: list[str]
) -> None:
    node = Node()
    node.server.results["kill"] = error
    for _ in range(8):
        await node.agent._execute_actions((a.KillPostgres(),), "rule", observation(now_ms=monotonic_ms()))
        await node.agent._report_repairs(STANDBY)
        await asyncio.sleep(10)
    assert [finding.code for finding in node.agent.findings.current] == codes
    assert len(node.context.list_events("action.failed")) == (5 if codes else 8)
    node.server.results.clear()
    assert await node.agent._execute_actions((a.KillPostgres(),), "rule", observation(now_ms=monotonic_ms()))
    await node.agent._report_repairs(STANDBY)
    assert node.agent.findings.current == ()


@pytest.mark.parametrize(("server", "stops"), [(PRIMARY.server, 2), (UNRESPONSIVE, 2), (STANDBY.server, 0)])
@in_simulated_time
async def test_state_without_a_rule_fences_a_possible_primary(
    monkeypatch: pytest.MonkeyPatch, server: ServerView, stops: int
) -> None:
    def refuse(o: Observation) -> None:
        raise errors.ProtocolViolationError("no rule")

    node = Node()
    monkeypatch.setattr("holdfast.agent.ha_loop.decide", refuse)
    monkeypatch.setattr(node.agent, "_observe", returning(lambda: replace(PRIMARY, server=server)))
    for _ in range(2):
        await node.agent._run_iteration()
    assert (node.server.stops, len(node.context.list_events("violation"))) == (["immediate"] * stops, 1)


@pytest.mark.parametrize(
    ("found", "system_identifier", "is_new"),
    [(N1.incarnation, "sys", False), ("00000000", "sys", True), (None, "sys", True), (None, None, False)],
)
@pytest.mark.parametrize("moment", ["start", "resume"])
@in_simulated_time
async def test_unknown_data_directory_is_stopped_and_becomes_a_new_member(
    found: str | None, system_identifier: str | None, is_new: bool, moment: str
) -> None:
    node = Node()
    node.server.incarnation, node.server.system_identifier = found, system_identifier
    if moment == "start":
        await node.agent.prepare()
    else:
        results = []
        for node.agent.dcs_cache.policy in (b.DEGRADING, b.PAUSED, b.DEGRADING, b.DEGRADING):
            results.append(await node.agent._reassign_incarnation_if_replaced())
        assert results == [False, False, is_new, False]
    assert node.store.current == PersistentState("main", "id", 1, NEW if is_new else N1.incarnation)
    assert (node.server.incarnation, node.server.stops) == ((NEW, ["fast"]) if is_new else (found, []))


ASYNC_PRIMARY = replace(PRIMARY, cluster_state=make_state().with_quorum(b.any_of(0)), policy=b.PAUSED)


@pytest.mark.parametrize(
    ("o", "has_lease"),
    [
        (ASYNC_PRIMARY, True),
        (replace(ASYNC_PRIMARY, policy=b.ASYNCHRONOUS), False),
        (replace(ASYNC_PRIMARY, state_problem=ClusterStateProblem.FOREIGN), False),
        (replace(ASYNC_PRIMARY, member=b.recloned(N1)), False),
        (replace(ASYNC_PRIMARY, cluster_state=ELECTING), False),
        (replace(PRIMARY, policy=b.PAUSED), False),
    ],
)
@in_simulated_time
async def test_asynchronous_primary_that_is_started_by_hand_during_a_pause_gets_a_lease(
    o: Observation, has_lease: bool
) -> None:
    node = Node()
    node.server.results |= {"poll": b.STOPPED, "adopt": True}
    await node.show(replace(o, server=b.STOPPED))._poll_server()
    assert (await node.context.dcs.get(KEYS.lease) is not None) is has_lease
    assert len(node.context.list_events("postgres.adopted")) == 1


@pytest.mark.parametrize(
    ("requests", "is_synced", "is_paused", "is_stopped"),
    [
        ("stop", True, False, True),
        ("leave stop", True, False, True),
        ("leave", True, False, False),
        ("stop", False, False, False),
        ("stop", True, True, False),
    ],
)
@in_simulated_time
async def test_server_stops_with_its_agent_only_if_the_cluster_is_known_not_to_be_paused(
    requests: str, is_synced: bool, is_paused: bool, is_stopped: bool
) -> None:
    node = Node()
    agent = node.show(replace(PRIMARY, policy=b.PAUSED if is_paused else b.DEGRADING))
    ended: list[str] = []
    agent._watchdog = fake(run=returning(str), on_iteration_done=str, close=lambda: ended.append("watchdog"))
    agent._publisher = fake(withdraw=returning(lambda: ended.append("record")))
    if is_synced:
        agent.dcs_cache.synced.set()
    for request in requests.split():
        getattr(agent, request)()
    await agent._shut_down()
    assert node.server.stops == (["fast"] if is_stopped else [])
    assert ended == ([] if requests == "leave" else ["watchdog", "record"])


@pytest.mark.parametrize("outcome", ["left", "stayed", "refused"])
@in_simulated_time
async def test_lease_stays_long_only_for_an_agent_that_leaves(outcome: str) -> None:
    node = Node()
    keeper = node.agent._lease_keeper
    node.server.results |= {"poll": b.STOPPED, "adopt": True}
    await node.show(ASYNC_PRIMARY)._poll_server()
    node.context.dcs.set_fault(DcsFault.REFUSED if outcome == "refused" else DcsFault.NONE)
    keeper._peers = fake(request_lease_grants=returning(lambda *_: False))
    async with running_all(keeper.run()):
        with pytest.raises(errors.HoldfastError) if outcome == "refused" else contextlib.nullcontext():
            async with node.agent.prolong_lease():
                if outcome == "left":
                    node.agent.leave()
        await asyncio.sleep(1)
    assert ((keeper.expires_at_ms(N1, 1) or 0) > monotonic_ms() + TIMEOUTS.leader_lease_ms) is (outcome == "left")


async def iterate(node: Node, o: Observation) -> None:
    while True:
        node.agent._last_observation = replace(o)
        await asyncio.sleep(0.25)


@pytest.mark.parametrize(
    ("force", "loss", "events"), [(False, "cart", []), (True, "cart", [{"reason": "cart"}]), (True, None, [])]
)
@pytest.mark.parametrize("ending", ["done", "paused", "never"])
@in_simulated_time
async def test_shutdown_waits_for_its_switchover_and_records_a_forced_loss(
    force: bool, loss: str | None, events: list[object], ending: str
) -> None:
    node = Node()
    agent = node.show(PRIMARY)
    cache = agent.dcs_cache
    cache.connected = True
    cache.policy = b.DEGRADING.with_changes({"drain_timeout_s": 60})
    requests: list[object] = []

    def start(to: None, select: object, drain: Any, **options: bool) -> tuple[bool, str]:
        requests.append((drain.timeout_s, options))
        cache.cluster_state = make_state().with_switchover_target("n2")
        return True, ""

    def end() -> None:
        cache.cluster_state = ELECTING if ending == "done" else cache.cluster_state
        cache.policy = b.PAUSED if ending == "paused" else cache.policy

    agent.control = fake(
        epoch=1,
        switchover=returning(start),
        select_shutdown_target=None,
        describe_unlogged_loss=returning(lambda: loss),
    )
    asyncio.get_running_loop().call_later(1, end)
    async with running_all(iterate(node, PRIMARY)):
        with pytest.raises(TimeoutError) if ending == "never" else contextlib.nullcontext():
            await agent.switch_over_for_shutdown(force=force)
    assert now_s() == pytest.approx(0.25 + switchover_timeout_ms(PRIMARY) / 1000 if ending == "never" else 1, abs=0.03)
    assert requests == [(TIMEOUTS.shutdown_switchover_timeout_ms / 4000, {"force": force, "lose_slots": force})]
    assert node.context.list_events("switchover.forced") == events


@pytest.mark.parametrize(
    ("o", "is_worth_retrying", "duration_s"),
    [(PRIMARY, True, 10), (PRIMARY, False, 0.25), (STANDBY, True, 0), (observation(N1, cluster_state=DR), True, 0)],
)
@in_simulated_time
async def test_shutdown_of_the_primary_waits_a_limited_time_for_the_dcs(
    monkeypatch: pytest.MonkeyPatch, o: Observation, is_worth_retrying: bool, duration_s: float
) -> None:
    monkeypatch.setattr("holdfast.agent.ha_loop.is_switchover_worth_retrying", lambda o: is_worth_retrying)
    node = Node()
    async with running_all(iterate(node, o)):
        await node.show(o).switch_over_for_shutdown(force=False)
    assert duration_s <= now_s() <= 1.1 * duration_s


@in_simulated_time
async def test_rejoining_is_recorded_once_for_each_stream_and_not_after_a_slow_response() -> None:
    node = Node(N2)
    node.agent._observer = fake(has_resumed_streaming=True)
    counts = []
    for server in (b.STOPPED, STANDBY.server, STANDBY.server, UNRESPONSIVE, STANDBY.server, b.STOPPED, STANDBY.server):
        o = replace(STANDBY, server=server)
        node.agent._record_decision(decide(o), o)
        counts.append(len(node.context.list_events("node.rejoined")))
    assert counts == [0, 1, 1, 1, 1, 1, 2]


@pytest.mark.parametrize(
    ("incarnation", "system_identifier", "is_needed"), [(None, "sys", True), (None, None, False), (NEW, "sys", False)]
)
@in_simulated_time
async def test_only_a_data_directory_without_an_incarnation_needs_one(
    incarnation: str | None, system_identifier: str | None, is_needed: bool
) -> None:
    node = Node()
    await node.store.set_incarnation(incarnation)
    node.server.system_identifier = system_identifier
    assert node.agent._needs_incarnation() is is_needed


@pytest.mark.parametrize(("problem", "alarm"), [(None, None), (ClusterStateProblem.FOREIGN, "earlier")])
@in_simulated_time
async def test_alarm_ends_with_the_problem(problem: ClusterStateProblem | None, alarm: str | None) -> None:
    agent = Node(N2).agent
    agent._executor.alarm = "earlier"
    await agent._execute_decision(decide(STANDBY), replace(STANDBY, state_problem=problem))
    assert agent._executor.alarm == alarm
