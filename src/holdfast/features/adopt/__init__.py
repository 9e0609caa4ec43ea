"""Adoption of running PostgreSQL servers, and their release (docs/admin/adoption.md)."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={
        "Set up": {
            "adopt": "Take over a running cluster.",
        },
    },
    functions={
        "adopt": "holdfast.features.adopt.commands:adopt",
        "cluster release": "holdfast.features.adopt.commands:release",
    },
    ranks={"adopt": -1},
)
