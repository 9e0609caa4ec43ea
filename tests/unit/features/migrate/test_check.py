"""Findings of squawk, the comparison of plans, and the conditions under which a check fails."""

import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.migrate.check import operations, rehearsal
from holdfast.features.migrate.check.rules import (
    compare_plans,
    find_handling,
    list_failures,
    outline_plan,
    restore_syntax,
)
from holdfast.features.migrate.check.squawk import lint
from holdfast.features.migrate.check.types import (
    Advice,
    CheckReport,
    ComparedQuery,
    PlanFailure,
    QueryPlan,
    Rehearsal,
    RehearsedStatement,
)
from holdfast.features.migrate.operations import Migration, MigrationTarget
from holdfast.features.migrate.types import (
    PREFIX,
    Method,
    MigrationLimits,
    MigrationRefusedError,
    MigrationResult,
    MigrationState,
    MigrationStep,
)
from holdfast.features.monitoring.statements.types import StatementStats
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.features.migrate.scripted import ScriptedDatabase, database
from tests.support.procedures.interruption import simulated

__all__ = ["database"]

CLEAN = CheckReport((), None, (), None)
QUERY = StatementStats("", "shop", "app", "SELECT", (), 1, 1, 1, 1, 0, 0)
PLAN = QueryPlan("a", 10)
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


@pytest.mark.parametrize(
    ("line", "rule", "is_handled"),
    [
        (1, "require-lock-timeout", False),
        (2, "require-lock-timeout", True),
        (2, "changing-column-type", True),
        (2, "ban-drop-table", False),
        (4, "ban-drop-table", True),
        (4, "renaming-column", False),
    ],
)
def test_finding_belongs_to_the_last_step_that_begins_by_its_line(line: int, rule: str, is_handled: bool) -> None:
    plan = MigrationStep(2, "", Method.AS_WRITTEN), MigrationStep(4, "", Method.AS_WRITTEN, is_contract=True)
    handling = find_handling(Advice(line, rule, ""), plan)
    assert (handling is not None, Method.AS_WRITTEN in str(handling)) == (is_handled, False)


async def test_only_the_first_syntax_error_is_reported() -> None:
    advice = await lint("SELECT 1;\nthis is no statement;\nDROP TABLE t;", 15)
    assert [item.line for item in advice if item.rule == "syntax-error"] == [2]


def rehearsed(*queries: ComparedQuery, error: str | None = None, notes: tuple[str, ...] = ()) -> CheckReport:
    return replace(CLEAN, rehearsal=Rehearsal("", None, (RehearsedStatement(1, "", 0, error=error),), queries, notes))


@pytest.mark.parametrize(
    ("report", "failures", "strict_failures"),
    [
        (CLEAN, 0, 0),
        (replace(CLEAN, refusal="locks"), 1, 1),
        (replace(CLEAN, lint_error="missing"), 0, 1),
        (replace(CLEAN, advice=(Advice(1, "", ""),)), 0, 1),
        (replace(CLEAN, advice=(Advice(1, "", "", "online"),)), 0, 0),
        (rehearsed(error="missing"), 1, 1),
        (rehearsed(notes=("n2",)), 0, 1),
        (rehearsed(compare_plans(QUERY, PLAN, PlanFailure("", "rejected"))), 1, 1),
        (rehearsed(compare_plans(QUERY, PLAN, PlanFailure("timeout"))), 0, 0),
        (rehearsed(compare_plans(QUERY, PlanFailure("", "rejected"), PLAN)), 0, 0),
        (rehearsed(compare_plans(QUERY, PLAN, QueryPlan("b", 20))), 0, 1),
        (rehearsed(compare_plans(QUERY, PLAN, QueryPlan("b", 19.9))), 0, 0),
        (rehearsed(compare_plans(QUERY, PLAN, QueryPlan("a", 99))), 0, 0),
    ],
)
def test_check_fails_for_errors_and_a_strict_one_also_for_doubts(
    report: CheckReport, failures: int, strict_failures: int
) -> None:
    assert [len(list_failures(report, strict=strict)) for strict in (False, True)] == [failures, strict_failures]


def test_query_without_a_second_plan_has_the_best_reason() -> None:
    failures = PlanFailure("timeout"), PlanFailure("failed", "rejected")
    assert [compare_plans(QUERY, PLAN, failure).error for failure in failures] == ["timeout", "rejected"]


