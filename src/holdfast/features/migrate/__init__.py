"""Online execution of SQL migration files (``holdfast migrate``)."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={
        "Change": {
            "migrate": "Run schema changes online.",
        },
    },
    functions={
        "migrate": "holdfast.features.migrate.commands:migrate",
    },
)
