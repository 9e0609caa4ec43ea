"""Download of PostgreSQL and etcd from Debian, Ubuntu or conda-forge, for a machine that lacks them.

The packages are unpacked beside the environments, which needs no root privileges. Failures are reported but are not
fatal, because many commands need no local servers.
"""

import contextlib
import glob
import json
import os
import re
import shutil
import sys
from typing import Callable

from tools.launcher.apt import APT, create_private_lists, download_from_debian_13, list_debian_12_mirrors
from tools.launcher.environment import (
    BIN_DIR_VARIABLES,
    PROGRAMS_DIR,
    SERVER_PATHS_FILE,
    SERVERS,
    home_dir,
    missing_servers,
    print_status,
    python_path,
)
from tools.launcher.installing import (
    InstallError,
    acquire_lock,
    capture_output,
    choose_env_root,
    find_installers,
    find_python,
    run_step,
    which,
)

PACKAGES = {  # Debian, Ubuntu
    "postgresql": ["postgresql"],
    "etcd": ["etcd-server"],
    "pgbackrest": ["pgbackrest"],
    "nginx": ["nginx"],
    "pip": ["python3-pip-whl"],
    "valkey": ["redis-server", "redis-tools"],  # older releases have no Valkey; the first links to the second's program
}
CONDA_PACKAGES = {"valkey": "valkey-server", **{name: name for name in ("postgresql", "etcd", "seaweedfs", "nginx")}}
FROM_DEBIAN_13 = {"etcd": [], "pgbackrest": ["pgbackrest", "libssh2-1"]}
"""Programs of Debian 13 that run on Debian 12, each with the packages of Debian 12 that bring its libraries."""
NEEDS_LISTS = re.compile(r"unable to locate package|no installation candidate|can't find a source|404 +not found", re.I)
CONDA_PROGRAMS = ("micromamba", "mamba", "conda")
FetchMethod = Callable[[str, str, int], None]
WRAPPER = """#!/bin/sh
top=${{0%/bin/*}}
LD_LIBRARY_PATH="{}${{LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}}" exec "$top/{}" "$@"
"""


def provide_pip() -> None:
    """Download the distribution's pip if there is no installer, as with Debian's python3 package alone."""
    python = find_python()[0] or sys.executable
    if find_installers(python) or os.environ.get("HOLDFAST_INSTALLER", "pip") != "pip":
        return
    if not (which("apt-get") and which("dpkg-deb")):
        return
    env_root = choose_env_root()
    target = os.path.join(env_root, PROGRAMS_DIR, "pip")
    lock_fd = acquire_lock(env_root)
    try:
        if not find_installers(python):  # a concurrent launcher may have fetched it
            print_status("fetching pip with apt-get")
            shutil.rmtree(target, ignore_errors=True)
            fetch_from_debian("pip", target, lock_fd)
    except InstallError as failure:
        shutil.rmtree(target, ignore_errors=True)
        print_status(f"note: {failure.step} failed: {' '.join(failure.output.split())[-200:]}")
    finally:
        os.close(lock_fd)


def provide_servers(env: str) -> None:
    """Locate the servers, and download those that are missing or unsuitable."""
    env_root = os.path.dirname(env)
    if not os.access(env_root, os.W_OK):
        return  # another user's environment; the command itself reports missing servers
    lock_fd = acquire_lock(env_root)
    try:
        missing = missing_servers(env)  # empty if a concurrent launcher has fetched them
        if missing:
            inventory = read_inventory(env, *SERVERS)
            for name in missing:
                if inventory[name]["lacks"]:
                    inventory[name] = fetch(name, env, inventory[name], lock_fd)
            write_server_paths(os.path.join(env_root, PROGRAMS_DIR), inventory)
    except OSError as error:
        print_status("note: cannot look for PostgreSQL and etcd: {}: {}".format(error.filename, error.strerror))
    finally:
        os.close(lock_fd)


def read_inventory(env: str, *names: str) -> "dict[str, dict[str, str]]":
    """Return the ``path`` and ``lacks`` of these programs, as reported by `holdfast_lab.sandbox.inventory`."""
    bin_dirs = [os.environ[variable] for variable in BIN_DIR_VARIABLES if os.environ.get(variable)]
    output = capture_output(
        [python_path(env), "-P", "-m", "holdfast_lab.sandbox.inventory", ",".join(names), *bin_dirs]
    )
    # If the inventory fails, fetch nothing; the command itself reports the error.
    return dict(json.loads(output)) if output else {name: {"path": "", "lacks": ""} for name in names}


def write_server_paths(directory: str, inventory: "dict[str, dict[str, str]]") -> None:
    """Record the servers' paths for `missing_servers`."""
    os.makedirs(directory, exist_ok=True)
    path = os.path.join(directory, SERVER_PATHS_FILE)
    with open(path + ".new", "w", encoding="utf-8") as stream:
        stream.writelines("{}\t{}\n".format(name, server["path"]) for name, server in inventory.items())
    os.rename(path + ".new", path)


