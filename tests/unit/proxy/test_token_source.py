"""Commit tokens, the WAL position that precedes them, and the times of commits."""

import re

import pytest

from holdfast.proxy.endpoint.token_source import TokenSource


def test_token_has_64_random_bits_and_ends_with_the_pid() -> None:
    source = TokenSource()
    tokens = [source.issue_token("token", 1, 7, 0.0)[0] for _ in range(4)]
    assert all(re.fullmatch(rb"token-[0-9a-f]{16}-7", token) for token in tokens)
    numbers = [int(token.split(b"-")[1], 16) for token in tokens]
    assert max(numbers) - min(numbers) > 2**40


@pytest.mark.parametrize("header", [b"", b"\0\1"], ids=["FunctionCallResponse", "DataRow"])
def test_only_a_token_that_was_written_is_counted(header: bytes) -> None:
    source, lsn = TokenSource(), 0x0102030405060708
    assert not source.record_token_row(1, header + b"\xff" * 4, 0.5)
    assert (source.commits, source.issue_token("token", 1, 7, 0.0)[2]) == (0, 0)
    assert source.record_token_row(1, header + b"\0\0\0\x08" + lsn.to_bytes(8), 0.5)
    assert (source.commits, source.issue_token("token", 1, 7, 0.0)[2]) == (1, lsn)


@pytest.mark.parametrize(("epoch", "checked_s", "lsn"), [(1, 9.0, 900), (1, 10.0, 0), (2, 9.0, 0)])
def test_position_applies_to_its_epoch_and_to_backends_that_ran_before(epoch: int, checked_s: float, lsn: int) -> None:
    source = TokenSource()
    source.record_lsn(1, 900, 10.0)
    source.record_lsn(1, 950, 10.0)
    assert source.issue_token("token", epoch, 7, checked_s)[1:] == (epoch, lsn)


def test_token_from_before_a_crash_is_no_lower_bound_for_new_connections() -> None:
    source = TokenSource()
    source.record_token_row(1, b"\0\0\0\x08" + (900).to_bytes(8, "big"), 10.0)
    assert source.issue_token("token", 1, 7, 5.0)[2] == 900
    assert source.issue_token("token", 1, 8, 20.0)[2] == 0  # opened after the crash
    source.record_token_row(1, b"\0\0\0\x08" + (200).to_bytes(8, "big"), 30.0)
    source.record_token_row(1, b"\0\0\0\x08" + (950).to_bytes(8, "big"), 11.0)  # read late from an old connection
    assert source.issue_token("token", 1, 8, 20.0)[2] == 200


def build_token_source(latency_s: float) -> TokenSource:
    """Return a source that has seen a commit every second until the time 200."""
    source = TokenSource()
    for sent_s in range(100, 200):
        source.record_commit(sent_s, sent_s + latency_s)
    assert source.last_commit_s == pytest.approx(199 + latency_s)
    return source


def test_responses_that_are_read_late_do_not_delay_the_last_commit() -> None:
    source = build_token_source(0.002)
    for _ in range(4):
        source.record_commit(200, 200.3)
    assert 200 < source.last_commit_s < 200.03


def test_slow_statement_counts_near_its_end() -> None:
    source = build_token_source(0.002)
    source.record_commit(200, 230)
    assert source.last_commit_s == 229.5


def test_last_commit_follows_a_latency_that_has_grown() -> None:
    source = build_token_source(0.002)
    for sent_s in range(200, 225):
        source.record_commit(sent_s, sent_s + 0.5)
    assert source.last_commit_s == pytest.approx(224.5)


def test_latency_is_limited_to_three_times_its_average() -> None:
    source = TokenSource()
    source.record_commit(10, 10.2)  # the average goes from 1 s to 0.9 s
    source.record_commit(20, 23)
    assert source.last_commit_s == pytest.approx(20 + 3 * 0.9 + 0.005)


def test_commit_interval_is_a_moving_average_in_which_a_pause_counts_as_one_second() -> None:
    source = TokenSource()
    assert source.last_commit_s == 0
    intervals_s = []
    for now_s in (10, 10.2, 50):
        source.record_commit(now_s, now_s)
        intervals_s.append(source.commit_interval_s)
    assert intervals_s == pytest.approx([1, 0.9, 0.9125])


def test_first_commit_counts_when_its_client_is_told() -> None:
    source = TokenSource()
    source.record_commit(10, 11)
    source.record_delayed_commit(12, 13, 14)
    assert (source.first_commit_s, source.last_commit_s) == (11, 13)
    source.first_commit_s = 0
    source.record_delayed_commit(15, 16, 17)
    source.record_commit(18, 19)
    assert source.first_commit_s == 17
