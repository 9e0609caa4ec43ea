"""Verification of a session's state against the server after a transaction that may have changed it.

The client receives the end of its response only afterwards. It therefore never relies on state that the proxy has yet
to learn of, and a pooled connection is not released before its state is known.
"""

from __future__ import annotations

import asyncio
import re
import time
from abc import abstractmethod
from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast.model.errors import ProtocolViolation
from holdfast.proxy.answers import outcome_unknown
from holdfast.proxy.commit_verifier import UNCONFIRMED
from holdfast.proxy.lane import Lane
from holdfast.proxy.repeats import RepeatingPath
from holdfast.proxy.server import ServerConnection
from holdfast.wire import messages as m
from holdfast.wire.commit_settings import HIDES_WARNINGS, scan_settings
from holdfast.wire.effects import Pin, executes
from holdfast.wire.frames import HEADER_BYTES
from holdfast.wire.hazards import Risk
from holdfast.wire.held import NONE
from holdfast.wire.inspection import SET_CONFIG_OID, Inspection, Steps, build_state_query, fetch_rows
from holdfast.wire.loss import SERVER_GONE
from holdfast.wire.owed import Owed
from holdfast.wire.readonly import is_read_only
from holdfast.wire.replies import Replies
from holdfast.wire.startup import Login

if TYPE_CHECKING:
    from holdfast.proxy.client import Client

_RELEASES: Final = frozenset((b"drop", b"unlisten", b"close", b"deallocate", b"discard", b"reset"))
_PARAMETER: Final = re.compile(rb"\$(\d{1,5})\b")
_WORD: Final = re.compile(rb"[\w.]{1,200}")
_OWNER_UNKNOWN: Final = m.fatal(
    SERVER_GONE,
    "terminating connection because its session state could not be verified",
    detail="A database object was changed to modify session state while several clients were using it. "
    "The last statement was completed.",
    hint="Connect again.",
)


