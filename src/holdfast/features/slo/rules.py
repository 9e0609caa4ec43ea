"""Evaluation of the objectives, and selection and evaluation of game days. Times are Unix milliseconds."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from holdfast.accounting.loss_proof import compute_loss_window_ms, remove_duplicates
from holdfast.api.monitoring.error_budget import (
    AVAILABILITY,
    DAY_MS,
    HOUR_MS,
    LATENCY,
    BudgetRecord,
    RequestCounts,
    get_targets_percent,
    sum_counts,
)
from holdfast.core.config.policy import Policy
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.formatting import format_duration, pluralize
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.features.incident.settings import IncidentPolicy
from holdfast.features.incident.types import Incident
from holdfast.features.slo.settings import GameDayFault, GameDayPolicy, WeeklySchedule
from holdfast.features.slo.timeouts import GAME_DAY_RECOVERY_TIMEOUT_MS
from holdfast.features.slo.types import (
    GameDay,
    GameDayHistory,
    GameDayResult,
    GameDayTrigger,
    ObjectiveStatus,
    SloReport,
)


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


def build_slo_report(records: Collection[BudgetRecord], policy: Policy, now_ms: int) -> SloReport:
    """Evaluate the objectives. A period includes the whole clock hour in which it begins."""

    def sum_last(period_ms: int) -> RequestCounts:
        # A proxy's clock may be slightly ahead. Hours further in the future would distort the burn rates until then.
        hours = range((now_ms - period_ms) // HOUR_MS, now_ms // HOUR_MS + 2)
        return sum_counts(counts for r in records for hour, counts in r.hours.items() if hour in hours)

    window_ms = policy.objective_window_days * DAY_MS
    window = sum_last(window_ms)
    last_hour = sum_last(HOUR_MS)
    last_hours = sum_last(6 * HOUR_MS)
    outcomes = {AVAILABILITY: "succeed", LATENCY: f"take at most {policy.objective_latency_ms} ms"}
    objectives = []
    for name, target in get_targets_percent(policy).items():
        bad = window.count_bad(policy)[name]
        used = _compute_burn_rate(window, name, policy)
        objectives.append(
            ObjectiveStatus(
                name,
                f"{target:g} % of requests {outcomes[name]}",
                target,
                100 - 100 * bad / window.requests if window.requests else None,
                bad,
                None if used is None else round(100 - 100 * used, 4),
                _compute_burn_rate(last_hour, name, policy),
                _compute_burn_rate(last_hours, name, policy),
            )
        )
    start_ms = max(now_ms - window_ms, min((r.from_ms for r in records), default=now_ms))
    covered_ms = _measure_coverage_ms(records, start_ms, now_ms)
    return SloReport(
        policy.objective_window_days,
        round(100 * covered_ms / window_ms, 4),
        covered_ms // 1000,
        max(0, now_ms - start_ms - covered_ms) // 1000,
        window.requests,
        max((r.until_ms for r in records), default=None),
        tuple(objectives),
    )


def _compute_burn_rate(counts: RequestCounts, objective: str, policy: Policy) -> float | None:
    allowed = counts.requests * (100 - get_targets_percent(policy)[objective]) / 100
    return round(counts.count_bad(policy)[objective] / allowed, 6) if allowed else None


def _measure_coverage_ms(records: Iterable[BudgetRecord], start_ms: int, end_ms: int) -> int:
    """Return the length of the union of the records' periods between two times."""
    covered_ms = 0
    for record in sorted(records, key=lambda record: record.from_ms):
        until_ms = min(record.until_ms, end_ms)
        covered_ms += max(0, until_ms - max(record.from_ms, start_ms))
        start_ms = max(start_ms, until_ms)
    return covered_ms
