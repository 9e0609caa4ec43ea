"""Interpretation of squawk's findings and of query plans."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from holdfast.core.model.formatting import pluralize
from holdfast.features.migrate.check.types import (
    Advice,
    CheckReport,
    ComparedQuery,
    PlanFailure,
    QueryChange,
    QueryPlan,
)
from holdfast.features.migrate.types import Method, MigrationStep
from holdfast.features.monitoring.types import StatementStats

COST_RATIO_MIN: Final = 2
"""Growth of a changed plan's estimated cost from which it counts as a regression."""
_ALWAYS_HANDLED: Final = {
    "require-lock-timeout": "it uses a short lock timeout with retries",
    "require-statement-timeout": "it keeps long work outside the locks that block clients",
    "prefer-robust-stmts": "it records its progress and resumes",
    "require-concurrent-index-deletion": "it uses a short lock timeout with retries",
}
_BLOCKING_RULES: Final = (
    "adding-field-with-default",
    "adding-foreign-key-constraint",
    "adding-not-nullable-field",
    "adding-serial-primary-key-field",
    "changing-column-type",
    "constraint-missing-not-valid",
    "disallowed-unique-constraint",
    "require-concurrent-index-creation",
)
_DROP_RULES: Final = ("ban-drop-column", "ban-drop-table")
_TYPED_PARAMETER: Final = re.compile(
    r"\b(interval|date|time(?:stamp)?(?:tz| with(?:out)? time zone)?|uuid|jsonb?|numeric|text)\s+(\$\d+)", re.IGNORECASE
)
_EXTRACT_PARAMETER: Final = re.compile(r"\bextract\s*\(\s*(\$\d+)\s+from\b", re.IGNORECASE)


def find_handling(advice: Advice, plan: Sequence[MigrationStep]) -> str | None:
    """Return the measure by which ``plan`` avoids the problem of a finding, or None if it does not."""
    step = next((step for step in reversed(plan) if step.line <= advice.line), None)
    if step is None or step.warning:
        return None
    if advice.rule in _BLOCKING_RULES:
        is_online = step.method is not Method.AS_WRITTEN
        return f"method: {step.method}" if is_online else "the table is small, or is not read under the lock"
    if advice.rule in _DROP_RULES and step.is_contract:
        return "the statement waits for contract"
    return _ALWAYS_HANDLED.get(advice.rule)


def list_failures(report: CheckReport, *, strict: bool) -> list[str]:
    """Return the reasons why a check has failed. With ``strict``, advice and omitted checks count too."""
    rehearsal = report.rehearsal
    statements, queries = (rehearsal.statements, rehearsal.queries) if rehearsal else ((), ())
    failures = ["the preflight refuses the file"] if report.refusal else []
    failures += [f"line {statement.line} fails in the rehearsal" for statement in statements if statement.error]
    counts = {"{} would fail": ("top statement", sum(query.change is QueryChange.FAILS for query in queries))}
    if strict:
        failures += ["squawk did not run"] if report.lint_error else []
        failures += ["statement statistics are missing"] if rehearsal and rehearsal.notes else []
        counts["run does not handle {}"] = "finding", sum(advice.handling is None for advice in report.advice)
        counts["the plan is more expensive for {}"] = "top statement", sum(map(_is_regression, queries))
    return failures + [text.format(pluralize(count, noun)) for text, (noun, count) in counts.items() if count]


def _is_regression(query: ComparedQuery) -> bool:
    before = query.before
    after = query.after
    return bool(before and after and before.outline != after.outline and after.cost >= COST_RATIO_MIN * before.cost)


def restore_syntax(text: str) -> str:
    """Return a text of pg_stat_statements as valid SQL. It has parameters in places that accept only constants."""
    return _EXTRACT_PARAMETER.sub(r"pg_catalog.extract(\1,", _TYPED_PARAMETER.sub(r"\2::\1", text))


def outline_plan(node: Mapping[str, Any]) -> str:
    """Return a node of EXPLAIN's JSON with its children on one line, such as ``Limit (Seq Scan on orders)``."""
    children = node.get("Plans", ())
    if node["Node Type"] == "Result" and len(children) == 1:  # such as the wrapper of a data-modifying statement
        return outline_plan(children[0])
    parts = (
        node.get("Strategy") if node.get("Strategy") != "Plain" else None,
        node.get("Operation") if node["Node Type"] == "ModifyTable" else node["Node Type"],
        "Index Name" in node and f"using {node['Index Name']}",
        "Relation Name" in node and f"on {node['Relation Name']}",
        children and f"({', '.join(map(outline_plan, children))})",
    )
    return " ".join(str(part) for part in parts if part)


def compare_plans(
    query: StatementStats, before: QueryPlan | PlanFailure, after: QueryPlan | PlanFailure
) -> ComparedQuery:
    """Classify a query by its plans before and after a migration."""
    identity = query.text, query.user, query.calls
    if isinstance(before, PlanFailure):
        return ComparedQuery(*identity, QueryChange.NOT_COMPARED, error=before.reason)
    if isinstance(after, PlanFailure):
        change = QueryChange.FAILS if after.server_message else QueryChange.NOT_COMPARED
        return ComparedQuery(*identity, change, before, error=after.server_message or after.reason)
    change = QueryChange.UNCHANGED if before.outline == after.outline else QueryChange.PLAN_CHANGED
    return ComparedQuery(*identity, change, before, after)
