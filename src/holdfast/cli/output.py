"""Common options and output helpers for commands."""

from __future__ import annotations

import json
import os
import re
import shlex
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.model.quoting import escape_for_terminal

if TYPE_CHECKING:
    from click._termui_impl import ProgressBar

DEFAULT_DIRECTORY = Path("holdfast-data")

_DIRECTORY_KEY = "holdfast.directory"


def _remember_directory(ctx: click.Context, parameter: click.Parameter, value: Path) -> Path:
    ctx.meta[_DIRECTORY_KEY] = value
    return value


directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=DEFAULT_DIRECTORY,
    show_default=True,
    callback=_remember_directory,
    help="Directory of the cluster.",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON on standard output instead of text.")
output_option = click.option("--output", type=click.Path(path_type=Path), help="Write the result to this file as JSON.")


COMMAND_ENV_VAR = "HOLDFAST_COMMAND"
"""The command name to show in hints, set by the ./holdfast launcher."""


def get_command_name() -> str:
    return os.environ.get(COMMAND_ENV_VAR) or "holdfast"


def echo(text: str = "", *, err: bool = False) -> None:
    """Print a line. Control characters are escaped, because names and statements in it come from database users."""
    click.echo(escape_for_terminal(text), err=err)


def expand_commands(text: str) -> str:
    """Make the backquoted commands in a message ready to paste, with the current command name and ``--dir``."""
    return _COMMAND.sub(lambda match: f"`{get_command_name()} {match[1]}{_format_dir_option(match[1])}`", text)


_COMMAND = re.compile(r"`holdfast ([^`]+)`")


def _format_dir_option(arguments: str) -> str:
    """Return the ``--dir`` option that a suggested command needs to address the current cluster."""
    ctx = click.get_current_context(silent=True)
    directory = ctx.meta.get(_DIRECTORY_KEY, DEFAULT_DIRECTORY) if ctx is not None else DEFAULT_DIRECTORY
    if ctx is None or directory == DEFAULT_DIRECTORY or " --dir" in arguments:
        return ""
    command: click.Command | None = ctx.find_root().command
    for word in arguments.split():
        if not isinstance(command, click.Group):
            break
        command = command.get_command(ctx, word)
    accepts_dir = command is not None and any("--dir" in parameter.opts for parameter in command.params)
    return f" --dir {shlex.quote(str(directory))}" if accepts_dir else ""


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
            self._label, self._shown = label, 0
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


def emit_result(json_text: str, *, as_json: bool, output: Path | None) -> None:
    """Print a result if ``--json`` was given, and write it to the file named by ``--output``."""
    if as_json:
        click.echo(json_text, nl=False)
    if output is not None:
        try:
            output.write_text(json_text)
        except OSError as error:
            raise click.UsageError(f"--output {output}: cannot be written ({error.strerror}).") from error


def format_timestamp(at_ms: float) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
