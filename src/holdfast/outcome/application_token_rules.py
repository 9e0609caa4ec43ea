"""What became of a transaction that an application has given a token of its own. Pure.

The application writes the token into the log of the transaction (docs/outcomes.md), so that the log has it if and only
if it can have the commit. Where the log or a list of lost transactions has it, so is the transaction's id, and
`core.outcome` says the rest; where neither has it, what was read decides whether that tells anything.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.model.errors import ConfigurationError
from holdfast.model.lost_transactions import LostTransactionReport
from holdfast.model.lsn import Lsn, TimelineHistory
from holdfast.model.outcome import AppTokenQuery, OutcomeResult, TransactionOutcome, widen_xid
from holdfast.outcome.commit_token_rules import MAX_SCAN_BYTES, WalRange
from holdfast.outcome.rules import OutcomeEvidence, prove_no_unlisted_commits

SLACK_BYTES: Final = 64 * 1024
"""A message ends where the server says that it is; how far it may begin before that, with all that lies between."""
MAX_RESOLVED_TRANSACTIONS: Final = 5
"""Transactions with one token of which is found out what became of them; the newest ones, if there are more."""

APP_TOKEN_RULES: Final[Mapping[str, tuple[TransactionOutcome, str]]] = {
    "aborted.token-absent": (
        TransactionOutcome.ABORTED,
        "no log that could have it has the token, and no old primary committed it beyond the fork for a client",
    ),
    "unknown.token-ambiguous": (
        TransactionOutcome.UNKNOWN,
        "several transactions have the token, and did not end alike: say in which epoch (--epoch) the one meant was",
    ),
    "unknown.token-nontransactional": (
        TransactionOutcome.UNKNOWN,
        "the token was written outside of its transaction: pg_logical_emit_message has to be given true first",
    ),
    "unknown.token-not-found": (
        TransactionOutcome.UNKNOWN,
        "what was read of the log does not have the token: say in which epoch it was written (--epoch)",
    ),
    "unknown.token-not-yet": (
        TransactionOutcome.UNKNOWN,
        "the log of the present epoch does not have the token so far; who wrote it may still be at work",
    ),
    "unknown.token-wal-unavailable": (
        TransactionOutcome.UNKNOWN,
        "the log of that epoch is not kept from its beginning, or is more than is read for an answer: say where the "
        "token was written (--lsn)",
    ),
    "unknown.token-may-be-lost": (
        TransactionOutcome.UNKNOWN,
        "what is left of that epoch does not have the token; whether its primary had committed it beyond is not known",
    ),
}
"""Of answers that no transaction's id decides: what it is, and what the rule is for."""


@dataclass(frozen=True, slots=True)
class AppTokenScan:
    """What a stretch of log, read from ``start`` on, has of a token: the xids (32 bits) of its transactions.

    ``is_loose``: it has the token in a message that belongs to no transaction.
    """

    start: Lsn
    xids: tuple[int, ...] = ()
    is_nontransactional: bool = False


@dataclass(frozen=True, slots=True)
class TokenMatch:
    """A transaction that has a token: ``xid`` has 64 bits."""

    epoch: int
    xid: int


def plan_app_token_scan(
    query: AppTokenQuery, current_epoch: int, history: TimelineHistory, end: Lsn, epoch_starts: Mapping[int, Lsn]
) -> tuple[WalRange, ...]:
    """What has to be read for a token, the newest first. ``end`` is how far the log goes now.

    ``starts``: where each epoch begins, as far as that is known. Raises ConfigurationError for an epoch to come.
    """
    if query.epoch is not None and query.epoch > current_epoch:
        raise ConfigurationError(
            f"epoch {query.epoch} has not begun: the present one is {current_epoch} (`holdfast incident list` shows all)"
        )
    ranges: list[WalRange] = []
    remaining_bytes, next_epoch = MAX_SCAN_BYTES, None
    for epoch, start_lsn, end_lsn in _iter_epoch_ranges(current_epoch, history, end, epoch_starts):
        start = Lsn(max(start_lsn, _get_scan_start(query), end_lsn - remaining_bytes))
        if query.epoch in (None, epoch) and start < end_lsn:
            ranges.append(WalRange(epoch, next_epoch, start, end_lsn))
            remaining_bytes -= end_lsn - start
        next_epoch = epoch
        if remaining_bytes <= 0:
            break
    return tuple(ranges)


