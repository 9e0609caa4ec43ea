"""The windows, limits and baselines of the counts of errors. The findings are tested with the monitoring feature."""

from typing import Any

import pytest
from structlog.testing import capture_logs

from holdfast.core.model.client_errors import OTHER
from holdfast.proxy.endpoint import error_counter
from holdfast.proxy.endpoint.error_counter import ErrorCounter, LoginSource


class Traffic:
    """A counter for the database ``app``."""

    def __init__(self) -> None:
        self.total = 0
        self.counter = ErrorCounter(lambda: {"app": self.total})

    def fail(self, count: int = 1, text: str = "insert into t", sqlstate: str = "ZZ000") -> None:
        for _ in range(count):
            self.counter.record("app", sqlstate, "u", lambda: ("id", text))

    def run(self, duration_s: int, transactions: int = 0, failures: int = 0) -> None:
        """Let intervals pass, each with that many transactions and failures."""
        for _ in range(duration_s // 5):
            self.total += transactions
            self.fail(failures)
            self.counter.advance()

    def read(self, *fields: str) -> list[tuple[Any, ...]]:
        errors: Any = self.counter.status()["errors"]
        return [tuple(series[field] for field in fields) for series in errors]


@pytest.mark.parametrize(
    ("elapsed_s", "expected"),
    [(0, (2, 0, 0)), (5, (2, 0, 0)), (55, (2, 0, 50)), (60, (0, 2, 55)), (295, (0, 2, 290)), (300, (0, 0, 0))],
)
def test_error_is_recent_for_a_minute_and_known_for_five(elapsed_s: int, expected: tuple[int, int, int]) -> None:
    traffic = Traffic()
    traffic.total = 7
    traffic.fail(2)
    traffic.run(elapsed_s)
    is_recent = elapsed_s < 60
    ((*counts, is_write, example),) = traffic.read("recent", "earlier", "age_s", "is_write", "example")
    assert (tuple(counts), is_write, "user u, query id" in example) == (expected, is_recent, is_recent)
    traffic.total = 0  # the statistics were reset
    status = traffic.counter.status()
    assert status["transactions"] == {"app": {"recent": 7 * is_recent, "baseline": 0}}
    assert status["totals"] == {"app": {"ZZ000": 2}}


def test_statement_is_logged_once_in_five_minutes_and_only_if_it_is_known() -> None:
    traffic = Traffic()
    counts = []
    with capture_logs() as logs:
        traffic.fail(text="", sqlstate="42601")
        for duration_s in (300, 5, 5):
            traffic.run(duration_s, failures=1)
            counts.append(len(logs))
    assert counts == [1, 2, 2]


def test_baseline_needs_an_hour_with_traffic_and_halves_in_a_day() -> None:
    traffic = Traffic()
    traffic.run(3595, 100, 1)
    traffic.run(60)
    assert traffic.read("baseline") == [(0,)]
    traffic.run(5, 100, 1)
    weight = sum(0.5 ** (age_s / 86_400) for age_s in range(0, 3600, 5))
    assert traffic.read("baseline") == [(pytest.approx(weight),)]
    assert traffic.counter.status()["transactions"] == {"app": {"recent": 100, "baseline": pytest.approx(100 * weight)}}


@pytest.mark.parametrize(
    ("usual", "failures", "learned"), [(1, 4, 4), (1, 6, 1), (3, 9, 9), (3, 11, 3), (0, 2, 2), (0, 3, 0)]
)
def test_baseline_learns_neither_five_times_the_usual_share_nor_an_intolerable_one(
    monkeypatch: pytest.MonkeyPatch, usual: int, failures: int, learned: int
) -> None:
    monkeypatch.setattr(error_counter, "LEARNING_S", 5)
    traffic = Traffic()
    traffic.run(5, 100, usual)
    traffic.run(60)
    traffic.run(5, 100, failures)
    assert traffic.read("baseline") == [(pytest.approx(usual + learned, abs=0.001),)]


def test_smallest_series_makes_room_and_further_totals_are_combined(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(error_counter, "SERIES_MAX", 2)
    traffic = Traffic()
    with capture_logs() as logs:
        for count, sqlstate in ((2, "AAAAA"), (1, "invalid"), (1, "BBBBB"), (1, "AAAAA")):
            traffic.fail(count, sqlstate=sqlstate)
    assert (traffic.read("sqlstate", "recent"), len(logs)) == ([("AAAAA", 3), ("BBBBB", 1)], 2)
    assert traffic.counter.status()["totals"] == {"app": {"AAAAA": 3, OTHER: 1}, OTHER: {OTHER: 1}}


def test_names_of_a_failed_login_are_kept_only_for_the_most_recent_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(error_counter, "KNOWN_LOGINS_MAX", 2)
    traffic = Traffic()
    for name in "abac":
        traffic.counter.record_login(LoginSource("host", name, name))
    for name in "abc":
        traffic.counter.record_unauthenticated(LoginSource("host", name, name), "28P01")
    assert traffic.read("database", "example") == [("a", "user a"), (OTHER, ""), ("c", "user c")]
