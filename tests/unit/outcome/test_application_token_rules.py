"""A token of an application is found in the log or in a list, or what was read says what its absence tells."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.model.commit_token import MAX_APP_TOKEN_LENGTH, is_app_token, parse_token
from holdfast.model.errors import ConfigurationError
from holdfast.model.lsn import Lsn, TimelineSwitch
from holdfast.model.outcome import AppTokenQuery, EpochStart, OutcomeResult, TransactionOutcome, parse_lsn
from holdfast.outcome.application_token_rules import (
    APP_TOKEN_RULES,
    SLACK_BYTES,
    AppTokenScan,
    TokenMatch,
    decide_absent,
    decide_matched,
    find_token_matches,
    plan_app_token_scan,
)
from holdfast.outcome.commit_token_rules import MAX_SCAN_BYTES, WalRange
from tests.unit.outcome.test_rules import FORKED, LOCAL, QUORUM, SERVED, account, joined, lost, opened

PRESENT, END = 2, Lsn(0x300)
READ = {1: AppTokenScan(Lsn(0)), 2: AppTokenScan(Lsn(0x100))}
WHERE_EPOCHS_BEGIN = {start.epoch: start.divergence_lsn for start in FORKED.epoch_starts}


def stretches(question: AppTokenQuery, end: Lsn = END) -> tuple[WalRange, ...]:
    return plan_app_token_scan(question, PRESENT, FORKED.history, end, WHERE_EPOCHS_BEGIN)


def test_every_part_of_the_present_line_is_read_unless_the_epoch_is_known() -> None:
    newest, oldest = WalRange(2, None, Lsn(0x100), END), WalRange(1, 2, Lsn(0), Lsn(0x100))
    assert stretches(AppTokenQuery("a")) == (newest, oldest)
    assert stretches(AppTokenQuery("a", 2)) == (newest,)
    assert stretches(AppTokenQuery("a", 1)) == (oldest,)
    with pytest.raises(ConfigurationError, match="epoch 3 has not begun"):
        stretches(AppTokenQuery("a", 3))


def test_no_more_is_read_than_an_answer_is_worth_nor_before_the_token_can_be() -> None:
    far = Lsn(0x100 + 2 * MAX_SCAN_BYTES)
    assert stretches(AppTokenQuery("a"), far) == (WalRange(2, None, Lsn(far - MAX_SCAN_BYTES), far),)
    near = Lsn(far - 5)
    assert stretches(AppTokenQuery("a", None, near), far) == (WalRange(2, None, Lsn(near - SLACK_BYTES), far),)
    old = stretches(AppTokenQuery("a", 1, Lsn(0x80)), far)
    assert old == (WalRange(1, 2, Lsn(0), Lsn(0x100)),)  # of the budget nothing goes to other epochs


def seen(question: AppTokenQuery, found: dict[int, AppTokenScan], *lists: str) -> tuple[TokenMatch, ...]:
    listed = account(replace(lost(1005), tokens=lists))
    return find_token_matches(question, found, (listed,), {1: 700, 2: 1000}, 2**32 + 50)


def test_a_transaction_is_known_by_the_log_and_by_the_lists() -> None:
    assert seen(AppTokenQuery("a"), {1: AppTokenScan(Lsn(0), (900,)), 2: AppTokenScan(Lsn(0x100), (7, 2**32 - 1))}) == (
        TokenMatch(1, 900),
        TokenMatch(2, 2**32 - 1),
        TokenMatch(2, 2**32 + 7),
    )
    assert seen(AppTokenQuery("a"), READ, "b", "a") == (TokenMatch(1, 1005),)
    assert seen(AppTokenQuery("a"), READ, "b") == ()
    assert seen(AppTokenQuery("a", 2), {1: AppTokenScan(Lsn(0), (900,))}, "a") == ()  # of another epoch
    assert seen(AppTokenQuery("a"), {1: AppTokenScan(Lsn(0), (1005,))}, "a") == (
        TokenMatch(1, 1005),
    )  # one, told twice


def ended(xid: int, outcome: TransactionOutcome, rule: str = "x") -> OutcomeResult:
    return OutcomeResult(xid, 1, outcome, rule, "", outcome is TransactionOutcome.COMMITTED)


def test_what_was_tried_again_counts_and_what_ended_twice_is_not_told() -> None:
    two = (TokenMatch(1, 5), TokenMatch(1, 6))
    undone, done = ended(5, TransactionOutcome.ABORTED), ended(6, TransactionOutcome.COMMITTED)
    answer = decide_matched("a", two, (undone, done))
    assert (answer.xid, answer.outcome, answer.token) == (6, TransactionOutcome.COMMITTED, "a")
    assert answer.evidence[0] == "transaction 5 of epoch 1 has the token: aborted"
    assert (
        decide_matched("a", two, (ended(5, TransactionOutcome.COMMITTED), done)).outcome is TransactionOutcome.COMMITTED
    )
    assert (
        decide_matched("a", two, (undone, ended(6, TransactionOutcome.ABORTED))).outcome is TransactionOutcome.ABORTED
    )
    twice = decide_matched("a", two, (ended(5, TransactionOutcome.LOST), done))
    assert (twice.rule, twice.xid, len(twice.evidence)) == ("unknown.token-ambiguous", None, 2)
    many = tuple(TokenMatch(1, xid) for xid in range(9))
    assert decide_matched("a", many, (done,)).rule == "unknown.token-ambiguous"


def absent(question: AppTokenQuery, found: dict[int, AppTokenScan] = READ, **changes: object) -> OutcomeResult:
    evidence = replace(FORKED, **{"lost_reports": (), **changes})  # type: ignore[arg-type]
    answer = decide_absent(question, found, evidence, END)
    assert (answer.outcome, answer.reason) == APP_TOKEN_RULES[answer.rule]
    assert (answer.xid, answer.token) == (None, "a")
    return answer


def test_absence_tells_only_of_an_epoch_that_is_over_and_wholly_read() -> None:
    of_1 = AppTokenQuery("a", 1)
    assert absent(of_1, events=(*SERVED, opened(2, QUORUM))).rule == "aborted.token-absent"
    weakened = replace(opened(1, QUORUM), kind="durability.weakened")
    assert absent(of_1, events=(*SERVED, weakened, opened(2, QUORUM))).rule == "unknown.token-may-be-lost"
    assert absent(of_1, lost_reports=(account(lost(1005)),)).rule == "aborted.token-absent"
    assert absent(of_1, events=(*SERVED, joined(2, "n1", 1, "0/F0"))).rule == "aborted.token-absent"
    assert absent(of_1, events=(*SERVED, opened(2, LOCAL))).rule == "unknown.token-may-be-lost"
    assert absent(of_1, lost_reports=(account(unread="torn"),)).rule == "unknown.token-may-be-lost"
    assert absent(of_1, {1: AppTokenScan(Lsn(0x40))}).rule == "unknown.token-wal-unavailable"
    assert absent(of_1, {}).rule == "unknown.token-wal-unavailable"
    beyond = AppTokenQuery("a", 1, Lsn(0x100 + SLACK_BYTES))  # nothing of it can be in the present line
    assert absent(beyond, {}, events=(*SERVED, opened(2, QUORUM))).rule == "aborted.token-absent"


def test_absence_tells_nothing_of_who_is_still_at_work_nor_of_an_epoch_that_is_not_known() -> None:
    assert (absent(AppTokenQuery("a", 2)).rule, absent(AppTokenQuery("a", 2)).is_present) == (
        "unknown.token-not-yet",
        False,
    )
    assert absent(AppTokenQuery("a", 2), {2: AppTokenScan(Lsn(0x200))}).is_present is None
    answer = absent(AppTokenQuery("a"))
    assert (answer.rule, answer.is_present, len(answer.evidence)) == ("unknown.token-not-found", None, 2)
    assert absent(AppTokenQuery("a", 1), {1: AppTokenScan(Lsn(0), (), True)}).rule == "unknown.token-nontransactional"


def test_of_an_epoch_that_is_not_in_the_present_line_a_whole_list_decides() -> None:
    off = {
        "current_epoch": 3,
        "history": (TimelineSwitch(1, Lsn(0x100)),),
        "epoch_starts": (FORKED.epoch_starts[0], EpochStart(3, Lsn(0x100), 1000)),
    }
    assert absent(AppTokenQuery("a", 2), {}, **off).rule == "unknown.token-may-be-lost"
    led = (replace(SERVED[0], source="n2", epoch=2, detail={"leader": "n2"}),)
    listed = replace(account(lost(1005), node="n2", timeline=2), epoch=3)
    assert absent(AppTokenQuery("a", 2), {}, **off, events=led, lost_reports=(listed,)).rule == "aborted.token-absent"


@pytest.mark.parametrize("token", ["order-4711", "4711", "3f2a 0b:?", "x" * 200])
def test_what_can_be_a_token(token: str) -> None:
    assert parse_token(token) == token
    assert is_app_token(token)


@pytest.mark.parametrize(
    ("token", "says"),
    [
        ("", "empty"),
        ("x" * (MAX_APP_TOKEN_LENGTH + 1), "201 characters, but the maximum is 200"),
        ("ü", "ASCII"),
        ("a\n", "ASCII"),
    ],
)
def test_what_cannot_be_a_token_says_why(token: str, says: str) -> None:
    with pytest.raises(ConfigurationError, match=says):
        parse_token(token)
    assert not is_app_token(token)


def test_a_position_is_read_or_says_what_to_give() -> None:
    assert (parse_lsn(None), parse_lsn("0/5F")) == (None, Lsn(0x5F))
    with pytest.raises(ConfigurationError, match="pg_logical_emit_message returned"):
        parse_lsn("here")
