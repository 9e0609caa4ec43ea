"""A DCS record that expires when its process stops."""

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs.interface import Dcs, DcsLease, LeaseExpiredError
from holdfast.system import schedule

log = structlog.get_logger(__name__)

_SLOW_LEASE_FACTOR = 4
_SLOW_PERIOD_S = 60
"""Time after a slow renewal for which the longer lease is kept."""


class LeasedRecord:
    """Background publisher of a record's latest value."""

    def __init__(
        self,
        dcs: Dcs,
        timeouts: Timeouts,
        before_write: Callable[[bool], Awaitable[None]] | None = None,
        *,
        lease_s: int | None = None,
    ) -> None:
        """``before_write`` is awaited before each write; its argument is true for a new lease.

        ``lease_s`` lets the record outlive its process for longer than ``timeouts.node_lease_s``.
        """
        self._lease_s = max(lease_s or 0, timeouts.node_lease_s)
        self._before_write = before_write
        self._dcs = dcs
        self._timeouts = timeouts
        self._desired: tuple[str, bytes] | None = None
        self._changed = asyncio.Event()
        self._lease: DcsLease | None = None
        # A renewal also reveals that etcd has lost the record, so even a long lease is renewed often.
        self._renew_s = min(self._lease_s / 3, timeouts.node_lease_s)
        self._renew_at_s = 0.0
        self._ttl_s = self._lease_s
        self._slow_until_s = 0.0

    def publish(self, key: str, value: bytes) -> None:
        """Set the value to publish, without blocking."""
        if (key, value) != self._desired:
            self._desired = key, value
            self._changed.set()

    def rewrite(self) -> None:
        """Write the value again, because its key was deleted."""
        self._changed.set()

    async def run(self) -> None:
        """Write changes and renew the lease forever."""
        while True:
            try:
                async with asyncio.timeout_at(self._renew_at_s):
                    await self._changed.wait()
            except TimeoutError:
                pass
            try:
                await self._sync()
            except DcsUnavailableError as error:
                log.debug("record.publish_failed", error=str(error))
                await schedule.back_off(self._timeouts.min_retry_delay_ms / 1000)

    async def withdraw(self) -> None:
        """Remove the record at shutdown."""
        if self._lease is not None:
            try:
                await self._dcs.revoke_lease(self._lease)
            except DcsUnavailableError as error:
                log.debug("record.withdraw_failed", error=str(error))

    def _adjust_ttl(self, renewal_started_s: float) -> None:
        """Use a longer lease while renewals are slow, so that a slow process does not appear to have stopped."""
        now_s = asyncio.get_running_loop().time()
        if now_s - renewal_started_s > self._renew_s:
            self._slow_until_s = now_s + _SLOW_PERIOD_S
        ttl_s = self._lease_s
        if now_s < self._slow_until_s:
            ttl_s = max(ttl_s, _SLOW_LEASE_FACTOR * self._timeouts.node_lease_s)
        if ttl_s != self._ttl_s:
            self._ttl_s = ttl_s
            self._lease = None  # the next write moves the key to a new lease

    async def _sync(self) -> None:
        """Write a changed value. Renew the lease only when it is due, because changes come in bursts."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._renew_at_s:
            if self._lease is not None and not await self._dcs.keep_alive(self._lease):
                self._lease = None
            self._renew_at_s = now_s + self._renew_s
            self._adjust_ttl(now_s)
        if self._desired is None:
            return
        is_new_lease = self._lease is None
        if self._before_write is not None:
            await self._before_write(is_new_lease)
        if self._lease is None:
            self._lease = await self._dcs.grant_lease(self._ttl_s)
        if is_new_lease or self._changed.is_set():
            key, value = self._desired
            self._changed.clear()
            try:
                await self._dcs.put(key, value, self._lease)
            except DcsUnavailableError as error:
                self._changed.set()
                if isinstance(error, LeaseExpiredError):
                    self._lease = None
                raise
