"""Operator requests to agents with a stale DCS cache, and concurrent requests."""

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.agent.action_executor import ActionExecutor
from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.findings import HealthFindings
from holdfast.agent.membership import delete_node_records
from holdfast.agent.operator_requests import CONCURRENT_CHANGE_MESSAGE, ClusterControl, ControlledServer
from holdfast.agent.zones import ZoneService
from holdfast.core.config.policy import Durability, Policy
from holdfast.core.config.timeouts import MAX_LEASE_MS
from holdfast.core.model.cluster_state import ClusterState, Member
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import UNCONDITIONAL_DRAIN, ClientBackend
from holdfast.core.model.errors import HoldfastError, PostgresError, RefusalCode, RefusedError
from holdfast.core.model.inventory import UnloggedCheck
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.rehearsal import RehearsalFailure
from holdfast.core.model.requester import EPOCH_HEADER
from holdfast.core.model.retention import RetentionSetting
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.event_log import EventLog
from holdfast.ha import actions as a
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.ha.state_table import decide
from holdfast.system.clock import monotonic_ms
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from tests.support.agent.context import FakeAgent, fake, now_s, returning
from tests.support.cli.cluster import START_MS, SimulatedCluster, sim
from tests.support.ha.builders import N1, N2, N3, PAUSED, STOPPED, TIMEOUTS, make_state, observation, peer, report
from tests.support.simulated_time import in_simulated_time
from tests.unit.ha.test_region import DR, FINAL, leader, relay, remote_report, stopped, view
from tests.unit.ha.test_switchover import leading

__all__ = ["sim"]

KEYS = DcsKeys("main")


@pytest.fixture
def dcs() -> MemoryDcs:
    return MemoryDcs("main", MemoryBackend())


def stale_control(
    dcs: MemoryDcs, name: str, o: Observation | None = None, features: FeatureHooks | None = None
) -> ClusterControl:
    """Return the control of an agent whose cache has the cluster state but receives no later updates."""
    cache = DcsCache(dcs, KEYS, lambda: None)
    cache.update_cluster_state(make_state(), 1)
    event_log = EventLog(dcs, name, TIMEOUTS)
    return ClusterControl(
        cast(ControlledServer, None),
        dcs,
        cache,
        KEYS,
        event_log,
        TIMEOUTS,
        lambda: o,
        lambda: report(N1),
        features or FeatureHooks(),
    )


async def stored(dcs: MemoryDcs) -> Policy:
    entry = await dcs.get(KEYS.policy)
    assert entry is not None
    return Policy.from_json(entry.value)


async def test_policy_change_records_previous_values(dcs: MemoryDcs) -> None:
    control = stale_control(dcs, "n1")
    await control.set_policy({"durability": "degrading", "nodes": {"n2": {"priority": 5}}})
    assert control._event_log.recent[-1].detail["previous"] == {
        "durability": "strict",
        "nodes": {"n2": {"priority": None}},
    }


async def test_removed_policy_setting_is_ignored_with_a_notice(dcs: MemoryDcs) -> None:
    done, message = await stale_control(dcs, "n1").set_policy({"durability": "degrading", "prewarm_mib_per_s": 32})
    assert done
    assert "policy.prewarm_mib_per_s was removed" in message
    assert await stored(dcs) == Policy(durability=Durability.DEGRADING)


async def test_policy_is_not_changed_while_a_peer_has_a_newer_one(dcs: MemoryDcs) -> None:
    alarm = ClusterStateProblem.POLICY_OUTDATED.description
    o = observation(peers={"n2": replace(peer(N2, alarm=alarm), last_poll_succeeded=True)})
    assert await stale_control(dcs, "n1", o).set_policy({"durability": "degrading"}) == (False, alarm)
    assert await dcs.get(KEYS.policy) is None


async def test_policy_change_preserves_change_made_through_another_agent(dcs: MemoryDcs) -> None:
    one, other = (stale_control(dcs, name) for name in ("n1", "n2"))
    assert (await one.set_policy({"durability": "degrading"}))[0]
    assert (await other.set_policy({"max_failover_lag_bytes": 1234}))[0]
    after = await stored(dcs)
    assert (after.durability, after.max_failover_lag_bytes) == (Durability.DEGRADING, 1234)


async def test_policy_change_is_written_even_if_stale_cache_matches(dcs: MemoryDcs) -> None:
    one, other = (stale_control(dcs, name) for name in ("n1", "n2"))
    assert (await one.set_policy({"durability": "degrading"}))[0]
    assert (await other.set_policy({"durability": "strict"}))[0]
    assert (await stored(dcs)).durability is Durability.STRICT


