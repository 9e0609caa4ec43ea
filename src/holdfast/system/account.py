"""The operating system user that runs PostgreSQL when Holdfast runs as root."""

from __future__ import annotations

import os
import pwd
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError


@dataclass(frozen=True, slots=True)
class OsUser:
    """A passwd entry."""

    name: str
    uid: int
    gid: int


def is_running_as(name: str) -> bool:
    try:
        return pwd.getpwuid(os.geteuid()).pw_name == name
    except KeyError:
        return False


def refuse_root(*paths: Path | None) -> None:
    """Raise `ConfigurationError` if this process is root, and one of the paths belongs to another user.

    That user could redirect root's writes with a link, and could not use the files that root creates.
    """
    if os.geteuid() != 0:
        return
    for path in filter(None, paths):
        try:
            uid = path.lstat().st_uid or path.stat().st_uid
        except (FileNotFoundError, NotADirectoryError):
            continue
        if uid != 0:
            owner = f"'#{uid}'"
            with suppress(KeyError):
                owner = pwd.getpwuid(uid).pw_name
            raise ConfigurationError(f"{path} belongs to {owner}: run this command with `sudo -u {owner}`")


def resolve_os_user(os_user: str | None) -> OsUser | None:
    """Return None unless running as root; otherwise ``os_user``, or by default ``postgres`` or ``nobody``.

    Raises `ConfigurationError` if ``os_user`` is root or unknown, and `HostEnvironmentError` if no default exists.
    """
    if os.geteuid() != 0:
        return None
    for name in (os_user,) if os_user else ("postgres", "nobody"):
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            continue
        if entry.pw_uid == 0:
            raise ConfigurationError(f"postgres.os_user = {name!r} is root, and PostgreSQL refuses to run as root")
        return OsUser(entry.pw_name, entry.pw_uid, entry.pw_gid)
    if os_user:
        raise ConfigurationError(f"postgres.os_user = {os_user!r} does not exist: create it, or name another user")
    raise HostEnvironmentError(
        "running as root, but no unprivileged user was found for PostgreSQL: create one and set postgres.os_user"
    )
