"""The command's side of a canary and its preflight, with a modelled agent and proxy."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any

import pytest

from holdfast.cluster.cluster_config import read_config
from holdfast.core.model.canary import CanaryRoute
from holdfast.core.model.cluster_config import NEW_BINARIES
from holdfast.core.model.cluster_state import NodeState
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.canary import rules
from holdfast.features.canary.operations import CanaryReport, abort_canary, run_canary
from holdfast.features.canary.preflight import plan_config_change, plan_pending_restart
from holdfast.features.canary.timeouts import CanaryTimeouts
from holdfast.features.canary.types import Assessment, CanaryResult, Histograms, Period, TrialStatus
from holdfast_lab.memory_dcs import DcsFault
from tests.support.procedures.cluster import STALL_S, Body, ModelCluster, ModelNode, both, disconnect, refuse
from tests.support.procedures.interruption import Fault, Interruption, at_every_change, lasting, refused, simulated

OLD, NEW = {"work_mem": "1MB"}, {"work_mem": "8MB"}
PASSED, HARMFUL, INCONCLUSIVE = CanaryResult
FAST, SLOW = 50, 90
"""Buckets of durations."""


@pytest.fixture(autouse=True)
def _assess_last_period(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the statistics, which test_rules.py covers."""

    def assess(periods: Sequence[Period], offsets_ms: object) -> Assessment:
        canary, control = periods[-1].statements.get("q", Histograms(Counter(), Counter()))
        result = HARMFUL if canary[SLOW] else PASSED if canary[FAST] and control[FAST] else INCONCLUSIVE
        return Assessment(result, f"after {len(periods)} periods")

    monkeypatch.setattr(rules, "assess", assess)


class Cluster(ModelCluster):
    """A cluster with reads. Its canary is n2, whose reads take the time of ``bucket`` while it has the change."""

    def __init__(self, bucket: int | None = FAST, size: int = 3) -> None:
        super().__init__(size=size)
        self.bucket = bucket
        self.status = TrialStatus("ended")
        self.trial: Body = {}
        self.routes_seen: list[CanaryRoute] = []
        self.renewed_s = 0.0
        self._counts: Counter[tuple[str, bool, int]] = Counter()
        self.routes["POST /canary"] = self._handle
        self.add_proxy("p1", self._report_reads)
        self.set_config(OLD)

    @property
    def route(self) -> CanaryRoute | None:
        raw = self.dcs.peek(self.keys.canary_route)
        return None if raw is None else CanaryRoute.from_json(raw)

    def _handle(self, node: ModelNode, body: Body) -> TrialStatus:
        assert node.name == "n2"
        if body["action"] == "begin":
            assert self.status.state == "ended"
            assert self.route is None or self.route.share_percent == 0, "the change would get a full share at once"
            self.trial = body
            self.status = TrialStatus("active")
        elif body["action"] == "renew":
            self.renewed_s = asyncio.get_running_loop().time()
        elif self.status.state == "active":
            self.status = TrialStatus("ended" if body["action"] == "keep" else "rolling_back", body["text"])
            self.later(0.3, lambda: setattr(self, "status", replace(self.status, state="ended")))
        return self.status

    def _report_reads(self) -> Body:
        if (route := self.route) is None:
            return {"canary": None}
        self.routes_seen.append(route)
        self._counts["q", False, FAST] += 50
        if bucket := self.bucket if self.status.state == "active" else FAST:
            self._counts["q", True, bucket] += 40
        counts = [[*key, count] for key, count in self._counts.items()]
        return {"canary": {"canary_id": route.canary_id, "series": "1", "counts": counts}}

    def set_pending(self, *names: str, **fields: Any) -> None:
        """Make `NEW` the stored configuration, which waits for a restart."""
        self.set_config(NEW)
        for node in self.nodes.values():
            node.config = {"pending_restart": names or ("work_mem",), "running_values": {} if names else OLD, **fields}

    async def run(
        self, parameters: dict[str, str] | None = NEW, observation_s: int = 2, **options: Any
    ) -> CanaryReport:
        """Test ``parameters``, or the pending restart."""
        make_plan = partial(plan_pending_restart, self.client)
        if parameters is not None:
            make_plan = partial(plan_config_change, self.client, await read_config(self.client), parameters, ())
        return await run_canary(self.client, make_plan, self.show, observation_s=observation_s, **options)

    def list_shares(self) -> list[tuple[int, int]]:
        """Return each share of the changed server, with its number of periods."""
        shares = (route.share_percent for route in self.routes_seen if route.is_changed)
        return [(share, len(list(group))) for share, group in groupby(shares)]

    def assert_ended(self, parameters: dict[str, str]) -> None:
        assert (self.config.parameters, self.status.state, self.route) == (parameters, "ended", None)
        assert not self.has_procedure()