async def test_concurrent_policy_changes_are_all_applied(dcs: MemoryDcs) -> None:
    keys = ("max_failover_lag_bytes", "breaker_open_ms", "capture_timeout_s", "standby_readmit_delay_ms")
    agents = [stale_control(dcs, f"n{i}") for i in range(len(keys))]
    done = await asyncio.gather(*(agent.set_policy({key: 77}) for agent, key in zip(agents, keys, strict=True)))
    assert all(ok for ok, _ in done), done
    assert [getattr(await stored(dcs), key) for key in keys] == [77] * len(keys)


async def test_policy_in_newer_format_is_not_overwritten(dcs: MemoryDcs) -> None:
    await dcs.put(KEYS.policy, b'{"format": 99}')
    done, message = await stale_control(dcs, "n1").set_policy({"durability": "degrading"})
    assert (done, "upgrade" in message) == (False, True)
    entry = await dcs.get(KEYS.policy)
    assert entry is not None
    assert entry.value == b'{"format": 99}'


async def test_configured_zone_is_only_the_default_of_the_policy(dcs: MemoryDcs) -> None:
    control = stale_control(dcs, "n2")
    findings = HealthFindings(EventLog(dcs, "n2", TIMEOUTS), lambda: 1)
    service = ZoneService("n2", "east", control, findings, TIMEOUTS)
    await service.check()
    assert ((await stored(dcs)).get_zone("n2"), len(findings.current)) == ("east", 0)
    await control.set_policy({"nodes": {"n2": {"zone": "west"}}})
    await service.check()
    assert (await stored(dcs)).get_zone("n2") == "west"
    assert [finding.code for finding in findings.current] == ["zone_not_applied"]


async def test_zone_is_not_published_before_the_node_has_been_cloned(dcs: MemoryDcs) -> None:
    findings = HealthFindings(EventLog(dcs, "n2", TIMEOUTS), lambda: 1)
    await ZoneService("n2", "east", stale_control(dcs, "n2", observation(None)), findings, TIMEOUTS).check()
    assert await dcs.get(KEYS.policy) is None
    await ZoneService("n2", "east", stale_control(dcs, "n2", observation()), findings, TIMEOUTS).check()
    assert (await stored(dcs)).get_zone("n2") == "east"


async def test_records_of_a_node_are_not_deleted_for_an_outdated_cluster_state(dcs: MemoryDcs) -> None:
    await dcs.put(KEYS.policy, Policy().with_changes({"nodes": {"n4": {"zone": "b"}}}).to_json())
    await dcs.put(KEYS.address("n4"), b"{}")
    revision = await dcs.compare_and_swap(KEYS.cluster_state, make_state().to_json(), 0)
    assert revision is not None
    assert not await delete_node_records(dcs, KEYS, "n4", revision - 1)
    assert ((await stored(dcs)).get_zone("n4"), await dcs.get(KEYS.address("n4")) is None) == ("b", False)
    assert await delete_node_records(dcs, KEYS, "n4", revision)
    assert ((await stored(dcs)).nodes, await dcs.get(KEYS.address("n4"))) == ({}, None)


async def test_primary_reports_a_synchronous_standby_in_its_own_zone(dcs: MemoryDcs) -> None:
    control = stale_control(dcs, "n1")
    findings = HealthFindings(EventLog(dcs, "n1", TIMEOUTS), lambda: 1)
    await control.set_policy({"nodes": {"n1": {"zone": "a"}, "n2": {"zone": "a"}, "n3": {"zone": "b"}}})
    await ZoneService("n1", "", control, findings, TIMEOUTS).check()
    assert [finding.code for finding in findings.current] == ["zone_redundancy_lost"]


@pytest.mark.parametrize(
    ("force", "lose_slots", "hint"), [(True, False, "--lose-slots"), (False, True, "--force"), (True, True, "")]
)
async def test_switchover_needs_each_loss_to_be_accepted(
    dcs: MemoryDcs, force: bool, lose_slots: bool, hint: str
) -> None:
    features = FeatureHooks(
        list_slots_not_ready=AsyncMock(return_value=["feed is not ready"]),
        list_logical_slots=AsyncMock(return_value=["feed"]),
        check_unlogged=AsyncMock(return_value=UnloggedCheck(with_contents=("cache",))),
    )
    local = stale_control(dcs, "n1", leading(), features)
    paired = stale_control(dcs, "n1", leader(), features)
    body = {"operation": "switchover", "dry_run": True, "force": force, "lose_slots": lose_slots}
    results = [
        await paired.change_region(body),
        await local.dry_run_switchover(None, force=force, lose_slots=lose_slots),
    ]
    if hint:
        results.append(await local.switchover(None, force=force, lose_slots=lose_slots))
    for ok, message in results:
        assert ok == (not hint)
        assert hint in message


