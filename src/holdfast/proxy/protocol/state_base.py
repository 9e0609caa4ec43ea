"""What sessions keep, as far as every statement asks for it: on a server connection, and on the client's side."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from holdfast.sql.effects import PinReason, SessionEffect

EMPTY_SET: Final[frozenset[Any]] = frozenset()
"""One for all: each empty set takes 200 bytes, and there may be very many sessions."""


class BackendState:
    """What the session on a server connection holds at the moment, whoever made it."""

    def __init__(self, application_name: str | None = "") -> None:
        self.application_name = application_name
        """None: not known."""
        self.process_id = 0
        """Of the server's process."""
        self.settings: dict[str, str] = {}
        """As `SessionStateBase.settings`."""
        self.prepared: dict[bytes, bytes] = {}
        """Shared name → shape (`wire.shapes`) of the statements that are there for certain, in the order of their
        last use once they are many."""
        self.unchecked_s = 0.0
        """Monotonic time of the last transaction that was not followed by a catalog check; 0 if there was none."""


class SessionStateBase:
    """The part of a `state.SessionState` that every statement asks for; its rules are there.

    What `held.pxd` declares as a function of C only compiled modules can call.
    """

    __slots__ = (
        *(
            "_settings_key_cache",
            "_transaction_key",
            "_uncommitted",
            "has_reset_application_name",
            "last_parse",
            "pins",
            "prepared",
            "prepared_by_sql",
        ),
        *("settings", "shapes", "stale"),
    )

    def __init__(self) -> None:
        self.settings: dict[str, str] = {}
        self.prepared: dict[bytes, bytes] = {}
        """Name of a prepared statement → the message that makes it (Parse, or Query with PREPARE)."""
        self.pins: frozenset[PinReason] = EMPTY_SET
        self.prepared_by_sql: frozenset[bytes] = EMPTY_SET
        """Those of ``prepared`` that a PREPARE made."""
        self.shapes: dict[bytes, bytes] = {}
        """Name of a prepared statement → its shape when the client prepared it (`wire.shapes`)."""
        self.stale: frozenset[bytes] = EMPTY_SET
        """Statements that could not be replayed with their shape; the server has a placeholder for each."""
        self.last_parse: bytes | None = None
        """The Parse by which the fast way (`flight`) last saw a statement made, unless anything has changed since."""
        self.has_reset_application_name = False
        """A RESET took the application's name back to what the connection was opened with."""
        self._uncommitted: list[SessionEffect | str] = []  # a string is a savepoint's name
        self._settings_key_cache: bytes | None = None
        self._transaction_key = b""

    @property
    def has_uncommitted(self) -> bool:
        """Whether the end of the open transaction decides about something that the session keeps."""
        return bool(self._uncommitted)

    @property
    def settings_key(self) -> bytes:
        """Tells sessions apart whose settings may make another statement of the same text; empty for most.

        Inside of a transaction that changed a setting, if only for itself, it is one that nobody else has.
        """
        return self.get_settings_key()

    def get_settings_key(self) -> bytes:
        """The same."""
        if self._transaction_key:
            return self._transaction_key
        if self._settings_key_cache is None:
            self._settings_key_cache = repr(list(self.settings.values())).encode() if self.settings else b""
        return self._settings_key_cache

    def has_same_settings(self, backend: BackendState) -> bool:
        """Whether the settings are those of a server connection, in the same order."""
        session_settings, backend_settings = self.settings, backend.settings
        return not (session_settings or backend_settings) or list(session_settings.items()) == list(
            backend_settings.items()
        )

    def add_prepared(self, name: bytes, parse: bytes) -> None:
        """ParseComplete for a message that made the statement ``name``."""
        self.last_parse = None
        self.prepared[name] = parse
        if self.shapes or self.stale:
            self._remove_shape(name)

    def remove_prepared(self, name: bytes) -> None:
        """CloseComplete for a statement."""
        self.last_parse = None
        if self.prepared:
            self.prepared.pop(name, None)
            self.prepared_by_sql -= {name}
            self._remove_shape(name)

    def _remove_shape(self, name: bytes) -> None:
        self.shapes.pop(name, None)
        if name in self.stale:
            self.stale -= {name}
