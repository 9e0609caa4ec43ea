"""Selection of the source's parameters that a copy can use on another host."""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from holdfast.postgres.config_files import render_settings
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast.postgres.programs import run_program
from holdfast.system.files import write_durably

_SOURCE_ONLY: Final = re.compile(
    r"archive_(mode|command|library|cleanup_command)|restore_command|recovery_(end_command|min_apply_delay|target\w*)"
    r"|primary_(conninfo|slot_name)|synchronous_standby_names|synchronized_standby_slots|sync_replication_slots"
    r"|ssl|ssl_\w+_(file|dir)|ssl_passphrase_command\w*|(config|hba|ident|external_pid|promote_trigger)_file"
    r"|(data|log|stats_temp)_directory|unix_socket_(directories|group)|listen_addresses|port|cluster_name"
)
_TRIAL_OPTIONS: Final = (
    "--listen_addresses=",
    "--unix_socket_directories=",
    "--lc_messages=C",
    "--log_min_messages=warning",
    "--log_destination=stderr",
    "--logging_collector=off",
    "--shared_buffers=1MB",
    "--huge_pages=off",
)
_TRIAL_END: Final = "no socket created for listening"
"""The postmaster fails with this after it has checked the parameters and loaded the libraries, and before recovery."""


def omit_source_only(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings without those that name the source's archive, peers, addresses or files."""
    return {name: value for name, value in settings.items() if not _SOURCE_ONLY.fullmatch(name)}


async def find_rejected[T](items: Sequence[T], find_error: Callable[[list[T]], Awaitable[str | None]]) -> dict[T, str]:
    """Return the items without which ``find_error`` accepts the others, each with its error, by bisection.

    The result is empty if the error does not depend on the items.
    """
    if await find_error(list(items)) is None or await find_error([]) is not None:
        return {}
    accepted: list[T] = []
    rejected: dict[T, str] = {}

    async def add(part: Sequence[T]) -> None:
        error = await find_error([item for item in items if item in accepted or item in part])
        if error is None:
            accepted.extend(part)
        elif len(part) == 1:
            rejected[part[0]] = error
        else:
            await add(part[: len(part) // 2])
            await add(part[len(part) // 2 :])

    await add(items)
    for item in list(rejected):  # it may only have needed a later one
        del rejected[item]
        await add([item])
    return rejected


def split_settings(settings: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return names and values, with one pair for each preloaded library, so that it can be rejected alone."""
    return [
        (name, part)
        for name, value in settings.items()
        for part in (value.split(",") if name.endswith("_preload_libraries") else [value])
    ]


def join_settings(pairs: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Reverse `split_settings`."""
    return {name: ",".join(value for other, value in pairs if other == name) for name, _ in pairs}


async def write_portable_settings(server: IsolatedServer, settings: Mapping[str, str]) -> None:
    """Configure a stopped copy with those of ``settings`` with which it starts on this host. Raises OSError."""

    def write(pairs: list[tuple[str, str]]) -> None:
        write_durably(server.data_dir / "postgresql.conf", render_settings(join_settings(pairs)), server.user)

    async def find_error(pairs: list[tuple[str, str]]) -> str | None:
        write(pairs)
        command = ["postgres", "-D", str(server.data_dir), *_TRIAL_OPTIONS]
        result = await run_program(server.installation, command, server.user)
        return None if _TRIAL_END in result.stderr else result.last_error

    server.data_dir.chmod(0o700)
    for name in ("postgresql.auto.conf", "pg_ident.conf"):
        write_durably(server.data_dir / name, b"", server.user)
    pairs = split_settings(omit_source_only(settings))
    rejected = await find_rejected(pairs, find_error)
    write([pair for pair in pairs if pair not in rejected])