class StateCheckingPath(RepeatingPath):
    """The part of a session's general path that verifies its state."""

    __slots__ = ("_deferred", "_inspection", "_is_catalog_stale", "_is_commit_unverified", "_verified_pins")

    def __init__(self, client: Client, lane: Lane, login: Login) -> None:
        super().__init__(client, lane, login)
        self._inspection: Inspection | None = None
        self._deferred = b""  # the end of the client's response
        self._is_catalog_stale = False  # the session has run DDL since it last read the catalog
        self._is_commit_unverified = False  # the deferred response may acknowledge a cancelled commit
        self._verified_pins: frozenset[Pin] = NONE

    @abstractmethod
    def end(self, report: m.Report | None) -> None:
        """Close both sides, sending ``report`` to the client."""

    @abstractmethod
    def _answer(self, data: bytes) -> None:
        """Process bytes from the server."""

    @abstractmethod
    def _lose(self, reason: str) -> None:
        """Give up the server connection."""

    @abstractmethod
    def _note_end(self, replies: Replies) -> None:
        """Release the admission permit."""

    def _record(self, kind: int, owed: Owed | None, buffer: bytes, start: int) -> None:
        """Record the code that the client's message at ``start`` runs."""
        activity = self._activity
        if kind == m.FUNCTION_CALL:
            oid = int.from_bytes(buffer[start + HEADER_BYTES : start + HEADER_BYTES + 4], "big")
            activity.add(b"do 'set_config()'" if oid == SET_CONFIG_OID else b"do 'holdfast_call_%d()'" % oid)
        elif kind in (m.QUERY, m.EXECUTE) and owed is not None and owed.sql is not None:
            activity.add(_substitute(owed.sql, owed.values) if owed.values else owed.sql)
            if self._state.prepared and executes(owed.sql.lower()):
                for text in self._state.find_executed(owed.sql):
                    activity.add(text)
        else:
            return
        activity.needs_review = True

    def verify_if_idle(self) -> bool:
        """Begin a verification without a statement from the client; return whether one has begun."""
        if self._flight.data or not (self._is_in_order() and self._ledger.is_idle):
            self._activity.needs_review = True
            return False
        self.land()
        return self._begin_state_check(b"")

    def _begin_state_check(self, response: bytes) -> bool:
        """Verify the state if necessary; return whether the client's ``response`` is deferred until that is done."""
        server = self.current
        if server is None:
            return False
        if self._ledger.may_answer_more or self._client_cutter.inside_frame or not self._replies.is_between_messages:
            self._pin_unverified(server, Risk.LIKELY)  # no query fits in here, for example after a failed COPY
            return False
        inspection = Inspection(self._check_state(server), server.write)
        if inspection.is_done:
            return False
        self._inspection, self._deferred = inspection, response
        return True

    def _needs_catalog(self, now_s: float) -> bool:
        activity, state = self._activity, self._state
        has_run_ddl, state.has_run_ddl = state.has_run_ddl, False
        self._is_catalog_stale |= has_run_ddl
        activity.is_infrequent |= has_run_ddl
        # A restore runs thousands of DDL statements: beyond the budget, the catalog is read once after the last.
        is_lone_ddl = has_run_ddl and len(activity.texts) == 1
        return activity.is_check_due(now_s) or (self._is_catalog_stale and not is_lone_ddl)

    def _check_state(self, server: ServerConnection) -> Steps:
        state, catalog, now_s = self._state, self._catalog, time.monotonic()
        must_ask = state.pins != self._verified_pins or Pin.UNVERIFIED in state.pins
        was_hidden = self._hides_warnings(server)
        must_ask |= state.has_run_ddl and state.may_create_temporary
        if self._needs_catalog(now_s):
            self._is_catalog_stale = not (yield from catalog.refresh(server))
            self._detect_unverified_commit(server, was_hidden)
            must_ask |= self._is_catalog_stale or bool(state.pins)
        elif self._activity.texts:
            server.held.unchecked_s = now_s
            if self._activity.is_infrequent:
                catalog.missed_s = now_s
        usage = self._activity.summarize()
        risk = usage.rate(catalog.hazards)
        must_ask |= catalog.has_hazards and self._activity.usage is not None
        must_ask |= b"pg_temp" in usage.words
        must_ask |= bool(state.pins) and not _RELEASES.isdisjoint(usage.words)
        is_shared = self._share is not None and not self._verified_pins
        if risk or must_ask or (server.is_distrusted and not is_shared):
            names = [name.decode() for name in usage.settings | catalog.hazards.settings]
            rows = yield from fetch_rows(build_state_query(("application_name", *names, *state.settings)))
            if isinstance(rows, m.Report):
                state.pins |= {Pin.UNVERIFIED}
                self._activity.needs_review = True
                return
            known = state.mark, state.pins
            state.reconcile(rows, self._login)
            changed = (name + b"=" + value for kind, name, value in rows if kind in (b"set", b"privileged"))
            self._requests.commit_flags |= scan_settings(b";".join(changed))
            self._detect_unverified_commit(server, was_hidden)
            if risk is Risk.OPAQUE:
                state.pins |= {Pin.UNNAMED_SETTING}
            if server.is_distrusted and is_shared and (state.mark != known[0] or state.pins - known[1]):
                self.end(_OWNER_UNKNOWN)
            self._verified_pins, server.is_distrusted = state.pins, False
        self._activity.clear()
        self._activity.needs_review = self._is_catalog_stale

    def _hides_warnings(self, server: ServerConnection) -> bool:
        """Return whether warnings may be suppressed, and flag the session if a routine that it uses can do so."""
        requests, activity, quiet = self._requests, self._activity, self._catalog.hazards.quiet
        if (requests.commit_flags | server.commit_flags) & HIDES_WARNINGS:
            return True
        if quiet is None or (activity.usage is None and not any(map(quiet.is_named_in, activity.texts))):
            return False
        requests.commit_flags |= HIDES_WARNINGS
        return True

    def _detect_unverified_commit(self, server: ServerConnection, was_hidden: bool) -> None:
        """Require a verification of the deferred response if this check has revealed that warnings are suppressed."""
        if self._deferred and not was_hidden and self._hides_warnings(server):
            activity = self._activity
            self._is_commit_unverified = activity.usage is not None or not all(map(is_read_only, activity.texts))

    def _verify_deferred_commit(self, inspection: Inspection) -> bool:
        """Start the verification that the deferred response needs, if any; return whether the response must wait."""
        server, verifier = self.current, self.lane.verifier
        if not self._is_commit_unverified or server is None:
            return False
        requirement = verifier.choose_requirement(server, self._requests.commit_flags, self._sent_s, lambda: False)
        on_result = partial(self._finish_deferred_commit, inspection, server)
        self._is_commit_unverified = requirement is not None and verifier.verify(
            server, requirement, self.lane.settings.timeouts.hold_max_ms, on_result
        )
        if self._is_commit_unverified:
            server.pause_reading(True)
        return self._is_commit_unverified

    def _finish_deferred_commit(self, inspection: Inspection, server: ServerConnection, is_durable: bool) -> None:
        if self._inspection is inspection:
            self._is_commit_unverified = not is_durable
            server.pause_reading(self._is_client_busy)
            self._complete_state_check(inspection)

    def _continue_state_check(self, inspection: Inspection, data: bytes) -> None:
        try:
            inspection.take(data)
        except ProtocolViolation as violation:
            self._lose(f"protocol violation: {violation}")
            return
        if inspection.fatal is not None:
            self._lose(f"{inspection.fatal.severity}: {inspection.fatal.text}")
        elif inspection.is_done and self._inspection is inspection and not self._verify_deferred_commit(inspection):
            self._complete_state_check(inspection)

    def _complete_state_check(self, inspection: Inspection) -> None:
        if self._deferred:
            self._note_end(self._replies)
        self._end_state_check()
        if inspection.unrelated:
            self._from_server_fully(bytes(inspection.unrelated))
        else:
            self._answer(b"")
        if not self._client_cutter.is_empty:
            self._client.pause_reading(False)
            self._from_client_fully(b"")

    def _end_state_check(self) -> None:
        response, self._deferred, self._inspection = self._deferred, b"", None
        if self._is_commit_unverified:  # PostgreSQL also reports a failed commit just before ReadyForQuery
            self._is_commit_unverified = False
            before, ready, after = response.rpartition(m.ready_for_query(m.IDLE))
            response = before + outcome_unknown(UNCONFIRMED).encode() + ready + after
        if response:
            self._client.write(response)

    def _pin_unverified(self, server: ServerConnection, threshold: Risk) -> None:
        """Pin the session if it may have state that the server cannot be asked about now."""
        is_distrusted = server.is_distrusted and self._share is None
        if is_distrusted or self._activity.summarize().rate(self._catalog.hazards) >= threshold:
            self._state.pins |= {Pin.UNVERIFIED}

    def _abandon_state_check(self, server: ServerConnection) -> None:
        """Handle the loss of the server."""
        self._pin_unverified(server, Risk.LIKELY if self._inspection is None else Risk.POSSIBLE)
        if self._inspection is not None and not self._client_cutter.is_empty:
            asyncio.get_running_loop().call_soon(self._from_client_fully, b"")
        self._end_state_check()
        self._activity.clear()


def _substitute(sql: bytes, values: tuple[bytes | None, ...]) -> bytes:
    """Insert the bound values that can be a parameter name or a Boolean, for the arguments of ``set_config``."""

    def quote(parameter: re.Match[bytes]) -> bytes:
        index = int(parameter[1]) - 1
        value = values[index] if 0 <= index < len(values) else None
        if value is None:
            return b"null"
        return b"true" if value == b"\1" else b"'%b'" % (value if _WORD.fullmatch(value) else b"")

    return _PARAMETER.sub(quote, sql)