async def test_slot_created_during_the_checkpoint_prevents_the_switchover(dcs: MemoryDcs) -> None:
    problems: list[str] = []
    server = AsyncMock(checkpoint=AsyncMock(side_effect=lambda: problems.append("feed is not ready")))
    cache = DcsCache(dcs, KEYS, lambda: None)
    cache.update_cluster_state(make_state(), 1)
    features = FeatureHooks(list_slots_not_ready=AsyncMock(return_value=problems))
    control = ClusterControl(
        server, dcs, cache, KEYS, EventLog(dcs, "n1", TIMEOUTS), TIMEOUTS, leading, lambda: report(N1), features
    )
    started, message = await control.switchover(None)
    assert not started
    assert "--lose-slots" in message


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("is_paired", [False, True])
async def test_unlogged_table_created_during_the_checkpoint_needs_force(
    dcs: MemoryDcs, is_paired: bool, force: bool
) -> None:
    tables: list[str] = []
    server = AsyncMock(checkpoint=AsyncMock(side_effect=lambda: tables.append("cache")))
    o = leader() if is_paired else leading()
    assert o.cluster_state is not None
    revision = await dcs.compare_and_swap(KEYS.cluster_state, o.cluster_state.to_json(), 0)
    assert revision is not None
    cache = DcsCache(dcs, KEYS, lambda: None)
    cache.update_cluster_state(o.cluster_state, revision)
    features = FeatureHooks(check_unlogged=AsyncMock(side_effect=lambda: UnloggedCheck(with_contents=tuple(tables))))
    control = ClusterControl(
        server, dcs, cache, KEYS, EventLog(dcs, "n1", TIMEOUTS), TIMEOUTS, lambda: o, lambda: report(N1), features
    )
    if is_paired:
        started, message = await control.change_region({"operation": "switchover", "force": force})
    else:
        started, message = await control.switchover(None, force=force)
    assert started is force
    assert ("would empty unlogged tables" in message) is not force


@pytest.mark.parametrize(("failed_holds", "is_started"), [(2, True), (3, False)])
async def test_unlogged_row_that_comes_and_goes_costs_only_another_hold(
    dcs: MemoryDcs, failed_holds: int, is_started: bool
) -> None:
    empty = UnloggedCheck(("locks",), horizon_xid=1)
    used = replace(empty, with_contents=("locks",))
    cache = DcsCache(dcs, KEYS, lambda: None)
    cache.update_cluster_state(make_state(), await dcs.put(KEYS.cluster_state, make_state().to_json()))
    features = FeatureHooks(check_unlogged=AsyncMock(side_effect=[used, empty, used, *[used] * failed_holds, empty]))
    control = ClusterControl(
        AsyncMock(), dcs, cache, KEYS, EventLog(dcs, "n1", TIMEOUTS), TIMEOUTS, leading, lambda: report(N1), features
    )
    assert (await control.switchover(None))[0] is is_started


@pytest.mark.parametrize("is_running", [False, True])
async def test_failed_rehearsal_refuses_a_switchover_only_while_its_proxy_runs(
    dcs: MemoryDcs, is_running: bool
) -> None:
    cache = DcsCache(dcs, KEYS, lambda: None)
    cache.update_cluster_state(make_state(), await dcs.put(KEYS.cluster_state, make_state().to_json()))
    failure = RehearsalFailure("server", "n2", "cannot connect", "Connection timed out", "")
    cache.proxy_addresses["p"] = ProxyRecord("p", "p:1", "p:2", None, process_id="a", failures=(failure,))
    if is_running:
        cache.proxy_epochs[f"{KEYS.proxy_epoch('a')}/1"] = 1
    control = ClusterControl(
        AsyncMock(),
        dcs,
        cache,
        KEYS,
        EventLog(dcs, "n1", TIMEOUTS),
        TIMEOUTS,
        leading,
        lambda: report(N1),
        FeatureHooks(),
    )
    started, message = await control.switchover("n2")
    assert started is not is_running
    assert (failure.error in message) is is_running


