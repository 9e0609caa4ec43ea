"""Installation on hosts and in Kubernetes, the virtual address, the privileged helper, and ``holdfast apply``."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={
        "Set up": {
            "init": "Write the configuration for a cluster on real hosts.",
        },
        "Change": {
            "apply": "Apply members, settings, roles and databases from a file.",
        },
    },
    functions={
        "apply": "holdfast.features.deploy.commands.apply:apply",
        "init": "holdfast.features.deploy.commands.init:init",
        "kubernetes": "holdfast.features.deploy.commands.kubernetes:kubernetes",
        "run helper": "holdfast.features.deploy.commands.daemons:helper",
        "run vip": "holdfast.features.deploy.commands.daemons:vip",
    },
    ranks={"init": -2},
)
