"""Read-only transactions on standbys (``holdfast.route=auto``). See docs/client/read-routing.md.

The session attaches to a shared standby connection as it would to a pooled one, so the general path tracks the
transaction like any other. In session pooling, the session's own connection is *parked* until a statement needs it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol

from holdfast.pgwire import messages as m
from holdfast.proxy.endpoint.holds import ServerRequester
from holdfast.proxy.errors import build_standby_state_error
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.pool import PoolKey
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.activity import CatalogCheckSchedule, UnverifiedStatements
from holdfast.proxy.protocol.commit_tracking import OutgoingMessages, build_hidden_command
from holdfast.proxy.protocol.prerequisites import is_preamble, read_first_executed, read_prerequisites
from holdfast.proxy.protocol.proxy_commands import build_error_statement
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.protocol.standby_read import StandbyRequest, StandbyResponse, update_backend_state
from holdfast.proxy.protocol.stateful_objects import StateChangeRisk
from holdfast.proxy.reads.response_drain import ResponseDrain
from holdfast.proxy.reads.standbys import ReadReplica
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.placement import get_preamble
from holdfast.sql.lexer import TransactionControl
from holdfast.sql.read_only_transactions import PrimaryNeed, begins_read_only, rate_statements
from holdfast.sql.script import classify_controls

_ENDS: Final = frozenset((TransactionControl.COMMIT, TransactionControl.ROLLBACK))
_ROLLBACK: Final = StandbyRequest(m.query("ROLLBACK"), 0, 0)
_REFUSAL_SQL: Final = build_error_statement(
    "statement requires the primary, but the read-only transaction has already read from a standby",
    "Make it the first statement of the transaction, omit READ ONLY, or SET holdfast.route = 'primary'.",
    "0A000",
)

Relocation = Callable[[], Awaitable[ServerConnection | None]]
"""A wait that returns the session's next server connection, or None to keep the present one."""


class StandbySource(Protocol):
    """The members of `ReadRouter` that a transaction uses."""

    key: PoolKey
    application_name: str

    async def acquire_for_transaction(self) -> tuple[ReadReplica, ServerConnection] | None: ...

    def record_write(self) -> None: ...


