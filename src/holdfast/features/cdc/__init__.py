"""Change data capture: logical replication slots that survive a failover, and the monitoring of their consumers."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={},
    functions={
        "status slots": "holdfast.features.cdc.commands:slots",
    },
)
