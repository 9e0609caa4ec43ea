"""Publication of crash evidence, from which the proxies decide which statement to quarantine."""

import secrets
from dataclasses import dataclass

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.model.crash import CrashReport
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.postgres.crashes import CrashMonitor

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class CrashReporter:
    """The service that publishes crashes of the local server to the DCS."""

    agent: AgentContext
    monitor: CrashMonitor

    async def run(self) -> None:
        """Publish a `CrashReport` for each crash that can be attributed to a backend, until cancelled."""
        agent = self.agent
        node = self.agent.settings.node.name
        key = DcsKeys(agent.settings.cluster.name).crashes + node
        while True:
            backend = await self.monitor.wait_for_evidence()
            if backend is None:
                continue
            agent.event_log.record("crash.attributed", agent.epoch, backend.rule, evidence=backend.detail)
            report = CrashReport(secrets.token_hex(8), node, backend)
            try:
                await agent.dcs.put(key, report.to_json())
            except DcsUnavailableError as error:
                log.warning("crash.publish_failed", error=str(error))
