"""The backup drills by name."""

from __future__ import annotations

from typing import Final

from holdfast.drill.backup.context import BackupDrill
from holdfast.drill.backup.disasters import BACKUP_CORRUPTION, CLUSTER_LOSS

_DRILLS: Final[list[BackupDrill]] = [BACKUP_CORRUPTION, CLUSTER_LOSS]
BACKUP_DRILLS: Final[dict[str, BackupDrill]] = {drill.name: drill for drill in _DRILLS}
