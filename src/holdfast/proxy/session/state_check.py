"""Verification of a session's state against the server after a transaction that may have changed it.

The client receives the end of its response only afterwards. It therefore never relies on state that the proxy has yet
to learn of, and a pooled connection is not released before its state is known.

On a dedicated connection, the state matters only when the session moves. Verification is therefore *deferred*: the
session keeps a `SessionHistory`, and asks its server before a planned move. After a loss, it continues only if the new
server's catalog shows that the history cannot have left any state.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Final

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.commit_settings import HIDES_WARNINGS, scan_settings
from holdfast.core.sql.readonly import is_read_only
from holdfast.core.sql.script import split_statements
from holdfast.core.sql.session_effects import PinReason, mentions_execute
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.connection_loss import ADMIN_SHUTDOWN
from holdfast.proxy.protocol.history import SessionHistory, build_texts
from holdfast.proxy.protocol.inspection import (
    SET_CONFIG_OID,
    Inspection,
    InspectionRequest,
    InspectionRow,
    InspectionSteps,
    build_statement,
    build_transaction,
    fetch_rows,
    fetch_state,
)
from holdfast.proxy.protocol.response_queue import PendingResponse
from holdfast.proxy.protocol.state_base import EMPTY_SET
from holdfast.proxy.protocol.stateful_objects import StateChangeRisk, split_words
from holdfast.proxy.session.phase import Phase
from holdfast.proxy.session.view import SessionView

IMMEDIATE_CHECKS_MAX: Final = 4
"""State queries that a session does not defer, so that state from the setup of a connection survives a crash."""

_CATALOG_ATTEMPTS: Final = 3
_DISCARD_ALL: Final = re.compile(rb"\s*+discard\s++all[\s;]*+", re.IGNORECASE)
_LASTING_PINS: Final = frozenset((PinReason.ADVISORY_LOCK, PinReason.CURSOR, PinReason.LISTEN, PinReason.TEMPORARY))
_MAY_UNPIN: Final = re.compile(
    rb"advisory_unlock|\b(?:drop|unlisten|close|deallocate|discard|reset|do)\b", re.IGNORECASE
)
_STATE_RELEASING_KEYWORDS: Final = frozenset((b"drop", b"unlisten", b"close", b"deallocate", b"discard", b"reset"))
_READING_KEYWORDS: Final = frozenset((b"as", b"partition"))
_PARAMETER: Final = re.compile(rb"\$(\d{1,5})\b")
_WORD: Final = re.compile(rb"[\w.]{1,200}")
_UNVERIFIED_STATE_ERROR: Final = m.fatal(
    ADMIN_SHUTDOWN,
    "terminating connection because its session state could not be verified",
    detail="A database object was changed to modify session state while several clients were using it. "
    "The last statement was completed.",
    hint="Connect again.",
)


class StateCheck:
    """Verification of one session's state."""

    __slots__ = (
        "_checks_left",
        "_detached_s",
        "_drain_ends_s",
        "_history",
        "_history_xid",
        "_is_commit_unverified",
        "_session",
        "_verified_pins",
        "deferred_response",
    )

    def __init__(self, session: SessionView) -> None:
        self._session = session
        self.deferred_response = b""  # the end of the client's response
        self._is_commit_unverified = False  # the deferred response may acknowledge a cancelled commit
        self._verified_pins: frozenset[PinReason] = EMPTY_SET
        self._history = session.catalog.create_history() if session.pool_handle is None else None
        self._history_xid: int | None = None  # the next transaction ID at a time before the history began
        self._checks_left = IMMEDIATE_CHECKS_MAX
        self._detached_s = -math.inf
        self._drain_ends_s = 0.0  # 0 unless a move has been announced

    @property
    def has_history(self) -> bool:
        return self._history is not None and not self._history.is_empty

    @property
    def has_doubt(self) -> bool:
        return self._history is not None and bool(self._history.risk)

    @property
    def awaits_survey(self) -> bool:
        """True while another session reads what this one needs to decide whether to ask its server."""
        return self._session.catalog.is_drain_survey_running and self.has_history

    def _may_defer(self) -> bool:
        session = self._session
        report = session.endpoint.databases.code_report
        if session.pool_handle is not None or report is None or report.hides_warnings:
            return False
        is_reported = not session.endpoint.routing.is_standby_region
        return is_reported and not (session.needs_current_state or session.catalog.is_unreadable)

    def start(self) -> None:
        """Defer verification from now on, if that is possible."""
        activity = self._session.activity
        if self._may_defer():
            activity.set_history(self._history)
        if self.is_review_due():
            activity.require_review()

    def is_review_due(self) -> bool:
        """Return whether a session that defers verification has a reason to run `begin`."""
        if self._session.activity.history is None:
            return False
        if self._is_unfinished():
            return True
        return self.has_history if self._drain_ends_s else self.has_doubt and self._checks_left > 0

    def begin_drain(self) -> bool:
        """Stop deferring for a while, because the session is about to move. Return whether that is a change."""
        if self._session.activity.history is None or time.monotonic() < self._drain_ends_s:
            return False
        self._drain_ends_s = time.monotonic() + ProxyTimeouts.drain_check_window_ms / 1000
        return True

    def on_attached(self, server: ServerConnection) -> None:
        if self._history_xid is None or not self.has_history:
            self._history_xid = server.next_xid
        if self.is_review_due():
            self._session.activity.require_review()

    def on_detached(self) -> None:
        self._detached_s = time.monotonic()
        self._drain_ends_s = 0.0

    def copy_history(self, source: StateCheck) -> None:
        """Continue the history of ``source``, whose transaction IDs belong to another cluster."""
        if source._history is not None and source.has_history:
            self._history = self._history or self._session.catalog.create_history()
            self._history.copy_from(source._history)
            self._detached_s = source._detached_s

    async def is_restorable_on(self, server: ServerConnection) -> bool:
        """Return whether the catalog of a new connection shows that the history has left no state on the last one.

        Raises `ServerUnavailableError`.
        """
        session = self._session
        history = self._history
        if history is None or history.is_empty:
            return True
        since_s = self._detached_s if session.server is None else time.monotonic()

        def rate() -> InspectionSteps:
            for _ in range(_CATALOG_ATTEMPTS):  # a query gives up if it has to wait for a lock
                if history.risk or (
                    yield from session.catalog.rate_history(server, history, self._history_xid, since_s)
                ):
                    return
            history.add_risk(StateChangeRisk.POSSIBLE)

        async with session.catalog.survey_lock:
            await server.inspect(rate())
        if history.risk:
            return False
        history.clear()
        return True

    def record_activity(self, kind: int, response: PendingResponse | None, buffer: bytes, start: int) -> None:
        """Record the code that the client's message at ``start`` runs."""
        session = self._session
        activity = session.activity
        if kind == m.FUNCTION_CALL:
            oid = int.from_bytes(buffer[start + HEADER_BYTES : start + HEADER_BYTES + 4], "big")
            activity.add(b"do 'set_config()'" if oid == SET_CONFIG_OID else b"do 'holdfast_call_%d()'" % oid)
        elif kind in (m.QUERY, m.EXECUTE) and response is not None and response.sql is not None:
            activity.add(_substitute(response.sql, response.values) if response.values else response.sql)
            if session.state.prepared and mentions_execute(response.sql.lower()):
                for text in session.state.find_executed(response.sql):
                    activity.add(text)
        else:
            return
        activity.require_review()

    def begin(self, response: bytes, terminate: Callable[[m.ErrorReport], None]) -> Inspection | None:
        """Verify the state if necessary, and return the inspection for which the client's ``response`` is deferred."""
        session = self._session
        server = session.server
        if server is None:
            return None
        if (
            session.response_queue.has_ignored_syncs
            or session.phase is Phase.DISCARDING  # the server has answered such a Sync after all
            or session.client_parser.inside_frame
            or not session.replies.is_between_messages
        ):
            # No query can be inserted here, for example after a failed COPY.
            self._pin_unverified(server, StateChangeRisk.LIKELY)
            return None
        if PinReason.DATE_STYLE in session.state.pins and (
            style := session.replies.reported_parameters.get("DateStyle")
        ):
            session.state.adopt_date_style(style)
        history = session.activity.history
        steps = self._check_state(server, terminate) if history is None else self._check_deferred(server, history)
        inspection = Inspection(steps, server.write)
        if inspection.is_done:
            return None
        self.deferred_response = response
        return inspection

    def _check_deferred(self, server: ServerConnection, history: SessionHistory) -> InspectionSteps:
        """Add the transaction's risk to ``history``. Ordinarily, this sends nothing."""
        session = self._session
        state = session.state
        catalog = session.catalog
        activity = session.activity
        was_hidden = self.hides_warnings(server)
        has_run_ddl = state.take_has_run_ddl()
        if has_run_ddl and any(map(catalog.hazards.may_gain_state_with, activity.texts)):
            yield from catalog.refresh(server, activity.texts)
        if catalog.is_outdated and not catalog.is_unreadable:
            yield from catalog.reload(server)
        may_unpin = bool(state.pins) and (session.replies.has_failed or any(map(_MAY_UNPIN.search, activity.texts)))
        self._record_risk(history, may_unpin or (has_run_ddl and state.may_create_temporary))
        if self._drain_ends_s and not history.is_empty:
            yield from catalog.rate_before_move(server, history, self._history_xid)
        if not self._may_defer():
            if not history.is_empty:
                yield from self._verify_history(server, history)
            if history.is_empty:
                activity.set_history(None)
        elif history.risk and self._drain_ends_s:
            yield from self._verify_history(server, history)
        elif history.risk and self._checks_left and (may_unpin or _LASTING_PINS.isdisjoint(state.pins)):
            self._checks_left -= 1
            yield from self._verify_history(server, history)
        self._detect_unverified_commit(server, was_hidden)
        if self._drain_ends_s and time.monotonic() > self._drain_ends_s:
            self._drain_ends_s = 0.0
        activity.clear()
        if PinReason.UNVERIFIED in state.pins or self._is_unfinished():
            activity.require_review()

    def _is_unfinished(self) -> bool:
        """Return whether the catalog has yet to be read, or the session has yet to stop deferring."""
        session = self._session
        return session.activity.history is not None and (session.catalog.is_outdated or not self._may_defer())

    def _record_risk(self, history: SessionHistory, is_in_doubt: bool) -> None:
        session = self._session
        state = session.state
        hazards = session.catalog.hazards
        texts = session.activity.texts
        usage = session.activity.summarize()
        risk = usage.rate(hazards)
        if risk is StateChangeRisk.OPAQUE:
            state.pin(PinReason.UNNAMED_SETTING)
        is_in_doubt |= state.pins != self._verified_pins or b"pg_temp" in usage.words
        is_in_doubt |= PinReason.LISTEN in state.pins and not state.channels
        is_in_doubt |= session.server is not None and session.server.has_unverified_state
        if len(texts) == 1 and _DISCARD_ALL.fullmatch(texts[0]) and not (session.replies.has_failed or state.pins):
            history.clear()
        elif risk or is_in_doubt:
            history.add_risk(StateChangeRisk.POSSIBLE, usage.settings | hazards.settings)
            # The history now stands for these, and unlike a pin it allows the fast path and commit tokens.
            state.unpin(PinReason.SETTING)
            state.unpin(PinReason.UNVERIFIED)
        self._verified_pins = state.pins

    def _verify_history(self, server: ServerConnection, history: SessionHistory) -> InspectionSteps:
        """Read the session's state, and forget ``history`` if that succeeds."""
        catalog = self._session.catalog
        survey = catalog.survey
        # Only the definitions tell which custom parameters to read. Before a move, they have just been checked.
        if not self._drain_ends_s or catalog.is_drain_survey_running or catalog.has_failed:
            is_current = yield from catalog.refresh(server, build_texts(history.list_keys()))
            if not (is_current or catalog.is_unreadable):
                return
        if (yield from self._read_state(self._list_settings(history.settings), history.risk)) is None:
            return
        self._verified_pins = self._session.state.pins
        server.mark_state_verified()
        history.clear(() if survey is None else survey.list_absent(history))
        if survey is not None and self._drain_ends_s:
            self._history_xid = survey.next_xid

    def _list_settings(self, used: Iterable[bytes]) -> list[str]:
        names = [name.decode() for name in self._session.catalog.hazards.settings.union(used)]
        return [*names, "application_name", *self._session.state.settings]

    def _read_state(
        self, names: list[str], risk: StateChangeRisk
    ) -> Generator[InspectionRequest, m.ErrorReport | None, list[InspectionRow] | None]:
        """Replace the session's state by the server's, and return the rows; on an error, pin it and return None."""
        session = self._session
        rows = yield from fetch_state(names)
        if isinstance(rows, m.ErrorReport):
            session.state.pin(PinReason.UNVERIFIED)
            session.activity.require_review()
            return None
        session.state.reconcile(rows, session.login)
        changed = (name + b"=" + value for kind, name, value in rows if kind in (b"set", b"privileged"))
        session.requests.add_commit_flags(scan_settings(b";".join(changed)))
        if risk is StateChangeRisk.OPAQUE:
            session.state.pin(PinReason.UNNAMED_SETTING)
        return rows

    def _needs_catalog(self, now_s: float) -> bool:
        activity = self._session.activity
        state = self._session.state
        has_run_ddl = state.take_has_run_ddl()
        if has_run_ddl:
            activity.treat_as_infrequent()
        catalog = self._session.catalog
        if has_run_ddl and (activity.usage is not None or any(map(catalog.hazards.may_grow_with, activity.texts))):
            return True
        if has_run_ddl and all(map(_creates_empty_table, activity.texts)):
            activity.treat_as_frequent()  # no code has run, and the next check finds every new table
        if self._stays_pinned():
            return now_s >= catalog.due_s
        # A restore runs thousands of DDL statements: beyond the budget, they are left to the periodic check.
        return activity.is_check_due(now_s)

    def _stays_pinned(self) -> bool:
        """Return whether the session keeps its backend in any case, so that further state need not be found at once."""
        activity = self._session.activity
        if self._session.pool_handle is not None:
            return False  # the connection would return to the pool with statements that no check has followed
        if PinReason.TEMPORARY not in self._verified_pins or activity.usage is not None:
            return False
        return all(_STATE_RELEASING_KEYWORDS.isdisjoint(split_words(text)) for text in activity.texts)

    def _check_state(self, server: ServerConnection, terminate: Callable[[m.ErrorReport], None]) -> InspectionSteps:
        session = self._session
        state = session.state
        catalog = session.catalog
        now_s = time.monotonic()
        must_query = state.pins != self._verified_pins or PinReason.UNVERIFIED in state.pins
        must_query |= PinReason.LISTEN in state.pins and not state.channels
        was_hidden = self.hides_warnings(server)
        must_query |= state.has_run_ddl and state.may_create_temporary
        is_periodic = now_s >= catalog.due_s
        if self._needs_catalog(now_s):
            earlier = session.activity.usage
            texts = [*session.activity.texts, *(earlier.words if earlier is not None else ())]
            is_current = yield from catalog.refresh(server, texts)
            self._detect_unverified_commit(server, was_hidden)
            must_query |= not is_current or bool(state.pins)
        elif session.activity.texts:
            server.backend_state.mark_unchecked(now_s)
            if session.activity.is_infrequent:
                catalog.postpone(session.activity.texts, now_s)
        usage = session.activity.summarize()
        risk = usage.rate(catalog.hazards)
        must_query |= catalog.has_hazards and session.activity.usage is not None
        must_query |= b"pg_temp" in usage.words
        must_query |= bool(state.pins) and not _STATE_RELEASING_KEYWORDS.isdisjoint(usage.words)
        is_shared = session.pool_handle is not None and not self._verified_pins
        if risk or must_query or (server.has_unverified_state and not is_shared):
            names = self._list_settings(usage.settings)
            own_settings = dict(state.settings)
            own_pins = state.pins
            rows = yield from self._read_state(names, risk)
            if rows is None:
                return
            self._detect_unverified_commit(server, was_hidden)
            if server.has_unverified_state and is_shared:
                is_own = state.pins <= own_pins and state.settings.keys() <= own_settings.keys()
                if is_own and state.settings != own_settings:
                    is_own = yield from _is_reproduced(rows, names, own_settings.values())
                if not is_own:
                    terminate(_UNVERIFIED_STATE_ERROR)
            self._verified_pins = state.pins
            server.mark_state_verified()
        session.activity.clear()
        if is_periodic:  # it has covered the session's earlier transactions
            self.start()

    def hides_warnings(self, server: ServerConnection) -> bool:
        """Return whether warnings may be suppressed, and flag the session if a routine that it uses can do so."""
        session = self._session
        requests = session.requests
        activity = session.activity
        quiet = session.catalog.hazards.warning_suppressors
        if (requests.commit_flags | server.commit_flags) & HIDES_WARNINGS:
            return True
        if quiet is None or (activity.usage is None and not any(map(quiet.is_named_in, activity.texts))):
            return False
        requests.add_commit_flags(HIDES_WARNINGS)
        return True

    def _detect_unverified_commit(self, server: ServerConnection, was_hidden: bool) -> None:
        """Require a verification of the deferred response if this check has revealed that warnings are suppressed."""
        if self.deferred_response and not was_hidden and self.hides_warnings(server):
            activity = self._session.activity
            self._is_commit_unverified = activity.usage is not None or not all(map(is_read_only, activity.texts))

    def verify_deferred_commit(self, inspection: Inspection, complete: Callable[[Inspection], None]) -> bool:
        """Start the verification that the deferred response needs, if any; return whether the response must wait."""
        session = self._session
        server = session.server
        verifier = session.endpoint.commit_verifier
        if not self._is_commit_unverified or server is None:
            return False
        requirement = verifier.choose_requirement(server, session.requests.commit_flags, session.sent_s, lambda: False)
        on_result = partial(self._finish_deferred_commit, inspection, server, complete)
        self._is_commit_unverified = requirement is not None and verifier.verify(
            server, requirement, session.endpoint.settings.timeouts.hold_timeout_ms, on_result
        )
        if self._is_commit_unverified:
            server.pause_reading(True)
        return self._is_commit_unverified

    def _finish_deferred_commit(
        self, inspection: Inspection, server: ServerConnection, complete: Callable[[Inspection], None], is_durable: bool
    ) -> None:
        if self._session.inspection is inspection:
            self._is_commit_unverified = not is_durable
            server.pause_reading(self._session.is_client_backlogged)
            complete(inspection)

    def end(self) -> tuple[bytes, bool]:
        """Return the deferred response, and whether it acknowledges a commit that could not be verified."""
        result = self.deferred_response, self._is_commit_unverified
        self.deferred_response = b""
        self._is_commit_unverified = False
        return result

    def _pin_unverified(self, server: ServerConnection, threshold: StateChangeRisk) -> None:
        """Pin the session if it may have state that the server cannot be asked about now."""
        session = self._session
        is_distrusted = server.has_unverified_state and session.pool_handle is None
        if is_distrusted or session.activity.summarize().rate(session.catalog.hazards) >= threshold:
            session.state.pin(PinReason.UNVERIFIED)

    def on_server_lost(self, server: ServerConnection) -> None:
        is_checking = self._session.inspection is not None
        self._pin_unverified(server, StateChangeRisk.POSSIBLE if is_checking else StateChangeRisk.LIKELY)
        # The client may rely on a lock, and so must learn of the loss at once. Only a commit is resolved first.
        if self.has_doubt and not any(response.token for response in self._session.response_queue.pending()):
            self._session.state.pin(PinReason.UNVERIFIED)


