"""Evidence for failure detection: the peers' reports, and SQL probes of the primary.

Both collectors run in the background, and keep their latest results in memory, so the HA loop never waits for a peer.
They judge nothing: `holdfast.ha.failure_detection` does. `holdfast.agent.probes` has their network clients.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial

from holdfast.agent.probes import PeerClient, SessionProbe
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member, NodeRecord
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.node_report import HealthStatus, NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failure_detection import SERVING_RULE
from holdfast.ha.growth import MemberAnnouncement
from holdfast.ha.health_evidence import SqlProbeState
from holdfast.ha.observation import PeerState
from holdfast.system import pacing, schedule
from holdfast.system.clock import monotonic_ms


class PeerMonitor:
    """The poller of all other voters, which runs every heartbeat interval and on demand.

    A peer's report contains its vote. ``records`` returns the voters' addresses by name, and ``on_update`` is called
    after each poll, also after a failed one.
    """

    def __init__(
        self,
        node: str,
        timeouts: Timeouts,
        client: PeerClient,
        records: Callable[[], dict[str, NodeRecord]],
        on_update: Callable[[], None],
    ) -> None:
        self._node = node
        self._timeouts = timeouts
        self._client = client
        self._records = records
        self._on_update = on_update
        self._poll_tasks: dict[str, asyncio.Task[None]] = {}
        self._host_checks: dict[str, asyncio.Task[None]] = {}
        self._has_voted = False
        self.states: dict[str, PeerState] = {}
        """By name, each peer's last report and the times of the last contacts. A failed poll keeps the report."""
        self.build_announcement: Callable[[NodeReport], MemberAnnouncement | None] = lambda _: None
        """Returns the announcement to send to the peer that gave a report, if any (`holdfast.ha.growth`)."""
        self.fast_polling = False
        """True to poll at the loop interval: the primary is unhealthy, and any delay prolongs the outage."""

    def on_assessment(self, health_status: HealthStatus | None) -> None:
        """Fetch the other votes as soon as this voter casts its own, which may complete the majority."""
        had_voted = self._has_voted
        self._has_voted = health_status is not None and health_status.requires_failover
        if health_status is None or health_status.rule == "health.process-gone":
            return  # the primary's own agent starts that failover without a vote
        if self._has_voted and not had_voted:
            self.poll_all()

    def poll_all(self) -> None:
        """Start a poll of each peer that has none in progress. The results appear in ``states``."""
        self._poll_except(())

    def _poll_except(self, omitted: Collection[str]) -> None:
        for name in self.states.keys() - self._records().keys():
            del self.states[name]
        for name, record in self._records().items():
            if self._needs_host_check(name):
                self._host_checks[name] = asyncio.create_task(self._check_host(name, record.api_url))
            if name != self._node and name not in self._poll_tasks and name not in omitted:
                task = asyncio.create_task(self._poll(name, record.api_url), name=f"poll-{name}")
                self._poll_tasks[name] = task
                task.add_done_callback(partial(self._on_poll_done, name))

    def _needs_host_check(self, name: str) -> bool:
        """Return whether a peer's response is overdue, and its slowdown would extend the timeouts."""
        peer = self.states.get(name)
        if peer is None or peer.report is None or peer.report.health is None or name in self._host_checks:
            return False
        return peer.report.health.slowdown > 1 and (name in self._poll_tasks or not peer.last_poll_succeeded)

    async def _check_host(self, name: str, api_url: str) -> None:
        started_ms = monotonic_ms()
        try:
            is_silent = await self._client.is_host_silent(api_url)
        finally:
            del self._host_checks[name]
        peer = self.states.get(name)
        if peer is not None and peer.is_host_silent != is_silent and (peer.responded_ms or 0) <= started_ms:
            self.states[name] = replace(peer, is_host_silent=is_silent)
            self._on_update()

    def _on_poll_done(self, name: str, task: asyncio.Task[None]) -> None:
        self._poll_tasks.pop(name, None)

    async def run(self) -> None:
        """Poll until cancelled. In an idle cluster, every second round omits the peers that are not the primary."""
        for is_optional in itertools.cycle((False, True)):
            # A report stays fresh for two intervals, and only the primary's is evidence of a failure.
            others = [n for n, p in self.states.items() if p.report and p.report.status is not ServerStatus.PRIMARY]
            self._poll_except(others if is_optional and pacing.is_idle() else ())
            interval_ms = self._timeouts.loop_interval_ms if self.fast_polling else self._timeouts.heartbeat_interval_ms
            await schedule.delay(interval_ms / 1000)

    async def request_lease_grants(self, voters: Collection[str], leader: Member, epoch: int) -> bool:
        """Return whether every other voter grants this leader a lease. A voter without a known address does not."""
        records = [self._records().get(name) for name in voters if name != self._node]
        known = [r for r in records if r is not None]
        granted = await asyncio.gather(*(self._client.request_lease_grant(r.api_url, leader, epoch) for r in known))
        return len(known) == len(records) and all(granted)

    async def close(self) -> None:
        for task in (*self._poll_tasks.values(), *self._host_checks.values()):
            task.cancel()
        await self._client.close()

    async def _poll(self, name: str, api_url: str) -> None:
        peer = previous = replace(self.states.get(name, PeerState()), last_poll_succeeded=False)
        try:
            peer = await self._fetch_state(name, previous, api_url)
        except ConnectionRefusedError:
            peer = replace(previous, refused_ms=monotonic_ms())
        except OSError, TimeoutError, StoredStateError:
            pass
        finally:  # any error counts as a failed poll
            is_host_silent = not peer.last_poll_succeeded and self.states.get(name, peer).is_host_silent
            self.states[name] = replace(peer, polled_ms=monotonic_ms(), is_host_silent=is_host_silent)
        self._on_update()
        if peer.last_poll_succeeded and peer.report and (announcement := self.build_announcement(peer.report)):
            await self._client.announce(api_url, announcement)

    async def _fetch_state(self, name: str, state: PeerState, api_url: str) -> PeerState:
        report = await self._client.fetch_report(api_url)
        if report.node != name:  # another node has taken over the address, and its vote must not count twice
            return state
        now_ms = monotonic_ms()
        # An agent may have been busy until just before its first report that says otherwise.
        is_steady = report.rule == SERVING_RULE and state.report is not None and state.report.rule == SERVING_RULE
        return replace(
            state,
            report=report,
            responded_ms=now_ms,
            seen_primary_ms=now_ms if report.status is ServerStatus.PRIMARY else state.seen_primary_ms,
            seen_busy_ms=state.seen_busy_ms if is_steady else now_ms,
            last_poll_succeeded=True,
        )


