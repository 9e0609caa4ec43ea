"""The backup drills by name."""

from typing import Final

from holdfast_lab.drill.backup.context import BackupDrill
from holdfast_lab.drill.backup.disasters import BACKUP_CORRUPTION, CLUSTER_LOSS
from holdfast_lab.drill.backup.dropped_table import DROPPED_TABLE
from holdfast_lab.drill.backup.pitr_across_failovers import PITR_ACROSS_FAILOVERS
from holdfast_lab.drill.backup.repository_loss import REPOSITORY_LOSS

_DRILLS: Final[list[BackupDrill]] = [
    PITR_ACROSS_FAILOVERS,
    BACKUP_CORRUPTION,
    CLUSTER_LOSS,
    REPOSITORY_LOSS,
    DROPPED_TABLE,
]
BACKUP_DRILLS: Final[dict[str, BackupDrill]] = {drill.name: drill for drill in _DRILLS}
