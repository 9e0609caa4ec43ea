"""Selection and evaluation of game days. Times are Unix milliseconds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from holdfast.accounting.loss_proof import compute_loss_window_ms, remove_duplicates
from holdfast.api.monitoring.error_budget import DAY_MS
from holdfast.core.config.policy import Policy
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.formatting import format_duration, pluralize
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.features.incident.settings import IncidentPolicy
from holdfast.features.incident.types import Incident
from holdfast.features.slo.settings import GameDayFault, GameDayPolicy, WeeklySchedule
from holdfast.features.slo.timeouts import GAME_DAY_RECOVERY_TIMEOUT_MS
from holdfast.features.slo.types import GameDay, GameDayHistory, GameDayResult, GameDayTrigger


def advance_schedule(history: GameDayHistory, schedule: str | None, now_ms: int) -> tuple[GameDayHistory, int | None]:
    """Return the history with all scheduled times up to now handled, and the latest of them that was not before.

    A new schedule applies from now on, so that setting it never starts a game day for a time in the past.
    """
    # A clock that was wrong must not suspend the schedule until the time that it showed.
    if schedule != history.schedule or history.scheduled_until_ms > now_ms + DAY_MS:
        is_suspended = history.is_suspended and schedule == history.schedule
        return replace(history, schedule=schedule, scheduled_until_ms=now_ms, is_suspended=is_suspended), None
    due_ms = None if schedule is None else WeeklySchedule.parse(schedule).find_previous_ms(now_ms)
    if due_ms is None or due_ms <= history.scheduled_until_ms:
        return history, None
    is_repeated = any(  # possible after a clock was set back and forward again
        day.trigger is GameDayTrigger.SCHEDULE and 0 <= day.started_at_ms - due_ms <= Timeouts.max_switchover_delay_ms
        for day in history.days
    )
    return replace(history, scheduled_until_ms=due_ms), None if is_repeated else due_ms


def select_scheduled_fault(history: GameDayHistory, policy: GameDayPolicy) -> GameDayFault:
    """Return the permitted faults in turn. A refused one has had its turn, so that it cannot block the other."""
    last = next((day.fault for day in reversed(history.days) if day.trigger is GameDayTrigger.SCHEDULE), None)
    faults = policy.game_day_faults
    return next((fault for fault in faults if fault is not last), faults[0])


def evaluate_game_day(
    day: GameDay,
    incident: Incident | None,
    lost_reports: Sequence[LostTransactionReport],
    policy: Policy,
    *,
    has_recovered: bool,
) -> GameDay:
    """Return the final state of a game day. As in an incident report, an unknown value misses no objective."""
    if incident is None:
        return replace(day, result=GameDayResult.FAILED, reason="no change of primary was recorded")
    new_primary = incident.history.new_primary
    rto_ms = incident.outage_ms
    rpo_ms = incident.losses.loss_window_ms
    problems = [
        f"the {name} was {format_duration(measured_ms)}, and the objective is {format_duration(objective_ms)}"
        for name, measured_ms, objective_ms in (
            ("RTO", rto_ms, policy.get(IncidentPolicy).objective_rto_ms),
            ("RPO", rpo_ms, policy.get(IncidentPolicy).objective_rpo_ms or 0),
        )
        if measured_ms is not None and objective_ms is not None and measured_ms > objective_ms
    ]
    if new_primary in (None, day.old_primary):
        problems.append("no standby took over")
    if not has_recovered:
        problems.append(f"the cluster was not healthy again within {GAME_DAY_RECOVERY_TIMEOUT_MS // 60_000} minutes")
    max_rpo_ms = None
    notes = [f"the RPO is unknown: {doubt}" for doubt in incident.losses.doubts[:1] if rpo_ms is None]
    with_commits = [report for report in remove_duplicates(lost_reports) if report.possibly_acknowledged]
    if rpo_ms is None and 0 < len(with_commits) == len(incident.losses.doubts):  # each such report causes one doubt
        committed_at = [t.committed_at for report in with_commits for t in report.possibly_acknowledged]
        max_rpo_ms = compute_loss_window_ms(committed_at, incident.history.began_at_ms)
        commits = pluralize(len(committed_at), "commit")
        notes = [
            f"{commits} had not reached the quorum, for which clients normally wait: see `holdfast incident lost show`"
        ]
    return replace(
        day,
        result=GameDayResult.FAILED if problems else GameDayResult.PASSED,
        reason="; ".join((*problems, *notes)),
        new_primary=new_primary,
        incident=incident.number,
        rto_ms=rto_ms,
        rpo_ms=rpo_ms,
        max_rpo_ms=max_rpo_ms,
    )
