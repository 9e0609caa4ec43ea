"""Every command is either run from another machine by the tutorial's test, or listed as local."""

from collections.abc import Iterator

import click

from holdfast.cli import walk_commands
from holdfast.cli.cluster_lookup import PRIMARY_REGION_COMMANDS
from tests.support.provision.commands import LOCAL, REMOTE


def walk() -> Iterator[tuple[str, set[str]]]:
    """Yield the name and the options of each command."""
    for path, command in walk_commands():
        if not isinstance(command, click.Group):
            yield path, {option for parameter in command.params for option in parameter.opts}


def test_every_command_is_run_remotely_or_listed_as_local() -> None:
    commands = dict(walk())
    lines = [line.removeprefix("! ") + " " for line, _ in REMOTE]
    remote = {max((name for name in commands if line.startswith(f"{name} ")), key=len) for line in lines}
    local = {name for names in LOCAL.values() for name in names}
    assert commands.keys() - remote == local, "update tests/support/provision/commands.py"
    selects_cluster = {name for name, options in commands.items() if {"--config", "--dir"} <= options}
    assert remote == selects_cluster - {"restore"}  # its options name the destination


def test_commands_that_need_the_primary_region_exist() -> None:
    assert dict(walk()).keys() >= PRIMARY_REGION_COMMANDS
