"""Prepared statements on a server connection that several sessions use in turn.

Two clients may give the same name to different statements. On a shared connection a statement is called after its
text, so that it is made there once and serves all who have it. A server that does not know it yet is told before the
client's message; the client sees nothing of that.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from holdfast.wire import heads
from holdfast.wire import messages as m
from holdfast.wire.flight import Flight
from holdfast.wire.frames import HEADER_BYTES
from holdfast.wire.held import Held
from holdfast.wire.owed import Ledger, Owed, Reply
from holdfast.wire.shapes import is_changed
from holdfast.wire.sql import LONG_BYTES, split_statements
from holdfast.wire.state import Dropped

PREPARED_MAX: Final = 500
"""Statements that a shared server connection keeps; of more, those used longest ago are closed."""
ORDERED_FROM: Final = PREPARED_MAX // 2
"""With fewer of them they stay in the order in which they were made: none has to go soon."""

_STATEMENT: Final = b"S"
_UNNAMED: Final = b""
_PREFIX: Final = b"holdfast_"
_DEALLOCATES: Final = b"deallocate"
_HEAD_BYTES: Final = 64
"""A comment may stand before it; not a long one."""
_TAIL_BYTES_MAX: Final = 16 * 1024
"""Of longer statements fewer names are remembered: their texts take much room."""
_ANYTHING: Final = b"SELECT 1\0\0\0"
_RUNS: Final = frozenset((m.QUERY, m.EXECUTE))
_SETS: Final = ("set", "reset", "discard")
_changes = itertools.count(1)
_MAY_NAME_A_STATEMENT: Final = frozenset((m.QUERY, m.PARSE, m.BIND, m.DESCRIBE, m.CLOSE))


_GONE: Final = "26000"
"""SQLSTATE of a prepared statement that does not exist: a function or a block has taken all of them away."""

_Before = tuple[bytes, Owed]
"""A message, and the answer to it."""


@dataclass(frozen=True, slots=True)
class _Translation:
    """What goes to the server in place of a client's message."""

    message: bytes
    before: Sequence[_Before] = ()
    """Messages that go first; their answers are not the client's."""
    makes: bytes | None = None
    drops: bytes | None = None
    uses: bytes | None = None
    """Shared names, as in `Owed`."""
    called: bytes = b""
    """By the client, as in `Owed`."""


