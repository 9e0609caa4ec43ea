"""The session and connection state that the fast path reads for every statement."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from holdfast.core.sql.session_effects import PinReason, SessionEffect

NO_PREVIOUS: Final[dict[bytes, tuple[bytes | None, bytes | None]]] = {}
"""The `previous_prepared` that all sessions share until they change a statement. It stays empty."""
EMPTY_SET: Final[frozenset[Any]] = frozenset()
"""Shared by all sessions, because an empty set takes 200 bytes."""


class BackendState:
    """The current session state of a server connection, regardless of which client created it.

    A pool compares it with a `SessionState` to find what must be sent before that session can use the connection.
    """

    def __init__(self, application_name: str | None = "") -> None:
        self.application_name = application_name
        """None if unknown."""
        self.process_id = 0
        self.token_argument_count = 0
        """The number of arguments of pg_logical_emit_message; 0 if the connection cannot write commit tokens."""
        self.settings: dict[str, str] = {}
        self.prepared: dict[bytes, bytes] = {}
        """Shape by shared name (`shared_statements`), for the statements known to exist. In LRU order if many."""
        self.has_own_sequences = False
        """True if the sequence values were discarded since the connection last returned to its pool."""
        self.unchecked_s = 0.0
        """Monotonic time of the last transaction that was not followed by a catalog check; 0 if there was none."""
        self.has_quit = False
        """True if the backend has reported that the postmaster ends it. It then did not crash itself."""

    def record_notices(self, data: bytes) -> None:
        """Set `has_quit` if a notice comes from quickdie() in postgres.c. A user cannot choose a notice's routine."""
        if b"\0Rquickdie\0" in data:
            self.has_quit = True

    def record_settings(self, settings: dict[str, str], application_name: str) -> None:
        self.application_name = application_name
        self.settings = dict(settings)

    def record_sequence_discard(self, *, is_certain: bool) -> None:
        self.has_own_sequences = is_certain

    def mark_unchecked(self, now_s: float) -> None:
        self.unchecked_s = now_s


class SessionStateBase:
    """The compiled base of `SessionState`. Methods declared `cdef` in the .pxd file are private to compiled code."""

    __slots__ = (
        "_settings_key_cache",
        "_transaction_key",
        "_uncommitted",
        "has_reset_application_name",
        "last_parse",
        "pins",
        "prepared",
        "prepared_by_sql",
        "previous_prepared",
        "settings",
        "shapes",
        "stale",
    )

    def __init__(self) -> None:
        self.settings: dict[str, str] = {}
        """The SQL that restores each changed parameter, by the parameter's name, in the order of execution."""
        self.prepared: dict[bytes, bytes] = {}
        """The message that creates each prepared statement (Parse, or Query with PREPARE), by name."""
        self.pins: frozenset[PinReason] = EMPTY_SET
        self.prepared_by_sql: frozenset[bytes] = EMPTY_SET
        """The names in `prepared` that PREPARE has created."""
        self.shapes: dict[bytes, bytes] = {}
        """The shape of each statement when the client prepared it (`statement_descriptions`), by name."""
        self.stale: frozenset[bytes] = EMPTY_SET
        """Statements that could not be replayed with their shape; the server has a placeholder for each."""
        self.previous_prepared: dict[bytes, tuple[bytes | None, bytes | None]] | None = None
        """Message and shape at the start of the transaction, by name, where changed since; None without replay."""
        self.last_parse: bytes | None = None
        """The last Parse recorded by the fast path, or None if any statement has changed since."""
        self.has_reset_application_name = False
        """True if a RESET restored the `application_name` with which the server connection was opened."""
        self._uncommitted: list[SessionEffect | str] = []  # a string is a savepoint's name
        self._settings_key_cache: bytes | None = None
        self._transaction_key = b""

    @property
    def has_uncommitted(self) -> bool:
        """True if the open transaction has changed session state."""
        return bool(self._uncommitted)

    @property
    def settings_key(self) -> bytes:
        """A key that distinguishes sessions whose settings may give the same SQL a different meaning.

        It is empty for default settings, and unique within a transaction that changed a setting, even with SET LOCAL.
        """
        return self.get_settings_key()

    def get_settings_key(self) -> bytes:
        if self._transaction_key:
            return self._transaction_key
        if self._settings_key_cache is None:
            self._settings_key_cache = repr(list(self.settings.values())).encode() if self.settings else b""
        return self._settings_key_cache

    def has_same_settings(self, backend: BackendState) -> bool:
        """Return whether the connection has the same settings, applied in the same order."""
        ours = self.settings
        theirs = backend.settings
        return not (ours or theirs) or list(ours.items()) == list(theirs.items())

    def add_prepared(self, name: bytes, parse: bytes) -> None:
        self.last_parse = None
        self._save_previous(name)
        self.prepared[name] = parse
        if self.shapes or self.stale:
            self._remove_shape(name)

    def remove_prepared(self, name: bytes) -> None:
        self.last_parse = None
        if self.prepared:
            self._save_previous(name)
            self.prepared.pop(name, None)
            if name in self.prepared_by_sql:
                self.prepared_by_sql -= {name}
            self._remove_shape(name)

    def _save_previous(self, name: bytes) -> None:
        if self.previous_prepared is NO_PREVIOUS:
            self.previous_prepared = {}
        if self.previous_prepared is not None and name not in self.previous_prepared:
            self.previous_prepared[name] = self.prepared.get(name), self.shapes.get(name)

    def get_previous_prepared(self) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
        """Return `prepared` and `shapes` as at the start of the transaction, whose rollback does not restore them."""
        prepared = dict(self.prepared)
        shapes = dict(self.shapes)
        for name, previous in (self.previous_prepared or {}).items():
            for values, value in zip((prepared, shapes), previous, strict=True):
                if value is None:
                    values.pop(name, None)
                else:
                    values[name] = value
        return prepared, shapes

    def _remove_shape(self, name: bytes) -> None:
        self.shapes.pop(name, None)
        if name in self.stale:
            self.stale -= {name}
