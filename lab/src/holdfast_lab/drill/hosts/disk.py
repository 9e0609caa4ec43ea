"""The files of a host: a new /etc, /var and /root, with this machine's programs mounted read-only."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

import psycopg

import holdfast
import holdfast_lab

SHARED_DIR = Path("/usr/local")
"""The only writable directory that all hosts share."""
PACKAGE_DIR = Path(holdfast.__file__).parent
LAB_DIR = Path(holdfast_lab.__file__).parent
UNIT_DIR = "etc/systemd/system"
_DIRECTORIES = ("dev", "etc/tmpfiles.d", "home", "proc", "root", "run", "sys", "usr", "var/lib", "var/log/journal")
_COPIED_FROM_ETC = (
    *("alternatives", "group", "ld.so.cache", "locale.alias", "localtime", "login.defs", "nsswitch.conf"),
    *("passwd", "protocols", "services"),
)
_ACCOUNTS = ("postgres", "holdfast-proxy", "holdfast-vip", "root")
_PAM_RULES = "auth required pam_rootok.so\naccount required pam_permit.so\nsession required pam_permit.so\n"
_MASKED_SERVICES = (
    *("console-getty", "ldconfig", "systemd-binfmt", "systemd-firstboot", "systemd-logind", "systemd-modules-load"),
    *("systemd-pstore", "systemd-sysctl", "systemd-timesyncd"),
)
"""Services that would act on the kernel of this machine, or that need a console."""


def list_program_paths(bin_dirs: Iterable[Path]) -> list[Path]:
    """Return what a host needs besides /usr to run this Holdfast, and PostgreSQL from `bin_dirs`."""
    paths = {Path(sys.prefix), Path(sys.base_prefix), PACKAGE_DIR.parent, Path(psycopg.__file__).parents[1]}
    paths.add(LAB_DIR.parent)  # the substitute service manager and the clients of drills run on hosts
    paths |= {directory.parent for directory in bin_dirs}
    if (PACKAGE_DIR.parents[1] / "pyproject.toml").exists():
        paths.add(PACKAGE_DIR.parents[1])
    if Path(sys.prefix, "holdfast-programs").is_symlink():
        paths.add(Path(sys.prefix).parent)  # the launcher's downloads and its compiled proxy
    paths |= {path.resolve() for path in paths}
    if SHARED_DIR in paths:
        paths.remove(SHARED_DIR)
        paths |= {path for path in SHARED_DIR.glob("*/*") if path.name not in ("holdfast", "etcd", "pgbackrest")}
    needed = {path for path in paths if path.exists() and not _is_on_every_host(path)}
    return sorted(path for path in needed if needed.isdisjoint(path.parents))


def _is_on_every_host(path: Path) -> bool:
    if path.is_relative_to(SHARED_DIR):
        return False
    return path == Path("/") or path.is_relative_to("/usr")


def create_disk(disk: Path, programs: Iterable[Path], environment: Mapping[str, str]) -> None:
    """Create the root directory of a host, on which every service gets the variables in `environment`."""
    directories = [disk / name for name in (*_DIRECTORIES, "etc/pam.d", UNIT_DIR)]
    subprocess.run(["install", "-d", disk, *directories], check=True)
    subprocess.run(["install", "-d", "-m", "1777", disk / "tmp", disk / "var/tmp"], check=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (disk / name).symlink_to(f"usr/{name}")
    (disk / "var/run").symlink_to("../run")
    copied = [f"/etc/{name}" for name in _COPIED_FROM_ETC if os.path.exists(f"/etc/{name}")]
    subprocess.run(["cp", "-dR", "--preserve=mode", *copied, disk / "etc"], check=True)
    if os.geteuid() != 0:
        # A user namespace has only one user ID, so all accounts are names for it.
        _write(disk / "etc/passwd", "".join(f"{name}:x:{os.geteuid()}:{os.getegid()}::/:\n" for name in _ACCOUNTS))
        _write(disk / "etc/group", "".join(f"{name}:x:{os.getegid()}:\n" for name in _ACCOUNTS))
    shutil.copy("/etc/os-release", disk / "etc")
    _write(disk / "etc/pam.d/other", _PAM_RULES)
    _prepare_first_boot(disk)
    variables = " ".join(f'"{name}={value}"' for name, value in environment.items())
    _write(disk / "etc/systemd/system.conf", f"[Manager]\nDefaultEnvironment={variables}\n")
    if any(path.parts[1] in ("home", "root") for path in programs):
        # The units hide the home directories, where an installation on a real host has no files.
        _write(disk / "etc/tmpfiles.d/provision.conf", "d /root 0755\n")
        for service in ("proxy", "vip", "witness"):
            write_drop_in(disk, service, "programs", "[Service]\nProtectHome=read-only\n")
    if any("tmp" in path.parts[1:3] for path in programs):
        write_drop_in(disk, "vip", "temporary", "[Service]\nPrivateTmp=no\n")


def copy_disk(disk: Path, system: Path) -> None:
    """Create the root directory of a host as a copy of the operating system in `system`."""
    subprocess.run(["install", "-d", disk], check=True)
    subprocess.run(["cp", "--archive", "--no-target-directory", system, disk], check=True)
    _prepare_first_boot(disk)


def _prepare_first_boot(disk: Path) -> None:
    _write(disk / "etc/machine-id", "")
    _write(disk / "etc/hosts", "127.0.0.1 localhost\n")
    for name in _MASKED_SERVICES:
        (disk / UNIT_DIR / f"{name}.service").symlink_to("/dev/null")


def write_drop_in(disk: Path, service: str, name: str, text: str) -> None:
    """Add settings to the unit ``holdfast-<service>`` without changing its file (systemd.unit(5))."""
    directory = disk / UNIT_DIR / f"holdfast-{service}.service.d"
    directory.mkdir(exist_ok=True)
    _write(directory / f"{name}.conf", text)


def _write(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o644)
