"""The steps before a session gives up its server on purpose, as for a switchover, a hold or new TLS settings.

The client must not notice the move, so an idle batch is ended and the sequence values are saved first.
"""

from __future__ import annotations

import time
from contextlib import closing
from typing import Final, Protocol

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.protocol.commit_tracking import build_hidden_sync
from holdfast.proxy.protocol.effects import CodeSummary, Effect
from holdfast.proxy.protocol.rejected_batch import RejectedBatch
from holdfast.proxy.protocol.request import Request
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.injected_messages import register_injected
from holdfast.proxy.session.interruption import plan_idle_replay
from holdfast.proxy.session.listen import list_fatal_pins
from holdfast.proxy.session.permits import Permits, WorkEnd
from holdfast.proxy.session.phase import Phase
from holdfast.proxy.session.sequence_values import SequenceValues
from holdfast.proxy.session.sequences import has_sequence_call
from holdfast.proxy.session.server_links import DetachReason, ServerLinks
from holdfast.proxy.session.state_check import StateCheck
from holdfast.system import schedule

_FAILED_BATCH_ERROR: Final = m.error("57P01", "the server connection was closed after an error in this batch")


class MoveHost(Protocol):
    """The members of `Session` by which a move observes and stops the input."""

    phase: Phase
    fast_path: FastPath

    @property
    def has_only_prepared(self) -> bool: ...

    def has_open_transaction(self) -> bool: ...

    def is_server_idle(self, server: ServerConnection) -> bool: ...

    def track_messages(self) -> None: ...

    def stall_input(self) -> None: ...

    def discard_batch(self, batch: RejectedBatch) -> None: ...

    def detach(self, reason: DetachReason) -> None: ...

    def abort_transaction(self, status: int) -> None: ...

    def forget_exchange(self) -> None: ...


