"""Proof, from the event log and the lost transaction reports, that no acknowledged commit was lost.

A *lost transaction report* lists the transactions in the WAL that a node had beyond the divergence point. Start reading
at `assess_losses`. A missing event or report is a doubt, and never proof.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from holdfast.core.model.client_response import ClientResponse, count_responses, describe_responses
from holdfast.core.model.cluster_state import NO_QUORUM, Quorum, Region
from holdfast.core.model.event import Event
from holdfast.core.model.findings import UNLOGGED_TABLES
from holdfast.core.model.formatting import pluralize
from holdfast.core.model.lost_transactions import LostTransactionReport, parse_commit_time_ms
from holdfast.core.model.lsn import Lsn
from holdfast.ha.candidate_selection import ChoiceReason

_QUORUM_CAVEAT = (
    "but only to sessions that did not wait for the quorum (lowered synchronous_commit, or a cancelled wait on a "
    "direct connection), which the WAL does not record"
)
NOT_CHECKED = (
    "changes that never reached the WAL (synchronous_commit = off unseen by the proxy, unlogged tables created in the "
    "last seconds), and sequence values used by transactions that did not commit"
)
"""Losses that WAL analysis cannot detect."""


@dataclass(frozen=True, slots=True)
class LossAssessment:
    """Conclusion on acknowledged commits: ``nothing_lost`` if that is proved, otherwise ``doubts`` say why not.

    Premises include that the WAL of each replaced primary was examined to its end and has no client transaction beyond
    the divergence point, except those recorded as unacknowledged, and that no weakened durability was recorded. A
    required quorum is not sufficient, because the WAL does not record whether a session waited for it.
    """

    nothing_lost: bool
    doubts: tuple[str, ...] = ()
    responses: dict[ClientResponse, int] = field(default_factory=dict)
    """Number of listed client transactions by the response that their clients received."""


def describe_lost_commits(responses: Mapping[ClientResponse, int]) -> str:
    """Return a sentence on the listed commits, of which there must be at least one."""
    commits = pluralize(sum(responses.values()), "commit")
    return f"{commits} did not reach the new primary: {describe_responses(responses)}."


def get_quorums_by_epoch(events: Sequence[Event]) -> dict[int, Quorum | None]:
    """Return the committed quorum at the time each epoch was opened, or None where the event log is ambiguous.

    Every acknowledged commit satisfied that quorum: the cluster state is tightened only after the existing WAL meets
    the new quorum, and is relaxed before PostgreSQL's setting (docs/internals/protocol.md).
    """
    result: dict[int, list[Quorum | None]] = defaultdict(list)
    for event in events:
        if event.kind == "epoch.opened":
            text = str(event.detail.get("quorum", ""))
            result[event.epoch].append(NO_QUORUM if text == str(NO_QUORUM) else Quorum.parse(text))
    return {epoch: quorums[0] if len(quorums) == 1 else None for epoch, quorums in result.items()}


def find_skipped_epochs(events: Sequence[Event]) -> set[int]:
    """Return the numbers that an event shows not to be epochs of this cluster. Missing events show nothing.

    They precede its first epoch, or were left to the other region or to the nodes absent from a forced failover.
    """
    skipping = (e for e in events if e.kind == "epoch.opened" and "skipped_epoch" in e.detail)
    skipped = {number for e in skipping for number in range(int(str(e.detail["skipped_epoch"])), e.epoch)}
    for first in _find_first_epochs(events):
        # A cluster that was released and adopted again can have earlier epochs of its own.
        earlier = (e.epoch for e in events if e.kind in ("epoch.opened", "epoch.serving") and e.epoch < first)
        skipped.update(range(max(earlier, default=0) + 1, first))
    return skipped


def _find_first_epochs(events: Sequence[Event]) -> set[int]:
    """Return the epochs that replaced no primary. After an upgrade, restore or adoption, the first one is not 1."""
    created = {e.epoch for e in events if e.kind in ("cluster.created", "upgrade.committed")}
    adopted = {e.epoch for e in events if e.kind == "epoch.serving" and e.detail.get("is_adopted")}
    return (created | adopted) - get_quorums_by_epoch(events).keys()


def was_quorum_required(events: Sequence[Event], epochs: range) -> bool:
    """Return whether commits required a quorum each time that one of ``epochs`` was opened.

    The last one has replaced the WAL in question, so if this region has skipped it, the other one has opened it.
    """
    quorums = get_quorums_by_epoch(events)
    skipped = find_skipped_epochs(events)
    found = [quorums.get(epoch) for epoch in epochs if epoch not in skipped or epoch == epochs[-1]]
    return bool(found) and all(quorum is not None and quorum.num_sync > 0 for quorum in found)


def was_synchronous(report: LostTransactionReport, events: Sequence[Event]) -> bool:
    """Return whether synchronous replication was in force for the commits in a divergent WAL."""
    return was_quorum_required(events, report.superseding_epochs)


def is_proved_unacknowledged(report: LostTransactionReport) -> bool:
    """Return True if the divergent WAL was read completely and has no commit that may have been acknowledged."""
    return not (report.possibly_acknowledged or report.duplicate_count or report.read_error)


def remove_duplicates(reports: Sequence[LostTransactionReport]) -> list[LostTransactionReport]:
    """Return the reports in the same order, with each client transaction only in the one that has the best rows.

    Several nodes can have the same divergent WAL: a standby that missed the election, or all nodes of a region that
    was replaced. Their transactions must be restored only once.
    """
    committed = {(a.get_timeline(t), t.xid): t.lsn for a in reports for t in a.transactions if t.prepared_gid is None}
    seen: set[tuple[int, Lsn, int]] = set()
    result = list(reports)
    for index, report in sorted(enumerate(reports), key=lambda item: _rank(item[1]), reverse=True):
        kept = []
        for t in report.transactions:
            timeline = report.get_timeline(t)
            # A transaction that is still prepared in the shorter WAL has its COMMIT PREPARED in the longer one.
            was_committed = t.prepared_gid is not None and committed.get((timeline, t.xid), 0) > t.lsn
            if t.is_internal or not (was_committed or (timeline, t.lsn, t.xid) in seen):
                kept.append(t)
        seen.update((report.get_timeline(t), t.lsn, t.xid) for t in report.client_transactions)
        duplicate_count = report.duplicate_count + len(report.transactions) - len(kept)
        result[index] = replace(report, transactions=tuple(kept), duplicate_count=duplicate_count)
    return result


def list_omissions(
    selected: Sequence[LostTransactionReport], reports: Sequence[LostTransactionReport], unreachable: Sequence[str]
) -> list[str]:
    """Describe what the salvaged rows of ``selected`` leave out.

    ``selected`` are reports of one failover, at least one and without duplicates. ``reports`` are all reports.
    """
    related = [a for a in reports if a.divergence_lsn == selected[0].divergence_lsn]
    notes = [note for a in selected if a.salvage for note in a.salvage.notes]
    notes += [f"the WAL of {a.member.node} was not read completely: {a.read_error}" for a in related if a.read_error]
    included = {(a.get_timeline(t), t.lsn) for a in selected for t in a.client_transactions}
    listed = {(a.get_timeline(t), t.lsn) for a in remove_duplicates(related) for t in a.client_transactions}
    if count := len(listed - included):
        notes.append(f"other lists of this failover have {pluralize(count, 'more transaction')}")
    notes += [f"{node} is unreachable, so its reports are missing" for node in unreachable]
    return list(dict.fromkeys(notes))


def _rank(report: LostTransactionReport) -> tuple[bool, int, int, Lsn]:
    # Between equal salvages the longer WAL wins, because it can have the outcome of a prepared transaction.
    salvage = report.salvage
    extent = (len(report.client_transactions), report.end_lsn)
    if salvage is None:
        return False, -1, *extent
    return salvage.is_complete, salvage.rows - salvage.incomplete_rows, *extent


def assess_losses(
    events: Sequence[Event],
    reports: Sequence[LostTransactionReport],
    unreachable: Sequence[str],
    epoch: int | None,
    only_epochs: Collection[int] | None = None,
    region: Region | None = None,
) -> LossAssessment:
    """Assess whether acknowledged commits were lost.

    ``events`` is the entire event log, and ``unreachable`` names the nodes whose reports are missing. ``epoch`` is the
    current epoch, or None if unknown. ``only_epochs`` restricts the assessment to the failovers that opened those
    epochs.
    """
    if epoch is None:
        return LossAssessment(False, ("the event log is unavailable: the DCS is unreachable or has no cluster state",))
    doubts = [f"{node} is unreachable, so its reports are missing" for node in unreachable]
    epochs, region_gaps = _list_epochs(events, reports, epoch, region) if only_epochs is None else (only_epochs, [])
    selected = [a for a in reports if only_epochs is None or not set(a.superseding_epochs).isdisjoint(only_epochs)]
    selected = remove_duplicates(selected)
    for report in selected:
        node = report.member.node
        if report.read_error:
            doubts.append(f"the WAL of {node} was not read to its end: {report.read_error}")
        if count := len(report.possibly_acknowledged):
            missing = "1 transaction that is" if count == 1 else f"{count} transactions that are"
            doubt = f"{node} may have acknowledged {missing} not in epoch {report.epoch}"
            if region_gaps and report.epoch not in epochs:
                doubt += ": the other region continued without them, so assume that their clients saw them succeed"
            doubts.append(f"{doubt}, {_QUORUM_CAVEAT}" if was_synchronous(report, events) else doubt)
    doubts += [*find_unexamined_wal(events, reports, epochs), *region_gaps]
    skipped = find_skipped_epochs(events)
    previous = {n: next(m for m in range(n - 1, -2, -1) if m not in skipped) for n in epochs if n not in skipped}
    planned = {previous.get(number) for number in _find_switchovers(events)}
    exceptions = [e for e in events if e.epoch not in planned or e.detail.get("code") == UNLOGGED_TABLES]
    doubts += find_durability_exceptions(exceptions, previous.values())
    responses = count_responses(t.client_response for a in selected for t in a.client_transactions)
    return LossAssessment(not doubts, tuple(doubts), responses)


def _list_epochs(
    events: Sequence[Event], reports: Sequence[LostTransactionReport], epoch: int, region: Region | None
) -> tuple[Collection[int], list[str]]:
    """Return the epochs up to ``epoch`` that this region accounts for, and what changes of region leave unknown."""
    changes = [(i, e) for i, e in enumerate(events) if e.kind in ("region.promoted", "region.demoted", "region.fenced")]
    if not changes and (region is None or region.is_primary):
        return range(2, epoch + 1), []
    gaps = ["the other region has had the primary: run `holdfast incident lost show` there as well"]
    for index, event in changes:
        if event.detail.get("fencing"):
            gaps.append(
                f"epoch {event.epoch} began without a switchover; region {event.detail.get('peer')} lists the "
                "acknowledged commits that it had not sent, once it has rejoined"
            )
        served = [e for e in events[:index] if e.kind in ("epoch.serving", "region.demoted", "region.fenced")]
        if event.kind == "region.fenced" and served and served[-1].kind == "epoch.serving":
            former = str(served[-1].detail.get("leader"))
            last = served[-1].epoch
            is_listed = any(a.member.node == former and a.timeline == last for a in reports)
            if not is_listed and (reason := _explain_unexamined(events[index:], former, 0)):
                gaps.append(f"this region was fenced in epoch {event.epoch}, and its last primary {former} {reason}")
    if region is not None and region.is_fenced:
        gaps.append("this region is fenced, and lists its transactions only during `holdfast region rejoin`")
    opened = get_quorums_by_epoch(events)
    failed = {e.epoch for e in events if e.kind == "wal.analysis_failed"} - opened.keys()  # during a rejoin
    return sorted(opened), [*gaps, *find_failed_analyses(events, reports, failed)]


def find_failed_analyses(
    events: Sequence[Event], reports: Sequence[LostTransactionReport], epochs: Collection[int]
) -> list[str]:
    """Describe each failure in ``epochs`` to list divergent WAL, unless a later attempt has succeeded."""
    listed = {(report.member.node, n) for report in reports for n in (*report.superseding_epochs, report.epoch)}
    return [
        f"the divergent WAL of {e.source} could not be listed: {e.detail.get('reason')}"
        for e in events
        if e.kind == "wal.analysis_failed" and e.epoch in epochs and (e.source, e.epoch) not in listed
    ]


def find_durability_exceptions(events: Sequence[Event], epochs: Collection[int]) -> list[str]:
    """Describe the weakened durability recorded in ``epochs``; such commits may not even have reached the WAL."""
    result = (e for e in events if e.kind == "durability.weakened" and e.epoch in epochs)
    return list(dict.fromkeys(f"durability was weakened in epoch {e.epoch}: {e.detail.get('reason')}" for e in result))


def find_unexamined_wal(
    events: Sequence[Event], reports: Sequence[LostTransactionReport], epochs: Collection[int]
) -> list[str]:
    """Describe each of ``epochs`` whose former primary may have divergent WAL that has not been examined."""
    quorums_by_epoch = get_quorums_by_epoch(events)
    examined = _find_examined_epochs(events, reports) | _find_switchovers(events) | find_skipped_epochs(events)
    examined |= _find_first_epochs(events)
    leaders = {e.epoch: str(e.detail.get("leader")) for e in events if e.kind == "epoch.serving"}
    result = find_failed_analyses(events, reports, epochs)
    for event in events:
        others = event.detail.get("overruled_nodes")
        if isinstance(others, list) and event.epoch in epochs:
            examined.add(event.epoch)
            result += _explain_forced_failover(events, reports, event.epoch, [str(node) for node in others])
    unrecorded = []
    for number in (n for n in epochs if n not in examined):
        former = leaders.get(max((served for served in leaders if served < number), default=0))
        quorum = quorums_by_epoch.get(number)
        if former is None or quorum is None:
            unrecorded.append(number)
        elif reason := _explain_unexamined(events, former, number):
            mode = "required a quorum" if quorum.num_sync else "were asynchronous"
            result.append(f"commits {mode} before epoch {number}, and the former primary {former} {reason}")
    if unrecorded:
        doubt = f"the event log does not name the primary or its quorum before epoch {min(unrecorded)}"
        if other_count := len(unrecorded) - 1:
            doubt += f", nor for {pluralize(other_count, 'more epoch number')} up to {max(unrecorded)}"
        result.append(doubt)
    return result


def _explain_forced_failover(
    events: Sequence[Event], reports: Sequence[LostTransactionReport], epoch: int, others: Sequence[str]
) -> list[str]:
    """Describe the ``others`` that are not accounted for. Any of them may have been a primary that the log omits."""
    listed = {report.member.node for report in reports if epoch in report.superseding_epochs}
    reasons = {node: _explain_unexamined(events, node, epoch) for node in others if node not in listed}
    return [f"epoch {epoch} was forced, and {node} {reason}" for node, reason in reasons.items() if reason]


def _find_switchovers(events: Sequence[Event]) -> set[int]:
    """Return the epochs served by a successor that the stopped primary named after seeing it flush all of its WAL."""
    reason = ChoiceReason.SWITCHOVER_TARGET.value
    chosen = (e for e in events if e.kind == "candidate.chosen" and e.detail.get("reason") == reason)
    return {e.epoch for e in chosen} & {e.epoch for e in events if e.kind == "epoch.serving"}


def _explain_unexamined(events: Sequence[Event], node: str, epoch: int) -> str | None:
    """Return why the primary that ``epoch`` replaced has no lost transaction report; None if it did not diverge."""
    for event in (e for e in events if e.source == node and e.epoch >= epoch):
        if event.kind in ("node.rejoined", "epoch.serving"):
            return None
        if event.kind in ("rewind.started", "clone.started"):
            return "was rewound or cloned, but no list of its divergent WAL is available"
    return "has not rejoined, so its WAL has not been examined"


def find_salvage_gaps(
    events: Sequence[Event],
    reports: Sequence[LostTransactionReport],
    unreachable: Sequence[str],
    epoch: int,
    region: Region | None = None,
) -> list[str]:
    """Return the reasons why the salvaged rows may not cover everything lost up to ``epoch``."""
    result = [f"{node} is unreachable, so its reports are missing" for node in unreachable]
    for report in remove_duplicates(reports):
        where = f"the WAL of {report.member.node} that epoch {report.epoch} replaced"
        if report.read_error:
            result.append(f"{where} was not read to its end: {report.read_error}")
        if report.salvage is None and report.client_transactions:
            result.append(f"the rows of {where} were not read")
        elif report.salvage is not None and report.client_transactions:
            result += [f"{where}: {note}" for note in report.salvage.notes]
    epochs, region_gaps = _list_epochs(events, reports, epoch, region)
    return [*result, *find_unexamined_wal(events, reports, epochs), *region_gaps]


def _find_examined_epochs(events: Sequence[Event], reports: Sequence[LostTransactionReport]) -> set[int]:
    """Return the epochs for which the former primary has a report. A standby's report does not count."""
    leaders = {e.epoch: str(e.detail.get("leader")) for e in events if e.kind == "epoch.serving"}
    examined: set[int] = set()
    for report in reports:
        replaced_by = report.superseding_epochs
        served_between = leaders.keys() & set(replaced_by[:-1])
        if leaders.get(report.timeline) == report.member.node and not served_between:
            examined.update(replaced_by)
    return examined


def compute_loss_window_ms(committed_at: Sequence[str], onset_ms: float) -> int | None:
    """Return the age of the oldest commit at ``onset_ms`` (Unix time), or None if it cannot be determined.

    ``committed_at`` holds timestamps in PostgreSQL's format. The result is at least 1 ms: a commit after the onset
    (clock skew, or a partitioned primary) is still lost.
    """
    times_ms = [parse_commit_time_ms(text) for text in committed_at]
    known = [ms for ms in times_ms if ms is not None]
    return max(1, round(onset_ms - min(known))) if known and len(known) == len(times_ms) else None
