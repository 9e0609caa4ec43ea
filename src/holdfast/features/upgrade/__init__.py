"""Major upgrades, by logical replication or in place."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={
        "Change": {
            "upgrade": "Upgrade to a new major version of PostgreSQL.",
        },
    },
    functions={
        "upgrade": "holdfast.features.upgrade.commands.upgrade:upgrade",
    },
)
