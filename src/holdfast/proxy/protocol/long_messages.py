"""Replacement of long messages by short ones, which bounds the work of everything else in a session.

A long message is received in pieces, which are never joined. The session sees only a *stand-in*, in which a substitute
takes the place of the long part: the outline of a statement, or nothing of the values of a Bind. The pieces are put
back where the stand-in is written to a socket. Rows and COPY data need none of this, because they are streamed.

A stand-in exceeds the size limits for caching, routing and repeating work, like the original. A server would reject it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder, format_message_type
from holdfast.core.sql.outline import Outline

LONG_MESSAGE_BYTES: Final = 64 * 1024
"""The size above which a message is replaced, and that of a substitute."""

_KEPT_BYTES: Final = 8 * 1024
"""The limit for the names in a request, and the part that is kept at each end of a server's report."""
_PIECE_BYTES_MIN: Final = 2 * _KEPT_BYTES
_TYPES_BYTES_MAX: Final = 3 + 4 * 65535
"""The longest valid rest of a Parse after its text."""
_MARK: Final = b"/* holdfast: omitted "
TOKEN_BYTES: Final = 16
_TAG_BYTES: Final = len(_MARK) + 2 * TOKEN_BYTES + len(b" */")
_NO_VALUES: Final = bytes(4) + b"\0\2\0\1\0\1"
"""The rest of a Bind without parameters, whose result formats permit no change of its columns."""


class Omission(NamedTuple):
    """The part of a message that ``substitute`` has replaced."""

    substitute: bytes
    pieces: list[bytes]


class LongMessage:
    """A long message that is being received."""

    def __init__(self, kind: int, size_bytes: int, token: bytes, *, is_request: bool) -> None:
        self._tag = _MARK + token.hex().encode() + b" */"
        self.missing_bytes = size_bytes
        self._kind = kind
        self._is_request = is_request
        self._outline = Outline() if is_request and kind in (m.QUERY, m.PARSE) else None
        self._head = b""
        self._pieces: list[bytes] = []
        self._rest = bytearray()

    def add(self, data: bytes) -> None:
        """Take at most `missing_bytes`, beginning with the header. Raises `ProtocolViolationError`."""
        rest = self._rest
        rest += data
        self.missing_bytes -= len(data)
        if self.missing_bytes and len(rest) < _PIECE_BYTES_MIN:
            return
        if not self._head:
            self._head = bytes(rest[: self._find_head_end()])
            del rest[: len(self._head)]
        if self._outline is not None:
            end = rest.index(0) if 0 in rest else len(rest)
        else:
            end = len(rest) if self._is_request else len(rest) - _KEPT_BYTES
        if end > 0:
            self._pieces.append(bytes(rest[:end]))
            del rest[:end]
            if self._outline is not None:
                self._outline.add(self._pieces[-1])
        if len(rest) > _TYPES_BYTES_MAX:
            raise ProtocolViolationError("invalid message format")

    def _find_head_end(self) -> int:
        if not self._is_request:
            return _KEPT_BYTES
        if self._kind == m.FUNCTION_CALL:
            return HEADER_BYTES + 4
        name_count = {m.QUERY: 0, m.PARSE: 1, m.BIND: 2}.get(self._kind)
        if name_count is None:
            raise ProtocolViolationError(f"invalid length for message type {format_message_type(self._kind)}")
        return m.read_strings(bytes(self._rest[:_KEPT_BYTES]), name_count, HEADER_BYTES)[1]

    def finish(self) -> tuple[bytes, Omission | None]:
        """Return the stand-in of the complete message; or the message and None, if it has only many parameter types."""
        if self._rest[1:] and self._is_request and sum(map(len, self._pieces)) < LONG_MESSAGE_BYTES // 2:
            return b"".join((self._head, *self._pieces, self._rest)), None
        content = _NO_VALUES if self._is_request else b""
        if self._outline is not None:
            content = self._outline.finish()
        substitute = content.ljust(LONG_MESSAGE_BYTES - _TAG_BYTES) + self._tag
        stand_in = m.message(self._kind, self._head[HEADER_BYTES:] + substitute + self._rest)
        return stand_in, Omission(substitute, self._pieces)


class LongMessages:
    """The long messages of one direction of a session. Most sessions never need this object."""

    def __init__(self, *, is_request: bool) -> None:
        self.incomplete: LongMessage | None = None
        self.omissions: dict[bytes, Omission] = {}
        """By the tag with which the substitute ends."""
        self._is_request = is_request

    def take_over(self, decoder: FrameDecoder, token: bytes = bytes(TOKEN_BYTES)) -> None:
        """Continue the incomplete message of ``decoder``, which keeps the type byte and so does not appear empty.

        The ``token`` of a request must be random, so that no client can imitate its stand-in. Only one report exists at
        a time. Raises `ProtocolViolationError`.
        """
        size_bytes = decoder.incomplete_size_bytes
        data = decoder.take()
        decoder.append(data[:1])
        self.incomplete = LongMessage(data[0], size_bytes, token, is_request=self._is_request)
        self.incomplete.add(data)

    def feed(self, data: bytes) -> bytes:
        """Return the data for the decoder, with the stand-in for the message. Raises `ProtocolViolationError`."""
        message = self.incomplete
        if message is None:
            return data
        following = data[message.missing_bytes :]
        message.add(data[: message.missing_bytes])
        if message.missing_bytes:
            return b""
        self.incomplete = None
        stand_in, omission = message.finish()
        if omission is not None:
            self.omissions[omission.substitute[-_TAG_BYTES:]] = omission
        return stand_in[1:] + following

    def has_stand_in(self, data: bytes) -> bool:
        return any(self._find(data))

    def restore(self, data: bytes) -> list[bytes] | None:
        """Return the pieces for which the messages in ``data`` stand, or None if none is a stand-in."""
        pieces: list[bytes] = []
        position = 0
        for tag_end, omission in self._find(data):
            start = position
            while (end := start + 1 + headers.read_header(data, start)[1]) < tag_end:
                start = end
            length = end - start - 1 - len(omission.substitute) + sum(map(len, omission.pieces))
            head = data[start + HEADER_BYTES : tag_end - len(omission.substitute)]
            pieces += (data[position : start + 1] + length.to_bytes(4, "big") + head, *omission.pieces)
            pieces.append(data[tag_end:end])
            position = end
        return [*pieces, data[position:]] if pieces else None

    def keep_used(self, holders: Iterable[bytes]) -> None:
        """Free the messages whose stand-in is in none of ``holders``."""
        used = (omission for data in holders for _, omission in self._find(data))
        self.omissions = {omission.substitute[-_TAG_BYTES:]: omission for omission in used}

    def _find(self, data: bytes) -> Iterator[tuple[int, Omission]]:
        """Yield the end of each substitute in ``data``, and its omission."""
        position = LONG_MESSAGE_BYTES - _TAG_BYTES
        while (position := data.find(_MARK, position)) >= 0:
            omission = self.omissions.get(data[position : position + _TAG_BYTES])
            if omission is not None and data.endswith(omission.substitute, 0, position + _TAG_BYTES):
                yield position + _TAG_BYTES, omission
            position += len(_MARK)
