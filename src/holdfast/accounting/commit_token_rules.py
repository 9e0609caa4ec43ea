"""Outcome of a commit that the proxy tracked with a token, according to the current primary's WAL.

The primary has an earlier epoch's WAL up to the divergence point; a commit that is not in that part will never become
visible. Within the current epoch, the result is final once the committing backend has exited.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.core.model.commit_token import TokenQuery, TokenResult
from holdfast.core.model.lsn import Lsn, TimelineHistory, find_timeline_starts
from holdfast.core.model.outcome import TransactionOutcome

MAX_SCAN_BYTES: Final = 256 * 1024 * 1024
"""WAL scanned per lookup, counted back from the end of the epoch. This takes about a second."""

TOKEN_RULES: Final[Mapping[str, tuple[TransactionOutcome, str]]] = {
    "token.committed": (TransactionOutcome.COMMITTED, "the primary's WAL has its token and its confirmed commit"),
    "token.rolled-back": (TransactionOutcome.ABORTED, "the primary's WAL has its token but no commit"),
    "token.absent": (TransactionOutcome.ABORTED, "the primary's WAL does not have its token"),
    "token.abandoned-timeline": (TransactionOutcome.ABORTED, "its epoch is not in the primary's timeline history"),
    "token.running": (TransactionOutcome.IN_PROGRESS, "the committing backend is still running"),
    "token.unconfirmed": (TransactionOutcome.IN_PROGRESS, "the standbys did not confirm the primary's WAL in time"),
    "token.early": (TransactionOutcome.IN_PROGRESS, "the primary of its epoch does not accept writes yet"),
    "token.wal-unavailable": (TransactionOutcome.UNKNOWN, "the required WAL was removed or exceeds the scan limit"),
    "token.pid-unknown": (TransactionOutcome.UNKNOWN, "its backend may still be running: give the PID in the token"),
}
"""Outcome and description of each rule."""


@dataclass(frozen=True, slots=True)
class WalRange:
    """WAL range to scan on ``timeline``. ``next_timeline`` is its successor, or None if it is the current one."""

    timeline: int
    next_timeline: int | None
    start: Lsn
    end: Lsn


@dataclass(frozen=True, slots=True)
class TokenScan:
    """Result of a scan: the XID of each token, and those of them that committed, including subtransactions.

    WAL before ``start`` was not available.
    """

    start: Lsn
    xids: Mapping[str, int]
    committed: Collection[int]


@dataclass(frozen=True, slots=True)
class TokenEvidence:
    """Evidence from the primary of ``current_epoch``. ``scans`` is keyed by epoch.

    ``running_pids`` are the queried backends that still run, and ``is_confirmed`` is true if the quorum has confirmed
    the WAL. ``running_pids`` must be read before ``is_confirmed`` is determined and before the WAL is scanned.
    """

    current_epoch: int
    history: TimelineHistory
    is_confirmed: bool
    running_pids: frozenset[int]
    scans: Mapping[int, TokenScan]


def plan_token_scan(
    queries: Iterable[TokenQuery], current_epoch: int, history: TimelineHistory, end: Lsn
) -> dict[int, WalRange]:
    """Return the WAL range to scan for each queried epoch. ``end`` is the current end of WAL."""
    starts = find_timeline_starts(current_epoch, history)
    first: dict[int, Lsn] = {}
    for query in (query for query in queries if query.epoch in starts):
        start_lsn = max(query.after_lsn, starts[query.epoch])
        first[query.epoch] = min(start_lsn, first.get(query.epoch, start_lsn))
    ranges = {}
    for epoch, start in first.items():
        next_epoch = next((other for other in starts if other > epoch), None)
        end_lsn = end if next_epoch is None else starts[next_epoch]
        ranges[epoch] = WalRange(epoch, next_epoch, Lsn(max(start, end_lsn - MAX_SCAN_BYTES)), end_lsn)
    return ranges


def decide_token(query: TokenQuery, evidence: TokenEvidence) -> TokenResult:
    """Return the outcome of one tracked commit, with the rule of `TOKEN_RULES` that has decided it."""
    if query.epoch > evidence.current_epoch:
        return _build_answer(query, "token.early")
    is_current_epoch = query.epoch == evidence.current_epoch
    if is_current_epoch and (query.pid <= 0 or not query.token.endswith(f"-{query.pid}")):
        # Even a commit in the scan proves nothing: it may have been written after the quorum confirmed the WAL.
        return _build_answer(query, "token.pid-unknown")
    if is_current_epoch and query.pid in evidence.running_pids:
        return _build_answer(query, "token.running")
    if not evidence.is_confirmed:
        return _build_answer(query, "token.unconfirmed")
    starts = find_timeline_starts(evidence.current_epoch, evidence.history)
    if query.epoch not in starts:
        return _build_answer(query, "token.abandoned-timeline")
    scan = evidence.scans.get(query.epoch)
    if scan is not None and (xid := scan.xids.get(query.token)) is not None:
        return _build_answer(query, "token.committed" if xid in scan.committed else "token.rolled-back", xid)
    if scan is None or max(query.after_lsn, starts[query.epoch]) < scan.start:
        return _build_answer(query, "token.wal-unavailable")
    return _build_answer(query, "token.absent")


def _build_answer(query: TokenQuery, rule: str, xid: int | None = None) -> TokenResult:
    outcome, reason = TOKEN_RULES[rule]
    return TokenResult(query.token, outcome, rule, reason, xid)
