"""The operator's choice of the retention period of backups (docs/internals/archiving.md#the-retention-period)."""

from dataclasses import dataclass

from holdfast.core.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True, order=True)
class RetentionSetting(JsonRecord):
    """A value of ``backup_retention_days``. The newest sorts last, and the longest among those of the same time."""

    set_at_ms: int
    """Unix time of the request, or 0 if it is unknown."""
    days: int


NO_RETENTION_SETTING = RetentionSetting(0, 0)
