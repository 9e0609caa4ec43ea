"""Download of a backup engine, of SeaweedFS for tests of S3, and of the shop's servers, when first needed.

A running agent finds the download without a restart. Failures are reported but are not fatal.
"""

import contextlib
import os

from tools.launcher.environment import (
    BARMAN,
    PROGRAMS_DIR,
    SHOP_PROGRAMS,
    LauncherError,
    engine_record_path,
    environment_name,
    print_status,
    wanted_programs,
)
from tools.launcher.installing import InstallError, acquire_lock, make_environment
from tools.launcher.servers import fetch_with, list_fetch_methods, read_inventory


def provide_engines(env: str, argv: "list[str]") -> None:
    """Download what the command needs and the machine lacks, and record the result for `needs_engines`."""
    if not os.access(os.path.dirname(env), os.W_OK):
        return  # another user's environment; the command itself reports a missing engine
    wanted, paths = wanted_programs(argv), []
    pgbackrest = provide_package("pgbackrest", env) if "engine" in wanted else {"path": ""}
    if pgbackrest["path"]:
        paths.append(pgbackrest["path"])
    if "barman" in wanted or pgbackrest.get("unsupported"):
        paths.append(provide_barman(env))
    paths += [provide_package(name, env)["path"] for name in ("seaweedfs", *SHOP_PROGRAMS) if name in wanted]
    record = engine_record_path(env, argv)
    os.makedirs(os.path.dirname(record), exist_ok=True)
    with open(record, "w", encoding="utf-8") as stream:
        stream.writelines(path + "\n" for path in paths)
    if not all(paths):
        print_status(f"note: a download failed, and is retried after an hour or when you remove {record}")


def provide_package(name: str, env: str) -> "dict[str, str]":
    """Download a program unless a suitable one is installed, and return its inventory entry."""
    lock_fd = acquire_lock(os.path.dirname(env))
    try:
        entry = read_inventory(env, name)[name]
        for label, method in list_fetch_methods(name) if entry["lacks"] else []:
            print_status(f"  fetching {name} {label}")
            try:
                return fetch_with(method, name, env, entry, lock_fd)
            except InstallError as failure:
                print_status("  not used: " + (failure.output.strip().splitlines() or [failure.step])[-1][:200])
        return entry
    finally:
        os.close(lock_fd)


def provide_barman(env: str) -> str:
    """Install Barman into its own environment unless the host has it. Return its path, or "" on failure."""
    link = os.path.join(os.path.dirname(env), PROGRAMS_DIR, "barman")
    is_outdated = os.path.islink(link) and os.path.basename(os.readlink(link)) != environment_name(BARMAN)
    if is_outdated or read_inventory(env, "barman")["barman"]["lacks"]:
        print_status("  fetching Barman from PyPI")
        try:
            target = make_environment(BARMAN)
        except LauncherError as error:
            print_status(f"note: Barman could not be fetched: {error}")
            return ""
        os.makedirs(os.path.dirname(link), exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            os.remove(link)
        with contextlib.suppress(FileExistsError):  # created by a concurrent launcher
            os.symlink(os.path.relpath(target, os.path.dirname(link)), link)
    return read_inventory(env, "barman")["barman"]["path"]
