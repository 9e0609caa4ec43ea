"""Classification of lost commits by the response that their clients received.

See docs/internals/incident-analysis.md#what-the-client-was-told.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from pydantic import ValidationError

from holdfast.accounting.loss_proof import was_quorum_required
from holdfast.core.model.client_response import (
    ANSWERED_EVENT,
    INTERRUPTED_EVENT,
    AbsentAnswers,
    ClientResponse,
    InterruptedCommits,
    build_answer_key,
)
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX
from holdfast.core.model.event import Event
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport
from holdfast.core.model.quoting import format_name
from holdfast.dcs.event_order import find_scope, find_subpartition
from holdfast.dcs.interface import MAX_EVENTS

_PROXY_EVIDENCE: Final = (INTERRUPTED_EVENT, "durability.weakened")


def classify_responses(
    reports: Sequence[LostTransactionReport], events: Sequence[Event]
) -> list[LostTransactionReport]:
    """Return the reports with each ``client_response`` set. ``events`` is the entire event log, or else empty."""
    by_epoch: dict[int, list[LostTransaction]] = defaultdict(list)
    for report in reports:
        for transaction in report.transactions:
            by_epoch[report.get_timeline(transaction)].append(transaction)
    evidence = {epoch: _EpochEvidence(epoch, lost, events) for epoch, lost in by_epoch.items()}

    def classify(report: LostTransactionReport, lost: LostTransaction) -> LostTransaction:
        return replace(lost, client_response=evidence[report.get_timeline(lost)].classify(lost))

    return [replace(a, transactions=tuple(classify(a, t) for t in a.transactions)) for a in reports]


class _EpochEvidence:
    """The records that concern the lost commits of one epoch."""

    def __init__(self, epoch: int, lost: Sequence[LostTransaction], events: Sequence[Event]) -> None:
        self._epoch = epoch
        self._is_complete = _reaches_back(events, epoch)
        self._is_complete &= not any(_is_rebuild(e) and e.epoch > epoch + 1 for e in events)
        self._answered: set[str] = set()
        for answers in self._read(events, ANSWERED_EVENT, AbsentAnswers):
            self._answered.update(answers.keys)
            self._is_complete &= not answers.is_truncated

        self._responses: dict[str, ClientResponse] = {}
        self._interrupted_databases: set[str] = set()
        for commits in self._read(events, INTERRUPTED_EVENT, InterruptedCommits):
            # The first record makes a token public, so any proxy could have written a later one.
            self._responses = commits.tokens | self._responses
            self._interrupted_databases.update(commits.untracked)

        ordered = sorted(lost, key=lambda t: t.lsn)
        self._last_lsns = {_get_backend(t.commit_token): t.lsn for t in ordered if t.commit_token is not None}
        weakened = (e for e in events if e.kind == "durability.weakened" and e.epoch == epoch)
        self._opt_outs = {str(e.detail["user"]) for e in weakened if "user" in e.detail}
        """Roles that a proxy has seen lower synchronous_commit. Other weakenings say nothing about its clients."""

        later = [e for e in events if e.epoch > epoch]
        successor = min((e.epoch for e in later if e.kind == "epoch.serving"), default=epoch)
        limited = (e for e in events if e.kind == "events.limited" and epoch <= e.epoch <= successor)
        self._is_complete &= not any(e.detail.get("limited_kind") in _PROXY_EVIDENCE for e in limited)
        self._is_successor_local = successor > epoch and not any(
            e.kind in ("region.fenced", "region.demoted") and epoch <= e.epoch < successor for e in events
        )
        self._is_synchronous = was_quorum_required(events, range(epoch + 1, successor + 1))
        self._has_lost_proxy = any(e.kind == "proxy.lost" and e.epoch == successor for e in later)

    def _read[Record: (InterruptedCommits, AbsentAnswers)](
        self, events: Sequence[Event], kind: str, record_type: type[Record]
    ) -> Iterator[Record]:
        for event in events:
            if event.kind == kind and event.detail.get("commit_epoch") == self._epoch:
                try:
                    yield record_type.model_validate(event.detail)
                except ValidationError:
                    self._is_complete = False

    def classify(self, lost: LostTransaction) -> ClientResponse:
        """Return the response that is recorded for this commit, or else the one that the circumstances allow."""
        token = lost.commit_token
        if token is not None and token in self._responses:
            return self._responses[token]
        if token is not None and build_answer_key("commit", token) in self._answered:
            return ClientResponse.ROLLED_BACK_OR_REPLAYED
        if self._answered and not self._answered.isdisjoint(_list_lookup_keys(lost)):
            return ClientResponse.REPORTED_ABSENT
        if not self._is_complete:
            return ClientResponse.NOT_RECORDED
        if lost.client is None:
            return self._classify_untracked(lost)
        if token is None:  # the report is from a release that did not keep the token
            return ClientResponse.NOT_RECORDED
        if lost.lsn < self._last_lsns[_get_backend(token)]:  # the backend went on, so this commit did complete
            return ClientResponse.POSSIBLY_COMMITTED
        if not self._is_successor_local:  # the lookups are in the other region's event log
            return ClientResponse.NOT_RECORDED
        if self._is_synchronous and lost.client.user not in self._opt_outs:
            return ClientResponse.AWAITED_QUORUM
        return ClientResponse.POSSIBLY_COMMITTED

    def _classify_untracked(self, lost: LostTransaction) -> ClientResponse:
        """Classify a commit without a token. The WAL does not tell whether it came through a proxy."""
        if any(_may_be_in_database(lost, database) for database in self._interrupted_databases):
            return ClientResponse.NOT_RECORDED
        if self._is_synchronous and not self._opt_outs and self._has_lost_proxy:
            return ClientResponse.AWAITED_QUORUM
        return ClientResponse.POSSIBLY_COMMITTED


def _reaches_back(events: Sequence[Event], epoch: int) -> bool:
    """Return whether the partitions with evidence still have ``epoch``. Each loses its oldest events first."""
    evidence = [e for e in events if not find_subpartition(e)]
    sizes = Counter(map(_identify_writers, evidence))
    # A weakening can be recorded for an epoch that has already ended.
    early = (e for e in evidence if 0 < e.epoch <= epoch and e.kind != "durability.weakened")
    reaching = set(map(_identify_writers, early))
    return bool(reaching) and all(writers in reaching or size < MAX_EVENTS for writers, size in sizes.items())


def _identify_writers(event: Event) -> tuple[bool, str]:
    return event.source.startswith(PROXY_SOURCE_PREFIX), find_scope(event)


def _is_rebuild(event: Event) -> bool:
    """Return whether ``holdfast cluster dcs rebuild`` wrote the event, so that any earlier one may be missing."""
    return event.kind == "epoch.opened" and event.detail.keys().isdisjoint(("quorum", "overruled_nodes"))


def _get_backend(token: str) -> tuple[str, str]:
    """Return the parts of a token that identify the backend."""
    return token.partition("-")[0], token.rpartition("-")[2]


def _list_lookup_keys(lost: LostTransaction) -> list[str]:
    xid_keys = [build_answer_key("xid", str(xid)) for xid in (lost.xid, *lost.subxids)]
    return [*xid_keys, *(build_answer_key("application", token) for token in lost.tokens)]


def _may_be_in_database(lost: LostTransaction, database: str) -> bool:
    named = [name for name in lost.relations if "." in name]
    return not named or any(name.startswith(f"{format_name(database)}.") for name in named)
