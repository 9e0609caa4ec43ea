"""Service that reports expiring certificates and passes new ones on to PostgreSQL."""

import structlog

from holdfast.agent.findings import HealthFindings
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.model.errors import PostgresError
from holdfast.postgres.instance import Instance
from holdfast.system import pacing
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.security.tls import check_certificates, watch_credentials

log = structlog.get_logger(__name__)


class CertificateMonitor:
    """Periodic check of the files of ``[tls]``. A witness has no ``instance``."""

    def __init__(
        self, settings: NodeSettings | WitnessSettings, findings: HealthFindings, instance: Instance | None = None
    ) -> None:
        self._settings = settings
        self._findings = findings
        self._instance = instance
        self._log_limit = LogRateLimiter(lines=1)

    async def run(self) -> None:
        """Check until cancelled; return at once without ``[tls]``."""
        tls = self._settings.tls
        installed = None
        while tls is not None:
            self._findings.replace("certificates", check_certificates(tls))
            current = watch_credentials(tls).get()
            if self._instance is not None and current is not installed:
                try:
                    await self._instance.reload_certificates()
                    installed = current
                except (PostgresError, OSError) as error:
                    self._log_limit.write(log.warning, "certificates.install_failed", error=str(error))
            await pacing.tick(self._settings.timeouts.heartbeat_interval_ms)
