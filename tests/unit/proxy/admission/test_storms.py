"""Throttling as a whole, against a model of a server."""

import random
import time
from dataclasses import replace

import pytest

from tests.support.proxy.overload_model import STORM_S, Clients, Model, Statement

LOOKUP = Statement("orders", 0.5)
VICTIMS = Clients(lambda _: [LOOKUP], count=8, rate_per_s=100, start_s=0)
BUSY_VICTIMS = Clients(lambda _: [Statement("orders", 4)], count=3, start_s=0)
"""Clients that would use all CPUs, and so lose whatever the offenders get."""


def mix(rng: random.Random, query: str = "orders", one_in: int = 10, cpu_ms: float = 300) -> Statement:
    return Statement(query, 0.5 if rng.randrange(one_in) else cpu_ms)


def choose(rng: random.Random, count: int = 40, cpu_ms: float = 20) -> Statement:
    return Statement(f"report{rng.randrange(count)}", cpu_ms)


def is_calm() -> bool:
    return time.monotonic() < STORM_S


STORMS = {
    "scans": Clients(lambda _: [Statement("scan", 300)]),
    "writes": Clients(lambda _: [Statement("scan", 300, is_write=True)]),
    "second-query": Clients(lambda _: [LOOKUP, Statement("scan", 300)]),
    "wide-range": Clients(lambda _: [Statement("orders", 300)]),
    "wide-range-reconnecting": Clients(lambda _: [Statement("orders", 300)], reconnects=True),
    "dropped-index": Clients(lambda _: [Statement("notes", 0.2 if is_calm() else 200)], rate_per_s=100, start_s=0),
    "mixed": Clients(lambda rng: [mix(rng)]),
    "mixed-other-query": Clients(lambda rng: [mix(rng, "notes")]),
    "mixed-rarely": Clients(lambda rng: [mix(rng, one_in=50)]),
    "mixed-moderate": Clients(lambda rng: [mix(rng, cpu_ms=40)]),
    "mixed-writes": Clients(lambda rng: [mix(rng)._replace(is_write=True)]),
    "mixed-second-query": Clients(lambda rng: [LOOKUP, mix(rng, "notes")]),
    "mixed-reconnecting": Clients(lambda rng: [mix(rng)], reconnects=True),
    "mixed-established": Clients(
        lambda rng: [LOOKUP if is_calm() else mix(rng, cpu_ms=800)], rate_per_s=200, start_s=0
    ),
    "two-queries": Clients(lambda rng: [LOOKUP if rng.randrange(10) else Statement("scan", 300)]),
    "diverse": Clients(lambda rng: [choose(rng)]),
    "diverse-short": Clients(lambda rng: [choose(rng, cpu_ms=6)]),
    "diverse-long": Clients(lambda rng: [choose(rng, cpu_ms=300)]),
    "diverse-hundreds": Clients(lambda rng: [choose(rng, 400)]),
    "diverse-all": Clients(lambda rng: [choose(rng, 10**9)]),
    "diverse-mixed": Clients(lambda rng: [mix(rng, choose(rng).query, cpu_ms=100)]),
    "diverse-blocks": Clients(lambda rng: [LOOKUP, choose(rng), choose(rng)]),
    "diverse-reconnecting": Clients(lambda rng: [choose(rng)], reconnects=True),
}


def compare(model: Model, victims: Clients, offenders: Clients) -> tuple[float, float, float]:
    """Return the victims' throughput and p99 latency relative to normal, and the offenders' throughput."""
    protected, offending = model.run(victims, offenders)
    normal_per_s, normal_p99_s = protected.measure(1, STORM_S)
    per_s, p99_s = protected.measure()
    return per_s / normal_per_s, p99_s / normal_p99_s, offending.measure()[0]


def assert_contained(model: Model, victims: Clients, offenders: Clients) -> None:
    throughput, p99_latency, offenders_per_s = compare(model, victims, offenders)
    assert throughput >= 0.9
    assert p99_latency <= 10
    assert offenders_per_s > 0


@pytest.mark.parametrize("storm", STORMS)
@pytest.mark.parametrize("pool_size", [pytest.param(0, marks=pytest.mark.extended), 20], ids=["session", "transaction"])
def test_storm_is_contained(storm: str, pool_size: int) -> None:
    assert_contained(Model(pool_size=pool_size), VICTIMS, STORMS[storm])


@pytest.mark.parametrize("storm", ["mixed", "diverse"])
@pytest.mark.parametrize("victims", [BUSY_VICTIMS, replace(VICTIMS, reconnects=True)], ids=["busy", "reconnecting"])
def test_other_kinds_of_clients_are_protected(storm: str, victims: Clients) -> None:
    assert_contained(Model(), victims, STORMS[storm])


