"""Compilation of the proxy into the launcher's cache: ``python -m tools.launcher.building ENV``."""

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
import time

from tools.launcher.build_cache import SOURCES, find_build_dir
from tools.launcher.environment import (
    BUILD,
    DEV,
    RETRY_S,
    ROOT,
    LauncherError,
    clean_environ,
    find_environment,
    print_status,
    python_path,
)

_FALLBACK = "the proxy runs uncompiled, which takes several times the CPU time"


def has_compiler() -> bool:
    return any(shutil.which(name) for name in ("cc", "gcc", "clang"))


def provide_compiler() -> None:
    """Install what ``packaging/build`` lacks with apt-get. Raises LauncherError if that fails or is not permitted."""
    is_present = {"gcc": has_compiler()}
    has_apt = shutil.which("apt-get")
    if has_apt:
        is_present["libc6-dev"] = os.path.exists("/usr/include/stdio.h")
        is_present["ca-certificates"] = os.path.exists("/etc/ssl/certs/ca-certificates.crt")
    missing = [package for package in is_present if not is_present[package]]
    if not missing:
        return
    if not has_apt:
        raise LauncherError("the build needs a C compiler: install one")
    names = " ".join(missing)
    if os.geteuid() != 0:
        raise LauncherError(f"the build needs further packages: as root, run apt-get install {names}")
    print_status(f"installing {names} with apt-get")
    apt = ["env", "DEBIAN_FRONTEND=noninteractive", "NEEDRESTART_SUSPEND=1", "apt-get", "--quiet"]
    subprocess.run([*apt, "update"], stdout=sys.stderr)  # an unrelated source may fail; the installation decides
    install = [*apt, "install", "--yes", "--no-remove", "--no-install-recommends", *missing]
    if subprocess.run(install, stdin=subprocess.DEVNULL, stdout=sys.stderr).returncode != 0:
        raise LauncherError(f"could not install {names}: see the output of apt-get above")


def start_build(env: str) -> None:
    """Start a background build at idle priority unless the cache is current; report if the proxy is uncompiled."""
    directory = find_build_dir(env)
    if os.path.isdir(directory):
        return
    log = directory + ".log"
    if not has_compiler():
        print_status(f"{_FALLBACK}: no C compiler was found. On Debian, install gcc and libc6-dev")
    elif os.path.exists(log) and time.time() - os.stat(log).st_mtime < RETRY_S:
        print_status(f"{_FALLBACK}: the build failed; see {log}, and remove that file to try again")
    elif not os.access(os.path.dirname(env), os.W_OK):
        print_status(f"{_FALLBACK}: {os.path.dirname(env)} is not writable")
    else:
        print_status("compiling the proxy in the background; proxies that start before it ends run uncompiled")
        # The shell exits at once, so that the command does not inherit a child process.
        command = ["/bin/sh", "-c", '"$@" &', "sh", python_path(env), "-m", "tools.launcher.building", env]
        null = subprocess.DEVNULL
        subprocess.run(
            command, stdin=null, stdout=null, stderr=null, cwd=ROOT, env=clean_environ(), start_new_session=True
        )


def build(env: str) -> None:
    """Compile the current sources unless they are cached, and remove older builds.

    Raises LauncherError if Cython cannot be installed or the compiler fails.
    """
    from tools.launcher.installing import make_environment

    directory = find_build_dir(env)
    cache = os.path.dirname(directory)
    scratch = directory + ".new"
    os.makedirs(cache, exist_ok=True)
    lock_fd = os.open(cache, os.O_RDONLY)
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX)
        if os.path.isdir(directory):
            return
        shutil.rmtree(scratch, ignore_errors=True)
        shutil.copytree(SOURCES, scratch, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
        python = python_path(find_environment((DEV, BUILD)) or make_environment(BUILD))
        command = [python, os.path.join(ROOT, "tools", "compile.py"), "--root", scratch]
        result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=clean_environ())
        if result.returncode != 0:
            raise LauncherError(result.stdout.decode(errors="replace"))
        if find_build_dir(env) == directory:  # otherwise the sources changed during the build
            os.rename(scratch, directory)
            os.utime(directory)  # the copy has the time of the source directory, and could count as the oldest build
            _remove_old_builds(cache)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
        os.close(lock_fd)


def _remove_old_builds(cache: str) -> None:
    # A few are kept for processes that are still starting, and for other clones that share the cache.
    paths = sorted((os.path.join(cache, name) for name in os.listdir(cache)), key=os.path.getmtime)
    for path in paths[:-4]:
        shutil.rmtree(path, ignore_errors=True)


def main() -> None:
    env = sys.argv[1]
    with contextlib.suppress(OSError):
        os.nice(19)
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    log = find_build_dir(env) + ".log"
    try:
        build(env)
    except (LauncherError, OSError) as error:
        with open(log, "w", encoding="utf-8") as stream:
            stream.write(f"{error}\n")


if __name__ == "__main__":
    main()