@pytest.mark.parametrize("bucket", [FAST, SLOW])
@at_every_change(Fault.KILLED, Fault.CANCELLED, stride=7)
async def test_interrupted_canary_is_undone(interruption: Interruption, bucket: int) -> None:
    cluster = Cluster(bucket)
    cluster.set_pending(pending_decreases=("work_mem",))
    await interruption.run(cluster.run(None, observation_s=1))
    was_unfinished = cluster.has_procedure()
    assert (await abort_canary(cluster.client, cluster.show) is not None) is was_unfinished
    assert (cluster.status.state, cluster.has_procedure()) == ("ended", False)
    assert cluster.config.parameters == NEW or bucket == SLOW
    assert not was_unfinished or cluster.route is None


@pytest.mark.parametrize(
    ("bucket", "size", "result", "shares"),
    [
        (FAST, 3, PASSED, [(1, 3), (10, 4), (50, 3)]),
        (FAST, 4, PASSED, [(1, 3), (10, 4), (33, 3)]),
        (SLOW, 3, HARMFUL, [(1, 1)]),
        (None, 3, INCONCLUSIVE, [(1, 3), (10, 4), (50, 63)]),
    ],
)
@simulated
async def test_change_is_stored_only_if_it_passes(bucket: int, size: int, result: CanaryResult, shares: Any) -> None:
    cluster = Cluster(bucket, size)
    plan = await cluster.run(dry_run=True)
    assert ([step.name for step in plan.steps], plan.result) == (["measure", "apply", "compare", "keep"], None)
    assert not cluster.requests
    report = await cluster.run()
    assert (report.node, report.result, report.reason) == ("n2", result, cluster.status.reason)
    assert cluster.routes_seen[:3] == 3 * [CanaryRoute(cluster.trial["canary_id"], "n2", round(100 / (size - 1)))]
    assert cluster.list_shares() == shares
    assert sum("% of the standby reads" in line for line in cluster.lines) == len(shares)
    assert (cluster.trial["parameters"], cluster.trial["includes_binaries"]) == (NEW, False)
    assert (report.config is not None, report.advice == "") == (result is PASSED, result is PASSED)
    assert ("--observe" in report.advice, "previous values" in report.advice) == (result is INCONCLUSIVE, False)
    cluster.assert_ended(NEW if result is PASSED else OLD)


@pytest.mark.parametrize(("bucket", "stored"), [(FAST, NEW), (SLOW, OLD), (None, NEW)])
@simulated
async def test_pending_values_are_withdrawn_and_stay_so_if_they_are_harmful(bucket: int, stored: Any) -> None:
    cluster = Cluster(bucket)
    cluster.set_pending()
    during: list[object] = []
    cluster.on_line("step 3", lambda: during.append(cluster.config.parameters))
    report = await cluster.run(None)
    assert during == [OLD]
    assert [node.starts for node in cluster.nodes.values()] == [1, 2, 1]
    assert cluster.list_shares()[1:2] == ([] if bucket == SLOW else [(10, 5)])
    assert ("previous values" in report.advice) is (bucket == SLOW)
    cluster.assert_ended(stored)


@simulated
async def test_node_that_keeps_new_binaries_is_named() -> None:
    cluster = Cluster(SLOW)
    cluster.set_pending(NEW_BINARIES, previous_bin_dir="/old")
    assert (await cluster.run(None, dry_run=True)).warnings == ()
    cluster.set_pending(NEW_BINARIES)
    cluster.on_line("undoing", lambda: setattr(cluster, "status", replace(cluster.status, is_excluded=True)))
    report = await cluster.run(None)
    assert cluster.trial["includes_binaries"]
    assert cluster.has_shown("WARNING", "previous binaries", "n2")
    assert all(fact in report.advice for fact in ("n2.readable=true", "next start"))


@pytest.mark.parametrize(
    ("change", "result", "fact"),
    [
        (lambda c: setattr(c, "status", TrialStatus("ended", "it crashed", has_crashed=True)), HARMFUL, "it crashed"),
        (lambda c: setattr(c, "status", TrialStatus("ended", "promoted")), INCONCLUSIVE, "promoted"),
        (lambda c: c.nodes["n2"].routes.update({"POST /canary": disconnect}), INCONCLUSIVE, "agent of n2"),
    ],
)
@simulated
async def test_end_of_the_trial_ends_the_canary(
    change: Callable[[Cluster], None], result: CanaryResult, fact: str
) -> None:
    cluster = Cluster()
    cluster.later(4.5, change, cluster)
    cluster.later(6, cluster.nodes["n2"].routes.clear)
    report = await cluster.run()
    assert (report.result, fact in report.reason, cluster.list_shares()) == (result, True, [(1, 2)])
    cluster.assert_ended(OLD)


@pytest.mark.parametrize(
    "change",
    [
        Cluster.begin_failover,
        lambda c: c.change_state(switchover_target="n3"),
        lambda c: c.change_record("n3", state=NodeState.STOPPED),
        lambda c: c.change_record("n2", epoch=0),
        lambda c: c.dcs.set_fault(DcsFault.REFUSED),
    ],
)
@simulated
async def test_stages_begin_again_after_a_suspension(change: Callable[[Cluster], None]) -> None:
    cluster = Cluster()
    cluster.later(7.5, change, cluster)
    cluster.later(10.5, cluster.dcs.set_fault, DcsFault.NONE)
    cluster.later(10.5, setattr, cluster, "state", cluster.state)
    assert (await cluster.run()).reason == "after 10 periods"
    assert cluster.list_shares()[:2] == [(1, 3), (10, 2)]
    assert cluster.has_shown("suspended")


