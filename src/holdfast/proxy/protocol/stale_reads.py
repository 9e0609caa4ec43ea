"""Reads that may be answered by an older answer: how a client says so, and what two of them must have in common.

A read says for itself how old its answer may be, in a comment at the beginning or at the end of its text:
``/* holdfast: stale=300 */``, in seconds.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES
from holdfast.proxy.protocol.fast_batch import FastBatch

_STALE_COMMENT: Final = rb"/\*\s*holdfast:\s*stale\s*=\s*(\d{1,9})\s*\*/"
_STALE_HINT: Final = re.compile(rb"\A\s*" + _STALE_COMMENT + rb"|" + _STALE_COMMENT + rb"\s*;?\s*\Z", re.IGNORECASE)
_PARSE: Final = bytes((m.PARSE,))
READY_BYTES: Final = len(m.ready_for_query(m.IDLE))


@lru_cache(maxsize=2048)
def parse_max_staleness(text: bytes) -> int | None:
    """How old the answer may be (seconds), by the text itself; None: it does not say."""
    match = _STALE_HINT.search(text)
    return None if match is None else int(match[1] or match[2])


def build_cache_key(batch: FastBatch, prepared: Mapping[bytes, bytes]) -> tuple[bytes, ...] | None:
    """What the answer to a common batch depends on, but for who asks; None: it is not kept.

    ``prepared`` is what the session has (`SessionState.prepared`): it says of what types the values are. The names that
    a client gives to statements are no part of it. A batch that makes a named one is not kept, nor one that leaves a
    portal with a name.
    """
    data = batch.data
    if batch.is_simple:
        return (data[HEADER_BYTES:],)
    if not batch.bind_end or batch.portal or (batch.parse_end and batch.name):
        return None
    parse = data[: batch.parse_end] or prepared.get(batch.name, b"")
    text_start = HEADER_BYTES + len(batch.name) + 1
    if parse[:1] != _PARSE or not parse.startswith(batch.sql + b"\0", text_start):
        return None  # made by SQL, or the text that was sent last was not taken
    types = parse[text_start + len(batch.sql) + 1 :]
    values = data[batch.bind_start + HEADER_BYTES + len(batch.portal) + len(batch.name) + 2 : batch.bind_end]
    return (b"P" if batch.parse_end else b"", batch.sql, types, values, data[batch.bind_end :])


def build_stale_notice(age_s: float) -> bytes:
    """What comes in front of an older answer."""
    text = f"this answer is {age_s:.1f} s old: the database cannot be asked now"
    return m.ErrorReport("WARNING", "01000", text, detail=f"stale_ms={round(age_s * 1000)}").encode(m.NOTICE)
