"""Service level objectives and game days (docs/admin/slo.md)."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={},
    functions={
        "cluster game-day": "holdfast.features.slo.commands:game_day",
        "status slo": "holdfast.features.slo.commands:slo",
    },
)
