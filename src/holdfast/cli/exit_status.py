"""Error messages, exit statuses and signal handling for commands."""

import asyncio
import os
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

import click

from holdfast.cli.output import echo, expand_commands
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, HostEnvironmentError
from holdfast.system.resolver import ResolvingLoop

EXIT_FAILED = 1
EXIT_BAD_INPUT = 2
EXIT_BUG = 70
EXIT_INTERRUPTED = 130
EXIT_TERMINATED = 143

_DAEMON_COMMANDS = {"run", "supervise"}


class TerminatedError(Exception):
    """The command was canceled by SIGTERM and has cleaned up."""


@contextmanager
def report_errors(ctx: click.Context) -> Iterator[None]:
    """Convert an exception into an error message and an exit status."""
    try:
        yield
    except click.ClickException, click.exceptions.Exit, click.Abort:
        raise
    except KeyboardInterrupt as interrupt:
        echo(": ".join(["interrupted", *getattr(interrupt, "__notes__", ())]), err=True)
        ctx.exit(EXIT_INTERRUPTED)
    except TerminatedError:
        ctx.exit(EXIT_TERMINATED)
    except (ConfigurationError, HostEnvironmentError, DcsUnavailableError) as error:
        _print_error(error)
        ctx.exit(EXIT_BAD_INPUT)
    except HoldfastError as error:
        _print_error(error)
        ctx.exit(EXIT_FAILED)
    except BrokenPipeError:
        # The reader has closed the pipe, as in `holdfast status | head -1`.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        ctx.exit(EXIT_FAILED)
    except Exception as error:
        message = f"Error: a bug in Holdfast: {type(error).__name__}: {error}"
        if ctx.invoked_subcommand in _DAEMON_COMMANDS:
            # A daemon's standard error is its log.
            traceback.print_exc()
            echo(message, err=True)
        else:
            echo(f"{message} (the details are in {_save_traceback()})", err=True)
        raise click.exceptions.Exit(EXIT_BUG) from error


def _print_error(error: HoldfastError) -> None:
    echo(expand_commands(f"Error: {error}"), err=True)


def _save_traceback() -> str:
    with tempfile.NamedTemporaryFile("w", prefix="holdfast-error-", suffix=".log", delete=False) as file:
        traceback.print_exc(file=file)
    return file.name


def run_async[T](
    coroutine: Coroutine[Any, Any, T], loop_factory: Callable[[], asyncio.AbstractEventLoop] = ResolvingLoop
) -> T:
    """Run a coroutine. Ctrl-C or SIGTERM cancels it, and then raises `KeyboardInterrupt` or `TerminatedError`."""

    async def terminable() -> T:
        task = asyncio.current_task()
        assert task is not None
        terminated = False

        def terminate() -> None:
            nonlocal terminated
            terminated = True
            task.cancel()

        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminate)
        try:
            return await coroutine
        except asyncio.CancelledError:
            if terminated:
                raise TerminatedError from None
            raise

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(terminable())
