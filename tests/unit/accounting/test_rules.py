"""Transaction outcomes by XID, across failovers and XID reuse."""

from dataclasses import dataclass, field, replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import JsonValue

from holdfast.accounting.rules import MAX_CLIENTS_NAMED, RULES, OutcomeEvidence, decide_outcome
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.event import Event
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport
from holdfast.core.model.lsn import Lsn, TimelineSwitch
from holdfast.core.model.outcome import (
    EpochStart,
    OutcomeResult,
    TransactionOutcome,
    XactStatus,
    parse_epoch,
    parse_xid,
    widen_xid,
)

QUORUM, ASYNC = "ANY 1 (n2_0000000a, n3_0000000b)", "ANY 0 (n2_0000000a)"
SERVED = (Event(1, "n1", "epoch.serving", 1, None, {"leader": "n1"}),)


def opened(epoch: int, quorum: str) -> Event:
    return Event(epoch, "n2", "epoch.opened", epoch, None, {"quorum": quorum})


def event(kind: str, epoch: int, **detail: str) -> Event:
    return Event(epoch, "n1", kind, epoch, None, dict(detail))


def joined(epoch: int, node: str, timeline: int, position: str) -> Event:
    return Event(epoch, node, "election.joined", epoch, None, {"timeline": timeline, "position": position})


def lost(xid: int, *subxids: int, prepared_gid: str | None = None, in_doubt_gid: str | None = None) -> LostTransaction:
    return LostTransaction(xid, Lsn(0x110), "then", subxids, prepared_gid, {}, in_doubt_gid)


def report(
    *transactions: LostTransaction,
    node: str = "n1",
    timeline: int = 1,
    divergence_lsn: int = 0x100,
    read_error: str = "",
) -> LostTransactionReport:
    return LostTransactionReport(
        Member(node, "0000000c"), 2, timeline, Lsn(divergence_lsn), Lsn(0x200), "", transactions, read_error=read_error
    )


COMPLETE_REPORT = report(lost(1005, 1006))
DIVERGED = OutcomeEvidence(
    current_epoch=2,
    status=XactStatus.COMMITTED,
    is_confirmed=True,
    epoch_starts=(EpochStart(1, Lsn(0), 700), EpochStart(2, Lsn(0x100), 1000)),
    history=(TimelineSwitch(1, Lsn(0x100)),),
    lost_reports=(COMPLETE_REPORT,),
    events=(*SERVED, opened(2, ASYNC)),
)
"""Evidence where epoch 2 diverged from epoch 1 at next XID 1000, and n1 committed 1005 after that."""


def with_status(status: XactStatus, evidence: OutcomeEvidence = DIVERGED) -> OutcomeEvidence:
    return replace(evidence, status=status)


NOT_LISTED = replace(DIVERGED, lost_reports=())
NOT_CONFIRMED = replace(DIVERGED, is_confirmed=False)
PREPARED = replace(DIVERGED, lost_reports=(report(lost(900, in_doubt_gid="gid")),))
PARTIAL = replace(DIVERGED, lost_reports=(report(replace(lost(900), is_partial=True)),))
AHEAD = report(lost(999), lost(1005))
"""Report that starts before the divergence point of the current epoch."""
NO_RECORD = replace(DIVERGED, epoch_starts=DIVERGED.epoch_starts[:1])
ABANDONED = replace(
    DIVERGED,
    current_epoch=3,
    epoch_starts=(DIVERGED.epoch_starts[0], EpochStart(3, Lsn(0x100), 1000)),
    lost_reports=(),
    events=(Event(2, "n2", "epoch.serving", 2, None, {"leader": "n2"}),),
)
EPOCH_2_REPORT = replace(report(lost(1005), node="n2", timeline=2), epoch=3)
THREE_EPOCHS = replace(
    DIVERGED,
    current_epoch=3,
    epoch_starts=(*DIVERGED.epoch_starts, EpochStart(3, Lsn(0x110), 2000)),
    history=(*DIVERGED.history, TimelineSwitch(2, Lsn(0x110))),
    lost_reports=(),
    events=(),
)
"""Evidence where epoch 3 followed at next XID 2000, with no reports and an empty event log."""
ABORTED, COMMITTED, IN_PROGRESS = XactStatus.ABORTED, XactStatus.COMMITTED, XactStatus.IN_PROGRESS


