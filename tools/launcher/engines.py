"""Download of pgBackRest, of etcd 3.5 and SeaweedFS for tests, and of the shop's servers, when first needed.

A running agent finds the download without a restart. Failures are reported but are not fatal.
"""

import os

from tools.launcher.environment import SERVERS, engine_record_path, print_status, wanted_programs
from tools.launcher.installing import InstallError, acquire_lock
from tools.launcher.servers import fetch_with, list_fetch_methods, list_upgrade_methods, read_inventory


def provide_engines(env: str, argv: "list[str]") -> None:
    """Download what the command needs and the machine lacks, and record the result for `needs_engines`."""
    if not os.access(os.path.dirname(env), os.W_OK):
        return  # another user's environment; the command itself reports a missing engine
    paths = [provide_package(name, env) for name in wanted_programs(argv)]
    record = engine_record_path(env, argv)
    os.makedirs(os.path.dirname(record), exist_ok=True)
    with open(record, "w", encoding="utf-8") as stream:
        stream.writelines(path + "\n" for path in paths)
    if not all(paths):
        print_status(f"note: a download failed, and is retried after an hour or when you remove {record}")


def provide_package(name: str, env: str) -> str:
    """Download a program unless a suitable one is installed. Return its path, or "" if a download has failed."""
    lock_fd = acquire_lock(os.path.dirname(env))
    try:
        entry = read_inventory(env, name)[name]
        methods = []
        if entry.get("outdated"):
            methods = list_upgrade_methods(name)
        elif entry["lacks"] and name not in SERVERS:  # `provide_servers` has already tried those
            methods = list_fetch_methods(name)
        for label, method in methods:
            print_status(f"  fetching {name} {label}")
            try:
                entry = fetch_with(method, name, env, entry, lock_fd)
                break
            except InstallError as failure:
                print_status("  not used: " + failure.summarize())
        problem = entry["lacks"]
        if entry.get("outdated") and list_upgrade_methods(name):
            problem = entry["outdated"]
        if not problem:
            return entry["path"]
        print_status("note: " + problem)
        return "" if methods else entry["path"]
    finally:
        os.close(lock_fd)
