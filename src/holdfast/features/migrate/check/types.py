"""Results of the checks of a migration."""

from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.features.migrate.types import MigrationStep


@dataclass(frozen=True, slots=True)
class Advice:
    """A finding of squawk. Lines are counted from 1."""

    line: int
    rule: str
    message: str
    handling: str | None = None
    """The measure by which `holdfast migrate run` avoids the problem, if there is one."""


@dataclass(frozen=True, slots=True)
class RehearsedStatement:
    """The effects of one statement, when it is run as written, on the relations that existed before it."""

    line: int
    text: str
    duration_ms: float
    locks: dict[str, str] = field(default_factory=dict)
    """By relation, the strongest lock mode that the statement added to those of its transaction."""
    rewritten_bytes: dict[str, int] = field(default_factory=dict)
    """By table, the size of its new copy."""
    built_indexes: tuple[str, ...] = ()
    are_locks_sampled: bool = False
    """The statement cannot run in a transaction block, so a brief lock may be missing."""
    error: str | None = None


class QueryChange(StrEnum):
    """The effect of a migration on a query."""

    FAILS = "fails"
    PLAN_CHANGED = "plan_changed"
    NOT_COMPARED = "not_compared"
    UNCHANGED = "unchanged"


@dataclass(frozen=True, slots=True)
class QueryPlan:
    """A generic plan without expressions, and the planner's estimate of its cost."""

    outline: str
    cost: float


@dataclass(frozen=True, slots=True)
class PlanFailure:
    """The reason why a query has no plan, and the server's message if the server rejected the query."""

    reason: str
    server_message: str | None = None


@dataclass(frozen=True, slots=True)
class ComparedQuery:
    """One of the top queries. ``text`` has no constants, and ``error`` gives the reason for a missing plan."""

    text: str
    user: str
    calls: int
    change: QueryChange
    before: QueryPlan | None = None
    after: QueryPlan | None = None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class Rehearsal:
    """A run on a restored backup. It ends at the first statement that fails, and then compares no queries."""

    backup: str
    restored_until_ms: int | None
    statements: tuple[RehearsedStatement, ...]
    queries: tuple[ComparedQuery, ...]
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of `holdfast migrate check`. Exactly one of ``plan`` and ``refusal`` is set."""

    advice: tuple[Advice, ...]
    lint_error: str | None
    plan: tuple[MigrationStep, ...] | None
    refusal: str | None
    is_applied: bool = False
    rehearsal: Rehearsal | None = None
