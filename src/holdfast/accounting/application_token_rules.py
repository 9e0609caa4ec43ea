"""Outcome of a transaction identified by an application token.

The application writes the token to the WAL inside the transaction, so any WAL that contains the commit also contains
the token. A match yields an XID for `holdfast.accounting.rules`. Absence is conclusive only if all relevant WAL
was read.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.accounting.commit_token_rules import MAX_SCAN_BYTES, WalRange
from holdfast.accounting.rules import OutcomeEvidence, check_epoch, prove_no_unlisted_commits
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.lsn import Lsn, TimelineHistory, find_timeline_starts
from holdfast.core.model.outcome import AppTokenQuery, OutcomeResult, TransactionOutcome, widen_xid

SLACK_BYTES: Final = 64 * 1024
"""Margin scanned before a given LSN, which marks the end of the token's record rather than its start."""
MAX_RESOLVED_TRANSACTIONS: Final = 5
"""Number of transactions resolved, newest first, if several have the same token."""

APP_TOKEN_RULES: Final[Mapping[str, tuple[TransactionOutcome, str]]] = {
    "aborted.token-absent": (
        TransactionOutcome.ABORTED,
        "the token is not in the WAL, and no former primary committed it for a client after the divergence point",
    ),
    "unknown.token-ambiguous": (
        TransactionOutcome.UNKNOWN,
        "several transactions with this token have different outcomes: specify the epoch (--epoch)",
    ),
    "unknown.token-nontransactional": (
        TransactionOutcome.UNKNOWN,
        "the token was written non-transactionally: pass true as the first argument of pg_logical_emit_message",
    ),
    "unknown.token-not-found": (
        TransactionOutcome.UNKNOWN,
        "the token is not in the WAL that was read: specify the epoch in which it was written (--epoch)",
    ),
    "unknown.token-not-yet": (
        TransactionOutcome.UNKNOWN,
        "the token is not in the current epoch's WAL yet; its transaction may still be running",
    ),
    "unknown.token-wal-unavailable": (
        TransactionOutcome.UNKNOWN,
        "that epoch's WAL is partly removed or exceeds the scan limit: specify the token's LSN (--lsn)",
    ),
    "unknown.token-may-be-lost": (
        TransactionOutcome.UNKNOWN,
        "the token is not in that epoch's surviving WAL, but may have been committed after the divergence point",
    ),
}
"""Outcome and description of each rule that applies when no single XID decides."""


@dataclass(frozen=True, slots=True)
class AppTokenScan:
    """Result of scanning WAL from ``start``: the 32-bit XIDs that wrote the token, and any non-transactional use."""

    start: Lsn
    xids: tuple[int, ...] = ()
    is_nontransactional: bool = False


@dataclass(frozen=True, slots=True)
class TokenMatch:
    """Transaction that wrote a token. ``xid`` has 64 bits."""

    epoch: int
    xid: int


def plan_app_token_scan(
    query: AppTokenQuery, current_epoch: int, history: TimelineHistory, end: Lsn
) -> tuple[WalRange, ...]:
    """Return the WAL ranges to scan, newest first. ``end`` is the current end of WAL.

    Raises `ConfigurationError` if the query names a future epoch.
    """
    if query.epoch is not None:
        check_epoch(query.epoch, current_epoch)
    ranges: list[WalRange] = []
    remaining_bytes = MAX_SCAN_BYTES
    next_epoch = None
    for epoch, start_lsn, end_lsn in _iter_epoch_ranges(current_epoch, history, end):
        start = Lsn(max(start_lsn, _get_scan_start(query), end_lsn - remaining_bytes))
        if query.epoch in (None, epoch) and start < end_lsn:
            ranges.append(WalRange(epoch, next_epoch, start, end_lsn))
            remaining_bytes -= end_lsn - start
        next_epoch = epoch
    return tuple(ranges)


def _iter_epoch_ranges(current_epoch: int, history: TimelineHistory, end: Lsn) -> Iterable[tuple[int, Lsn, Lsn]]:
    """Yield (epoch, start, end) for each epoch in the current timeline's history, newest first."""
    end_lsn = end
    for epoch, start_lsn in reversed(find_timeline_starts(current_epoch, history).items()):
        yield epoch, start_lsn, end_lsn
        end_lsn = start_lsn


