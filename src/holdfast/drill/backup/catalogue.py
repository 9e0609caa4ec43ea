"""The backup drills by name."""

from __future__ import annotations

from typing import Final

from holdfast.drill.backup.context import BackupDrill

_DRILLS: Final[list[BackupDrill]] = []
BACKUP_DRILLS: Final[dict[str, BackupDrill]] = {drill.name: drill for drill in _DRILLS}
