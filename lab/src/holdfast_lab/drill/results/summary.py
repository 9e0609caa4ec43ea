"""Text summaries of a drill result, shared by the HTML report and the terminal output."""

from holdfast.core.model.client_response import describe_responses
from holdfast.core.model.formatting import format_count, format_duration, pluralize
from holdfast_lab.drill.results.measurement import RECOVERY, STALL
from holdfast_lab.drill.results.result import (
    CriticalClientStats,
    DrillResult,
    LostTransactionStats,
    OutcomeCounts,
    RampResult,
)


def format_headline(result: DrillResult) -> str:
    writes = result.writes
    if result.new_primary is None:
        return "No primary is available. The cluster accepts no writes."
    if result.protected is not None and result.unprotected is not None and not (writes.lost or writes.duplicated):
        on = result.protected.critical
        off = result.unprotected.critical
        return (
            f"Critical clients kept {on.tps_ratio:.0%} of their throughput with protection on, "
            f"and {off.tps_ratio:.0%} without."
        )
    stall = f"Writes stalled for {format_duration(result.rto_ms)}."
    if writes.lost is None:
        return f"{stall} Data loss could not be determined."
    if writes.lost:
        verb = "write is" if writes.lost == 1 else "writes are"
        suffix = _format_restored_suffix(result.lost_transactions)
        return f"{stall} {format_count(writes.lost)} acknowledged {verb} lost{suffix}."
    if writes.lost_async:
        return f"{stall} Sessions that lowered synchronous_commit lost {pluralize(writes.lost_async, 'write')}."
    if writes.duplicated:
        return f"{stall} No writes were lost, but {format_count(writes.duplicated)} rows are duplicated."
    if not result.rejoined:
        return f"{stall} No acknowledged writes were lost, but the cluster did not become healthy again."
    if not result.passed:
        return f"{stall} No acknowledged writes were lost, but other checks failed."
    return f"{stall} No acknowledged writes were lost."


def _format_restored_suffix(lost: LostTransactionStats | None) -> str:
    if lost is None or lost.matched < lost.known or lost.wrong_rows or lost.unrestored_rows:
        return ""
    return ", all of them reported and restored by the salvage script"


def _list_forms(result: DrillResult) -> list[tuple[str, OutcomeCounts]]:
    writes = result.writes
    forms = {"transaction blocks": writes.transaction_blocks, "single statements": writes.single_statements}
    return [(form, counts) for form, counts in forms.items() if counts is not None]


def format_summary(result: DrillResult, *, by_form: bool = True) -> list[str]:
    """Return sentences about a run. With ``by_form``, errors are also counted for each form of write."""
    writes = result.writes
    connections = result.connections
    if result.protected is not None and result.unprotected is not None:
        return _format_comparison_summary(result, result.protected.critical, result.unprotected.critical)
    at = f"at {result.fault_at:%H:%M:%S} UTC, while {connections.clients} clients were writing"
    parts = [f"The primary {result.old_primary} was killed {at}."]
    if result.fault:
        parts = [f"The fault was injected {at}: {result.fault}."]
    if result.fault and result.new_primary == result.old_primary:
        parts.append(f"{result.old_primary} remained the primary.")
    elif result.new_primary is None:
        parts.append("No other node was promoted during the drill.")
    else:
        parts.append(f"{result.new_primary} was promoted, and writes resumed after {format_duration(result.rto_ms)}.")
    if result.new_primary is not None and result.slowest_client_ms is not None:
        parts.append(f"The slowest client waited {format_duration(result.slowest_client_ms)}.")
    if writes.lost == 0 and not writes.duplicated:
        parts.append(f"All {format_count(writes.acknowledged)} acknowledged writes are present exactly once.")
    elif writes.lost:
        parts.append(
            f"Of {format_count(writes.acknowledged)} acknowledged writes, {format_count(writes.lost)} are missing."
        )
    if failed := writes.unknown + writes.errors:
        parts.append(
            f"{format_count(failed)} {'write was' if failed == 1 else 'writes were'} not acknowledged "
            f"({format_count(writes.unknown)} in doubt, {format_count(writes.errors)} failed)."
        )
    if failed and by_form:
        parts += [
            f"Of the {form}, {counts.errors + counts.unknown:,} had an error." for form, counts in _list_forms(result)
        ]
    if connections.dropped_idle:
        parts.append(f"{connections.dropped_idle} of {connections.idle} idle sessions were dropped.")
    elif connections.idle:
        parts.append(f"All {connections.idle} idle sessions stayed connected.")
    if result.rejoin_ms is not None and result.new_primary != result.old_primary:
        parts.append(f"{result.old_primary} rejoined as a standby after {format_duration(result.rejoin_ms)}.")
    return parts


