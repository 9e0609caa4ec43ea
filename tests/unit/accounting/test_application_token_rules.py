"""Transaction outcomes by application token."""

from dataclasses import replace

import pytest

from holdfast.accounting.application_token_rules import (
    APP_TOKEN_RULES,
    SLACK_BYTES,
    AppTokenScan,
    TokenMatch,
    decide_absent,
    decide_matched,
    find_token_matches,
    plan_app_token_scan,
)
from holdfast.accounting.commit_token_rules import MAX_SCAN_BYTES, WalRange
from holdfast.core.model.commit_token import MAX_APP_TOKEN_LENGTH, is_app_token, parse_token
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.lsn import Lsn, TimelineSwitch
from holdfast.core.model.outcome import AppTokenQuery, EpochStart, OutcomeResult, TransactionOutcome, parse_lsn
from tests.unit.accounting.test_rules import ASYNC, DIVERGED, QUORUM, SERVED, joined, lost, opened, report

CURRENT_EPOCH, END = 2, Lsn(0x300)
SCANS = {1: AppTokenScan(Lsn(0)), 2: AppTokenScan(Lsn(0x100))}


def plan_scan(query: AppTokenQuery, end: Lsn = END) -> tuple[WalRange, ...]:
    return plan_app_token_scan(query, CURRENT_EPOCH, DIVERGED.history, end)


def test_scan_covers_all_timelines_unless_epoch_is_given() -> None:
    newest, oldest = WalRange(2, None, Lsn(0x100), END), WalRange(1, 2, Lsn(0), Lsn(0x100))
    assert plan_scan(AppTokenQuery("a")) == (newest, oldest)
    assert plan_scan(AppTokenQuery("a", 2)) == (newest,)
    assert plan_scan(AppTokenQuery("a", 1)) == (oldest,)
    with pytest.raises(ConfigurationError, match="epoch 3 has not begun"):
        plan_scan(AppTokenQuery("a", 3))


def test_scan_is_bounded_by_size_limit_and_lsn() -> None:
    far = Lsn(0x100 + 2 * MAX_SCAN_BYTES)
    assert plan_scan(AppTokenQuery("a"), far) == (WalRange(2, None, Lsn(far - MAX_SCAN_BYTES), far),)
    near = Lsn(far - 5)
    assert plan_scan(AppTokenQuery("a", None, near), far) == (WalRange(2, None, Lsn(near - SLACK_BYTES), far),)
    old = plan_scan(AppTokenQuery("a", 1, Lsn(0x80)), far)
    assert old == (WalRange(1, 2, Lsn(0), Lsn(0x100)),)  # other epochs do not use up the limit


def test_epochs_share_the_size_limit_newest_first_and_empty_ones_are_left_out() -> None:
    half = MAX_SCAN_BYTES // 2
    history = tuple(TimelineSwitch(epoch, Lsn(n * half)) for epoch, n in ((1, 1), (2, 4), (4, 4)))
    assert plan_app_token_scan(AppTokenQuery("a"), 5, history, Lsn(5 * half)) == (
        WalRange(5, None, Lsn(4 * half), Lsn(5 * half)),
        WalRange(2, 4, Lsn(3 * half), Lsn(4 * half)),
    )


def matches(query: AppTokenQuery, scans: dict[int, AppTokenScan], *lost_tokens: str) -> tuple[TokenMatch, ...]:
    listed = report(replace(lost(1005), tokens=lost_tokens))
    return find_token_matches(query, scans, (listed,), {1: 700, 2: 1000}, 2**32 + 50)


def test_token_is_matched_in_wal_and_lost_transaction_reports() -> None:
    assert matches(
        AppTokenQuery("a"), {1: AppTokenScan(Lsn(0), (900,)), 2: AppTokenScan(Lsn(0x100), (7, 2**32 - 1))}
    ) == (
        TokenMatch(1, 900),
        TokenMatch(2, 2**32 - 1),
        TokenMatch(2, 2**32 + 7),
    )
    assert matches(AppTokenQuery("a"), SCANS, "b", "a") == (TokenMatch(1, 1005),)
    assert matches(AppTokenQuery("a"), SCANS, "b") == ()
    assert matches(AppTokenQuery("a", 2), {1: AppTokenScan(Lsn(0), (900,))}, "a") == ()  # another epoch
    assert matches(AppTokenQuery("a"), {1: AppTokenScan(Lsn(0), (1005,))}, "a") == (
        TokenMatch(1, 1005),
    )  # matches are deduplicated


@pytest.mark.parametrize(
    ("outcomes", "unresolved_count", "deciding"),
    [
        (["lost"], 0, 0),
        (["aborted", "committed"], 0, 1),
        (["committed", "aborted"], 0, 0),
        (["committed", "committed", "aborted"], 0, 1),
        (["aborted"] * 3, 0, 2),
        (["lost", "committed"], 0, None),
        (["committed"], 1, None),
    ],
)
def test_newest_transaction_that_did_not_abort_decides_unless_outcomes_conflict(
    outcomes: list[str], unresolved_count: int, deciding: int | None
) -> None:
    answers = [
        OutcomeResult(100 + n, 1, TransactionOutcome(text), "x", "", None, (f"evidence {n}",))
        for n, text in enumerate(outcomes)
    ]
    result = decide_matched("a", [TokenMatch(1, 100 + n) for n in range(-unresolved_count, len(answers))], answers)
    for answer, line in zip(answers, result.evidence[unresolved_count:], strict=False):
        assert f" {answer.xid} " in line
        assert line.endswith(answer.outcome)
    if deciding is None:
        assert (result.rule, result.xid, result.token) == ("unknown.token-ambiguous", None, "a")
        assert len(result.evidence) == unresolved_count + len(answers)
    else:
        assert replace(result, evidence=result.evidence[len(answers) :]) == replace(answers[deciding], token="a")


