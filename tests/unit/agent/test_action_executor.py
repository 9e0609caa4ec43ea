"""The effects of the HA loop's actions on the stored state, the DCS and the event log, including their failures."""

import asyncio
from dataclasses import replace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from holdfast.agent.action_executor import ActionExecutor
from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.observation_builder import Observer
from holdfast.agent.persistent_state import PersistentState
from holdfast.core.model.cluster_state import ClusterState, ElectionParticipant
from holdfast.core.model.errors import DcsUnavailableError, PostgresError
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lost_transactions import LostTransactionReport, SalvageResult, WalAnalysisFailure
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.topology import ProxyRecord
from holdfast.ha import actions as a
from holdfast.ha.candidate_selection import ChoiceReason
from holdfast.ha.observation import ClusterStateProblem
from holdfast.system.clock import monotonic_ms
from holdfast_lab.memory_dcs import DcsFault
from tests.support.agent.context import KEYS, FakeAgent, fake, make_record, returning
from tests.support.agent.node import MemoryStateStore, StubServer
from tests.support.ha import builders as b
from tests.support.ha.builders import N1, N2, N3, TIMEOUTS, at, make_state, observation
from tests.support.simulated_time import in_simulated_time
from tests.unit.ha.test_region import SWITCHING

OLD, NEW = N2.incarnation, "0000000f"
PROMOTING = make_state().open_epoch().with_candidate(N2)
DIVERGED = {"server": b.STOPPED, "stopped_end_of_wal": at(1, 100)}


class Node:
    """The executor of n2, whose DCS and cache have the same cluster state."""

    def __init__(self) -> None:
        self.agent = agent = FakeAgent(N2)
        self.server: Any = StubServer(OLD)
        self.store = MemoryStateStore(PersistentState("main", "id", 1, OLD))
        self.cache = DcsCache(agent.dcs, KEYS, lambda: None)
        self.cache.nodes["n1"] = make_record(N1)
        self.observer = Observer("n2", TIMEOUTS)
        self.features = FeatureHooks()
        self.remote_hold_ms = 0
        self.executor = ActionExecutor(
            agent.settings,
            cast(Any, self.server),
            agent.dcs,
            self.cache,
            fake(),
            self.store,
            fake(new_incarnation=lambda: NEW),
            self.observer,
            agent.event_log,
            lambda: None,
            self.features,
            lambda: monotonic_ms() < self.remote_hold_ms,
            returning(lambda: None),
        )
        self.executor.cloner.check = returning(lambda source: None)  # type: ignore[method-assign]

    @classmethod
    async def create(cls, state: ClusterState | None = None) -> Node:
        node = cls()
        state = state or make_state()
        node.cache.update_cluster_state(state, await node.agent.dcs.put(KEYS.cluster_state, state.to_json()))
        return node

    async def execute(self, action: a.Action, **changes: object) -> bool:
        current = {
            "cluster_state": self.cache.cluster_state,
            "cluster_state_revision": self.cache.cluster_state_revision,
        }
        return await self.executor.execute(action, "rule", observation(N2, **current | changes))

    @property
    def kinds(self) -> list[str]:
        return [event.kind for event in self.agent.event_log.recent]

    @property
    def incarnations(self) -> tuple[object, ...]:
        """That of the data directory, that of the agent's state, and the one that is being replaced."""
        assert self.store.current is not None
        return self.server.read_incarnation(), self.store.current.incarnation, self.store.current.replaced_incarnation


@in_simulated_time
async def test_late_callback_of_a_finished_job_does_not_end_the_next_rebuild() -> None:
    executor = Node().executor

    async def finish() -> None: ...

    executor._start_job(Mock(), finish(), rebuilding=False)
    await asyncio.sleep(0)  # the job ends, and its callback is queued behind this task
    assert executor._start_job(Mock(), asyncio.sleep(3600), rebuilding=True)
    await asyncio.sleep(0)
    states = [executor.rebuilding]
    await executor.cancel_job()
    assert [*states, executor.rebuilding] == [True, False]


