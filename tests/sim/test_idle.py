"""Failure detection on an idle cluster. The simulated servers report light traffic only in these tests."""

import random
from dataclasses import replace

import pytest

from holdfast.agent.peers import PrimaryProbe
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.server_view import ActivityMarker, ServerView
from holdfast.system.pacing import Pacer
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FaultPlan
from holdfast_lab.sim.postgres import SimulatedPostgres
from holdfast_lab.sim.run import run_simulation

LIGHT_TPS = 20
HEAVY_TPS = 5000
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in (1, 2))]


def measure_detection_ms(seed: int, what: str, tps: int) -> float | None:
    """Return the simulated time from a fault to the election, or None if there is no election."""
    fault = Fault.parse(f"at {9000 + random.Random(seed).randrange(1000)} {what}")
    build_view = SimulatedPostgres.view
    confirm_idle = Pacer.confirm_idle
    idle_pacers: set[Pacer] = set()

    def build_idle_view(postgres: SimulatedPostgres) -> ServerView:
        age_ms = int(1000 * (postgres.loop.time() - postgres.last_receive_s)) if postgres.walreceiver else None
        writes = int(postgres.loop.time() * tps)
        marker = ActivityMarker(clients=writes, writes=writes)
        return replace(build_view(postgres), activity_marker=marker, last_receive_age_ms=age_ms)

    def record_idle(pacer: Pacer, duration_ms: int) -> None:
        idle_pacers.add(pacer)
        confirm_idle(pacer, duration_ms)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimulatedPostgres, "view", build_idle_view)
        patch.setattr(Pacer, "confirm_idle", record_idle)
        end_marker = Fault(fault.at_ms + 5000, "policy", ("paused=false",))
        result = run_simulation(FaultPlan(seed, 3, (fault, end_marker)), timeouts=Timeouts())
    assert (result.violation, result.recovered) == (None, True)
    assert (len(idle_pacers) >= 3) is (tps <= LIGHT_TPS)
    return next((entry.at_ms - fault.at_ms for entry in result.trace if "electing" in str(entry)), None)


@pytest.mark.parametrize("what", ["crash-host", "freeze-host", "freeze-postgres", "isolate"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("tps", [0, LIGHT_TPS])
def test_idle_cluster_detects_failure_as_soon_as_busy_one(what: str, seed: int, tps: int) -> None:
    idle_ms = measure_detection_ms(seed, f"{what} n1 for 4000", tps)
    busy_ms = measure_detection_ms(seed, f"{what} n1 for 4000", HEAVY_TPS)
    assert idle_ms is not None
    assert busy_ms is not None
    assert idle_ms <= busy_ms + Timeouts().heartbeat_interval_ms  # the phases of the polls differ


@pytest.mark.parametrize(
    "what", ["kill-agent n1 for 4000", "freeze-agent n1 for 4000", "freeze-postgres n1 for 800", "isolate n1 for 400"]
)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("tps", [0, LIGHT_TPS])
def test_omitted_probes_cause_no_failover_after_transient_fault(what: str, seed: int, tps: int) -> None:
    assert measure_detection_ms(seed, what, tps) is None


@pytest.mark.parametrize("tps", [0, LIGHT_TPS])
def test_logins_are_omitted_only_without_clients(tps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    decide = PrimaryProbe._may_omit_login
    omissions: list[bool] = []

    def record(probe: PrimaryProbe) -> bool:
        omissions.append(decide(probe))
        return omissions[-1]

    monkeypatch.setattr(PrimaryProbe, "_may_omit_login", record)
    measure_detection_ms(0, "isolate n1 for 400", tps)
    assert any(omissions) == (tps == 0)