def absent(query: AppTokenQuery, scans: dict[int, AppTokenScan] = SCANS, **changes: object) -> OutcomeResult:
    evidence = replace(DIVERGED, **{"lost_reports": (), **changes})  # type: ignore[arg-type]
    result = decide_absent(query, scans, evidence, END)
    assert (result.outcome, result.reason) == APP_TOKEN_RULES[result.rule]
    assert (result.xid, result.token) == (None, "a")
    if result.rule != "unknown.token-not-yet":
        is_absence_proved = result.rule in ("aborted.token-absent", "unknown.token-may-be-lost")
        assert result.is_present is (False if is_absence_proved else None)
    return result


def test_absent_token_means_aborted_only_for_fully_scanned_past_epoch() -> None:
    in_epoch_1 = AppTokenQuery("a", 1)
    assert absent(in_epoch_1, events=(*SERVED, opened(2, QUORUM))).rule == "aborted.token-absent"
    weakened = replace(opened(1, QUORUM), kind="durability.weakened")
    assert absent(in_epoch_1, events=(*SERVED, weakened, opened(2, QUORUM))).rule == "unknown.token-may-be-lost"
    assert absent(in_epoch_1, lost_reports=(report(lost(1005)),)).rule == "aborted.token-absent"
    assert absent(in_epoch_1, events=(*SERVED, joined(2, "n1", 1, "0/F0"))).rule == "aborted.token-absent"
    assert absent(in_epoch_1, events=(*SERVED, opened(2, ASYNC))).rule == "unknown.token-may-be-lost"
    assert absent(in_epoch_1, lost_reports=(report(read_error="torn"),)).rule == "unknown.token-may-be-lost"
    assert absent(in_epoch_1, {1: AppTokenScan(Lsn(0x40))}).rule == "unknown.token-wal-unavailable"
    assert absent(in_epoch_1, {}).rule == "unknown.token-wal-unavailable"
    beyond = AppTokenQuery("a", 1, Lsn(0x100 + SLACK_BYTES))  # entirely beyond the divergence point
    assert absent(beyond, {}, events=(*SERVED, opened(2, QUORUM))).rule == "aborted.token-absent"


def test_absent_token_is_unknown_for_current_or_unspecified_epoch() -> None:
    assert (absent(AppTokenQuery("a", 2)).rule, absent(AppTokenQuery("a", 2)).is_present) == (
        "unknown.token-not-yet",
        False,
    )
    assert absent(AppTokenQuery("a", 2), {2: AppTokenScan(Lsn(0x200))}).is_present is None
    result = absent(AppTokenQuery("a"))
    assert (result.rule, result.is_present, len(result.evidence)) == ("unknown.token-not-found", None, 2)
    assert absent(AppTokenQuery("a", 1), {1: AppTokenScan(Lsn(0), (), True)}).rule == "unknown.token-nontransactional"


def test_complete_report_decides_for_abandoned_timeline() -> None:
    abandoned = {
        "current_epoch": 3,
        "history": (TimelineSwitch(1, Lsn(0x100)),),
        "epoch_starts": (DIVERGED.epoch_starts[0], EpochStart(3, Lsn(0x100), 1000)),
    }
    assert absent(AppTokenQuery("a", 2), {}, **abandoned).rule == "unknown.token-may-be-lost"
    serving = (replace(SERVED[0], source="n2", epoch=2, detail={"leader": "n2"}),)
    listed = replace(report(lost(1005), node="n2", timeline=2), epoch=3)
    assert (
        absent(AppTokenQuery("a", 2), {}, **abandoned, events=serving, lost_reports=(listed,)).rule
        == "aborted.token-absent"
    )


@pytest.mark.parametrize("token", ["order-4711", "4", "3f2a 0b:?", "x" * 200])
def test_valid_token_is_accepted(token: str) -> None:
    assert parse_token(token) == token
    assert is_app_token(token)


@pytest.mark.parametrize(
    ("token", "message"),
    [
        ("", "empty"),
        ("x" * (MAX_APP_TOKEN_LENGTH + 1), "201 characters, but the maximum is 200"),
        ("ü", "ASCII"),
        ("a\n", "ASCII"),
    ],
)
def test_invalid_token_is_rejected_with_reason(token: str, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        parse_token(token)
    assert not is_app_token(token)


def test_lsn_is_parsed_or_rejected_with_hint() -> None:
    assert (parse_lsn(None), parse_lsn("0/5F")) == (None, Lsn(0x5F))
    with pytest.raises(ConfigurationError, match="pg_logical_emit_message returned"):
        parse_lsn("here")
