"""Record of the commits that a primary may have executed, but that the proxy did not acknowledge.

The proxy writes them to the event log, each with the response that its client received instead.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from pydantic import JsonValue

from holdfast.core.model.client_response import ClientResponse, InterruptedCommits
from holdfast.system import schedule

_EVENT_INTERVAL_S: Final = 1.0
_COMMITS_PER_EVENT: Final = 2000
_ABANDONED_WINDOW_MS: Final = 60_000
"""Time for which the work of a session that has ended is assumed to be able to commit."""


@dataclass(frozen=True, slots=True)
class InterruptedCommit:
    """Unanswered work of one session. ``ended_ms`` is Unix time."""

    epoch: int
    tokens: Sequence[str]
    untracked_database: str | None
    """The session's database, if the work may also have committed without a token."""
    ended_ms: int


@dataclass(slots=True)
class InterruptedCommitLog:
    """Buffer of interrupted commits. ``record`` receives the detail of each event."""

    record: Callable[[dict[str, JsonValue]], None] = lambda detail: None
    _pending: list[tuple[InterruptedCommit, ClientResponse]] = field(default_factory=list)
    _abandoned: deque[InterruptedCommit] = field(default_factory=deque)
    _wakeup: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, commit: InterruptedCommit, response: ClientResponse) -> None:
        self._pending.append((commit, response))
        self._wakeup.set()

    def add_abandoned(self, commit: InterruptedCommit) -> None:
        """Keep a commit whose session has ended. That is common, so it is recorded only by `release_abandoned`."""
        self._abandoned.append(commit)
        while self._abandoned[0].ended_ms < commit.ended_ms - _ABANDONED_WINDOW_MS:
            self._abandoned.popleft()

    def release_abandoned(self) -> None:
        """Record the latest abandoned commits, because their epoch or this process is ending."""
        while self._abandoned:
            self.add(self._abandoned.popleft(), ClientResponse.DISCONNECTED)

    async def run(self) -> None:
        async for _ in schedule.every(_EVENT_INTERVAL_S, immediately=True):
            await self._wakeup.wait()
            self._wakeup.clear()
            self.flush()

    def flush(self) -> None:
        """Record every pending commit, however many there are."""
        while batch := self._pending[:_COMMITS_PER_EVENT]:
            del self._pending[:_COMMITS_PER_EVENT]
            records: dict[int, InterruptedCommits] = {}
            for commit, response in batch:
                record = records.setdefault(commit.epoch, InterruptedCommits(commit_epoch=commit.epoch))
                record.tokens.update(dict.fromkeys(commit.tokens, response))
                if commit.untracked_database is not None:
                    record.untracked[commit.untracked_database] = 0, commit.ended_ms
            for record in records.values():
                self.record(record.model_dump(mode="json"))
