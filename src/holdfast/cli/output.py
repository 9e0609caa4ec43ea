"""What commands print: progress for people, one object for programs."""

from __future__ import annotations

import json
import os
import re
import shlex
import time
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
"""How the command was typed; `./holdfast` hands it down."""


def get_command_name() -> str:
    """The command as people type it here."""
    return os.environ.get(COMMAND_ENV_VAR) or "holdfast"


def echo(text: str = "", *, err: bool = False) -> None:
    """Print a line. Control characters are escaped, because names and statements in it come from database users."""
    click.echo(escape_for_terminal(text), err=err)


def expand_commands(text: str) -> str:
    """A text in which the commands in backquotes can be typed as they stand: for the cluster that was asked for."""
    return _COMMAND.sub(lambda match: f"`{get_command_name()} {match[1]}{_format_dir_option(match[1])}`", text)


_COMMAND = re.compile(r"`holdfast ([^`]+)`")


def _format_dir_option(arguments: str) -> str:
    """The ``--dir`` that a command needs to meet the same cluster as the one that is running."""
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
    """Lines that say what has just happened and how long it took so far; silent for programs."""

    def __init__(self, *, quiet: bool = False, err: bool = False) -> None:
        self._quiet = quiet
        self._err = err
        self._started_at = time.monotonic()

    def __call__(self, text: str) -> None:
        """Tell one step."""
        if not self._quiet:
            echo(f"{time.monotonic() - self._started_at:6.1f} s  {expand_commands(text)}", err=self._err)


class ProgressBars:
    """One bar after the other, for what is done in parts; none for programs."""

    def __init__(self, *, hidden: bool) -> None:
        self._hidden = hidden
        self._label: str | None = None
        self._bar: ProgressBar[int] | None = None
        self._shown = 0

    def show(self, label: str, done: int, total: int) -> None:
        """How far it is now; another label is another bar."""
        if label != self._label:
            self.finish()
            self._label, self._shown = label, 0
            self._bar = click.progressbar(length=max(total, 1), label=label, hidden=self._hidden)
            self._bar.__enter__()
        assert self._bar is not None
        self._bar.update(done - self._shown)
        self._shown = done

    def finish(self) -> None:
        """Leave the last bar as it is."""
        if self._bar is not None:
            self._bar.__exit__(None, None, None)
            self._bar = None


def print_json(value: Any) -> None:
    """One object, indented, on standard output."""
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
