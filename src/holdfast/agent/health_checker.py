"""The service that runs the health checks of an agent or a witness, independently of the HA loop.

The checks are those of `holdfast.ha.health_checks`, and their results are findings. The measurements for failure
detection are in `holdfast.agent.health_monitor`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol

from holdfast.agent.findings import HealthFindings
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import ServerSample
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.interface import Dcs
from holdfast.ha.health_checks import HealthChecks
from holdfast.ha.observation import Observation
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms

_IDLE_STANDBY_PROBE_INTERVAL_MS = 25_000
"""Each probe costs every etcd member a disk flush, and the primary's already finds a fault of the whole etcd."""


class HealthCheckTarget(Protocol):
    """An agent or a witness."""

    findings: HealthFindings

    @property
    def observation(self) -> Observation | None:
        """The input of the latest HA loop iteration; None before the first."""

    def build_report(self) -> NodeReport: ...


async def probe_dcs(dcs: Dcs, keys: DcsKeys) -> str | None:
    """Return the reason why the DCS rejects writes, or None if it accepts them.

    The probe is a compare-and-swap whose comparison always fails. etcd replicates it and checks alarms, quota and
    permissions as for any write, but creates no revision, so the probe cannot fill an etcd that is never compacted.
    """
    try:
        await dcs.compare_and_swap(keys.write_probe, b"probe", expected_revision=1)
    except HoldfastError as error:
        return str(error)
    return None


class HealthChecker:
    """Periodic health checks. Each runs in its own task, so that one that waits does not delay the others."""

    def __init__(
        self,
        settings: NodeSettings | WitnessSettings,
        voter: HealthCheckTarget,
        dcs: Dcs,
        sample: Callable[[], Awaitable[ServerSample]] | None = None,
    ) -> None:
        """Use ``sample`` to query the local server; a witness has none."""
        self._timeouts = settings.timeouts
        self._keys = DcsKeys(settings.cluster.name)
        self._checks = HealthChecks(settings.timeouts, settings.thresholds)
        self._voter = voter
        self._dcs = dcs
        self._sample = sample
        self._read_at_ms = monotonic_ms()
        self._running_ms = 0

    async def run(self) -> None:
        """Update the voter's findings until cancelled."""
        async with asyncio.TaskGroup() as group:
            for check in (self._check_agent, self._check_dcs, self._check_server):
                group.create_task(self._repeat(check))

    async def _repeat(self, check: Callable[[Observation], Awaitable[None]]) -> None:
        while True:
            await pacing.pause(self._timeouts.heartbeat_interval_ms)
            if (o := self._voter.observation) is not None:
                await check(o)
            if self._checks.has_pending_condition:
                pacing.resume()

    def _read_clock_ms(self) -> int:
        """Return the time that this process has been running: while it was suspended it has observed nothing."""
        before_ms = self._read_at_ms
        self._read_at_ms = monotonic_ms()
        self._running_ms += min(self._read_at_ms - before_ms, 2 * self._timeouts.heartbeat_interval_ms)
        return self._running_ms

    async def _check_agent(self, o: Observation) -> None:
        health = self._voter.build_report().health or NodeHealth()
        if (health.storage_probe_pending_ms or 0) >= self._timeouts.heartbeat_interval_ms:
            pacing.resume()
        self._voter.findings.replace("agent health", self._checks.check_agent(self._read_clock_ms(), o, health))

    async def _check_dcs(self, o: Observation) -> None:
        error = await probe_dcs(self._dcs, self._keys)
        if error is None and not self._voter.build_report().dcs_connected:
            error = "The watch on the cluster's keys is disconnected"
        self._voter.findings.replace("dcs health", self._checks.check_dcs(self._read_clock_ms(), error))
        if error is None and o.server.status is ServerStatus.STANDBY and pacing.is_idle():
            await pacing.pause(0, _IDLE_STANDBY_PROBE_INTERVAL_MS)

    async def _check_server(self, o: Observation) -> None:
        running = o.server.status in (ServerStatus.PRIMARY, ServerStatus.STANDBY, ServerStatus.UNRESPONSIVE)
        findings = self._voter.findings
        failure = None
        try:
            sample = await self._sample() if running and self._sample is not None else ServerSample()
        except HoldfastError as error:
            failure = str(error)
        else:
            findings.replace("server health", self._checks.check_server(self._read_clock_ms(), o, sample))
        findings.replace("server sampling", self._checks.check_sampling(self._read_clock_ms(), failure))
