"""A drill's figures in words: the same sentences on the page and in the terminal."""

from __future__ import annotations

from holdfast.drill.results.result import CriticalClientStats, DrillResult, LostTransactionStats, RampResult
from holdfast.model.formatting import format_count, format_duration, pluralize


def format_headline(result: DrillResult) -> str:
    """The one sentence to read."""
    writes = result.writes
    if result.new_primary is None:
        return "No primary came back. Nobody can write."
    if result.protected is not None and result.unprotected is not None and not (writes.lost or writes.duplicated):
        on, off = result.protected.critical, result.unprotected.critical
        return (
            f"Critical clients kept {on.tps_ratio:.0%} of their throughput with protection on, "
            f"and {off.tps_ratio:.0%} without."
        )
    stall = f"Writes stood still for {format_duration(result.rto_ms)}."
    if writes.lost is None:
        return f"{stall} What was lost is not known."
    if writes.lost:
        verb = "write is" if writes.lost == 1 else "writes are"
        return f"{stall} {format_count(writes.lost)} acknowledged {verb} lost{_format_restored_suffix(result.lost_transactions)}."
    if writes.lost_async:
        return f"{stall} Sessions that lowered synchronous_commit lost {pluralize(writes.lost_async, 'write')}."
    if writes.duplicated:
        return f"{stall} Nothing was lost, but {format_count(writes.duplicated)} rows are there more than once."
    if not result.rejoined:
        return f"{stall} Nothing acknowledged was lost, but the cluster is not whole again."
    if not result.passed:
        return f"{stall} Nothing acknowledged was lost, but not all is well."
    return f"{stall} Nothing acknowledged was lost."


def _format_restored_suffix(lost_stats: LostTransactionStats | None) -> str:
    if (
        lost_stats is None
        or lost_stats.matched < lost_stats.known
        or lost_stats.wrong_rows
        or lost_stats.unrestored_rows
    ):
        return ""
    return ", each of them listed, and brought back by the script"


def format_summary(result: DrillResult) -> list[str]:
    """What happened, a sentence each."""
    writes, connections = result.writes, result.connections
    if result.protected is not None and result.unprotected is not None:
        return _format_comparison_summary(result, result.protected.critical, result.unprotected.critical)
    at = f"at {result.fault_at:%H:%M:%S} UTC, while {connections.clients} clients wrote"
    sentences = [f"The primary {result.old_primary} was killed {at}."]
    if result.fault:
        sentences = [f"The fault came {at}: {result.fault}."]
    if result.fault and result.new_primary == result.old_primary:
        sentences.append(f"{result.old_primary} is the primary as before.")
    elif result.new_primary is None:
        sentences.append("No other node took over while the drill watched.")
    else:
        sentences.append(
            f"{result.new_primary} took over, and clients wrote again {format_duration(result.rto_ms)} later."
        )
    if writes.lost == 0 and not writes.duplicated:
        sentences.append(f"All {format_count(writes.acknowledged)} writes that were acknowledged are there, once each.")
    elif writes.lost:
        sentences.append(
            f"Of {format_count(writes.acknowledged)} acknowledged writes, {format_count(writes.lost)} are missing."
        )
    if failed := writes.unknown + writes.errors:
        sentences.append(
            f"{format_count(failed)} {'write was' if failed == 1 else 'writes were'} not acknowledged "
            f"({format_count(writes.unknown)} cut off, {format_count(writes.errors)} refused)."
        )
    if connections.dropped_idle:
        sentences.append(f"{connections.dropped_idle} of {connections.idle} idle sessions were dropped.")
    elif connections.idle:
        sentences.append(f"All {connections.idle} idle sessions lived through it.")
    if result.rejoin_ms is not None and result.new_primary != result.old_primary:
        sentences.append(
            f"{result.old_primary} came back as a standby by itself after {format_duration(result.rejoin_ms)}."
        )
    return sentences


def _format_comparison_summary(result: DrillResult, on: CriticalClientStats, off: CriticalClientStats) -> list[str]:
    sentences = [
        f"The trouble: {result.fault}.",
        "One cluster had it twice, with the same load: as if there were no protection, and with it.",
        f"Without it one client in a hundred waited for {format_duration(off.p99_ms)} or longer, {off.p99_ratio:.1f} times "
        f"the normal; with it for {format_duration(on.p99_ms)}, {on.p99_ratio:.1f} times the normal.",
    ]
    if off.stale or on.stale:
        stale = f"Without it {format_count(off.stale)} reads showed less than their client had written"
        sentences.append(f"{stale}; with it {format_count(on.stale)}.")
    if off.failovers or on.failovers:
        sentences.append(
            f"The cluster failed over {pluralize(off.failovers, 'time')} without, and {on.failovers} with it."
        )
    if result.writes.lost == 0 and not result.writes.duplicated:
        sentences.append("Nothing that was acknowledged to the witnesses is lost.")
    return sentences