class SharedNames:
    """One client's prepared statements, by its own names."""

    __slots__ = (
        *("_changing", "_last_mark", "_last_shared", "_last_tail", "_made", "_mark", "_told"),
        *("_unnamed_is_there", "is_unsure"),
        *("has_made", "is_supposed"),
    )

    def __init__(self) -> None:
        self._made: dict[bytes, bytes] = {}  # its name → the rest of its Parse: text and types
        self._told: dict[bytes, bytes] = {}  # shared name → client's name, of statements prepared in this batch
        self._unnamed_is_there = False
        self.is_supposed = False
        """What was sent since `settled` may have failed."""
        self.is_unsure = False
        """A name that it made may be free: what was sent since `settled` may have failed, or freed it."""
        self.has_made = False
        """The client has prepared a statement, if only an unnamed one, and if only once."""
        self._mark = self._last_tail = self._last_mark = self._last_shared = b""
        self._changing = b""  # the mark of what is sent while a change of settings is under way

    def attached(self) -> None:
        """The client has another server connection."""
        if self._told:
            self._told.clear()
        self._unnamed_is_there = False
        self.is_unsure |= self.is_supposed  # the one before was lost

    def unnamed_is_there(self) -> None:
        """The server has made the client's unnamed statement."""
        self._unnamed_is_there = True

    def settled(self, prepared: Mapping[bytes, bytes]) -> None:
        """Nothing is owed any more: ``prepared`` (as `SessionState.prepared`) is what the client has."""
        self.is_unsure = False
        if self.is_supposed:
            made = {name: parse for name, parse in prepared.items() if parse[0] == m.PARSE}
            self._made = {name: _tail_of(name, parse) for name, parse in made.items()}
            self.has_made = True
            self.is_supposed = False

    def send(
        self, kind: int, owed: Owed | None, message: bytes, held: Held, ledger: Ledger, mark: bytes = b""
    ) -> bytes:
        """What goes to the server instead of a message that will be answered by ``owed``; nothing: itself.

        ``mark`` is `SessionState.mark`. Raises ProtocolViolation.
        """
        self._update_mark(ledger, mark)
        if kind == m.SYNC:  # what was told before it may have failed, and then the server has what another client told
            self._told.clear()
            self._unnamed_is_there = False
            self.is_unsure |= self.is_supposed
        elif kind == m.QUERY:
            self._made.pop(_UNNAMED, None)
            self.is_unsure = True
        elif kind == m.EXECUTE and owed is not None:
            self._executed(owed, held)
        if kind in _RUNS and owed is not None and owed.sql is not None and _may_set(owed.sql):
            self._changing = b"changing %d" % next(_changes)
        if kind not in _MAY_NAME_A_STATEMENT:
            return b""
        translation = self._translate(kind, message, held)
        if translation is None:
            return b""
        for told, hidden in translation.before:
            ledger.sent(told[0], hidden)
        if owed is not None:
            owed.makes, owed.drops = translation.makes, translation.drops
            owed.uses, owed.called = translation.uses, translation.called
        return b"".join(told for told, _ in translation.before) + translation.message

    def _update_mark(self, ledger: Ledger, mark: bytes) -> None:
        if self._changing and ledger.head is None:
            self._changing = b""  # `SessionState.mark` knows of it by now
        self._mark = self._changing or mark

    def is_ready(self, name: bytes, shape: bytes, held: Held, ledger: Ledger, mark: bytes) -> bool:
        """Tell whether the client's statement can be used on this connection without verifying its ``shape``."""
        tail = self._made.get(name)
        if tail is None or name == _UNNAMED:
            return tail is None or self._unnamed_is_there
        self._update_mark(ledger, mark)
        shared = self._shared(tail)
        return self._told.get(shared) == name or held.prepared.get(shared) == shape

    def prepare_again(self, name: bytes, definition: bytes, held: Held) -> tuple[bytes, list[_Before]]:
        """Return the server's name for a statement that failed `is_ready`, and the messages that prepare it."""
        if name == _UNNAMED:
            self._unnamed_is_there = True
            return name, [(m.parse(name, definition), Owed(Reply.PARSE, is_hidden=True))]
        shared = self._gone(self._made[name], held)
        return shared, self._prepare(shared, name, definition, held)

    def translate_at_once(self, flight: Flight, held: Held, mark: bytes, shapes: dict[bytes, bytes]) -> bytes | None:
        """What `send` makes of a common batch, if the server needs to be told nothing before it; nothing is noted.

        None: `send` must be asked.
        """
        if flight.parse_end:
            return None if flight.name else flight.data
        if not flight.bind_end:
            return flight.data
        tail = self._made.get(flight.name) if flight.name else None
        if tail is None:
            return None
        if tail is self._last_tail and mark == self._last_mark:
            shared = self._last_shared
        else:
            shared = _shared_name(tail, mark) if len(tail) <= _TAIL_BYTES_MAX else _long_name(tail, mark)
            self._last_tail, self._last_mark, self._last_shared = tail, mark, shared
        shape = held.prepared.get(shared)
        if shape is None or shape != shapes.get(flight.name, shape):
            return None
        flight.shared = shared
        name_at = flight.bind_at + HEADER_BYTES + len(flight.portal) + 1
        return heads.renamed(flight.data, flight.bind_at, name_at, name_at + len(flight.name), shared)

    def sent_at_once(self, flight: Flight, held: Held, mark: bytes, is_new: bool) -> None:
        """What `send` and `settled` would have noted of a common batch that was answered well.

        ``is_new``: its Parse is not the one that the client's statement of that name was made by.
        """
        self._mark = mark
        if self._told:
            self._told.clear()
        if flight.parse_end:
            if not flight.is_noted and (is_new or self.is_supposed or flight.name not in self._made):
                self._made[flight.name] = _tail_of(flight.name, flight.parse)
            self._unnamed_is_there = self.has_made = True
        elif flight.bind_end:
            _note_use(held, flight.shared)
            self._unnamed_is_there = False  # as after any Sync: only a Parse of the batch before is known of

    def sent_query_at_once(self) -> None:
        """The same of a simple Query."""
        self._made.pop(_UNNAMED, None)

    def answered_elsewhere(self, flight: Flight) -> None:
        """A server that has nothing to do with these names answered a common batch."""
        if flight.parse_end:
            self._made[flight.name] = _tail_of(flight.name, flight.parse)
            self.has_made = True
        elif flight.is_simple:
            self._made.pop(_UNNAMED, None)
        self._unnamed_is_there = False

    def dropped(self, dropped: Dropped, held: Held) -> None:
        """A DEALLOCATE or a DISCARD ALL is complete."""
        for name, parse in dropped.parses.items():
            tail = _tail_of(name, parse)
            held.prepared.pop(self._shared(tail), None)
            if self._made.get(name) == tail:
                del self._made[name]
        if dropped.all:
            held.prepared.clear()

    def failed(self, shared: bytes, report: m.Report, held: Held) -> None:
        """What used a statement has failed."""
        if is_changed(report):
            held.prepared.pop(shared, None)
        elif report.sqlstate == _GONE and shared.startswith(_PREFIX):
            held.prepared.clear()

    def _translate(self, kind: int, message: bytes, held: Held) -> _Translation | None:
        if kind == m.BIND:
            (portal, name), rest = m.read_strings(message, 2, 5)
            return self._used(kind, portal + b"\0", name, message[rest:], held)
        if kind == m.PARSE:
            (name,), rest = m.read_strings(message, 1, 5)
            return self._parsed(name, message[rest:], held)
        if kind in (m.DESCRIBE, m.CLOSE) and message[5:6] == _STATEMENT:
            (name,), _ = m.read_strings(message, 1, 6)
            return self._used(kind, _STATEMENT, name, b"", held) if kind == m.DESCRIBE else self._closed(name, held)
        if kind == m.QUERY and (own := self._deallocated_by(message[5:-1])) is not None:
            text, before = self._deallocate(own, held)
            if before:
                before.append((m.SYNC_MESSAGE, Owed(Reply.SYNC, is_hidden=True)))
            self._gone(self._made.pop(own), held)
            return _Translation(m.query(text), before)
        return None

    def _parsed(self, name: bytes, tail: bytes, held: Held) -> _Translation | None:
        if name != _UNNAMED and name in self._made and not self.is_unsure:
            shared, before = self._ensure(name, tail, held)  # made twice, so that the server refuses this one
            return _Translation(m.parse(shared, tail), before, uses=shared, called=name)
        sql = tail[: tail.find(b"\0")]
        before = []
        if (own := self._deallocated_by(sql)) is not None:
            text, before = self._deallocate(own, held)
            tail = text + tail[len(sql) :]
        self._made[name], self.is_supposed, self.has_made = tail, True, True
        if name == _UNNAMED:
            self._unnamed_is_there = True
            return _Translation(m.parse(name, tail), before) if own is not None else None
        shared = self._shared(tail)
        held.prepared.pop(shared, None)
        before += self._room(held)
        self._told[shared] = name
        return _Translation(m.parse(shared, tail), (*before, _close(shared)), makes=shared)

    def _executed(self, owed: Owed, held: Held) -> None:
        """A DEALLOCATE of the client's statements may be on its way."""
        own = self._deallocated_by(owed.sql) if owed.sql is not None else None
        if own is not None:
            self._gone(self._made.pop(own), held)
            self.is_supposed = True
        elif owed.sql is not None and _may_drop_all(owed.sql):
            self.is_unsure = not _drops_all(owed.sql)
            if not self.is_unsure:
                self._made = {name: tail for name, tail in self._made.items() if name == _UNNAMED}
                self._told.clear()
                held.prepared.clear()
                self.is_supposed = True

    def _used(self, kind: int, head: bytes, name: bytes, rest: bytes, held: Held) -> _Translation | None:
        tail = self._made.get(name)
        if tail is None:
            return _unknown(kind, head, name, rest)
        if name != _UNNAMED:
            shared, before = self._ensure(name, tail, held)
            return _Translation(m.message(kind, head + shared + b"\0" + rest), before, uses=shared, called=name)
        if self._unnamed_is_there:
            return None
        self._unnamed_is_there = True
        made_again = (m.parse(_UNNAMED, tail), Owed(Reply.PARSE, is_hidden=True))
        return _Translation(m.message(kind, head + b"\0" + rest), (made_again,))

    def _ensure(self, name: bytes, tail: bytes, held: Held) -> tuple[bytes, list[_Before]]:
        """The shared name of a statement, and what makes sure that the server has it."""
        shared = self._shared(tail)
        if shared in held.prepared:
            _note_use(held, shared)
            return shared, []
        if shared in self._told:
            return shared, []
        return shared, self._prepare(shared, name, tail, held)

    def _prepare(self, shared: bytes, name: bytes, definition: bytes, held: Held) -> list[_Before]:
        self._told[shared] = name
        made = m.parse(shared, definition), Owed(Reply.PARSE, is_hidden=True, makes=shared)
        return [_close(shared), *self._room(held), made]

    def _room(self, held: Held) -> list[_Before]:
        """What makes room on the server for one more: those that were used longest ago go."""
        gone = []
        while len(held.prepared) >= PREPARED_MAX:
            eldest = next(iter(held.prepared))
            del held.prepared[eldest]
            self._told.pop(eldest, None)
            gone.append(_close(eldest))
        return gone

    def _closed(self, name: bytes, held: Held) -> _Translation | None:
        """The statement is closed for this client; for others it is made again when they need it."""
        tail = self._made.pop(name, None)
        self.is_supposed = True
        if tail is None or name == _UNNAMED:
            return _unknown(m.CLOSE, _STATEMENT, name, b"")
        shared = self._gone(tail, held)
        return _Translation(m.message(m.CLOSE, _STATEMENT + shared + b"\0"), drops=shared)

    def _deallocate(self, own: bytes, held: Held) -> tuple[bytes, list[_Before]]:
        """The DEALLOCATE of one of the client's statements, and what makes sure that it finds something."""
        shared = self._shared(self._made[own])
        there = shared in held.prepared or shared in self._told
        before = [] if there else [_close(shared), (m.parse(shared, _ANYTHING), Owed(Reply.PARSE, is_hidden=True))]
        self.is_supposed = True
        return b"DEALLOCATE " + shared, before

    def _gone(self, tail: bytes, held: Held) -> bytes:
        shared = self._shared(tail)
        held.prepared.pop(shared, None)
        self._told.pop(shared, None)
        return shared

    def _shared(self, tail: bytes) -> bytes:
        return _shared_name(tail, self._mark) if len(tail) <= _TAIL_BYTES_MAX else _long_name(tail, self._mark)

    def _deallocated_by(self, sql: bytes) -> bytes | None:
        """The client's own name in a lone ``DEALLOCATE [PREPARE] name``."""
        if _DEALLOCATES not in sql[:_HEAD_BYTES].lower() or len(sql) > LONG_BYTES:
            return None
        statements = split_statements(sql)
        if len(statements) != 1:
            return None
        statement = statements[0]
        index = 2 if statement.word(1) == "prepare" and len(statement.tokens) > 2 else 1
        name = statement.name(index).encode("latin-1")
        return name if name in self._made and len(statement.tokens) == index + 1 else None