STATE_CHANGES = [
    (a.OpenEpoch("reason"), make_state(), ["epoch.opened"]),
    (a.OpenSwitchoverEpoch(N2), make_state().with_switchover_target("n2"), ["epoch.opened", "candidate.chosen"]),
    (a.ChooseCandidate(N2, ChoiceReason.SWITCHOVER_TARGET), make_state().open_epoch(), ["candidate.chosen"]),
    (a.CancelSwitchover(), make_state().with_switchover_target("n2"), ["switchover.cancelled"]),
    (a.ApplyDcsQuorum(b.any_of(1, N3)), make_state(), ["quorum.dcs"]),
    (a.CommitConfiguration(b.any_of(1, N3)), PROMOTING, ["epoch.serving", "quorum.postgres"]),
    (a.CommitConfiguration(b.any_of(0)), PROMOTING, ["epoch.serving"]),
]


@pytest.mark.parametrize(("action", "state", "kinds"), STATE_CHANGES)
@in_simulated_time
async def test_cluster_state_changes_only_from_the_observed_revision(
    action: a.Action, state: ClusterState, kinds: list[str]
) -> None:
    node = await Node.create(state)
    revision = await node.agent.dcs.put(KEYS.cluster_state, state.to_json())
    assert not await node.execute(action)
    assert (node.kinds, node.cache.cluster_state, node.cache.cluster_state_revision) == ([], state, revision)
    assert await node.execute(action)
    assert (node.kinds, node.executor.in_doubt) == (kinds, False)
    assert ClusterState.from_json((await node.agent.dcs.get(KEYS.cluster_state)).value) == node.cache.cluster_state
    assert not any("skipped_epoch" in event.detail for event in node.agent.event_log.recent)


@pytest.mark.parametrize(
    ("action", "changes"),
    [
        *((action, {"cluster_state": None}) for action, _, _ in STATE_CHANGES[:5]),
        *((action, {"cluster_state": None}) for action in (a.CancelReinit(), a.RevokeLease(), a.StageClone(N1))),
        *((action, DIVERGED) for action in (a.Follow(N3), a.Rewind(N3), a.Clone(N3), a.StageClone(N3))),
        (a.CompleteNodeChange(), {}),
        (a.CompleteNodeChange(), {"cluster_state": None}),
        (a.DeleteNodeRecords("n4"), {}),
        (a.Rewind(N1), {}),
        (a.RevokeLease(), {"lease": LeaseRecord(N1, 2, None, revoked=True)}),
    ],
)
@in_simulated_time
async def test_action_whose_input_is_unknown_reports_no_change(action: a.Action, changes: dict[str, object]) -> None:
    node = await Node.create()
    assert (await node.execute(action, **changes), node.kinds, node.executor.busy) == (False, [], False)


@pytest.mark.parametrize(
    ("action", "kind", "detail"),
    [
        (a.StartPostgres(standby=True), "postgres.started", {"standby": True}),
        (a.StopPostgres(immediate=True), "postgres.stopped", {"immediate": True}),
        (a.StopPostgres(immediate=False), "postgres.stopped", {"immediate": False}),
        (a.StopForRepair(), "postgres.stopped", {"immediate": False}),
        (a.KillPostgres(), "postgres.killed", {}),
        (a.Follow(N1), "upstream.set", {"upstream": "n1"}),
        (a.WriteBarrier(2), "primary.promoted", {}),
        (a.ApplyPostgresQuorum(b.BOTH), "quorum.postgres", {"quorum": str(b.BOTH)}),
        (a.RevokeLease(), "lease.revoked", {"holder": "n1"}),
    ],
)
@in_simulated_time
async def test_action_reports_its_change_and_records_it(action: a.Action, kind: str, detail: dict[str, object]) -> None:
    node = await Node.create(PROMOTING)
    assert await node.execute(action, promised_epoch=2)
    assert [(event.kind, event.epoch, event.detail) for event in node.agent.event_log.recent] == [(kind, 2, detail)]


