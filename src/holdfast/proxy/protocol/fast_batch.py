"""Recognition of common client batches, and header-only scanning of their responses (the fast path).

The general path tracks every message in both directions. Most batches need less: a single Query, or Parse, Bind,
Describe, Execute and Sync, that succeeds and changes no session state. Such a batch is kept unparsed while it is in
flight. If anything unusual occurs, `export_progress` hands it to the general path, which defines the correct behavior.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Final

from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import BUFFERED_BYTES_MAX, FRAME_BYTES_MAX, HEADER_BYTES
from holdfast.core.sql.session_effects import PLAIN_TAGS, mentions_execute, mentions_temp
from holdfast.proxy.net.limits import WITHHELD_BYTES_MAX
from holdfast.proxy.protocol.commit_tracking import (
    OutgoingMessages,
    StatementKind,
    build_autocommit_token,
    build_extended_query,
    build_hidden_sync,
    build_token_call,
    build_token_messages,
    classify_statement,
    encode_value,
)
from holdfast.proxy.protocol.proxy_commands import SETTING_PREFIX_BYTES
from holdfast.proxy.protocol.response_queue import PendingResponse

BATCH_BYTES_MAX: Final = 16 * 1024
"""For larger batches, the overhead of the general path is negligible."""

_END_TAGS: Final = (b"COMMIT\0", b"ROLLBACK\0")
_END_KEYWORDS: Final = (b"commit", b"end", b"rollback", b"abort")

_WORD_BYTES: Final = 8
_CHAIN_BYTES_MIN: Final = len("end and chain")

_NEVER_PLAIN: Final = re.compile(
    rb"advisory|set_config|deallocate|database|holdfast:\s*class|holdfast_class|snapshot\s*+(?:e?'|u&|[$/-])|"
    rb'setseed|currval|lastval|terminate_backend|u&"|' + re.escape(SETTING_PREFIX_BYTES)
)

# C constants in the compiled module, hence without annotations.
_QUERY = m.QUERY
_SYNC = m.SYNC
_DATA_ROW = m.DATA_ROW
_IDLE = m.IDLE
_IN_TRANSACTION = m.IN_TRANSACTION
_HEADER_BYTES = HEADER_BYTES
_BATCH_BYTES_MAX = BATCH_BYTES_MAX
_UNSUPPORTED = 255
_STAY = 0
_NEXT = 1
_COMPLETE = 2
_COMPLETE_NEXT = 3
_READY = 4
_DROP = 8
"""Flag of a step whose message is not forwarded."""
_SUSPENDED = m.PORTAL_SUSPENDED
_FUNCTION_RESULT = m.FUNCTION_RESULT
_READY_FOR_QUERY = m.READY_FOR_QUERY

_HIDDEN: Final = 256
"""Added to the type of a request that the proxy has injected."""
_CONVERTED: Final = 512
"""Added to the type of the Describe for a simple query, whose client expects no NoData."""

_TRANSITIONS: Final[Mapping[int, Mapping[int, int]]] = {
    m.QUERY: {
        m.DATA_ROW: _STAY,
        m.ROW_DESCRIPTION: _STAY,
        m.EMPTY_QUERY: _STAY,
        m.COMMAND_COMPLETE: _COMPLETE,
        m.READY_FOR_QUERY: _READY,
    },
    m.PARSE: {m.PARSE_COMPLETE: _NEXT},
    m.BIND: {m.BIND_COMPLETE: _NEXT},
    m.DESCRIBE: {m.PARAMETER_DESCRIPTION: _STAY, m.ROW_DESCRIPTION: _NEXT, m.NO_DATA: _NEXT},
    m.EXECUTE: {
        m.DATA_ROW: _STAY,
        m.EMPTY_QUERY: _NEXT,
        m.PORTAL_SUSPENDED: _NEXT,
        m.COMMAND_COMPLETE: _COMPLETE_NEXT,
    },
    m.SYNC: {m.READY_FOR_QUERY: _READY},
    _CONVERTED + m.DESCRIBE: {m.ROW_DESCRIPTION: _NEXT, m.NO_DATA: _DROP | _NEXT},
    _HIDDEN + m.CLOSE: {m.CLOSE_COMPLETE: _DROP | _NEXT},
    _HIDDEN + m.PARSE: {m.PARSE_COMPLETE: _DROP | _NEXT},
    _HIDDEN + m.BIND: {m.BIND_COMPLETE: _DROP | _NEXT},
    _HIDDEN + m.EXECUTE: {m.DATA_ROW: _DROP, m.COMMAND_COMPLETE: _DROP | _NEXT},
    _HIDDEN + m.SYNC: {m.READY_FOR_QUERY: _DROP | _NEXT},
    _HIDDEN + m.FUNCTION_CALL: {m.FUNCTION_RESULT: _DROP, m.READY_FOR_QUERY: _DROP | _NEXT},
}
"""Action by request type and response type: the successful subset of `response_queue.TRANSITIONS`."""

_STATES: Final = {kind: number << 8 for number, kind in enumerate(_TRANSITIONS)}
_TRANSITION_TABLE = bytes(
    transitions.get(kind, _UNSUPPORTED) for transitions in _TRANSITIONS.values() for kind in range(256)
)
"""`_TRANSITIONS` as a flat table, indexed by the `_STATES` value plus the response type."""

_HEADER_ONLY: Final = frozenset((m.DATA_ROW, m.ROW_DESCRIPTION, m.PARAMETER_DESCRIPTION))
"""Messages whose bodies the general path never reads, so that only their headers are saved."""
_ROW: Final = m.message(m.DATA_ROW)
_NO_MESSAGES = list[bytes]()
"""Shared by all idle sessions, and never changed."""
_ORDER: Final = (m.PARSE, m.BIND, m.DESCRIBE, m.EXECUTE, m.SYNC)
_RANKS = bytes(_ORDER.index(kind) + 1 if kind in _ORDER else 0 for kind in range(256))
"""1-based position of each message type in a batch, or 0 if the fast path does not support it."""
_SYNC_RANK = 5
_REQUEST_STATES = tuple(
    bytes(_STATES[k] >> 8 for i, k in enumerate(_ORDER) if rank_mask >> i + 1 & 1) for rank_mask in range(64)
)
"""Sequence of states for each bit mask of the ranks present in a batch."""
_PARSE = m.PARSE
_BIND = m.BIND
_DESCRIBE = m.DESCRIBE
_PORTAL = ord("P")
_SIMPLE = bytes((_STATES[m.QUERY] >> 8,))
_SELECT = b"SELECT"
"""The most frequent of `PLAIN_TAGS`."""
_EXECUTE_STATE = _STATES[m.EXECUTE]
_COMMIT = StatementKind.COMMIT
_SPACE = ord(" ")
_COMMIT_INITIALS = bytes(chr(byte).lower() not in "abdfghijklmnopqrstuvwxyz" for byte in range(256))
_WRITE_INITIALS = bytes(chr(byte).lower() in "dimuw/-" for byte in range(256))


def is_plain(text: bytes) -> bool:
    """Return whether a statement that completes with one of `PLAIN_TAGS` needs no special handling.

    Such a statement changes no session state, needs no name translation, does not address the proxy, names no traffic
    class, and requires neither exclusive access to a database nor a particular server.
    """
    if not headers.may_contain_keyword(text):
        return True
    lowered = text.lower()
    if _NEVER_PLAIN.search(lowered) is not None:
        return False
    return not (mentions_execute(lowered) or mentions_temp(lowered))


_is_plain_cached = lru_cache(maxsize=512)(is_plain)


def _get_state(kind: int, response: PendingResponse) -> int:
    if response.is_hidden:
        return _STATES[_HIDDEN + kind] >> 8
    return _STATES.get(_CONVERTED + kind, _STATES[kind]) >> 8


class _Template:
    """Injected messages with one variable part, and the states in which their responses are scanned."""

    def __init__(self, messages: OutgoingMessages, placeholder: bytes) -> None:
        parts = [message for message, _ in messages]
        self._data = b"".join(parts)
        self._message_start = self._data.index(next(part for part in parts if placeholder in part))
        self._start = self._data.index(placeholder)
        self._end = self._start + len(placeholder)
        self.states = bytes(_get_state(message[0], response) for message, response in messages if response is not None)

    def fill(self, value: bytes) -> bytes:
        return headers.replace_name(self._data, self._message_start, self._start, self._end, value)


_BLANK: Final = b"<blank>"
_BLANK_VALUE: Final = encode_value(_BLANK)
_TOKEN_CALLS = {count: _Template(build_token_call(_BLANK, count), _BLANK_VALUE) for count in (3, 4)}
_TOKEN_BEFORE_QUERY = _Template([*build_token_messages(_BLANK), build_hidden_sync()], _BLANK_VALUE)
_TOKEN_BEFORE_EXECUTE = _Template(build_token_messages(_BLANK), _BLANK_VALUE)
_TOKENS_BEFORE_SYNC = {
    is_forced: _Template(build_autocommit_token(_BLANK, is_forced=is_forced), _BLANK_VALUE)
    for is_forced in (False, True)
}
_CONVERTED_QUERY = _Template(build_extended_query(_BLANK), _BLANK)
_SYNC_MESSAGE = m.SYNC_MESSAGE
_SYNC_STATES = bytes((_STATES[m.SYNC] >> 8,))


class FastBatch:
    """A session's batch on the fast path, and the progress of its response.

    One object serves all batches of a session in turn. `try_begin` starts one, `process_response` is called until
    `is_done` is set, and `reset` ends it.
    """

    __slots__ = (
        "_bound_name",
        "_forwarded",
        "_parsed_name",
        "_parsed_sql",
        "_partial_message",
        "_plain_sql",
        "_request_index",
        "_request_states",
        "_withholds_result",
        "bind_end",
        "bind_start",
        "data",
        "has_uncommitted_effects",
        "is_done",
        "is_parse_recorded",
        "is_simple",
        "name",
        "parse",
        "parse_end",
        "portal",
        "shared_name",
        "sql",
        "status",
        "tag",
        "token",
        "token_row",
    )

    def __init__(self) -> None:
        self.data = b""
        """The client's messages; empty if no batch is in flight."""
        self.is_done = False
        self.status = m.IDLE
        """Transaction status in the final ReadyForQuery."""
        self.has_uncommitted_effects = False
        """True if the open transaction changed session state, so that the general path must see its end."""
        self.is_simple = False
        self.parse_end = 0
        """End offset of the leading Parse, or 0 if there is none."""
        self.bind_start = 0
        self.bind_end = 0
        """End offset of the Bind, or 0 if there is none."""
        self.name = b""
        """Name of the statement that is parsed or bound."""
        self.portal = b""
        self.parse = b""
        """The most recent Parse seen on the fast path. It belongs to this batch if `parse_end` is not 0."""
        self.is_parse_recorded = False
        """True if the session state already contains `parse`. Valid once the response is complete."""
        self._parsed_name = self._parsed_sql = b""
        self._bound_name = self._plain_sql = b""
        self.shared_name = b""
        """Name of the bound statement on a pooled connection."""
        self.sql = b""
        self._request_states = b""
        self._request_index = 0
        self._forwarded = _NO_MESSAGES
        self._partial_message = b""
        self.tag = b""
        """The last command tag with its zero byte. It is just ``SELECT`` for a query or a suspended portal."""
        self.token: tuple[bytes, int, int] | None = None
        """The `IssuedToken` that was sent with the batch."""
        self.token_row = b""
        """The body of the message in which the server returned the LSN of that token."""
        self._withholds_result = False

    def try_begin(self, data: bytes, texts: dict[bytes, bytes]) -> bool:
        """Start tracking `data` if it is exactly one supported batch. `texts` maps statement names to SQL."""
        size = len(data)
        if size <= _HEADER_BYTES or size > _BATCH_BYTES_MAX:
            return False
        kind, length = headers.read_header(data, 0)
        self.is_simple = kind == _QUERY
        if self.is_simple:
            if length != size - 1 or data[size - 1] or not is_plain(data):
                return False
            self._request_states = _SIMPLE
            self.parse_end = self.bind_end = 0
        elif not self._try_begin_extended(data, size, texts):
            return False
        self.data = data
        self.is_done = False
        self._request_index = 0
        self.tag = b""
        return True

    def _try_begin_extended(self, data: bytes, size: int, texts: dict[bytes, bytes]) -> bool:
        self.bind_start = self.bind_end = self.parse_end = position = rank = rank_mask = 0
        if self.parse and data.startswith(self.parse):  # most clients repeat the same Parse
            self.name = self._parsed_name
            self.sql = self._parsed_sql
            self.parse_end = len(self.parse)
            position = self.parse_end
            rank = 1
            rank_mask = 2
        while rank != _SYNC_RANK:
            if size - position < _HEADER_BYTES:
                return False
            kind, length = headers.read_header(data, position)
            end = position + 1 + length
            previous_rank = rank
            rank = _RANKS[kind]
            if end > size or length < 4 or rank <= previous_rank:
                return False
            if rank != _SYNC_RANK and not self._accept_message(kind, data, position, end, texts):
                return False
            rank_mask |= 1 << rank
            position = end
        self._request_states = _REQUEST_STATES[rank_mask]
        return position == size and len(self._request_states) > 1

    def _accept_message(self, kind: int, data: bytes, start: int, end: int, texts: dict[bytes, bytes]) -> bool:
        body = start + _HEADER_BYTES
        if kind == _BIND:
            portal_end = headers.find(data, b"\0", body, end)
            name_end = headers.find(data, b"\0", portal_end + 1, end)
            if portal_end < 0 or name_end < 0:
                return False
            name = headers.slice_bytes(data, portal_end + 1, name_end)
            self.portal = headers.slice_bytes(data, body, portal_end)
            self.bind_start = start
            self.bind_end = end
            if self.parse_end:
                return name == self.name
            if name == self._bound_name:
                name = self._bound_name  # reuse the object, whose hash is cached
            sql = texts.get(name)
            if sql is None:
                return False
            self.name = self._bound_name = name
            self.sql = sql
            if sql is not self._plain_sql:
                if not _is_plain_cached(sql):
                    return False
                self._plain_sql = sql
            return True
        if kind == _PARSE:
            name_end = headers.find(data, b"\0", body, end)
            sql_end = headers.find(data, b"\0", name_end + 1, end)
            if name_end < 0 or sql_end < 0:
                return False
            self.name = data[body:name_end]
            self.sql = data[name_end + 1 : sql_end]
            self.parse_end = end
            if not _is_plain_cached(self.sql):
                return False
            self.parse = data[start:end]
            self._parsed_name = self.name
            self._parsed_sql = self.sql
            return True
        if kind == _DESCRIBE:
            return self.bind_end > 0 and end > body and data[body] == _PORTAL
        if not self.portal:
            return self.bind_end > 0 and end > body and data[body] == 0
        return self.bind_end > 0 and data.startswith(self.portal + b"\0", body, end)

    @property
    def text(self) -> bytes:
        return self.get_text()

    def get_text(self) -> bytes:
        """Return the SQL of the batch. Compiled code calls this instead of the property `text`."""
        return self.data[_HEADER_BYTES:-1] if self.is_simple else self.sql

    @property
    def is_response_unsent(self) -> bool:
        """True if no part of the response has been forwarded to the client."""
        return self._request_index == 0 and not self._forwarded

    def may_commit(self) -> bool:
        """Return False for most statements other than COMMIT, judging by their first letter."""
        return self._begins_with(_COMMIT_INITIALS)

    def may_write(self) -> bool:
        """Return False for most batches that execute no INSERT, UPDATE, DELETE or MERGE, by their first letter."""
        return self._begins_with(_WRITE_INITIALS) and self._executes()

    def _begins_with(self, initials: bytes) -> bool:
        text, position = (self.data, _HEADER_BYTES) if self.is_simple else (self.sql, 0)
        while position < len(text) and text[position] <= _SPACE:
            position += 1
        return position < len(text) and initials[text[position]] != 0

    def _executes(self) -> bool:
        return self.is_simple or self._request_states[len(self._request_states) - 2] == _EXECUTE_STATE >> 8

    def needs_token(self, has_written: bool) -> bool:
        """Return whether the general path would add a commit token to the batch, which is in a transaction block."""
        if not self.may_commit():
            return False
        if classify_statement(self.get_text()) is not _COMMIT:
            return False
        return has_written or self._executes()

    def add_token(self, data: bytes, content: bytes, call_argument_count: int) -> bytes:
        """Return ``data``, the batch as the server receives it, with the messages that the general path would inject.

        ``call_argument_count`` is 0 unless the token is written by a FunctionCall.
        """
        states = self._request_states
        value = encode_value(content)
        if call_argument_count or self.is_simple:
            template = _TOKEN_CALLS[call_argument_count] if call_argument_count else _TOKEN_BEFORE_QUERY
            self._request_states = template.states + states
            return template.fill(value) + data
        template = _TOKEN_BEFORE_EXECUTE
        self._request_states = states[:-2] + template.states + states[-2:]
        position = 0
        for _ in range(len(states) - 2):
            position += 1 + headers.read_header(data, position)[1]
        return data[:position] + template.fill(value) + data[position:]

    def add_autocommit_token(self, data: bytes, content: bytes, is_forced: bool) -> bytes:
        """Return ``data`` with the commit token of a write outside a block. The result then waits for the commit."""
        if self.is_simple:
            data = _CONVERTED_QUERY.fill(self.get_text())
            states = _CONVERTED_QUERY.states
        else:
            data = data[:-_HEADER_BYTES]
            states = self._request_states[:-1]
        template = _TOKENS_BEFORE_SYNC[is_forced]
        self._request_states = states + template.states + _SYNC_STATES
        self._withholds_result = True
        return data + template.fill(encode_value(content)) + _SYNC_MESSAGE

    def reset(self) -> None:
        self.data = b""
        if self.token is not None:
            self._withholds_result = False
            self.token = None
            self.token_row = b""
        self._forwarded = _NO_MESSAGES
        self._partial_message = b""

    def process_response(self, data: bytes) -> bytes | None:
        """Return the complete messages to forward to the client.

        Return None, and consume nothing, if the general path must take over.
        """
        if self._partial_message:
            data = self._partial_message + data
        size = len(data)
        states = self._request_states
        index = self._request_index
        state = states[index] << 8
        position = non_row_count = begin = 0
        out = b""  # output that precedes the last dropped message, which ends at `begin`
        while size - position >= _HEADER_BYTES:
            kind, length = headers.read_header(data, position)
            end = position + 1 + length
            if end > size:
                if length > BUFFERED_BYTES_MAX or length > FRAME_BYTES_MAX:
                    return None
                break
            step = _TRANSITION_TABLE[state + kind]
            if step == _UNSUPPORTED or length < 4:
                return None
            if step & _DROP:
                if not self._take_dropped(kind, data, position, end):
                    return None
                if position > begin:
                    out = out + data[begin:position]
                begin = end
                step = step - _DROP
            if kind != _DATA_ROW:
                non_row_count += 1
                if step == _READY:
                    if not self._handle_ready(data, position, size):
                        return None
                    return data if self.token is None else out + data[begin:]
                if step >= _COMPLETE:
                    if headers.has_prefix_at(data, _SELECT, position + _HEADER_BYTES):
                        self.tag = _SELECT
                    elif not self._is_plain_completion(data, position + _HEADER_BYTES, end):
                        return None
                elif kind == _SUSPENDED:
                    self.tag = _SELECT
                if step & _NEXT:
                    index += 1
                    state = states[index] << 8
            position = end
        if self._withholds_result:
            if size > WITHHELD_BYTES_MAX:
                return None
            self._partial_message = data
            return b""
        self._save_progress(data, position, non_row_count)
        self._request_index = index
        return out + data[begin:position]

    def _take_dropped(self, kind: int, data: bytes, start: int, end: int) -> bool:
        """Keep what is needed of a message that is not forwarded; return False if it is unexpected."""
        if kind in (_DATA_ROW, _FUNCTION_RESULT):
            self.token_row = data[start + _HEADER_BYTES : end]
        return kind != _READY_FOR_QUERY or data[end - 1] == _IN_TRANSACTION

    def _is_plain_completion(self, data: bytes, body: int, end: int) -> bool:
        self.tag = data[body:end]
        return self.tag.startswith(PLAIN_TAGS) or self._only_ends_transaction(self.tag)

    def _only_ends_transaction(self, tag: bytes) -> bool:
        """Return whether the tag completes a lone COMMIT or ROLLBACK that does not affect session state."""
        text = self.text
        is_end = tag in _END_TAGS and text[:_WORD_BYTES].lower().startswith(_END_KEYWORDS)
        if len(text) >= _CHAIN_BYTES_MIN and b"chain" in text.lower():
            return False  # the status would not show that a transaction has ended
        return is_end and not self.has_uncommitted_effects and text.find(b";", 0, -1) < 0

    def _handle_ready(self, data: bytes, position: int, size: int) -> bool:
        if size != position + _HEADER_BYTES + 1:
            return False
        status = data[position + _HEADER_BYTES]
        if status not in (_IDLE, _IN_TRANSACTION):
            return False
        self.status = status
        self.is_done = True
        return True

    def _save_progress(self, data: bytes, position: int, non_row_count: int) -> None:
        """Save what was forwarded, and any incomplete message, for `export_progress`."""
        self._partial_message = data[position:]
        if not non_row_count:
            if position and (not self._forwarded or self._forwarded[-1] is not _ROW):
                self._record_forwarded(_ROW)
            return
        start = 0
        while start < position:
            kind, length = headers.read_header(data, start)
            end = start + 1 + length
            if kind == _DATA_ROW:
                if not self._forwarded or self._forwarded[-1] is not _ROW:
                    self._record_forwarded(_ROW)
            else:
                self._record_forwarded(m.message(kind) if kind in _HEADER_ONLY else data[start:end])
            start = end

    def _record_forwarded(self, message: bytes) -> None:
        if self._forwarded:
            self._forwarded.append(message)
        else:
            self._forwarded = [message]

    def export_progress(self) -> tuple[Iterator[tuple[int, int, int]], bytes, bytes]:
        """Return the batch's frames, the forwarded part of the response, and the remainder that has arrived.

        The bodies of `_HEADER_ONLY` messages are omitted.
        """
        return iter_messages(self.data), b"".join(self._forwarded), self._partial_message


def iter_messages(data: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield the type, start and end of each message. Only the last may be incomplete."""
    start = 0
    while start < len(data):
        kind, length = headers.read_header(data, start)
        yield kind, start, start + 1 + length
        start += 1 + length
