"""The limit on the CPU time of an analysis."""

import gc
import re
import select
import time

from holdfast.system.cpu_budget import RESERVE_S, CpuBudget


def backtrack(text: bytes) -> bool:
    return re.fullmatch(rb"(a+)+b", text) is not None


def test_slow_texts_share_one_reserve_and_a_fast_one_is_still_analyzed() -> None:
    budget = CpuBudget()
    began_s = time.thread_time()
    assert [budget.run(backtrack, b"a" * 100) for _ in range(20)] == [None] * 20
    assert time.thread_time() - began_s < 5 * RESERVE_S
    assert budget.run(backtrack, b"ab") is True
    assert gc.isenabled()


def test_waiting_costs_nothing() -> None:
    def wait(text: bytes) -> bytes:
        select.select([], [], [], 1.2 * RESERVE_S)
        return text

    assert CpuBudget().run(wait, b"a") == b"a"