class ReadOnlyTransaction:
    """A session's transaction that was declared read-only.

    It is also followed on the primary, so that it does not count as a write and keep the next one from the standbys.
    """

    def __init__(self, session: FastPath, source: StandbySource) -> None:
        self._session = session
        self._source = source
        self.is_open = False
        """True while every message must pass through `plan`."""
        self.preamble: tuple[bytes, ...] = ()
        """The statements that repeat the transaction that last moved to the primary."""
        self._standby: tuple[ReadReplica, ServerConnection] | None = None
        self._parked: ServerConnection | None = None
        self._primary_checks = session.catalog, session.activity
        self._is_session_pooled = session.pool_handle is None
        self._is_placed = self._has_read = self._is_end_sent = False
        self._has_failed = False  # on a standby; the next transaction is probably its retry

    @property
    def is_on_standby(self) -> bool:
        return self._standby is not None

    def try_open(self, data: bytes) -> bool:
        """Follow the transaction that ``data`` begins, if it is read-only. The session must be idle."""
        session = self._session
        if not _begins_transaction(data, 0, session.requests.texts):
            return False
        self.is_open, session.is_fast_path_allowed = True, False
        self._is_placed, self._has_failed = self._has_failed, False
        self._has_read = self._is_end_sent = False
        session.fall_back()
        return True

    def close(self) -> None:
        """Stop following the transaction, which has ended or may write."""
        self._leave_standby()
        session, self.is_open = self._session, False
        session.is_fast_path_allowed = not session.endpoint.databases.holds.is_held(session.login)

    def plan(self, kind: int, buffer: bytes, start: int, end: int) -> OutgoingMessages | Relocation | None:
        """Return what must precede the client's message: a stall with these messages, a relocation, or nothing."""
        session, queue = self._session, self._session.response_queue
        if queue.is_skipping:
            return None
        if self._is_end_sent and self.is_on_standby:
            if not queue.is_between_statements:
                return self._end_batch()
            self._is_end_sent = False  # the transaction has failed, or was chained
        sql = session.requests.get_sql(kind, buffer, start, end) or b""
        controls = classify_controls(sql)
        need = PrimaryNeed.NONE if kind == m.EXECUTE else self._rate(sql, buffer, start)
        if TransactionControl.UNKNOWN in controls:
            need = PrimaryNeed.REQUIRED
        if not _ENDS.isdisjoint(controls[:-1]):  # the rest of the query is outside the transaction
            need = PrimaryNeed.REQUIRED
        if self.is_on_standby and (need is PrimaryNeed.REQUIRED or (need and not self._has_read)):
            if not queue.is_between_statements:
                return self._end_batch()
            if (preamble := self._find_preamble(sql, controls)) is not None:
                self.preamble = preamble
                self._leave_standby()
            elif need is PrimaryNeed.REQUIRED:
                return build_hidden_command(_REFUSAL_SQL)
        is_outside = queue.is_idle and not _begins_transaction(buffer, start, session.requests.texts)
        if not self.is_on_standby and (need or self._is_end_sent or is_outside):
            self._source.record_write()
            self.close()
        elif not self._is_placed:
            self._is_placed = True
            if queue.is_idle and self._is_session_eligible():
                return self._enter_standby
        self._has_read = self._has_read or (kind in (m.QUERY, m.BIND) and not is_preamble(sql))
        self._is_end_sent |= kind in (m.QUERY, m.EXECUTE) and not _ENDS.isdisjoint(controls)
        return None

    def _is_session_eligible(self) -> bool:
        state = self._session.state
        isolation = state.settings.get("default_transaction_isolation", "").lower()
        is_serializable = "serializable" in isolation or b"serializable".hex() in isolation
        return not (state.prepared_by_sql or state.stale - state.outdated or is_serializable)

    def _rate(self, sql: bytes, buffer: bytes, start: int) -> PrimaryNeed:
        session = self._session
        if (
            b"set" in sql.lower()
            and read_prerequisites(buffer, start, session.requests.texts, entire_batch=False).token
        ):
            return PrimaryNeed.REQUIRED
        need, code = rate_statements(sql)
        if session.endpoint.quarantine.is_enabled and session.endpoint.quarantine.is_quarantined(sql):
            need = max(need, PrimaryNeed.PREFERRED)
        return max(need, *(_rate_objects(catalog, code, sql) for catalog in (session.catalog, self._primary_checks[0])))

    def _end_batch(self) -> OutgoingMessages:
        """Await the pending responses, and then end the client's batch to learn the transaction status."""
        if self._session.response_queue.head is not None:
            return []
        return [(m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True))]

    def _find_preamble(self, sql: bytes, controls: list[TransactionControl]) -> tuple[bytes, ...] | None:
        """Return the statements that can replace the transaction on the primary before ``sql``, or None."""
        session, status = self._session, self._session.response_queue.status
        ends_at_once = status != m.IDLE and _ENDS.intersection(controls[:1]) and b"chain" not in sql.lower()
        if ends_at_once and not session.activity.summarize().rate(session.catalog.hazards):
            if status == m.IN_FAILED_TRANSACTION:
                return ()
            if not session.state.has_uncommitted:
                return (b"BEGIN READ ONLY",)
        return get_preamble(session)

    async def _enter_standby(self) -> ServerConnection | None:
        session, source = self._session, self._source
        self._standby = await source.acquire_for_transaction()
        if self._standby is None:
            return None
        replica, server = self._standby
        if self._is_session_pooled:
            if session.server is not None:
                self._parked, session.server = session.server, None
                session.endpoint.replicas.park(self._parked, session.state)
            handle = session.pool_handle = PoolHandle(replica.pools.get_pool(source.key), source.application_name)
            handle.names.has_unconfirmed_changes = True
            handle.names.reconcile(session.state.prepared)
            session.replies.set_names(handle.names)
        session.catalog = session.endpoint.databases.get_catalog(source.key.database, f"standby {server.target.node}")
        session.activity = UnverifiedStatements(session.catalog)
        return server

    def release_if_ended(self, terminate: Callable[[m.ErrorReport], None]) -> None:
        """Release the standby if the transaction has ended, and terminate the session if it has left state there."""
        session = self._session
        self._has_failed |= session.response_queue.status == m.IN_FAILED_TRANSACTION
        if session.response_queue.is_idle:
            self._leave_standby()
            if session.state.pins:
                terminate(build_standby_state_error(sorted(session.state.pins)))

    def on_server_lost(self) -> None:
        self._has_failed = True
        self._leave_standby(may_reuse=False)

    def _leave_standby(self, *, may_reuse: bool = True) -> None:
        """Release the standby connection, if any, after rolling back a transaction that is still open."""
        if self._standby is None:
            return
        session, source, (replica, server) = self._session, self._source, self._standby
        state, queue = session.state, session.response_queue
        self._standby = session.server = None
        session.requests.clear_portals()
        session.catalog, session.activity = self._primary_checks
        if self._is_session_pooled:
            session.pool_handle = None
            session.replies.set_names(None)
        update_backend_state(server.backend_state, state, source.application_name, None)
        if state.has_reset_application_name:
            server.backend_state.application_name = None
        server.pause_reading(False)
        is_settled = queue.is_settled and session.replies.is_between_messages and server.is_settled
        is_reusable = may_reuse and is_settled and PoolHandle.may_release(state) and not server.has_unconfirmed_cancel
        if is_reusable and queue.status != m.IDLE:
            server.write(_ROLLBACK.data)
            ResponseDrain(source.key, replica, server, StandbyResponse(_ROLLBACK))
        else:
            replica.release(source.key, server, is_reusable=is_reusable)

    async def resume_primary(self, requester: ServerRequester) -> ServerConnection | None:
        """Return the parked connection with the session's present state, or None. Raises `ServerRefusedError`."""
        server, self._parked = self._parked, None
        return None if server is None else await self._session.endpoint.resume(server, requester)

    def abandon(self) -> None:
        """Release all connections, because the session has ended."""
        self._leave_standby(may_reuse=False)
        if self._parked is not None:
            self._parked.close()


def _begins_transaction(buffer: bytes, start: int, texts: Mapping[bytes, bytes]) -> bool:
    return begins_read_only(read_first_executed(buffer, start, texts))


def _rate_objects(catalog: CatalogCheckSchedule, code: bytes, sql: bytes) -> PrimaryNeed:
    """Rate the user-defined objects that a statement names."""
    hazards, need = catalog.hazards, PrimaryNeed.NONE
    if hazards.is_named_in(sql):
        need = PrimaryNeed.REQUIRED if hazards.rate(code, sql) is StateChangeRisk.OPAQUE else PrimaryNeed.PREFERRED
    if hazards.primary_only is not None:
        need = max(need, PrimaryNeed(hazards.primary_only.rate(code, sql)))
    return need
