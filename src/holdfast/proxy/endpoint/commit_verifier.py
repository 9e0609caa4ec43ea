"""Verification of commits whose wait for synchronous replication may have been interrupted without a warning.

PostgreSQL reports success for such a commit (SyncRepWaitForLSN in syncrep.c). The session withholds the response until
the primary's agent has supplied evidence. See docs/internals/durability.md#commit-verification.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.core.sql.commit_settings import HIDES_FROM_LOG, HIDES_WARNINGS
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.routing.agent_requests import REQUEST_ERRORS
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system import schedule
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

SLOW_COMMIT_S: Final = ProxyTimeouts.commit_verification_threshold_ms / 1000
UNCONFIRMED_REASON: Final = "could not confirm that the synchronous standbys have the commit"
_SAMPLES_MAX: Final = 16


class CommitRequirement(Enum):
    """The evidence without which a response is not forwarded."""

    REPLICATED = auto()
    """The quorum has flushed all WAL that the primary had flushed when the response arrived."""
    NOT_INTERRUPTED = auto()
    """As REPLICATED, or the server log shows that the backend's wait was not interrupted."""
    BEST_EFFORT = auto()
    """No evidence: the response waits for the quorum only if the agent reports an interruption."""


@dataclass(slots=True, eq=False)
class _Verification:
    server: ServerConnection
    requirement: CommitRequirement
    deadline_s: float
    on_result: Callable[[bool], None]
    lsn: int | None = None
    needs_quorum: bool = False

    def decide(self, progress: ReplicationProgress | None) -> bool | None:
        """Return whether the response may be forwarded, or None to ask again."""
        if progress is not None and progress.epoch == self.server.target.epoch:
            self.lsn = self.lsn or progress.flush_lsn
            if progress.quorum_lsn >= self.lsn:
                return True
            is_interrupted = self.server.process_id in (progress.interrupted_pids or ())
            if is_interrupted and self.requirement is CommitRequirement.REPLICATED:
                return False
            # Another client can forge the log's entry, so that alone rejects nothing.
            self.needs_quorum |= is_interrupted or progress.is_quorum_bypassed
            is_cleared = progress.interrupted_pids is not None and not self.needs_quorum
            if is_cleared and self.requirement is CommitRequirement.NOT_INTERRUPTED:
                return True
        if self.requirement is CommitRequirement.BEST_EFFORT and not self.needs_quorum:
            return True
        return None if self.server.is_open and time.monotonic() < self.deadline_s else False


class CommitVerifier:
    """The pending verifications of one port. One request to the agent serves all that began before it was sent."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._pending: list[_Verification] = []
        self._samples: deque[tuple[float, ReplicationProgress]] = deque(maxlen=_SAMPLES_MAX)
        self._replicated_s = 0.0
        """The quorum has all WAL that was flushed before this monotonic time."""
        self._is_agent_failing = False
        self._task: asyncio.Task[None] | None = None

    def choose_requirement(
        self, server: ServerConnection, flags: int, sent_s: float, is_read: Callable[[], bool]
    ) -> CommitRequirement | None:
        """Return the requirement for a response that arrives now, or None if it needs no verification.

        ``flags`` are the session's (`sql.commit_settings`), ``sent_s`` is the monotonic time of the request, and
        ``is_read`` tells whether its text only reads; a view may still hide a write.

        A response is verified only if the proxy has forwarded a cancel request, the session may suppress the warning
        about an interrupted wait, or the response is slow. Without synchronous standbys, none is.
        """
        flags |= server.commit_flags
        is_cancelled = server.cancelled_s >= sent_s
        is_hidden = bool(flags & HIDES_WARNINGS)
        network_s = min(self._routing.remote_round_trips_s) if server.target.is_remote else 0.0
        is_slow = time.monotonic() - max(sent_s + network_s, self._replicated_s) >= SLOW_COMMIT_S
        if not (is_cancelled or is_hidden or is_slow):
            return None
        cluster_state = self._routing.primary_state
        if cluster_state is None or cluster_state.committed.quorum.num_sync == 0 or not server.target.is_primary:
            return None
        if is_read():
            return CommitRequirement.BEST_EFFORT if is_cancelled or (is_hidden and is_slow) else None
        if is_cancelled or (is_hidden and flags & HIDES_FROM_LOG):
            return CommitRequirement.REPLICATED
        return CommitRequirement.NOT_INTERRUPTED if is_hidden else CommitRequirement.BEST_EFFORT

    def verify(
        self,
        server: ServerConnection,
        requirement: CommitRequirement,
        timeout_ms: int,
        on_result: Callable[[bool], None],
    ) -> bool:
        """Start a verification; ``on_result`` is called later with whether the response may be forwarded.

        Return False, and never call it, if the verification is optional and the agent failed to answer last time.
        """
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run(server.target))
        if requirement is CommitRequirement.BEST_EFFORT and self._is_agent_failing:
            return False
        self._pending.append(_Verification(server, requirement, time.monotonic() + timeout_ms / 1000, on_result))
        return True

    async def confirm_epoch(self, target: ServerTarget) -> bool:
        """Return whether the agent reports that its server is writing WAL on the timeline of the target's epoch."""
        progress = await self._fetch(target, [])
        return progress is not None and progress.epoch == target.epoch

    async def close(self) -> None:
        """Abandon pending verifications."""
        await cancel_and_wait(self._task)

    async def _run(self, target: ServerTarget) -> None:
        while True:
            batch = self._pending
            self._pending = []
            progress = await self._fetch(self._routing.get_primary() or target, batch)
            must_pause = True
            for verification in batch:
                result = verification.decide(progress)
                if result is None:
                    self._pending.append(verification)
                else:
                    asyncio.get_running_loop().call_soon(verification.on_result, result)
                    # A session that hides warnings is verified at every commit and would wait out every pause.
                    must_pause &= verification.requirement is CommitRequirement.BEST_EFFORT
            if must_pause:
                await schedule.delay(ProxyTimeouts.commit_verification_interval_ms / 1000)
            if not self._pending:
                return

    def _must_wait(self, batch: list[_Verification]) -> bool:
        """Return whether every waiting commit needs the agent's answer, so that a new request would help none."""
        return bool(batch) and all(entry.decide(None) is None for entry in (*batch, *self._pending))

    async def _fetch(self, target: ServerTarget, batch: list[_Verification]) -> ReplicationProgress | None:
        requested_s = time.monotonic()
        timeout_s = ProxyTimeouts.commit_verification_timeout_ms / 1000
        try:
            async with Wait(timeout_s, is_alive=lambda: self._must_wait(batch)):
                body = await self._routing.agents.fetch(target.api_url, "/replication", rates_token=True)
            progress = ReplicationProgress.model_validate_json(body)
        except REQUEST_ERRORS as error:
            if not self._is_agent_failing:
                log.warning("commit.verification_failed", node=target.node, reason=str(error) or "timeout")
            self._is_agent_failing = True
            return None
        self._is_agent_failing = False
        self._samples.append((requested_s, progress))
        for sampled_s, sample in self._samples:
            if sample.epoch == progress.epoch and sample.flush_lsn <= progress.quorum_lsn:
                self._replicated_s = sampled_s
        return progress
