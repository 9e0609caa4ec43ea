"""The codes of the findings that only this feature reports."""

from dataclasses import replace
from typing import Final

from holdfast.core.model.finding_codes import SERVICE_FAILURE, SERVICE_LOGS, Area, CodeGroup

GROUPS: Final = (
    replace(SERVICE_FAILURE, rank=1610, codes="wal_archive_failing wal_archive_lagging wal_archive_gap"),
    CodeGroup(
        2900,
        "repository_unusable wal_retention_failed configuration_not_stored backup_job_failed "
        "backup_verification_failed backup_overdue backup_restore_too_slow",
        Area.SETUP,
        "runbooks/findings.md",
        "Run `holdfast backup list` and, on that host, `journalctl -u holdfast-agent`.",
    ),
    CodeGroup(
        3000,
        "delayed_standby_stalled",
        Area.SETUP,
        "runbooks/findings.md",
        SERVICE_LOGS,
    ),
)
