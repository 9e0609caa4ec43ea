"""Classification of lost commits, from the events that proxies and agents write."""

from dataclasses import replace

import pytest

from holdfast.accounting.answer_log import MAX_ANSWER_EVENTS, AnswerLog
from holdfast.accounting.client_responses import classify_responses
from holdfast.accounting.loss_proof import assess_losses, describe_lost_commits
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.client_response import INTERRUPTED_EVENT, ClientResponse, build_answer_key
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX
from holdfast.core.model.event import Event
from holdfast.core.model.lost_transactions import LostTransaction
from holdfast.core.model.lsn import Lsn
from holdfast.dcs.interface import MAX_EVENTS
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast.features.incident.reconcile.rules import LostChange, RowImage, classify_entry, classify_lost_changes
from holdfast.proxy.endpoint.interrupted_commits import InterruptedCommit, InterruptedCommitLog
from holdfast_lab.memory_dcs import MemoryDcs
from tests.unit.accounting.test_loss_proof import (
    ASYNC,
    CLIENT_WRITE,
    FAILOVER,
    QUORUM,
    SERVING,
    UNLOGGED,
    WEAKENED,
    opened,
    report,
    serving,
)

UNTRACKED = replace(CLIENT_WRITE, committed_at="1970-01-01 00:10:00.0 UTC")
TOKEN = "ab-1-77"
TRACKED = replace(UNTRACKED, client=ClientIdentity("shop", "app"), commit_token=TOKEN)
ASYNC_FAILOVER = [SERVING, opened(2, ASYNC), serving(2, "n2")]
NO_TRIGGER = replace(WEAKENED, detail={"reason": 'database "app" lacks the event trigger holdfast_subscriptions'})
LOST_PROXY = Event(3, "n2", "proxy.lost", 2)


def record(response: ClientResponse, *commits: InterruptedCommit) -> list[Event]:
    events: list[Event] = []
    log = InterruptedCommitLog(lambda detail: events.append(Event(3, "proxy", INTERRUPTED_EVENT, 2, None, detail)))
    for commit in commits:
        log.add(commit, response)
    log.flush()
    return events


def interrupted(database: str = "app", epoch: int = 1) -> Event:
    """Return the record of an interrupted commit that has no token."""
    (event,) = record(ClientResponse.OUTCOME_UNKNOWN, InterruptedCommit(epoch, (), database, 0))
    return event


def classify(events: list[Event], *lost: LostTransaction) -> list[str]:
    return [t.client_response for t in classify_responses([report(*lost)], events)[0].transactions]


