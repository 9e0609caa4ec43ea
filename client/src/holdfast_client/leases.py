"""Leases with fencing tokens (Kleppmann, Designing Data-Intensive Applications, chapter 8)."""

import math
import random
import time
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from holdfast_client import queries, rules
from holdfast_client.errors import ClientError, LeaseHeld, LeaseLost
from holdfast_client.runner import DEFAULT_DEADLINE_S, Runner, log, validate_duration

POLL_INTERVAL_S: Final = 0.2
_COUNTER_BITS: Final = 40


class FencingToken(NamedTuple):
    """A value that increases with each acquisition. The epoch keeps it increasing if a failover loses a counter."""

    epoch: int
    counter: int

    def __int__(self) -> int:
        """Return one number in the same order, which fits a ``bigint``."""
        return self.epoch << _COUNTER_BITS | self.counter


class Lease:
    """The exclusive right to a name, for as long as it is renewed."""

    token: FencingToken

    def __init__(self, runner: Runner, name: str, ttl_s: float) -> None:
        self.name = rules.validate_key(name, "lease name")
        self.ttl = validate_duration("ttl", ttl_s)
        self.parameters: dict[str, Any] = {
            "name": name,
            "holder": uuid.uuid4().hex,
            "ttl": self.ttl,
            "ttl_ms": str(min(math.ceil(self.ttl * 1000), 2**31 - 1)),
        }
        self._runner = runner
        self._end_s = -math.inf
        self._is_lost = False

    @property
    def lost(self) -> bool:
        """True once the lease may have expired. It never becomes false again."""
        if time.monotonic() >= self._end_s:
            self._is_lost = True
        return self._is_lost

    def check(self) -> None:
        """Raise `LeaseLost` if the lease may have expired. Only `fence` or the token can protect a write."""
        if self.lost:
            raise LeaseLost(f"lease {self.name!r} has expired or was released. Acquire it again before you continue.")

    def mark_lost(self) -> None:
        self._is_lost = True

    async def acquire(self, wait_s: float | None) -> None:
        give_up_s = math.inf if wait_s is None else time.monotonic() + wait_s
        was_slow = False
        while True:
            # The database starts the term later than this, so the holder never overestimates it.
            sent_s = time.monotonic()
            row = await self._runner.run_statement(queries.ACQUIRE, self.parameters, DEFAULT_DEADLINE_S)
            if row is not None:
                self.token = FencingToken(*row)
                self._end_s = sent_s + self.ttl
                if was_slow or time.monotonic() < sent_s + self.ttl / 2:
                    return
                was_slow = True  # a failover may have delayed the response, so start a full term
                continue
            if time.monotonic() >= give_up_s:
                raise LeaseHeld(f"lease {self.name!r} has another holder. Try again later, or increase wait.")
            await self._runner.sleep(max(0, min(POLL_INTERVAL_S * (0.5 + random.random()), give_up_s - sent_s)))

    async def renew_until_lost(self, sleep: Callable[[float], Awaitable[object]]) -> None:
        """Renew after each third of the term, and keep trying after errors for as long as the term lasts."""
        while not self.lost:
            await sleep(max(self._end_s - self.ttl * 2 / 3 - time.monotonic(), min(POLL_INTERVAL_S, self.ttl / 10)))
            if self.lost:
                return
            sent_s = time.monotonic()
            errors: tuple[type[Exception], ...] = (ClientError, *self._runner.connect().errors)
            try:
                is_renewed = await self._runner.run_statement(queries.RENEW, self.parameters, self._end_s - sent_s)
            except errors as error:
                log.warning("lease.renewal_failed", extra={"lease": self.name, "error": type(error).__name__})
                continue
            if is_renewed:
                self._end_s = sent_s + self.ttl
            else:
                self.mark_lost()

    async def release(self) -> None:
        """End the lease. If the database does not answer, the lease expires by itself."""
        self.mark_lost()
        with suppress(ClientError, *self._runner.connect().errors):
            await self._runner.run_statement(queries.RELEASE, self.parameters, min(self.ttl, DEFAULT_DEADLINE_S))