def _note_use(held: Held, shared: bytes) -> None:
    if len(held.prepared) >= ORDERED_FROM:
        held.prepared[shared] = held.prepared.pop(shared)


def _name_of(tail: bytes, mark: bytes) -> bytes:
    return _PREFIX + blake2b(tail + mark, digest_size=16).hexdigest().encode()


_shared_name = lru_cache(maxsize=4096)(_name_of)
_long_name = lru_cache(maxsize=64)(_name_of)


def _may_set(sql: bytes) -> bool:
    """Whether a text may change a setting, so that what is parsed behind it may be another statement."""
    lowered = sql.lower()
    if b"set" not in lowered and b"discard" not in lowered:
        return False
    if len(sql) > LONG_BYTES or b"set_config" in lowered:
        return True
    return any(statement.word(0) in _SETS for statement in split_statements(sql))


def _may_drop_all(sql: bytes) -> bool:
    lowered = sql.lower()
    return _DEALLOCATES in lowered or b"discard" in lowered


def _drops_all(sql: bytes) -> bool:
    statements = split_statements(sql) if len(sql) <= LONG_BYTES else []
    if len(statements) != 1 or statements[0].word(0) not in ("deallocate", "discard"):
        return False
    return statements[0].word(2 if statements[0].word(1) == "prepare" else 1) == "all"


def _tail_of(name: bytes, parse: bytes) -> bytes:
    """What a Parse message says after the name: text and types."""
    return parse[6 + len(name) :]


def _unknown(kind: int, head: bytes, name: bytes, rest: bytes) -> _Translation | None:
    """The server says that there is no such statement, also if the name is that of somebody else's there."""
    if name == _UNNAMED:
        return _Translation(m.message(kind, head + b"\0" + rest), (_close(name),))
    if not name.startswith(_PREFIX):
        return None
    return _Translation(m.message(kind, head + b"no_" + name + b"\0" + rest), uses=b"no_" + name, called=name)


def _close(name: bytes) -> _Before:
    return m.message(m.CLOSE, _STATEMENT + name + b"\0"), Owed(Reply.CLOSE, is_hidden=True, drops=name)