def with_events(evidence: OutcomeEvidence, *events: Event) -> OutcomeEvidence:
    return replace(evidence, events=(*evidence.events, *events))


def with_reports(evidence: OutcomeEvidence, *reports: LostTransactionReport) -> OutcomeEvidence:
    return replace(evidence, lost_reports=reports)


@pytest.mark.parametrize(
    ("xid", "epoch", "evidence", "rule"),
    [
        (1005, 2, DIVERGED, "committed.confirmed"),
        (1005, 2, with_status(ABORTED), "aborted.current-epoch"),
        (1005, 2, with_status(IN_PROGRESS), "progress.current-epoch"),
        (1005, 2, with_status(XactStatus.FUTURE), "unknown.not-assigned"),
        (1005, 2, with_status(XactStatus.TOO_OLD), "unknown.too-old"),
        (1005, 2, NOT_CONFIRMED, "unknown.unconfirmed"),
        (1005, 2, with_status(XactStatus.UNREADABLE), "unknown.status-unreadable"),
        (1005, 1, DIVERGED, "lost.listed"),
        (1005, 1, with_status(XactStatus.UNREADABLE), "lost.listed"),
        (1005, 1, replace(DIVERGED, lost_reports=(AHEAD,)), "lost.listed"),
        (
            999,
            1,
            replace(DIVERGED, history=(TimelineSwitch(1, Lsn(0x118)),), lost_reports=(AHEAD,)),
            "committed.confirmed",
        ),
        (1006, 1, DIVERGED, "lost.listed"),
        (1005, 1, replace(DIVERGED, lost_reports=(report(lost(1005, prepared_gid="gid")),)), "lost.listed"),
        (1005, 1, replace(DIVERGED, lost_reports=(report(lost(1005), node="n3"),)), "lost.listed"),
        (1000, 1, DIVERGED, "aborted.not-listed"),
        (1000, 1, with_status(XactStatus.FUTURE), "aborted.not-listed"),
        (1000, 1, NOT_LISTED, "unknown.not-listed"),
        (1000, 1, replace(NOT_LISTED, unreachable=("n1",)), "unknown.not-listed"),
        (1000, 1, replace(DIVERGED, events=()), "unknown.not-listed"),
        (1000, 1, replace(DIVERGED, lost_reports=(report(read_error="a record is broken"),)), "unknown.not-listed"),
        (1000, 1, replace(DIVERGED, lost_reports=(report(node="n3"),)), "unknown.not-listed"),
        (1000, 1, replace(DIVERGED, lost_reports=(report(divergence_lsn=0x180),)), "unknown.not-listed"),
        (1000, 1, replace(NOT_LISTED, events=(*SERVED, joined(2, "n1", 1, "0/100"))), "aborted.not-listed"),
        (1000, 1, replace(NOT_LISTED, events=(*SERVED, joined(2, "n1", 1, "0/101"))), "unknown.not-listed"),
        (1000, 1, replace(NOT_LISTED, events=(*SERVED, joined(2, "n3", 1, "0/100"))), "unknown.not-listed"),
        (1000, 1, replace(NOT_LISTED, events=(*SERVED, joined(1, "n1", 1, "0/100"))), "unknown.not-listed"),
        (1000, 1, replace(NOT_LISTED, events=(*SERVED, joined(2, "n1", 2, "0/100"))), "unknown.not-listed"),
        (1000, 1, replace(NOT_LISTED, events=(*SERVED, joined(2, "n1", 1, "?"))), "unknown.not-listed"),
        (1000, 1, NO_RECORD, "unknown.no-record"),
        (1000, 2, replace(DIVERGED, epoch_starts=(), lost_reports=(report(lost(1000)),)), "unknown.no-record"),
        (999, 1, DIVERGED, "committed.confirmed"),
        (999, 1, NOT_LISTED, "committed.confirmed"),
        (999, 1, NOT_CONFIRMED, "unknown.unconfirmed"),
        (999, 1, with_status(IN_PROGRESS), "progress.prepared"),
        (999, 1, with_status(XactStatus.TOO_OLD), "unknown.too-old"),
        (999, 1, with_status(ABORTED), "aborted.before-divergence"),
        (999, 1, with_status(ABORTED, NOT_LISTED), "unknown.may-be-lost"),
        (999, 1, with_status(ABORTED, replace(NOT_LISTED, events=(opened(2, QUORUM),))), "aborted.before-divergence"),
        (999, 2, with_status(ABORTED, NOT_LISTED), "unknown.may-be-lost"),  # assigned before that epoch
        (999, 1, with_status(ABORTED, replace(DIVERGED, lost_reports=(report(lost(999)),))), "lost.listed"),
        (900, 1, PREPARED, "committed.again"),
        (900, 1, replace(PREPARED, is_confirmed=False), "unknown.unconfirmed"),
        (900, 1, with_status(IN_PROGRESS, PREPARED), "progress.prepared"),
        (900, 1, with_status(ABORTED, PREPARED), "lost.listed"),
        (900, 1, with_status(XactStatus.TOO_OLD, PREPARED), "unknown.too-old"),
        (900, 1, PARTIAL, "committed.again"),
        (900, 1, with_status(IN_PROGRESS, PARTIAL), "progress.prepared"),
        (900, 1, with_status(ABORTED, PARTIAL), "lost.listed"),
        (1005, 2, ABANDONED, "unknown.abandoned-timeline"),
        (1005, 2, replace(ABANDONED, lost_reports=(EPOCH_2_REPORT,)), "lost.listed"),
        (1004, 2, replace(ABANDONED, lost_reports=(EPOCH_2_REPORT,)), "aborted.not-listed"),
        (999, 2, replace(ABANDONED, lost_reports=(EPOCH_2_REPORT,)), "unknown.abandoned-timeline"),
        (1004, 2, replace(ABANDONED, lost_reports=(replace(EPOCH_2_REPORT, epoch=2),)), "unknown.abandoned-timeline"),
        (999, None, DIVERGED, "committed.confirmed"),
        (1005, None, DIVERGED, "unknown.reused"),
        (1003, None, DIVERGED, "unknown.reused"),
        (1007, None, DIVERGED, "committed.confirmed"),
        (1005, None, with_status(XactStatus.FUTURE), "lost.listed"),
        (1007, None, replace(DIVERGED, lost_reports=(replace(COMPLETE_REPORT, next_xid=1008),)), "unknown.reused"),
        (1008, None, replace(DIVERGED, lost_reports=(replace(COMPLETE_REPORT, next_xid=1008),)), "committed.confirmed"),
        (1005, None, NOT_LISTED, "unknown.possibly-reused"),
        (
            1009,
            None,
            replace(DIVERGED, lost_reports=(replace(COMPLETE_REPORT, read_error="a record is broken"),)),
            "unknown.possibly-reused",
        ),
        (1005, None, replace(NOT_LISTED, events=(*SERVED, joined(2, "n1", 1, "0/100"))), "committed.confirmed"),
        (999, None, NOT_LISTED, "committed.confirmed"),
        (1005, None, ABANDONED, "unknown.possibly-reused"),
        (1005, None, with_status(XactStatus.FUTURE, NOT_LISTED), "unknown.not-listed"),
        (1005, None, with_status(XactStatus.FUTURE, replace(NOT_LISTED, events=())), "unknown.not-assigned"),
        (900, None, PREPARED, "committed.again"),
        (999, None, with_events(DIVERGED, event("epoch.serving", 2, leader="n2")), "committed.confirmed"),
        (1005, None, replace(NOT_LISTED, events=(event("epoch.opened", 1),)), "committed.confirmed"),
        # An abandoned epoch can have assigned any XID of the epoch from which it branched.
        (699, None, ABANDONED, "committed.confirmed"),
        (700, None, ABANDONED, "unknown.possibly-reused"),
        (1000, 2, with_reports(ABANDONED, EPOCH_2_REPORT), "aborted.not-listed"),
        (900, 1, with_reports(ABANDONED, report(lost(900), timeline=2)), "committed.confirmed"),
        # The oldest epoch needs no record of its start.
        (999, 1, replace(DIVERGED, epoch_starts=DIVERGED.epoch_starts[1:]), "committed.confirmed"),
        (
            999,
            None,
            with_status(ABORTED, replace(NOT_LISTED, epoch_starts=DIVERGED.epoch_starts[1:])),
            "unknown.may-be-lost",
        ),
        (1000, 1, with_events(NOT_LISTED, event("upgrade.committed", 2)), "aborted.not-listed"),
        (1000, 1, with_events(THREE_EPOCHS, event("upgrade.committed", 3)), "unknown.not-listed"),
        (2000, 2, with_events(THREE_EPOCHS, event("upgrade.committed", 2)), "unknown.not-listed"),
        (1000, 1, with_events(ABANDONED, event("upgrade.committed", 2)), "unknown.not-listed"),
        # A later primary can commit a transaction that it has inherited, but not one whose XID it has reused.
        (900, 1, with_status(ABORTED, with_reports(THREE_EPOCHS, report(lost(900), timeline=2))), "lost.listed"),
        (1005, 1, with_reports(THREE_EPOCHS, report(lost(1005), timeline=2)), "unknown.not-listed"),
        (1005, 2, with_reports(THREE_EPOCHS, COMPLETE_REPORT), "committed.confirmed"),
        (1005, 1, with_reports(DIVERGED, report(replace(lost(1005), is_partial=True))), "lost.listed"),
        (1005, None, with_reports(THREE_EPOCHS, report(timeline=2), COMPLETE_REPORT), "unknown.reused"),
        (2**33, None, with_reports(DIVERGED, replace(COMPLETE_REPORT, next_xid=1008)), "committed.confirmed"),
    ],
)
def test_evidence_selects_rule(xid: int, epoch: int | None, evidence: OutcomeEvidence, rule: str) -> None:
    result = decide_outcome(xid, epoch, evidence)
    assert (result.rule, result.outcome) == (rule, RULES[rule][0])
    assert result.reason == RULES[rule][1] != ""
    assert OutcomeResult.from_json(result.to_json()) == result