def fetch(name: str, env: str, before: "dict[str, str]", lock_fd: int) -> "dict[str, str]":
    """Try each download method until one improves on ``before``, and return the resulting inventory entry."""
    reasons = []
    for label, method in list_fetch_methods(name):
        print_status("  fetching {} {}".format(name, label))
        try:
            return fetch_with(method, name, env, before, lock_fd)
        except InstallError as failure:
            reasons.append(failure.summarize())
    print_status("note: " + before["lacks"])
    print_status(
        "  It could not be fetched: "
        + ("; ".join(reasons) or "this requires apt-get, or one of " + ", ".join(CONDA_PROGRAMS))
    )
    return before


def fetch_with(method: "FetchMethod", name: str, env: str, before: "dict[str, str]", lock_fd: int) -> "dict[str, str]":
    """Download a server by one method. Unless it improves on ``before``, undo that and raise InstallError."""
    target = os.path.join(os.path.dirname(env), PROGRAMS_DIR, name)
    os.makedirs(os.path.dirname(target), exist_ok=True)
    previous = target + ".previous"
    shutil.rmtree(previous, ignore_errors=True)  # left by a launcher that was killed
    with contextlib.suppress(FileNotFoundError):
        os.rename(target, previous)
    better = False
    try:
        method(name, target, lock_fd)
        now = read_inventory(env, name)[name]
        better = bool(now["path"]) and not (before["path"] and now["lacks"])
        if not better:
            raise InstallError("checking the download", now["lacks"])
        return now
    finally:
        if better:
            shutil.rmtree(previous, ignore_errors=True)
        else:
            shutil.rmtree(target, ignore_errors=True)
            with contextlib.suppress(FileNotFoundError):
                os.rename(previous, target)


def list_upgrade_methods(name: str) -> "list[tuple[str, FetchMethod]]":
    """Return the download methods that provide a newer release than this machine's distribution has."""
    if name in FROM_DEBIAN_13 and which("dpkg-deb") and list_debian_12_mirrors():
        return [("from Debian 13", fetch_from_debian_13)]
    return []


def list_fetch_methods(name: str) -> "list[tuple[str, FetchMethod]]":
    """Return the download methods available on this machine, in order of preference."""
    methods = list_upgrade_methods(name)
    if name in PACKAGES and which("apt-get") and which("dpkg-deb"):
        methods.append(("with apt-get", fetch_from_debian))
    if name in CONDA_PACKAGES and any(map(which, CONDA_PROGRAMS)):
        methods.append(("from conda-forge", fetch_from_conda))
    return methods


def fetch_from_debian(name: str, target: str, lock_fd: int) -> None:
    """Download and unpack the distribution's packages. Raises InstallError on failure."""
    work = os.path.join(target, "packages")
    os.makedirs(work)
    download(lambda options: choose_packages(name, work, options, lock_fd), work, lock_fd)
    unpack(name, work, target, lock_fd)


def fetch_from_debian_13(name: str, target: str, lock_fd: int) -> None:
    """Download and unpack Debian 13's program with Debian 12's libraries. Raises InstallError on failure."""
    work = os.path.join(target, "packages")
    os.makedirs(work)
    download_from_debian_13(PACKAGES[name], work, lock_fd)
    needed = FROM_DEBIAN_13[name]
    if needed:
        download(lambda options: library_packages(plan_installation(needed, work, options, lock_fd)), work, lock_fd)
    unpack(name, work, target, lock_fd)


def unpack(name: str, work: str, target: str, lock_fd: int) -> None:
    """Unpack the packages in ``work`` into ``target``, provide the programs in its ``bin``, and remove ``work``."""
    for package in sorted(glob.glob(os.path.join(work, "*.deb"))):
        run_step("unpacking " + os.path.basename(package), ["dpkg-deb", "--extract", package, target], lock_fd)
    shutil.rmtree(work)
    if name == "etcd":
        os.symlink(os.path.join("usr", "bin"), os.path.join(target, "bin"))
    elif name == "postgresql":
        wrap_postgresql(target)
    elif name != "pip":
        wrap_programs(target, "usr/*bin/" + PACKAGES[name][0])


def download(choose: "Callable[[list[str]], list[str]]", work: str, lock_fd: int) -> None:
    """Download from the machine's own sources the packages that ``choose`` returns for the given options of apt."""

    def attempt(options: "list[str]") -> None:
        packages = choose(options)
        if packages:
            run_step("downloading " + packages[0], [*APT, *options, "download", *packages], lock_fd, work)

    try:
        attempt([])
    except InstallError as failure:
        if not NEEDS_LISTS.search(failure.output):
            raise
        # Package lists are often missing in containers, or stale. Download a private copy.
        list_options = create_private_lists(os.path.join(work, "apt"))
        with contextlib.suppress(InstallError):  # other sources may have succeeded; the download decides
            run_step("updating package lists", [*APT, *list_options, "update"], lock_fd, work)
        attempt(list_options)


