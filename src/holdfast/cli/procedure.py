"""Output that the commands of all procedures share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict

from holdfast.cli.output import echo, print_json
from holdfast.procedure.rules import describe_status
from holdfast.procedure.types import PlannedStep, ProcedureStatus


def print_plan(steps: Sequence[PlannedStep], as_json: bool, **fields: object) -> None:
    """Print the result of ``--dry-run``. ``fields`` are added to the JSON document."""
    if as_json:
        print_json({"ok": True, "dry_run": True, "steps": [asdict(step) for step in steps], **fields})
        return
    for number, step in enumerate(steps, 1):
        note = " (done)" if step.is_done else " (cannot be undone)" if step.is_irreversible else ""
        echo(f"{number}. {step.description}{note}")


def print_procedures(procedures: Sequence[ProcedureStatus], as_json: bool, if_none: str) -> None:
    """Print unfinished procedures with the commands that continue or abort them."""
    if as_json:
        print_json({"procedures": [asdict(procedure) for procedure in procedures]})
    else:
        echo("\n".join(map(describe_status, procedures)) or if_none)
