"""Steps and records of procedures."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from holdfast.core.model.json_record import JsonRecord, StrictRecord

Progress = Callable[[str], None]
"""Receiver of one line of progress."""


class ProcedureKind(StrEnum):
    """The operations that use the runner."""

    RESTART = "restart"
    MIGRATION = "migration"
    UPGRADE = "upgrade"
    CANARY = "canary"
    APPLY = "apply"
    IMPORT = "import"
    """Only version 0.3.0 starts an import. Its record can still be listed and forgotten."""


class ProcedureState(StrEnum):
    """The states of an unfinished procedure."""

    RUNNING = "running"
    WAITING = "waiting"
    """The command has completed its steps, and the operator decides when the next ones run."""
    INTERRUPTED = "interrupted"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class ProcedureStep:
    """One step. ``action`` and ``undo`` must be idempotent, and ``undo`` must accept a partly executed action."""

    name: str
    """Identifier in the record: unique within the procedure, and the same when the procedure is resumed."""
    description: str
    action: Callable[[], Awaitable[object]]
    undo: Callable[[], Awaitable[object]] | None = None
    is_irreversible: bool = False
    """The point of no return: the procedure cannot be aborted once this step has begun."""
    is_done: Callable[[], Awaitable[bool]] | None = None
    """A check that takes precedence over the record, for a step that commits its progress with its work."""


@dataclass(frozen=True, slots=True)
class PlannedStep:
    """A step as ``--dry-run`` shows it."""

    name: str
    description: str
    is_done: bool
    is_irreversible: bool


@dataclass(frozen=True, slots=True)
class ProcedureRecord(StrictRecord):
    """The progress of an unfinished procedure."""

    kind: ProcedureKind
    name: str
    """Distinguishes procedures of one kind that may exist together, such as migrations of two databases."""
    title: str
    resume_command: str
    abort_command: str | None
    started_at_s: float = 0.0
    begun: tuple[str, ...] = ()
    """Steps that may have had an effect, including those that are done."""
    done: tuple[str, ...] = ()
    activity: str = ""
    """The current step, or what the procedure waits for."""
    detail: str = ""
    error: str | None = None
    point_of_no_return: str | None = None
    """The description of the first irreversible step that has begun."""
    is_waiting: bool = False
    is_aborting: bool = False
    data: dict[str, Any] = field(default_factory=dict)
    """JSON values from which the command rebuilds its steps. Every reader of the DCS can see them."""


@dataclass(frozen=True, slots=True)
class RunnerRecord(JsonRecord):
    """The claim of a command to a procedure. It is bound to a lease."""

    kind: ProcedureKind
    name: str
    title: str
    operator: str
    pid: int


@dataclass(frozen=True, slots=True)
class ProcedureStatus:
    """An unfinished procedure, as ``holdfast status`` shows it."""

    kind: ProcedureKind
    name: str
    title: str
    state: ProcedureState
    activity: str
    detail: str
    error: str | None
    operator: str | None
    """The operator whose command is running it."""
    started_at_s: float
    resume_command: str | None
    abort_command: str | None
