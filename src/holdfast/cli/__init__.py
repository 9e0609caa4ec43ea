"""The command line. Commands parse arguments and format output, and are imported on demand for a fast start.

Exit status: 0 success; 1 failed drill, unhealthy cluster or refused request; 2 invalid input or environment; 70
internal error; 130 Ctrl-C; 143 SIGTERM.

Read the package in this order:

1. This module: the table of the core's commands, to which each feature adds its ``COMMANDS``.
2. `cluster_lookup`, `output`, `layout` and `exit_status`: what all commands share.
3. `switchover`: a typical command. Most other modules are likewise named after their command.
4. `daemons`: the start of an agent, a witness and a proxy.
5. `extension`, `local_clusters` and `trial`: the interfaces through which the lab and the features change commands.
"""

import importlib
from collections.abc import Iterator, Mapping
from typing import Any

import click
from click.shell_completion import CompletionItem

from holdfast.cli.extension import INSTALL_HINT, load_added_commands
from holdfast.core.features import CommandTable, import_features

_CORE_COMMANDS = CommandTable(
    summaries={
        "Set up": {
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
    },
    functions={
        "check failover": ".check_failover:failover",
        "cluster certificates": ".certificates:certificates",
        "cluster dcs": ".dcs:dcs",
        "cluster procedure": ".procedure:procedure",
        "config": ".config:config",
        "config policy": ".policy:policy",
        "failover": ".failover:failover",
        "failover approve": ".policy:approve",
        "incident events": ".events:show_events",
        "incident outcome": ".outcome:outcome",
        "manual": ".manual:manual",
        "node": ".node:node",
        "pause": ".policy:pause",
        "restart": ".restart:restart",
        "resume": ".policy:resume",
        "run agent": ".daemons:agent",
        "run proxy": ".daemons:proxy",
        "run witness": ".daemons:witness",
        "status": ".status:status",
        "switchover": ".switchover:switchover",
        "traffic quarantine": ".quarantine:quarantine",
        "traffic ramp": ".ramp:ramp",
        "version": ".version:version",
    },
)


def _merge(*tables: CommandTable) -> CommandTable:
    """Return one table with the sections in the order of their first appearance, each sorted by rank."""
    ranks = {name: rank for table in tables for name, rank in table.ranks.items()}
    sections: dict[str, dict[str, str]] = {}
    for table in tables:
        for task, summaries in table.summaries.items():
            section = {**sections.get(task, {}), **summaries}
            sections[task] = dict(sorted(section.items(), key=lambda item: ranks.get(item[0], 0)))
    functions = {path: function for table in tables for path, function in table.functions.items()}
    return CommandTable(sections, functions, ranks)


def _collect_commands() -> CommandTable:
    """Return the commands of the core and the features."""
    return _merge(_CORE_COMMANDS, *(feature.COMMANDS for feature in import_features() if hasattr(feature, "COMMANDS")))


def _load(table: CommandTable, path: str) -> click.Command:
    module, _, name = table.functions[path].partition(":")
    command = getattr(importlib.import_module(module, __name__), name)
    assert isinstance(command, click.Command)
    return command


def _list_children(table: CommandTable, name: str) -> list[str]:
    return sorted(path.split()[1] for path in table.functions if path.startswith(f"{name} "))


def _find_command(table: CommandTable, name: str) -> click.Command | None:
    if _list_children(table, name):
        return _keep_whole_summaries(_TaskGroup(table, name))
    return _keep_whole_summaries(_load(table, name)) if name in table.functions else None


def _collect_summaries() -> Mapping[str, Mapping[str, str]]:
    return _merge(load_added_commands(), _collect_commands()).summaries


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
        summary = next((section[name] for section in table.summaries.values() if name in section), None)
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
        if self.default_command is None or (args and args[0] in self._children):
            return super().make_context(info_name, args, parent, **extra)
        return self.default_command.make_context(info_name, args, parent, **extra)


class _RootGroup(_LazyGroup):
    """The top-level commands, which are imported on first use."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if len(args) > 1 and not ctx.resilient_parsing:
            from holdfast.cli.suggestions import REMOVED_COMMANDS

            path = " ".join(args[:2]).partition("=")[0]
            if path in REMOVED_COMMANDS:
                raise click.UsageError(f"The command `holdfast {path}` was removed. {REMOVED_COMMANDS[path]}")
        if args[:1] == ["--version"]:
            args = ["version", *args[1:]]
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [name for section in _collect_summaries().values() for name in section]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        # In this order, so that a daemon never imports the lab.
        return _find_command(_collect_commands(), cmd_name) or _find_command(load_added_commands(), cmd_name)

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
