"""WAL archiving, backups, point-in-time recovery and restore tests (docs/admin/backup.md)."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={
        "Protect": {
            "backup": "Create, list, verify and expire backups.",
            "restore": "Restore a cluster to a point in time, or rescue a table.",
        },
    },
    functions={
        "backup": "holdfast.features.backup.commands.backup:backup",
        "restore": "holdfast.features.backup.commands.restore:restore",
        "restore rescue": "holdfast.features.backup.commands.rescue:rescue",
    },
)