def test_every_rule_has_a_test_case() -> None:
    (parameters,) = (m for m in test_evidence_selects_rule.pytestmark if m.name == "parametrize")  # type: ignore[attr-defined]
    assert {rule for *_, rule in parameters.args[1]} == set(RULES)


def test_reused_xid_requires_epoch() -> None:
    result = decide_outcome(1005, None, DIVERGED)
    assert (result.outcome, result.epoch, result.candidate_epochs, result.is_present) == (
        TransactionOutcome.UNKNOWN,
        None,
        (1, 2),
        None,
    )
    assert [decide_outcome(1005, epoch, DIVERGED).outcome for epoch in result.candidate_epochs] == [
        TransactionOutcome.LOST,
        TransactionOutcome.COMMITTED,
    ]


def test_unknown_outcome_can_still_report_absence() -> None:
    results = [decide_outcome(1000, 1, NOT_LISTED), decide_outcome(999, 1, with_status(ABORTED, NOT_LISTED))]
    assert [(a.outcome, a.is_present) for a in results] == [(TransactionOutcome.UNKNOWN, False)] * 2


@pytest.mark.parametrize(
    ("xid", "evidence", "present", "absent"),
    [
        (1000, NOT_LISTED, ["epoch 2", "0/100", "XID 1000", "n1", "missing"], ["unreachable"]),
        (1000, replace(NOT_LISTED, unreachable=("n1",)), ["n1", "unreachable"], ["missing"]),
        (1000, replace(NOT_LISTED, events=()), ["event log"], ["n1"]),
        (1000, with_events(NOT_LISTED, event("durability.weakened", 1, reason="fsync")), ["fsync"], []),
        (1000, with_reports(DIVERGED, report(read_error="torn"), report(divergence_lsn=0x180)), ["torn"], ["missing"]),
        (1000, with_reports(DIVERGED, report(node="n3", read_error="torn")), ["missing"], ["torn"]),
        (1000, with_reports(DIVERGED, report(timeline=2, read_error="torn")), ["missing"], ["torn"]),
        (1005, DIVERGED, ["committed then", "n1", "0/100"], ["prepared"]),
        (1005, with_reports(DIVERGED, report(lost(1005, prepared_gid="p"))), ["prepared as 'p'"], ["committed"]),
        (1005, with_reports(DIVERGED, report(replace(lost(1005), client=ClientIdentity("u", "d")))), ["u@d"], []),
        (
            900,
            with_status(
                ABORTED, with_reports(THREE_EPOCHS, report(lost(900), node="n2", timeline=2), report(lost(900)))
            ),
            ["n1"],
            ["n2"],
        ),
    ],
)
def test_evidence_names_the_facts(xid: int, evidence: OutcomeEvidence, present: list[str], absent: list[str]) -> None:
    text = "\n".join(decide_outcome(xid, 1, evidence).evidence)
    assert [fact for fact in present + absent if fact in text] == present