class PlannedMove:
    """One session's move. The session keeps it only during a hold, and while it waits to close the connection."""

    def __init__(
        self,
        session: MoveHost,
        exchange: Exchange,
        links: ServerLinks,
        permits: Permits,
        sequences: SequenceValues,
        state_check: StateCheck,
    ) -> None:
        self._session = session
        self._exchange = exchange
        self._links = links
        self._permits = permits
        self._sequences = sequences
        self._state_check = state_check
        self._grace_until_s: float | None = None
        self.closes_after_save = False
        self.awaits_replay = False
        """True if the hold also stops the open transaction, which `release_transaction` will hand to a replay."""

    async def can_replay(self) -> bool:
        """Return whether the session is idle in a transaction that has only read, and that would be replayed."""
        await schedule.yield_now()  # the analysis of many records in one turn would stall the other sessions
        plan = self._plan_replay()
        server = self._links.server
        if plan is None or server is None:
            return False
        effect = self._links.endpoint.replays.effects.rate_known(server, plan)
        if effect is None:
            effect = await self._read_effect(server, plan)
        return effect is Effect.READS and self._plan_replay() == plan

    def _plan_replay(self) -> CodeSummary | None:
        self._session.track_messages()
        is_idle = self._session.phase is Phase.TRACKING and self._state_check.inspection is None
        plan = plan_idle_replay(self._exchange, self._links) if is_idle else None
        return None if plan is None else plan.code

    async def _read_effect(self, server: ServerConnection, code: CodeSummary) -> Effect:
        """Read the catalog through another connection, so that the transaction is not touched."""
        endpoint = self._links.endpoint
        try:
            with closing(await endpoint.replicas.connect(server.target, self._links.login.parameters)) as other:
                return await endpoint.replays.effects.rate(other, code, 0)
        except (ServerRefusedError, ServerUnavailableError):
            return Effect.UNKNOWN

    def release_transaction(self) -> None:
        """Close the server connection, because the switchover has begun. The replay waits for its end."""
        if self.awaits_replay and self._links.server is not None:
            self.awaits_replay = False
            self._links.server.release_for_switchover()

    def end_idle_batch(self) -> None:
        """Take the next step to end a batch that has only prepared, in which the server keeps a transaction open."""
        server = self._links.server
        queue = self._exchange.queue
        if server is None or not self._session.has_only_prepared or self._exchange.parser.inside_frame:
            return
        if queue.head is not None:  # after an error, a Sync would make the server run the rest of the batch
            server.write(m.message(m.FLUSH))
        elif not queue.is_skipping:
            sync, response = build_hidden_sync()
            if self._links.current.pool_handle is not None:
                settings_key = self._exchange.state.settings_key
                self._links.current.pool_handle.names.translate(
                    m.SYNC, response, sync, server.backend_state, queue, settings_key
                )
            self._forget_idle_batch()
            self._exchange.sent_s = time.monotonic()
            self._session.stall_input()
            server.write(register_injected(queue, [(sync, response)]))
        elif not (self._exchange.state.pins or server.has_unverified_state or self._links.current.activity.texts):
            self._forget_idle_batch()
            self._session.abort_transaction(m.IDLE)
            self._links.replace_prepared(self._exchange.state.prepared, self._exchange.state.shapes)
            self._session.discard_batch(RejectedBatch(_FAILED_BATCH_ERROR, m.IDLE, self._exchange.requests.texts, {}))

    def _forget_idle_batch(self) -> None:
        self._permits.release(WorkEnd.ABANDONED)
        self._exchange.result_recorder = None
        self._session.forget_exchange()
        self._exchange.attempt.end()

    def prepare(self) -> bool:
        """Take the next step before a planned loss of the server, and return whether nothing remains in progress."""
        if self._session.fast_path.has_batch and self._links.server is not None:
            return self._links.current.routed is not None
        self.end_idle_batch()
        if self._session.has_open_transaction():
            return False
        server = self._links.server
        if server is None or self._links.current.routed or not self._sequences.has_unsaved:
            return True
        return bool(list_fatal_pins(self._exchange, self._links)) or self._save_sequence_values(server)

    def _save_sequence_values(self, server: ServerConnection) -> bool:
        """Begin to read the values if that is possible now; return True if it never will be."""
        self._session.track_messages()
        is_partial = self._exchange.parser.inside_frame or not self._exchange.replies.is_between_messages
        is_blocked = is_partial or self._links.is_client_backlogged or self._exchange.queue.has_ignored_syncs
        if is_blocked or self._session.phase not in (Phase.TRACKING, Phase.WAITING):
            return True  # no query can be inserted, so the values will count as unknown
        if self._session.is_server_idle(server):
            self._state_check.inspect(server, self._sequences.save())
        return False

    def release_idle_server(self) -> bool:
        """Close the server connection once `prepare` has finished, and return whether it was idle.

        A statement that is still waiting to be sent does not count. A pinned session keeps its connection.
        """
        return self._links.server is None or (self.prepare() and self.close_idle_server())

    def close_idle_server(self) -> bool:
        """Close an idle server connection unless the session is pinned to it. Return False if it is busy."""
        if self._links.server is None:
            return True
        if not self._session.is_server_idle(self._links.server):
            return False
        if not (self._exchange.state.pins or self._exchange.replies.inside_frame):
            self._session.detach(DetachReason.REPLACED)
            self._sequences.on_backend_closed()
        return True

    def close_unused_server(self) -> None:
        """Close an idle server connection if the client has sent nothing since `Session.mark_unused`."""
        self.closes_after_save = False
        if self._links.server is None or not self._session.fast_path.is_unused:
            return
        if not self.prepare():
            self.closes_after_save = self._state_check.inspection is not None
        elif self._session.phase is not Phase.WAITING and not self._sequences.prefers_backend:
            self.close_idle_server()
            self._links.endpoint.counters.idle_servers_closed += self._links.server is None

    def is_close_pending(self) -> bool:
        """Return whether the server connection has stayed open only for its sequence values, which are now saved."""
        server = self._links.server
        if server is None or self._links.current.pool_handle is not None or self._sequences.has_unsaved:
            return False
        if server.is_outdated:
            return True
        # `close_unused_server` spares a client that has sent a statement meanwhile, but a held one cannot run here.
        is_statement_held = server.on_hold and not self._session.fast_path.is_unused
        return self.closes_after_save and is_statement_held and not self._sequences.prefers_backend

    def is_in_grace_period(self) -> bool:
        """Return whether a held session may still ask its backend. The first call in a hold begins the period."""
        if self._grace_until_s is None:
            may_ask = (
                self._sequences.has_unsaved
                and self._links.current.catalog.reads_sequences
                and self._links.server is not None
            )
            self._grace_until_s = time.monotonic() + ProxyTimeouts.sequence_grace_ms / 1000 if may_ask else 0.0
        return time.monotonic() < self._grace_until_s

    def passes_hold(self, request: Request) -> bool:
        """Return whether a new transaction is exempt from a hold. If it is not, the grace period ends."""
        sql = request.sql or b""
        # PDO deallocates the INSERT before it asks.
        is_cleanup = request.kind == m.CLOSE or sql.startswith(b"DEALLOCATE ")
        if self.is_in_grace_period() and (is_cleanup or has_sequence_call(sql)):
            return True
        self._grace_until_s = 0.0
        return False

    def on_hold_released(self) -> None:
        self.awaits_replay = False
        self._grace_until_s = None