@pytest.mark.parametrize(
    ("action", "is_cancelled"),
    [
        (a.StopPostgres(immediate=True), True),
        (a.KillPostgres(), True),
        (a.RejectWal(), True),
        (a.StopPostgres(immediate=False), False),
        (a.StartPostgres(standby=True), False),
    ],
)
@in_simulated_time
async def test_only_fencing_ends_the_running_job(action: a.Action, is_cancelled: bool) -> None:
    node = await Node.create()
    node.server.find_end_of_wal = lambda: asyncio.sleep(60)
    assert [await node.execute(a.ReadEndOfWal()) for _ in range(2)] == [True, False]
    assert await node.execute(action)
    assert (node.executor.busy, node.executor.rebuilding) == (not is_cancelled, False)
    assert node.executor.finished_jobs == []


@in_simulated_time
async def test_repeated_promotion_alarm_and_wait_are_not_new() -> None:
    node = await Node.create()
    assert [await node.execute(a.Promote(epoch)) for epoch in (2, 2, 3)] == [True, False, True]
    node.executor.on_server_started()
    assert await node.execute(a.Promote(3))
    for action in (a.RaiseAlarm("b"), a.RaiseAlarm("b"), a.RaiseAlarm("a")):
        await node.execute(action)
    assert node.kinds == ["alarm"] * 2
    since_ms = []
    for now_ms, reason in enumerate(("b", "b", "a", None, "a")):
        node.executor.begin_iteration()
        if reason is not None:
            await node.execute(a.ReportWait(reason), now_ms=now_ms)
        since_ms.append(node.executor.waiting_since_ms)
    assert since_ms == [0, 0, 0, 0, 4]
    assert [event["reason"] for event in node.agent.list_events("waiting")] == ["b", "a", "a"]


@pytest.mark.parametrize("fault", [DcsFault.REFUSED, DcsFault.RESPONSE_LOST])
@in_simulated_time
async def test_quorum_in_doubt_is_settled_before_the_server_gets_another(fault: DcsFault) -> None:
    node = await Node.create()
    narrowed = make_state().with_quorum(b.any_of(1, N3))
    node.agent.dcs.set_fault(fault)
    with pytest.raises(DcsUnavailableError):
        await node.execute(a.ApplyDcsQuorum(narrowed.committed.quorum))
    node.agent.dcs.set_fault(DcsFault.NONE)
    node.executor.observe(observation())
    node.executor.observe(observation(cluster_state=narrowed, state_problem=ClusterStateProblem.FOREIGN))
    assert node.executor.in_doubt
    assert await node.execute(a.ApplyPostgresQuorum(b.BOTH))
    assert (node.cache.cluster_state, node.executor.in_doubt, node.kinds) == (narrowed, False, [])


@pytest.mark.parametrize("opened", [0, 1])
@in_simulated_time
async def test_doubt_ends_when_the_watch_shows_the_update_or_a_later_state(opened: int) -> None:
    node = await Node.create()
    node.agent.dcs.set_fault(DcsFault.REFUSED)
    with pytest.raises(DcsUnavailableError):
        await node.execute(a.ApplyDcsQuorum(b.BOTH))
    state = make_state().open_epoch() if opened else make_state().with_quorum(b.BOTH)
    node.executor.observe(observation(cluster_state=state))
    assert not node.executor.in_doubt


LOST = LostTransactionReport(N2, 1, 1, Lsn(50), Lsn(100), "evidence", ())


