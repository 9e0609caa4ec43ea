"""The admission control of a port, with its ramp and shedding, in simulated time (docs/internals/overload.md)."""

import asyncio
from dataclasses import asdict
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import Event
from holdfast.core.model.node_health import UNKNOWN_LOAD, ServerLoad
from holdfast.core.model.ramp import RampAction, RampRequest
from holdfast.core.pgwire.messages import ErrorReport
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.dcs.interface import DcsEntry, KeyPut, WatchResync
from holdfast.proxy.admission.admission import Admission, AdmissionFuture
from holdfast.proxy.admission.failover_progress import FailoverProgress
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.ramp_control import RampControl
from holdfast.proxy.group import SharedGauges, WorkerGroup
from holdfast.proxy.protocol.proxy_commands import TRAFFIC_CLASS
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.simulated_time import in_simulated_time, running

pytestmark = pytest.mark.usefixtures("loop_clock")

KEYS = DcsKeys("main")
MINIMUMS: dict[str, Any] = {"ramp_min_duration_s": 2000, "shed_min_duration_s": 1000}


def now_s() -> float:
    return asyncio.get_running_loop().time()


class Port:
    """An `Admission` in epoch 1, whose sibling workers have the given ``baseline``."""

    def __init__(self, baseline: int = 0, group: WorkerGroup | None = None, **policy: object) -> None:
        self.events: list[tuple[str, str | None, dict[str, Any]]] = []
        self.admission = Admission(lambda kind, rule, detail: self.events.append((kind, rule, detail)), group)
        self.admission.sibling_baseline = baseline
        self.apply_policy(**policy)
        self.admission.on_primary_serving(1)

    def apply_policy(self, **changes: object) -> None:
        self.admission.apply_policy(DEFAULT_POLICY.with_changes(changes))

    def fail_over(self, **progress: Any) -> None:
        self.admission.on_primary_serving(2, failover=FailoverProgress(2, **progress))

    def admit(self, count: int) -> list[Permit]:
        permits = [Permit() for _ in range(count)]
        assert all(self.admission.try_admit(permit) for permit in permits)
        return permits

    def enqueue(self, permit: Permit | None = None) -> AdmissionFuture:
        permit = permit or Permit()
        assert not self.admission.try_admit(permit)
        future = self.admission.enqueue(permit)
        assert not isinstance(future, ErrorReport)
        return future

    def execute(self, count: int, duration_ms: float) -> None:
        for permit in self.admit(count):
            self.admission.release_at(permit, now_s() + duration_ms / 1000)

    async def poll(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        self.admission.apply_ramp_request(RampAction.RESUME)

    @property
    def kinds(self) -> list[str]:
        return [kind for kind, _, _ in self.events]


@pytest.mark.parametrize(
    ("requested", "allowed", "expected", "warns"),
    [
        ("", True, ("critical", "app"), False),
        ("background", True, ("background", "shop"), False),
        ("normal", True, ("normal", ""), False),
        ("unknown", True, ("critical", "app"), True),
        ("background", False, ("critical", "app"), True),
        ("critical", False, ("critical", "app"), False),
    ],
)
@in_simulated_time
async def test_login_may_request_a_class(requested: str, allowed: bool, expected: tuple[str, str], warns: bool) -> None:
    classes = {"critical": {"users": ["app"], "quota_scope": "user"}, "background": {"quota_scope": "database"}}
    admission = Port(classes=classes, allow_client_class=allowed).admission
    login = StartupMessage(0, {"user": "app", "database": "shop", TRAFFIC_CLASS: requested}, ())
    permit, warning = admission.create_permit(login), admission.build_class_warning(login)
    assert ((permit.traffic_class, permit.tenant), warning is not None) == (expected, warns)
    assert warning is None or ("allow_client_class" in str(warning.hint)) != allowed


@in_simulated_time
async def test_queue_rejects_when_it_is_full_and_at_its_timeout() -> None:
    port = Port(max_concurrent_statements=1, classes={"normal": {"max_queue_length": 2, "queue_timeout_ms": 450}})
    async with running(port.admission.run()):
        await asyncio.sleep(0.25)
        port.admit(1)
        port.enqueue().cancel()
        waiter = port.enqueue()
        errors: list[Any] = [port.admission.enqueue(Permit()), await waiter]
    assert now_s() == pytest.approx(0.75)
    assert [(error.sqlstate, error.detail) for error in errors] == [
        ("53300", "class=normal retry_after_ms=400"),
        ("53400", "class=normal retry_after_ms=200"),
    ]


@in_simulated_time
async def test_rate_quota_admits_without_a_poll_and_a_deferred_statement_keeps_its_token() -> None:
    port = Port(classes={"normal": {"max_statements_per_s": 0.5}})
    port.admission.defer(*port.admit(1))
    port.admit(1)
    waiters = [port.enqueue() for _ in range(3)]
    assert port.admission.status()["classes"]["normal"] == {"in_flight": 1, "waiting": 3, "over_quota": 3, "refused": 0}
    for waiter, due_s in zip(waiters, (2, 4, 6), strict=True):
        assert (await waiter, now_s()) == (None, due_s)


@in_simulated_time
async def test_lost_statement_admits_no_waiter_at_once_and_a_withdrawn_one_passes_on_its_slot() -> None:
    port = Port(max_concurrent_statements=2)
    lost, completed = port.admit(2)
    withdrawn = Permit()
    waiters = [port.enqueue(permit) for permit in (withdrawn, None, None)]
    for _ in range(2):
        port.admission.release_lost(lost)
    assert not any(waiter.done() for waiter in waiters)
    assert not port.admission.try_admit_fast(Permit(), 0)
    port.admission.release(completed)
    assert [waiter.done() for waiter in waiters] == [True, True, False]
    port.admission.withdraw(withdrawn)
    assert (waiters[2].done(), port.admission.status()["in_flight"]) == (True, 2)


@in_simulated_time
async def test_worker_has_only_its_share_of_limits_and_queues() -> None:
    group = WorkerGroup(2, SharedGauges(2))
    classes = {"normal": {"max_queue_length": 5, "queue_timeout_ms": 0}, "background": {"max_queue_length": 1}}
    port = Port(group=group, max_concurrent_statements=4, classes=classes)
    limiter = port.admission.limiter
    settings = [(queue.settings.max_queue_length, queue.settings.queue_timeout_ms) for queue in limiter.queues.values()]
    assert settings == [(10_000, 30_000), (2, 250), (1, 3000)]
    for asks in (True, False):
        group.needs_share.clear()
        port.enqueue()
        assert group.needs_share.is_set() == asks
    for share, usable in ((1, 1), (9, 4)):
        port.admission.set_share(share)
        assert (port.admission.limit, limiter.limit, limiter.in_flight) == (4, usable, min(usable, 2))
    for policy_limit, limit in ((None, None), (4, 0)):
        port.apply_policy(max_concurrent_statements=policy_limit)
        assert limiter.limit == limit


@in_simulated_time
async def test_new_policy_withdraws_a_workers_part_of_a_quota() -> None:
    port = Port(group=WorkerGroup(1, SharedGauges(2)), classes={"normal": {"max_statements_per_s": 9}})
    port.enqueue()
    tenant = port.admission.limiter.queues["normal"].tenants[""]
    tenant.share = tenant.tokens = 3
    for _ in range(2):
        port.apply_policy(classes={"normal": {"max_statements_per_s": 5}})
    assert (tenant.share, tenant.tokens, tenant.in_flight, port.admission.version) == (0, 0, 0, 2)


@pytest.mark.parametrize(
    ("condition", "baseline", "baseline_ms"),
    [("normal", 7, 250), ("throttling", 16, 250), ("unavailable", 0, None), ("unresponsive", 0, None)],
)
@in_simulated_time
async def test_baseline_comes_from_the_seconds_in_which_a_primary_responded(
    condition: str, baseline: int, baseline_ms: int | None
) -> None:
    port = Port()
    port.admission.is_throttling = lambda: condition == "throttling"
    port.admission.is_server_unavailable = lambda: condition == "unavailable"
    port.admit(1)
    async with running(port.admission.run()):
        await asyncio.sleep(0.5)
        for duration_ms in (500, 125, 250):
            port.execute(0 if condition == "unresponsive" else 6, duration_ms)
            await asyncio.sleep(1)
    status = port.admission.status()
    assert (status["baseline"], status["baseline_ms"]) == (baseline, baseline_ms)


@in_simulated_time
async def test_ramp_doubles_every_second_and_does_not_change_the_baseline() -> None:
    port = Port(195)
    async with running(port.admission.run()):
        port.execute(5, 125)
        await asyncio.sleep(1.5)
        port.fail_over()
        await asyncio.sleep(0.5)
        for limit in (20, 40, 80, 160):
            assert (port.admission.limit, port.admission.ramp_active.is_set()) == (limit, True)
            port.execute(9, 0)
            await asyncio.sleep(1.1)
    status = port.admission.status()
    assert (status["limit"], status["ramp"], status["baseline"], status["baseline_ms"]) == (None, None, 200, 125)
    assert port.kinds == ["ramp.started", "ramp.step", "ramp.step", "ramp.step", "ramp.ended"]
    assert not port.admission.ramp_active.is_set()


@pytest.mark.parametrize(("completed", "rule"), [(22, "ramp.step-back"), (23, None)])
@in_simulated_time
async def test_each_step_is_judged_by_its_own_measurements(completed: int, rule: str | None) -> None:
    port = Port(395)
    port.admission.limiter.long_running_ms = 9000
    async with running(port.admission.run()):
        port.execute(5, 0)
        await asyncio.sleep(1.5)
    port.fail_over()
    port.execute(10, 0.26)
    port.admit(40)
    port.enqueue()
    port.admission.update_server_load(ServerLoad(sync_wait_ms=1), 2)  # too early to describe the step
    await port.poll(1)
    step = {"percent": 20, "limit": 80, "baseline": 400, "queued": 2, "latency_ms": 0.3, "baseline_ms": 0}
    assert port.events[1:] == [("ramp.step", "ramp.early", step)]
    port.execute(completed, 125)
    port.admit(39)
    port.enqueue()
    await asyncio.sleep(1)
    for epoch in (2, 1):
        port.admission.update_server_load(ServerLoad(sync_wait_ms=epoch), epoch)
    await port.poll(1)
    step |= {"percent": 10, "limit": 40, "latency_ms": 125, "sync_wait_ms": 2}
    assert port.events[2:] == ([("ramp.step", rule, step)] if rule else [])


@in_simulated_time
async def test_first_step_lasts_its_time_while_statements_are_held() -> None:
    port = Port(200)
    port.admission.is_server_unavailable = lambda: True
    port.fail_over()
    for delay_s, limit in ((14.99, 20), (0.01, 40), (1, 80)):
        await port.poll(delay_s)
        assert port.admission.limit == limit
    assert [(rule, detail["queued"]) for _, rule, detail in port.events[1:]] == [("ramp.time", 1), ("ramp.early", 0)]


@in_simulated_time
async def test_late_proxy_joins_the_minimum_times_and_the_operator_ends_them() -> None:
    port = Port(50, ramp_window_s=3600, **MINIMUMS)
    admission = port.admission
    await asyncio.sleep(7)
    port.fail_over(age_ms=990_000, baseline=200)
    await asyncio.sleep(2.5)
    error = admission.shed("background")
    assert (error.sqlstate, error.detail) == ("53300", "class=background retry_after_ms=7500")
    assert " 8 s" in str(error.hint)
    status = admission.status()
    assert status["ramp"] == {
        "percent": 20,
        "limit": 40,
        "baseline": 200,
        "epoch": 2,
        "step_ms": 2500,
        "since_ms": 992_500,
        "window_s": 3600,
        "min_duration_s": 2000,
        "extra_slots": 0,
        "held": False,
        "server": asdict(UNKNOWN_LOAD),
        "saturation_signals": [],
    }
    shed = {"epoch": 2, "classes": ["background"], "since_ms": 992_500, "min_duration_s": 1000, "rejected": 1}
    assert (status["shed"], status["classes"]["background"]["refused"]) == (shed, 1)
    admission.apply_ramp_request(RampAction.END)
    minimum = {"min_duration_s": 2000, "failover_epoch": 2}
    assert port.events == [
        ("shed.started", None, {"classes": "background", "min_duration_s": 1000, "failover_epoch": 2}),
        ("ramp.started", None, {"percent": 20, "limit": 40, "baseline": 200, "window_s": 3600, **minimum}),
        ("shed.ended", None, {"duration_ms": 992_500, "rejected": 1, "failover_epoch": 2}),
        ("ramp.ended", "ramp.end", {"duration_ms": 992_500, "queued": 0, **minimum}),
    ]


@pytest.mark.parametrize(
    ("progress", "sheds", "ramp"),
    [
        ({}, True, (10, False)),
        ({"age_ms": 999_999}, True, (20, False)),
        ({"age_ms": 1_000_000}, False, (40, False)),
        ({"age_ms": 2_000_000}, False, None),
        ({"age_ms": 2_000_000, "held_after_ms": 500_000}, False, (20, True)),
        ({"may_shed": False}, False, (10, False)),
        ({"may_ramp": False}, True, None),
    ],
)
@in_simulated_time
async def test_only_the_rest_of_the_minimum_times_applies(progress: dict[str, Any], sheds: bool, ramp: object) -> None:
    port, notifications = Port(**MINIMUMS), list[None]()
    port.admission.on_shedding = lambda: notifications.append(None)
    port.fail_over(**progress)
    actual = port.admission.ramp
    assert (len(notifications), actual and (actual.percent, actual.is_held)) == (sheds, ramp)


@pytest.mark.parametrize(
    ("changes", "classes", "min_duration_ms"),
    [
        ({"shed_min_duration_s": 6, "shed_classes": "normal", "ramp_min_duration_s": 9}, ("normal",), 9000),
        ({"shed_min_duration_s": 5}, (), 2_000_000),
        ({"shed_classes": []}, (), 2_000_000),
        ({"admission": False}, (), None),
    ],
)
@in_simulated_time
async def test_minimum_times_follow_the_policy(
    changes: dict[str, Any], classes: object, min_duration_ms: object
) -> None:
    port = Port(**MINIMUMS)
    port.fail_over()
    await asyncio.sleep(5)
    port.apply_policy(**MINIMUMS | changes)
    ramp = port.admission.ramp
    assert (port.admission.shedding.classes, ramp and ramp.min_duration_ms) == (classes, min_duration_ms)
    assert ("shed.ended" in port.kinds) == (not classes)


@pytest.mark.parametrize(
    ("policy", "is_remote", "kinds", "epochs"),
    [
        (MINIMUMS, False, [], [2, 3]),
        ({}, False, ["ramp.started"], [3]),
        (MINIMUMS, True, ["ramp.ended", "shed.ended"], [3]),
    ],
)
@in_simulated_time
async def test_minimum_times_outlast_a_switchover_within_the_region(
    policy: dict[str, Any], is_remote: bool, kinds: list[str], epochs: list[int]
) -> None:
    port = Port(200, **policy)
    port.fail_over()
    port.events.clear()
    for _ in range(2):
        port.admission.on_primary_serving(3, is_remote)
    assert (port.kinds, [epoch for epoch in range(5) if port.admission.is_controlled_by(epoch)]) == (kinds, epochs)
    assert port.admission.limit == (None if is_remote else 20)


@pytest.mark.parametrize(("max_limit", "limits"), [(None, [8, 17, 15]), (12, [8, 12, 12])])
@in_simulated_time
async def test_stalled_timed_ramp_admits_beyond_the_old_transactions(max_limit: int | None, limits: list[int]) -> None:
    port = Port(max_concurrent_statements=max_limit, **MINIMUMS)
    limiter = port.admission.limiter
    port.fail_over()
    await port.poll(5)
    old = port.admit(8)
    for _ in range(40):
        port.enqueue()
    for delay_s, completed, limit in zip((1.999, 0.001, 0.5), ([], [], old[:2]), limits, strict=True):
        for permit in completed:
            port.admission.release_at(permit, now_s())
        limiter.long_running_ms = 2000 if limit == 8 else 1000
        await port.poll(delay_s + 1e-9)
        assert limiter.limit == limit


class Control:
    """A `RampControl` whose routing and event log the test sets. It is now Unix time 100 s."""

    def __init__(self, events: list[Event] | None = None, failures: int = 0, **policy: Any) -> None:
        self.port = Port(200, **policy)
        self.routing: Any = SimpleNamespace(
            policy=DEFAULT_POLICY.with_changes(policy), dcs_outage_ms=None, primary_state=None, is_standby_region=False
        )
        self.reads_s: list[float] = []

        async def read_events(limit: int | None = None) -> list[Event]:
            if limit is None:
                self.reads_s.append(now_s())
            if len(self.reads_s) <= failures:
                raise DcsUnavailableError("injected")
            return (events or [])[-1 if limit is None else 0 :]

        dcs: Any = SimpleNamespace(read_events=read_events, clock=SimpleNamespace(wall_ms=100_000))
        self.control = RampControl(self.port.admission, cast(Any, self.routing), dcs, KEYS, "proxy a")

    def serve(self, epoch: int, deposed: tuple[int, ...] = (), phase: EpochPhase = EpochPhase.SERVING) -> None:
        leaders = [SimpleNamespace(epoch=each) for each in deposed]
        state = SimpleNamespace(
            epoch=epoch, phase=phase, committed=SimpleNamespace(epoch=epoch), deposed_leaders=leaders
        )
        self.routing.primary_state = self.routing.cluster_state = state
        self.control.follow_routing()


@pytest.mark.parametrize(
    ("deposed", "outage_ms", "delay_s", "failover_epoch", "reads"),
    [
        ((1, 2), None, 0, 2, 0),
        ((1,), None, 0, 0, 0),
        ((2,), 10_000, 0, 2, 0),
        ((2,), 10_001, 9.999, 0, 5),
        ((2,), 10_001, 10, 2, 0),
        ((), 10_001, 0, 0, 1),
    ],
)
@in_simulated_time
async def test_failover_is_looked_up_if_the_proxy_may_have_seen_it_late(
    deposed: tuple[int, ...], outage_ms: int | None, delay_s: float, failover_epoch: int, reads: int
) -> None:
    proxy = Control(**MINIMUMS)
    proxy.control.follow_routing()
    proxy.serve(1)
    proxy.routing.dcs_outage_ms = outage_ms
    proxy.control.apply_dcs_change(KeyPut(DcsEntry("other", b"", 1)))
    await asyncio.sleep(delay_s)
    proxy.serve(2, deposed)
    async with running(proxy.control.run()):
        await asyncio.sleep(20)
    assert proxy.port.admission.failover_epoch == failover_epoch
    assert proxy.reads_s == pytest.approx([delay_s + number for number in range(reads)])


@pytest.mark.parametrize(
    ("policy", "epoch", "is_standby_region", "reads", "since_ms"),
    [
        ({"shed_min_duration_s": 100}, 2, False, 8, 109_000),
        ({"shed_min_duration_s": 100}, 2, True, 8, None),
        ({"shed_min_duration_s": 100}, 3, False, 8, None),
        ({"shed_min_duration_s": 50}, 2, False, 12, None),
        ({}, 2, False, 0, None),
    ],
)
@in_simulated_time
async def test_new_proxy_finds_the_failover_in_the_event_log_after_an_outage(
    policy: dict[str, Any], epoch: int, is_standby_region: bool, reads: int, since_ms: int | None
) -> None:
    events = [Event(4000, "n2", "shed.started", epoch, None, {"failover_epoch": epoch}), Event(50_000, "n2", "x", 2)]
    proxy = Control(events, 7, **policy)
    proxy.routing.is_standby_region = is_standby_region
    proxy.serve(2, (2,))
    async with running(proxy.control.run()):
        await asyncio.sleep(20)
    shed = proxy.port.admission.status()["shed"]
    assert (len(proxy.reads_s), shed and shed["since_ms"]) == (reads, since_ms)


@pytest.mark.parametrize(
    ("value", "delivery", "expected"),
    [
        (RampRequest(2, RampAction.FASTER).to_json(), "put", (20, False)),
        (RampRequest(2, RampAction.FASTER).to_json(), "resync", (10, False)),
        (RampRequest(2, RampAction.FASTER).to_json(), "early", (10, False)),
        (RampRequest(2, RampAction.HOLD).to_json(), "resync", (10, True)),
        (RampRequest(2, RampAction.HOLD).to_json(), "early", (10, True)),
        (RampRequest(1, RampAction.HOLD).to_json(), "put", (10, False)),
        (b"{", "put", (10, False)),
    ],
)
@in_simulated_time
async def test_request_applies_to_its_epoch_and_advances_only_once(
    value: bytes, delivery: str, expected: object
) -> None:
    proxy, dcs = Control(), MemoryDcs("main")
    await dcs.put(KEYS.ramp_request, value)
    snapshot = await dcs.list(KEYS.prefix)
    change = WatchResync(snapshot) if delivery == "resync" else KeyPut(snapshot.entries[0])
    proxy.serve(1 if delivery == "early" else 2)
    proxy.control.apply_dcs_change(change)
    proxy.serve(2)
    ramp = proxy.port.admission.ramp
    assert ramp is not None
    assert (ramp.percent, ramp.is_held) == expected
