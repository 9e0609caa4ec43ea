"""The hold: every proxy delays new transactions while a command performs a critical step."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

from holdfast.api.client import ClusterClient
from holdfast.config.timeouts import ProcedureTimeouts
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import DcsUnavailableError, HoldfastError
from holdfast.model.hold import HoldRequest

_TIMEOUTS = ProcedureTimeouts()


class HoldError(HoldfastError):
    """A hold that could not be established, or that has ended. The clients are not held, and a retry is safe."""


@dataclass(frozen=True, slots=True)
class ClientHold:
    """A hold that every proxy has acknowledged."""

    started_at_s: float
    """`time.monotonic` before any client was held."""
    expires_at_s: float
    """`time.monotonic` from which a proxy may release its clients."""

    @property
    def remaining_ms(self) -> float:
        return (self.expires_at_s - time.monotonic()) * 1000


@contextlib.asynccontextmanager
async def hold_clients(
    cluster: ClusterClient,
    reason: str,
    *,
    database: str | None = None,
    exempt_application: str | None = None,
    drain_timeout_ms: int = _TIMEOUTS.drain_timeout_ms,
    max_duration_ms: int = _TIMEOUTS.max_hold_ms,
    reprepare: bool = False,
) -> AsyncIterator[ClientHold]:
    """Enter the block when no proxy has an open transaction on the primary, and release the clients at its end.

    Makes one attempt, and raises `HoldError` if it fails. `HoldRequest` describes the arguments. Sessions that bypass
    the proxies are not held, so the block must not rely on the hold for correctness.
    """
    dcs, keys = cluster.dcs(), DcsKeys(cluster.name)
    request = HoldRequest(reason, database, exempt_application, drain_timeout_ms, max_duration_ms, reprepare)
    lease = await dcs.grant_lease(max_duration_ms // 1000 + 1)
    try:
        started_at_s = time.monotonic()
        await dcs.put(f"{keys.holds}{lease.id:x}", request.to_json(), lease)
        await asyncio.sleep(0)
        yield ClientHold(started_at_s, started_at_s + max_duration_ms / 1000)
    finally:
        with contextlib.suppress(DcsUnavailableError):
            await dcs.revoke_lease(lease)