@pytest.mark.parametrize("count", [1, MAX_CLIENTS_NAMED, MAX_CLIENTS_NAMED + 1])
def test_unknown_outcome_names_a_limited_number_of_clients_in_doubt(count: int) -> None:
    client: dict[str, JsonValue] = {"user": "u", "database": "d", "application": "", "address": "", "at_ms": 0}
    clients: list[JsonValue] = [client | {"outcome": "unknown", "epoch": 1}] * count
    clients += [client | {"outcome": "rolled_back", "epoch": 1}, client | {"outcome": "unknown", "epoch": 2}]
    evidence = with_events(NOT_LISTED, Event(3, "proxy", "outcomes.unknown", 2, None, {"clients": clients}))
    added = decide_outcome(1000, 1, evidence).evidence[len(decide_outcome(1000, 1, NOT_LISTED).evidence) :]
    assert ["epoch 1: u@d" in line for line in added] == [n < MAX_CLIENTS_NAMED for n in range(count)]
    assert ("and 1 more" in added[-1]) == ("`holdfast incident lost show`" in added[-1]) == (count > MAX_CLIENTS_NAMED)


def test_unplanned_region_promotion_puts_only_the_epoch_before_it_in_doubt() -> None:
    evidence = with_events(THREE_EPOCHS, event("region.promoted", 3, fencing="forced"))
    assert decide_outcome(2005, None, evidence).candidate_epochs == (2, 3)


