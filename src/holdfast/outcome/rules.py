"""What became of a transaction, by its id and the epoch in which a client wrote it. Pure.

After a failover the new primary gives the ids away again that the old one had used beyond the fork: what
``pg_xact_status`` says there of such an id is about another transaction (docs/outcomes.md).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.forensics.lost.attribution import attribute_transactions, filter_in_doubt
from holdfast.forensics.lost.loss_proof import find_durability_exceptions, get_quorums_by_epoch
from holdfast.model.errors import ConfigurationError
from holdfast.model.event import Event
from holdfast.model.lost_transactions import LostTransaction, LostTransactionReport
from holdfast.model.lsn import Lsn, TimelineHistory
from holdfast.model.outcome import (
    FIRST_NORMAL_XID,
    EpochStart,
    OutcomeResult,
    TransactionOutcome,
    XactStatus,
    widen_xid,
)

MAX_CLIENTS_NAMED: Final = 10
"""Clients that an answer names."""

RULES: Final[Mapping[str, tuple[TransactionOutcome, str]]] = {
    "committed.confirmed": (
        TransactionOutcome.COMMITTED,
        "the present primary has it, and what it had then is confirmed like any commit",
    ),
    "committed.again": (
        TransactionOutcome.COMMITTED,
        "it was prepared before the fork; that commit is lost, and it was committed again since",
    ),
    "progress.current-epoch": (TransactionOutcome.IN_PROGRESS, "the present primary has not decided it"),
    "progress.prepared": (
        TransactionOutcome.IN_PROGRESS,
        "it was prepared before the fork and waits for somebody to decide it",
    ),
    "aborted.current-epoch": (
        TransactionOutcome.ABORTED,
        "it was given away in the present epoch, whose primary says so",
    ),
    "aborted.before-divergence": (
        TransactionOutcome.ABORTED,
        "the present primary says so, and no old one acknowledged it to a session that waited for its commit",
    ),
    "aborted.not-listed": (
        TransactionOutcome.ABORTED,
        "its id belongs to the old primary beyond the fork, whose log holds no commit of it up to its end",
    ),
    "lost.listed": (
        TransactionOutcome.LOST,
        "the log of an old primary beyond the fork has it as committed or prepared",
    ),
    "unknown.unconfirmed": (
        TransactionOutcome.UNKNOWN,
        "committed on the primary, and not confirmed as commits have to be",
    ),
    "unknown.may-be-lost": (
        TransactionOutcome.UNKNOWN,
        "it is not there; whether the old primary had committed it beyond the fork is not known",
    ),
    "unknown.not-listed": (
        TransactionOutcome.UNKNOWN,
        "its id belongs to the old primary beyond the fork, and there is no whole list of that log",
    ),
    "unknown.abandoned-timeline": (
        TransactionOutcome.UNKNOWN,
        "nothing of its epoch is in the present one, and no whole list tells of it",
    ),
    "unknown.no-record": (TransactionOutcome.UNKNOWN, "which ids the next epoch began with is not known"),
    "unknown.too-old": (TransactionOutcome.UNKNOWN, "it is so old that the server does not keep its outcome any more"),
    "unknown.status-unreadable": (TransactionOutcome.UNKNOWN, "the server cannot read what became of it"),
    "unknown.not-assigned": (TransactionOutcome.UNKNOWN, "no transaction is known to have been given this id"),
    "unknown.possibly-reused": (
        TransactionOutcome.UNKNOWN,
        "an old primary whose log is not wholly known may have given the id away, too: say in which epoch",
    ),
    "unknown.reused": (TransactionOutcome.UNKNOWN, "the id was given away more than once: say in which epoch"),
}
"""Every answer has one of these: what it is, and what the rule is for."""


@dataclass(frozen=True, slots=True)
class OutcomeEvidence:
    """What is known. ``present`` is the epoch of the primary that was asked, and ``status`` what it said of the id.

    ``is_confirmed``: after it had said so it still led, and what it had then is as safe as a commit has to be.
    ``starts`` are the records that it has of epochs, ``history`` that of its timeline; ``accounts`` are the lists of
    lost transactions, ``silent`` the nodes that gave none, ``events`` the journal.
    """

    current_epoch: int
    status: XactStatus
    is_confirmed: bool
    epoch_starts: tuple[EpochStart, ...]
    history: TimelineHistory
    lost_reports: tuple[LostTransactionReport, ...] = ()
    unreachable: tuple[str, ...] = ()
    events: tuple[Event, ...] = ()


def decide_outcome(xid: int, epoch: int | None, evidence: OutcomeEvidence) -> OutcomeResult:
    """What became of transaction ``xid`` (64 bits), which a client wrote in ``epoch``.

    Without an epoch it is the only one that can have given this id away, as far as the journal reaches back. Raises
    ConfigurationError for an epoch to come.
    """
    resolver = _OutcomeResolver(xid, evidence)
    if epoch is None:
        assigned_in, possible = resolver.find_assigning_epochs(), resolver.find_possible_epochs()
        epochs = tuple(sorted({*assigned_in, *possible}))
        if len(epochs) == 1:
            return resolver.resolve_in_epoch(epochs[0])
        if not epochs:
            return resolver.build_answer("unknown.not-assigned", None)
        rule = "unknown.reused" if len(assigned_in) > 1 else "unknown.possibly-reused"
        return resolver.build_answer(rule, None, epochs=epochs)
    if epoch > evidence.current_epoch:
        raise ConfigurationError(
            f"epoch {epoch} has not begun: the present one is {evidence.current_epoch} (`holdfast incident list` shows all)"
        )
    return resolver.resolve_in_epoch(epoch)


def prove_no_unlisted_commits(epoch: int, evidence: OutcomeEvidence) -> tuple[str | None, tuple[str, ...]]:
    """Why the primary of an earlier epoch committed nothing beyond the fork but what the lists have, for any client.

    None where that is not known, and what is missing then.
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
    """One question, and what was collected for it."""

    def __init__(self, xid: int, evidence: OutcomeEvidence) -> None:
        self._xid = xid
        self._evidence = evidence
        self._epoch_starts = {start.epoch: start for start in evidence.epoch_starts}
        self._switch_lsns = {s.timeline: s.switch_lsn for s in evidence.history if s.timeline < evidence.current_epoch}
        self._lineage = (*sorted(self._switch_lsns), evidence.current_epoch)
        """The epochs whose log is in the present one, up to where each was left."""

    # -- which epoch is meant --------------------------------------------------------------------------------------

    def find_assigning_epochs(self) -> tuple[int, ...]:
        """The epochs that are known to have given this id to a transaction of their own."""
        epochs = (
            set()
            if self._evidence.status is XactStatus.FUTURE
            else {self._find_origin_epoch(self._evidence.current_epoch)}
        )
        for report in self._evidence.lost_reports:
            if self._is_before_divergence(report.timeline):
                continue  # one transaction: the present line has it, too
            ids = [x for t in report.transactions for x in self._get_full_xids(report, t)]
            newest = max([*ids, *self._get_newest_xid(report)], default=-1)
            if self._xid in ids or (self._may_have_assigned(report.timeline) and self._xid <= newest):
                epochs.add(report.timeline)
        return tuple(sorted(epochs))

    def find_possible_epochs(self) -> tuple[int, ...]:
        """The epochs whose primary, as far as the journal tells of it, may have given this id away beyond its fork."""
        served_epochs = {
            e.epoch
            for e in self._evidence.events
            if e.kind == "epoch.serving" and e.epoch < self._evidence.current_epoch
        }
        return tuple(
            sorted(e for e in served_epochs if self._may_have_assigned(e) and self._prove_wal_examined(e) is None)
        )

    def _may_have_assigned(self, epoch: int) -> bool:
        if epoch in self._lineage:
            return not self._is_before_divergence(epoch)
        left = max((e for e in self._lineage if e < epoch), default=None)  # what came off the line came off there
        return left not in self._epoch_starts or self._epoch_starts[left].next_xid <= self._xid

    def _find_origin_epoch(self, epoch: int) -> int:
        """The epoch of the present line, up to ``epoch``, that gave this id away."""
        lineage = [e for e in self._lineage if e <= epoch]
        began = [e for e in lineage if e in self._epoch_starts and self._epoch_starts[e].next_xid <= self._xid]
        return began[-1] if began else lineage[0]

    def _get_xid_boundary(self, epoch: int) -> int | None:
        """The next xid where the present line left an epoch; of one that is not in it, where the next one began."""
        if epoch in self._lineage:
            after = next((e for e in self._lineage if e > epoch), None)
            return self._epoch_starts[after].next_xid if after in self._epoch_starts else None
        return next((s.next_xid for e, s in sorted(self._epoch_starts.items()) if e > epoch), None)

    def _is_before_divergence(self, epoch: int) -> bool:
        boundary = self._get_xid_boundary(epoch)
        return epoch in self._lineage and boundary is not None and self._xid < boundary

    # -- what became of it -----------------------------------------------------------------------------------------

    def resolve_in_epoch(self, epoch: int) -> OutcomeResult:
        """The answer for one epoch."""
        if epoch in self._lineage[1:] and epoch not in self._epoch_starts:
            return self.build_answer("unknown.no-record", epoch)  # the ID may be this epoch's or an earlier one's
        if epoch in self._lineage:
            epoch = self._find_origin_epoch(epoch)
        listed = self._find_lost_transaction(epoch)
        if listed is not None:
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
        """The present primary has it, too; but one that ran at the fork may have been committed beyond it.

        One that was prepared then may have been committed beyond any later fork.
        """
        status, divergence_text = self._evidence.status, self._describe_divergence(epoch)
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
        client_text = f", of {lost.client.description}" if lost.client is not None else ""
        text = f"the log of {report.member.node} beyond {report.divergence_lsn} has it, {state} {lost.committed_at}{client_text}"
        # Of one that is partly listed the PREPARE may lie before what was read of the log.
        was_prepared = lost.in_doubt_gid is not None or lost.is_partial
        if was_prepared and self._is_before_divergence(report.timeline):
            match self._evidence.status:
                case XactStatus.COMMITTED:
                    return self._resolve_committed("committed.again", epoch, text)
                case XactStatus.IN_PROGRESS:
                    undecided = "COMMIT PREPARED or ROLLBACK PREPARED decides it (pg_prepared_xacts has its name)"
                    return self.build_answer("progress.prepared", epoch, text, undecided)
                case XactStatus.TOO_OLD | XactStatus.UNREADABLE:
                    return self._resolve_from_status(epoch)
        return self.build_answer("lost.listed", epoch, text)

    def _resolve_committed(self, rule: str, epoch: int, *evidence: str) -> OutcomeResult:
        if self._evidence.is_confirmed:
            return self.build_answer(
                rule, epoch, *evidence, self._describe_xact_status(), "what it had then was confirmed afterwards"
            )
        return self.build_answer(
            "unknown.unconfirmed", epoch, *evidence, self._describe_xact_status(), "nobody has confirmed that in time"
        )

    # -- the lists -------------------------------------------------------------------------------------------------

    def _get_full_xids(self, report: LostTransactionReport, lost: LostTransaction) -> list[int]:
        boundary = self._get_xid_boundary(report.timeline)
        near = boundary if boundary is not None else self._xid
        return [widen_xid(x, near) for x in (lost.xid, *lost.subxids)]

    def _get_newest_xid(self, report: LostTransactionReport) -> list[int]:
        """The newest id that the log names, whatever became of it."""
        if report.next_xid is None:
            return []
        boundary = self._get_xid_boundary(report.timeline)
        return [widen_xid(report.next_xid, boundary if boundary is not None else self._xid) - 1]

    def _find_lost_transaction(self, epoch: int) -> tuple[LostTransactionReport, LostTransaction] | None:
        """The list that has it: of this epoch, or of a later one that had the same transaction, and committed it."""
        for report in sorted(self._evidence.lost_reports, key=lambda a: a.timeline != epoch):
            later = report.timeline > epoch and report.timeline in self._lineage
            if report.timeline == epoch or (later and self._is_before_divergence(epoch)):
                switch_lsn = self._switch_lsns.get(report.timeline, Lsn(0))  # the present line may have gone on further
                for lost in report.transactions:
                    if lost.lsn >= switch_lsn and self._xid in self._get_full_xids(report, lost):
                        return report, lost
        return None

    def _prove_wal_examined(self, epoch: int) -> str | None:
        """Why it is known of all that the primary of an epoch had beyond the fork; None if it is not."""
        leader, switch = self._find_leader(epoch), self._switch_lsns.get(epoch)
        for report in self._evidence.lost_reports:
            is_from_leader = report.timeline == epoch and report.member.node == leader
            begins = report.epoch in self._lineage if switch is None else report.divergence_lsn <= switch
            if is_from_leader and begins and not report.read_error:
                return f"the log of {leader} was listed from {report.divergence_lsn} to its end, and does not have it"
        for event in self._evidence.events:
            end = _parse_end_of_wal(event, leader, epoch)
            if end is not None and switch is not None and end <= switch:
                return f"the log of {leader} ended at {end}, and the present one has all of it"
        return None

    def _describe_missing_evidence(self, epoch: int) -> list[str]:
        leader = self._find_leader(epoch)
        if leader is None:
            return [f"the journal does not tell who led epoch {epoch}"]
        if leader in self._evidence.unreachable:
            return [f"the agent of {leader}, which led epoch {epoch}, does not answer"]
        unread = [a.read_error for a in self._evidence.lost_reports if a.timeline == epoch and a.member.node == leader]
        reason = f"is not whole: {unread[0]}" if unread and unread[0] else "is not there"
        return [
            f"the list of the log of {leader}, which led epoch {epoch}, {reason}",
            *find_durability_exceptions(self._evidence.events, {epoch}),
        ]

    def _find_leader(self, epoch: int) -> str | None:
        served = (
            e.detail.get("leader") for e in self._evidence.events if e.kind == "epoch.serving" and e.epoch == epoch
        )
        return next((str(leader) for leader in served if leader is not None), None)

    def _prove_quorum_required(self, epoch: int) -> str | None:
        after = next(e for e in self._lineage if e > epoch)
        opened = get_quorums_by_epoch(self._evidence.events)
        quorums = [opened.get(e) for e in range(epoch + 1, after + 1)]
        if all(q is not None and q.num_sync > 0 for q in quorums) and not find_durability_exceptions(
            self._evidence.events, {epoch}
        ):
            return (
                f"commits needed a quorum, which confirmed nothing beyond the fork from epoch {epoch} to {after}; "
                "not checked: whether the session waited for it"
            )
        return None

    # -- words -----------------------------------------------------------------------------------------------------

    def _describe_xact_status(self) -> str:
        return f"pg_xact_status on the primary of epoch {self._evidence.current_epoch}: {self._evidence.status.value}"

    def _describe_in_doubt_clients(self, epoch: int) -> tuple[str, ...]:
        """The clients to ask: the proxies do not know the ids of their transactions."""
        clients = filter_in_doubt(attribute_transactions(self._evidence.events).filter_by_epoch(epoch))
        named = [
            f"a client of epoch {epoch} that has no answer: {c.client.description}" for c in clients[:MAX_CLIENTS_NAMED]
        ]
        more = len(clients) - MAX_CLIENTS_NAMED
        return (*named, f"and {more} more: `holdfast lost show` has them all") if more > 0 else tuple(named)

    def _describe_divergence(self, epoch: int) -> str:
        start = self._epoch_starts[next(e for e in self._lineage if e > epoch)]
        return f"epoch {start.epoch} left epoch {epoch} at {self._switch_lsns[epoch]} with {start.next_xid} as its next xid"

    def build_answer(
        self,
        rule: str,
        epoch: int | None,
        *evidence: str,
        epochs: Sequence[int] = (),
        is_present: bool | None = None,
    ) -> OutcomeResult:
        """An answer by one of the rules."""
        outcome, reason = RULES[rule]
        if outcome is not TransactionOutcome.UNKNOWN:
            is_present = outcome is TransactionOutcome.COMMITTED
        elif epoch is not None:
            evidence += self._describe_in_doubt_clients(epoch)
        return OutcomeResult(self._xid, epoch, outcome, rule, reason, is_present, tuple(evidence), tuple(epochs))


def _parse_end_of_wal(event: Event, leader: str | None, epoch: int) -> Lsn | None:
    """Where the log of the stopped primary of ``epoch`` ended, if an entry of the journal tells it."""
    if event.kind != "election.joined" or event.source != leader or event.epoch <= epoch:
        return None
    if event.detail.get("timeline") != epoch:
        return None
    try:
        return Lsn.parse(str(event.detail.get("position")))
    except ValueError:
        return None