def find_token_matches(
    query: AppTokenQuery,
    scans: Mapping[int, AppTokenScan],
    lost_reports: Iterable[LostTransactionReport],
    next_xids: Mapping[int, int],
    current_next_xid: int,
) -> tuple[TokenMatch, ...]:
    """Return the transactions that wrote the token, oldest first.

    ``next_xids`` (the first XID of each epoch) and ``current_next_xid`` are used to widen XIDs to 64 bits.
    """
    matches = [(epoch, xid) for epoch, scan in scans.items() for xid in scan.xids]
    matches += [(a.timeline, t.xid) for a in lost_reports for t in a.transactions if query.token in t.tokens]

    def near(epoch: int) -> int:
        return next((first for later, first in sorted(next_xids.items()) if later > epoch), current_next_xid)

    wide = {TokenMatch(epoch, widen_xid(xid, near(epoch))) for epoch, xid in matches if query.epoch in (None, epoch)}
    return tuple(sorted(wide, key=lambda s: (s.epoch, s.xid)))


def decide_matched(token: str, matches: Sequence[TokenMatch], answers: Sequence[OutcomeResult]) -> OutcomeResult:
    """Combine the outcomes of the transactions that wrote the token. ``answers`` are for the last ``matches``."""
    lines = tuple(
        f"transaction {s.xid} of epoch {s.epoch} has the token: {a.outcome.value}"
        for s, a in zip(matches[-len(answers) :], answers, strict=True)
    )
    if len(matches) > len(answers):
        lines = (f"{len(matches)} transactions have the token; the newest are:", *lines)
    relevant = [a for a in answers if a.outcome is not TransactionOutcome.ABORTED] or [answers[-1]]
    if len({a.outcome for a in relevant}) > 1 or len(matches) > len(answers):
        outcome, reason = APP_TOKEN_RULES["unknown.token-ambiguous"]
        return OutcomeResult(None, None, outcome, "unknown.token-ambiguous", reason, None, lines, token=token)
    return replace(relevant[-1], token=token, evidence=(*lines, *relevant[-1].evidence))


def decide_absent(
    query: AppTokenQuery, scans: Mapping[int, AppTokenScan], evidence: OutcomeEvidence, end: Lsn
) -> OutcomeResult:
    """Return the outcome of a token that was not found. ``evidence.status`` is ignored.

    ``scans`` is keyed by epoch, and ``end`` is the end of WAL before the scans.
    """
    read = [f"the token is not in the WAL of epoch {e}, read from {scan.start}" for e, scan in sorted(scans.items())]
    ranges = {
        e: (start_lsn, end_lsn)
        for e, start_lsn, end_lsn in _iter_epoch_ranges(evidence.current_epoch, evidence.history, end)
    }
    epoch = query.epoch
    if any(scan.is_nontransactional for scan in scans.values()):
        return _build_answer(query, "unknown.token-nontransactional")
    if epoch is None:
        return _build_answer(query, "unknown.token-not-found", *read)
    is_read = epoch not in ranges
    if not is_read:
        start_lsn = max(ranges[epoch][0], _get_scan_start(query))
        end_lsn = ranges[epoch][1]
        is_read = start_lsn >= end_lsn or (epoch in scans and scans[epoch].start <= start_lsn)
    if epoch == evidence.current_epoch:
        return _build_answer(query, "unknown.token-not-yet", *read, is_present=False if is_read else None)
    if not is_read:
        return _build_answer(query, "unknown.token-wal-unavailable", *read)
    proof, missing = prove_no_unlisted_commits(epoch, evidence)
    if proof is None:
        return _build_answer(query, "unknown.token-may-be-lost", *read, *missing, is_present=False)
    return _build_answer(query, "aborted.token-absent", *read, proof, is_present=False)


def _get_scan_start(query: AppTokenQuery) -> Lsn:
    return Lsn(0) if query.lsn is None else Lsn(query.lsn - SLACK_BYTES)


def _build_answer(query: AppTokenQuery, rule: str, *evidence: str, is_present: bool | None = None) -> OutcomeResult:
    outcome, reason = APP_TOKEN_RULES[rule]
    return OutcomeResult(None, query.epoch, outcome, rule, reason, is_present, evidence, token=query.token)