def test_outcome_is_unknown_if_an_unplanned_region_promotion_may_have_lost_the_commit() -> None:
    def promoted(fencing: str) -> OutcomeEvidence:
        return replace(NOT_LISTED, events=(Event(1, "n1", "region.promoted", 2, None, {"fencing": fencing}),))

    assert decide_outcome(1005, None, promoted("forced")).rule == "unknown.possibly-reused"
    assert decide_outcome(900, 1, with_status(XactStatus.ABORTED, promoted("forced"))).rule == "unknown.may-be-lost"
    assert decide_outcome(1005, None, promoted("")).rule == "committed.confirmed"


def test_future_epoch_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match="epoch 3 has not begun: the current epoch is 2"):
        decide_outcome(1005, 3, DIVERGED)


@dataclass
class Transaction:
    """Transaction with its state in the surviving WAL (`kept`) and its records in discarded WAL (`discarded`)."""

    epoch: int
    xid: int
    kept: str = "assigned"
    discarded: set[str] = field(default_factory=set)

    def true_outcome(self, current_epoch: int) -> TransactionOutcome:
        if self.kept == "commit":
            return TransactionOutcome.COMMITTED
        if self.kept == "prepare" or (self.kept in ("assigned", "write") and self.epoch == current_epoch):
            return TransactionOutcome.IN_PROGRESS
        is_lost = self.discarded & {"commit", "prepare"} and "abort" not in self.discarded
        return TransactionOutcome.LOST if is_lost else TransactionOutcome.ABORTED