@simulated
async def test_suspension_is_limited_and_sends_no_reads_to_the_canary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CanaryTimeouts, "max_suspension_ms", 5500)
    cluster = Cluster(size=4)
    cluster.later(7.5, partial(cluster.change_record, "n2", state=NodeState.STOPPED))
    shares: list[int] = []
    cluster.later(9.5, lambda: shares.append(cluster.route.share_percent if cluster.route else -1))
    with lasting(11):
        assert (await cluster.run()).result is INCONCLUSIVE
    assert shares == [0]
    cluster.assert_ended(OLD)


@simulated
async def test_trial_is_renewed_during_a_slow_restart() -> None:
    cluster = Cluster()
    cluster.set_pending()
    cluster.nodes["n2"].report["streaming"] = False
    with refused("n2 has not begun to serve"):
        await cluster.run(None)
    assert cluster.renewed_s > STALL_S
    cluster.assert_ended(NEW)


@simulated
async def test_unconfirmed_rollback_is_left_to_the_next_command() -> None:
    cluster = Cluster()
    cluster.later(4.5, cluster.nodes["n2"].routes.update, {"POST /canary": disconnect})
    with refused("n2", "canary abort"):
        await cluster.run()
    assert await abort_canary(cluster.client, cluster.show, dry_run=True) == "the canary of work_mem on n2"
    await cluster.run(dry_run=True)
    assert (cluster.has_procedure(), cluster.route is None) == (True, False)
    cluster.nodes["n2"].routes.clear()
    assert (await cluster.run()).result is PASSED


@simulated
async def test_change_of_the_configuration_during_the_canary_is_kept() -> None:
    cluster = Cluster()
    cluster.later(5, cluster.set_config, {"jit": "off"})
    with refused("concurrently"):
        await cluster.run()
    cluster.assert_ended({"jit": "off"})
    base = await read_config(cluster.client)
    with refused("HBA", error=ConfigurationError):
        await plan_config_change(cluster.client, base, NEW, ["host all all all trust"])
    cluster.set_config(OLD)
    with refused("meanwhile"):
        await plan_config_change(cluster.client, base, NEW, ())


@pytest.mark.parametrize(
    ("change", "parameters", "fact"),
    [
        (Cluster.begin_failover, NEW, "no primary"),
        (Cluster.lose_state, NEW, "no primary"),
        (lambda c: setattr(c.nodes["n1"], "is_running", False), NEW, "no primary"),
        (Cluster.make_standby_region, NEW, "standby region"),
        (lambda c: c.set_policy(paused=True), NEW, "paused"),
        (lambda c: c.set_policy(nodes={"n3": {"readable": False}}), NEW, "there is one"),
        (lambda c: setattr(c.nodes["n3"], "is_agent_up", False), NEW, "there is one"),
        (lambda c: c.change_state(voters=("n1",)), NEW, "there is none"),
        (lambda c: c.nodes["n3"].config.update(own_parameters=("work_mem",)), NEW, "n3 has its own value of work_mem"),
        (lambda c: c.nodes["n3"].config.update(own_parameters=("work_mem",)), {}, "work_mem"),
        (lambda c: c.nodes["n3"].routes.update({"POST /config/check": refuse("invalid", 400)}), NEW, "invalid"),
        (lambda c: c.hosts[c.url("p1")][1].routes.update({"GET /status": disconnect}), NEW, "no proxy reports"),
        (lambda c: c.nodes["n2"].config.update(pending_restart=("work_mem", "port")), NEW, "also apply port"),
        (lambda c: None, None, "nothing to test"),
        (both(lambda c: c.set_pending(), lambda c: c.nodes["n3"].config.clear()), None, "n3 differs"),
        (
            both(lambda c: c.set_pending(), lambda c: c.nodes["n1"].config.update(own_parameters=("work_mem",))),
            None,
            "the primary",
        ),
        (lambda c: c.set_pending("port"), None, "port could not be rolled back"),
    ],
)
@simulated
async def test_refused_canary_leaves_the_cluster_unchanged(change: Any, parameters: Any, fact: str) -> None:
    cluster = Cluster()
    change(cluster)
    before = cluster.config.parameters
    with refused(fact):
        await cluster.run(parameters)
    cluster.assert_ended(before)
    assert [node.starts for node in cluster.nodes.values()] == [1, 1, 1]


@simulated
async def test_parameter_that_reads_do_not_exercise_has_a_warning() -> None:
    report = await Cluster().run(NEW | {"wal_compression": "on"}, dry_run=True)
    assert ["wal_compression" in warning for warning in report.warnings] == [True]