@pytest.mark.parametrize(
    ("events", "lost", "expected"),
    [
        (FAILOVER, UNTRACKED, "possibly_committed"),
        ([*FAILOVER, LOST_PROXY], UNTRACKED, "awaited_quorum"),
        ([*ASYNC_FAILOVER, LOST_PROXY], UNTRACKED, "possibly_committed"),
        ([*FAILOVER, interrupted()], UNTRACKED, "not_recorded"),
        ([*FAILOVER, interrupted(database="other")], UNTRACKED, "possibly_committed"),
        ([*FAILOVER, interrupted(epoch=2)], UNTRACKED, "possibly_committed"),
        ([*ASYNC_FAILOVER, interrupted()], UNTRACKED, "not_recorded"),
        ([*ASYNC_FAILOVER, interrupted(), LOST_PROXY], TRACKED, "possibly_committed"),
        (FAILOVER, TRACKED, "awaited_quorum"),
        ([*FAILOVER, UNLOGGED], TRACKED, "awaited_quorum"),
        ([*FAILOVER, NO_TRIGGER], TRACKED, "awaited_quorum"),
        ([*FAILOVER, WEAKENED], TRACKED, "awaited_quorum"),
        ([*FAILOVER, WEAKENED, LOST_PROXY], UNTRACKED, "awaited_quorum"),
        ([*FAILOVER, replace(WEAKENED, detail={"user": "shop"})], TRACKED, "possibly_committed"),
        ([*FAILOVER, replace(WEAKENED, detail={"user": "batch"})], TRACKED, "awaited_quorum"),
        ([*ASYNC_FAILOVER, opened(3, None)], TRACKED, "not_recorded"),
        ([], UNTRACKED, "not_recorded"),
        ([SERVING, opened(2, None), serving(2, "n2")], TRACKED, "possibly_committed"),
        ([SERVING, opened(2, QUORUM)], TRACKED, "not_recorded"),
        ([*FAILOVER, replace(WEAKENED, epoch=2, detail={"user": "shop"})], TRACKED, "awaited_quorum"),
        ([*FAILOVER, Event(3, "n2", "region.demoted", 2)], TRACKED, "awaited_quorum"),
        ([Event(0, "n1", "agent.started", 0), *ASYNC_FAILOVER[1:]], TRACKED, "not_recorded"),
        ([*ASYNC_FAILOVER[1:], UNLOGGED], TRACKED, "not_recorded"),
        (ASYNC_FAILOVER, replace(TRACKED, commit_token=None), "not_recorded"),
        ([*FAILOVER, replace(interrupted(), detail={"commit_epoch": 1, "tokens": 1})], UNTRACKED, "not_recorded"),
    ],
)
def test_commit_without_own_record(events: list[Event], lost: LostTransaction, expected: str) -> None:
    assert classify(events, lost) == [expected]


def test_only_last_commit_of_each_backend_is_in_doubt_after_loss_of_region() -> None:
    second = replace(TRACKED, lsn=Lsn(120), commit_token="ab-2-77")
    other = replace(TRACKED, lsn=Lsn(130), commit_token="ab-3-78")
    restarted = replace(TRACKED, lsn=Lsn(140), commit_token="cd-4-78")
    events = [SERVING, Event(3, "n1", "region.fenced", 1), serving(5, "n1")]
    assert classify(events, TRACKED, second, other, restarted) == ["possibly_committed", *["not_recorded"] * 3]


def test_recorded_responses_prove_that_nothing_acknowledged_was_lost() -> None:
    tokens = [f"ab-{n}-{n}" for n in range(2500)]
    lost = [replace(TRACKED, xid=n, commit_token=token) for n, token in enumerate(tokens)]
    commits = [InterruptedCommit(1, [token], None, 0) for token in tokens]
    events = [*FAILOVER, *record(ClientResponse.ROLLED_BACK, *commits[1:])]
    assert not assess_losses(events, classify_responses([report(*lost)], events), [], 2).nothing_lost
    events += record(ClientResponse.REPLAYED, commits[0])
    assessment = assess_losses(events, classify_responses([report(*lost)], events), [], 2)
    assert assessment.nothing_lost
    assert describe_lost_commits(assessment.responses).endswith(
        "2,499 reported as rolled back, 1 replayed by the proxy."
    )


async def test_lookups_are_recorded_up_to_a_limit_and_then_count_as_missing() -> None:
    dcs = MemoryDcs("main")
    answers = AnswerLog(dcs)
    keys = [build_answer_key("commit", TOKEN), build_answer_key("xid", "9"), build_answer_key("application", "a")]
    await answers.record(2, 1, keys)
    lost = (TRACKED, replace(UNTRACKED, subxids=(9,)), replace(UNTRACKED, tokens=("a",)), UNTRACKED)
    recorded = ["rolled_back_or_replayed", "reported_absent", "reported_absent"]
    assert classify([*ASYNC_FAILOVER, *await dcs.read_events()], *lost) == [*recorded, "possibly_committed"]
    for number in range(MAX_ANSWER_EVENTS + 10):
        await answers.record(2, 1, [str(number)])
    events = await dcs.read_events()
    assert len(events) == MAX_ANSWER_EVENTS + 1
    assert classify([*ASYNC_FAILOVER, *events], *lost) == [*recorded, "not_recorded"]