async def test_switchover_of_a_shutdown_survives_a_state_change_during_the_hold(dcs: MemoryDcs) -> None:
    cache = DcsCache(dcs, KEYS, lambda: None)
    state = make_state()
    cache.update_cluster_state(state, await dcs.put(KEYS.cluster_state, state.to_json()))
    changed = replace(state, generation=state.generation + 1)

    async def list_backends() -> list[ClientBackend]:
        if (await dcs.list(KEYS.holds)).entries:
            cache.update_cluster_state(changed, await dcs.put(KEYS.cluster_state, changed.to_json()))
        return []

    features = FeatureHooks(list_backends=list_backends)
    control = ClusterControl(
        AsyncMock(), dcs, cache, KEYS, EventLog(dcs, "n1", TIMEOUTS), TIMEOUTS, leading, lambda: report(N1), features
    )
    await control.switchover("n2", drain=UNCONDITIONAL_DRAIN)
    assert cache.cluster_state == changed.with_switchover_target("n2")


async def start_switchover(dcs: MemoryDcs, *, force: bool, lose_slots: bool) -> ClusterControl:
    """Start a switchover to n2, on which the only slot is ready."""
    revision = await dcs.compare_and_swap(KEYS.cluster_state, make_state().to_json(), 0)
    assert revision is not None
    cache = DcsCache(dcs, KEYS, lambda: None)
    cache.update_cluster_state(make_state(), revision)
    features = FeatureHooks(list_logical_slots=AsyncMock(return_value=["ready"]))
    control = ClusterControl(
        AsyncMock(), dcs, cache, KEYS, EventLog(dcs, "n1", TIMEOUTS), TIMEOUTS, leading, lambda: report(N1), features
    )
    assert (await control.switchover("n2", force=force, lose_slots=lose_slots))[0]
    return control


async def decide_after_shutdown(control: ClusterControl) -> tuple[a.Action, ...]:
    assert control.cluster_state is not None
    o = stopped(FINAL, control.cluster_state, remote=None, peers={"n2": peer(N2, position=FINAL)})
    executor = ActionExecutor(*(Mock() for _ in inspect.signature(ActionExecutor).parameters))
    executor._server = AsyncMock()
    executor._find_demotion_blocker = control.find_demotion_blocker
    await executor._inspect_stopped_server("switchover.stop", o)
    return decide(replace(o, may_demote=executor._observer.may_demote)).actions


@pytest.mark.parametrize(
    ("slots", "files", "force", "lose_slots", "is_aborted"),
    [
        ([["ready"]], [[]], False, False, False),
        ([["ready", "new"]], [[]], True, False, True),
        ([["ready", "new"]], [[]], False, True, False),
        ([["ready"]], [["base/5/16384"]], False, True, True),
        ([["ready"]], [["base/5/16384"]], True, False, False),
        (OSError(), [[]], True, False, True),
        ([["ready"]], OSError(), False, True, True),
        (OSError(), OSError(), True, True, False),
    ],
)
async def test_loss_that_arises_during_the_drain_aborts_the_switchover_unless_accepted(
    dcs: MemoryDcs, slots: object, files: object, force: bool, lose_slots: bool, is_aborted: bool
) -> None:
    control = await start_switchover(dcs, force=force, lose_slots=lose_slots)
    control._features = FeatureHooks(
        list_logical_slots=AsyncMock(side_effect=slots), list_unlogged_files=AsyncMock(side_effect=files)
    )
    expected = a.StartPostgres(standby=False) if is_aborted else a.OpenSwitchoverEpoch(N2)
    assert await decide_after_shutdown(control) == (expected,)


MALFORMED: dict[str, list[object]] = {
    "/switchover": [b"{", b"\xff", [], {"to": "n2"}, {"target": 2}, {"force": "yes"}, {"at_ms": "soon"}, {"drain": 1}],
    "/membership": [
        {"operation": "grow", "node": "n4"},
        {"operation": "add"},
        {"operation": "add", "node": "N 4"},
        *({"operation": "add", "node": "n4", name: 1} for name in ("dry_run", "if_exists", "force")),
    ],
    "/region": [{"operation": "move"}],
    "/ramp": [{"action": "fly"}],
    "/quarantine": [{"query": "a1", "decision": "drop"}],
    "/announce": [{}],
    "/lease-grant": [
        {"epoch": 1},
        {"leader": "n1_0123abcd", "epoch": "1"},
        {"leader": "n1_0123abcd", "epoch": 1, "duration_ms": "1"},
        {"leader": "n1_0123abcd", "epoch": 1, "duration_ms": MAX_LEASE_MS + 1},
    ],
}
WRITES: list[tuple[str, dict[str, object]]] = [
    ("/switchover", {"at_ms": START_MS + 3_600_000}),
    ("/switchover", {"cancel": True}),
    ("/policy", {"paused": True}),
    ("/ramp", {"action": "hold"}),
    ("/quarantine", {"query": "a1", "decision": "keep"}),
    ("/membership", {"operation": "reinit", "node": "n3"}),
]


