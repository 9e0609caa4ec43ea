"""The drawing of mutants, the choice of their tests and the report of ``./holdfast mutate``."""

import pytest

from tools.mutation.__main__ import list_changed_lines, render, summarize
from tools.mutation.mutants import draw, list_statement_lines
from tools.mutation.recording import RecordedTest, Recording
from tools.mutation.trials import Outcome, plan

SOURCE = """\
LIMIT = 5

def decide(a: int | None = 1):
    try:
        if a < LIMIT:
            return check(
                True,
            )
    except OSError:
        return a
"""


def list_replacements(lines: range, seed: int) -> list[str]:
    return [mutant.replacement for mutant in draw({"a.py": SOURCE}, {"a.py": lines}, seed)]


def test_seed_orders_the_mutants_of_function_bodies() -> None:
    assert set(list_replacements(range(99), 1)) == {
        "if a <= LIMIT:",
        "if a >= LIMIT:",
        "if not a < LIMIT:",
        "False,",
        "except CosmicRayTestingException:",
    }
    assert list_replacements(range(99), 1) == list_replacements(range(99), 1) != list_replacements(range(99), 2)
    assert list_replacements(range(6, 9), 1) == ["False,"]


def test_replaced_exception_lets_the_original_one_through() -> None:
    def check(_: bool) -> None:
        raise OSError

    (mutant,) = draw({"a.py": SOURCE}, {"a.py": [9]}, 1)
    with pytest.raises(OSError):  # noqa: PT011 - it has no message
        exec(f"{mutant.source}\ndecide()", {"check": check})


@pytest.mark.parametrize(("line", "expected"), [(5, [5]), (7, [6, 7, 8]), (9, [10])])
def test_line_is_reached_with_its_statement(line: int, expected: list[int]) -> None:
    assert list(list_statement_lines(SOURCE, line)) == expected


def to_bits(*lines: int) -> int:
    return sum(1 << line for line in lines)


def test_recording_follows_an_edit() -> None:
    tests = {"near": RecordedTest(0, {"a.py": to_bits(1)}), "far": RecordedTest(0, {"a.py": to_bits(4)})}
    recording = Recording(tests, {"a.py": "a\nb\nc\nd\n"}, arcs={"a.py": {(1, 2), (3, 4), (4, -3)}})
    recording.follow_sources({"a.py": "a\ncall\nthe new file\nc\nd\n", "new.py": "x\ny\n"})
    assert tests["near"].lines == {"a.py": to_bits(1, 2, 3), "new.py": to_bits(1, 2)}
    assert tests["far"].lines == {"a.py": to_bits(5)}
    assert recording.arcs == {"a.py": {(4, 5), (5, -4)}, "new.py": set()}


def test_specific_and_fast_tests_come_first_within_the_budget() -> None:
    tests = {
        "tests/e2e/test_a.py::cluster": RecordedTest(1, {"a.py": 1}),
        "tests/unit/test_b.py::broad": RecordedTest(0, {"a.py": 1, "b.py": 0b111}),
        "tests/unit/test_a.py::slow": RecordedTest(3, {"a.py": 1}),
        "tests/unit/test_a.py::fast": RecordedTest(0, {"a.py": 1}),
    }
    first = ["tests/unit/test_a.py::fast", "tests/unit/test_a.py::slow"]
    assert plan("a.py", tests, 60) == [first, ["tests/unit/test_b.py::broad"], ["tests/e2e/test_a.py::cluster"]]
    assert plan("a.py", tests, 6) == [first[:1], ["tests/unit/test_b.py::broad"]]
    assert plan("a.py", tests, 1) == [first[:1]]


def test_diff_gives_the_new_lines_of_each_file() -> None:
    diff = "+++ b/src/holdfast/a.py\n@@ -1 +1 @@\n+x\n@@ -5,0 +7,2 @@\n@@ -9,2 +12,0 @@\n+++ /dev/null\n@@ -1 +0,0 @@\n"
    assert list_changed_lines(diff) == {"a.py": {1, 7, 8}}


def test_report_counts_by_package_and_lists_the_survivors() -> None:
    outcomes = [("ha/a.py", Outcome.QUICK), ("ha/b.py", Outcome.FULL), ("proxy/session/c.py", Outcome.NOT_EXECUTED)]
    change = {"line": 3, "original": "x", "replacement": "not x", "untried_count": 0}
    results = [{"path": path, "outcome": outcome.value, **change} for path, outcome in outcomes]
    packages = summarize(results, {"ha/a.py": (4, 3), "features/cdc/d.py": (4, 1), "__init__.py": (0, 0)})
    assert [line.split() for line in render(packages, results).splitlines() if not line.startswith("Package")] == [
        ["src/holdfast/proxy/session/c.py:3:", "not", "executed"],
        ["-", "x"],
        ["+", "not", "x"],
        ["features/cdc", "25%", "0", "-", "-", "-", "0", "0"],
        ["ha", "75%", "2", "1", "(50%)", "2", "(100%)", "2", "(100%)", "0", "0"],
        ["proxy/session", "-", "1", "0", "(0%)", "0", "(0%)", "0", "(0%)", "0", "1"],
        ["all", "50%", "3", "1", "(33%)", "2", "(67%)", "2", "(67%)", "0", "1"],
    ]
