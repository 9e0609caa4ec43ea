"""The choice of the slow responses that leave the fast path to be verified."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.readonly import TEXT_BYTES_MAX, is_read_only
from holdfast.proxy.endpoint.commit_verifier import SLOW_COMMIT_S, CommitRequirement
from holdfast.proxy.session.confirmation import choose_requirement
from tests.support.proxy.session_harness import SessionHarness


def choose_for_slow(sql: bytes, *, is_in_block: bool) -> CommitRequirement | None:
    with closing(SessionHarness("session", fast=True)) as harness:
        if is_in_block:
            harness.send(m.query(b"begin"), 0)
            harness.session.on_server_data(
                m.message(m.COMMAND_COMPLETE, b"BEGIN\0") + m.ready_for_query(m.IN_TRANSACTION)
            )
        harness.send(m.query(sql), 0)
        harness.endpoint.routing.cluster_state = Mock(region=None, committed=Mock(quorum=Mock(num_sync=1)))
        harness.session.exchange.sent_s -= SLOW_COMMIT_S
        return choose_requirement(harness.session.exchange, harness.session.links)


@pytest.mark.parametrize("sql", [b"UPDATE t SET a = 1;", b"\n insert into t values (1)", b"select f()"])
async def test_slow_write_is_verified_only_outside_a_block(sql: bytes) -> None:
    assert choose_for_slow(sql, is_in_block=True) is None
    assert choose_for_slow(sql, is_in_block=False) is CommitRequirement.BEST_EFFORT


@pytest.mark.parametrize(
    "sql",
    [
        b"commit",
        b"END;",
        b"commit and chain",
        b"prepare transaction 'a'",
        b"/* update */ commit",
        b"update t set a = 1; commit",
        b"update t set a = 1;\ncommit; begin;",
    ],
)
async def test_slow_statement_that_can_end_a_block_is_verified(sql: bytes) -> None:
    assert choose_for_slow(sql, is_in_block=True) is CommitRequirement.BEST_EFFORT


@pytest.mark.parametrize(
    "sql",
    [
        b"select a from t where b = 17 and c in (2,3);",
        b"select md5('a')",
        b"select md6('a')",
        b"select a, 7into t",
        b"select $a2$ $a3$ $a2$, f(4), $a3$ $a2$ $a3$",
        b"with w as (delete from t where a = 5) select 6",
        b"select a from t where b = " + b"9" * TEXT_BYTES_MAX,
    ],
    ids=lambda sql: sql[:30].decode(),
)
async def test_slow_statement_is_exempt_exactly_if_it_only_reads(sql: bytes) -> None:
    assert (choose_for_slow(sql, is_in_block=False) is None) == is_read_only(sql)
