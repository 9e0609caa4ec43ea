"""The current health findings of one agent."""

from collections.abc import Callable, Iterable

from holdfast.core.model.findings import Finding, limit_findings
from holdfast.dcs.event_log import EventLog


class HealthFindings:
    """Findings by the check that produced them. One event is recorded when a finding appears and one when it clears."""

    def __init__(self, event_log: EventLog, epoch: Callable[[], int]) -> None:
        self._event_log = event_log
        self._epoch = epoch
        self._by_check: dict[str, dict[tuple[str, str], Finding]] = {}

    @property
    def current(self) -> tuple[Finding, ...]:
        return tuple(finding for findings in self._by_check.values() for finding in findings.values())

    def replace(self, check: str, findings: Iterable[Finding]) -> None:
        """Replace the findings of the check named ``check``; an empty collection clears them.

        A finding is identified by its code and message, so each change of the message records two events. A value that
        varies belongs in the finding's ``detail``.
        """
        before = self._by_check.get(check, {})
        self._by_check[check] = after = {
            (finding.code, finding.message): finding for finding in limit_findings(findings)
        }
        for key, finding in before.items():
            if key not in after:
                self._event_log.record("health.cleared", self._epoch(), code=finding.code, message=finding.message)
        for key, finding in after.items():
            if key not in before:
                self._event_log.record(
                    "health.raised",
                    self._epoch(),
                    code=finding.code,
                    severity=finding.severity.value,
                    message=str(finding),
                )
