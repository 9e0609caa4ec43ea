"""Outcome of a transaction identified by XID and epoch.

After a failover, the new primary reuses the XIDs that the old one assigned after the divergence point. For those,
``pg_xact_status`` describes a different transaction (docs/client/outcomes.md). The first XID of each epoch
(`EpochStart`) tells the two cases apart. For an XID that was assigned after the divergence point, the outcome rests on
what is known of the former primary's WAL, usually from its lost transaction report.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.accounting.attribution import attribute_transactions, filter_in_doubt
from holdfast.accounting.loss_proof import find_durability_exceptions, was_quorum_required
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.event import Event
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport
from holdfast.core.model.lsn import Lsn, TimelineHistory
from holdfast.core.model.outcome import (
    FIRST_NORMAL_XID,
    EpochStart,
    OutcomeResult,
    TransactionOutcome,
    XactStatus,
    widen_xid,
)

MAX_CLIENTS_NAMED: Final = 10

RULES: Final[Mapping[str, tuple[TransactionOutcome, str]]] = {
    "committed.confirmed": (TransactionOutcome.COMMITTED, "committed on the current primary and confirmed as durable"),
    "committed.again": (
        TransactionOutcome.COMMITTED,
        "prepared before the divergence point; its first commit was lost, but it has been committed again",
    ),
    "progress.current-epoch": (TransactionOutcome.IN_PROGRESS, "still running on the current primary"),
    "progress.prepared": (
        TransactionOutcome.IN_PROGRESS,
        "prepared before the divergence point and not yet committed or rolled back",
    ),
    "aborted.current-epoch": (TransactionOutcome.ABORTED, "started and aborted in the current epoch"),
    "aborted.before-divergence": (
        TransactionOutcome.ABORTED,
        "aborted on the current primary, and no former primary acknowledged it to a session that waited for its commit",
    ),
    "aborted.not-listed": (
        TransactionOutcome.ABORTED,
        "the XID was assigned after the divergence point, and the former primary's WAL has no commit for it",
    ),
    "lost.listed": (TransactionOutcome.LOST, "committed or prepared in the divergent WAL of a former primary"),
    "unknown.unconfirmed": (TransactionOutcome.UNKNOWN, "committed on the primary, but not confirmed as durable"),
    "unknown.may-be-lost": (
        TransactionOutcome.UNKNOWN,
        "aborted on the current primary, but a former primary may have committed it after the divergence point",
    ),
    "unknown.not-listed": (
        TransactionOutcome.UNKNOWN,
        "the XID was assigned after the divergence point, and the former primary's WAL has not been fully analyzed",
    ),
    "unknown.abandoned-timeline": (
        TransactionOutcome.UNKNOWN,
        "its epoch is not in the current timeline history, and no complete lost transaction report covers it",
    ),
    "unknown.no-record": (TransactionOutcome.UNKNOWN, "the first XID of the following epoch was not recorded"),
    "unknown.too-old": (TransactionOutcome.UNKNOWN, "the server no longer keeps the status of this XID"),
    "unknown.status-unreadable": (TransactionOutcome.UNKNOWN, "the server cannot read the status of this XID"),
    "unknown.not-assigned": (TransactionOutcome.UNKNOWN, "this XID is not known to have been assigned"),
    "unknown.possibly-reused": (
        TransactionOutcome.UNKNOWN,
        "a former primary whose WAL has not been fully analyzed may also have assigned this XID: specify the epoch",
    ),
    "unknown.reused": (TransactionOutcome.UNKNOWN, "this XID was assigned in several epochs: specify the epoch"),
}
"""Outcome and description of each rule."""


@dataclass(frozen=True, slots=True)
class OutcomeEvidence:
    """Evidence about one XID. ``status`` is the reply of the primary of ``current_epoch``.

    ``is_confirmed`` means that after replying it was still the primary, and its WAL up to then met the commit quorum.
    ``unreachable`` names the nodes whose lost transaction reports are missing.
    """

    current_epoch: int
    status: XactStatus
    is_confirmed: bool
    epoch_starts: tuple[EpochStart, ...]
    """The first XID of each epoch, as far as the primary has a record of it."""
    history: TimelineHistory
    """The timeline history of ``current_epoch``."""
    lost_reports: tuple[LostTransactionReport, ...] = ()
    unreachable: tuple[str, ...] = ()
    events: tuple[Event, ...] = ()


def decide_outcome(xid: int, epoch: int | None, evidence: OutcomeEvidence) -> OutcomeResult:
    """Return the outcome of the 64-bit ``xid`` written in ``epoch``. Raises `ConfigurationError` for a future epoch.

    Without ``epoch``, the outcome is unknown unless only one epoch in the event log can have assigned the XID.
    """
    resolver = _OutcomeResolver(xid, evidence)
    if epoch is None:
        assigned_in = resolver.find_assigning_epochs()
        possible = resolver.find_possible_epochs()
        epochs = tuple(sorted({*assigned_in, *possible}))
        if len(epochs) == 1:
            return resolver.resolve_in_epoch(epochs[0])
        if not epochs:
            return resolver.build_answer("unknown.not-assigned", None)
        rule = "unknown.reused" if len(assigned_in) > 1 else "unknown.possibly-reused"
        return resolver.build_answer(rule, None, epochs=epochs)
    check_epoch(epoch, evidence.current_epoch)
    return resolver.resolve_in_epoch(epoch)


def check_epoch(epoch: int, current_epoch: int) -> None:
    """Raise `ConfigurationError` for a future epoch, which cannot be told from a higher one of a deposed region."""
    if epoch > current_epoch:
        raise ConfigurationError(
            f"epoch {epoch} has not begun: the current epoch is {current_epoch}. See `holdfast incident list`, or, if "
            "the epoch belongs to a deposed region, `holdfast incident lost show` in that region"
        )


def prove_no_unlisted_commits(epoch: int, evidence: OutcomeEvidence) -> tuple[str | None, tuple[str, ...]]:
    """Look for proof that the ended ``epoch`` acknowledged no commit that both the primary and the reports lack.

    Return the proof as a sentence and an empty tuple, or else None and descriptions of the missing evidence.
    """
    resolver = _OutcomeResolver(FIRST_NORMAL_XID, evidence)
    proof = resolver._prove_wal_examined(epoch) or (
        resolver._prove_quorum_required(epoch) if epoch in resolver._lineage else None
    )
    return (
        (proof, ())
        if proof is not None
        else (None, (*resolver._describe_missing_evidence(epoch), *resolver._describe_in_doubt_clients(epoch)))
    )


class _OutcomeResolver:
    def __init__(self, xid: int, evidence: OutcomeEvidence) -> None:
        self._xid = xid
        self._evidence = evidence
        self._epoch_starts = {start.epoch: start for start in evidence.epoch_starts}
        self._switch_lsns = {s.timeline: s.switch_lsn for s in evidence.history}
        self._lineage = (*sorted(self._switch_lsns), evidence.current_epoch)
        """Epochs in the current timeline history, oldest first."""

    def find_assigning_epochs(self) -> tuple[int, ...]:
        """Return the epochs that are known to have assigned this XID."""
        evidence = self._evidence
        epochs = set() if evidence.status is XactStatus.FUTURE else {self._find_origin_epoch(evidence.current_epoch)}
        for report in self._evidence.lost_reports:
            if self._is_before_divergence(report.timeline):
                continue  # the same transaction exists in the current history
            ids = [x for t in report.transactions for x in self._get_full_xids(report, t)]
            is_reached = any(self._xid <= other for other in (*ids, *self._get_newest_xid(report)))
            if self._xid in ids or (self._may_have_assigned(report.timeline) and is_reached):
                epochs.add(report.timeline)
        return tuple(sorted(epochs))

    def find_possible_epochs(self) -> tuple[int, ...]:
        """Return the epochs whose primary may have assigned this XID in divergent WAL that was not analyzed."""
        evidence = self._evidence
        served = {e.epoch for e in evidence.events if e.kind == "epoch.serving" and e.epoch < evidence.current_epoch}
        # The primary that an unplanned promotion has replaced is only in the other region's event log.
        for promoted in (e.epoch for e in evidence.events if e.kind == "region.promoted" and e.detail.get("fencing")):
            served.update([e for e in self._lineage if e < promoted][-1:])
        return tuple(sorted(e for e in served if self._may_have_assigned(e) and self._prove_wal_examined(e) is None))

    def _may_have_assigned(self, epoch: int) -> bool:
        if epoch in self._lineage:
            return not self._is_before_divergence(epoch)
        left = max((e for e in self._lineage if e < epoch), default=None)  # the epoch it branched from
        return left not in self._epoch_starts or self._epoch_starts[left].next_xid <= self._xid

    def _find_origin_epoch(self, epoch: int) -> int:
        """Return the epoch of the current history, up to ``epoch``, that assigned this XID."""
        lineage = [e for e in self._lineage if e <= epoch]
        began = [e for e in lineage if e in self._epoch_starts and self._epoch_starts[e].next_xid <= self._xid]
        return began[-1] if began else lineage[0]

    def _get_xid_boundary(self, epoch: int) -> int | None:
        """Return the first XID of the epoch that follows ``epoch`` in the current history, if recorded."""
        if epoch in self._lineage:
            after = next((e for e in self._lineage if e > epoch), None)
            return self._epoch_starts[after].next_xid if after in self._epoch_starts else None
        return next((s.next_xid for e, s in sorted(self._epoch_starts.items()) if e > epoch), None)

    def _is_before_divergence(self, epoch: int) -> bool:
        boundary = self._get_xid_boundary(epoch)
        return epoch in self._lineage and boundary is not None and self._xid < boundary

    def resolve_in_epoch(self, epoch: int) -> OutcomeResult:
        if epoch in self._lineage[1:] and epoch not in self._epoch_starts:
            return self.build_answer("unknown.no-record", epoch)  # the ID may be this epoch's or an earlier one's
        if epoch in self._lineage:
            epoch = self._find_origin_epoch(epoch)
        if (listed := self._find_lost_transaction(epoch)) is not None:
            return self._resolve_lost(epoch, *listed)
        if epoch == self._evidence.current_epoch:
            return self._resolve_from_status(epoch)
        boundary = self._get_xid_boundary(epoch)
        if boundary is None:
            return self.build_answer("unknown.no-record", epoch)
        wal_proof = self._prove_wal_examined(epoch)
        if epoch not in self._lineage:
            if wal_proof is not None and self._xid >= boundary:
                return self.build_answer("aborted.not-listed", epoch, wal_proof)
            return self.build_answer("unknown.abandoned-timeline", epoch, *self._describe_missing_evidence(epoch))
        if self._xid >= boundary:
            divergence_text = self._describe_divergence(epoch)
            if wal_proof is not None:
                return self.build_answer("aborted.not-listed", epoch, divergence_text, wal_proof)
            return self.build_answer(
                "unknown.not-listed", epoch, divergence_text, *self._describe_missing_evidence(epoch), is_present=False
            )
        return self._resolve_before_divergence(epoch)

    def _resolve_from_status(self, epoch: int) -> OutcomeResult:
        match self._evidence.status:
            case XactStatus.COMMITTED:
                return self._resolve_committed("committed.confirmed", epoch)
            case XactStatus.ABORTED:
                return self.build_answer("aborted.current-epoch", epoch, self._describe_xact_status())
            case XactStatus.IN_PROGRESS:
                return self.build_answer("progress.current-epoch", epoch, self._describe_xact_status())
            case XactStatus.TOO_OLD:
                return self.build_answer("unknown.too-old", epoch, self._describe_xact_status())
            case XactStatus.UNREADABLE:
                return self.build_answer("unknown.status-unreadable", epoch, self._describe_xact_status())
            case XactStatus.FUTURE:
                return self.build_answer("unknown.not-assigned", epoch, self._describe_xact_status())

    def _resolve_before_divergence(self, epoch: int) -> OutcomeResult:
        """Resolve an XID assigned before the divergence point.

        If it was still running there, the former primary may have committed it afterwards. If it was prepared, any
        later primary may have.
        """
        status = self._evidence.status
        divergence_text = self._describe_divergence(epoch)
        if status is XactStatus.COMMITTED:
            return self._resolve_committed("committed.confirmed", epoch, divergence_text)
        if status is XactStatus.IN_PROGRESS:
            return self.build_answer("progress.prepared", epoch, divergence_text, self._describe_xact_status())
        if status is not XactStatus.ABORTED:
            return self._resolve_from_status(epoch)
        left = [e for e in self._lineage if epoch <= e < self._evidence.current_epoch]
        proofs = [self._prove_wal_examined(e) or self._prove_quorum_required(e) for e in left]
        if None in proofs:
            missing = self._describe_missing_evidence(left[proofs.index(None)])
            return self.build_answer(
                "unknown.may-be-lost", epoch, divergence_text, self._describe_xact_status(), *missing, is_present=False
            )
        return self.build_answer(
            "aborted.before-divergence", epoch, divergence_text, self._describe_xact_status(), *filter(None, proofs)
        )

    def _resolve_lost(self, epoch: int, report: LostTransactionReport, lost: LostTransaction) -> OutcomeResult:
        state = "committed" if lost.prepared_gid is None else f"prepared as {lost.prepared_gid!r}"
        client = f", by {lost.client.description}" if lost.client is not None else ""
        text = f"{state} {lost.committed_at} in the WAL of {report.member.node} after {report.divergence_lsn}{client}"
        # For a partial transaction, the PREPARE may precede the WAL that was read.
        was_prepared = lost.in_doubt_gid is not None or lost.is_partial
        if was_prepared and self._is_before_divergence(report.timeline):
            match self._evidence.status:
                case XactStatus.COMMITTED:
                    return self._resolve_committed("committed.again", epoch, text)
                case XactStatus.IN_PROGRESS:
                    undecided = "find it in pg_prepared_xacts and run COMMIT PREPARED or ROLLBACK PREPARED"
                    return self.build_answer("progress.prepared", epoch, text, undecided)
                case XactStatus.TOO_OLD | XactStatus.UNREADABLE:
                    return self._resolve_from_status(epoch)
        return self.build_answer("lost.listed", epoch, text)

    def _resolve_committed(self, rule: str, epoch: int, *evidence: str) -> OutcomeResult:
        if self._evidence.is_confirmed:
            return self.build_answer(
                rule, epoch, *evidence, self._describe_xact_status(), "the commit quorum then confirmed the WAL"
            )
        reason = "the commit quorum did not confirm in time"
        return self.build_answer("unknown.unconfirmed", epoch, *evidence, self._describe_xact_status(), reason)

    def _get_full_xids(self, report: LostTransactionReport, lost: LostTransaction) -> list[int]:
        boundary = self._get_xid_boundary(report.timeline)
        near = boundary if boundary is not None else self._xid
        return [widen_xid(x, near) for x in (lost.xid, *lost.subxids)]

    def _get_newest_xid(self, report: LostTransactionReport) -> list[int]:
        """Return the newest XID in the report's WAL as a one-element list, or an empty list if unknown."""
        if report.next_xid is None:
            return []
        boundary = self._get_xid_boundary(report.timeline)
        return [widen_xid(report.next_xid, boundary if boundary is not None else self._xid) - 1]

    def _find_lost_transaction(self, epoch: int) -> tuple[LostTransactionReport, LostTransaction] | None:
        """Find the XID in a report of this epoch, or of a later epoch that inherited and committed the transaction."""
        for report in sorted(self._evidence.lost_reports, key=lambda a: a.timeline != epoch):
            later = report.timeline > epoch and report.timeline in self._lineage
            if report.timeline == epoch or (later and self._is_before_divergence(epoch)):
                # may be later than the report's divergence point
                switch_lsn = self._switch_lsns.get(report.timeline, Lsn(0))
                for lost in report.transactions:
                    if lost.lsn >= switch_lsn and self._xid in self._get_full_xids(report, lost):
                        return report, lost
        return None

    def _prove_wal_examined(self, epoch: int) -> str | None:
        """Return the proof that all divergent WAL of the epoch's primary is accounted for, or None."""
        leader = self._find_leader(epoch)
        switch = self._switch_lsns.get(epoch)
        for report in self._evidence.lost_reports:
            is_from_leader = report.timeline == epoch and report.member.node == leader
            begins = report.epoch in self._lineage if switch is None else report.divergence_lsn <= switch
            if is_from_leader and begins and not report.read_error:
                return f"not found in the WAL of {leader}, analyzed from {report.divergence_lsn} to its end"
        for event in self._evidence.events:
            if event.kind == "upgrade.committed" and event.epoch == epoch + 1 and event.epoch in self._lineage:
                return f"epoch {epoch} ended with a clean shutdown for a major upgrade"
            end = _parse_end_of_wal(event, leader, epoch)
            if end is not None and switch is not None and end <= switch:
                return f"the WAL of {leader} ended at {end}, and the current primary has all of it"
        return None

    def _describe_missing_evidence(self, epoch: int) -> list[str]:
        leader = self._find_leader(epoch)
        if leader is None:
            return [f"the event log does not name the primary of epoch {epoch}"]
        if leader in self._evidence.unreachable:
            return [f"the agent of {leader}, the primary of epoch {epoch}, is unreachable"]
        unread = [a.read_error for a in self._evidence.lost_reports if a.timeline == epoch and a.member.node == leader]
        reason = f"is incomplete: {unread[0]}" if unread and unread[0] else "is missing"
        return [
            f"the lost transaction report of {leader}, the primary of epoch {epoch}, {reason}",
            *find_durability_exceptions(self._evidence.events, {epoch}),
        ]

    def _find_leader(self, epoch: int) -> str | None:
        served = (
            e.detail.get("leader") for e in self._evidence.events if e.kind == "epoch.serving" and e.epoch == epoch
        )
        return next((str(leader) for leader in served if leader is not None), None)

    def _prove_quorum_required(self, epoch: int) -> str | None:
        after = next(e for e in self._lineage if e > epoch)
        events = self._evidence.events
        if was_quorum_required(events, range(epoch + 1, after + 1)) and not find_durability_exceptions(events, {epoch}):
            return (
                f"commits needed a quorum, which confirmed nothing after the divergence of epoch {after} from {epoch}; "
                "not checked: whether the session waited for it"
            )
        return None

    def _describe_xact_status(self) -> str:
        return f"pg_xact_status on the primary of epoch {self._evidence.current_epoch}: {self._evidence.status.value}"

    def _describe_in_doubt_clients(self, epoch: int) -> tuple[str, ...]:
        """Describe the epoch's in-doubt clients. The proxies do not know their XIDs, so any of them may match."""
        clients = filter_in_doubt(attribute_transactions(self._evidence.events).filter_by_epoch(epoch))
        named = [f"in-doubt client in epoch {epoch}: {c.client.description}" for c in clients[:MAX_CLIENTS_NAMED]]
        more = len(clients) - MAX_CLIENTS_NAMED
        return (*named, f"and {more} more: see `holdfast incident lost show`") if more > 0 else tuple(named)

    def _describe_divergence(self, epoch: int) -> str:
        start = self._epoch_starts[next(e for e in self._lineage if e > epoch)]
        return (
            f"epoch {start.epoch} diverged from epoch {epoch} at {self._switch_lsns[epoch]}, next XID {start.next_xid}"
        )

    def build_answer(
        self,
        rule: str,
        epoch: int | None,
        *evidence: str,
        epochs: Sequence[int] = (),
        is_present: bool | None = None,
    ) -> OutcomeResult:
        outcome, reason = RULES[rule]
        if outcome is not TransactionOutcome.UNKNOWN:
            is_present = outcome is TransactionOutcome.COMMITTED
        elif epoch is not None:
            evidence += self._describe_in_doubt_clients(epoch)
        return OutcomeResult(self._xid, epoch, outcome, rule, reason, is_present, tuple(evidence), tuple(epochs))


def _parse_end_of_wal(event: Event, leader: str | None, epoch: int) -> Lsn | None:
    """Return the end of WAL that the primary of ``epoch`` reported in a later election, if ``event`` records it."""
    if event.kind != "election.joined" or event.source != leader or event.epoch <= epoch:
        return None
    if event.detail.get("timeline") != epoch:
        return None
    try:
        return Lsn.parse(str(event.detail.get("position")))
    except ValueError:
        return None
