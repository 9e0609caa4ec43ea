"""The command line. Commands parse arguments and format output, and are imported on demand for a fast start.

Exit status: 0 success; 1 failed drill, unhealthy cluster or refused request; 2 invalid input or environment; 70
internal error; 130 Ctrl-C; 143 SIGTERM.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from typing import Any

import click
from click.shell_completion import CompletionItem

from holdfast.cli.extension import INSTALL_HINT, CommandTable, load_added_commands

_SUMMARIES = {
    "Set up": {
        "init": "Write the configuration for a cluster on real hosts.",
        "adopt": "Take over a running cluster, or import another server.",
        "run": "Run an agent, a witness, a proxy or a supporting program.",
    },
    "Observe": {
        "status": "Show the nodes, the logical slots or the error budget.",
        "check": "Find problems in the service, the setup, tuning or failover.",
        "traffic": "Show load, locks and top queries; cancel, ramp or quarantine.",
        "incident": "Examine failovers, the audit log and lost transactions.",
        "manual": "Print a runbook or another page of the manual.",
    },
    "Operate": {
        "switchover": "Move the primary role to a standby, as planned work.",
        "failover": "Promote a standby after a failure, or approve a promotion.",
        "pause": "Suspend automatic failover for maintenance.",
        "resume": "Resume automatic failover after a pause.",
        "restart": "Restart the servers or the agents one at a time.",
        "node": "Add, remove, restart or reinitialize one node.",
        "config": "Change PostgreSQL parameters, HBA rules and the policy.",
        "cluster": "Manage etcd, certificates, alerts and game days, or release.",
    },
    "Protect": {
        "backup": "Create, list, verify and expire backups.",
        "restore": "Restore a cluster to a point in time, or rescue a table.",
        "region": "Manage a standby region.",
    },
    "Change": {
        "apply": "Apply members, settings, roles and databases from a file.",
        "migrate": "Check and run schema changes online.",
        "upgrade": "Upgrade to a new major version of PostgreSQL.",
    },
}
"""The visible commands by task. The summaries are kept here so that ``--help`` imports no command."""

_COMMANDS = {
    "adopt": "holdfast.features.adopt.commands:adopt",
    "adopt abort": "holdfast.features.upgrade.commands.importing:abort",
    "adopt cutover": "holdfast.features.upgrade.commands.importing:cutover",
    "adopt status": "holdfast.features.upgrade.commands.importing:status",
    "apply": "holdfast.features.deploy.commands.apply:apply",
    "backup": "holdfast.features.backup.commands.backup:backup",
    "check": "holdfast.features.monitoring.commands.check:check",
    "check failover": ".check_failover:failover",
    "check index": "holdfast.features.monitoring.commands.index:index",
    "check now": "holdfast.features.monitoring.commands.check:now",
    "check setup": "holdfast.features.monitoring.commands.check:setup",
    "check tuning": "holdfast.features.monitoring.commands.check:tuning",
    "cluster certificates": ".certificates:certificates",
    "cluster dcs": ".dcs:dcs",
    "cluster game-day": "holdfast.features.slo.commands:game_day",
    "cluster monitoring": "holdfast.features.monitoring.commands.export:monitoring",
    "cluster procedure": ".procedure:procedure",
    "cluster release": "holdfast.features.adopt.commands:release",
    "config": ".config:config",
    "config canary": "holdfast.features.canary.commands:canary",
    "config policy": ".policy:policy",
    "failover": ".failover:failover",
    "failover approve": ".policy:approve",
    "incident": "holdfast.features.incident.commands.incident:incident",
    "incident capture": "holdfast.features.incident.commands.capture:capture",
    "incident events": ".events:show_events",
    "incident lost": "holdfast.features.incident.commands.lost:lost",
    "incident outcome": ".outcome:outcome",
    "init": "holdfast.features.deploy.commands.init:init",
    "kubernetes": "holdfast.features.deploy.commands.kubernetes:kubernetes",
    "manual": ".manual:manual",
    "migrate": "holdfast.features.migrate.commands.migrate:migrate",
    "node": ".node:node",
    "pause": ".policy:pause",
    "region": "holdfast.features.region.commands:region",
    "restart": ".restart:restart",
    "restore": "holdfast.features.backup.commands.restore:restore",
    "restore rescue": "holdfast.features.backup.commands.rescue:rescue",
    "resume": ".policy:resume",
    "run agent": ".daemons:agent",
    "run btrfs-snapshot": "holdfast.features.incident.commands.snapshot:btrfs_snapshot",
    "run helper": ".daemons:helper",
    "run proxy": ".daemons:proxy",
    "run vip": ".daemons:vip",
    "run witness": ".daemons:witness",
    "status": ".status:status",
    "status slo": "holdfast.features.slo.commands:slo",
    "status slots": "holdfast.features.cdc.commands:slots",
    "switchover": ".switchover:switchover",
    "traffic activity": "holdfast.features.monitoring.commands.activity:activity",
    "traffic cancel": "holdfast.features.monitoring.commands.activity:cancel",
    "traffic quarantine": ".quarantine:quarantine",
    "traffic queries": "holdfast.features.monitoring.commands.queries:queries",
    "traffic ramp": ".ramp:ramp",
    "upgrade": "holdfast.features.upgrade.commands.upgrade:upgrade",
    "version": ".version:version",
}
_TABLE = CommandTable(_SUMMARIES, _COMMANDS)


def _load(table: CommandTable, path: str) -> click.Command:
    module, _, name = table.functions[path].partition(":")
    command = getattr(importlib.import_module(module, __name__), name)
    assert isinstance(command, click.Command)
    return command


def _list_children(table: CommandTable, name: str) -> list[str]:
    return [path.split()[1] for path in table.functions if path.startswith(f"{name} ")]


def _find_command(table: CommandTable, name: str) -> click.Command | None:
    if _list_children(table, name):
        return _keep_whole_summaries(_TaskGroup(table, name))
    return _keep_whole_summaries(_load(table, name)) if name in table.functions else None


def _collect_summaries() -> dict[str, Mapping[str, str]]:
    return {**load_added_commands().summaries, **_SUMMARIES}


def _keep_whole_summaries(command: click.Command) -> click.Command:
    """Make lists of commands wrap each first sentence, which Click would truncate."""
    command.short_help = command.get_short_help_str(limit=1000)
    for child in getattr(command, "commands", {}).values():
        _keep_whole_summaries(child)
    return command


class _LazyGroup(click.Group):
    """A group that makes its own suggestions, because Click considers only the commands that are already imported."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        word = args[0]
        try:
            _, command, rest = super().resolve_command(ctx, args)
        except click.UsageError:
            from holdfast.cli.suggestions import LAB_COMMANDS, suggest_command

            if ctx.parent is None and word in LAB_COMMANDS:
                ctx.fail(f"The command {word!r} needs pg-holdfast-lab, which is not installed. {INSTALL_HINT}.")
            if path := suggest_command(word, f"{self.name} " if ctx.parent else "", self.list_commands(ctx)):
                ctx.fail(f"No such command {word!r}. Did you mean `holdfast {path}`?")
            raise
        return word, command, rest  # the function may have another name


