"""Canaries: a change is tested on one standby before it reaches the other nodes."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={},
    functions={
        "config canary": "holdfast.features.canary.commands:canary",
    },
)
