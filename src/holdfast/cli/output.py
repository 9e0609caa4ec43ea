"""Common options and output helpers for commands."""

import json
import os
import re
import shlex
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from holdfast.cli.extension import has_local_clusters
from holdfast.cli.layout import get_width, wrap_text
from holdfast.core.model.findings import VERBATIM_PREFIXES, Finding, render_finding
from holdfast.core.model.quoting import escape_for_terminal

if TYPE_CHECKING:
    from click._termui_impl import ProgressBar

DEFAULT_DIRECTORY = Path("holdfast-data")
DEFAULT_CONFIG = Path("/etc/holdfast/holdfast.toml")
CONFIG_ENV_VAR = "HOLDFAST_CONFIG"


_CLUSTER_OPTION_KEY = "holdfast.cluster_option"


def remember_cluster_option(ctx: click.Context, parameter: click.Parameter, value: Path | None) -> Path | None:
    """Record an option's value for `get_cluster_option`, unless it is the default. This is a Click callback."""
    if value is not None and ctx.get_parameter_source(parameter.name or "") is not ParameterSource.DEFAULT:
        if _CLUSTER_OPTION_KEY in ctx.meta:
            raise click.UsageError("--config and --dir are mutually exclusive.")
        ctx.meta[_CLUSTER_OPTION_KEY] = parameter.opts[0], value
    return value


def get_cluster_option() -> tuple[str, Path] | None:
    """Return ``--config`` or ``--dir`` with its value, if the current command was given one."""
    ctx = click.get_current_context(silent=True)
    return None if ctx is None else ctx.meta.get(_CLUSTER_OPTION_KEY)


def local_option[CommandT: Callable[..., Any]](*names: str, **attributes: Any) -> Callable[[CommandT], CommandT]:
    """Add an option that exists only with local clusters. Its parameter needs a default."""
    return click.option(*names, **attributes) if has_local_clusters() else lambda command: command


def cluster_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add the options that select a cluster. `run_with_cluster` reads them, so the command receives no argument."""
    common: dict[str, Any] = {"expose_value": False, "callback": remember_cluster_option}
    config_help = f"Configuration file of the commands or of an agent.  [default: ${CONFIG_ENV_VAR}, {DEFAULT_CONFIG}]"
    directory_help = f"Directory of a local cluster.  [default: {DEFAULT_DIRECTORY}, if it exists]"
    directory = local_option("--dir", type=click.Path(file_okay=False, path_type=Path), help=directory_help, **common)
    config = click.option("--config", type=click.Path(dir_okay=False, path_type=Path), help=config_help, **common)
    return config(directory(command))


json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON on standard output instead of text.")


COMMAND_ENV_VAR = "HOLDFAST_COMMAND"
"""The command name to show in hints, set by the launcher."""


def get_command_name() -> str:
    return os.environ.get(COMMAND_ENV_VAR) or "holdfast"


def echo(text: str = "", *, err: bool = False, wrap: bool = True) -> None:
    """Print text, fitted to the terminal. Pass ``wrap=False`` for SQL, and for commands that are not backquoted.

    Control characters are escaped, because names and statements in it come from database users.
    """
    text = escape_for_terminal(text)
    click.echo(wrap_text(text, get_width(err=err)) if wrap else text, err=err)


def expand_commands(text: str) -> str:
    """Make the backquoted commands in a message ready to paste, with the current command name and cluster."""
    return _COMMAND.sub(lambda match: f"`{get_command_name()} {match[1]}{_format_cluster_option(match[1])}`", text)


def format_finding(finding: Finding, indent: str = "") -> str:
    """Return the text, escaped and fitted to the terminal. Wrapping it again would divide its SQL and commands."""
    lines = []
    for line in render_finding(finding, expand_commands):
        text = indent + escape_for_terminal(line)
        lines.append(text if line.startswith(VERBATIM_PREFIXES) else wrap_text(text, get_width()))
    return "\n".join(lines)


_COMMAND = re.compile(r"`holdfast ([^`]+)`")


def _format_cluster_option(arguments: str) -> str:
    """Return the option that a suggested command needs to address the current cluster."""
    selected = get_cluster_option()
    if selected is None or " --dir" in arguments or " --config" in arguments:
        return ""
    ctx = click.get_current_context()
    option, path = selected
    command: click.Command | None = ctx.find_root().command
    for word in arguments.split():
        if not isinstance(command, click.Group):
            break
        child = command.get_command(ctx, word)
        if child is None:
            break
        command = child
    command = getattr(command, "default_command", None) or command
    for parameter in command.params if command is not None else ():
        # The --config of a daemon or of a restore names another kind of file.
        if option in parameter.opts and (option == "--dir" or parameter.callback is remember_cluster_option):
            return f" {option} {shlex.quote(str(path))}"
    return ""


class StepPrinter:
    """Prints progress messages with the elapsed time."""

    def __init__(self, *, quiet: bool = False, err: bool = False) -> None:
        self._quiet = quiet
        self._err = err
        self._started_at = time.monotonic()

    def __call__(self, text: str) -> None:
        if not self._quiet:
            echo(f"{time.monotonic() - self._started_at:6.1f} s  {expand_commands(text)}", err=self._err)


class ProgressBars:
    """A sequence of progress bars, one per label."""

    def __init__(self, *, hidden: bool) -> None:
        self._hidden = hidden
        self._label: str | None = None
        self._bar: ProgressBar[int] | None = None
        self._shown = 0

    def show(self, label: str, done: int, total: int) -> None:
        """Update the current bar, or start a new one if ``label`` has changed."""
        if label != self._label:
            self.finish()
            self._label = label
            self._shown = 0
            self._bar = click.progressbar(length=max(total, 1), label=label, hidden=self._hidden)
            self._bar.__enter__()
        assert self._bar is not None
        self._bar.update(done - self._shown)
        self._shown = done

    def finish(self) -> None:
        if self._bar is not None:
            self._bar.__exit__(None, None, None)
            self._bar = None


def print_json(value: Any) -> None:
    click.echo(json.dumps(value, indent=2))


def format_timestamp(at_ms: float) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
