"""The decision rule of a canary, against simulated standbys on a noisy host."""

import math
import random
from collections import Counter
from dataclasses import dataclass, replace

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.canary import FAILED_BUCKET, find_bucket
from holdfast.features.canary import rules
from holdfast.features.canary.types import CanaryResult, Histograms, Period, Stage

STATEMENTS = {"point": (0.4, 0.7), "range": (3.0, 0.25), "report": (40.0, 0.05)}
"""The median in milliseconds and the share of the reads."""


@dataclass(frozen=True)
class Workload:
    reads_per_s: int = 600
    standbys: int = 2
    distance_ms: float = 0.0
    """Added to every read of the canary, also before the change."""
    slowdown: float = 1.0
    slowed: tuple[str, ...] = tuple(STATEMENTS)
    slowed_fraction: float = 1.0
    more_errors: float = 0.0


class Simulation:
    """Both sides drift together and separately, stall and fail in bursts, and are slower while they get few reads."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.drifts = [0.0, 0.0, 0.0]

    def measure(self, workload: Workload, stage: Stage, share_percent: float) -> Period:
        rng, sigmas = self.rng, (0.1, 0.1, 0.3)
        self.drifts = [0.7 * drift + rng.gauss(0, 0.7 * s) for drift, s in zip(self.drifts, sigmas, strict=True)]
        statements = {name: Histograms(Counter(), Counter()) for name in STATEMENTS}
        common_errors = 0.02 if rng.random() < 0.05 else 0.0005
        for side, share in enumerate((share_percent / 100, 1 - share_percent / 100)):
            own = workload if side == 0 else Workload()
            factor = math.exp(self.drifts[side] + self.drifts[2]) * (1.8 if share < 0.2 else 1.0)
            stalled = rng.uniform(0.01, 0.1) if rng.random() < 0.1 else 0.0
            errors = common_errors + own.more_errors + (0.03 if rng.random() < 0.02 else 0.0)
            count = min(500, round(workload.reads_per_s * share))
            for name in rng.choices(list(STATEMENTS), [weight for _, weight in STATEMENTS.values()], k=count):
                duration_ms = STATEMENTS[name][0] * factor * rng.lognormvariate(0, 0.4)
                if name in own.slowed and rng.random() < own.slowed_fraction:
                    duration_ms *= own.slowdown
                duration_ms += own.distance_ms + (rng.uniform(5, 50) if rng.random() < stalled else 0)
                statements[name][side][FAILED_BUCKET if rng.random() < errors else find_bucket(duration_ms)] += 1
        return Period(stage, statements)

    def run(self, workload: Workload) -> tuple[CanaryResult, int]:
        """Return the result, and the seconds from the change to it."""
        unchanged = replace(workload, slowdown=1.0, more_errors=0.0)
        before = [self.measure(unchanged, Stage.WARM_UP, 100 / workload.standbys) for _ in range(2)]
        offsets_ms = rules.compute_offsets_ms(before)
        stages, periods = rules.plan_stages(workload.standbys, 10, has_restarted=False), []
        for stage, share in stages + stages[-1:] * rules.MAX_EXTENSION_S:
            periods.append(self.measure(workload, stage, share))
            result = rules.assess(periods, offsets_ms).result
            if result is CanaryResult.HARMFUL or (result is CanaryResult.PASSED and len(periods) >= len(stages)):
                break
        return result, len(periods)


HARMLESS = {
    "two standbys": Workload(),
    "four standbys": Workload(1200, standbys=4),
    "distant canary": Workload(distance_ms=1.0),
}
HARMFUL = {
    "doubled": Workload(slowdown=2),
    "one statement doubled": Workload(slowdown=2, slowed=("range",)),
    "slow tail": Workload(slowdown=20, slowed_fraction=0.05),
    "more errors": Workload(1000, more_errors=0.01),
}


@pytest.mark.parametrize("runs", [1, pytest.param(100, marks=pytest.mark.extended)])
@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_change_is_rolled_back_at_most_once_in_100(name: str, runs: int) -> None:
    results = Counter(Simulation(seed).run(HARMLESS[name])[0].value for seed in range(runs))
    print(name, dict(results))
    assert results["passed"] >= 0.99 * runs


@pytest.mark.parametrize("runs", [1, pytest.param(50, marks=pytest.mark.extended)])
@pytest.mark.parametrize("name", HARMFUL)
def test_harmful_change_is_rolled_back_within_30_s(name: str, runs: int) -> None:
    outcomes = [Simulation(seed).run(HARMFUL[name]) for seed in range(runs)]
    in_time = sum(result is CanaryResult.HARMFUL and seconds <= 30 for result, seconds in outcomes)
    print(name, dict(Counter(result.value for result, _ in outcomes)), in_time, "within 30 s")
    assert in_time >= 0.9 * runs
    assert sum(result is CanaryResult.PASSED for result, _ in outcomes) <= 0.02 * runs


def test_gross_harm_is_found_before_the_share_exceeds_a_tenth() -> None:
    result, seconds = Simulation(0).run(Workload(slowdown=50))
    assert result is CanaryResult.HARMFUL
    assert rules.plan_stages(2, 10, has_restarted=False)[seconds - 1][1] <= 10


def test_few_reads_are_inconclusive_even_if_earlier_stages_had_many() -> None:
    simulation = Simulation(0)
    periods = [simulation.measure(Workload(5000), Stage.SMALL_SHARE, 10) for _ in range(5)]
    periods += [simulation.measure(Workload(10), Stage.EQUAL_SHARE, 50) for _ in range(20)]
    result, reason = rules.assess([*periods, Period(Stage.EQUAL_SHARE, {})], {})
    assert result is CanaryResult.INCONCLUSIVE
    assert "each needs 1,000" in reason
    assert rules.assess([], {}).result is CanaryResult.INCONCLUSIVE


def test_cold_cache_during_warm_up_is_not_harm() -> None:
    simulation = Simulation(0)
    periods = [simulation.measure(Workload(slowdown=50), Stage.WARM_UP, 10) for _ in range(10)]
    assert rules.assess(periods, {}).result is CanaryResult.INCONCLUSIVE


def test_canary_is_the_standby_least_likely_to_be_promoted() -> None:
    assert rules.choose_canary(["n3", "n2"], "n1", DEFAULT_POLICY) == "n2"
    assert (
        rules.choose_canary(["n2", "n3"], "n1", DEFAULT_POLICY.with_changes({"nodes": {"n2": {"priority": 1}}})) == "n3"
    )


def test_parameters_of_writes_are_reported_as_unexercised() -> None:
    names = ["work_mem", "max_wal_size", "autovacuum", "shared_buffers", "checkpoint_timeout"]
    assert rules.list_unexercised(names) == ["autovacuum", "checkpoint_timeout", "max_wal_size"]
