"""``holdfast status slo`` and ``holdfast cluster game-day``."""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from itertools import zip_longest
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.layout import format_table
from holdfast.cli.output import (
    StepPrinter,
    cluster_options,
    echo,
    expand_commands,
    format_timestamp,
    json_option,
    print_json,
)
from holdfast.core.model.formatting import format_count, format_duration, format_period, pluralize
from holdfast.features.slo.settings import GameDayFault, GameDayPolicy, WeeklySchedule

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.core.config.policy import Policy
    from holdfast.features.slo.types import GameDay, GameDayHistory, SloReport


@click.command()
@cluster_options
@json_option
def slo(as_json: bool) -> None:
    """Show the availability and latency objectives, and what remains of their error budgets.

    A burn rate of 1 uses exactly the whole budget in one window.
    """
    from holdfast.features.slo.operations import read_slo_report

    report = run_with_cluster(read_slo_report)
    if as_json:
        print_json(asdict(report))
    else:
        for line in format_slo_report(report):
            echo(expand_commands(line))


def format_slo_report(report: SloReport) -> Iterator[str]:
    rows = [["objective", "target", "measured", "bad requests", "budget left", "burn rate 1 h", "6 h"]]
    rows += [
        [
            o.name,
            o.description,
            _format_percent(o.measured_percent, 3),
            format_count(o.bad_requests),
            _format_percent(o.budget_remaining_percent, 1) + (" SPENT" if o.is_spent else ""),
            *("-" if rate is None else f"{rate:.2f}" for rate in (o.burn_rate_1h, o.burn_rate_6h)),
        ]
        for o in report.objectives
    ]
    yield from format_table(rows)
    window = pluralize(report.window_days, "day")
    covered = format_period(report.covered_s)
    yield ""
    yield f"{format_count(report.requests)} requests in the last {window}. The data cover {covered} of that window."
    if report.updated_at_ms is None:
        yield "No proxy has reported its requests: see `holdfast status`."
    elif report.gap_s >= 10:  # less can be a difference between clocks
        gap = format_duration(1000 * report.gap_s) if report.gap_s < 7200 else f"{report.gap_s / 3600:.1f} h"
        yield f"There are no data for {gap}, in which no proxy was running or reporting. That time uses no budget."
        yield f"The latest data are from {format_timestamp(report.updated_at_ms)}."


def _format_percent(percent: float | None, digits: int) -> str:
    """Round down, so that 100 % means all."""
    return "no data" if percent is None else f"{math.floor(round(percent * 10**digits, 6)) / 10**digits:.{digits}f} %"


@click.group("game-day")
def game_day() -> None:
    """Rehearse a switchover or a crash on the running cluster, and keep a history of the RTO and RPO.

    The policy setting `game_day_faults` permits game days, and `game_day_schedule` schedules them.
    """


@game_day.command("run")
@click.argument("fault", type=click.Choice([fault.value for fault in GameDayFault]))
@click.option("--dry-run", is_flag=True, help="Only check whether the game day would be refused.")
@cluster_options
@json_option
@click.pass_context
def run(ctx: click.Context, fault: str, dry_run: bool, as_json: bool) -> None:
    """Switch over, or kill the primary's PostgreSQL, and wait until the cluster is healthy again.

    Exit with status 1 if the game day is refused or fails. It continues if the command is interrupted.
    """
    from holdfast.features.slo.operations import start_game_day, wait_for_game_day
    from holdfast.features.slo.types import GameDayResult

    steps = StepPrinter(quiet=as_json)
    message = run_with_cluster(lambda cluster: start_game_day(cluster, GameDayFault(fault), dry_run=dry_run))
    steps(message)
    if dry_run:
        if as_json:
            print_json({"ok": True, "dry_run": True, "message": message})
        return
    day = run_with_cluster(wait_for_game_day)
    has_passed = day.result is GameDayResult.PASSED
    if as_json:
        print_json({"ok": has_passed, **asdict(day)})
    else:
        _print_game_days([day])
    ctx.exit(0 if has_passed else EXIT_FAILED)


@game_day.command("history")
@cluster_options
@json_option
def history(as_json: bool) -> None:
    """List the last 200 game days, including refused ones, and show when the next is scheduled."""
    from holdfast.features.slo.operations import read_game_day_history
    from holdfast.features.slo.types import SUSPENSION_REASON

    async def read(cluster: ClusterClient) -> tuple[GameDayHistory, Policy]:
        return await read_game_day_history(cluster), await cluster.read_policy()

    stored, policy = run_with_cluster(read)
    days = stored.days
    schedule = policy.get(GameDayPolicy).active_game_day_schedule
    is_suspended = stored.is_suspended and schedule is not None and schedule == stored.schedule
    schedule = None if is_suspended else schedule
    next_ms = None if schedule is None else WeeklySchedule.parse(schedule).find_next_ms(round(time.time() * 1000))
    if as_json:
        print_json({"game_days": [asdict(day) for day in days], "next_at_ms": next_ms, "suspended": is_suspended})
        return
    if days:
        _print_game_days(days)
    else:
        echo("No game day has been recorded.")
    if is_suspended:
        echo(expand_commands(f"None is scheduled: {SUSPENSION_REASON}."))
    elif next_ms is None:
        missing = [name for name in ("game_day_faults", "game_day_schedule") if not getattr(policy, name)]
        echo(f"None is scheduled: set {' and '.join(missing)} in the policy.")
    else:
        echo(f"The next is scheduled for {format_timestamp(next_ms)}.")


def _print_game_days(days: Sequence[GameDay]) -> None:
    rows = [["started", "fault", "trigger", "result", "primary", "RTO", "RPO", "incident"]]
    for day in days:
        change = day.old_primary if day.new_primary is None else f"{day.old_primary} to {day.new_primary}"
        missing = "-" if day.incident is None else "unknown"
        figures = [missing if ms is None else format_duration(ms) for ms in (day.rto_ms, day.rpo_ms)]
        if day.max_rpo_ms is not None:
            figures[1] = f"at most {format_duration(day.max_rpo_ms)}"
        started = format_timestamp(day.started_at_ms)
        rows.append([started, day.fault, day.trigger, day.result, change, *figures, str(day.incident or "-")])
    for line, reason in zip_longest(format_table(rows), ("", *(day.reason for day in days)), fillvalue=""):
        echo(line)
        if reason:
            echo(f"    {expand_commands(reason)}")
