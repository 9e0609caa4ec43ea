"""The model of two regions in docs/internals/protocol_model.py: no violation, and one for each omitted rule."""

from __future__ import annotations

import runpy

import pytest

from tests.support.project_files import ROOT

_MODEL = runpy.run_path(str(ROOT / "docs/internals/protocol_model.py"))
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


@pytest.mark.parametrize("mode", ["--regions", "--forced"])
@pytest.mark.parametrize(
    "scope", ["--moves 1 --faults 0", *(pytest.param(scope, marks=pytest.mark.extended) for scope in _LARGE_SCOPES)]
)
def test_regions_have_no_violation(mode: str, scope: str, capsys: pytest.CaptureFixture[str]) -> None:
    status = _MODEL["main"]([mode, *scope.split()])
    output = capsys.readouterr().out
    assert status == 0, output
    assert "limit reached" not in output


@pytest.mark.parametrize("rule", _MODEL["REGION_RULES"])
def test_omitted_region_rule_causes_its_violation(rule: str, capsys: pytest.CaptureFixture[str]) -> None:
    # The smallest scope that has a counterexample keeps the search short.
    moves, faults = 1 + (rule == "newer-term"), int(rule in ("final-quorum", "most-wal", "rejoined-only"))
    status = _MODEL["main"](["--break", rule, f"--moves={moves}", f"--faults={faults}"])
    output = capsys.readouterr().out
    assert status == 1, output
    assert _VIOLATIONS[rule] in output.splitlines()[0], output
