"""The hold: every proxy delays new transactions while a command performs a critical step."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

from holdfast.api.client import ClusterClient
from holdfast.core.config.timeouts import DrainTimeouts, ProcedureTimeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast.dcs.interface import Dcs, DcsLease, LeaseExpiredError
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


class PublishedHold:
    """A request in the DCS. The methods raise `DcsUnavailableError`."""

    def __init__(self, dcs: Dcs, keys: DcsKeys, request: HoldRequest, lease: DcsLease) -> None:
        self._dcs = dcs
        self._keys = keys
        self._lease = lease
        self.request = request
        self.started_at_s = time.monotonic()
        self._renewed_at_s = self.started_at_s
        self._expected: set[str] = set()
        self._expected_until_s = 0.0

    @property
    def is_valid(self) -> bool:
        """True while neither the lease nor a proxy's timer has released the clients."""
        timer_s = self.started_at_s + self.request.max_duration_ms / 1000
        return time.monotonic() < min(timer_s, self._renewed_at_s + self._lease.ttl_s)

    async def read_answers(self) -> list[HoldAcknowledgement | None]:
        """Return the answers, and None for each proxy process that has a read lease but has not answered."""
        if time.monotonic() >= self._expected_until_s:  # a proxy whose lease has ended is no longer awaited
            records = (await self._dcs.list(self._keys.proxy_epochs)).entries
            self._expected = {entry.key.removeprefix(self._keys.proxy_epochs).partition("/")[0] for entry in records}
            self._expected_until_s = time.monotonic() + DrainTimeouts().sample_interval_ms / 1000
        prefix = self._keys.all_hold_acknowledgements
        answers = {
            name: HoldAcknowledgement.from_json(entry.value)
            for entry in (await self._dcs.list(prefix)).entries
            for name in entry.key.removeprefix(prefix).split("/", 1)
            if entry.key == self._keys.hold_acknowledgement(self.request.lease_id, name)
        }
        return [answers.get(name) for name in sorted(self._expected | answers.keys())]

    async def renew(self, interval_ms: int) -> None:
        """Renew the lease if that is due."""
        now_s = time.monotonic()
        if now_s - self._renewed_at_s >= interval_ms / 1000 and await self._dcs.keep_alive(self._lease):
            self._renewed_at_s = now_s


@contextlib.asynccontextmanager
async def publish_hold(dcs: Dcs, keys: DcsKeys, request: HoldRequest, lease_ms: int) -> AsyncIterator[PublishedHold]:
    """Keep ``request``, with a new ``lease_id``, in the DCS during the block. Raises `DcsUnavailableError`."""
    # etcd lets a proxy use a lease only if it may write all of that lease's keys, which excludes the request.
    request_lease, answer_lease = await asyncio.gather(
        dcs.grant_lease(lease_ms // 1000 + 1), dcs.grant_lease(max(lease_ms, request.max_duration_ms) // 1000 + 1)
    )
    try:
        hold = PublishedHold(dcs, keys, replace(request, lease_id=answer_lease.id), request_lease)
        try:
            await dcs.put(f"{keys.holds}{request_lease.id:x}", hold.request.to_json(), request_lease)
        except LeaseExpiredError as error:
            raise DcsUnavailableError(
                f"the request to hold the clients did not reach etcd within {request_lease.ttl_s} s. "
                "Check the load of the hosts with `holdfast status`, and try again"
            ) from error
        yield hold
    finally:
        # In a switchover, the clients now wait for other writes to the DCS, so the answers are left to expire.
        for lease in (request_lease, answer_lease) if request.epoch is None else (request_lease,):
            with contextlib.suppress(DcsUnavailableError):  # the proxies then release the clients by themselves
                await dcs.revoke_lease(lease)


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
    request = HoldRequest(0, reason, database, exempt_application, drain_timeout_ms, max_duration_ms, reprepare)
    async with contextlib.AsyncExitStack() as stack:
        try:
            publication = publish_hold(cluster.dcs(), DcsKeys(cluster.name), request, max_duration_ms)
            hold = await stack.enter_async_context(publication)
            blockers = await _wait_for_answers(hold)
        except DcsUnavailableError as error:
            raise HoldError(f"could not hold the clients for {reason}: {error}") from error
        if blockers and must_drain:
            raise HoldError(
                f"could not hold the clients for {reason}: transactions stayed open for {drain_timeout_ms} ms in "
                f"{', '.join(blockers)}. Try again when they have ended"
            )
        yield ClientHold(hold.started_at_s, hold.started_at_s + max_duration_ms / 1000, blockers)


async def _wait_for_answers(hold: PublishedHold) -> tuple[str, ...]:
    """Return the blockers once every proxy has answered."""
    request = hold.request
    write_s = time.monotonic() - hold.started_at_s  # an acknowledgement takes longer if the DCS is slow
    timeout_s = (request.drain_timeout_ms + _TIMEOUTS.acknowledgement_timeout_ms) / 1000 + 2 * write_s
    wait = Wait.fixed(timeout_s, poll_s=_TIMEOUTS.hold_poll_interval_ms / 1000)
    while True:
        is_last = wait.has_expired()
        answers = await hold.read_answers()
        if None not in answers and hold.is_valid:
            return tuple(name for answer in answers if answer is not None for name in answer.blockers)
        if is_last or None not in answers:
            raise HoldError(
                f"could not hold the clients for {request.reason}: a proxy did not answer in time. "
                "Check the proxies with `holdfast status`"
            )
        await wait.pause()
