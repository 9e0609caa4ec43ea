"""The commands that the lab adds to ``holdfast``."""

from holdfast.core.features import CommandTable

COMMANDS = CommandTable(
    summaries={
        "Try": {
            "demo": "Crash the primary of a temporary cluster, and show the result.",
            "up": "Start a cluster on this machine.",
            "down": "Stop the cluster on this machine.",
            "lab": "Run drills and simulations, or print the failover rules.",
        },
    },
    functions={
        "demo": "holdfast_lab.cli.demo:demo",
        "down": "holdfast_lab.cli.up:down",
        "lab drill": "holdfast_lab.cli.drill:drill",
        "lab rules": "holdfast_lab.cli.rules:rules",
        "lab sim": "holdfast_lab.cli.sim:sim",
        "supervise": "holdfast_lab.cli.supervise:supervise",
        "up": "holdfast_lab.cli.up:up",
    },
)
