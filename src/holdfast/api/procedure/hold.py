"""The hold: every proxy delays new transactions while a command performs a critical step."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

from holdfast.api.client import ClusterClient
from holdfast.core.config.timeouts import ProcedureTimeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast.dcs.interface import Dcs, DcsLease
from holdfast.system.waiting import Wait

_TIMEOUTS = ProcedureTimeouts()


class HoldError(HoldfastError):
    """A hold that could not be established. The clients are not held, and a retry is safe."""


@dataclass(frozen=True, slots=True)
class ClientHold:
    """A hold that every proxy has acknowledged."""

    started_at_s: float
    """`time.monotonic` before any client was held."""
    expires_at_s: float
    """`time.monotonic` from which a proxy may release its clients."""
    blockers: tuple[str, ...] = ()
    """Clients whose transactions remained open, so that their proxies hold nothing. Empty with ``must_drain``."""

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
    must_drain: bool = True,
) -> AsyncIterator[ClientHold]:
    """Enter the block when no read-write port has an open transaction, and release the clients at its end.

    Makes one attempt, and raises `HoldError` if it fails. `HoldRequest` describes the arguments. Without
    ``must_drain``, the block is also entered if transactions remain open; ``reprepare`` is effective even then.
    Direct connections are not held, so the block must not rely on the hold for correctness.
    """
    dcs = cluster.dcs()
    keys = DcsKeys(cluster.name)
    leases: list[DcsLease] = []
    try:
        try:
            # etcd lets a proxy use a lease only if it may write all of that lease's keys, which excludes the request.
            leases = await asyncio.gather(*(dcs.grant_lease(max_duration_ms // 1000 + 1) for _ in range(2)))
            request_lease, answer_lease = leases
            request = HoldRequest(
                answer_lease.id, reason, database, exempt_application, drain_timeout_ms, max_duration_ms, reprepare
            )
            started_at_s = time.monotonic()
            blockers = await _request_hold(dcs, keys, request, request_lease)
        except DcsUnavailableError as error:
            raise HoldError(f"could not hold the clients for {reason}: {error}") from error
        if blockers and must_drain:
            raise HoldError(
                f"could not hold the clients for {reason}: transactions stayed open for {drain_timeout_ms} ms in "
                f"{', '.join(blockers)}. Try again when they have ended"
            )
        yield ClientHold(started_at_s, started_at_s + max_duration_ms / 1000, blockers)
    finally:
        for lease in leases:
            with contextlib.suppress(DcsUnavailableError):  # the proxies then release the clients by themselves
                await dcs.revoke_lease(lease)


async def _request_hold(dcs: Dcs, keys: DcsKeys, request: HoldRequest, lease: DcsLease) -> tuple[str, ...]:
    """Publish the request, and return the blockers once every proxy process that has a read lease has answered."""
    started_at_s = time.monotonic()
    prefix = keys.hold_acknowledgements(request.lease_id)
    await dcs.put(f"{keys.holds}{lease.id:x}", request.to_json(), lease)
    write_s = time.monotonic() - started_at_s  # an acknowledgement takes longer if the DCS is slow
    timeout_s = (request.drain_timeout_ms + _TIMEOUTS.acknowledgement_timeout_ms) / 1000 + 3 * write_s
    records = (await dcs.list(keys.proxy_epochs)).entries
    expected = {entry.key.removeprefix(keys.proxy_epochs).partition("/")[0] for entry in records}
    wait = Wait.fixed(started_at_s + timeout_s - time.monotonic(), poll_s=_TIMEOUTS.hold_poll_interval_ms / 1000)
    while True:
        is_last = wait.has_expired()
        entries = (await dcs.list(prefix)).entries
        missing = expected - {entry.key.removeprefix(prefix) for entry in entries}
        if not missing and (time.monotonic() - started_at_s) * 1000 < request.max_duration_ms:
            return tuple(name for entry in entries for name in HoldAcknowledgement.from_json(entry.value).blockers)
        if is_last or not missing:
            raise HoldError(
                f"could not hold the clients for {request.reason}: a proxy did not answer in time. "
                "Check the proxies with `holdfast status`"
            )
        await wait.pause()
