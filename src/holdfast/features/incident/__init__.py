"""Analysis of failovers, captures of failed nodes, lost transactions, and incident reports."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={},
    functions={
        "incident": "holdfast.features.incident.commands.incident:incident",
        "incident capture": "holdfast.features.incident.commands.capture:capture",
        "incident lost": "holdfast.features.incident.commands.lost:lost",
        "run btrfs-snapshot": "holdfast.features.incident.commands.snapshot:btrfs_snapshot",
    },
)