@pytest.mark.parametrize(
    ("result", "kinds"),
    [
        (None, ["rewind.done"]),
        (WalAnalysisFailure("why"), ["wal.analysis_failed", "rewind.done"]),
        (LOST, ["wal.analyzed", "rewind.done"]),
        (replace(LOST, salvage=SalvageResult(True)), ["wal.analyzed", "rows.salvaged", "rewind.done"]),
        (replace(LOST, salvage=SalvageResult(False)), ["wal.analyzed", "rows.partially_salvaged", "rewind.done"]),
        (PostgresError(), ["rewind.failed", "clone.started", "clone.done"]),
    ],
)
@in_simulated_time
async def test_rewind_makes_a_new_member_and_falls_back_to_a_clone(result: object, kinds: list[str]) -> None:
    node = await Node.create()
    node.server.results["rewind"] = result
    assert await node.execute(a.Rewind(N1), **DIVERGED)
    assert node.executor.rebuilding
    await asyncio.sleep(1)
    assert (node.kinds, node.incarnations) == (["rewind.started", *kinds], (NEW, NEW, None))
    assert (node.executor.finished_jobs, node.executor.rebuilding) == ([(a.Rewind, None)], False)


@pytest.mark.parametrize("action", [a.Rewind(N1), a.Clone(N1)])
@pytest.mark.parametrize("damage", ["", "incarnation", "system_identifier"])
@in_simulated_time
async def test_failed_copy_keeps_the_identity_only_of_an_untouched_directory(action: a.Action, damage: str) -> None:
    node = await Node.create()
    node.server.results["rewind"] = node.server.results["clone"] = error = PostgresError()
    if damage:
        setattr(node.server, damage, None)
    assert await node.execute(action, **DIVERGED)
    assert node.executor.rebuilding
    await asyncio.sleep(1)
    assert node.executor.finished_jobs == [(type(action), error)]
    assert node.incarnations[1] == (NEW if damage else OLD)


@pytest.mark.parametrize(("promised", "expected"), [(None, 2), (1, 2), (3, 3)])
@in_simulated_time
async def test_clone_never_lowers_the_promised_epoch(promised: int | None, expected: int) -> None:
    node = await Node.create(PROMOTING)
    node.store.current = None if promised is None else PersistentState("main", "id", promised, OLD)
    await node.execute(a.Clone(N1))
    await asyncio.sleep(1)
    assert node.store.current == PersistentState("main", "id", expected, NEW, membership=PROMOTING.membership)


@pytest.mark.parametrize("action", [a.Rewind(N1), a.Clone(N1), a.StartPostgres(standby=True)])
@in_simulated_time
async def test_failed_directory_is_captured_after_its_snapshot_and_before_it_is_changed(action: a.Action) -> None:
    node = await Node.create()
    steps: list[str] = []

    async def capture(trigger: object, o: object, rule: str, report: Any) -> None:
        report("copying", 0.5)
        steps.append(await asyncio.sleep(2, "capture"))

    node.features.capture = fake(
        in_progress=False,
        is_due=lambda trigger, o: "capture" not in steps,
        is_snapshot_due=lambda o: not steps,
        start_snapshot=lambda o, rule: steps.append("snapshot"),
        waits_for_snapshot=lambda o, rule: monotonic_ms() < 2000,
        delays_clients=lambda o: False,
        capture=capture,
        reset=lambda: None,
    )
    node.server.results["is_crashed_primary"] = True
    progress = []
    while not await node.execute(action, **DIVERGED):
        await asyncio.sleep(0.75)
        progress.append(node.executor.progress)
        assert (node.executor.rebuilding, node.executor.finished_jobs) == (False, [])
    assert (steps, progress) == (["snapshot", "capture"], [None, None, None, "copying 50%", "copying 50%", None])


