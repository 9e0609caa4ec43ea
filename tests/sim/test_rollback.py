"""Disks that go back in time, in the protocol model and in the simulator."""

import subprocess
import sys
from dataclasses import replace

import pytest

from holdfast.ha import wal_verification
from holdfast_lab.sim.clients import DirectClient
from holdfast_lab.sim.faults import FAULT_KINDS, Fault
from holdfast_lab.sim.plan import FIRST_ROLLBACK_SEED, FaultPlan, generate_plan
from holdfast_lab.sim.run import SimulationResult, run_simulation
from holdfast_lab.sim.standby_names import quorum_to_names
from holdfast_lab.sim.world import World
from tests.support.project_files import ROOT

POWER_LOSS = ("at 3000 crash-host n2 for 500", "at 3000 crash-host n3 for 500")


def simulate(*faults: str) -> SimulationResult:
    result = run_simulation(FaultPlan(1, 3, tuple(map(Fault.parse, faults))))
    assert result.violation is None
    assert result.acknowledged > 0
    return result


def format_trace(result: SimulationResult) -> str:
    return "\n".join(map(str, result.trace))


@pytest.mark.parametrize("last_start_ms", [500, 12_000])
def test_intact_primary_continues_its_epoch_after_a_power_loss(last_start_ms: int) -> None:
    result = simulate("at 3000 crash-host n1 for 500", POWER_LOSS[0], f"at 3000 crash-host n3 for {last_start_ms}")
    assert result.recovered
    assert result.failovers == 0


@pytest.mark.parametrize("scope", ["", "data"])
def test_rolled_back_primary_is_replaced_after_a_power_loss(scope: str) -> None:
    result = simulate("at 1000 take-snapshot n1", f"at 3000 restore-snapshot n1 {scope} for 100", *POWER_LOSS)
    assert result.recovered
    assert result.failovers == 1


@pytest.mark.parametrize(("restored", "absent"), [("n1", "n2"), ("n2", "n1")])
def test_cluster_waits_for_the_only_node_that_has_a_commit(restored: str, absent: str) -> None:
    faults = (
        "at 1000 partition n1 n3 for 2100",
        f"at 1500 take-snapshot {restored}",
        f"at 3000 restore-snapshot {restored} for 200",
    )
    blocked = simulate(*faults, f"at 3000 destroy-host {absent}")
    assert not blocked.recovered
    assert f"restart with its existing data: {absent}, or run `holdfast failover --force`" in format_trace(blocked)
    assert simulate(*faults, f"at 3000 crash-host {absent} for 10000").recovered


def test_asynchronous_primary_that_is_far_behind_its_lease_is_not_elected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_verification, "PARTIAL_RECORD_BYTES", 0)  # simulated records are small
    result = simulate(
        "at 700 policy durability=asynchronous max_failover_lag_bytes=1000",
        "at 1000 take-snapshot n1",
        "at 8000 restore-snapshot n1 for 100",
        "at 8000 crash-host n2 for 10000",
        "at 8000 crash-host n3 for 10000",
    )
    trace = format_trace(result)
    assert "its WAL is behind its leader lease" in trace
    assert "candidate=n1" not in trace


def test_rolled_back_standby_counts_again_once_it_has_caught_up() -> None:
    faults = ("at 1000 take-snapshot n2", "at 2000 restore-snapshot n2 for 100", "at 9000 destroy-host n1")
    assert simulate(*faults).recovered


def test_restart_of_only_the_agent_keeps_the_verification() -> None:
    faults = ("at 1000 kill-postgres n2", "at 5000 kill-agent n2 for 300", "at 5000 destroy-host n1")
    assert simulate(*faults).recovered


