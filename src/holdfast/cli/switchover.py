"""``holdfast switchover``."""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.drain import drain_options
from holdfast.cli.output import StepPrinter, cluster_options, echo, json_option, print_json

if TYPE_CHECKING:
    from holdfast.core.model.drain import DrainOptions


@click.command()
@cluster_options
@click.option("--to", "--candidate", "target", help="Standby to promote.  [default: the most suitable one]")
@click.option("--dry-run", is_flag=True, help="Show the steps, or why the switchover would be refused.")
@click.option("--at", "when", default=None, help="Schedule the switchover for HH:MM or an ISO 8601 time, and exit.")
@click.option("--cancel", is_flag=True, help="Cancel the switchover scheduled with --at.")
@click.option("--force", is_flag=True, help="Switch over even if the rows of unlogged tables are lost.")
@click.option("--lose-slots", is_flag=True, help="Lose the logical slots that are not ready on the target.")
@drain_options
@json_option
def switchover(
    target: str | None,
    dry_run: bool,
    when: str | None,
    cancel: bool,
    force: bool,
    lose_slots: bool,
    drain: DrainOptions,
    as_json: bool,
) -> None:
    """Switch the primary role to a standby. The proxy holds new statements until the switchover completes.

    The command waits for running work, and refuses if that does not finish. A session whose state cannot be moved
    (temporary tables, for example) is named, and loses its connection. If the standby does not receive the last WAL
    record in time, the old primary is restarted and remains primary.
    """
    from holdfast.cluster import switchover as switching

    if sum((dry_run, when is not None, cancel)) > 1 or (cancel and target is not None):
        raise click.UsageError("--dry-run, --at and --cancel are mutually exclusive, and --cancel takes no --to.")
    if (force or lose_slots) and cancel:
        raise click.UsageError("--cancel takes no --force or --lose-slots.")
    at = switching.parse_time(when, datetime.now(UTC)) if when is not None else None
    if cancel:
        _print_result(as_json, run_with_cluster(switching.cancel_switchover))
    elif at is not None:
        planned = run_with_cluster(
            lambda cluster: switching.schedule_switchover(
                cluster, target, at, force=force, lose_slots=lose_slots, drain=drain
            )
        )
        _print_result(as_json, planned, at=at.isoformat())
    elif dry_run:
        lines = run_with_cluster(
            lambda cluster: switching.dry_run_switchover(
                cluster, target, force=force, lose_slots=lose_slots, drain=drain
            )
        )
        if as_json:
            print_json({"ok": True, "dry_run": True, "message": lines[0], "steps": lines[1:]})
        else:
            echo("\n".join(lines))
    else:
        _switch_over(target, force, lose_slots, drain, as_json)


def _switch_over(target: str | None, force: bool, lose_slots: bool, drain: DrainOptions, as_json: bool) -> None:
    from holdfast.cluster.switchover import switch_over

    steps = StepPrinter(quiet=as_json)
    steps(f"requesting a switchover to {target or 'the most suitable standby'}")
    started_at = time.monotonic()
    sessions: list[str] = []
    progress: Callable[[str], None] = sessions.append if as_json else steps
    try:
        message = run_with_cluster(
            lambda cluster: switch_over(
                cluster, target, force=force, lose_slots=lose_slots, drain=drain, progress=progress
            )
        )
    except KeyboardInterrupt as interrupt:
        interrupt.add_note(
            "a switchover that waits for work is cancelled, and any other continues: see `holdfast status`"
        )
        raise
    if as_json:
        duration_ms = round((time.monotonic() - started_at) * 1000)
        print_json({"ok": True, "message": message, "duration_ms": duration_ms, "sessions": sessions})
    else:
        steps(message)


def _print_result(as_json: bool, message: str, **extra: str) -> None:
    if as_json:
        print_json({"ok": True, "message": message, **extra})
    else:
        echo("; ".join((message, *extra.values())))