Record = tuple[int, int, str, int]
"""LSN, epoch, kind and XID. Each epoch begins with a `start` record that holds its next XID."""


class Cluster:
    """Model of a cluster in which the true outcome of every transaction is known."""

    def __init__(self, first_xid: int) -> None:
        self.epoch, self.next_xid, self.lsn = 1, first_xid, 0x100
        self.wal: list[Record] = []
        self.transactions: dict[tuple[int, int], Transaction] = {}
        self.current: dict[int, Transaction] = {}
        """Transactions by XID on the current timeline."""
        self.reports: list[LostTransactionReport] = []
        self.write("start", first_xid)

    def write(self, action: str, xid: int) -> None:
        self.lsn += 8
        self.wal.append((self.lsn, self.epoch, action, xid))

    def act(self, action: str, which: int) -> None:
        if action in ("assigned", "write"):
            transaction = self.current[self.next_xid] = Transaction(self.epoch, self.next_xid, action)
            self.transactions[self.epoch, self.next_xid] = transaction
            self.next_xid += 1
            if action == "write":
                self.write(action, transaction.xid)
            return
        from_states = {"commit": ("write", "prepare"), "abort": ("write", "prepare"), "prepare": ("write",)}[action]
        matching = [x for x, transaction in self.current.items() if transaction.kept in from_states]
        matching = [x for x in matching if self.current[x].kept == "prepare" or self.current[x].epoch == self.epoch]
        if matching:
            xid = matching[which % len(matching)]
            self.current[xid].kept = action
            self.write(action, xid)

    def diverge(self, cut: int, *, is_reported: bool) -> None:
        """Start the next epoch after record number `cut`."""
        kept, discarded = self.wal[:cut], self.wal[cut:]
        divergence_lsn = discarded[0][0] if discarded else self.lsn + 8
        for _, _, action, xid in discarded:
            if action != "start":
                self.current[xid].discarded.add(action)
        if is_reported:
            self.reports.append(self._build_report(kept, discarded, divergence_lsn))
        self.wal, self.epoch, self.lsn = kept, self.epoch + 1, divergence_lsn - 8
        self.next_xid = max(xid + (action != "start") for _, _, action, xid in kept)
        for xid in [x for x in self.current if x >= self.next_xid]:
            self.current.pop(xid).kept = "nothing"
        for xid, transaction in self.current.items():
            states = [action for _, _, action, x in kept if x == xid and action != "start"]
            transaction.kept = states[-1] if states else "abort"  # assigned, but never written to WAL
            if transaction.kept == "write":
                transaction.kept = "abort"  # the failover aborted it
        self.write("start", self.next_xid)

    def _build_report(self, kept: list[Record], discarded: list[Record], divergence_lsn: int) -> LostTransactionReport:
        """Build the report that an agent would write for the last epoch's divergent WAL."""
        before = {xid for _, _, action, xid in kept if action == "prepare"}
        matching: dict[int, LostTransaction] = {}
        for lsn, epoch, action, xid in discarded:
            if epoch != self.epoch or action in ("start", "write"):
                continue
            matching.pop(xid, None)
            if action != "abort":
                gid, in_doubt_gid = ("gid" if action == "prepare" else None), ("gid" if xid in before else None)
                matching[xid] = LostTransaction(xid % 2**32, Lsn(lsn), "then", (), gid, {}, in_doubt_gid)
        member = Member(f"n{self.epoch}", "0000000c")
        newest = max((xid for _, _, action, xid in discarded if action != "start"), default=None)
        following = None if newest is None else (newest + 1) % 2**32
        listed = tuple(matching.values())
        end = Lsn(self.lsn)
        return LostTransactionReport(
            member, self.epoch + 1, self.epoch, Lsn(divergence_lsn), end, "", listed, next_xid=following
        )

    def evidence(self, xid: int) -> OutcomeEvidence:
        starts = [EpochStart(e, Lsn(lsn), x) for lsn, e, action, x in self.wal if action == "start"]
        epochs = [s.epoch for s in starts]
        switches = [TimelineSwitch(e, starts[n + 1].divergence_lsn) for n, e in enumerate(epochs[:-1])]
        serving = [Event(e, f"n{e}", "epoch.serving", e, None, {"leader": f"n{e}"}) for e in range(1, self.epoch + 1)]
        openings = [opened(e, ASYNC) for e in range(2, self.epoch + 1)]
        return OutcomeEvidence(
            self.epoch,
            self._status(xid),
            True,
            tuple(starts),
            tuple(switches),
            tuple(self.reports),
            (),
            (*serving, *openings),
        )

    def _status(self, xid: int) -> XactStatus:
        if xid >= self.next_xid:
            return XactStatus.FUTURE
        transaction = self.current.get(xid)
        if transaction is None:
            return XactStatus.ABORTED
        if transaction.kept == "commit":
            return XactStatus.COMMITTED
        running = transaction.kept == "prepare" or (
            transaction.kept in ("assigned", "write") and transaction.epoch == self.epoch
        )
        return XactStatus.IN_PROGRESS if running else XactStatus.ABORTED


