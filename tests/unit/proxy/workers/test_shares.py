"""Division of limits among workers."""

import random

import pytest

from holdfast.proxy.workers.shares import DEMAND_EXPIRY_S, TURN_S, LimitUsage, RateLedger, ShareLedger


class Workers:
    def __init__(self, total: int, count: int) -> None:
        self.total = total
        self.ledger = ShareLedger(count)
        self.shares = [0] * count
        self.now_s = 0.0

    def report(self, index: int, wanted: int, used: int = 0) -> int:
        self.now_s += TURN_S / 10
        usage = LimitUsage(self.total, max(used, self.shares[index]), wanted, wanted)
        self.shares[index] = self.ledger.report(index, {"key": usage}, self.now_s)["key"]
        return self.shares[index]

    def settle(self, demands: list[int]) -> list[int]:
        for _ in range(20):
            for index, wanted in enumerate(demands):
                self.report(index, wanted)
        return self.shares


def test_shares_follow_the_demand_with_max_min_fairness() -> None:
    workers = Workers(12, 3)
    assert workers.settle([0, 0, 0]) == [4, 4, 4]
    assert workers.settle([50, 0, 0]) == [12, 0, 0]
    assert workers.settle([50, 2, 9]) == [5, 2, 5]
    assert workers.settle([9, 9, 9]) == [4, 4, 4]
    assert not workers.ledger.list_outdated(workers.now_s)


@pytest.mark.parametrize("total", [1, 2, 3, 7, 20])
def test_limit_is_never_exceeded_and_no_worker_starves(total: int) -> None:
    chance = random.Random(total)
    workers = Workers(total, 4)
    used = [0] * 4
    turns = [0] * 4
    for _ in range(2000):
        index = chance.randrange(4)
        used[index] = chance.randint(0, used[index])
        share = workers.report(index, used[index] + chance.randint(1, total), used[index])
        used[index] = max(used[index], share)
        turns[index] += share > 0
        assert sum(used) <= total
    assert min(turns) > max(turns) / 2


def test_stopped_worker_keeps_its_share_but_not_its_place_in_the_queue() -> None:
    workers = Workers(4, 2)
    assert workers.settle([3, 1]) == [3, 1]
    workers.report(1, 9)
    assert workers.ledger.list_outdated(workers.now_s) == {0}
    workers.now_s += DEMAND_EXPIRY_S
    assert workers.report(0, 9) == 3
    workers.ledger.report(1, {}, workers.now_s)
    assert workers.report(0, 9) == 4


@pytest.mark.parametrize(("total", "rest"), [(1, 1), (4, 2)])
def test_unresponsive_worker_keeps_only_an_equal_part(total: int, rest: int) -> None:
    workers = Workers(total, 2)
    assert workers.settle([9, 0]) == [total, 0]
    workers.now_s += DEMAND_EXPIRY_S
    assert workers.report(1, 9) == 0
    workers.ledger.unresponsive = {0}
    assert workers.report(1, 9) == rest
    workers.ledger.unresponsive = ()
    assert workers.report(0, 9) == total - rest


def test_bucket_holds_one_second_of_tokens_and_at_least_one() -> None:
    ledger = RateLedger()
    assert [ledger.reserve("fast", 4, 2, 100) for _ in range(4)] == [0, 0, 0.5, 1]
    assert [ledger.reserve("slow", 0.25, 1, 100) for _ in range(3)] == [0, 4, 8]


def test_only_full_buckets_are_discarded() -> None:
    ledger = RateLedger()
    ledger.reserve("slow", 0.25, 1, 100)
    for key in range(999):
        ledger.reserve(key, 1, 1, 100)
    assert ledger.reserve("new", 1, 1, 101) == 0
    assert list(ledger._full_at_s) == ["slow", "new"]
    assert ledger.reserve("slow", 0.25, 1, 101) == 3


def test_only_unit_is_kept_for_one_turn_and_then_goes_to_the_longest_waiter() -> None:
    ledger = ShareLedger(3)

    def report(number: int, held: int, now_s: float, wanted: int = 1) -> int:
        return ledger.report(number, {"key": LimitUsage(1, held, wanted, 1)}, now_s)["key"]

    assert [report(1, 0, 0), report(3, 0, 0), report(2, 0, 0)] == [1, 0, 0]
    assert [report(1, 1, 0.9 * TURN_S), report(1, 1, TURN_S), report(1, 0, TURN_S)] == [1, 0, 0]
    assert [report(3, 0, TURN_S), report(2, 0, TURN_S)] == [0, 1]
    assert report(2, 1, TURN_S, wanted=0) == 0