def format_brief_summary(result: DrillResult) -> list[str]:
    """Return the lines with which the demo ends. The phases and the targets are left to the report."""
    lines = format_summary(result, by_form=False)
    if result.report is not None:
        lines.append(f"Charts and details: {result.report}")
    lines += [f"The cluster's own incident report: {path}" for path in result.incident_reports]
    return lines


def _format_comparison_summary(result: DrillResult, on: CriticalClientStats, off: CriticalClientStats) -> list[str]:
    sentences = [
        f"Overload scenario: {result.fault}.",
        "It ran twice on one cluster with the same load, with protection off and on.",
        f"The p99 latency was {format_duration(off.p99_ms)} ({off.p99_ratio:.1f} times normal) with protection off "
        f"and {format_duration(on.p99_ms)} ({on.p99_ratio:.1f} times normal) with it on.",
    ]
    if result.protected is not None and result.protected.scenario:
        sentences.insert(
            2, f"The figures are those of the offender with the worst result, {result.protected.scenario}."
        )
    if off.stale or on.stale:
        stale = f"There were {format_count(off.stale)} stale reads with protection off"
        sentences.append(f"{stale} and {format_count(on.stale)} with it on.")
    if off.failovers or on.failovers:
        sentences.append(
            f"There were {pluralize(off.failovers, 'failover')} with protection off and {on.failovers} with it on."
        )
    if result.writes.lost == 0 and not result.writes.duplicated:
        sentences.append("No acknowledged writes were lost.")
    return sentences


