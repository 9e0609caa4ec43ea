"""The options of the commands that drain a server."""

import functools
from collections.abc import Callable
from typing import Any

import click


def drain_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options, and pass them to ``command`` as the `DrainOptions` ``drain``."""

    @click.option(
        "--wait-timeout",
        "wait_timeout_s",
        type=click.IntRange(0, 86_400),
        default=60,
        metavar="SECONDS",
        show_default=True,
        help="Wait for at most this long for running work, without holding any client.",
    )
    @click.option(
        "--drain-timeout",
        "drain_timeout_s",
        type=click.IntRange(1, 60),
        metavar="SECONDS",
        help="Hold new transactions for at most this long while open ones finish.  [default: policy drain_timeout_s]",
    )
    @click.option("--terminate-sessions", is_flag=True, help="End the work that outlasts both, instead of refusing.")
    @functools.wraps(command)
    def run(wait_timeout_s: int, drain_timeout_s: int | None, terminate_sessions: bool, **options: Any) -> None:
        from holdfast.core.model.drain import DrainOptions

        command(drain=DrainOptions(wait_timeout_s, drain_timeout_s, terminate_sessions), **options)

    return run