def test_status_tells_a_malformed_request_from_a_refused_one(sim: SimulatedCluster) -> None:
    sim.start()
    for path, bodies in MALFORMED.items():
        assert [sim.request("n1", path, body) for body in bodies] == [400] * len(bodies), path
    assert sim.request("n1", "/lease-grant", {"leader": "n2_0123abcd", "epoch": 1, "duration_ms": MAX_LEASE_MS}) == 409
    assert sim.request("n1", "/switchover", {"target": "n9", "at_ms": START_MS}) == 409
    assert sim.request("n1", "/switchover", {"cancel": True}) == 409
    assert sim.request("n2", "/membership", {"operation": "reinit", "node": "n3"}) == 409
    assert [sim.request("n1", "/policy", b"", {EPOCH_HEADER: epoch}) for epoch in "012"] == [409, 200, 409]


def test_request_that_the_dcs_has_not_stored_is_refused_and_not_audited(sim: SimulatedCluster) -> None:
    sim.start()
    assert sim.request("n1", *WRITES[0]) == 200
    sim.wait(0.1)
    audited = list(sim.get_agent("n1").event_log.recent)
    sim.inject("dcs-down n1")
    assert [sim.request("n1", *write) for write in WRITES] == [409] * len(WRITES)
    kinds = {event.kind for event in sim.get_agent("n1").event_log.recent if event not in audited}
    assert not [kind for kind in kinds if kind.startswith(("switchover", "policy", "ramp", "quarantine", "membership"))]


def test_health_checks_follow_the_role_and_the_pause(sim: SimulatedCluster) -> None:
    def list_passing(node: str) -> list[str]:
        paths = ("/primary", "/replica", "/health", "/ready", "/policy")
        return [path for path in paths if sim.request(node, path) == 200]

    sim.start()
    assert list_passing("n1") == ["/primary", "/health", "/ready", "/policy"]
    assert list_passing("n2") == ["/replica", "/health", "/ready", "/policy"]
    sim.request("n1", "/policy", {"paused": True})
    sim.inject("kill-postgres n2")
    sim.wait(0.5)
    assert list_passing("n1") == ["/primary", "/health", "/policy"]
    assert list_passing("n2") == ["/policy"]


@pytest.mark.parametrize(
    ("member", "lacking", "unlogged", "expected"),
    [
        (N1, "", UnloggedCheck(), None),
        (N1, "n1", UnloggedCheck(), None),
        (N1, "n2", UnloggedCheck(), "slot of n2"),
        (N1, "n3", UnloggedCheck(), None),  # which is never promoted
        (N1, "", UnloggedCheck(("cart",)), "cart"),
        (N1, "", PostgresError("no login"), "no login"),
        (N2, "n2", UnloggedCheck(("cart",)), None),
    ],
)
async def test_failover_loses_the_slots_that_a_candidate_lacks_and_unlogged_tables(
    dcs: MemoryDcs, member: Member, lacking: str, unlogged: object, expected: str | None
) -> None:
    features = FeatureHooks(
        list_slots_not_ready=returning(lambda node: [f"slot of {node}"] if node == lacking else []),
        check_unlogged=returning(lambda: unlogged),
    )
    control = stale_control(dcs, member.node, FakeAgent(member).observation, features)
    control._dcs_cache.policy = Policy().with_changes({"nodes": {"n3": {"promotable": False}}})
    loss = await control.describe_failover_loss()
    assert loss is None if expected is None else expected in str(loss)


@pytest.mark.parametrize(
    ("failure", "is_accepted"), [(PostgresError("no login"), False), (TimeoutError(), False), (UnloggedCheck(), True)]
)
async def test_switchover_is_not_scheduled_unless_unlogged_tables_can_be_checked(
    dcs: MemoryDcs, failure: object, is_accepted: bool
) -> None:
    control = stale_control(dcs, "n1", leading(), FeatureHooks(check_unlogged=returning(lambda: failure)))
    assert (await control.schedule_switchover(PlannedSwitchover("n2", 1)))[0] is is_accepted
    assert (await dcs.get(KEYS.planned_switchover) is not None) is is_accepted
    assert (await control.schedule_switchover(PlannedSwitchover("n2", 1, force=True)))[0]


async def test_only_slow_sessions_count_as_work(dcs: MemoryDcs) -> None:
    slow = ClientBackend(1, "app", "shop", "", "active", "12:00", 3_600_000)
    features = FeatureHooks(list_backends=returning(lambda: [slow, replace(slow, pid=2, age_ms=0)]))
    assert await stale_control(dcs, "n1", observation(N1), features).list_slow_work() == (slow,)
    assert await stale_control(dcs, "n1", None, features).list_slow_work() == ()
    features.list_backends = returning(lambda: PostgresError("no login"))
    (line,) = await stale_control(dcs, "n1", observation(N1), features).describe_sessions()
    assert "no login" in line


