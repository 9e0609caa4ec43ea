"""Read-only transactions on standbys (``holdfast.route=auto``). See docs/client/read-routing.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Protocol

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.lexer import TransactionControl
from holdfast.core.sql.read_only_transactions import PrimaryNeed, begins_read_only, rate_statements
from holdfast.core.sql.script import analyze, classify_controls
from holdfast.proxy.protocol.activity import CatalogCheckSchedule
from holdfast.proxy.protocol.commit_tracking import build_hidden_command, build_hidden_sync
from holdfast.proxy.protocol.prerequisites import (
    is_preamble,
    read_first_executed,
    read_prerequisites,
    runs_no_user_code,
)
from holdfast.proxy.protocol.proxy_commands import build_error_statement
from holdfast.proxy.protocol.request import EXECUTING_MESSAGES, Request
from holdfast.proxy.protocol.stateful_objects import StateChangeRisk
from holdfast.proxy.reads.standbys import RoutedWork
from holdfast.proxy.session.decisions import Decision, Stall, Wait
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.restart import plan_move
from holdfast.proxy.session.server_links import ServerLinks

_ENDS: Final = frozenset((TransactionControl.COMMIT, TransactionControl.ROLLBACK))
_REFUSAL_SQL: Final = build_error_statement(
    "statement requires the primary, but the read-only transaction has already read from a standby",
    "Make it the first statement of the transaction, omit READ ONLY, or SET holdfast.route = 'primary'.",
    "0A000",
)
_BEHIND_SQL: Final = build_error_statement(
    "could not confirm that the standby of this read-only transaction has all earlier commits",
    "Retry the transaction. If older data is acceptable, SET holdfast.route = 'auto'.",
    "40001",
)
_CURSOR_COMMANDS: Final = frozenset((b"fetch", b"move", b"close"))


class StandbySource(Protocol):
    """The members of `ReadRouter` that a transaction uses."""

    @property
    def needs_current_data(self) -> bool: ...

    async def acquire_for_transaction(self) -> RoutedWork | None: ...

    async def wait_until_current(self) -> bool: ...

    def record_write(self) -> None: ...


class ReadOnlyTransaction:
    """A session's transaction that was declared read-only.

    It is also followed on the primary, so that it does not count as a write and keep the next one from the standbys.
    """

    def __init__(self, exchange: Exchange, links: ServerLinks, source: StandbySource) -> None:
        self._exchange = exchange
        self._links = links
        self._source = source
        self._primary_catalog = self._links.current.catalog
        self.is_open = False
        """True while every message must pass through `decide`."""
        self._has_failed = False
        self._input_count = 0
        self._reset()

    def _reset(self) -> None:
        self._is_placed = self._has_failed
        self._has_failed = False
        self._has_read = False
        self._is_end_sent = False
        self._current_count = self._input_count  # its value at a time whose commits the standby has replayed
        self._is_behind = False
        self._is_repeatable = False
        self._has_snapshot = False

    def count_input(self) -> None:
        """Record that data has arrived from the client, which must see the commits until now."""
        self._input_count += 1

    def try_open(self, data: bytes) -> bool:
        """Follow the transaction that ``data`` begins, if it is read-only. The session must be idle."""
        if not _begins_transaction(data, 0, self._exchange.requests.texts):
            return False
        self.is_open = True
        self._reset()
        return True

    def close(self) -> None:
        """Stop following the transaction, which has ended or may write."""
        self.is_open = False

    def record_failure(self) -> None:
        """Keep the next transaction on the primary, because it is probably the retry of one that a standby failed."""
        self._has_failed = True

    def decide(self, request: Request) -> Decision:
        """Place the transaction on a standby, and move it to the primary or fail it if a statement needs that."""
        queue = self._exchange.queue
        is_on_standby = self._links.current.routed is not None
        if queue.is_skipping:
            return None
        if self._is_end_sent and is_on_standby:
            if not queue.is_between_statements:
                return self._end_batch()
            self._is_end_sent = False  # the transaction has failed, or was chained
        sql = request.sql or b""
        controls = classify_controls(sql)
        need = PrimaryNeed.NONE if request.kind == m.EXECUTE else self._rate(request)
        if not _ENDS.isdisjoint(controls[:-1]) or TransactionControl.UNKNOWN in controls:
            need = PrimaryNeed.REQUIRED  # the rest of the query may be outside the transaction
        if is_on_standby and (need is PrimaryNeed.REQUIRED or (need and not self._has_read)):
            if not queue.is_between_statements:
                return self._end_batch()
            ends_next = not _ENDS.isdisjoint(controls[:1]) and b"chain" not in sql.lower()
            if (move := plan_move(self._exchange, self._links, ends_next=ends_next)) is not None:
                return move
            if need is PrimaryNeed.REQUIRED:
                return Stall(build_hidden_command(_REFUSAL_SQL))
        if is_on_standby and self._source.needs_current_data and (decision := self._await_commits(request)):
            return decision
        is_outside = queue.is_idle and not _begins_transaction(
            request.buffer, request.start, self._exchange.requests.texts
        )
        if not is_on_standby and (need or self._is_end_sent or is_outside):
            self._source.record_write()
            self.close()
        elif not self._is_placed:
            self._is_placed = True
            if queue.is_idle and self._is_session_eligible():
                return Wait(self._source.acquire_for_transaction)
        self._has_read = self._has_read or (request.kind in (m.QUERY, m.BIND) and not is_preamble(sql))
        self._is_end_sent |= request.kind in EXECUTING_MESSAGES and not _ENDS.isdisjoint(controls)
        return None

    def _await_commits(self, request: Request) -> Decision:
        """Delay a message that may take a snapshot, until the standby has the commits from before it arrived."""
        queue = self._exchange.queue
        sql = request.sql or b""
        facts = analyze(sql)
        if not _ENDS.isdisjoint(facts.controls):  # the transaction may be chained
            self._has_snapshot = False
        if not self._has_snapshot and (b"isolation" in sql.lower() or not facts.is_known):
            self._is_repeatable = len(facts.statements) == 1 and _begins_repeatable_read(sql)
        if request.kind in (m.DESCRIBE, m.CLOSE, m.EXECUTE) or (self._is_repeatable and self._has_snapshot):
            return None
        if request.sql is not None and (runs_no_user_code(sql) or facts.command in _CURSOR_COMMANDS):
            return None
        if self._current_count == self._input_count:
            self._has_snapshot |= facts.command in (b"select", b"with", b"table", b"declare", b"copy")
            return None
        if not self._is_behind:
            return Stall() if queue.head is not None else Wait(self._catch_up)
        if not queue.is_between_statements:
            return self._end_batch()
        self._is_behind = False
        return plan_move(self._exchange, self._links) or Stall(build_hidden_command(_BEHIND_SQL))

    async def _catch_up(self) -> None:
        count = self._input_count
        if await self._source.wait_until_current():
            self._current_count = count
        else:
            self._is_behind = True

    def _is_session_eligible(self) -> bool:
        state = self._exchange.state
        return not (state.prepared_by_sql or state.stale - state.outdated)

    def _rate(self, request: Request) -> PrimaryNeed:
        sql = request.sql or b""
        if (
            b"set" in sql.lower()
            and read_prerequisites(
                request.buffer, request.start, self._exchange.requests.texts, entire_batch=False
            ).token
        ):
            return PrimaryNeed.REQUIRED
        need, code = rate_statements(sql)
        if self._links.endpoint.quarantine.is_enabled and self._links.endpoint.quarantine.is_quarantined(
            sql, self._links.login
        ):
            need = max(need, PrimaryNeed.PREFERRED)
        return max(
            need,
            *(_rate_objects(catalog, code, sql) for catalog in (self._links.current.catalog, self._primary_catalog)),
        )

    def _end_batch(self) -> Stall:
        """Await the pending responses, and then end the client's batch to learn the transaction status."""
        return Stall() if self._exchange.queue.head is not None else Stall([build_hidden_sync()])


def _begins_transaction(buffer: bytes, start: int, texts: Mapping[bytes, bytes]) -> bool:
    return begins_read_only(read_first_executed(buffer, start, texts))


def _begins_repeatable_read(sql: bytes) -> bool:
    return (
        begins_read_only(sql) and b"committed" not in sql.lower() and analyze(sql).statements[0].has_word("repeatable")
    )


def _rate_objects(catalog: CatalogCheckSchedule, code: bytes, sql: bytes) -> PrimaryNeed:
    """Rate the user-defined objects that a statement names."""
    hazards = catalog.hazards
    need = PrimaryNeed.NONE
    if hazards.is_named_in(sql):
        need = PrimaryNeed.REQUIRED if hazards.rate(code, sql) is StateChangeRisk.OPAQUE else PrimaryNeed.PREFERRED
    if hazards.primary_only is not None:
        need = max(need, PrimaryNeed(hazards.primary_only.rate(code, sql)))
    return need
