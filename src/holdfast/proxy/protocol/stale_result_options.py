"""Hints and cache keys for reads that accept a stale cached result.

A query opts in with a leading or trailing comment that gives the maximum age in seconds: `/* holdfast: stale=300 */`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.sqlcommenter import strip_tags
from holdfast.proxy.protocol.fast_batch import FastBatch

_STALE_COMMENT: Final = rb"/\*\s*holdfast:\s*stale\s*=\s*(\d{1,9})\s*\*/"
_STALE_HINT: Final = re.compile(rb"\A\s*" + _STALE_COMMENT + rb"|" + _STALE_COMMENT + rb"\s*;?\s*\Z", re.IGNORECASE)
_PARSE: Final = bytes((m.PARSE,))
READY_BYTES: Final = len(m.ready_for_query(m.IDLE))


@lru_cache(maxsize=2048)
def parse_max_staleness(text: bytes) -> int | None:
    """Return the maximum age in seconds from the query's hint, or None if it has none."""
    match = _STALE_HINT.search(text)
    return None if match is None else int(match[1] or match[2])


def build_cache_key(batch: FastBatch, prepared: Mapping[bytes, bytes]) -> tuple[bytes, ...] | None:
    """Return the part of the cache key that depends on the batch, or None if its result cannot be cached.

    `prepared` is `SessionState.prepared`, which supplies the parameter types. Statement names are not part of the key.
    A batch that creates a named statement or portal is not cached.
    """
    data = batch.data
    if batch.is_simple:
        return (strip_tags(batch.text),)
    if not batch.bind_end or batch.portal or (batch.parse_end and batch.name):
        return None
    parse = data[: batch.parse_end] or prepared.get(batch.name, b"")
    text_start = HEADER_BYTES + len(batch.name) + 1
    if parse[:1] != _PARSE or not parse.startswith(batch.sql + b"\0", text_start):
        return None  # created by PREPARE, or the most recent Parse failed
    types = parse[text_start + len(batch.sql) + 1 :]
    values = data[batch.bind_start + HEADER_BYTES + len(batch.portal) + len(batch.name) + 2 : batch.bind_end]
    return (b"P" if batch.parse_end else b"", strip_tags(batch.sql), types, values, data[batch.bind_end :])


def build_stale_notice(age_s: float) -> bytes:
    text = f"returning a cached result that is {age_s:.1f} s old because the database is unavailable"
    return m.ErrorReport("WARNING", "01000", text, detail=f"stale_ms={round(age_s * 1000)}").encode(m.NOTICE)
