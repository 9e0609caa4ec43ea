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

from holdfast.model.errors import ProtocolViolationError
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.commit_verifier import UNCONFIRMED_REASON
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.connection_loss import ADMIN_SHUTDOWN
from holdfast.proxy.protocol.errors import build_outcome_unknown_error
from holdfast.proxy.protocol.hazards import StateChangeRisk
from holdfast.proxy.protocol.inspection import (
    SET_CONFIG_OID,
    Inspection,
    InspectionSteps,
    build_state_query,
    fetch_rows,
)
from holdfast.proxy.protocol.response_queue import PendingResponse
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.state_base import EMPTY_SET
from holdfast.proxy.session.read_retry import ReadRetryPath
from holdfast.sql.commit_settings import HIDES_WARNINGS, scan_settings
from holdfast.sql.effects import PinReason, mentions_execute
from holdfast.sql.readonly import is_read_only

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient

_STATE_RELEASING_KEYWORDS: Final = frozenset((b"drop", b"unlisten", b"close", b"deallocate", b"discard", b"reset"))
_PARAMETER: Final = re.compile(rb"\$(\d{1,5})\b")
_WORD: Final = re.compile(rb"[\w.]{1,200}")
_UNVERIFIED_STATE_ERROR: Final = m.fatal(
    ADMIN_SHUTDOWN,
    "terminating connection because its session state could not be verified",
    detail="A database object was changed to modify session state while several clients were using it. "
    "The last statement was completed.",
    hint="Connect again.",
)


