"""Publication of crash evidence, from which the proxies decide which statement to quarantine."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.model.crash import CrashReport
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import DcsUnavailableError
from holdfast.postgres.crashes import CrashMonitor

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class CrashReporter:
    """Optional service of the agent of ``node``."""

    node: str
    monitor: CrashMonitor
    dcs: Dcs
    keys: DcsKeys
    event_log: EventLog
    epoch: Callable[[], int]

    async def run(self) -> None:
        """Publish a `CrashReport` for each crash that can be attributed to a backend, until cancelled."""
        while True:
            backend = await self.monitor.wait_for_evidence()
            if backend is None:
                continue
            self.event_log.record("crash.attributed", self.epoch(), backend.rule, evidence=backend.detail)
            report = CrashReport(secrets.token_hex(8), self.node, backend)
            try:
                await self.dcs.put(f"{self.keys.crashes}{self.node}", report.to_json())
            except DcsUnavailableError as error:
                log.warning("crash.not-published", error=str(error))
