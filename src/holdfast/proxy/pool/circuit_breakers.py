"""Circuit breakers for connection attempts, configured by the policy and reported in the event log."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from pydantic import JsonValue

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.deadline import MAX_TIMEOUT_PERIODS
from holdfast.core.model.proxy_status import BreakerStatus
from holdfast.proxy.admission.circuit_breaker import AttemptOutcome, BreakerLimits, BreakerState, CircuitBreaker
from holdfast.proxy.clock import clock_ms
from holdfast.proxy.pool.server_connection import ServerNotReadyError, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.routing.router import ServerTarget

RecordBreakerEvent = Callable[[str, int, dict[str, JsonValue]], None]
"""Callback that receives the kind, epoch and detail of an event."""

BreakerKey = tuple[str, str, int, int]


@dataclass(slots=True)
class _BreakerEntry:
    target: ServerTarget
    breaker: CircuitBreaker


class CircuitBreakers:
    """One circuit breaker per server and epoch, so that failures before a promotion do not count after it."""

    def __init__(
        self,
        connect_timeout_ms: int = 1000,
        record_event: RecordBreakerEvent = lambda kind, epoch, detail: None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._connect_timeout_ms = connect_timeout_ms
        self._record_event = record_event
        self._on_change = on_change
        self._servers: dict[BreakerKey, _BreakerEntry] = {}
        self._limits = self._build_limits(DEFAULT_POLICY)
        self._epoch = 0
        self.opened_count = 0

    def _build_limits(self, policy: Policy) -> BreakerLimits:
        # A probe is a login and a role check, each limited by the connect timeout, which may have grown.
        return BreakerLimits(
            policy.breaker_failure_threshold,
            policy.breaker_open_ms,
            2 * MAX_TIMEOUT_PERIODS * self._connect_timeout_ms + policy.breaker_open_ms,
        )

    def apply_policy(self, policy: Policy) -> None:
        limits = self._build_limits(policy)
        if limits == self._limits:
            return
        self._limits = limits
        for entry in list(self._servers.values()):
            with self._record_transition(entry):
                entry.breaker.set_limits(limits)

    def on_dcs_change(self, epoch: int) -> None:
        """Allow an immediate probe of each server. Discard breakers of epochs before the committed ``epoch``."""
        if not self._servers:
            return
        if epoch > self._epoch:
            self._epoch = epoch
            self._servers = {key: s for key, s in self._servers.items() if s.target.epoch >= epoch}
        now_ms = clock_ms()
        for entry in self._servers.values():
            entry.breaker.allow_probe(now_ms)

    def allows_attempt(self, target: ServerTarget) -> bool:
        entry = self._servers.get(_make_key(target))
        return entry is None or entry.breaker.allows_attempt(clock_ms())

    def is_closed(self, target: ServerTarget) -> bool:
        entry = self._servers.get(_make_key(target))
        return entry is None or entry.breaker.state is BreakerState.CLOSED

    @contextmanager
    def attempt(self, target: ServerTarget) -> Iterator[bool]:
        """Yield whether the block may try the server, and record the result.

        `ServerUnavailableError` counts as a failure if it concerns the server. `ServerNotReadyError` and
        `ServerRefusedError` do not, because the server responded.
        """
        entry = self._servers.get(_make_key(target))
        if entry is None:
            entry = self._servers[_make_key(target)] = _BreakerEntry(target, CircuitBreaker(self._limits))
        trial = entry.breaker.try_acquire(clock_ms())
        if trial is None:
            yield False
            return
        outcome = AttemptOutcome.UNKNOWN
        try:
            yield True
            outcome = AttemptOutcome.ALIVE
        except (ServerRefusedError, ServerNotReadyError):
            outcome = AttemptOutcome.ALIVE
            raise
        except ServerUnavailableError as error:
            outcome = AttemptOutcome.FAILED if error.concerns_server else AttemptOutcome.ALIVE
            raise
        finally:
            with self._record_transition(entry):
                entry.breaker.record_outcome(trial, outcome, clock_ms())

    @contextmanager
    def _record_transition(self, entry: _BreakerEntry) -> Iterator[None]:
        """Record an event and call ``on_change`` if the block opens or closes the breaker."""
        breaker = entry.breaker
        target = entry.target
        was_closed = breaker.state is BreakerState.CLOSED
        yield
        is_closed = breaker.state is BreakerState.CLOSED
        if was_closed is is_closed:
            return
        if is_closed:
            duration_ms = round(clock_ms() - breaker.opened_ms)
            self._record_event("breaker.closed", target.epoch, {"node": target.node, "duration_ms": duration_ms})
        else:
            self.opened_count += 1
            self._record_event("breaker.opened", target.epoch, {"node": target.node, "failures": breaker.failures})
        self._on_change()

    def status(self) -> list[BreakerStatus]:
        now_ms = clock_ms()
        return [
            {
                "node": entry.target.node,
                "epoch": entry.target.epoch,
                "state": entry.breaker.state.value,
                "failures": entry.breaker.failures,
                "since_ms": None if self.is_closed(entry.target) else round(now_ms - entry.breaker.opened_ms),
            }
            for entry in self._servers.values()
        ]


def _make_key(target: ServerTarget) -> BreakerKey:
    return target.node, target.host, target.port, target.epoch
