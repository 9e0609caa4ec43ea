"""Failure detection thresholds other than timeouts."""

from typing import ClassVar

from pydantic import Field

from holdfast.core.config.validation import Section
from holdfast.core.model.node_report import DEFAULT_DISK_LOW_BYTES


class Thresholds(Section):
    """``[thresholds]``: limits of the health checks. Use the same values on all agents and witnesses."""

    disk_full_bytes: int = Field(32 * 1024 * 1024, ge=0)
    """Free space below which a data or WAL file system is considered full."""
    disk_low_bytes: int = Field(DEFAULT_DISK_LOW_BYTES, ge=0)
    """Free space below which `holdfast status` and `holdfast check failover` warn."""
    disk_reserve_bytes: int = Field(512 * 1024 * 1024, ge=0)
    """Free space beyond `disk_full_bytes` that writes may not take; at most a tenth of the file system."""
    overload_sessions_percent: ClassVar[int] = 95
    """Percentage of client connection slots in use at which the primary is reported as overloaded."""
