"""sqlcommenter comments: their trace context, and their absence from the keys of caches."""

import pytest

from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.core.sql.script import split_statements
from holdfast.core.sql.sqlcommenter import TraceParent, parse_traceparent, strip_tags
from holdfast.core.sql.traffic_class_hint import parse_traffic_class
from holdfast.proxy.pool.pool import PoolKey
from holdfast.proxy.protocol.activity import CatalogCheckSchedule, UnverifiedStatements
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.stale_result_options import build_cache_key
from holdfast.proxy.reads.eligibility_cache import EligibilityCache
from holdfast.proxy.reads.stale_cache import StaleCache


def tags(trace: int, flags: bytes = b"01") -> bytes:
    return b"/*route='%%2Forders',traceparent='00-%032x-%016x-%b'*/" % (trace, 7, flags)


@pytest.mark.parametrize("template", [b"select 1 %b", b"select 1 %b;\n", b"%b select 1", b"/* a */ select 1%b"])
def test_traceparent_is_read_from_a_leading_or_trailing_comment(template: bytes) -> None:
    assert parse_traceparent(template % tags(0xABC)) == TraceParent(0xABC, 7, True)
    assert parse_traceparent(template % tags(0xABC, b"02")) == TraceParent(0xABC, 7, False)
    assert parse_traceparent(template % tags(0)) is None


@pytest.mark.parametrize(
    "sql",
    [
        b"select $$ %b $$" % tags(1),
        b"select '/*a=', f() --'*/",
        b"select $$/*a='$$, f() /*'*/",
        b"/*+ SeqScan(t) */ select 1",
        b"select 1 /* holdfast: stale=5 */",
    ],
)
def test_other_text_is_not_removed(sql: bytes) -> None:
    assert (strip_tags(sql), parse_traceparent(sql)) == (sql, None)


def test_statements_with_different_tags_share_cache_entries() -> None:
    first, second = (b"select a from t /* holdfast: stale=5 */ " + tags(trace) for trace in (0xABC, 0xFED))
    assert fingerprint(first) is fingerprint(second)
    assert split_statements(first) is split_statements(second)
    eligibility, key = EligibilityCache(), PoolKey("app", "app", frozenset(), UNKNOWN_ROLE_VERSION)
    eligibility.record_success(key, b"", first)
    eligibility.record_failure(key, first, "25006")
    assert eligibility.has_succeeded(key, b"", second)
    assert eligibility.is_known_write(key, second)
    schedule, keys = CatalogCheckSchedule(1), set()
    for sql in (first, second):
        UnverifiedStatements(schedule).add(sql)
        batch = FastBatch()
        assert batch.try_begin(m.query(sql.replace(b"holdfast", b"")), {})
        keys.add(build_cache_key(batch, {}))
    assert (max(schedule.counts), len(keys)) == (2, 1)


def test_hints_apply_before_appended_tags() -> None:
    assert StaleCache().get_max_age_s(b"select 1 /* holdfast: stale=5 */ " + tags(1)) == 5
    assert parse_traffic_class(b"select 1 /* holdfast: class=background */ " + tags(1)) == "background"
