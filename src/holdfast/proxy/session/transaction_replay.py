"""Replay of a transaction whose primary was lost (docs/client/replay.md).

The recorded requests pass through the session's stages again, and so through admission, name translation and commit
tracking. Meanwhile the client's input is held, and the session's output is compared with the record instead of being
sent. No message that can commit is passed to the session until all of the record has matched.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Protocol

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.holds import HoldFailedError
from holdfast.proxy.endpoint.replay_tracker import ReplayResult
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.protocol.fast_batch import iter_messages
from holdfast.proxy.protocol.replay_rules import IneligibleReason, ReplayPlan, normalize
from holdfast.proxy.protocol.resend_rules import Action
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.interruption import Interruption
from holdfast.proxy.session.server_links import ServerLinks


class ReplayHost(Protocol):
    """The session, for which a replay takes the place of the client."""

    def resume_input(self, server: ServerConnection | None = None, data: bytes = b"") -> asyncio.Task[None] | None: ...


class TransactionReplay:
    """One interrupted transaction, until it continues on the new primary or is given up. It starts at once.

    ``await_primary`` returns a connection to the next primary, or None if there is no new one. ``on_end`` is called
    exactly once. The replay has succeeded if `failure` is None then.
    """

    def __init__(
        self,
        session: ReplayHost,
        exchange: Exchange,
        links: ServerLinks,
        interruption: Interruption,
        await_primary: Callable[[], Awaitable[ServerConnection | None]],
        on_end: Callable[[TransactionReplay], None],
    ) -> None:
        plan = interruption.plan
        assert isinstance(plan, ReplayPlan)
        self.interruption = interruption
        self.plan = plan
        self.held_input = exchange.parser.take()
        """The client's input that the lost server never received."""
        self.unsent = plan.unanswered + plan.remainder
        """Recorded requests that the session has not been given again."""
        self.prepared_at_loss = dict(exchange.state.prepared), dict(exchange.state.shapes)
        self.failure: ReplayResult | IneligibleReason | None = None
        self._session = session
        self._exchange = exchange
        self._links = links
        self._await_primary = await_primary
        self._on_end = on_end
        self._expected = deque(response for exchange in plan.exchanges for response in exchange.responses)
        self._expected_notices = deque(plan.notices)
        self._has_output = asyncio.Event()
        self._may_commit = False  # the session has been given the unanswered requests
        self._has_ended = False
        self._task = asyncio.get_running_loop().create_task(self._run(plan))
        self._task.add_done_callback(self._on_task_done)

    @property
    def is_client_waiting(self) -> bool:
        return bool(self.interruption.loss.responses or self.held_input)

    def hold_input(self, data: bytes) -> None:
        self.held_input += data

    def interrupt(self, *, is_rejection: bool = False) -> bool:
        """End the replay early. Return True if the original loss will be reported, and False if the session continues.

        The original error says that nothing was committed, so it may be reported only while that is certain. It is
        certain until the unanswered requests are passed to the session. It also is if the proxy rejects one of those
        (``is_rejection``), because only the last of them can commit.
        """
        if self.failure is None and self._may_commit and not is_rejection:
            self._succeed()
            return False
        self._fail(ReplayResult.ABANDONED)
        return True

    def compare(self, output: bytes) -> bytes:
        """Match the session's output against the record, and return the part that the client has not received yet."""
        if self.failure is not None:
            return b""
        self._has_output.set()
        unseen = b""
        for kind, start, end in iter_messages(output):
            if kind in ASYNC_MESSAGES:
                if kind != m.NOTICE or not self._expected:  # the client has received the notices before
                    unseen += output[start:end]
                elif self._expected_notices and normalize(output[start:end]) == self._expected_notices[0]:
                    self._expected_notices.popleft()
            elif not self._expected:
                self._succeed()
                return unseen + output[start:]
            elif self._is_expected(output[start:end]):
                self._expected.popleft()
            else:
                self._fail(ReplayResult.MISMATCHED)
                break
        return unseen

    def _is_expected(self, response: bytes) -> bool:
        lacks_notice = len(self._expected) == 1 and bool(self._expected_notices)
        return normalize(response) == self._expected[0] and not lacks_notice

    async def _run(self, plan: ReplayPlan) -> None:
        waited_s = max(0.0, time.time() - self.interruption.lost_at_s)
        try:
            async with asyncio.timeout(self._links.endpoint.settings.timeouts.hold_timeout_ms / 1000 - waited_s):
                await self._replay_on_next_primary(plan)
        except (TimeoutError, HoldFailedError, ServerRefusedError, ServerUnavailableError):
            if self.failure is not None or not self._may_commit:
                server = self._links.server
                self._give_up()
                if server is not None:  # a backend that waits for a lock does not notice a closed connection
                    await self._links.endpoint.cancel(server)
                return
        self._succeed()

    async def _replay_on_next_primary(self, plan: ReplayPlan) -> None:
        server = await self._await_primary()
        if self.interruption.next_action is not Action.REPLAY:
            if server is not None:
                server.close()
            self._fail(self.interruption.ineligible_reason or ReplayResult.ABANDONED)
            return
        self._session.resume_input(server)
        await self._repeat_exchanges(plan)
        if self.failure is None and not self._has_ended:
            self._may_commit = True
            self.unsent = plan.remainder
            await self._send(plan.unanswered)

    async def _repeat_exchanges(self, plan: ReplayPlan) -> None:
        """Send one batch at a time, because the statements after a failed BEGIN would commit on their own."""
        loop = asyncio.get_running_loop()
        remaining_s = ProxyTimeouts.max_replay_execution_ms / 1000
        for exchange in plan.exchanges:
            later_count = len(self._expected) - len(exchange.responses)
            await self._send(exchange.request)
            deadline_s = loop.time() + remaining_s
            async with asyncio.timeout_at(deadline_s):
                while len(self._expected) > later_count:
                    self._has_output.clear()
                    await self._has_output.wait()
            remaining_s = deadline_s - loop.time()

    async def _send(self, data: bytes) -> None:
        """Pass ``data`` to the session, and wait while it is queued for admission or a pooled connection."""
        wait_task = self._session.resume_input(data=data)
        while wait_task is not None:
            await asyncio.wait((wait_task,))
            wait_task = self._session.resume_input()

    def _succeed(self) -> None:
        if self.failure is None and not self._has_ended:
            self._has_ended = True
            self._task.cancel()
            self._on_end(self)

    def _fail(self, failure: ReplayResult | IneligibleReason) -> None:
        """Stop the replay. `_give_up` follows in a callback, because the session may be processing a message."""
        self.failure = self.failure or failure
        self._task.cancel()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._give_up()
        if not task.cancelled():
            task.result()  # re-raise, so that the event loop logs it

    def _give_up(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            self.failure = self.failure or ReplayResult.ABANDONED
            self._on_end(self)