@pytest.mark.parametrize("paused", ["false", "true"])
def test_rolled_back_primary_that_is_started_by_hand_is_rejected(paused: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def replace_files_and_start(world: World, args: tuple[str, ...]) -> None:
        server = world.servers["n1"]
        assert server.directory is not None
        assert world.checks.cluster_state is not None
        server.terminate()
        server.directory.truncate(3)
        server.start(standby=False)
        server.reload(quorum_to_names(world.checks.cluster_state.committed.quorum))

    # Until its agent notices, the server answers with its old data. Only the earlier commits are guaranteed.
    monkeypatch.setattr(DirectClient, "start", lambda client: None)
    monkeypatch.setitem(FAULT_KINDS, "start-by-hand", replace_files_and_start)
    result = simulate(
        f"at 1000 policy paused={paused}",
        "at 5000 kill-agent n1 for 50",
        "at 5000 partition n1 p1 for 3000",
        "at 5001 start-by-hand",
        "at 9000 policy paused=false",
    )
    assert result.recovered
    trace = format_trace(result)
    assert trace.index("gone back in time") < trace.index("paused=false", trace.index("start-by-hand"))
    assert "clone.done" in trace


@pytest.mark.parametrize(
    ("faults", "is_verified"),
    [
        (("at 2000 destroy-host n3",), False),
        (("at 2000 lose-disk n3 for 2500",), True),
        (("at 2000 crash-host n3 for 2500", "at 2001 remove-needed-wal n3", "at 6000 node reinit n3"), True),
    ],
)
def test_primary_started_by_hand_does_not_wait_for_a_discarded_data_directory(
    faults: tuple[str, ...], is_verified: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = []

    def restart(world: World, args: tuple[str, ...]) -> None:
        server = world.servers["n1"]
        assert world.checks.cluster_state is not None
        server.terminate()
        server.start(standby=False)
        server.reload(quorum_to_names(world.checks.cluster_state.committed.quorum))

    def inspect(world: World, args: tuple[str, ...]) -> None:
        report = world.collect_reports()["n1"]
        assert report is not None
        results.append((report.rule, report.is_wal_verified))

    monkeypatch.setitem(FAULT_KINDS, "restart-by-hand", restart)
    monkeypatch.setitem(FAULT_KINDS, "inspect", inspect)
    pause = ("at 1000 policy paused=true", "at 4000 policy paused=false")
    simulate(*pause, "at 2500 kill-agent n1 for 50", "at 2501 restart-by-hand", *faults, "at 8000 inspect")
    assert results == [("serve.steady", is_verified)]


def test_primary_that_runs_as_a_standby_beside_a_frozen_agent_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FAULT_KINDS, "start-standby", lambda world, args: world.servers["n1"].start(standby=True))
    trace = format_trace(
        simulate("at 2000 freeze-agent n1 for 15000", "at 2001 kill-postgres n1", "at 2002 start-standby")
    )
    assert trace.index("runs as a standby") < trace.index("epoch 2 serving") < trace.index("ended: freeze-agent")


def test_standby_keeps_its_identity_if_the_source_fails_before_the_rewind_begins() -> None:
    faults = (
        "at 1300 switchover n2",
        "at 1636 freeze-postgres n1 for 5148",
        "at 6701 restore-snapshot n1 data for 1200",
    )
    plan = replace(generate_plan(FIRST_ROLLBACK_SEED + 1032), faults=tuple(map(Fault.parse, faults)))
    result = run_simulation(plan)
    assert "could not connect to n1" in format_trace(result)
    assert result.violation is None
    assert result.recovered


def test_primary_does_not_start_if_no_standby_can_show_its_wal() -> None:
    faults = ("at 3000 restore-snapshot n1 for 100", "at 3000 lose-disk n2 for 500", "at 3000 lose-disk n3 for 500")
    result = simulate("at 1000 take-snapshot n1", *faults)
    assert not result.recovered
    assert "`holdfast failover --force`" in format_trace(result)


@pytest.mark.parametrize(
    "seeds", [range(10), range(1286, 1287), pytest.param(range(10, 500), marks=pytest.mark.extended)]
)
def test_random_rollbacks_violate_no_property(seeds: range) -> None:
    for seed in seeds:
        assert run_simulation(generate_plan(FIRST_ROLLBACK_SEED + seed)).violation is None, seed


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--break verify-primary", "violation after"),
        ("--rollbacks 1 --faults 0 --elections 0", "no violation:"),
        pytest.param("--break sole-copy --writes 1", "violation after", marks=pytest.mark.extended),
        pytest.param(
            "--single --members 1 --changes 2 --faults 0 --writes 1", "no violation:", marks=pytest.mark.extended
        ),
        pytest.param("--break verify-participant", "violation after", marks=pytest.mark.extended),
        pytest.param("--break verify-candidate", "violation after", marks=pytest.mark.extended),
        pytest.param("--rollbacks 1 --faults 0", "no violation:", marks=pytest.mark.extended),
    ],
)
def test_model_loses_a_commit_only_without_a_rule(options: str, expected: str) -> None:
    command = [sys.executable, "-B", str(ROOT / "docs/internals/protocol_model.py"), *options.split()]
    assert subprocess.run(command, capture_output=True, text=True, check=False).stdout.startswith(expected)
