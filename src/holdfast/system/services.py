"""Supervision of optional services, whose failure must not end the process.

Tasks on which safety depends (the etcd watch, leases, the watchdog, failure detection) are not run through this module.
"""

import asyncio
import traceback
from collections.abc import Awaitable, Callable, Sequence

import structlog

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.findings import Finding, Severity
from holdfast.system import schedule

log = structlog.get_logger(__name__)

Service = Callable[[], Awaitable[object]]

STABLE_PERIODS = 6
"""A service has recovered when it has not failed for this many times ``max_retry_delay_ms`` (one minute)."""


class OptionalServices:
    """Runner that logs a service's exceptions and reports a finding until the service has recovered."""

    def __init__(self, timeouts: Timeouts, report: Callable[[Sequence[Finding]], None] = lambda _: None) -> None:
        """``report`` receives `findings` whenever they change."""
        self._timeouts = timeouts
        self._report = report
        self.propagates = False
        """Raise exceptions instead of containing them, so that the simulator reports them as failures."""
        self._failed: dict[str, tuple[Finding, asyncio.TimerHandle]] = {}

    @property
    def findings(self) -> list[Finding]:
        """One finding for each service that failed recently."""
        return [finding for finding, _ in self._failed.values()]

    async def run(self, service: Service, name: str | None = None) -> None:
        """Run ``service`` until it returns, restarting it with exponential back-off after any exception.

        The default ``name`` is that of the service's class or function.
        """
        name = name or str(getattr(service, "func", service).__qualname__).removesuffix(".run")
        clock = asyncio.get_running_loop().time
        min_ms = self._timeouts.min_retry_delay_ms
        backoff = Backoff(min_ms / 1000, self._timeouts.max_retry_delay_ms / min_ms)
        while True:
            started_s = clock()
            if await self.run_once(service, name):
                return
            if clock() - started_s >= self._stable_s:
                backoff.reset()
            await schedule.back_off(backoff)

    async def run_once(self, service: Service, name: str) -> bool:
        """Run ``service`` and return whether it ended without an exception. Only cancellation is propagated."""
        if self.propagates:
            await service()
            return True
        # A separate task distinguishes the caller's cancellation from a CancelledError that leaks out of the service.
        (error,) = await asyncio.gather(_call(service), return_exceptions=True)
        if error is not None:
            self._record_failure(name, error)
        return error is None

    @property
    def _stable_s(self) -> float:
        return STABLE_PERIODS * self._timeouts.max_retry_delay_ms / 1000

    def _record_failure(self, name: str, error: BaseException) -> None:
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        # The exception's message is omitted because it may quote a client's statement or a secret.
        kind = type(error).__name__
        stack = "".join(traceback.format_tb(error.__traceback__))
        log.error("service.failed", service=name, error=kind, traceback=stack)
        finding = Finding(
            "service_failed",
            Severity.WARNING,
            f'background service "{name}" failed',
            f"It raised {kind} and is run again automatically.",
            "For the traceback, run `journalctl -u 'holdfast-*' --grep service.failed` on that host.",
        )
        if name in self._failed:
            self._failed[name][1].cancel()
        self._failed[name] = finding, asyncio.get_running_loop().call_later(self._stable_s, self._clear, name)
        self._report(self.findings)

    def _clear(self, name: str) -> None:
        del self._failed[name]
        self._report(self.findings)


async def _call(service: Service) -> BaseException | None:
    try:
        await service()
    except SystemExit as error:  # asyncio would stop the event loop
        return error
    return None