class StateCheckingPath(ReadRetryPath):
    """The part of a session's general path that verifies its state."""

    __slots__ = ("_deferred_response", "_inspection", "_is_catalog_stale", "_is_commit_unverified", "_verified_pins")

    def __init__(self, client: ProxyClient, endpoint: Endpoint, login: StartupMessage) -> None:
        super().__init__(client, endpoint, login)
        self._inspection: Inspection | None = None
        self._deferred_response = b""  # the end of the client's response
        self._is_catalog_stale = False  # the session has run DDL since it last read the catalog
        self._is_commit_unverified = False  # the deferred response may acknowledge a cancelled commit
        self._verified_pins: frozenset[PinReason] = EMPTY_SET

    @abstractmethod
    def terminate(self, report: m.ErrorReport | None) -> None:
        """Close both sides, sending ``report`` to the client."""

    @abstractmethod
    def _forward_response(self, data: bytes) -> None:
        """Process bytes from the server."""

    @abstractmethod
    def _handle_server_loss(self, reason: str) -> None:
        """Give up the server connection."""

    @abstractmethod
    def _record_statement_end(self, replies: ResponseTracker) -> None:
        """Release the admission permit."""

    def _record_activity(self, kind: int, response: PendingResponse | None, buffer: bytes, start: int) -> None:
        """Record the code that the client's message at ``start`` runs."""
        activity = self._activity
        if kind == m.FUNCTION_CALL:
            oid = int.from_bytes(buffer[start + HEADER_BYTES : start + HEADER_BYTES + 4], "big")
            activity.add(b"do 'set_config()'" if oid == SET_CONFIG_OID else b"do 'holdfast_call_%d()'" % oid)
        elif kind in (m.QUERY, m.EXECUTE) and response is not None and response.sql is not None:
            activity.add(_substitute(response.sql, response.values) if response.values else response.sql)
            if self._state.prepared and mentions_execute(response.sql.lower()):
                for text in self._state.find_executed(response.sql):
                    activity.add(text)
        else:
            return
        activity.needs_review = True

    def verify_if_idle(self) -> bool:
        """Begin a verification without a statement from the client; return whether one has begun."""
        if self._fast_batch.data or not (self._is_unblocked() and self._response_queue.is_idle):
            self._activity.needs_review = True
            return False
        self.fall_back()
        return self._begin_state_check(b"")

    def _begin_state_check(self, response: bytes) -> bool:
        """Verify the state if necessary; return whether the client's ``response`` is deferred until that is done."""
        server = self.server
        if server is None:
            return False
        if (
            self._response_queue.has_ignored_syncs
            or self._client_parser.inside_frame
            or not self._replies.is_between_messages
        ):
            self._pin_unverified(
                server, StateChangeRisk.LIKELY
            )  # no query fits in here, for example after a failed COPY
            return False
        inspection = Inspection(self._check_state(server), server.write)
        if inspection.is_done:
            return False
        self._inspection, self._deferred_response = inspection, response
        return True

    def _needs_catalog(self, now_s: float) -> bool:
        activity, state = self._activity, self._state
        has_run_ddl, state.has_run_ddl = state.has_run_ddl, False
        self._is_catalog_stale |= has_run_ddl
        activity.is_infrequent |= has_run_ddl
        # A restore runs thousands of DDL statements: beyond the budget, the catalog is read once after the last.
        is_lone_ddl = has_run_ddl and len(activity.texts) == 1
        return activity.is_check_due(now_s) or (self._is_catalog_stale and not is_lone_ddl)

    def _check_state(self, server: ServerConnection) -> InspectionSteps:
        state, catalog, now_s = self._state, self._catalog, time.monotonic()
        must_query = state.pins != self._verified_pins or PinReason.UNVERIFIED in state.pins
        was_hidden = self._hides_warnings(server)
        must_query |= state.has_run_ddl and state.may_create_temporary
        if self._needs_catalog(now_s):
            self._is_catalog_stale = not (yield from catalog.refresh(server))
            self._detect_unverified_commit(server, was_hidden)
            must_query |= self._is_catalog_stale or bool(state.pins)
        elif self._activity.texts:
            server.backend_state.unchecked_s = now_s
            if self._activity.is_infrequent:
                catalog.last_skipped_s = now_s
        usage = self._activity.summarize()
        risk = usage.rate(catalog.hazards)
        must_query |= catalog.has_hazards and self._activity.usage is not None
        must_query |= b"pg_temp" in usage.words
        must_query |= bool(state.pins) and not _STATE_RELEASING_KEYWORDS.isdisjoint(usage.words)
        is_shared = self._pool_handle is not None and not self._verified_pins
        if risk or must_query or (server.has_unverified_state and not is_shared):
            names = [name.decode() for name in usage.settings | catalog.hazards.settings]
            rows = yield from fetch_rows(build_state_query(("application_name", *names, *state.settings)))
            if isinstance(rows, m.ErrorReport):
                state.pins |= {PinReason.UNVERIFIED}
                self._activity.needs_review = True
                return
            previous = state.settings_key, state.pins
            state.reconcile(rows, self._login)
            changed = (name + b"=" + value for kind, name, value in rows if kind in (b"set", b"privileged"))
            self._requests.commit_flags |= scan_settings(b";".join(changed))
            self._detect_unverified_commit(server, was_hidden)
            if risk is StateChangeRisk.OPAQUE:
                state.pins |= {PinReason.UNNAMED_SETTING}
            if (
                server.has_unverified_state
                and is_shared
                and (state.settings_key != previous[0] or state.pins - previous[1])
            ):
                self.terminate(_UNVERIFIED_STATE_ERROR)
            self._verified_pins, server.has_unverified_state = state.pins, False
        self._activity.clear()
        self._activity.needs_review = self._is_catalog_stale

    def _hides_warnings(self, server: ServerConnection) -> bool:
        """Return whether warnings may be suppressed, and flag the session if a routine that it uses can do so."""
        requests, activity, quiet = self._requests, self._activity, self._catalog.hazards.warning_suppressors
        if (requests.commit_flags | server.commit_flags) & HIDES_WARNINGS:
            return True
        if quiet is None or (activity.usage is None and not any(map(quiet.is_named_in, activity.texts))):
            return False
        requests.commit_flags |= HIDES_WARNINGS
        return True

    def _detect_unverified_commit(self, server: ServerConnection, was_hidden: bool) -> None:
        """Require a verification of the deferred response if this check has revealed that warnings are suppressed."""
        if self._deferred_response and not was_hidden and self._hides_warnings(server):
            activity = self._activity
            self._is_commit_unverified = activity.usage is not None or not all(map(is_read_only, activity.texts))

    def _verify_deferred_commit(self, inspection: Inspection) -> bool:
        """Start the verification that the deferred response needs, if any; return whether the response must wait."""
        server, verifier = self.server, self.endpoint.commit_verifier
        if not self._is_commit_unverified or server is None:
            return False
        requirement = verifier.choose_requirement(server, self._requests.commit_flags, self._sent_s, lambda: False)
        on_result = partial(self._finish_deferred_commit, inspection, server)
        self._is_commit_unverified = requirement is not None and verifier.verify(
            server, requirement, self.endpoint.settings.timeouts.hold_timeout_ms, on_result
        )
        if self._is_commit_unverified:
            server.pause_reading(True)
        return self._is_commit_unverified

    def _finish_deferred_commit(self, inspection: Inspection, server: ServerConnection, is_durable: bool) -> None:
        if self._inspection is inspection:
            self._is_commit_unverified = not is_durable
            server.pause_reading(self._is_client_backlogged)
            self._complete_state_check(inspection)

    def _continue_state_check(self, inspection: Inspection, data: bytes) -> None:
        try:
            inspection.feed(data)
        except ProtocolViolationError as violation:
            self._handle_server_loss(f"protocol violation: {violation}")
            return
        if inspection.fatal is not None:
            self._handle_server_loss(f"{inspection.fatal.severity}: {inspection.fatal.text}")
        elif inspection.is_done and self._inspection is inspection and not self._verify_deferred_commit(inspection):
            self._complete_state_check(inspection)

    def _complete_state_check(self, inspection: Inspection) -> None:
        if self._deferred_response:
            self._record_statement_end(self._replies)
        self._end_state_check()
        if inspection.client_data:
            self._process_server_data(bytes(inspection.client_data))
        else:
            self._forward_response(b"")
        if not self._client_parser.is_empty:
            self._client.pause_reading(False)
            self._process_client_data(b"")

    def _end_state_check(self) -> None:
        response, self._deferred_response, self._inspection = self._deferred_response, b"", None
        if self._is_commit_unverified:  # PostgreSQL also reports a failed commit just before ReadyForQuery
            self._is_commit_unverified = False
            before, ready, after = response.rpartition(m.ready_for_query(m.IDLE))
            response = before + build_outcome_unknown_error(UNCONFIRMED_REASON).encode() + ready + after
        if response:
            self._client.write(response)

    def _pin_unverified(self, server: ServerConnection, threshold: StateChangeRisk) -> None:
        """Pin the session if it may have state that the server cannot be asked about now."""
        is_distrusted = server.has_unverified_state and self._pool_handle is None
        if is_distrusted or self._activity.summarize().rate(self._catalog.hazards) >= threshold:
            self._state.pins |= {PinReason.UNVERIFIED}

    def _abandon_state_check(self, server: ServerConnection) -> None:
        """Handle the loss of the server."""
        self._pin_unverified(server, StateChangeRisk.LIKELY if self._inspection is None else StateChangeRisk.POSSIBLE)
        if self._inspection is not None and not self._client_parser.is_empty:
            asyncio.get_running_loop().call_soon(self._process_client_data, b"")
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
