"""The checks of the drill ``transaction-replay``: each must be able to fail."""

from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.replay.checks import (
    Attempt,
    KindStats,
    Replay,
    Row,
    check_interruptions,
    check_rows,
    check_totals,
    number_history,
    parse_pgbench_run,
    summarize,
)
from holdfast_lab.drill.replay.clients import find_jdbc_command

ROW = Row("a/0", 1, produced=7)
LOG = "0 1 5000 0 100 20000 1000\n0 2 failed 0 101 0 0\n0 3 2000 0 102 0 0\n"
EXPECTED = {"a": Replay.SUCCEEDS, "clock": Replay.FAILS, "other": Replay.EITHER}
FIRST, SECOND, THIRD = ("p/0", (1, 1)), ("p/0", (2, 2)), ("p/0", (3, 3))


def attempt(error: str | None = None, *, seen: int | None = 7, has_sent_commit: bool = True) -> Attempt:
    return Attempt("a/0", 1, 10, 20, seen, error, has_sent_commit)


def assert_problem(problems: list[str], expected: str | None) -> None:
    assert [expected in problem for problem in problems] == [True] if expected else problems == []


@pytest.mark.parametrize(
    ("attempts", "rows", "expected"),
    [
        ([attempt()], [ROW], None),
        ([attempt("08007")], [ROW], None),
        ([attempt("08007", seen=None)], [ROW], None),
        ([attempt("08007")], [], None),
        ([attempt("57P01")], [], None),
        ([attempt()], [], "1 acknowledged transactions are lost"),
        ([attempt()], [ROW, ROW], "more than once"),
        ([attempt("08007")], [ROW, ROW], "more than once"),
        ([], [ROW], "never sent"),
        ([attempt("40001")], [ROW], "although they failed"),
        ([attempt("57P01")], [ROW], "although they failed"),
        ([attempt("08006", has_sent_commit=False)], [ROW], "although they failed"),
        ([attempt(seen=0)], [ROW], "other results"),
        ([attempt("08007", seen=8)], [ROW], "other results"),
    ],
)
def test_rows_must_agree_with_what_the_client_was_told(
    attempts: list[Attempt], rows: list[Row], expected: str | None
) -> None:
    assert_problem(check_rows(attempts, rows), expected)


def test_pgbench_log_gives_times_without_the_schedule_lag() -> None:
    first, failed, second = parse_pgbench_run("p/0", LOG, 0, "")
    assert (first.number, first.start_ms, first.end_ms) == (1, 100_016, 100_020)
    assert (failed.error, failed.is_in_doubt, second.number) == ("40001", False, 2)


@pytest.mark.parametrize(
    ("stderr", "history", "expected"),
    [
        ("", [FIRST, SECOND], None),
        ("", [FIRST], "lost"),
        ("", [FIRST, SECOND, SECOND], "more than once"),
        ("", [FIRST, SECOND, THIRD], "never sent"),
        ("client 0 script 0 aborted in command 10 query 0: ERROR", [FIRST, SECOND], None),
        ("client 0 script 0 aborted in command 10 query 0: ERROR", [FIRST, SECOND, THIRD], None),
        ("client 0 script 0 aborted in command 9 query 0: ERROR", [FIRST, SECOND, THIRD], "although they failed"),
    ],
)
def test_pgbench_history_must_agree_with_the_log(
    stderr: str, history: list[tuple[str, tuple[int, ...]]], expected: str | None
) -> None:
    attempts = parse_pgbench_run("p/0", LOG, 2 if stderr else 0, stderr)
    assert_problem(check_rows(attempts, number_history(history)), expected)


def test_pgbench_duplicate_does_not_conceal_a_loss() -> None:
    lost, duplicated = check_rows(parse_pgbench_run("p/0", LOG, 0, ""), number_history([FIRST, FIRST]))
    assert "lost" in lost
    assert "more than once" in duplicated


@pytest.mark.parametrize(
    ("totals", "expected"), [({1: 3}, None), ({1: 2}, "such as 1"), ({}, "such as 1"), ({1: 3, 3: 1}, "such as 3")]
)
def test_totals_must_equal_the_sum_of_their_changes(totals: dict[object, int], expected: str | None) -> None:
    assert_problem(check_totals("t", totals, [(1, 1), (1, 2), (2, 5), (2, -5)]), expected)


@pytest.mark.parametrize(("outage", "interrupted"), [((12, 18), 1), ((5, 18), 0), ((12, 25), 0)])
def test_only_a_transaction_that_spans_an_outage_is_interrupted(outage: tuple[int, int], interrupted: int) -> None:
    assert summarize([attempt()], [outage]) == {"a": KindStats(1, interrupted)}


def test_error_outside_an_outage_counts_against_the_proxy() -> None:
    assert summarize([attempt("53300")], []) == {"a": KindStats(0, 1, {"53300": 1})}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, None),
        ({"a": KindStats(0, 99, {"57P01": 1})}, "1 of 99 eligible"),
        ({"a": KindStats(0, 14)}, "a: 14 transactions were interrupted, but the drill needs 15"),
        ({"a": None}, "a: 0 transactions"),
        ({"clock": KindStats(0, 15)}, "clock: no transaction failed"),
        ({"other": None}, "other: 0 transactions"),
    ],
)
def test_interruptions_must_be_hidden_and_numerous(changes: dict[str, KindStats | None], expected: str | None) -> None:
    failing = KindStats(0, 15, {"57P01": 15})
    given = {"a": KindStats(0, 100, {"57P01": 1}), "clock": failing, "other": failing} | changes
    kinds = {kind: stats for kind, stats in given.items() if stats is not None}
    assert_problem(check_interruptions(kinds, 30, EXPECTED), expected)


@pytest.mark.parametrize("variable", ["PATH", "HOLDFAST_PGJDBC_JAR"])
def test_missing_java_or_driver_is_an_error(variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, str(tmp_path))
    with pytest.raises(HostEnvironmentError, match="libpostgresql-jdbc-java"):
        find_jdbc_command()