@pytest.mark.parametrize(
    ("response", "has_second_row", "rule"),
    [
        (ClientResponse.ROLLED_BACK, False, "review.possibly-repeated"),
        (ClientResponse.OUTCOME_UNKNOWN, True, "review.possibly-repeated"),
        (ClientResponse.OUTCOME_UNKNOWN, False, "reapply.in-ledger"),
        (ClientResponse.POSSIBLY_COMMITTED, True, "reapply.in-ledger"),
    ],
)
def test_reconcile_does_not_reapply_repeated_payment(response: ClientResponse, has_second_row: bool, rule: str) -> None:
    lost = [LostChange(0, None, RowImage(b"first", ("500",)), response=response)]
    current = [RowImage(b"second", ("500",))] if has_second_row else []
    assert classify_entry(("500",), lost, current, is_unique=False, is_complete=True) == rule
    assert classify_lost_changes([("500",)], lost, current, is_unique=False) == [rule]


def test_only_untracked_commits_selected_by_default_get_a_warning() -> None:
    lost = report(replace(UNTRACKED, xid=1), replace(UNTRACKED, xid=2), replace(TRACKED, xid=3))
    selection = Selection(excluded=frozenset({2}))
    (warning,) = selection.list_warnings(classify_responses([lost], [*FAILOVER, WEAKENED]))
    assert warning.endswith("--exclude 1")
    assert selection.list_warnings(classify_responses([lost], [*FAILOVER, LOST_PROXY])) == []


@pytest.mark.parametrize(
    ("kind", "epoch", "expected"),
    [
        (INTERRUPTED_EVENT, 1, "not_recorded"),
        (INTERRUPTED_EVENT, 2, "not_recorded"),
        (INTERRUPTED_EVENT, 3, "possibly_committed"),
        ("durability.weakened", 1, "not_recorded"),
        ("session.ended", 1, "possibly_committed"),
    ],
)
def test_omitted_events_leave_the_response_unknown(kind: str, epoch: int, expected: str) -> None:
    limited = Event(3, "proxy", "events.limited", epoch, None, {"limited_kind": kind})
    assert classify([*ASYNC_FAILOVER, limited], TRACKED) == [expected]


def test_old_event_of_another_partition_does_not_show_that_nothing_was_trimmed() -> None:
    audited = Event(0, "n1", "policy.changed", 1, None, {"author": "root"})
    assert classify([audited, *ASYNC_FAILOVER[1:]], TRACKED) == ["not_recorded"]
    flood = [Event(4, f"{PROXY_SOURCE_PREFIX}a", INTERRUPTED_EVENT, 2)] * MAX_EVENTS
    assert classify([*ASYNC_FAILOVER, *flood], TRACKED) == ["not_recorded"]
    assert classify([*ASYNC_FAILOVER, *flood[1:]], TRACKED) == ["possibly_committed"]


def test_later_record_cannot_restore_a_replayed_commit() -> None:
    assert TRACKED.commit_token is not None
    commit = InterruptedCommit(1, [TRACKED.commit_token], None, 0)
    events = [*record(ClientResponse.REPLAYED, commit), *record(ClientResponse.POSSIBLY_COMMITTED, commit)]
    assert classify([*ASYNC_FAILOVER, *events], TRACKED) == ["replayed"]


def test_old_event_of_a_proxy_does_not_show_that_a_sidecar_has_lost_none() -> None:
    early = Event(0, f"{PROXY_SOURCE_PREFIX}a", "clients.held", 1)
    flood = [Event(4, f"{PROXY_SOURCE_PREFIX}app@a", INTERRUPTED_EVENT, 2)] * MAX_EVENTS
    assert classify([early, *ASYNC_FAILOVER, *flood], TRACKED) == ["not_recorded"]
