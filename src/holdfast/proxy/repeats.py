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

from holdfast.model.timeouts import ProxyTimeouts
from holdfast.proxy.answers import outcome_unknown
from holdfast.proxy.guarded import Guarded, GuardedPath
from holdfast.proxy.lane import Lane
from holdfast.proxy.server import ServerConnection
from holdfast.wire import messages as m
from holdfast.wire.flight import BATCH_BYTES_MAX, Flight, messages_of
from holdfast.wire.frames import HEADER_BYTES, FrameCutter
from holdfast.wire.guard import has_parameters, plain_messages, read_only_messages
from holdfast.wire.owed import ASIDE, Ledger, Owed, Reply
from holdfast.wire.readonly import is_read_only
from holdfast.wire.replies import PASSABLE
from holdfast.wire.startup import Login

if TYPE_CHECKING:
    from holdfast.proxy.client import Client

_WRITES_AFTER_ALL: Final = "25006"
"""read_only_sql_transaction"""
_CANCELLED: Final = "57014"
_ENDS_STATEMENT: Final = frozenset((m.COMMAND_COMPLETE, m.ERROR, m.READY_FOR_QUERY))


@dataclass(slots=True)
class _Repeat:
    """A batch that is asked again."""

    data: bytes
    first: tuple[str, float]
    """The node of its first server, and when that was lost (Unix time)."""
    reason: str
    is_sent: bool = False
    told: FrameCutter = field(default_factory=lambda: FrameCutter(PASSABLE))
    """Follows what the client is told."""

    def went_with(self, server: ServerConnection) -> bool:
        """Whether this was one more connection to the first server."""
        node, lost_s = self.first
        return server.target.node == node and server.since_s < lost_s


class RepeatingPath(GuardedPath):
    """The part of a session's full way that has to do with reads that are asked again."""

    __slots__ = ("_repeat",)

    _attaching: asyncio.Task[None] | None

    def __init__(self, client: Client, lane: Lane, login: Login) -> None:
        super().__init__(client, lane, login)
        self._repeat: _Repeat | None = None

    @abstractmethod
    def _wait(self, until: Coroutine[None, None, None]) -> None:
        """Wait in a task."""

    @abstractmethod
    def _attach(self) -> Coroutine[None, None, None]:
        """The wait for a server."""

    def _note_asked(self, data: bytes) -> None:
        """The client has sent this: by itself, or behind something else."""
        came_alone = self._ledger.is_quiet and self._ledger.status == m.IDLE and self._client_cutter.is_empty
        self._unanswered = data if came_alone and len(data) <= BATCH_BYTES_MAX else b""

    def _note_told(self, out: bytes) -> None:
        """The client gets this of the server: no more than a word aside, or the answer has begun."""
        if any(kind not in ASIDE for kind, _, _ in messages_of(out)):
            self._unanswered = b""

    def _may_repeat(self, lost: ServerConnection) -> bool:
        """Whether what is under way may be asked again, now that this server is lost."""
        data, repeat = self._unanswered, self._repeat
        if not data or self._ledger.is_between_statements or self._attaching is not None or self._state.pins:
            return False
        if repeat is not None and repeat.data is data and not repeat.went_with(lost):
            return False  # the second server, too
        ran_ms = time.monotonic() * 1000 - max(self._permit.since_ms, self._asked_ms)
        if ran_ms > ProxyTimeouts().repeat_max_ms:
            return False  # it may be what the server died of
        batch = Flight()
        if not batch.begin(data, self._requests.texts) or not is_read_only(batch.text):
            return False
        if self.lane.quarantine.holds(batch.text):
            return False  # the retry would reach the next server before the crash report arrives
        return not (batch.is_simple and has_parameters(batch.text))  # that is another error when it is asked so

    def _ask_again(self, lost: ServerConnection, reason: str) -> None:
        """In a task: the connections that share the fate of this one are to be known by then."""
        data, before = self._unanswered, self._repeat
        is_known = before is not None and before.data is data
        first = before.first if before is not None and is_known else (lost.target.node, time.time())
        self._replies.ledger = Ledger(m.IDLE)
        self._state.lost()
        self.lane.counters.asked_again += 1
        self._repeat = _Repeat(data, first, reason)
        self._client_cutter.hold(data)
        self._wait(self._attach())

    def _only_read(self, kind: int, buffer: bytes, start: int) -> Guarded | None:
        """Before the first message of a batch: make its transaction READ ONLY if the batch is asked again.

        Returns what goes to the server in place of a Query.
        """
        repeat = self._repeat
        if repeat is None or repeat.is_sent or self.current is None:
            return None
        if not buffer.startswith(repeat.data, start):
            self._repeat = None
            return None
        repeat.is_sent = True
        told = read_only_messages()
        if kind != m.QUERY:
            self.current.write(self._sent(told))
            return None
        end = Owed(Reply.SYNC, is_plain=True)
        told += [*plain_messages(repeat.data[HEADER_BYTES:-1]), (m.SYNC_MESSAGE, end)]
        self._state.closed(b"")  # a simple Query takes the unnamed statement away
        return Guarded(self._sent(told), None, is_whole=True)

    def _told_of_repeated(self, out: bytes) -> bytes:
        """What the client gets of the answer to what was asked again.

        If it was refused because it writes, it may have written before, too.
        """
        repeat = self._repeat
        if repeat is None or not repeat.is_sent:
            return out
        data, frames = repeat.told.feed(out)
        for kind, start, end in frames:
            if kind not in _ENDS_STATEMENT:
                continue
            self._repeat = None
            if kind == m.ERROR and m.read_report(data[start + HEADER_BYTES : end]).sqlstate == _WRITES_AFTER_ALL:
                return data[:start] + outcome_unknown(repeat.reason).encode() + data[end:]
            break
        return out

    def _refused_after(self, report: m.Report) -> m.Report:
        """What a client is told whose statement is refused: not that nothing was executed, if it was before."""
        repeat, self._repeat = self._repeat, None
        return report if repeat is None or report.sqlstate == _CANCELLED else outcome_unknown(repeat.reason)