def test_outline_names_each_node_except_a_wrapper() -> None:
    scan = {"Node Type": "Index Scan", "Index Name": "i", "Relation Name": "t"}
    inputs = [{"Node Type": "Aggregate", "Strategy": strategy, "Plans": [scan]} for strategy in ("Plain", "Hashed")]
    result = {"Node Type": "Result", "Plans": inputs}
    update = {"Node Type": "ModifyTable", "Operation": "Update", "Relation Name": "u", "Plans": [result]}
    assert outline_plan({"Node Type": "Result", "Plans": [update]}) == (
        "Update on u (Result (Aggregate (Index Scan using i on t), Hashed Aggregate (Index Scan using i on t)))"
    )
    assert outline_plan({"Node Type": "Result"}) == "Result"


async def test_top_queries_are_those_of_the_database_that_use_no_preparation() -> None:
    texts = {"full": "SELECT 2", "late": f"SELECT FROM {PREFIX}x"}
    full, late, missing = (replace(QUERY, id=name) for name in ("full", "late", "missing"))
    top = [full, late, missing, replace(QUERY, database="crm"), replace(QUERY, text=PREFIX)]
    with (
        mock.patch.object(rehearsal, "read_statements", return_value=mock.Mock(top=top, problems={"n2": "down"})),
        mock.patch.object(rehearsal, "read_full_texts", return_value=texts),
    ):
        queries, (note,) = await rehearsal.read_top_queries(mock.Mock(), "shop")
    assert (queries, "n2" in note) == ([(full, "SELECT 2"), (missing, "")], True)


@pytest.mark.parametrize(
    ("script", "is_atomic", "outcome", "statements"),
    [
        ("DROP TABLE t", False, MigrationState.PLANNED, ["DROP TABLE t"]),
        ("LOCK t", True, MigrationState.PLANNED, ["BEGIN", "LOCK t"]),
        ("DROP TABLE t", False, None, ["DROP TABLE t"]),
        ("LOCK t", False, None, None),
        ("DROP TABLE t", False, MigrationState.ALREADY_APPLIED, None),
    ],
)
@simulated
async def test_file_is_rehearsed_unless_it_is_applied_or_no_plan_could_support_it(
    database: ScriptedDatabase,
    script: str,
    is_atomic: bool,
    outcome: MigrationState | None,
    statements: list[str] | None,
) -> None:
    steps = (MigrationStep(1, "", Method.AS_WRITTEN),)
    result = MigrationResult("shop", outcome, "", steps) if outcome else MigrationRefusedError("locks")
    target = MigrationTarget(create_client(MemoryDcs("main")), "", MigrationLimits(), database.messages.append)
    rehearse = mock.AsyncMock()
    answers = [[Advice(1, "require-lock-timeout", "")], HostEnvironmentError("missing")]
    with (
        mock.patch.object(Migration, "run", side_effect=[result] * 2),
        mock.patch.object(operations, "lint", side_effect=answers) as linter,
        mock.patch.object(operations, "read_top_queries", return_value=([], ("note",))),
    ):
        report = await operations.check_migration(target, "", script, single_transaction=is_atomic, rehearse=rehearse)
        unlinted = await operations.check_migration(target, "", script, single_transaction=is_atomic)
    assert linter.call_args == mock.call(script, 17)
    if outcome is MigrationState.ALREADY_APPLIED:
        assert report == CheckReport((), None, (), None, is_applied=True)
        return
    assert (report.plan, report.refusal is None) == ((steps, True) if outcome else (None, False))
    assert [advice.handling is not None for advice in report.advice] == [outcome is not None]
    assert (unlinted.lint_error, unlinted.rehearsal, report.rehearsal is None) == ("missing", None, statements is None)
    if statements is not None:
        request = rehearsal.RehearsalRequest([(1, text) for text in statements], "shop", "app", [], ("note",))
        assert rehearse.call_args == mock.call(request)


def test_parameters_in_the_place_of_constants_become_valid_syntax() -> None:
    text = "SELECT EXTRACT($1 FROM at) FROM t WHERE at > TIMESTAMP WITH TIME ZONE $2 - interval $3 AND date = $4"
    assert restore_syntax(text) == (
        "SELECT pg_catalog.extract($1, at) FROM t WHERE at > $2::TIMESTAMP WITH TIME ZONE - $3::interval AND date = $4"
    )
