"""Eligibility of batches for the fast path."""

from itertools import product

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.headers import KEYWORDS
from holdfast.proxy.protocol.fast_batch import FastBatch, is_plain

PARSE = m.message(m.PARSE, b"\0select 1\0\0\0")
BIND = m.message(m.BIND, b"\0\0\0\0\0\0\0\0")
DESCRIBE = m.message(m.DESCRIBE, b"P\0")
EXECUTE = m.message(m.EXECUTE, b"\0\0\0\0\0")


def test_batch_that_uses_portal_without_bind_is_not_eligible() -> None:
    """Only the general path tracks portals across batches."""
    batch = FastBatch()
    assert batch.try_begin(PARSE + BIND + DESCRIBE + EXECUTE + m.SYNC_MESSAGE, {})
    batch.reset()
    for data in (DESCRIBE, EXECUTE, PARSE + DESCRIBE):
        assert not batch.try_begin(data + m.SYNC_MESSAGE, {b"": b"select 1"})
    assert batch.try_begin(PARSE + m.SYNC_MESSAGE, {})
    assert (batch.portal, batch.bind_start, batch.bind_end) == (b"", 0, 0)


@pytest.mark.parametrize(
    "text",
    [b"select attempts, template from t", b"select executed_at from t", b"update contempt set a = 1", b"select temps"],
)
def test_keyword_inside_identifier_is_plain(text: bytes) -> None:
    assert is_plain(text)


_TEMPORARY = [b"create TEMP table t", b"select 1 into pg_temp_3.t", b"DROP table pg_temp.t", b"create temporary view v"]


@pytest.mark.parametrize("text", _TEMPORARY)
def test_statement_on_temporary_object_is_not_plain(text: bytes) -> None:
    assert not is_plain(text)


@pytest.mark.parametrize("keyword", KEYWORDS)
def test_keyword_is_found_in_any_position_and_case(keyword: str) -> None:
    """The compiled module has its own table of the keywords."""
    word = (keyword + {"holdfast": ".", "snapshot": " '"}.get(keyword, "")).encode()
    for before, after in product((b"", b"Q\0\0\0\xff", b"null timestamp "), (b"", b" x\0")):
        for spelling in (word, word.upper(), word.title()):
            assert not is_plain(before + spelling + after)
        assert is_plain(before + word[1:] + after)
        assert is_plain(before + word[:-1] + after)
