"""Checks of the service, the setup and the tuning; activity and statistics; alert rules."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={},
    functions={
        "check": "holdfast.features.monitoring.commands.check:check",
        "check index": "holdfast.features.monitoring.commands.index:index",
        "check now": "holdfast.features.monitoring.commands.check:now",
        "check setup": "holdfast.features.monitoring.commands.check:setup",
        "check tuning": "holdfast.features.monitoring.commands.check:tuning",
        "cluster monitoring": "holdfast.features.monitoring.commands.export:monitoring",
        "traffic activity": "holdfast.features.monitoring.commands.activity:activity",
        "traffic cancel": "holdfast.features.monitoring.commands.activity:cancel",
    },
)
