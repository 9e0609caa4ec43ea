"""The schedule and the pure checks of the drill ``soak``."""

from collections import Counter

import pytest

from holdfast_lab.drill.cdc.checks import Change
from holdfast_lab.drill.soak.resources import EVENTS, STATE, find_growth, summarize
from holdfast_lab.drill.soak.schedule import ALL_KINDS, Fault, Operation, build_schedule
from holdfast_lab.drill.soak.transfers import Transfers
from tests.support.messages import assert_facts


def test_schedule_depends_only_on_the_seed() -> None:
    assert build_schedule(1, 15) == build_schedule(1, 15)
    assert build_schedule(1, 15) != build_schedule(2, 15)


@pytest.mark.parametrize("seed", range(6))
def test_default_schedule_has_every_kind_twice_with_overlaps_and_kills(seed: int) -> None:
    events = build_schedule(seed, 15)
    faults = [event for event in events if isinstance(event.kind, Fault)]
    operations = [event for event in events if isinstance(event.kind, Operation)]
    assert Counter(event.kind for event in events) == dict.fromkeys(ALL_KINDS, 2)
    assert any(0 < operation.at_s - fault.at_s < fault.duration_s for fault in faults for operation in operations)
    assert any(operation.duration_s for operation in operations)


@pytest.mark.parametrize(
    ("committed", "balances", "problems"),
    [
        ([(1, 1)], {1: -1, 101: 1}, []),
        ([(1, 1), (1, 2)], {1: -3, 101: 1, 102: 2}, []),
        ([], {1: 0}, ["1 acknowledged transfers are missing, such as (1, 1)"]),
        ([(1, 1), (1, 3)], {1: -4, 101: 1, 103: 3}, ["1 transfers committed despite an error, such as (1, 3)"]),
        ([(1, 1)], {1: -1, 101: 0}, ["1 balances differ from the transfers, such as 101"]),
        ([(1, 1)], {1: -1}, ["1 balances differ from the transfers, such as 101"]),
    ],
)
def test_transfers_are_compared_with_outcomes_and_balances(
    committed: list[Change], balances: dict[int, int], problems: list[str]
) -> None:
    transfers = Transfers()
    transfers.acknowledged.add((1, 1))
    transfers.in_doubt.add((1, 2))
    assert transfers.check(committed, balances) == problems


def test_resource_may_grow_only_at_the_beginning() -> None:
    levels = {
        "n1 agent memory_bytes": summarize([10, 90, 100, 100, 101, 103]),
        "n1 proxy descriptors": summarize([10, 20, 30, 40, 50, 60]),
    }
    (problem,) = find_growth(levels)
    assert_facts(problem, "n1 proxy descriptors", 15, 35, 55)


_FILE = "n1 etcd database_bytes"
_FILLING_LOG = {_FILE: [310_000, 530_000, 660_000], EVENTS: [25, 74, 123], STATE: [20_000, 20_000, 20_000]}


def test_etcd_may_grow_with_an_event_log_that_is_below_its_limit() -> None:
    assert find_growth(_FILLING_LOG) == []


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({EVENTS: [74, 74, 74]}, _FILE),
        ({_FILE: [310_000, 900_000, 1_500_000]}, _FILE),
        ({EVENTS: [10_000, 10_050, 10_100]}, _FILE),
        ({EVENTS: [4000, 8000, 12_000]}, "its limit is 10000"),
        ({STATE: [20_000, 30_000, 40_000]}, STATE),
        ({"n1 log_bytes_per_s": [200, 400, 600]}, "log_bytes_per_s"),
    ],
)
def test_growth_that_the_bounded_event_log_does_not_explain_fails(changes: dict[str, list[int]], message: str) -> None:
    (problem,) = find_growth(_FILLING_LOG | changes)
    assert message in problem