def _is_reproduced(
    rows: list[InspectionRow], names: list[str], statements: Iterable[str]
) -> Generator[InspectionRequest, m.ErrorReport | None, bool]:
    """Return whether the session's own SET ``statements`` leave the state in ``rows`` unchanged.

    Their texts cannot tell, because the server reports a value in another form than the one in which it was set.
    """
    result = yield from fetch_rows(build_transaction(*(build_statement(sql, is_own=False) for sql in statements)))
    if not isinstance(result, m.ErrorReport):
        result = yield from fetch_state(names)
    return result == rows


def _creates_empty_table(sql: bytes) -> bool:
    is_lone_create = [statement.head[:2] for statement in split_statements(sql)] == [(b"create", b"table")]
    return is_lone_create and _READING_KEYWORDS.isdisjoint(split_words(sql))


def _substitute(sql: bytes, values: tuple[bytes | None, ...]) -> bytes:
    """Insert the bound values that can be a parameter name or a Boolean, for the arguments of ``set_config``."""

    def quote(parameter: re.Match[bytes]) -> bytes:
        index = int(parameter[1]) - 1
        value = values[index] if 0 <= index < len(values) else None
        if value is None:
            return b"null"
        return b"true" if value == b"\1" else b"'%b'" % (value if _WORD.fullmatch(value) else b"")

    return _PARAMETER.sub(quote, sql)
