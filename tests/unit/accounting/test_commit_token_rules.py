"""Transaction outcomes by commit token."""

from dataclasses import replace

import pytest

from holdfast.accounting.commit_token_rules import (
    MAX_SCAN_BYTES,
    TOKEN_RULES,
    TokenEvidence,
    TokenScan,
    WalRange,
    decide_token,
    plan_token_scan,
)
from holdfast.cluster.rule_descriptions import describe_rule
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.commit_token import (
    MAX_TOKEN_QUERIES,
    TokenMessage,
    TokenQuery,
    parse_token_queries,
    parse_token_results,
    serialize_token_queries,
    serialize_token_results,
)
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.lsn import Lsn, TimelineSwitch
from holdfast.core.model.outcome import TransactionOutcome

HISTORY = (TimelineSwitch(3, Lsn(5000)),)
"""Timeline 5 branches off timeline 3; timeline 4 was abandoned."""
QUERY = TokenQuery("a-77", 3, Lsn(1000), 77)
SCAN = TokenScan(Lsn(1000), {"a-77": 700, "b-77": 701}, frozenset({700}))
EVIDENCE = TokenEvidence(5, HISTORY, True, frozenset(), {3: SCAN})


def rule(query: TokenQuery = QUERY, evidence: TokenEvidence = EVIDENCE) -> str:
    result = decide_token(query, evidence)
    assert TOKEN_RULES[result.rule] == (result.outcome, result.reason)
    assert result.token == query.token
    return result.rule


def test_wal_of_current_history_decides_outcome() -> None:
    assert rule() == "token.committed"
    assert rule(replace(QUERY, token="b-77")) == "token.rolled-back"
    assert rule(replace(QUERY, token="c-77")) == "token.absent"
    assert decide_token(QUERY, EVIDENCE).xid == 700


def test_token_of_abandoned_timeline_is_not_committed() -> None:
    assert rule(replace(QUERY, epoch=4)) == "token.abandoned-timeline"


@pytest.mark.parametrize("token", ["a-77", "b-77", "c-77"])
def test_outcome_is_withheld_until_confirmed(token: str) -> None:
    assert rule(replace(QUERY, token=token), replace(EVIDENCE, is_confirmed=False)) == "token.unconfirmed"


def test_outcome_in_current_epoch_requires_backend_exit() -> None:
    running = TokenEvidence(3, (), True, frozenset({77}), {3: SCAN})
    for token in ("a-77", "b-77", "c-77"):
        assert rule(replace(QUERY, token=token), running) == "token.running"
        assert rule(replace(QUERY, token=token), replace(running, running_pids=frozenset({78}))) != "token.running"
    # the PID is from another server
    assert rule(QUERY, replace(EVIDENCE, running_pids=frozenset({77}))) == "token.committed"
    assert rule(replace(QUERY, epoch=6)) == "token.early"


@pytest.mark.parametrize("pid", [0, -1, 7, 78])
def test_outcome_with_missing_or_wrong_pid_is_unknown_only_in_current_epoch(pid: int) -> None:
    current = TokenEvidence(3, (), True, frozenset(), {3: SCAN})
    for token, final_rule in (("a-77", "token.committed"), ("b-77", "token.rolled-back"), ("c-77", "token.absent")):
        query = replace(QUERY, token=token, pid=pid)
        assert decide_token(query, current).outcome is TransactionOutcome.UNKNOWN
        assert rule(query) == final_rule


@pytest.mark.parametrize(("pid", "expected"), [(0, "token.pid-unknown"), (1, "token.absent")])
def test_pid_of_zero_is_unknown_even_if_the_token_ends_with_it(pid: int, expected: str) -> None:
    assert (
        rule(TokenQuery(f"c-{pid}", 3, Lsn(1000), pid), TokenEvidence(3, (), True, frozenset(), {3: SCAN})) == expected
    )


def test_partial_scan_does_not_prove_absence() -> None:
    late = replace(EVIDENCE, scans={3: replace(SCAN, start=Lsn(1001))})
    assert rule(QUERY, late) == "token.committed"
    assert rule(replace(QUERY, token="c-77"), late) == "token.wal-unavailable"
    began_later = replace(late, history=(TimelineSwitch(2, Lsn(1001)), *HISTORY))
    assert rule(replace(QUERY, token="c-77"), began_later) == "token.absent"
    assert rule(QUERY, replace(EVIDENCE, scans={})) == "token.wal-unavailable"


def test_scan_has_one_range_per_epoch_from_earliest_query() -> None:
    queries = [QUERY, replace(QUERY, after_lsn=Lsn(900)), replace(QUERY, epoch=4), replace(QUERY, epoch=6)]
    current = replace(QUERY, epoch=5, after_lsn=Lsn(0))
    ranges = plan_token_scan([*queries, current], 5, HISTORY, Lsn(9000))
    assert ranges == {3: WalRange(3, 5, Lsn(900), Lsn(5000)), 5: WalRange(5, None, Lsn(5000), Lsn(9000))}


def test_scan_size_is_bounded() -> None:
    end = Lsn(3 * MAX_SCAN_BYTES)
    assert plan_token_scan([QUERY], 3, (), end)[3].start == end - MAX_SCAN_BYTES


def test_token_messages_queries_and_results_round_trip() -> None:
    message = TokenMessage("t-1", ClientIdentity("älice", "app", 'shop "x"\n' + "y" * 500, "[::1]:5"))
    assert message.to_text().isascii()
    parsed = TokenMessage.from_text(message.to_text())
    assert parsed is not None
    assert (parsed.token, parsed.client.user, len(parsed.client.application)) == ("t-1", "älice", 200)
    for text in ("", "7", "{}", '["a"]', '["a", 1, 2, 3, 4]'):
        assert TokenMessage.from_text(text) is None
    queries = (QUERY,) * MAX_TOKEN_QUERIES
    assert parse_token_queries(serialize_token_queries(queries)) == queries
    results = (decide_token(QUERY, EVIDENCE),)
    assert parse_token_results(serialize_token_results(results)) == results
    with pytest.raises(ConfigurationError, match="at most 1000"):
        parse_token_queries(serialize_token_queries((*queries, QUERY)))


def test_malformed_request_or_response_is_rejected_with_its_first_error() -> None:
    with pytest.raises(ConfigurationError, match=r"0\.token: .*string"):
        parse_token_queries(b'[{"token": 1}]')
    with pytest.raises(StoredStateError, match="string"):
        parse_token_results(b'[{"token": 1}]')


def test_every_rule_has_description_and_outcome_known_to_proxy() -> None:
    for name, (outcome, reason) in TOKEN_RULES.items():
        assert describe_rule(name) == reason
        assert outcome in (
            TransactionOutcome.COMMITTED,
            TransactionOutcome.ABORTED,
            TransactionOutcome.IN_PROGRESS,
            TransactionOutcome.UNKNOWN,
        )
