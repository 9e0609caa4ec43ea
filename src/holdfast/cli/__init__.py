"""The command line. Commands parse arguments and format output, and are imported on demand for a fast start.

Exit status: 0 success; 1 failed drill, unhealthy cluster or refused request; 2 invalid input or environment; 70
internal error; 130 Ctrl-C; 143 SIGTERM.
"""

from __future__ import annotations

import importlib

import click

from holdfast import __version__
from holdfast.cli.exit_status import report_errors

_COMMANDS = {
    "adopt": "holdfast.cli.adoption:adopt",
    "advise": "holdfast.cli.advise:advise",
    "agent": "holdfast.cli.daemons:agent",
    "approve": "holdfast.cli.policy:approve",
    "backup": "holdfast.cli.backup:backup",
    "canary": "holdfast.cli.canary:canary",
    "capture": "holdfast.cli.capture:capture",
    "certificates": "holdfast.cli.certificates:certificates",
    "check": "holdfast.cli.check:check",
    "config": "holdfast.cli.config:config",
    "dcs": "holdfast.cli.dcs:dcs",
    "demo": "holdfast.cli.demo:demo",
    "diagnose": "holdfast.cli.diagnose:diagnose",
    "doctor": "holdfast.cli.doctor:doctor",
    "down": "holdfast.cli.up:down",
    "drill": "holdfast.cli.drill:drill",
    "events": "holdfast.cli.events:show_events",
    "failover": "holdfast.cli.failover:failover",
    "game-day": "holdfast.cli.slo:game_day",
    "incident": "holdfast.cli.incident:incident",
    "index": "holdfast.cli.index:index",
    "init": "holdfast.cli.init:init",
    "lost": "holdfast.cli.lost:lost",
    "migrate": "holdfast.cli.migrate:migrate",
    "monitoring": "holdfast.cli.monitoring:monitoring",
    "node": "holdfast.cli.node:node",
    "outcome": "holdfast.cli.outcome:outcome",
    "pause": "holdfast.cli.policy:pause",
    "policy": "holdfast.cli.policy:policy",
    "procedure": "holdfast.cli.procedure:procedure",
    "proxy": "holdfast.cli.daemons:proxy",
    "quarantine": "holdfast.cli.quarantine:quarantine",
    "queries": "holdfast.cli.queries:queries",
    "ramp": "holdfast.cli.ramp:ramp",
    "region": "holdfast.cli.region:region",
    "release": "holdfast.cli.adoption:release",
    "rescue": "holdfast.cli.rescue:rescue",
    "restart": "holdfast.cli.restart:restart",
    "restore": "holdfast.cli.restore:restore",
    "resume": "holdfast.cli.policy:resume",
    "rules": "holdfast.cli.rules:rules",
    "sim": "holdfast.cli.sim:sim",
    "slo": "holdfast.cli.slo:slo",
    "slots": "holdfast.cli.slots:slots",
    "status": "holdfast.cli.status:status",
    "supervise": "holdfast.cli.daemons:supervise",
    "switchover": "holdfast.cli.switchover:switchover",
    "up": "holdfast.cli.up:up",
    "upgrade": "holdfast.cli.upgrade:upgrade",
    "version": "holdfast.cli.version:version",
    "vip": "holdfast.cli.daemons:vip",
    "witness": "holdfast.cli.daemons:witness",
}


class _LazyGroup(click.Group):
    """A command group that imports a command's module on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        target = _COMMANDS.get(cmd_name)
        if target is None:
            return None
        module, _, name = target.partition(":")
        command = getattr(importlib.import_module(module), name)
        assert isinstance(command, click.Command)
        return command

    def invoke(self, ctx: click.Context) -> object:
        with report_errors(ctx):
            return super().invoke(ctx)


@click.group(cls=_LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="holdfast", message="%(prog)s %(version)s")
def main() -> None:
    """High availability for PostgreSQL: automatic failover, a connection proxy, and incident analysis."""