async def create_control(o: Observation, features: FeatureHooks | None = None) -> Any:
    """Return a control whose DCS and cache have the cluster state and the policy of ``o``."""
    dcs = MemoryDcs("main", MemoryBackend())
    control = stale_control(dcs, o.node, None, features)
    control._server = fake(checkpoint=returning(str), count_free_replication=returning(dict))
    cache = control._dcs_cache
    cache.cluster_state, cache.policy = o.cluster_state, o.policy
    if o.cluster_state is not None:
        cache.cluster_state_revision = await dcs.put(KEYS.cluster_state, o.cluster_state.to_json())
    current = replace(o, cluster_state_revision=cache.cluster_state_revision)
    control._last_observation = lambda: current
    return control


@pytest.mark.parametrize(
    ("o", "is_leader", "is_awaiting_clone"),
    [
        (leading(), True, False),
        (replace(leading(), policy=PAUSED), False, False),
        (replace(leading(), server=STOPPED), False, False),
        (replace(leading(), member=N2, node="n2"), False, False),
        (observation(None), False, True),
        (observation(None, node="n4"), False, False),
        (observation(None, cluster_state=None), False, False),
    ],
)
@in_simulated_time
async def test_role_of_the_local_node(o: Observation, is_leader: bool, is_awaiting_clone: bool) -> None:
    control = await create_control(o)
    assert (control.is_leader(), control.is_awaiting_clone()) == (is_leader, is_awaiting_clone)


@pytest.mark.parametrize(
    ("durations_ms", "count"),
    [([9000, 500], 2), ([9000, 501, 0], 3), ([9000, 4000, 3000], 3), ([9000, 4000, 2875, 2875], 4)],
)
@in_simulated_time
async def test_checkpoint_is_repeated_while_it_is_long_and_gets_much_shorter(
    durations_ms: list[int], count: int
) -> None:
    control = await create_control(leading())
    remaining_ms = [*durations_ms, 0, 0]
    control._server.checkpoint = lambda: asyncio.sleep(remaining_ms.pop(0) / 1000 + 1e-6)
    assert (await control.switchover("n2"))[0]
    assert len(remaining_ms) == len(durations_ms) + 2 - count
    assert monotonic_ms() == sum(durations_ms) + TIMEOUTS.switchover_notice_ms


@pytest.mark.parametrize(
    ("state", "policy"),
    [
        (make_state().open_epoch(), Policy()),
        (make_state().with_switchover_target("n3"), Policy()),
        (leader().cluster_state, Policy()),
        (make_state(), PAUSED),
        (None, Policy()),
    ],
)
@in_simulated_time
async def test_change_of_roles_during_the_checkpoint_ends_the_switchover(
    state: ClusterState | None, policy: Policy
) -> None:
    def change() -> None:
        cache.cluster_state, cache.policy = state, policy

    control = await create_control(leading(), FeatureHooks(list_backends=returning(list)))
    cache = control._dcs_cache
    control._server.checkpoint = returning(change)
    assert await control.switchover("n2") == (False, CONCURRENT_CHANGE_MESSAGE)
    assert list(control._event_log.recent) == []


async def is_accepted(request: Awaitable[tuple[bool, str]]) -> bool:
    """Return the outcome of a request, whose refusal may only have the code for a repetition."""
    try:
        return (await request)[0]
    except RefusedError as error:
        if error.code != RefusalCode.TRY_AGAIN:
            raise
        return False


@pytest.mark.parametrize(
    "send",
    [
        lambda control: control.switchover("n2"),
        lambda control: control.change_region({"operation": "remove"}),
        lambda control: control.change_node({"operation": "reinit", "node": "n2"}),
        lambda control: control.change_node({"operation": "remove", "node": "n9", "if_exists": True}),
        lambda control: control.change_node({"operation": "add", "node": "n3"}),
    ],
)
@pytest.mark.parametrize("fault", ["outdated", "unavailable"])
@in_simulated_time
async def test_request_is_refused_unless_the_dcs_confirms_the_cached_state(
    send: Callable[[Any], Any], fault: str
) -> None:
    o = replace(leading(), cluster_state=leader().cluster_state, peers={"n2": peer(N2), "n3": peer(N3)})
    control = await create_control(o)
    await control._dcs.put(KEYS.cluster_state, control.cluster_state.to_json())
    control._dcs.set_fault(DcsFault.REFUSED if fault == "unavailable" else DcsFault.NONE)
    assert not await is_accepted(send(control))
    assert (list(control._event_log.recent), control.cluster_state) == ([], o.cluster_state)


