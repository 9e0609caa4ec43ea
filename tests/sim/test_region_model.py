"""The model of two regions in docs/internals/region_model.py: no violation, and one for each omitted rule."""

import subprocess
import sys

import pytest

from tests.support.project_files import ROOT

_RULES_BY_VIOLATION = {
    "two regions acknowledge commits": (
        "newer-term operator-only fence-first fence-recorded fence-standby fence-stopped ask-first ask-all"
    ),
    "loses an acknowledged commit": "final-received final-history final-replicated",
    "no node has the final WAL": "final-quorum",
    "is used twice, or is not above its parent": "disjoint-epochs epoch-kept above-timeline",
    "leaves the standby region diverged": "relay-quorum-lsn copy-confirmed demote-first fetch-demoted",
    "not the one with the newest term": "higher-term term-order",
    "discards a commit that the region had received": "most-wal rejoined-only",
    "discarded without a request": "rejoin-first",
    "neither kept nor listed": "list-first",
}
_VIOLATIONS = {rule: violation for violation, rules in _RULES_BY_VIOLATION.items() for rule in rules.split()}
_LARGE_SCOPES = (
    "",
    "--promotions 2 --moves 1 --faults 0",
    "--promotions 2 --moves 0",
    "--walks 2000 --writes 4 --elections 4 --faults 3 --moves 4 --promotions 4",
)


def run_model(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-B", str(ROOT / "docs/internals/region_model.py"), *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)


@pytest.mark.parametrize("mode", ["", "--forced"])
@pytest.mark.parametrize(
    "scope", ["--moves 1 --faults 0", *(pytest.param(scope, marks=pytest.mark.extended) for scope in _LARGE_SCOPES)]
)
def test_regions_have_no_violation(mode: str, scope: str) -> None:
    result = run_model(*mode.split(), *scope.split())
    assert result.returncode == 0, result.stdout
    assert "limit reached" not in result.stdout


def test_every_rule_has_an_expected_violation() -> None:
    assert {line.split()[0] for line in run_model("--list").stdout.splitlines()} == set(_VIOLATIONS)


@pytest.mark.parametrize("rule", _VIOLATIONS)
def test_omitted_region_rule_causes_its_violation(rule: str) -> None:
    # The smallest scope that has a counterexample keeps the search short.
    moves, faults = 1 + (rule == "newer-term"), int(rule in ("final-quorum", "most-wal", "rejoined-only"))
    result = run_model("--break", rule, f"--moves={moves}", f"--faults={faults}")
    assert result.returncode == 1, result.stdout
    assert _VIOLATIONS[rule] in result.stdout.splitlines()[0], result.stdout
