"""Exclusion between procedures, and their status."""

from collections.abc import Iterable
from typing import Final

from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord, ProcedureState, ProcedureStatus, RunnerRecord

_NEVER_TOGETHER: Final = (
    {ProcedureKind.MIGRATION, ProcedureKind.UPGRADE},  # logical replication does not carry DDL
    {ProcedureKind.CANARY, ProcedureKind.UPGRADE},
    {ProcedureKind.UPGRADE},  # in place, and to a second cluster
    {ProcedureKind.APPLY, ProcedureKind.UPGRADE},  # an upgrade has its own HBA rules, and copies no later role
    {ProcedureKind.APPLY, ProcedureKind.CANARY},
    {ProcedureKind.IMPORT, ProcedureKind.UPGRADE},
)
_NEVER_RUNNING_TOGETHER: Final = (
    *_NEVER_TOGETHER,
    {ProcedureKind.CANARY, ProcedureKind.RESTART},  # a restart would distort the comparison
    {ProcedureKind.RESTART, ProcedureKind.UPGRADE},  # an upgrade may wait for days, and a restart is safe meanwhile
)
LEFT_BY_FORGETTING: Final = {
    ProcedureKind.APPLY: "Complete the change of the member with `holdfast node add` or `holdfast node remove`.",
    ProcedureKind.RESTART: "The next rolling restart includes all nodes.",
    ProcedureKind.MIGRATION: (
        "If the database exists, it keeps the committed transactions and any objects named holdfast_migrate_*. "
        "Running the file again would repeat those transactions."
    ),
    ProcedureKind.UPGRADE: (
        "Slots that retain WAL, and the objects named holdfast_upgrade that block schema changes, may remain. "
        "See `holdfast manual admin/major-upgrade` to remove them."
    ),
    ProcedureKind.IMPORT: (
        "The subscriptions holdfast_import, and the slots that retain WAL in the source, may remain. "
        "See `holdfast manual admin/import` to remove them."
    ),
    ProcedureKind.CANARY: (
        "The standby's agent rolls the change back. Pending values that the canary withdrew are not restored: "
        "see `holdfast config history`."
    ),
}


def excludes_runner(own: RunnerRecord, other: RunnerRecord) -> bool:
    """Return whether two commands must not run at the same time."""
    return (own.kind, own.name) == (other.kind, other.name) or {own.kind, other.kind} in _NEVER_RUNNING_TOGETHER


def excludes_procedure(own: ProcedureKind, unfinished: ProcedureKind) -> bool:
    """Return whether an unfinished procedure prevents the start of another, even while no command runs it."""
    return {own, unfinished} in _NEVER_TOGETHER


def build_status(record: ProcedureRecord, runners: Iterable[RunnerRecord]) -> ProcedureStatus:
    operator = next((r.operator for r in runners if (r.kind, r.name) == (record.kind, record.name)), None)
    if operator is not None:
        state = ProcedureState.RUNNING
    elif record.error is not None:
        state = ProcedureState.FAILED
    else:
        state = ProcedureState.WAITING if record.is_waiting else ProcedureState.INTERRUPTED
    has_commands = record.kind is not ProcedureKind.IMPORT
    return ProcedureStatus(
        record.kind,
        record.name,
        record.title,
        state,
        record.activity,
        record.detail,
        record.error,
        operator,
        record.started_at_s,
        resume_command=record.resume_command if has_commands and not record.is_aborting else None,
        abort_command=record.abort_command if has_commands and not record.point_of_no_return else None,
    )


def describe_status(status: ProcedureStatus) -> str:
    """Return one line with the state of a procedure and the commands that end it."""
    activity = ", ".join(filter(None, (status.activity, status.detail)))
    if status.state is ProcedureState.RUNNING:
        return f"{status.title} is running ({status.operator}): {activity}"
    verb = "has failed" if status.state is ProcedureState.FAILED else f"is {status.state}"
    error = "" if status.error is None else f" ({status.error})"
    return f"{status.title} {verb}: {activity}{error}. {describe_commands(status)}"


def describe_commands(status: ProcedureStatus) -> str:
    if status.kind is ProcedureKind.IMPORT:
        return "This version can neither continue nor abort an import: see `holdfast manual admin/import`"
    commands = (("continue", status.resume_command), ("abort", status.abort_command))
    return "Run " + ", or ".join(f"`{command}` to {purpose}" for purpose, command in commands if command)