MAX_CONCURRENT_PROBES = 4
"""Concurrent connection attempts, so that one that hangs does not delay the next."""


class PrimaryProbe:
    """Periodic check of the primary through both a new and a persistent connection.

    If only the postmaster is frozen, existing connections work while new ones hang.
    """

    def __init__(self, sql_probe: SessionProbe, timeouts: Timeouts) -> None:
        self._sql_probe = sql_probe
        self._timeouts = timeouts
        self._wake = asyncio.Event()
        self._attempts: list[asyncio.Task[None]] = []
        self.target: Member | None = None
        self.result = SqlProbeState()
        """The evidence about ``target``. It is reset when the target changes."""
        self.slowdown = 1
        """Factor for the timeouts, from the latest observation."""
        self.has_clients = True
        """False if no client would notice that logins hang."""

    def probe_now(self) -> None:
        """Start the next probe without delay, with a new connection even if the cluster is idle."""
        self._wake.set()

    async def run(self, find_leader: Callable[[], NodeRecord | None], on_update: Callable[[], None]) -> None:
        """Probe the node that ``find_leader`` returns, until cancelled."""
        while True:
            is_requested = self._wake.is_set()
            self._wake.clear()
            record = find_leader()
            if record is None:
                self._cancel_attempts()
                self.target = None
                self.result = SqlProbeState()
                await self._sql_probe.close()
            else:
                if record.member != self.target:
                    self._cancel_attempts()
                    self.target = record.member
                    self.result = SqlProbeState()
                self._reap()
                if not is_requested and self._may_omit_login():
                    self.result = replace(self.result, omitted_ms=monotonic_ms())
                elif len(self._attempts) < MAX_CONCURRENT_PROBES:
                    self._attempts.append(asyncio.create_task(self._probe_new_connection(record, on_update)))
                await self._probe_existing_connection(record)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._timeouts.probe_interval_ms / 1000):
                    await self._wake.wait()

    def _may_omit_login(self) -> bool:
        """Return whether the cluster is unused, and the latest probes of both kinds are recent and have succeeded."""
        if self.has_clients or not pacing.is_idle():
            return False
        result = self.result
        if self._attempts or result.attempted_ms is None or result.unwritable_reason:
            return False
        return (
            (result.responded_ms or 0) >= result.attempted_ms
            and (result.persistent_responded_ms or 0) >= max(result.attempted_ms, result.omitted_ms)
            and monotonic_ms() - result.attempted_ms < self._timeouts.idle_login_interval_ms
        )

    def _reap(self) -> None:
        """Drop finished attempts, and raise any unexpected exception from them."""
        finished = [t for t in self._attempts if t.done()]
        self._attempts = [t for t in self._attempts if not t.done()]
        for task in finished:
            task.result()

    def _cancel_attempts(self) -> None:
        attempts = self._attempts
        self._attempts = []
        for task in attempts:
            task.cancel()

    async def _probe_new_connection(self, record: NodeRecord, on_update: Callable[[], None]) -> None:
        """Try one login. It takes several round trips, so a late response counts as slow, not as hung."""
        started_ms = monotonic_ms()
        self.result = replace(self.result, attempted_ms=started_ms)
        try:
            async with asyncio.timeout(self.slowdown * self._timeouts.hang_timeout_ms / 1000):
                if await self._sql_probe.check_new_connection(record):
                    now_ms = monotonic_ms()
                    self.result = replace(self.result, responded_ms=now_ms, latency_ms=now_ms - started_ms)
                    reason = self._sql_probe.unwritable_reason
                    since_ms = None if reason is None else self.result.unwritable_since_ms or now_ms
                    self.result = replace(self.result, unwritable_reason=reason, unwritable_since_ms=since_ms)
        except ConnectionRefusedError:
            self.result = replace(self.result, refused_ms=monotonic_ms())
        except TimeoutError, OSError:
            pass
        on_update()

    async def _probe_existing_connection(self, record: NodeRecord) -> None:
        started_ms = monotonic_ms()
        try:
            async with asyncio.timeout(self.slowdown * self._timeouts.probe_timeout_ms / 1000):
                if await self._sql_probe.check_existing_connection(record):
                    now_ms = monotonic_ms()
                    self.result = replace(
                        self.result, persistent_responded_ms=now_ms, persistent_latency_ms=now_ms - started_ms
                    )
        except TimeoutError, OSError:
            return

    async def close(self) -> None:
        self._cancel_attempts()
        await self._sql_probe.close()
