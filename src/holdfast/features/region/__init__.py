"""The operator's commands for a pair of regions (docs/admin/regions.md). The agents carry out the changes."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={
        "Protect": {
            "region": "Manage a standby region.",
        },
    },
    functions={
        "region": "holdfast.features.region.commands:region",
    },
)