def format_figures(result: DrillResult) -> list[tuple[str, str]]:
    """The figures that matter, name and value, for the end of a run on a terminal."""
    writes, connections = result.writes, result.connections

    def known(value: int | None) -> str:
        return "not known" if value is None else format_count(value)

    phases = ", ".join(f"{name} {format_duration(ms)}" for name, ms in result.phases_ms.in_order())
    resolved = (
        "" if writes.unknown_committed is None else f" ({format_count(writes.unknown_committed)} found committed)"
    )
    recovery = "no" if result.rejoin_ms is None else f"yes, after {format_duration(result.rejoin_ms)}"
    consistent = [node for node, same in result.standbys_consistent.items() if same]
    rows = [
        ("longest stall of writes", format_duration(result.rto_ms)),
        ("its parts", phases),
        ("writes acknowledged", format_count(writes.acknowledged)),
        ("  lost / duplicated", f"{known(writes.lost)} / {known(writes.duplicated)}"),
        ("writes failed / unknown", f"{format_count(writes.errors)} / {format_count(writes.unknown)}{resolved}"),
        ("connections dropped", f"{connections.dropped_idle} of {connections.idle} idle, {connections.dropped} in all"),
        ("primary", _format_primaries(result)),
        ("old primary back as a standby" if result.failovers != 0 else "cluster whole again", recovery),
        ("standbys with the same rows", f"{len(consistent)} of {len(result.standbys_consistent)}"),
        ("cluster", _format_cluster(result)),
        ("settings", result.settings[:23]),
    ]
    if result.protected is not None and result.unprotected is not None:
        rows[:2] = [
            (f"critical clients, protection {mode}", _format_critical_stats(trial.critical))
            for mode, trial in (("off", result.unprotected), ("on", result.protected))
        ]
    if result.primary_reads:
        rows.insert(4, ("  stale reads", f"{known(result.stale_reads)} of {format_count(result.primary_reads)}"))
    if result.writes.lost_async:
        rows.insert(4, ("  lost by their own setting", format_count(result.writes.lost_async)))
    if result.no_loss_proven is not None:
        proved = "proved" if result.no_loss_proven else "not proved"
        rows.insert(4, ("  that nothing is lost", f"{proved} by the cluster itself"))
    if (lost_stats := result.lost_transactions) is not None:
        listed = f"{format_count(lost_stats.known)} / {format_count(lost_stats.matched)}, {format_count(lost_stats.listed)} with those in flight"
        wrong = (
            f"{format_count(lost_stats.wrong_rows)} wrong, {format_count(lost_stats.unrestored_rows)} not brought back"
        )
        rows.insert(4, ("  their transactions / listed", listed))
        rows.insert(5, ("  rows of these", f"{format_count(lost_stats.salvaged_rows)}, {wrong}"))
    if result.ramp is not None:
        rows[2:2] = _format_ramp(result.ramp)
    if result.report is not None:
        rows.append(("report", result.report))
    rows += [("retrospective", path) for path in result.incident_reports]
    return rows


def _format_ramp(ramp: RampResult) -> list[tuple[str, str]]:
    steps = ", ".join(f"{'?' if step.peak_active is None else step.peak_active} of {step.limit}" for step in ramp.steps)
    recovery = "not within a minute" if ramp.recovery_ms is None else f"after {format_duration(ramp.recovery_ms)}"
    return [
        ("ramp: counted by the server", steps or "there was none"),
        ("  90% of the throughput back", f"{recovery}; {ramp.critical_refused} critical ones refused"),
    ]


def _format_critical_stats(critical: CriticalClientStats) -> str:
    return (
        f"{critical.tps_ratio:.0%} of normal throughput, {critical.p99_ratio:.1f} times the normal p99, "
        f"{critical.refused} refused, {pluralize(critical.failovers, 'failover')}"
        + (f", {format_count(critical.stale)} stale reads" if critical.stale else "")
    )


def _format_primaries(result: DrillResult) -> str:
    if result.failovers == 0:
        return f"{result.old_primary}, as before"
    return f"{result.old_primary} → {result.new_primary or 'none'}"


def _format_cluster(result: DrillResult) -> str:
    cluster = result.cluster
    return f"{cluster.nodes} nodes, {cluster.durability}, PostgreSQL {cluster.postgresql}, etcd {cluster.etcd}"
