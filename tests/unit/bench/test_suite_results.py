"""Reading and comparing the results of PostgreSQL's own suites."""

from pathlib import Path

import pytest
from suite_results import CaseOutcome, CaseResult, compare, load_known_differences, parse_pg_regress

OLD_FORMAT = "test a-b   ... ok   12 ms\nparallel group (2 tests):  c d\n     c   ... FAILED   3 ms\ntest d   ... "
TAP_FORMAT = "ok 1     - a-b   12 ms\n# parallel group (2 tests):  c d\nnot ok 2     + c   3 ms\n"


@pytest.mark.parametrize("text", [OLD_FORMAT, TAP_FORMAT])
def test_failed_and_unfinished_tests_are_differences(tmp_path: Path, text: str) -> None:
    log = tmp_path / "log"
    log.write_text(text)
    direct = dict.fromkeys(("a-b", "c", "d"), CaseResult(CaseOutcome.PASSED))
    assert list(compare(direct, parse_pg_regress(log), {}).failed) == ["c", "d"]


@pytest.mark.parametrize("suite", ["regress", "isolation"])
def test_no_difference_is_excused_with_session_pooling(suite: str) -> None:
    assert load_known_differences(suite, "session")[1] == {}
