"""What sessions keep, as far as every statement asks for it: on a server connection, and on the client's side."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from holdfast.wire.effects import Effect, Pin

NONE: Final[frozenset[Any]] = frozenset()
"""One for all: each empty set takes 200 bytes, and there may be very many sessions."""


class Held:
    """What the session on a server connection holds at the moment, whoever made it."""

    def __init__(self, application_name: str | None = "") -> None:
        self.application_name = application_name
        """None: not known."""
        self.process_id = 0
        """Of the server's process."""
        self.settings: dict[str, str] = {}
        """As `Kept.settings`."""
        self.prepared: dict[bytes, bytes] = {}
        """Shared name → shape (`wire.shapes`) of the statements that are there for certain, in the order of their
        last use once they are many."""
        self.unchecked_s = 0.0
        """Monotonic time of the last transaction that was not followed by a catalog check; 0 if there was none."""


class Kept:
    """The part of a `state.SessionState` that every statement asks for; its rules are there.

    What `held.pxd` declares as a function of C only compiled modules can call.
    """

    __slots__ = (
        *("_settings_mark", "_taint", "_uncommitted", "has_reset_name", "noted", "pins", "prepared", "prepared_by_sql"),
        *("settings", "shapes", "stale"),
    )

    def __init__(self) -> None:
        self.settings: dict[str, str] = {}
        self.prepared: dict[bytes, bytes] = {}
        """Name of a prepared statement → the message that makes it (Parse, or Query with PREPARE)."""
        self.pins: frozenset[Pin] = NONE
        self.prepared_by_sql: frozenset[bytes] = NONE
        """Those of ``prepared`` that a PREPARE made."""
        self.shapes: dict[bytes, bytes] = {}
        """Name of a prepared statement → its shape when the client prepared it (`wire.shapes`)."""
        self.stale: frozenset[bytes] = NONE
        """Statements that could not be replayed with their shape; the server has a placeholder for each."""
        self.noted: bytes | None = None
        """The Parse by which the fast way (`flight`) last saw a statement made, unless anything has changed since."""
        self.has_reset_name = False
        """A RESET took the application's name back to what the connection was opened with."""
        self._uncommitted: list[Effect | str] = []  # a string is a savepoint's name
        self._settings_mark: bytes | None = None
        self._taint = b""

    @property
    def has_uncommitted(self) -> bool:
        """Whether the end of the open transaction decides about something that the session keeps."""
        return bool(self._uncommitted)

    @property
    def mark(self) -> bytes:
        """Tells sessions apart whose settings may make another statement of the same text; empty for most.

        Inside of a transaction that changed a setting, if only for itself, it is one that nobody else has.
        """
        return self.mark_now()

    def mark_now(self) -> bytes:
        """The same."""
        if self._taint:
            return self._taint
        if self._settings_mark is None:
            self._settings_mark = repr(list(self.settings.values())).encode() if self.settings else b""
        return self._settings_mark

    def has_all_on(self, held: Held) -> bool:
        """Whether the settings are those of a server connection, in the same order."""
        mine, there = self.settings, held.settings
        return not (mine or there) or list(mine.items()) == list(there.items())

    def parsed(self, name: bytes, parse: bytes) -> None:
        """ParseComplete for a message that made the statement ``name``."""
        self.noted = None
        self.prepared[name] = parse
        if self.shapes or self.stale:
            self._forget_shape(name)

    def closed(self, name: bytes) -> None:
        """CloseComplete for a statement."""
        self.noted = None
        if self.prepared:
            self.prepared.pop(name, None)
            self.prepared_by_sql -= {name}
            self._forget_shape(name)

    def _forget_shape(self, name: bytes) -> None:
        self.shapes.pop(name, None)
        if name in self.stale:
            self.stale -= {name}
