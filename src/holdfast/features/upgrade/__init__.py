"""Major upgrades, by logical replication or in place, and the import of another server."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={
        "Change": {
            "upgrade": "Upgrade to a new major version of PostgreSQL.",
        },
    },
    functions={
        "adopt abort": "holdfast.features.upgrade.commands.importing:abort",
        "adopt cutover": "holdfast.features.upgrade.commands.importing:cutover",
        "adopt status": "holdfast.features.upgrade.commands.importing:status",
        "upgrade": "holdfast.features.upgrade.commands.upgrade:upgrade",
    },
)