class _TaskGroup(_LazyGroup):
    """A command with subcommands from other modules. ``default_command`` runs unless the first argument names one."""

    def __init__(self, table: CommandTable, name: str) -> None:
        summary = next(section[name] for section in table.summaries.values() if name in section)
        super().__init__(name, help=summary)
        self._table = table
        self._children = _list_children(table, name)
        self.default_command: click.Command | None = None
        own = _load(table, name) if name in table.functions else None
        if isinstance(own, click.Group):
            self.commands = own.commands
            self.help = own.help
        elif own is not None:
            # The help lists the subcommands, which are imported only then.
            own.format_epilog = self.format_commands  # type: ignore[method-assign]
            own.shell_complete = self._complete_default_command  # type: ignore[method-assign]
            self.default_command = own

    def _complete_default_command(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        children = [CompletionItem(name) for name in self._children if name.startswith(incomplete)]
        return children + click.Command.shell_complete(ctx.command, ctx, incomplete)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted([*self.commands, *self._children])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self._children:
            return _keep_whole_summaries(_load(self._table, f"{self.name} {cmd_name}"))
        return self.commands.get(cmd_name)

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        from holdfast.cli.suggestions import REMOVED_COMMANDS

        if args and (path := f"{self.name} {args[0]}") in REMOVED_COMMANDS:
            raise click.UsageError(f"The command `holdfast {path}` was removed. {REMOVED_COMMANDS[path]}")
        if self.default_command is None or (args and args[0] in self._children):
            return super().make_context(info_name, args, parent, **extra)
        return self.default_command.make_context(info_name, args, parent, **extra)


class _RootGroup(_LazyGroup):
    """The top-level commands, which are imported on first use."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args[:1] == ["--version"]:
            args = ["version", *args[1:]]
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [name for section in _collect_summaries().values() for name in section]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        # In this order, so that a daemon never imports the lab.
        return _find_command(_TABLE, cmd_name) or _find_command(load_added_commands(), cmd_name)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.list_commands(ctx)))
        for task, summaries in _collect_summaries().items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in summaries.items()])

    def invoke(self, ctx: click.Context) -> object:
        from holdfast.cli.exit_status import report_errors

        with report_errors(ctx):
            return super().invoke(ctx)


@click.group(cls=_RootGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version", is_flag=True, expose_value=False, help="Print the version, and whether the proxy is compiled."
)
def main() -> None:
    """High availability for PostgreSQL: automatic failover, a connection proxy, and incident analysis."""


def walk_commands(group: click.Group = main) -> Iterator[tuple[str, click.Command]]:
    """Yield every listed command and group, with the words that select it. This imports them all."""
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        assert command is not None
        yield name, getattr(command, "default_command", None) or command
        if isinstance(command, click.Group):
            yield from ((f"{name} {path}", child) for path, child in walk_commands(command))