ACTIONS = ["assigned", "write", "write", "commit", "commit", "abort", "prepare"]
STEPS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(ACTIONS), st.integers(0, 9)),
        st.tuples(st.just("fork"), st.integers(0, 6)),
        st.tuples(st.just("fork unlisted"), st.integers(0, 6)),
    ),
    max_size=40,
)


def run_steps(first_xid: int, steps: list[tuple[str, int]]) -> Cluster:
    cluster = Cluster(first_xid)
    for action, number in steps:
        if action.startswith("fork"):
            cluster.diverge(max(1, len(cluster.wal) - number), is_reported=action == "fork")
        else:
            cluster.act(action, number)
    return cluster


ROLLED_BACK = [("write", 0), ("prepare", 0), ("abort", 0), ("fork", 2)]
"""Steps that prepare and roll back a transaction in divergent WAL."""

REUSED = [("write", 0), ("commit", 0), ("fork unlisted", 2), ("write", 0), ("commit", 0)]
"""Steps that reuse the XID of a lost commit."""


@example(3, REUSED)
@example(3, ROLLED_BACK)
@example(3, [("write", 0), ("fork", 1), ("write", 0), ("commit", 0)])
@given(st.sampled_from([3, 700, 2**32 - 4, 5 * 2**32 + 3]), STEPS)
def test_outcome_is_true_or_unknown(first_xid: int, steps: list[tuple[str, int]]) -> None:
    cluster = run_steps(first_xid, steps)
    for (epoch, xid), transaction in cluster.transactions.items():
        result = decide_outcome(xid, epoch, cluster.evidence(xid))
        expected = transaction.true_outcome(cluster.epoch)
        assert result.outcome in (expected, TransactionOutcome.UNKNOWN), (result, transaction)
        if result.is_present is not None:
            assert result.is_present == (expected is TransactionOutcome.COMMITTED), (result, transaction)


