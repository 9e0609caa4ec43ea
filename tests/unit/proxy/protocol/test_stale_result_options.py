"""Staleness annotations and cache keys of reads."""

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.stale_result_options import build_cache_key, parse_max_staleness


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        (b"/* holdfast: stale=300 */ select 1", 300),
        (b"  /*HOLDFAST:stale = 5*/select 1", 5),
        (b"select 1 /* holdfast: stale=300 */", 300),
        (b"select 1 /* holdfast: stale=300 */ ; \n", 300),
        (b"select 1", None),
        (b"select '/* holdfast: stale=300 */'", None),
        (b"select 1 /* holdfast: stale=300 */ from t", None),
        (b"/* holdfast: stale=soon */ select 1", None),
        (b"/* stale=300 */ select 1", None),
    ],
)
def test_max_staleness_is_read_from_leading_or_trailing_comment(text: bytes, seconds: int | None) -> None:
    assert parse_max_staleness(text) == seconds


def batch(
    name: bytes = b"", *, parse: bytes | None = b"\0\0", values: bytes = b"\0\0\0\0\0\0", portal: bytes = b""
) -> bytes:
    parsed = b"" if parse is None else m.message(m.PARSE, name + b"\0select $1\0" + parse)
    bound = m.message(m.BIND, portal + b"\0" + name + b"\0" + values)
    return parsed + bound + m.message(m.EXECUTE, portal + b"\0\0\0\0\0") + m.SYNC_MESSAGE


def cache_key(data: bytes, texts: dict[bytes, bytes] | None = None, types: bytes = b"\0\0") -> tuple[bytes, ...] | None:
    fast_batch = FastBatch()
    assert fast_batch.try_begin(data, texts or {})
    parsed = {name: m.message(m.PARSE, name + b"\0" + sql + b"\0" + types) for name, sql in (texts or {}).items()}
    return build_cache_key(fast_batch, parsed)


def test_cache_key_ignores_statement_name() -> None:
    texts = {b"a": b"select $1", b"longer": b"select $1", b"other": b"select 2"}
    one, two, other = (cache_key(batch(name, parse=None), texts) for name in texts)
    assert one == two
    assert one is not None
    assert one != other


def test_no_cache_key_without_matching_prepared_statement() -> None:
    fast_batch = FastBatch()
    assert fast_batch.try_begin(batch(b"a", parse=None), {b"a": b"select $1"})
    assert build_cache_key(fast_batch, {}) is None
    assert build_cache_key(fast_batch, {b"a": m.message(m.PARSE, b"a\0select $2\0\0\0")}) is None
    assert build_cache_key(fast_batch, {b"a": m.query("prepare a as select $1")}) is None


def test_cache_key_depends_on_text_types_and_values() -> None:
    keys = {
        cache_key(m.query("select 1")),
        cache_key(m.query("select 2")),
        cache_key(batch()),
        cache_key(batch(parse=b"\0\1\0\0\0\x17")),
        cache_key(batch(values=b"\0\0\0\1\0\0\0\1x\0\0")),
        cache_key(batch(b"a", parse=None), {b"a": b"select $1"}),
        cache_key(batch(b"a", parse=None), {b"a": b"select $1"}, b"\0\1\0\0\0\x17"),
    }
    assert len(keys) == 7
    assert None not in keys


def test_no_cache_key_for_batch_that_creates_statement_or_portal() -> None:
    assert cache_key(batch(b"named")) is None
    assert cache_key(batch(portal=b"p")) is None
    assert cache_key(m.message(m.PARSE, b"\0select 1\0\0\0") + m.SYNC_MESSAGE) is None
