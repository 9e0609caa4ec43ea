"""The record of the proxy's instruction counts, and their comparison."""

from pathlib import Path

import pytest
from instruction_counts import find_regressions, read_counts, record_counts
from proxy_instructions import CASES


@pytest.mark.parametrize(("count", "is_regression"), [(500, False), (1000, False), (1049, False), (1050, True)])
def test_rise_of_five_percent_is_a_regression_even_if_another_count_falls(count: int, is_regression: bool) -> None:
    problems = find_regressions({"read": 1000, "tpcb": 9000}, {"read": count, "tpcb": 1})
    assert problems == ["read: 1,050 instructions, 5.0% more than the recorded 1,000"] * is_regression


def test_case_without_a_record_is_reported() -> None:
    assert find_regressions({"read": 1000}, {"login": 1}) == ["login: no count is recorded"]


def test_recording_keeps_other_cases_and_toolchains(tmp_path: Path) -> None:
    path = tmp_path / "counts.json"
    record_counts("old", {"read": 1}, path)
    record_counts("new", {"read": 2, "tpcb": 3}, path)
    record_counts("new", {"read": 4}, path)
    assert read_counts(path) == {"old": {"read": 1}, "new": {"read": 4, "tpcb": 3}}


def test_every_case_is_recorded() -> None:
    assert {frozenset(counts) for counts in read_counts().values()} == {frozenset(CASES)}
