"""Options of a drill run."""

from dataclasses import dataclass, field
from pathlib import Path

from holdfast_lab.timeouts import DrillTimeouts


@dataclass(frozen=True, slots=True)
class DrillOptions:
    """Options of one run. No report is written if `report_path` is None."""

    seed: int = 1
    large_data: bool = False
    """Load more data than fits in shared_buffers first."""
    long_readers: bool = False
    """Keep a query that conflicts with recovery running on each standby."""
    checkpoint: bool = False
    """Inject the fault during a CHECKPOINT."""
    keep_rows: bool = False
    report_path: Path | None = None
    timeouts: DrillTimeouts = field(default_factory=DrillTimeouts)

    @property
    def variants(self) -> tuple[str, ...]:
        """Descriptions of the enabled stress conditions."""
        options = {
            "data larger than shared_buffers": self.large_data,
            "a long reader on each standby": self.long_readers,
            "a checkpoint in progress": self.checkpoint,
        }
        return tuple(name for name, enabled in options.items() if enabled)