def _iter_epoch_ranges(
    current_epoch: int, history: TimelineHistory, end: Lsn, epoch_starts: Mapping[int, Lsn]
) -> Iterable[tuple[int, Lsn, Lsn]]:
    """The epochs whose log the present one has, the newest first: each with where it begins and where it was left."""
    end_lsn = end
    switches = sorted((s for s in history if s.timeline < current_epoch), key=lambda s: s.timeline, reverse=True)
    for epoch, before in zip((current_epoch, *(s.timeline for s in switches)), (*switches, None), strict=True):
        start_lsn = epoch_starts.get(epoch, Lsn(0)) if before is None else before.switch_lsn
        yield epoch, start_lsn, end_lsn
        end_lsn = start_lsn


def find_token_matches(
    query: AppTokenQuery,
    scans: Mapping[int, AppTokenScan],
    lost_reports: Iterable[LostTransactionReport],
    next_xids: Mapping[int, int],
    current_next_xid: int,
) -> tuple[TokenMatch, ...]:
    """The transactions that have a token. ``next_xids``: which id (64 bits) each epoch began with, where known.

    ``newest``: the next one of the present primary.
    """
    matches = [(epoch, xid) for epoch, scan in scans.items() for xid in scan.xids]
    matches += [(a.timeline, t.xid) for a in lost_reports for t in a.transactions if query.token in t.tokens]

    def near(epoch: int) -> int:
        return next((first for later, first in sorted(next_xids.items()) if later > epoch), current_next_xid)

    wide = {TokenMatch(epoch, widen_xid(xid, near(epoch))) for epoch, xid in matches if query.epoch in (None, epoch)}
    return tuple(sorted(wide, key=lambda s: (s.epoch, s.xid)))


def decide_matched(token: str, matches: Sequence[TokenMatch], answers: Sequence[OutcomeResult]) -> OutcomeResult:
    """The answer of a token that transactions have: ``answers`` say what became of them, the newest last."""
    lines = tuple(
        f"transaction {s.xid} of epoch {s.epoch} has the token: {a.outcome.value}"
        for s, a in zip(matches[-len(answers) :], answers, strict=True)
    )
    if len(matches) > len(answers):
        lines = (f"{len(matches)} transactions have the token; the newest of them:", *lines)
    relevant = [a for a in answers if a.outcome is not TransactionOutcome.ABORTED] or [answers[-1]]
    if len({a.outcome for a in relevant}) > 1 or len(matches) > len(answers):
        outcome, reason = APP_TOKEN_RULES["unknown.token-ambiguous"]
        return OutcomeResult(None, None, outcome, "unknown.token-ambiguous", reason, None, lines, token=token)
    return replace(relevant[-1], token=token, evidence=(*lines, *relevant[-1].evidence))


def decide_absent(
    query: AppTokenQuery, scans: Mapping[int, AppTokenScan], evidence: OutcomeEvidence, end: Lsn
) -> OutcomeResult:
    """The answer of a token that no transaction is known to have; of the evidence all counts but the status.

    ``found`` is what was read, by epoch, and ``end`` how far the log went before.
    """
    read = [f"the log of epoch {e} was read from {f.start} on, and does not have it" for e, f in sorted(scans.items())]
    epoch_starts = {start.epoch: start.divergence_lsn for start in evidence.epoch_starts}
    ranges = {
        e: (start_lsn, end_lsn)
        for e, start_lsn, end_lsn in _iter_epoch_ranges(evidence.current_epoch, evidence.history, end, epoch_starts)
    }
    epoch = query.epoch
    if any(scan.is_nontransactional for scan in scans.values()):
        return _build_answer(query, "unknown.token-nontransactional")
    if epoch is None:
        return _build_answer(query, "unknown.token-not-found", *read)
    is_read = epoch not in ranges
    if not is_read:
        start_lsn, end_lsn = max(ranges[epoch][0], _get_scan_start(query)), ranges[epoch][1]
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
    """From where on the log may have the token."""
    return Lsn(0) if query.lsn is None else Lsn(max(0, query.lsn - SLACK_BYTES))


def _build_answer(query: AppTokenQuery, rule: str, *evidence: str, is_present: bool | None = None) -> OutcomeResult:
    outcome, reason = APP_TOKEN_RULES[rule]
    return OutcomeResult(None, query.epoch, outcome, rule, reason, is_present, evidence, token=query.token)
