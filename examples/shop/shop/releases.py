"""Feature flags whose share of the customers grows in steps, and falls to zero if the new code fails or is slow.

Every process adds its measurements to the release's row and judges them under the row lock, so there is no controller
that could fail. A process that cannot do so stops using the new code.
"""

import asyncio
import hashlib
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Literal

import structlog
from pydantic import BaseModel
from sqlalchemy import JSON
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from shop.checkout import customer_of
from shop.context import background_db
from shop.models import Base
from shop.settings import enabled

STEPS_PERCENT = (10, 25, 50, 100)
MIN_REQUESTS = 200
WINDOW_REQUESTS = 1000
"""A release is withdrawn as soon as more than 1 % of this many requests have failed, or have been slow."""
REPORT_INTERVAL_S = 1
FLAG_TTL_S = 5
TIMEOUT_S = 30
"""Code that never returns would never be measured. This is longer than the deadline of any call to the database."""

Handler = Callable[[Request], Awaitable[Response]]
log = structlog.get_logger()


class Step(BaseModel):
    """The state of a release, and the measurements at its current share."""

    status: Literal["off", "growing", "complete", "withdrawn"] = "off"
    percent: int = 0
    reason: Literal["errors", "latency", "operator"] | None = None
    errors: int = 0
    candidate_ms: list[float] = []
    baseline_ms: list[float] = []


class Release(Base):
    """A release that has been started. A corrected one needs a new name, since old processes may still be running."""

    __tablename__ = "releases"

    name: Mapped[str] = mapped_column(primary_key=True)
    step: Mapped[dict[str, Any]] = mapped_column(JSON)


def judge(step: Step) -> Step:
    """Return the next step, a withdrawal, or `step` itself if its measurements do not suffice for either."""
    requests = len(step.candidate_ms)
    has_baseline = len(step.baseline_ms) >= MIN_REQUESTS
    slow = 0
    if has_baseline:  # The p99 is above a limit exactly if more than 1 % of the requests are.
        limit_ms = 2 * sorted(step.baseline_ms)[math.ceil(0.99 * len(step.baseline_ms)) - 1]
        slow = sum(latency_ms > limit_ms for latency_ms in step.candidate_ms)
    bad = max(step.errors, slow)
    if 100 * bad > max(requests, WINDOW_REQUESTS):
        return Step(status="withdrawn", reason="errors" if bad == step.errors else "latency")
    if requests < MIN_REQUESTS or 100 * bad > requests:
        return step
    if step.percent == 100:
        return Step(status="complete", percent=100)
    return Step(status="growing", percent=min(p for p in STEPS_PERCENT if p > step.percent)) if has_baseline else step


@background_db.transaction(deadline=FLAG_TTL_S)
async def report(session: AsyncSession, name: str, measured: Step) -> dict[str, Any]:
    """Add the measurements of one process, and return the resulting state."""
    if (release := await session.get(Release, name, with_for_update=True)) is None:
        return {}
    step = Step(**release.step)
    if step.status == "growing" and step.percent == measured.percent:
        step.errors += measured.errors
        step.candidate_ms += measured.candidate_ms
        step.baseline_ms = (step.baseline_ms + measured.baseline_ms)[-WINDOW_REQUESTS:]
        step = judge(step)
        release.step = step.model_dump()
    return step.model_dump(include={"status", "percent", "reason"})


class Flag:
    """A choice between two handlers. Use `handle` as the endpoint, and add `run` to the module's `background`."""

    def __init__(self, name: str, baseline: Handler, candidate: Handler) -> None:
        self.name = name
        self._baseline = baseline
        self._candidate = candidate
        self._step = Step()
        self._expires_at = 0.0
        self._calls: deque[asyncio.Future[tuple[int, float]]] = deque()

    def selects(self, customer: str) -> bool:
        """Return whether a customer gets the new code. All processes agree, and a share includes all smaller ones."""
        bucket = int.from_bytes(hashlib.sha256(f"{self.name}/{customer}".encode()).digest()) % 100
        return bucket < self._step.percent and (self._step.status == "complete" or time.monotonic() < self._expires_at)

    async def handle(self, request: Request) -> Response:
        is_candidate = self.selects(customer_of(request))
        started = time.monotonic()
        status = 500
        if is_candidate:
            self._calls.append(call := asyncio.Future[tuple[int, float]]())
        try:
            async with asyncio.timeout(TIMEOUT_S if is_candidate else None):
                response = await (self._candidate if is_candidate else self._baseline)(request)
            status = response.status_code
            return response
        except HTTPException as error:
            status = error.status_code
            raise
        finally:
            latency_ms = round((time.monotonic() - started) * 1000, 3)
            if is_candidate:
                call.set_result((status, latency_ms))
            elif status < 500:
                self._step.baseline_ms.append(latency_ms)

    async def synchronize(self) -> None:
        measured = self._step
        # Calls count in the order in which they began. Otherwise the fast ones could complete a step while others hang.
        while self._calls and self._calls[0].done():
            status, latency_ms = self._calls.popleft().result()
            measured.errors += status >= 500
            measured.candidate_ms.append(latency_ms)
        self._step = Step(status=measured.status, percent=measured.percent)
        started = time.monotonic()
        state = await report(self.name, measured)
        self._expires_at = started + FLAG_TTL_S
        step = Step(**state)
        if (step.status, step.percent) != (measured.status, measured.percent):
            self._step = step
            (log.error if step.reason else log.info)("release.changed", release=self.name, **state)

    async def run(self) -> None:
        while True:
            await self.synchronize()
            await asyncio.sleep(REPORT_INTERVAL_S)


@background_db.transaction(idempotent=True)
async def administer(session: AsyncSession, name: str, method: str) -> Step:
    """Start a new release for PUT, withdraw a release for DELETE, and return its state."""
    if method == "PUT":
        first = Step(status="growing", percent=STEPS_PERCENT[0])
        first = first if enabled("gradual_release") else Step(status="complete", percent=100)
        await session.execute(insert(Release).values(name=name, step=first.model_dump()).on_conflict_do_nothing())
    if (release := await session.get(Release, name)) is None:
        raise HTTPException(404, "unknown_release")
    if method == "DELETE":
        release.step = Step(status="withdrawn", reason="operator").model_dump()
    return Step(**release.step)


async def handle_release(request: Request) -> Response:
    step = await administer(request.path_params["name"], request.method)
    return JSONResponse(step.model_dump(include={"status", "percent", "reason"}))


routes = [Route("/internal/releases/{name}", handle_release, methods=["GET", "PUT", "DELETE"])]
