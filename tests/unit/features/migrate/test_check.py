"""Findings of squawk, and the conditions under which a check fails."""

import shutil
from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.migrate.check.rules import find_handling, list_failures, restore_syntax
from holdfast.features.migrate.check.squawk import lint
from holdfast.features.migrate.check.types import CheckReport, ComparedQuery, QueryChange, QueryPlan, Rehearsal
from holdfast.features.migrate.types import Method, MigrationStep

SCRIPT = """-- Änderung
ALTER TABLE a
  ALTER id TYPE bigint;
-- holdfast: direct
CREATE INDEX i ON a (id);
ALTER TABLE a RENAME b TO c;
-- squawk-ignore ban-drop-table
DROP TABLE d;
DROP TABLE e;
"""


async def test_finding_is_handled_only_if_the_plan_avoids_its_problem() -> None:
    plan = (
        MigrationStep(2, "", Method.SHADOW),
        MigrationStep(5, "", Method.AS_WRITTEN, warning="clients wait"),
        MigrationStep(6, "", Method.AS_WRITTEN),
        MigrationStep(9, "", Method.AS_WRITTEN, is_contract=True),
    )
    found = {(a.line, a.rule): find_handling(a, plan) for a in await lint(SCRIPT, 15)}
    assert found[3, "changing-column-type"] == "method: shadow table"
    assert found[9, "ban-drop-table"] == "the statement waits for contract"
    assert (found[5, "require-concurrent-index-creation"], found[6, "renaming-column"]) == (None, None)
    assert (8, "ban-drop-table") not in found


async def test_missing_or_failing_squawk_is_reported_with_a_hint(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".squawk.toml").write_text("not TOML")
    with pytest.raises(HostEnvironmentError, match=r"squawk failed: .*\.squawk\.toml"):
        await lint("SELECT 1", 15)
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    with pytest.raises(HostEnvironmentError, match=r"not installed.*pg-holdfast\[migrate\]"):
        await lint("SELECT 1", 15)


def test_costlier_plan_and_missing_linter_fail_only_a_strict_check() -> None:
    queries = tuple(
        ComparedQuery("", "", 1, QueryChange.PLAN_CHANGED, QueryPlan("a", 10), QueryPlan("b", cost)) for cost in (1, 20)
    )
    report = CheckReport((), "missing", (), None, rehearsal=Rehearsal("", None, (), queries))
    assert list_failures(report, strict=False) == []
    assert list_failures(report, strict=True) == [
        "squawk did not run",
        "the plan is more expensive for 1 top statement",
    ]


def test_parameters_in_the_place_of_constants_become_valid_syntax() -> None:
    text = "SELECT EXTRACT($1 FROM at) FROM t WHERE at > TIMESTAMP WITH TIME ZONE $2 - interval $3 AND date = $4"
    assert restore_syntax(text) == (
        "SELECT pg_catalog.extract($1, at) FROM t WHERE at > $2::TIMESTAMP WITH TIME ZONE - $3::interval AND date = $4"
    )
