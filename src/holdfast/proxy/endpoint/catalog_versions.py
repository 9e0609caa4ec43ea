"""Requests for a `CatalogVersion` to the agent of a session's server.

If the version shows that the catalog has not changed, the session need not read it (`pool.catalog`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlencode

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts, Timeouts
from holdfast.core.model.catalog_version import (
    CATALOG_RELEASE_PATH,
    CATALOG_VERSION_PATH,
    UNKNOWN_CATALOG_VERSION,
    CatalogVersion,
)
from holdfast.proxy.routing.agent_requests import REQUEST_ERRORS
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_SOURCES_MAX: Final = 1000
_LONGEST_WAIT_FACTOR: Final = 4
"""Multiple of ``catalog_version_timeout_ms`` for which a client waits at most."""


@dataclass(slots=True)
class _Source:
    """One database on one server."""

    url: str
    database: str
    answers: list[asyncio.Future[CatalogVersion]] = field(default_factory=list)
    task: asyncio.Task[None] | None = None
    preparation: asyncio.Task[None] | None = None
    retry_at_s: float = 0.0
    answered_s: float = -math.inf
    is_failing: bool = False

    def begin_wait(self, promotion_seen_s: float, *, is_sidecar: bool) -> Wait:
        """Return the wait for an answer. On a busy host, a login alone could exceed the normal timeout every time."""
        timeout_s = ProxyTimeouts.catalog_version_timeout_ms / 1000
        if self.is_failing:  # no client waits
            return Wait(_LONGEST_WAIT_FACTOR**2 * timeout_s)
        if time.monotonic() - promotion_seen_s < _LONGEST_WAIT_FACTOR * timeout_s:
            # The wait extends the outage, but less than it would if many sidecars read the whole catalog instead.
            return Wait.fixed(_LONGEST_WAIT_FACTOR * timeout_s if is_sidecar else timeout_s)
        if time.monotonic() - self.answered_s >= Timeouts.catalog_idle_timeout_ms / 1000:  # the agent must log in
            return Wait.fixed(_LONGEST_WAIT_FACTOR * timeout_s)
        return Wait(timeout_s, max_factor=_LONGEST_WAIT_FACTOR)


class CatalogVersionClient:
    """The requests of one port. Each serves all checks that began before it was sent."""

    def __init__(self, routing: Routing, *, is_sidecar: bool = False) -> None:
        self._routing = routing
        self._is_sidecar = is_sidecar
        self._sources: dict[tuple[str, str], _Source] = {}
        self._primary_epoch = 0
        self._promotion_seen_s = -math.inf

    def request(self, target: ServerTarget, database: str) -> asyncio.Future[CatalogVersion] | None:
        """Return a future for a version that is sampled after this call, or None if it is not worth waiting for."""
        if not self._can_ask(target, database):
            return None
        if target.is_primary and target.epoch != self._primary_epoch:
            if self._primary_epoch:
                self._promotion_seen_s = time.monotonic()
            self._primary_epoch = target.epoch
            # The failure of a former primary's agent would make each proxy read the whole catalog on its return.
            for known in self._sources.values():
                if known.task is None:  # a request for which no client waits has a much longer timeout
                    known.is_failing = False
        source = self._get_source(target, database)
        if time.monotonic() < source.retry_at_s:
            return None
        loop = asyncio.get_running_loop()
        source.task = source.task or loop.create_task(self._run(source))
        if source.is_failing:  # the task finds out whether the agent has recovered
            return None
        source.answers.append(loop.create_future())
        return source.answers[-1]

    def prepare(self, candidate: ServerTarget, database: str) -> None:
        """Have the agent read a catalog for the first time, which is slow. A delay does not count as a failure."""
        if not self._can_ask(candidate, database):
            return
        source = self._get_source(candidate, database)
        if source.preparation is None or source.preparation.done():
            source.preparation = asyncio.create_task(self._prepare(source))

    async def _prepare(self, source: _Source) -> None:
        with contextlib.suppress(*REQUEST_ERRORS):
            async with Wait.fixed(_LONGEST_WAIT_FACTOR**2 * ProxyTimeouts.catalog_version_timeout_ms / 1000):
                await self._routing.agents.fetch(source.url, _add_query(CATALOG_VERSION_PATH, source.database))

    def _can_ask(self, target: ServerTarget, database: str) -> bool:
        if target.is_remote or not database.isascii():  # such a name has no known encoding
            return False
        return bool(target.api_url and self._routing.agents.token.headers)

    async def release(self, target: ServerTarget, database: str) -> None:
        """Ask the agent to close its connection to a database, or to all if the name is empty. Failures are ignored."""
        try:
            async with Wait(ProxyTimeouts.catalog_release_timeout_ms / 1000):
                await self._routing.agents.request(target.api_url, _add_query(CATALOG_RELEASE_PATH, database), b"")
        except REQUEST_ERRORS as error:
            log.debug("catalog.release_failed", node=target.node, reason=str(error) or "timeout")

    async def close(self) -> None:
        await cancel_and_wait(*(source.task for source in self._sources.values()))
        await cancel_and_wait(*(source.preparation for source in self._sources.values()))

    def _get_source(self, target: ServerTarget, database: str) -> _Source:
        key = target.api_url, database
        if key not in self._sources:
            if len(self._sources) >= _SOURCES_MAX:
                self._sources = {other: source for other, source in self._sources.items() if source.task}
            self._sources[key] = _Source(target.api_url, database)
        return self._sources[key]

    async def _run(self, source: _Source) -> None:
        try:
            while source.answers or source.is_failing:
                count = len(source.answers)
                version = await self._fetch(source)
                if not version.checksum:
                    source.retry_at_s = time.monotonic() + ProxyTimeouts.catalog_version_retry_ms / 1000
                    return
                _answer(source, count, version)
        finally:
            source.task = None
            _answer(source, len(source.answers), UNKNOWN_CATALOG_VERSION)

    async def _fetch(self, source: _Source) -> CatalogVersion:
        try:
            async with source.begin_wait(self._promotion_seen_s, is_sidecar=self._is_sidecar):
                body = await self._routing.agents.fetch(source.url, _add_query(CATALOG_VERSION_PATH, source.database))
            version = CatalogVersion.model_validate_json(body)
        except REQUEST_ERRORS as error:
            if not source.is_failing:
                log.info("catalog.version_unavailable", url=source.url, reason=str(error) or "timeout")
            source.is_failing = True
            return UNKNOWN_CATALOG_VERSION
        source.is_failing = False
        source.answered_s = time.monotonic()
        return version


def _add_query(path: str, database: str) -> str:
    return f"{path}?{urlencode({'database': database})}"


def _answer(source: _Source, count: int, version: CatalogVersion) -> None:
    for answer in source.answers[:count]:
        answer.set_result(version)
    del source.answers[:count]