@given(st.sampled_from([3, 2**32 - 4]), STEPS)
def test_outcome_is_known_if_all_divergent_wal_was_reported(first_xid: int, steps: list[tuple[str, int]]) -> None:
    """This assumes that no timeline diverges before the start of the previous epoch."""
    cluster = Cluster(first_xid)
    for action, number in steps:
        if action.startswith("fork"):
            begun = max(n for n, (_, _, kind, _) in enumerate(cluster.wal) if kind == "start")
            cluster.diverge(max(begun + 1, len(cluster.wal) - number), is_reported=True)
        else:
            cluster.act(action, number)
    for (epoch, xid), transaction in cluster.transactions.items():
        result = decide_outcome(xid, epoch, cluster.evidence(xid))
        assert result.outcome is transaction.true_outcome(cluster.epoch), (result, transaction)


@example(3, REUSED)
@example(3, ROLLED_BACK)
@example(3, [("write", 0), ("fork", 1), ("write", 0), ("commit", 0)])
@given(st.sampled_from([3, 2**32 - 4]), STEPS)
def test_outcome_without_epoch_never_describes_another_transaction(
    first_xid: int, steps: list[tuple[str, int]]
) -> None:
    """Transactions that wrote no WAL are exempt."""
    cluster = run_steps(first_xid, steps)
    for xid in {xid for _, xid in cluster.transactions}:
        result = decide_outcome(xid, None, cluster.evidence(xid))
        if result.epoch is not None:
            assert result == decide_outcome(xid, result.epoch, cluster.evidence(xid))
        if result.outcome is not TransactionOutcome.UNKNOWN:
            transactions = [transaction for (_, x), transaction in cluster.transactions.items() if x == xid]
            traced = [
                transaction
                for transaction in transactions
                if transaction.discarded or cluster.current.get(xid) is transaction
            ]
            assert {transaction.true_outcome(cluster.epoch) for transaction in traced} <= {result.outcome}, (
                result,
                transactions,
            )


@pytest.mark.parametrize("text", ["3", "745", "4294967299", "18446744073709551615"])
def test_valid_xid_is_parsed(text: str) -> None:
    assert parse_xid(text) == int(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is not a transaction ID"),
        ("-5", "is not a transaction ID"),
        ("0x10", "is not a transaction ID"),
        ("7.0", "is not a transaction ID"),
        ("٣", "is not a transaction ID"),
        (" 7", "is not a transaction ID"),
        ("18446744073709551616", "more than 64 bits"),
        ("9" * 5000, "more than 64 bits"),
        ("0", "reserved"),
        ("2", "reserved"),
        ("4294967296", "reserved"),
    ],
)
def test_invalid_xid_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message) as refused:
        parse_xid(text)
    assert "XID" in str(refused.value)
    assert "pg_current_xact_id()" in str(refused.value)


@pytest.mark.parametrize("text", ["", "0", "-1", "two", "1.5", "2147483648", "9" * 5000])
def test_invalid_epoch_is_rejected(text: str) -> None:
    with pytest.raises(ConfigurationError, match=r"epoch .* is invalid: give the number"):
        parse_epoch(text)


@given(st.integers(0, 2**64 - 1), st.integers(-(2**31) + 1, 2**31 - 1))
def test_xid_is_widened_to_nearest_64_bit_value(near: int, offset: int) -> None:
    xid = near + offset
    if xid >= 0:
        assert widen_xid(xid % 2**32, near) == xid


def test_malformed_result_is_rejected() -> None:
    with pytest.raises(StoredStateError, match="the outcome result cannot be read"):
        OutcomeResult.from_json(b"{}")
