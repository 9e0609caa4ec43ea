"""The common batches of a client, recognised at a glance, and their answers, walked by their headers.

The full way follows every message of both sides (`requests`, `owed`, `replies`). Nearly all traffic needs less: one
Query, or Parse, Bind, Describe, Execute and a Sync, that is answered well and changes nothing that its session keeps.
Such a batch is remembered as it is while it is *in flight*. Whatever is out of the ordinary in it or in its answer is
left alone here, and a flight that is under way can be told to the full way at any moment as if it had always been
there (`told`): the full way is the specification, this is what may be left out of it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Final

from holdfast.wire import heads
from holdfast.wire import messages as m
from holdfast.wire.effects import PLAIN_TAGS, executes, names_temporary
from holdfast.wire.frames import FRAME_BYTES_MAX, HEADER_BYTES, WHOLE_BYTES_MAX
from holdfast.wire.own import MARK

BATCH_BYTES_MAX: Final = 16 * 1024
"""A batch that is larger costs so much elsewhere that the full way is not felt."""

_END_TAGS: Final = (b"COMMIT\0", b"ROLLBACK\0")
_END_WORDS: Final = (b"commit", b"end", b"rollback", b"abort")

_WORD_BYTES: Final = 8
_CHAIN_BYTES_MIN: Final = len("end and chain")

_NEVER_PLAIN: Final = re.compile(
    rb"advisory|set_config|deallocate|database|holdfast:\s*class|holdfast_class|snapshot\s*+(?:e?'|[$/-])|"
    rb"setseed|currval|lastval|" + re.escape(MARK)
)

# Constants of C where this is compiled, so without annotations.
_QUERY = m.QUERY
_SYNC = m.SYNC
_DATA_ROW = m.DATA_ROW
_IDLE = m.IDLE
_IN_TRANSACTION = m.IN_TRANSACTION
_HEADER_BYTES = HEADER_BYTES
_BATCH_BYTES_MAX = BATCH_BYTES_MAX
_NOT_ORDINARY = 255
_STAYS = 0
_NEXT = 1
_COMPLETE = 2
_COMPLETE_NEXT = 3
_READY = 4

_MOVES: Final[Mapping[int, Mapping[int, int]]] = {
    m.QUERY: {
        m.DATA_ROW: _STAYS,
        m.ROW_DESCRIPTION: _STAYS,
        m.EMPTY_QUERY: _STAYS,
        m.COMMAND_COMPLETE: _COMPLETE,
        m.READY_FOR_QUERY: _READY,
    },
    m.PARSE: {m.PARSE_COMPLETE: _NEXT},
    m.BIND: {m.BIND_COMPLETE: _NEXT},
    m.DESCRIBE: {m.PARAMETER_DESCRIPTION: _STAYS, m.ROW_DESCRIPTION: _NEXT, m.NO_DATA: _NEXT},
    m.EXECUTE: {
        m.DATA_ROW: _STAYS,
        m.EMPTY_QUERY: _NEXT,
        m.PORTAL_SUSPENDED: _NEXT,
        m.COMMAND_COMPLETE: _COMPLETE_NEXT,
    },
    m.SYNC: {m.READY_FOR_QUERY: _READY},
}
"""What is being answered → what the server may say → how it goes on; the ordinary part of `owed.TABLE`."""

_STATES: Final = {kind: number << 8 for number, kind in enumerate(_MOVES)}
_STEPS = bytes(moves.get(kind, _NOT_ORDINARY) for moves in _MOVES.values() for kind in range(256))
"""The same at one look: what is being answered (`_STATES`) plus what the server says → how it goes on."""

_HEAD_ONLY: Final = frozenset((m.DATA_ROW, m.ROW_DESCRIPTION, m.PARAMETER_DESCRIPTION))
"""Nobody looks into these, so that of those that were passed on only the head is remembered."""
_ROW: Final = m.message(m.DATA_ROW)
_ORDER: Final = (m.PARSE, m.BIND, m.DESCRIBE, m.EXECUTE, m.SYNC)
_RANKS = bytes(_ORDER.index(kind) + 1 if kind in _ORDER else 0 for kind in range(256))
"""Type of a message → its place in a batch, from 1 on; 0: in none of a common kind."""
_SYNC_RANK = 5
_KINDS = tuple(bytes(_STATES[k] >> 8 for i, k in enumerate(_ORDER) if seen >> i + 1 & 1) for seen in range(64))
"""Places in a batch that are taken (bits) → what is to be answered, one after the other."""
_PARSE = m.PARSE
_BIND = m.BIND
_DESCRIBE = m.DESCRIBE
_PORTAL = ord("P")
_SIMPLE = bytes((_STATES[m.QUERY] >> 8,))
_SELECT = b"SELECT"
"""The most common one of `PLAIN_TAGS`."""


def is_plain(text: bytes) -> bool:
    """Whether a statement that ends with a plain tag surely leaves nothing behind (`effects.may_have_effect`).

    And it needs no translation on a shared connection (`sharing`), is not meant for the proxy (`own`), and wants no
    database for itself (`databases`), nor a class of traffic (`named`), nor one server (`prerequisites`).
    """
    if not heads.may_have_word(text):
        return True
    lowered = text.lower()
    if _NEVER_PLAIN.search(lowered) is not None:
        return False
    return not (executes(lowered) or names_temporary(lowered))


_is_plain_again = lru_cache(maxsize=512)(is_plain)
"""Of prepared statements, whose texts come again and again."""


class Flight:
    """One session's batch under way, if there is one, and how far its answer has come."""

    __slots__ = (
        "_at",
        "_bound_name",
        "_kinds",
        "_parsed_name",
        "_parsed_sql",
        "_plain_sql",
        "_rest",
        "_seen",
        "bind_at",
        "bind_end",
        "data",
        "is_done",
        "is_noted",
        "is_simple",
        "keeps_uncommitted",
        "name",
        "parse",
        "parse_end",
        "portal",
        "shared",
        "sql",
        "status",
    )

    def __init__(self) -> None:
        self.data = b""
        """What the client sent; empty while nothing is under way."""
        self.is_done = False
        """The answer is complete."""
        self.status = m.IDLE
        """Of the ReadyForQuery that completed it."""
        self.keeps_uncommitted = False
        """The open transaction changed something of the session: its end is not for us."""
        self.is_simple = False
        """The batch is a Query."""
        self.parse_end = 0
        """The batch begins with a Parse that ends here; 0: it does not."""
        self.bind_at = 0
        self.bind_end = 0
        """Where the Bind is; ``bind_end`` is 0 if there is none."""
        self.name = b""
        """The statement that is parsed or bound."""
        self.portal = b""
        """The portal that is bound."""
        self.parse = b""
        """The last Parse that a batch of a common kind began with; while ``parse_end`` is not 0, it is this batch's."""
        self.is_noted = False
        """The session has the statement of ``parse`` by that very message already; said when the answer is complete."""
        self._parsed_name = self._parsed_sql = b""
        self._bound_name = self._plain_sql = b""
        self.shared = b""
        """What the statement that is bound is called on a shared connection."""
        self.sql = b""
        """The text of the statement that is parsed or bound."""
        self._kinds = b""
        self._at = 0
        self._seen: list[bytes] = []
        self._rest = b""

    def begin(self, data: bytes, texts: dict[bytes, bytes]) -> bool:
        """Whether ``data`` is one whole batch of a common kind; ``texts`` are those of prepared statements."""
        size = len(data)
        if size <= _HEADER_BYTES or size > _BATCH_BYTES_MAX:
            return False
        kind, length = heads.header(data, 0)
        self.is_simple = kind == _QUERY
        if self.is_simple:
            if length != size - 1 or not is_plain(data):
                return False
            self._kinds = _SIMPLE
            self.parse_end = self.bind_end = 0
        elif not self._begin_extended(data, size, texts):
            return False
        self.data = data
        self.is_done = False
        self._at = 0
        return True

    def _begin_extended(self, data: bytes, size: int, texts: dict[bytes, bytes]) -> bool:
        self.bind_at = self.bind_end = self.parse_end = position = rank = seen = 0
        if self.parse and data.startswith(self.parse):  # most clients say the same again
            self.name, self.sql, self.parse_end = self._parsed_name, self._parsed_sql, len(self.parse)
            position, rank, seen = self.parse_end, 1, 2
        while rank != _SYNC_RANK:
            if size - position < _HEADER_BYTES:
                return False
            kind, length = heads.header(data, position)
            end = position + 1 + length
            before, rank = rank, _RANKS[kind]
            if end > size or length < 4 or rank <= before:
                return False
            if rank != _SYNC_RANK and not self._is_ordinary(kind, data, position, end, texts):
                return False
            seen |= 1 << rank
            position = end
        self._kinds = _KINDS[seen]
        return position == size and len(self._kinds) > 1

    def _is_ordinary(self, kind: int, data: bytes, start: int, end: int, texts: dict[bytes, bytes]) -> bool:
        """One message before the Sync; what it names is kept."""
        body = start + _HEADER_BYTES
        if kind == _BIND:
            ported = heads.find(data, b"\0", body, end)
            named = heads.find(data, b"\0", ported + 1, end)
            if ported < 0 or named < 0:
                return False
            name = heads.cut(data, ported + 1, named)
            self.portal, self.bind_at, self.bind_end = heads.cut(data, body, ported), start, end
            if self.parse_end:
                return name == self.name
            if name == self._bound_name:
                name = self._bound_name  # whose hash is known
            sql = texts.get(name)
            if sql is None:
                return False
            self.name = self._bound_name = name
            self.sql = sql
            if sql is not self._plain_sql:
                if not _is_plain_again(sql):
                    return False
                self._plain_sql = sql
            return True
        if kind == _PARSE:
            named = heads.find(data, b"\0", body, end)
            told = heads.find(data, b"\0", named + 1, end)
            if named < 0 or told < 0:
                return False
            self.name, self.sql, self.parse_end = data[body:named], data[named + 1 : told], end
            if not _is_plain_again(self.sql):
                return False
            self.parse, self._parsed_name, self._parsed_sql = data[start:end], self.name, self.sql
            return True
        if kind == _DESCRIBE:
            return self.bind_end > 0 and end > body and data[body] == _PORTAL
        if not self.portal:
            return self.bind_end > 0 and end > body and data[body] == 0
        return self.bind_end > 0 and data.startswith(self.portal + b"\0", body, end)

    @property
    def text(self) -> bytes:
        """The text of the statement."""
        return self.data[_HEADER_BYTES:-1] if self.is_simple else self.sql

    @property
    def has_told_nothing(self) -> bool:
        """Whether the client has got nothing of the answer."""
        return self._at == 0 and not self._seen

    def forget(self) -> None:
        """Nothing is under way any more."""
        self.data = b""
        if self._seen:
            self._seen = []
        self._rest = b""

    def answer(self, data: bytes) -> bytes | None:
        """What the client gets of these bytes of the server: whole messages.

        None: they are not ordinary, and nothing was taken of them; what was before is in `told`.
        """
        if self._rest:
            data = self._rest + data
        size = len(data)
        kinds, at = self._kinds, self._at
        state = kinds[at] << 8
        position = others = 0
        while size - position >= _HEADER_BYTES:
            kind, length = heads.header(data, position)
            end = position + 1 + length
            if end > size:
                if length > WHOLE_BYTES_MAX or length > FRAME_BYTES_MAX:
                    return None
                break
            step = _STEPS[state + kind]
            if step == _NOT_ORDINARY or length < 4:
                return None
            if kind != _DATA_ROW:
                others += 1
                if step >= _COMPLETE:
                    if step == _READY:
                        return self._ready(data, position, size)
                    body = position + _HEADER_BYTES
                    if not (heads.has(data, _SELECT, body) or self._is_plain_end(data, body, end)):
                        return None
                if step & _NEXT:
                    at += 1
                    state = kinds[at] << 8
            position = end
        self._keep(data, position, others)
        self._at = at
        return data[:position]

    def _is_plain_end(self, data: bytes, body: int, end: int) -> bool:
        return data.startswith(PLAIN_TAGS, body) or self._only_ends_transaction(data[body:end])

    def _only_ends_transaction(self, tag: bytes) -> bool:
        """Whether a tag is that of a lone COMMIT or ROLLBACK which decides about nothing that the session keeps."""
        text = self.text
        is_end = tag in _END_TAGS and text[:_WORD_BYTES].lower().startswith(_END_WORDS)
        if len(text) >= _CHAIN_BYTES_MIN and b"chain" in text.lower():
            return False  # the status would not show that a transaction has ended
        return is_end and not self.keeps_uncommitted and text.find(b";", 0, -1) < 0

    def _ready(self, data: bytes, position: int, size: int) -> bytes | None:
        if size != position + _HEADER_BYTES + 1:
            return None
        status = data[position + _HEADER_BYTES]
        if status not in (_IDLE, _IN_TRANSACTION):
            return None
        self.status = status
        self.is_done = True
        return data

    def _keep(self, data: bytes, position: int, others: int) -> None:
        """The answer goes on: remember what was passed on, and what cannot be passed on yet."""
        self._rest = data[position:]
        if not others:
            if position and (not self._seen or self._seen[-1] is not _ROW):
                self._seen.append(_ROW)
            return
        start = 0
        while start < position:
            kind, length = heads.header(data, start)
            end = start + 1 + length
            if kind == _DATA_ROW:
                if not self._seen or self._seen[-1] is not _ROW:
                    self._seen.append(_ROW)
            else:
                self._seen.append(m.message(kind) if kind in _HEAD_ONLY else data[start:end])
            start = end

    def told(self) -> tuple[Iterator[tuple[int, int, int]], bytes, bytes]:
        """For the full way: the batch's messages (type, start, end), what was seen of the answer (messages that
        nobody looks into without their bodies), and the beginning of a message that was not passed on.
        """
        return messages_of(self.data), b"".join(self._seen), self._rest


def messages_of(data: bytes) -> Iterator[tuple[int, int, int]]:
    """Type, start and end of one after the other, where only the last may be cut."""
    start = 0
    while start < len(data):
        kind, length = heads.header(data, start)
        yield kind, start, start + 1 + length
        start += 1 + length