def choose_packages(name: str, work: str, options: "list[str]", lock_fd: int) -> "list[str]":
    """Return a server's packages and the libraries that are not installed."""
    packages = PACKAGES[name]
    if name in ("etcd", "pip"):
        return packages
    plan = plan_installation(packages, work, options, lock_fd)
    return postgresql_packages(plan) if name == "postgresql" else packages + library_packages(plan)


def plan_installation(packages: "list[str]", work: str, options: "list[str]", lock_fd: int) -> str:
    """Return the output of `apt-get --simulate install`."""
    command = [*APT, *options, "--simulate", "--no-install-recommends", "install", *packages]
    return run_step("choosing packages", command, lock_fd, work)


def postgresql_packages(plan: str) -> "list[str]":
    """Select the required packages from the output of `apt-get --simulate install postgresql`."""
    majors = re.findall(r"^Inst postgresql-(\d+) ", plan, re.MULTILINE)
    if not majors:
        raise InstallError("choosing packages", "the distribution has no newer PostgreSQL than the one installed")
    # The client programs must be in the server's directory even if the system already has them.
    return ["postgresql-" + majors[0], "postgresql-client-" + majors[0], *library_packages(plan)]


def library_packages(plan: str) -> "list[str]":
    """Select the libraries from the output of `apt-get --simulate install`."""
    libraries = re.findall(r"^Inst (lib\S+)", plan, re.MULTILINE)
    # Omit LLVM, which only JIT needs and is ten times the size of the rest, and libc, which must match the system's.
    return [library for library in libraries if not re.match(r"libllvm|libc6|libc-|.*-perl$", library)]


def wrap_postgresql(target: str) -> None:
    """Remove the JIT provider, and wrap the programs."""
    for part in ("llvmjit*", "bitcode"):  # if these exist, the server tries to load LLVM
        for path in glob.glob(os.path.join(target, "usr/lib/postgresql/*/lib", part)):
            shutil.rmtree(path) if os.path.isdir(path) else os.remove(path)
    wrap_programs(target, "usr/lib/postgresql/*/bin/*")


def wrap_programs(target: str, pattern: str) -> None:
    """Create ``bin`` with a wrapper for each matching program that selects the downloaded libraries."""
    libraries = {
        os.path.dirname(path) for top in ("usr/lib", "lib") for path in glob.glob(f"{target}/{top}/*/lib*.so.*")
    }
    search = ":".join("$top" + path[len(target) :] for path in sorted(libraries))
    os.mkdir(os.path.join(target, "bin"))
    for program in glob.glob(os.path.join(target, pattern)):
        wrapper = os.path.join(target, "bin", os.path.basename(program))
        with open(wrapper, "w", encoding="utf-8") as stream:
            stream.write(WRAPPER.format(search or "$top", program[len(target) + 1 :]))
        os.chmod(wrapper, 0o755)


def fetch_from_conda(name: str, target: str, lock_fd: int) -> None:
    """Create a conda environment that contains only the server. Raises InstallError on failure."""
    if name == "postgresql" and os.getuid() == 0 and not is_world_traversable(target):
        # This build locates its files by its installation path, so it cannot be copied elsewhere.
        hint = "the PostgreSQL user cannot access {}: set HOLDFAST_ENV_DIR to a world-readable directory"
        raise InstallError("installing from conda-forge", hint.format(target))
    create_conda_environment([CONDA_PACKAGES[name]], target, lock_fd)


def create_conda_environment(packages: "list[str]", target: str, lock_fd: int) -> None:
    """Install packages from conda-forge in the new directory ``target``. Raises InstallError on failure."""
    work = target + ".packages"
    # A temporary HOME keeps conda from writing to the user's.
    settings = ["HOME=" + work, "CONDA_PKGS_DIRS=" + work, "MAMBA_ROOT_PREFIX=" + work]
    mirrors = os.path.join(home_dir(), ".condarc")
    if home_dir() and os.path.exists(mirrors) and "CONDARC" not in os.environ:
        settings.append("CONDARC=" + mirrors)
    conda = next(filter(None, map(which, CONDA_PROGRAMS)))
    create = [conda, "create", "--yes", "--prefix", target, "--override-channels", "--channel", "conda-forge"]
    create += packages
    os.makedirs(work, exist_ok=True)
    try:
        run_step("installing from conda-forge", ["env", *settings, *create], lock_fd)
    finally:
        shutil.rmtree(work, ignore_errors=True)


def is_world_traversable(path: str) -> bool:
    """Return True if all users have search permission on every ancestor directory."""
    parent = os.path.dirname(path)
    return bool(os.stat(parent).st_mode & 0o001) and (parent == "/" or is_world_traversable(parent))
