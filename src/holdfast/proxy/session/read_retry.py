"""A read that is lost with its server is asked again, of the next one, and its client only waits.

That is done if it came alone and outside of a transaction, if its text surely only reads (`wire.readonly`), and if
nothing of its answer had come. It is asked again once: of other connections to the same server only as they are found
to be lost with it. Its transaction is READ ONLY then: what writes after all, in a function behind a view perhaps, is
refused by PostgreSQL and not done twice.
"""

from __future__ import annotations

import asyncio
import time
from abc import abstractmethod
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import build_extended_query, build_read_only_messages, has_parameters
from holdfast.proxy.protocol.errors import build_outcome_unknown_error
from holdfast.proxy.protocol.fast_batch import BATCH_BYTES_MAX, FastBatch, iter_messages
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES, PendingResponse, ResponseQueue, ResponseState
from holdfast.proxy.protocol.responses import STREAMABLE
from holdfast.proxy.session.commit_tracking import CommitTrackingPath, InjectedMessages
from holdfast.sql.readonly import is_read_only

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient

_READ_ONLY_VIOLATION: Final = "25006"
"""read_only_sql_transaction"""
_CANCELLED: Final = "57014"
_ENDS_STATEMENT: Final = frozenset((m.COMMAND_COMPLETE, m.ERROR, m.READY_FOR_QUERY))


@dataclass(slots=True)
class _ReadRetry:
    """A batch that is asked again."""

    data: bytes
    first_loss: tuple[str, float]
    """The node of its first server, and when that was lost (Unix time)."""
    reason: str
    is_sent: bool = False
    response_parser: FrameDecoder = field(default_factory=lambda: FrameDecoder(STREAMABLE))
    """Follows what the client is told."""

    def is_same_loss(self, server: ServerConnection) -> bool:
        """Whether this was one more connection to the first server."""
        node, lost_s = self.first_loss
        return server.target.node == node and server.connected_at_s < lost_s


class ReadRetryPath(CommitTrackingPath):
    """The part of a session's full way that has to do with reads that are asked again."""

    __slots__ = ("_retry",)

    _wait_task: asyncio.Task[None] | None

    def __init__(self, client: ProxyClient, endpoint: Endpoint, login: StartupMessage) -> None:
        super().__init__(client, endpoint, login)
        self._retry: _ReadRetry | None = None

    @abstractmethod
    def _start_wait_task(self, wait_coro: Coroutine[None, None, None]) -> None:
        """Wait in a task."""

    @abstractmethod
    def _acquire_server(self) -> Coroutine[None, None, None]:
        """The wait for a server."""

    def _record_request(self, data: bytes) -> None:
        """The client has sent this: by itself, or behind something else."""
        is_standalone = (
            self._response_queue.is_settled and self._response_queue.status == m.IDLE and self._client_parser.is_empty
        )
        self._retryable_batch = data if is_standalone and len(data) <= BATCH_BYTES_MAX else b""

    def _record_response(self, out: bytes) -> None:
        """The client gets this of the server: no more than a word aside, or the answer has begun."""
        if any(kind not in ASYNC_MESSAGES for kind, _, _ in iter_messages(out)):
            self._retryable_batch = b""

    def _may_retry(self, lost_server: ServerConnection) -> bool:
        """Whether what is under way may be asked again, now that this server is lost."""
        data, retry = self._retryable_batch, self._retry
        if not data or self._response_queue.is_between_statements or self._wait_task is not None or self._state.pins:
            return False
        if retry is not None and retry.data is data and not retry.is_same_loss(lost_server):
            return False  # the second server, too
        ran_ms = time.monotonic() * 1000 - max(self._permit.since_ms, self._statement_started_ms)
        if ran_ms > ProxyTimeouts().max_retryable_read_ms:
            return False  # it may be what the server died of
        batch = FastBatch()
        if not batch.try_begin(data, self._requests.texts) or not is_read_only(batch.text):
            return False
        if self.endpoint.quarantine.is_quarantined(batch.text):
            return False  # the retry would reach the next server before the crash report arrives
        return not (batch.is_simple and has_parameters(batch.text))  # that is another error when it is asked so

    def _retry_read(self, lost_server: ServerConnection, reason: str) -> None:
        """In a task: the connections that share the fate of this one are to be known by then."""
        data, previous = self._retryable_batch, self._retry
        is_same_batch = previous is not None and previous.data is data
        first_loss = (
            previous.first_loss if previous is not None and is_same_batch else (lost_server.target.node, time.time())
        )
        self._replies.queue = ResponseQueue(m.IDLE)
        self._state.on_connection_lost()
        self.endpoint.counters.reads_retried += 1
        self._retry = _ReadRetry(data, first_loss, reason)
        self._client_parser.append(data)
        self._start_wait_task(self._acquire_server())

    def _force_read_only(self, kind: int, buffer: bytes, start: int) -> InjectedMessages | None:
        """Before the first message of a batch: make its transaction READ ONLY if the batch is asked again.

        Returns what goes to the server in place of a Query.
        """
        retry = self._retry
        if retry is None or retry.is_sent or self.server is None:
            return None
        if not buffer.startswith(retry.data, start):
            self._retry = None
            return None
        retry.is_sent = True
        messages = build_read_only_messages()
        if kind != m.QUERY:
            self.server.write(self._register_injected(messages))
            return None
        end = PendingResponse(ResponseState.SYNC, is_converted_query=True)
        messages += [*build_extended_query(retry.data[HEADER_BYTES:-1]), (m.SYNC_MESSAGE, end)]
        self._state.remove_prepared(b"")  # a simple Query takes the unnamed statement away
        return InjectedMessages(self._register_injected(messages), None, replaces_message=True)

    def _filter_retry_response(self, out: bytes) -> bytes:
        """What the client gets of the answer to what was asked again.

        If it was refused because it writes, it may have written before, too.
        """
        retry = self._retry
        if retry is None or not retry.is_sent:
            return out
        data, frames = retry.response_parser.feed(out)
        for kind, start, end in frames:
            if kind not in _ENDS_STATEMENT:
                continue
            self._retry = None
            if (
                kind == m.ERROR
                and m.read_error_report(data[start + HEADER_BYTES : end]).sqlstate == _READ_ONLY_VIOLATION
            ):
                return data[:start] + build_outcome_unknown_error(retry.reason).encode() + data[end:]
            break
        return out

    def _adjust_error_after_retry(self, report: m.ErrorReport) -> m.ErrorReport:
        """What a client is told whose statement is refused: not that nothing was executed, if it was before."""
        retry, self._retry = self._retry, None
        return report if retry is None or report.sqlstate == _CANCELLED else build_outcome_unknown_error(retry.reason)