@pytest.mark.parametrize(
    ("standby", "state", "has_crashed"),
    [(False, make_state(), True), (True, PROMOTING, True), (True, make_state(), False)],
)
@in_simulated_time
async def test_capture_does_not_delay_a_start_for_which_clients_wait(
    standby: bool, state: ClusterState, has_crashed: bool
) -> None:
    node = await Node.create(state)
    node.features.capture = Mock(in_progress=True, is_snapshot_due=lambda o: False, waits_for_snapshot=lambda *_: False)
    node.server.results["is_crashed_primary"] = has_crashed
    node.executor._start_job(Mock(), asyncio.sleep(60), rebuilding=False)
    assert (await node.execute(a.StartPostgres(standby)), node.executor.busy) == (True, False)


@pytest.mark.parametrize(
    ("active_ms", "remote_hold_ms", "stop_ms"),
    [(0, 0, 0), (300, 0, 300), (9000, 0, 1000), (0, 300, 355), (0, 9000, 1000)],
)
@in_simulated_time
async def test_stop_for_a_switchover_waits_briefly_for_transactions_and_the_other_region(
    active_ms: int, remote_hold_ms: int, stop_ms: int
) -> None:
    node = await Node.create()
    node.remote_hold_ms = remote_hold_ms
    node.server.count_active_transactions = returning(lambda: int(monotonic_ms() < active_ms))
    stops: list[tuple[int, object]] = []

    async def stop_writing(timeout_ms: int, report: Any) -> None:
        began_ms = monotonic_ms()
        await asyncio.sleep(2.5 - began_ms / 1000)
        report()
        stops.append((began_ms, node.executor.progress))

    node.server.stop_writing = stop_writing
    await asyncio.sleep(0.001)
    assert await node.execute(a.StopForSwitchover())
    assert not node.executor.rebuilding
    await asyncio.sleep(3)
    assert stops[0][0] == pytest.approx(stop_ms, abs=12)
    assert str(stops[0][1]).endswith(" 2 s")
    assert (node.agent.list_events("postgres.stopped"), node.observer.may_demote) == ([{"immediate": False}], False)


@pytest.mark.parametrize(
    ("changes", "received_ms", "lsn", "replayed_lsn", "age_ms"),
    [
        ({}, 4000, 200, 100, 6000),
        ({}, None, 200, 100, 0),
        ({}, 11_000, 200, 100, 0),
        ({"server": b.STOPPED, "stopped_end_of_wal": at(1, 300), "stopped_ms": 7000}, 4000, 300, 300, 3000),
    ],
)
@in_simulated_time
async def test_participant_states_its_end_of_wal_and_the_age_of_it(
    changes: dict[str, object], received_ms: int | None, lsn: int, replayed_lsn: int, age_ms: int
) -> None:
    node = await Node.create(make_state().open_epoch())
    with pytest.raises(PostgresError):
        await node.execute(a.JoinElection(2))
    node.server.results["stop_streaming"] = at(1, 200)
    node.server.last_receive_ms = received_ms
    await asyncio.sleep(10)
    assert await node.execute(a.Detach())
    assert await node.execute(a.JoinElection(2), **changes)
    stored = ElectionParticipant.from_json((await node.agent.dcs.get(KEYS.participant(2, "n2"))).value)
    assert stored == ElectionParticipant(
        N2, 2, at(1, lsn), (), Lsn(replayed_lsn), age_ms, observation().is_wal_verified
    )