def format_figures(result: DrillResult) -> list[tuple[str, str]]:
    """Return (label, value) rows for the terminal summary of a run."""
    writes = result.writes
    connections = result.connections

    def known(value: int | None) -> str:
        return "unknown" if value is None else format_count(value)

    phases = ", ".join(f"{name} {format_duration(ms)}" for name, ms in result.phases_ms.in_order())
    resolved = (
        "" if writes.unknown_committed is None else f" ({format_count(writes.unknown_committed)} found committed)"
    )
    recovery = "no" if result.rejoin_ms is None else f"yes, after {format_duration(result.rejoin_ms)}"
    consistent = [node for node, same in result.standbys_consistent.items() if same]
    # The recovery has a row of its own, so its target is shown only if it was missed.
    targets = {target.name: target.summary for target in result.targets if target.name != RECOVERY or not target.met}
    stall = targets.pop(STALL, format_duration(result.rto_ms))
    rows = [
        (STALL, stall),
        ("  slowest client", format_duration(result.slowest_client_ms or result.rto_ms)),
        ("failover phases", phases if any(ms for _, ms in result.phases_ms.in_order()) else "none"),
        ("writes acknowledged", format_count(writes.acknowledged)),
        ("  lost / duplicated", f"{known(writes.lost)} / {known(writes.duplicated)}"),
        ("writes failed / unknown", f"{format_count(writes.errors)} / {format_count(writes.unknown)}{resolved}"),
        *(
            (f"  {form}", f"{counts.errors:,} / {counts.unknown:,} ({counts.acknowledged:,} acknowledged)")
            for form, counts in _list_forms(result)
        ),
        ("connections dropped", f"{connections.dropped_idle} of {connections.idle} idle, {connections.dropped} in all"),
        ("primary", _format_primaries(result)),
        ("old primary back as a standby" if result.failovers != 0 else "cluster healthy again", recovery),
        ("standbys matching the primary", f"{len(consistent)} of {len(result.standbys_consistent)}"),
        ("cluster", _format_cluster(result)),
        ("settings", result.settings[:23]),
    ]
    if result.protected is not None and result.unprotected is not None:
        targets[STALL] = stall
        rows[:2] = [
            (f"critical clients, protection {mode}", _format_critical_stats(trial.critical))
            for mode, trial in (("off", result.unprotected), ("on", result.protected))
        ]
    if result.primary_reads:
        rows.insert(4, ("  stale reads", f"{known(result.stale_reads)} of {format_count(result.primary_reads)}"))
    if result.writes.lost_async:
        rows.insert(4, ("  lost (asynchronous commit)", format_count(result.writes.lost_async)))
    if result.no_loss_proven is not None:
        rows[4:4] = _format_loss_assessment(result)
    if (lost_stats := result.lost_transactions) is not None:
        listed = (
            f"{format_count(lost_stats.known)} / {format_count(lost_stats.matched)}, "
            f"{format_count(lost_stats.listed)} including in-flight"
        )
        wrong = f"{format_count(lost_stats.wrong_rows)} wrong, {format_count(lost_stats.unrestored_rows)} not restored"
        rows.insert(4, ("  lost transactions / reported", listed))
        rows.insert(5, ("  salvaged rows", f"{format_count(lost_stats.salvaged_rows)}, {wrong}"))
    if result.ramp is not None:
        rows[2:2] = _format_ramp(result.ramp)
    rows += targets.items()
    if result.report is not None:
        rows.append(("report", result.report))
    if result.reported_outage_ms is not None:
        rows.insert(1, ("  outage in the incident report", format_duration(result.reported_outage_ms)))
    rows += [("incident report", path) for path in result.incident_reports]
    return rows


def _format_loss_assessment(result: DrillResult) -> list[tuple[str, str]]:
    """Return the cluster's own findings, which do not use the clients' history."""
    rows = [("  zero data loss", "proven by the cluster")] if result.no_loss_proven else []
    if responses := result.client_responses:
        rows.append(
            ("  commits only on a failed node", f"{sum(responses.values()):,} ({describe_responses(responses)})")
        )
    return rows or [("  commits only on a failed node", "none listed, but the cluster's evidence is incomplete")]


def _format_ramp(ramp: RampResult) -> list[tuple[str, str]]:
    steps = ", ".join(f"{'?' if step.peak_active is None else step.peak_active} of {step.limit}" for step in ramp.steps)
    recovery = "none" if ramp.recovery_ms is None else f"after {format_duration(ramp.recovery_ms)}"
    return [
        ("ramp: peak concurrency of limit", steps or "no ramp"),
        ("  recovery to 90% throughput", f"{recovery}; {ramp.critical_refused} critical statements rejected"),
    ]


def _format_critical_stats(critical: CriticalClientStats) -> str:
    return (
        f"{critical.tps_ratio:.0%} of normal throughput, {critical.p99_ratio:.1f} times the normal p99, "
        f"{critical.refused} rejected, {pluralize(critical.failovers, 'failover')}"
        + (f", {format_count(critical.stale)} stale reads" if critical.stale else "")
    )


def _format_primaries(result: DrillResult) -> str:
    if result.failovers == 0:
        return f"{result.old_primary} (unchanged)"
    return f"{result.old_primary} → {result.new_primary or 'none'}"


def _format_cluster(result: DrillResult) -> str:
    cluster = result.cluster
    return f"{cluster.nodes} nodes, {cluster.durability}, PostgreSQL {cluster.postgresql}, etcd {cluster.etcd}"