@pytest.mark.parametrize("storm", ["mixed", "mixed-established", "diverse", "diverse-hundreds"])
def test_clients_recover_although_the_storm_delays_the_samples(storm: str) -> None:
    lag_ms = 8
    victims, _ = Model(lag_ms=lag_ms).run(VICTIMS, STORMS[storm])
    per_s, p99_s = victims.measure(from_s=STORM_S + 13)
    assert per_s >= 0.9 * VICTIMS.rate_per_s
    assert 1000 * p99_s <= 5 * lag_ms


def test_model_is_overloaded_without_throttling() -> None:
    assert compare(Model(is_protected=False), VICTIMS, STORMS["diverse"])[1] > 10


def test_storm_of_established_sessions_is_not_contained_without_requeuing() -> None:
    assert compare(Model(requeues=False), VICTIMS, STORMS["mixed-established"])[1] > 10


HARMLESS = {
    "tpc-b": Clients(lambda rng: [Statement("accounts", 2), Statement("branches", 1, 2, lock=rng.randrange(20))]),
    "lock-waits": Clients(lambda _: [Statement("counter", 0.2, 20, lock=1)]),
    "sleeps": Clients(lambda _: [Statement("pg_sleep", 0.1, 500)]),
    "one-report": Clients(lambda _: [Statement("scan", 1000)], count=1),
    "critical": Clients(lambda _: [Statement("payment", 20)], traffic_class="critical"),
}


@pytest.mark.parametrize("load", HARMLESS)
def test_load_is_not_throttled(load: str) -> None:
    model = Model()
    groups = VICTIMS, replace(HARMLESS[load], start_s=2)
    results = model.run(*groups, end_s=7)[1]
    control = Model(is_protected=False).run(*groups, end_s=7)[1]
    assert model.events == []
    assert results.measure(3, 7)[0] >= 0.95 * control.measure(3, 7)[0]


DIRECT = Clients(lambda _: [Statement("scan", 5000)], count=100, is_direct=True)
UNHELPED = {
    "cheap-beside-direct": (Clients(lambda _: [Statement("orders", 2)], count=30), DIRECT),
    "expensive-beside-direct": (Clients(lambda _: [Statement("report", 30)], count=6), DIRECT, VICTIMS),
    "lower-class-beside-direct": (
        Clients(lambda _: [LOOKUP], count=8, start_s=STORM_S + 2),
        DIRECT,
        replace(VICTIMS, traffic_class="critical"),
    ),
    "same-query-below-threshold": (VICTIMS, Clients(lambda _: [Statement("orders", 7)])),
    "similar-cost": (BUSY_VICTIMS, STORMS["diverse-short"]),
}
"""Overloads that throttling cannot contain. The first clients are measured."""


@pytest.mark.parametrize("load", UNHELPED)
def test_clients_do_no_worse_than_without_throttling(load: str) -> None:
    per_s, p99_s = Model().run(*UNHELPED[load])[0].measure()
    control_per_s, control_p99_s = Model(is_protected=False).run(*UNHELPED[load])[0].measure()
    assert per_s >= 0.9 * control_per_s
    assert p99_s <= 1.5 * control_p99_s


def test_steady_cheap_load_waits_only_when_it_begins() -> None:
    def count_waits(end_s: float) -> int:
        model = Model(cpus=1)
        model.run(Clients(lambda _: [Statement("orders", 1.5)], count=32, start_s=1), end_s=end_s)
        return model.throttle.bursts.wait_count

    assert count_waits(12) == count_waits(3)


@pytest.mark.parametrize("storm", ["mixed", "diverse", "mixed-reconnecting"])
def test_nothing_waits_without_other_work(storm: str) -> None:
    model = Model()
    model.run(STORMS[storm])
    assert {limit["waiting"] for limit in model.throttle.status()["limits"]} == {0}


def test_lock_holder_does_not_wait_behind_the_sessions_that_it_blocks() -> None:
    holder = Clients(lambda _: [Statement("counter", 0.1, lock=1), Statement("scan", 50)], count=2)
    blocked = Clients(lambda _: [Statement("scan", 50, lock=1)], count=10)
    model = Model()
    results = model.run(VICTIMS, holder, blocked, Clients(lambda _: [Statement("scan", 50)], count=20))
    assert model.throttle.has_limits
    assert all(result.measure()[0] > 0 for result in results)


def test_limit_is_lifted_when_the_query_becomes_cheap() -> None:
    model = Model()
    offenders = Clients(lambda _: [Statement("notes", 300 if time.monotonic() < 9 else 0.5)], 12, rate_per_s=100)
    model.run(VICTIMS, offenders)
    assert model.events == ["throttle.started", "throttle.ended"]