@pytest.mark.parametrize(
    "o",
    [
        observation(cluster_state=None),
        replace(leader(), state_problem=ClusterStateProblem.FOREIGN),
        replace(leader(), node="w", member=None),
    ],
)
@in_simulated_time
async def test_only_a_node_with_a_valid_cluster_state_changes_regions_or_members(o: Observation) -> None:
    control = await create_control(o)
    assert not (await control.change_region({"operation": "remove"}))[0]
    assert not await is_accepted(control.change_node({"operation": "reinit", "node": "n3"}))


@pytest.mark.parametrize("state", [None, DR])
@in_simulated_time
async def test_requests_that_concern_a_primary_are_refused_in_a_cluster_without_one(state: ClusterState | None) -> None:
    o = observation(cluster_state=state, policy=Policy().with_changes({"promotion": "approved"}), suspected_since_ms=1)
    control = await create_control(o)
    results = [
        await control.approve(),
        await control.control_ramp({"action": "hold"}),
        await control.schedule_switchover(PlannedSwitchover(None, 1)),
        await control.switchover(None),
        await control.dry_run_switchover(None),
    ]
    assert [(ok, bool(message)) for ok, message in results] == [(False, True)] * len(results)
    assert (await control.set_policy({"paused": True}))[0] is (state is not None)


@pytest.mark.parametrize(
    ("state", "fault", "is_approved"),
    [
        (make_state(), DcsFault.NONE, True),
        (make_state(), DcsFault.REFUSED, False),
        (make_state().open_epoch(), DcsFault.NONE, False),
    ],
)
@in_simulated_time
async def test_only_a_failover_that_has_not_begun_is_approved(
    state: ClusterState, fault: DcsFault, is_approved: bool
) -> None:
    o = observation(cluster_state=state, policy=Policy().with_changes({"promotion": "approved"}), suspected_since_ms=1)
    control = await create_control(o)
    control._dcs.set_fault(fault)
    assert ((await control.approve())[0], bool(control._event_log.recent)) == (is_approved, is_approved)


@pytest.mark.parametrize(("busy_samples", "is_refused", "duration_s"), [(0, False, 0), (10, False, 1), (11, True, 1)])
@in_simulated_time
async def test_unlogged_table_must_be_empty_at_some_moment_within_a_second(
    busy_samples: int, is_refused: bool, duration_s: int
) -> None:
    checks = iter([UnloggedCheck(with_contents=("cart",))] * busy_samples)
    features = FeatureHooks(check_unlogged=returning(lambda: next(checks, UnloggedCheck())))
    control = await create_control(leading(), features)
    assert (await control.dry_run_switchover(None))[0] is not is_refused
    assert now_s() == pytest.approx(duration_s)


@pytest.mark.parametrize(("to", "ready", "target"), [(None, "n2", "n2"), (None, "n3", "n3"), ("n2", "n3", None)])
@in_simulated_time
async def test_target_with_all_logical_slots_is_preferred_but_never_substituted(
    to: str | None, ready: str, target: str | None
) -> None:
    features = FeatureHooks(list_slots_not_ready=returning(lambda node: [] if node == ready else ["feed"]))
    control = await create_control(leading(), features)
    await control.switchover(to)
    assert control.cluster_state.switchover_target == target


UNPROMOTABLE = relay().policy.with_changes({"nodes": {name: {"promotable": False} for name in DR.data_nodes}})


@pytest.mark.parametrize("error", [None, PostgresError("no space")])
@in_simulated_time
async def test_standby_answers_the_dry_run_of_its_own_reinitialization_only(error: HoldfastError | None) -> None:
    control = await create_control(observation())
    control.check_clone = returning(lambda: error)
    body = {"operation": "reinit", "node": "n2", "dry_run": True}
    assert not await is_accepted(control.change_node(body | {"node": "n3"}))
    assert not await is_accepted(control.change_node(body | {"dry_run": False}))
    if error is None:
        assert await is_accepted(control.change_node(body))
    else:
        with pytest.raises(RefusedError, match="no space", check=lambda error: error.code == RefusalCode.CANNOT_COPY):
            await control.change_node(body)


@pytest.mark.parametrize(
    ("o", "body"),
    [
        (leader(remote=None), {"operation": "switchover"}),
        (leader(remote=view(remote_report(DR, streaming=False))), {"operation": "switchover"}),
        (relay(policy=UNPROMOTABLE), {"operation": "promote", "fencing": "by hand"}),
    ],
)
@in_simulated_time
async def test_refusal_for_a_silent_or_unready_node_may_be_repeated(o: Observation, body: dict[str, Any]) -> None:
    control = await create_control(o)
    with pytest.raises(RefusedError, check=lambda error: error.code == RefusalCode.TRY_AGAIN):
        await control.change_region(body)


