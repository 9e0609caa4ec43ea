"""The statements of a session that are not verified yet, and the schedule for reading a database's catalog.

PostgreSQL does not announce catalog changes, and a query after every transaction would double the cost of short ones.
The objects of an infrequent statement are therefore checked after its transaction, within a budget, and all others
by a periodic check. Times are in seconds on the caller's monotonic clock.
"""

from __future__ import annotations

import math
from typing import Final

from holdfast.core.pgwire import headers
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.proxy.protocol.prerequisites import begins_transaction
from holdfast.proxy.protocol.stateful_objects import NO_HAZARDS, Hazards, ObjectUsage

CHECKS_PER_S: Final = 20
CHECKS_BURST: Final = 200
_RESERVE_S: Final = CHECKS_BURST / CHECKS_PER_S / 2
"""The part of the budget that only the checks after a transaction may use."""
_HALF_LIFE_S: Final = 20
"""A statement is then frequent from 2.5 executions a second, so that its checks cost no more than the periodic ones."""
_HALVED: Final = bytes(count // 2 for count in range(256))

# C constants in the compiled module, hence without annotations.
_FREQUENT = 50
_TEXTS_BYTES_MAX = 16384


class CatalogCheckSchedule:
    """The catalog check state of one database, which is consulted after every transaction.

    A *check* reads the definitions of the objects that a statement can reach, to find those that may change session
    state (`Hazards`). In this module, a *shape* is the hash that `headers.hash_shape` gives to a statement's text.
    """

    def __init__(self, interval_s: float) -> None:
        self.hazards: Hazards = NO_HAZARDS
        self.has_hazards = False
        self.due_s = -math.inf
        """Time from which any transaction is followed by the periodic check."""
        self.budget_available_s = -math.inf
        """Time from which the budget allows a check after an infrequent statement."""
        self.counts = bytearray(headers.SHAPE_BUCKETS)
        """Recent executions by `headers.hash_shape`."""
        self.samples: dict[int, bytes] = {}
        """One text of each shape that the periodic check must cover."""
        self.last_skipped_s = -math.inf
        """Time of the last infrequent statement for which the budget allowed no check."""
        self.reads_sequences = False
        """True once a statement or an object is known to use ``currval()`` or ``lastval()``."""
        self.interval_s = interval_s
        self._halved_s = -math.inf

    def charge(self, now_s: float) -> None:
        """Deduct one check from the rate limit. If the periodic check is due, schedule the next."""
        if now_s >= self.due_s:
            self.due_s = now_s + self.interval_s
        spent_s = max(self.budget_available_s, now_s - CHECKS_BURST / CHECKS_PER_S)
        self.budget_available_s = min(spent_s, now_s) + 1 / CHECKS_PER_S
        if now_s - self._halved_s >= _HALF_LIFE_S:
            self.counts = self.counts.translate(_HALVED)
            self._halved_s = now_s

    def is_overdue(self, now_s: float) -> bool:
        """Return whether the periodic check has been missed, as before the first transaction or after an idle time."""
        return now_s >= self.due_s + self.interval_s

    def must_precede_write(self, now_s: float, query: bytes) -> bool:
        """Return whether a write outside a block waits for a check. ``query`` is its text if it is a simple query.

        Such a query returns the rows of a rule's actions, which the extended protocol can discard.
        """
        if self.is_overdue(now_s):
            return True
        if not query or self.counts[headers.hash_shape(query, 0)] >= _FREQUENT:
            return False
        return now_s >= self.budget_available_s + _RESERVE_S

    def record_sequence_read(self) -> None:
        self.reads_sequences = True

    def may_read_sequences(self, sql: bytes) -> bool:
        """Return whether a statement, or the block that it begins, may use an object that reads sequence values."""
        return begins_transaction(sql) or self.hazards.names_sequence_reader(sql)

    def postpone(self, texts: list[bytes], now_s: float) -> None:
        """Leave infrequent statements to the periodic check."""
        self.last_skipped_s = now_s
        for text in texts:
            self.samples[headers.hash_shape(text, 0)] = text[:_TEXTS_BYTES_MAX]

    def forget_infrequent(self, checked: dict[int, bytes]) -> None:
        """Remove the infrequent ones of the `samples` that a periodic check has covered."""
        for shape, text in checked.items():
            if self.counts[shape] < _FREQUENT and self.samples.get(shape) is text:
                del self.samples[shape]


class UnverifiedStatements:
    """The statements that a session has sent since its state was last known.

    After the transaction, they are compared with the database's `Hazards` to decide whether the server must be asked
    for the session's state (`session.state_check`).
    """

    __slots__ = ("_bytes", "_schedule", "is_infrequent", "needs_review", "skipped", "texts", "usage")

    def __init__(self, schedule: CatalogCheckSchedule) -> None:
        self._schedule = schedule
        self._bytes = 0
        self.texts: list[bytes] = []
        self.skipped: bytes | None = b""
        """The frequent statement that opened the transaction and is not in `texts`; None if another has followed.

        A simple query is kept as its whole message, which saves the fast path a copy.
        """
        self.usage: ObjectUsage | None = None
        """The summary of earlier texts of a long transaction."""
        self.is_infrequent = False
        self.needs_review = False
        """The end of the transaction must be handled on the general path."""

    def add(self, sql: bytes) -> None:
        """Record a statement, and count it in the schedule. Beyond a size limit, earlier texts are summarized."""
        if self._bytes > _TEXTS_BYTES_MAX:
            self.usage = self.summarize()
            self.texts = []
            self._bytes = 0
            self.needs_review = True
        self.texts.append(sql)
        self._bytes += len(sql) + 1
        counts = self._schedule.counts
        shape = headers.hash_shape(sql, 0)
        count = counts[shape]
        if count < 255:
            counts[shape] = count + 1
            if count < _FREQUENT:
                self.is_infrequent = True
                if sql.lower().find(b"pg_settings") >= 0:  # an UPDATE of this view is a SET
                    counts[shape] = 0
                    self.needs_review = True
            elif count == _FREQUENT:
                self._schedule.samples[shape] = sql[:_TEXTS_BYTES_MAX]

    def require_review(self) -> None:
        self.needs_review = True

    def treat_as_infrequent(self) -> None:
        self.is_infrequent = True

    def treat_as_frequent(self) -> None:
        self.is_infrequent = False

    def list_all_texts(self) -> list[bytes] | None:
        """Return `texts` preceded by the skipped statement, or None if some texts were not kept."""
        if self.skipped is None or self.usage is not None:
            return None
        return [self.skipped[HEADER_BYTES:-1] if self.skipped.endswith(b"\0") else self.skipped, *self.texts]

    def is_check_due(self, now_s: float) -> bool:
        """Return whether the catalog is to be checked after this transaction."""
        return now_s >= self._schedule.due_s or (self.is_infrequent and now_s >= self._schedule.budget_available_s)

    def try_discard(self, now_s: float) -> bool:
        """Discard a finished fast-path transaction. Return False instead if it may need verification."""
        schedule = self._schedule
        if (
            self.needs_review
            or now_s >= schedule.due_s
            or (self.is_infrequent and now_s >= schedule.budget_available_s)
        ):
            return False
        if schedule.has_hazards and any(map(schedule.hazards.is_named_in, self.texts)):
            return False
        if self.is_infrequent:
            schedule.postpone(self.texts, now_s)
        del self.texts[:]
        self._bytes = 0
        self.is_infrequent = False
        return True

    def summarize(self) -> ObjectUsage:
        """Assess the recorded statements against the current catalog."""
        usage = self.usage or ObjectUsage()
        for text in set(self.texts):
            usage.add(text, self._schedule.hazards)
        return usage

    def clear(self) -> None:
        self.usage = None
        self.texts = []
        self.skipped = b""
        self._bytes = 0
        self.is_infrequent = self.needs_review = False
