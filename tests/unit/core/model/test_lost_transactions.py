"""Reports of lost transactions: their derived facts and their stored form."""

import json
from dataclasses import replace

import pytest

from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.lost_transactions import (
    LostTransaction,
    LostTransactionReport,
    TupleCounts,
    parse_commit_time_ms,
    parse_reports,
)
from holdfast.core.model.lsn import Lsn

ONE = TupleCounts(inserted=1)
WRITE = LostTransaction(7, Lsn(110), "then", relations={"1663/5/16384": ONE}, client=ClientIdentity("shop", "app"))
REPORT = LostTransactionReport(Member("n1", "0000000c"), 2, 1, Lsn(100), Lsn(200), "", (WRITE,))


@pytest.mark.parametrize(
    ("relations", "is_partial", "is_internal"),
    [
        ([], False, True),
        ([], True, False),
        (["app.pg_catalog.pg_statistic", "app.pg_toast.pg_toast_2619"], False, True),
        (["app.pg_catalog.pg_statistic"], True, False),
        (["app.pg_catalog.pg_statistic", "app.public.t"], False, False),
        (["postgres.holdfast.heartbeat"], True, True),
        (["postgres.holdfast.heartbeat", "postgres.public.t"], False, False),
        (["app.holdfast.heartbeat"], False, False),
    ],
)
def test_transaction_is_internal_unless_it_may_have_written_data_of_a_client(
    relations: list[str], is_partial: bool, is_internal: bool
) -> None:
    assert replace(WRITE, relations=dict.fromkeys(relations, ONE), is_partial=is_partial).is_internal is is_internal


@pytest.mark.parametrize(("end_lsn", "lost_bytes"), [(99, 0), (100, 0), (130, 30)])
def test_lost_bytes_are_those_after_the_divergence_point(end_lsn: int, lost_bytes: int) -> None:
    assert replace(REPORT, end_lsn=Lsn(end_lsn)).lost_bytes == lost_bytes


def test_relations_without_a_name_keep_their_number() -> None:
    both = replace(WRITE, relations={"1663/5/16384": ONE, "1663/5/16390": TupleCounts(deleted=2)})
    named = replace(REPORT, transactions=(WRITE, both)).with_relation_names({"1663/5/16390": "app.public.t"})
    assert named.transactions == (
        WRITE,
        replace(both, relations={"1663/5/16384": ONE, "app.public.t": TupleCounts(deleted=2)}),
    )


@pytest.mark.parametrize("count", [0, 1, 3])
def test_stored_report_has_one_line_per_transaction(count: int) -> None:
    report = replace(REPORT, transactions=tuple(replace(WRITE, xid=7 + n) for n in range(count)))
    raw = b"".join(report.iter_json())
    assert [json.loads(line.rstrip(b","))["xid"] for line in raw.splitlines()[1:-1]] == list(range(7, 7 + count))
    assert LostTransactionReport.from_json(raw) == report
    assert parse_reports(b"[" + raw + b"]") == [report]


def test_parsed_transactions_share_equal_clients_and_relations() -> None:
    first, second = LostTransactionReport.from_json(replace(REPORT, transactions=(WRITE, WRITE)).to_json()).transactions
    assert first.client is second.client
    assert first.relations is second.relations


@pytest.mark.parametrize(("raw", "reason"), [(b"[{", "char 2"), (b'[{"xid": "x", "committed_at": ""}]', "integer")])
def test_malformed_report_is_rejected_with_its_first_error(raw: bytes, reason: str) -> None:
    with pytest.raises(StoredStateError, match=reason):
        parse_reports(raw)


@pytest.mark.parametrize(
    ("text", "time_ms"),
    [("1970-01-02 01:02:03 UTC", 90_123_000), ("1970-01-01 00:00:01.25 UTC", 1250), ("1970-01-01 00:00:01 CET", None)],
)
def test_commit_time_is_parsed_only_in_utc(text: str, time_ms: int | None) -> None:
    assert parse_commit_time_ms(text) == time_ms