@in_simulated_time
async def test_region_switchover_that_has_begun_does_not_invite_a_second_drain() -> None:
    def lose_relay() -> None:
        control._last_observation = lambda: leader(remote=None)

    control = await create_control(leader(), FeatureHooks(list_backends=returning(list)))
    control._server.checkpoint = returning(lose_relay)
    is_started, message = await control.change_region({"operation": "switchover"})
    assert not is_started
    assert message.startswith("the relay of region")


@pytest.mark.parametrize(("conflicts", "is_changed"), [(9, True), (10, False)])
@in_simulated_time
async def test_policy_change_is_attempted_ten_times(conflicts: int, is_changed: bool) -> None:
    control = await create_control(leading())
    revisions = iter([None] * conflicts)
    control._dcs.compare_and_swap = returning(lambda *_: next(revisions, 9))
    assert ((await control.set_policy({"paused": True}))[0], control.policy().paused) == (is_changed, is_changed)


@in_simulated_time
async def test_cluster_is_not_paused_during_an_upgrade() -> None:
    control = await create_control(replace(leading(), cluster_state=make_state().start_upgrade(99)))
    assert [(await control.set_policy({"paused": paused}))[0] for paused in (True, False)] == [False, True]


@in_simulated_time
async def test_retention_is_newer_than_the_stored_one_even_if_the_clock_is_behind() -> None:
    control = await create_control(leading())
    await control._dcs.put(KEYS.backup_retention, b"{")
    assert (await control.set_policy({"backup_retention_days": 9}))[0]
    await control._dcs.put(KEYS.backup_retention, RetentionSetting(2**50, 3).to_json())
    assert (await control.set_policy({"backup_retention_days": 9}))[0]
    entry = await control._dcs.get(KEYS.backup_retention)
    assert RetentionSetting.from_json(entry.value) == RetentionSetting(2**50 + 1, 9)


@pytest.mark.parametrize("fault", ["", "unreadable", "conflict"])
@in_simulated_time
async def test_review_changes_the_record_of_every_sidecar_and_fails_if_one_remains(
    monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr("holdfast.agent.operator_requests.time", fake(time=lambda: 7))
    control = await create_control(leading())
    query = QuarantinedQuery("q", "SELECT", (3, 4, 5), QuarantineState.REFUSED, "rule", 1, 1, 0)
    for name in ("a", "b@q", "c@q", "q"):
        value = b"{" if (name, fault) == ("b@q", "unreadable") else query.to_json()
        await control._dcs.put(KEYS.quarantined_queries + name, value)
    if fault == "conflict":
        control._dcs.compare_and_swap = returning(lambda *_: None)
    ok, _ = await control.review_quarantined_query({"query": "q", "decision": "release"})
    assert (ok, [event.epoch for event in control._event_log.recent]) == ((False, []) if fault else (True, [5]))
    released = []
    for entry in (await control._dcs.list(KEYS.quarantined_queries)).entries:
        with contextlib.suppress(HoldfastError):
            released.append(QuarantinedQuery.from_json(entry.value).at_ms == 7000)
    assert released == {"": [False, *[True] * 3], "unreadable": [False, True, True], "conflict": [False] * 4}[fault]


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({}, "switchover.started"),
        ({"upgrade_to": 99}, "upgrade.started"),
        ({"region": leader().region}, "region.switchover_started"),
    ],
)
@in_simulated_time
async def test_each_kind_of_switchover_has_its_event(options: dict[str, object], kind: str) -> None:
    control = await create_control(leader() if "region" in options else leading())
    assert (await control.switchover(None, lambda o, to: ("n1", ""), **options))[0]
    assert [event.kind for event in control._event_log.recent] == [kind]


@in_simulated_time
async def test_dry_run_and_refusal_change_no_region() -> None:
    control = await create_control(leader())
    assert (await control.change_region({"operation": "remove", "dry_run": True}))[0]
    assert control.cluster_state == leader().cluster_state
    control = await create_control(leading())
    assert not await is_accepted(control.change_region({"operation": "switchover"}))
    assert control.cluster_state == leading().cluster_state


@in_simulated_time
async def test_cancelled_schedule_is_gone_before_the_watch_shows_it() -> None:
    control = await create_control(leading())
    control._dcs_cache.scheduled_switchover = PlannedSwitchover(None, 1)
    assert [(await control.cancel_scheduled_switchover())[0] for _ in range(2)] == [True, False]
