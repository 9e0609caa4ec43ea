"""What became of a transaction that was to carry a token, by the log of the present primary. Pure.

The primary of a later epoch has the log of an earlier one up to where it left it: a commit that is not in that part is
in no history that anybody will see. Within one epoch the answer is sure once the session that was to commit has ended.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.model.commit_token import TokenQuery, TokenResult
from holdfast.model.lsn import Lsn, TimelineHistory
from holdfast.model.outcome import TransactionOutcome

MAX_SCAN_BYTES: Final = 256 * 1024 * 1024
"""Of log that is read for one answer, up to where the epoch ended: about a second."""

TOKEN_RULES: Final[Mapping[str, tuple[TransactionOutcome, str]]] = {
    "token.committed": (
        TransactionOutcome.COMMITTED,
        "the log of the present primary has its token and its commit, confirmed",
    ),
    "token.rolled-back": (
        TransactionOutcome.ABORTED,
        "the log of the present primary has its token, and no commit after it",
    ),
    "token.absent": (TransactionOutcome.ABORTED, "the log of the present primary does not have its token"),
    "token.abandoned-timeline": (
        TransactionOutcome.ABORTED,
        "the present primary has nothing of the epoch in which it was sent",
    ),
    "token.running": (TransactionOutcome.IN_PROGRESS, "the session that was to commit it has not ended yet"),
    "token.unconfirmed": (TransactionOutcome.IN_PROGRESS, "nobody has confirmed in time what the present primary has"),
    "token.early": (TransactionOutcome.IN_PROGRESS, "the primary of the epoch in which it was sent does not serve yet"),
    "token.wal-unavailable": (
        TransactionOutcome.UNKNOWN,
        "the log from when it was sent is not kept any more, or more than is read for an answer",
    ),
}
"""Every answer has one of these: what it is, and what the rule is for."""


@dataclass(frozen=True, slots=True)
class WalRange:
    """A part of the log that has to be read: of ``timeline``, which ``next_timeline`` (None: nobody) goes on from."""

    timeline: int
    next_timeline: int | None
    start: Lsn
    end: Lsn


@dataclass(frozen=True, slots=True)
class TokenScan:
    """What a stretch holds: the xid of each token, and the xids (subtransactions too) that were committed.

    It was read from ``start`` on: what lies before is not kept.
    """

    start: Lsn
    xids: Mapping[str, int]
    committed: Collection[int]


@dataclass(frozen=True, slots=True)
class TokenEvidence:
    """``present`` is the epoch of the primary that was asked; ``running`` its server processes, as they were before
    ``is_confirmed`` was found out, and before the log was read. ``found`` has what was read, by epoch.
    """

    current_epoch: int
    history: TimelineHistory
    is_confirmed: bool
    running_pids: frozenset[int]
    scans: Mapping[int, TokenScan]


def plan_token_scan(
    queries: Iterable[TokenQuery],
    current_epoch: int,
    history: TimelineHistory,
    end: Lsn,
    epoch_starts: Mapping[int, Lsn],
) -> dict[int, WalRange]:
    """What has to be read, by the epoch of the questions. ``end`` is how far the log goes now.

    ``starts``: where each epoch begins, as far as that is known.
    """
    switches = {switch.timeline: switch.switch_lsn for switch in history}
    lineage = (*sorted(switches), current_epoch)
    first: dict[int, Lsn] = {}
    for query in queries:
        start_lsn = max(query.after_lsn, epoch_starts.get(query.epoch, Lsn(0)))
        first[query.epoch] = min(start_lsn, first.get(query.epoch, start_lsn))
    ranges = {}
    for epoch, start in first.items():
        end_lsn = end if epoch == current_epoch else switches.get(epoch)
        if end_lsn is None or epoch > current_epoch:
            continue
        next_epoch = next((other for other in lineage if other > epoch), None)
        ranges[epoch] = WalRange(epoch, next_epoch, max(start, Lsn(max(0, end_lsn - MAX_SCAN_BYTES))), end_lsn)
    return ranges


def decide_token(query: TokenQuery, evidence: TokenEvidence, epoch_starts: Mapping[int, Lsn]) -> TokenResult:
    """The answer to one question."""
    if query.epoch > evidence.current_epoch:
        return _build_answer(query, "token.early")
    is_current_epoch = query.epoch == evidence.current_epoch
    if is_current_epoch and query.pid in evidence.running_pids:
        return _build_answer(query, "token.running")
    if not evidence.is_confirmed:
        return _build_answer(query, "token.unconfirmed")
    if not is_current_epoch and query.epoch not in {switch.timeline for switch in evidence.history}:
        return _build_answer(query, "token.abandoned-timeline")
    scan = evidence.scans.get(query.epoch)
    xid = None if scan is None else scan.xids.get(query.token)
    if scan is not None and xid is not None:
        return _build_answer(query, "token.committed" if xid in scan.committed else "token.rolled-back", xid)
    start_lsn = max(query.after_lsn, epoch_starts.get(query.epoch, Lsn(0)))
    if scan is None or start_lsn < scan.start:
        return _build_answer(query, "token.wal-unavailable")
    return _build_answer(query, "token.absent")


def _build_answer(query: TokenQuery, rule: str, xid: int | None = None) -> TokenResult:
    outcome, reason = TOKEN_RULES[rule]
    return TokenResult(query.token, outcome, rule, reason, xid)
