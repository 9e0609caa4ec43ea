"""Every command is either run from another machine by the tutorial's test, or listed as local."""

from __future__ import annotations

from collections.abc import Iterator

import click

from holdfast.cli import main
from holdfast.cli.cluster_lookup import PRIMARY_REGION_COMMANDS
from tests.support.provision.commands import LOCAL, REMOTE


def walk(command: click.Command, path: str = "") -> Iterator[tuple[str, set[str]]]:
    """Yield the name and the options of each command."""
    if not isinstance(command, click.Group):
        yield path, {option for parameter in command.params for option in parameter.opts}
        return
    context = click.Context(command)
    for name in command.list_commands(context):
        child = command.get_command(context, name)
        assert child is not None
        yield from walk(child, f"{path} {name}".strip())


def test_every_command_is_run_remotely_or_listed_as_local() -> None:
    commands = dict(walk(main))
    lines = [line.removeprefix("! ") + " " for line, _ in REMOTE]
    remote = {name for name in commands if any(line.startswith(f"{name} ") for line in lines)}
    local = {name for names in LOCAL.values() for name in names}
    assert commands.keys() - remote == local, "update tests/support/provision/commands.py"
    selects_cluster = {name for name, options in commands.items() if {"--config", "--dir"} <= options}
    assert remote == selects_cluster - {"restore"}  # its options name the destination


def test_commands_that_need_the_primary_region_exist() -> None:
    assert dict(walk(main)).keys() >= PRIMARY_REGION_COMMANDS
