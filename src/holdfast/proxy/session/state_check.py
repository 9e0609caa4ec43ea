"""Verification of a session's state against the server after a transaction that may have changed it.

The client receives the end of its response only afterwards. It therefore never relies on state that the proxy has yet
to learn of, and a pooled connection is not released before its state is known.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Final

from holdfast.core.model.catalog_version import UNKNOWN_CATALOG_VERSION, CatalogVersion
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.commit_settings import HIDES_WARNINGS, scan_settings
from holdfast.core.sql.exclusive_database_access import find_exclusive_database, may_terminate_others
from holdfast.core.sql.readonly import is_read_only
from holdfast.core.sql.script import split_statements
from holdfast.core.sql.session_effects import PinReason, mentions_execute
from holdfast.proxy.pool.catalog import VersionSteps
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import choose_token_form
from holdfast.proxy.protocol.connection_loss import ADMIN_SHUTDOWN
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
from holdfast.proxy.protocol.request import Request
from holdfast.proxy.protocol.response_queue import PendingResponse
from holdfast.proxy.protocol.state_base import EMPTY_SET
from holdfast.proxy.protocol.stateful_objects import NO_HAZARDS, StateChangeRisk, split_words
from holdfast.proxy.session.decisions import Decision, Stall, Wait
from holdfast.proxy.session.delivery import Delivery, Withholding
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.server_links import ServerLinks

_STATE_RELEASING_KEYWORDS: Final = frozenset((b"drop", b"unlisten", b"close", b"deallocate", b"discard", b"reset"))
_VISIBLY_RELEASED_PINS: Final = frozenset((PinReason.ADVISORY_LOCK, PinReason.LISTEN, PinReason.UNNAMED_SETTING))
"""Pins that only code with a risk can release. In contrast, any function may drop a temporary table."""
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
        "_delivery",
        "_exchange",
        "_has_agent_left",
        "_is_commit_unverified",
        "_links",
        "_verified_checksum",
        "_verified_pins",
        "_version",
        "has_checked_catalog",
        "inspection",
    )

    def __init__(self, exchange: Exchange, links: ServerLinks, delivery: Delivery) -> None:
        self._exchange = exchange
        self._links = links
        self._delivery = delivery
        self.inspection: Inspection | None = None
        """The proxy's own queries, while they run. The client's input waits for them."""
        self._is_commit_unverified = False  # the deferred response may acknowledge a cancelled commit
        self._verified_pins: frozenset[PinReason] = EMPTY_SET
        self._verified_checksum = ""  # that of the catalog just before the last state query, if it is known
        self._version: asyncio.Future[CatalogVersion] | None = None  # the answer for which the running check waits
        self._has_agent_left = False  # for the statement that is about to be sent
        self.has_checked_catalog = False
        """True from the end of `await_catalog` until the statement that has waited for it is sent."""

    def await_agent_exit(self, request: Request) -> Decision:
        """Delay a statement until the agent has closed its connection for catalog checks (`catalog_versions`).

        This applies to statements that need a database to themselves, such as DROP DATABASE, or that may terminate
        other backends. The agent's connection could delay them or make them fail.
        """
        if self._has_agent_left or request.kind not in (m.QUERY, m.PARSE, m.BIND):
            return None
        sql = request.sql or b""
        database = "" if may_terminate_others(sql) else find_exclusive_database(sql)
        if database is None:
            return None
        target = self._links.endpoint.routing.get_primary() if self._links.server is None else self._links.server.target
        if target is None:
            return None
        if self._exchange.queue.head is not None:
            return Stall()

        async def release() -> None:
            await self._links.endpoint.catalog_versions.release(target, database)
            self._has_agent_left = True

        return Wait(release)

    def await_catalog(self, request: Request) -> Decision:
        """Hold a write outside a block for a catalog check, on whose result its commit token depends."""
        link = self._links.current
        server = link.server
        may_need_token = self._links.endpoint.commit_tracker.is_enabled and self._exchange.queue.is_idle
        if server is None or link.routed or self.has_checked_catalog or not may_need_token:
            return None
        text = request.sql or b""
        if not choose_token_form(text, False, NO_HAZARDS):
            return None
        if not link.catalog.must_precede_write(time.monotonic(), text if request.kind == m.QUERY else b""):
            return None

        def check(server: ServerConnection) -> InspectionSteps:
            yield from link.catalog.refresh(server, [text], self._ask_agent(server))
            self.has_checked_catalog = True

        async def begin() -> None:
            if server is self._links.server and self.inspection is None:
                self.inspect(server, check(server))

        return Wait(begin)

    def forget_preparation(self) -> None:
        """Let the next statement pass through `await_agent_exit` and `await_catalog` again."""
        self._has_agent_left = False
        self.has_checked_catalog = False

    def record_activity(self, kind: int, response: PendingResponse | None, buffer: bytes, start: int) -> None:
        """Record the code that the client's message at ``start`` runs."""
        activity = self._links.current.activity
        if kind in (m.QUERY, m.EXECUTE, m.SYNC):
            self.forget_preparation()
        if kind == m.FUNCTION_CALL:
            oid = int.from_bytes(buffer[start + HEADER_BYTES : start + HEADER_BYTES + 4], "big")
            activity.add(b"do 'set_config()'" if oid == SET_CONFIG_OID else b"do 'holdfast_call_%d()'" % oid)
        elif kind in (m.QUERY, m.EXECUTE) and response is not None and response.sql is not None:
            activity.add(_substitute(response.sql, response.values) if response.values else response.sql)
            if self._exchange.state.prepared and mentions_execute(response.sql.lower()):
                for text in self._exchange.state.find_executed(response.sql):
                    activity.add(text)
        else:
            return
        activity.require_review()

    def begin(self, terminate: Callable[[m.ErrorReport], None], *, is_discarding: bool) -> None:
        """Verify the state if necessary, by an `inspection` for which the client's response must wait."""
        server = self._links.server
        if server is None:
            return
        if (
            self._exchange.queue.has_ignored_syncs
            or is_discarding  # the server has answered such a Sync after all
            or self._exchange.parser.inside_frame
            or not self._exchange.replies.is_between_messages
        ):
            # No query can be inserted here, for example after a failed COPY.
            self._pin_unverified(server, StateChangeRisk.LIKELY)
            return
        if PinReason.DATE_STYLE in self._exchange.state.pins and (
            style := self._exchange.replies.reported_parameters.get("DateStyle")
        ):
            self._exchange.state.adopt_date_style(style)
        self.inspect(server, self._check_state(server, terminate))

    def inspect(self, server: ServerConnection, steps: InspectionSteps) -> None:
        """Run the proxy's own queries on the idle ``server``."""
        inspection = Inspection(steps, server.write)
        self.inspection = None if inspection.is_done else inspection

    def _ask_agent(self, server: ServerConnection) -> VersionSteps:
        """Return the version of the catalog. The server receives only a Sync, which it neither logs nor counts."""
        version = (
            None
            if self._links.current.routed
            else self._links.endpoint.catalog_versions.request(server.target, server.database)
        )
        if version is None:
            return UNKNOWN_CATALOG_VERSION

        def resume(_: object) -> None:
            # The response advances the inspection, and shows that the backend has outlived the agent's sample.
            if self._version is version and self._links.server is server:
                server.write(m.SYNC_MESSAGE)

        self._version = version
        version.add_done_callback(resume)
        yield b"", lambda row: None
        if not version.done():
            raise ProtocolViolationError("unexpected ReadyForQuery message")
        return version.result()

    def _needs_catalog(self, now_s: float) -> bool:
        activity = self._links.current.activity
        state = self._exchange.state
        has_run_ddl = state.take_has_run_ddl()
        if has_run_ddl:
            activity.treat_as_infrequent()
        catalog = self._links.current.catalog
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
        activity = self._links.current.activity
        if self._links.current.pool_handle is not None:
            return False  # the connection would return to the pool with statements that no check has followed
        if PinReason.TEMPORARY not in self._verified_pins or activity.usage is not None:
            return False
        return all(_STATE_RELEASING_KEYWORDS.isdisjoint(split_words(text)) for text in activity.texts)

    def _may_have_lost_pin(self, checksum: str) -> bool:
        """Return whether code without a risk may have released a pin, given the catalog's checksum if it is known."""
        pins = self._exchange.state.pins - _VISIBLY_RELEASED_PINS
        if checksum and checksum == self._verified_checksum:  # it covers temporary objects
            pins -= {PinReason.TEMPORARY}
        return bool(pins)

    def _check_state(self, server: ServerConnection, terminate: Callable[[m.ErrorReport], None]) -> InspectionSteps:
        state = self._exchange.state
        catalog = self._links.current.catalog
        now_s = time.monotonic()
        must_query = state.pins != self._verified_pins or PinReason.UNVERIFIED in state.pins
        must_query |= PinReason.LISTEN in state.pins and not state.channels
        was_hidden = hides_warnings(self._exchange, self._links, server)
        must_query |= state.has_run_ddl and state.may_create_temporary
        checksum = ""
        if self._needs_catalog(now_s):
            earlier = self._links.current.activity.usage
            texts = [*self._links.current.activity.texts, *(earlier.words if earlier is not None else ())]
            self._version = None
            is_current = yield from catalog.refresh(server, texts, self._ask_agent(server))
            self._detect_unverified_commit(server, was_hidden)
            checksum = "" if self._version is None else self._version.result().checksum
            must_query |= not is_current or self._may_have_lost_pin(checksum)
        elif self._links.current.activity.texts:
            server.backend_state.mark_unchecked(now_s)
            if self._links.current.activity.is_infrequent:
                catalog.postpone(self._links.current.activity.texts, now_s)
        usage = self._links.current.activity.summarize()
        risk = usage.rate(catalog.hazards)
        must_query |= catalog.has_hazards and self._links.current.activity.usage is not None
        must_query |= b"pg_temp" in usage.words
        must_query |= bool(state.pins) and not _STATE_RELEASING_KEYWORDS.isdisjoint(usage.words)
        is_shared = self._links.current.pool_handle is not None and not self._verified_pins
        if risk or must_query or (server.has_unverified_state and not is_shared):
            names = [name.decode() for name in usage.settings | catalog.hazards.settings]
            names += ("application_name", *state.settings)
            rows = yield from fetch_state(names)
            if isinstance(rows, m.ErrorReport):
                state.pin(PinReason.UNVERIFIED)
                self._links.current.activity.require_review()
                return
            own_settings = dict(state.settings)
            own_pins = state.pins
            state.reconcile(rows, self._links.login)
            changed = (name + b"=" + value for kind, name, value in rows if kind in (b"set", b"privileged"))
            self._exchange.requests.add_commit_flags(scan_settings(b";".join(changed)))
            self._detect_unverified_commit(server, was_hidden)
            if risk is StateChangeRisk.OPAQUE:
                state.pin(PinReason.UNNAMED_SETTING)
            if server.has_unverified_state and is_shared:
                is_own = state.pins <= own_pins and state.settings.keys() <= own_settings.keys()
                if is_own and state.settings != own_settings:
                    is_own = yield from _is_reproduced(rows, names, own_settings.values())
                if not is_own:
                    terminate(_UNVERIFIED_STATE_ERROR)
            self._verified_pins = state.pins
            self._verified_checksum = checksum
            server.mark_state_verified()
        self._links.current.activity.clear()

    def _detect_unverified_commit(self, server: ServerConnection, was_hidden: bool) -> None:
        """Require a verification of the deferred response if this check has revealed that warnings are suppressed."""
        is_deferred = self._delivery.reason is Withholding.STATE_CHECK
        if is_deferred and not was_hidden and hides_warnings(self._exchange, self._links, server):
            activity = self._links.current.activity
            self._is_commit_unverified = activity.usage is not None or not all(map(is_read_only, activity.texts))

    def verify_deferred_commit(self, inspection: Inspection, complete: Callable[[Inspection], None]) -> bool:
        """Start the verification that the deferred response needs, if any; return whether the response must wait."""
        server = self._links.server
        verifier = self._links.endpoint.commit_verifier
        if not self._is_commit_unverified or server is None:
            return False
        requirement = verifier.choose_requirement(
            server, self._exchange.requests.commit_flags, self._exchange.sent_s, lambda: False
        )
        on_result = partial(self._finish_deferred_commit, inspection, server, complete)
        self._is_commit_unverified = requirement is not None and verifier.verify(
            server, requirement, self._links.endpoint.settings.timeouts.hold_timeout_ms, on_result
        )
        if self._is_commit_unverified:
            server.pause_reading(True)
        return self._is_commit_unverified

    def _finish_deferred_commit(
        self, inspection: Inspection, server: ServerConnection, complete: Callable[[Inspection], None], is_durable: bool
    ) -> None:
        if self.inspection is inspection:
            self._is_commit_unverified = not is_durable
            server.pause_reading(self._links.is_client_backlogged)
            complete(inspection)

    def end(self) -> bool:
        """End the inspection; return whether the deferred response acknowledges a commit that is not verified."""
        self.inspection = None
        result = self._is_commit_unverified
        self._is_commit_unverified = False
        self._version = None
        return result

    def _pin_unverified(self, server: ServerConnection, threshold: StateChangeRisk) -> None:
        """Pin the session if it may have state that the server cannot be asked about now."""
        is_distrusted = server.has_unverified_state and self._links.current.pool_handle is None
        if (
            is_distrusted
            or self._links.current.activity.summarize().rate(self._links.current.catalog.hazards) >= threshold
        ):
            self._exchange.state.pin(PinReason.UNVERIFIED)

    def on_server_lost(self, server: ServerConnection) -> None:
        """Pin the session if its transaction may have changed state that ``server`` can no longer report."""
        is_checking = self.inspection is not None
        self._pin_unverified(server, StateChangeRisk.POSSIBLE if is_checking else StateChangeRisk.LIKELY)


def hides_warnings(exchange: Exchange, links: ServerLinks, server: ServerConnection) -> bool:
    """Return whether warnings may be suppressed, and flag the session if a routine that it uses can do so."""
    requests = exchange.requests
    activity = links.current.activity
    quiet = links.current.catalog.hazards.warning_suppressors
    if (requests.commit_flags | server.commit_flags) & HIDES_WARNINGS:
        return True
    if quiet is None or (activity.usage is None and not any(map(quiet.is_named_in, activity.texts))):
        return False
    requests.add_commit_flags(HIDES_WARNINGS)
    return True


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