@in_simulated_time
async def test_new_primary_later_reports_the_proxies_that_were_lost_with_the_old_one_and_cleans_up() -> None:
    node = await Node.create(PROMOTING)
    dcs, cache = node.agent.dcs, node.cache
    records = [ProxyRecord(name, f"{name}:1", f"{name}:2", None, process_id=name) for name in ("early", "lost")]
    cache.proxy_addresses = {record.process_id: record for record in records}
    for leased, now_ms in ((("early", "lost"), 0), (("lost",), 4999), ((), 5000)):
        cache.proxy_tracker.update(records, leased, now_ms)
    cache.proxy_epochs["slow"] = 1
    await dcs.put(KEYS.participant(1, "n3"), b"")
    await asyncio.sleep(10)
    node.server.last_receive_ms = 5000 + 2 * TIMEOUTS.unreachable_timeout_ms
    await node.execute(a.JoinElection(2), stopped_end_of_wal=at(1, 100), stopped_ms=node.server.last_receive_ms)
    await node.execute(a.CommitConfiguration(b.any_of(1, N3)))
    await asyncio.sleep(0.9)
    assert await dcs.get(KEYS.participant(1, "n3")) is not None
    cache.proxy_epochs["slow"] = 2
    await asyncio.sleep(0.2)
    assert (await dcs.get(KEYS.participant(1, "n3")), node.agent.list_events("proxy.lost")) == (None, [])
    assert await dcs.get(KEYS.participant(2, "n2")) is not None
    await asyncio.sleep(0.2)
    assert [event["proxy"] for event in node.agent.list_events("proxy.lost")] == [records[1].process_name]


@pytest.mark.parametrize("is_first", [False, True])
@in_simulated_time
async def test_restored_entries_are_written_only_by_the_node_that_creates_the_cluster(is_first: bool) -> None:
    node = Node() if is_first else await Node.create()
    entries = ((KEYS.policy.removeprefix(KEYS.prefix), b.DEGRADING.to_json().decode()),)
    node.store.current = PersistentState("main", "id", 0, OLD, first_epoch=5, first_entries=entries)
    node.executor.bootstrapping = True
    assert await node.execute(a.CreateClusterState())
    assert (node.cache.policy == b.DEGRADING, await node.agent.dcs.get(KEYS.policy) is not None) == (is_first, is_first)
    assert (node.store.current.epoch, node.kinds) == ((5, ["cluster.created"]) if is_first else (0, []))
    assert not node.executor.bootstrapping
    node.server.system_identifier = None
    with pytest.raises(PostgresError):
        await node.execute(a.CreateClusterState())


@pytest.mark.parametrize("has_state", [False, True])
@in_simulated_time
async def test_promise_and_verification_are_stored_beside_the_incarnation(has_state: bool) -> None:
    node = await Node.create(PROMOTING)
    node.store.current = node.store.current if has_state else None
    for action in (a.PersistVerification("7"), a.PersistPromisedEpoch(2), a.PersistStateVersion((2, 5))):
        assert await node.execute(action)
    expected = PersistentState("main", "id", 2, None, 5)
    assert node.store.current == (
        replace(expected, incarnation=OLD, verified_postmaster="7") if has_state else expected
    )


@pytest.mark.parametrize(
    ("state", "blocker", "may_demote", "kinds"),
    [
        (make_state(), "slots", False, []),
        (make_state().with_switchover_target("n3"), None, True, []),
        (make_state().with_switchover_target("n3"), "slots", False, ["switchover.aborted"]),
        (SWITCHING, "slots", False, ["region.switchover_aborted"]),
    ],
)
@in_simulated_time
async def test_stopped_primary_may_be_demoted_only_if_nothing_would_be_lost(
    state: ClusterState, blocker: str | None, may_demote: bool, kinds: list[str]
) -> None:
    node = await Node.create(state)
    node.executor._find_demotion_blocker = returning(lambda: blocker)
    await node.executor.execute(a.ReadEndOfWal(), "rule", observation(N1, cluster_state=state))
    await asyncio.sleep(1)
    assert (node.observer.may_demote, node.kinds) == (may_demote, kinds)


@in_simulated_time
async def test_only_a_known_primary_is_the_source_of_a_clone() -> None:
    node = await Node.create()
    states = (None, make_state().open_epoch(), make_state())
    sources = [node.executor.find_source(o) for o in (None, *(observation(cluster_state=state) for state in states))]
    assert [source and source.node for source in sources] == [None, None, None, "n1"]
    await node.execute(a.WriteBarrier(1))
    assert node.kinds == [], "a restart of the primary is no promotion"
