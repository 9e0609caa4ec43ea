"""The operating system user that runs PostgreSQL when Holdfast runs as root."""

import errno
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError

_SERVER_USER = "postgres"
_INSTALLED_CONFIG = Path("/etc/holdfast")
_MAX_LINKS = 40
"""See path_resolution(7)."""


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


def _split_untrusted(path: Path, links_left: int = _MAX_LINKS) -> tuple[Path, ...]:
    """Split a path after the first component that postgres owns. Return nothing if none is, or if this is not root.

    Nothing beyond that component is examined, because postgres could change it afterwards.
    """
    if os.geteuid() != 0 or not links_left:
        return ()
    with suppress(KeyError, OSError):
        uid = pwd.getpwnam(_SERVER_USER).pw_uid
        path = path.absolute()
        for head in (*reversed(path.parents), path):
            status = head.lstat()
            if status.st_uid == uid:
                return head, path.relative_to(head)
            if stat.S_ISLNK(status.st_mode):
                return _split_untrusted(head.parent / head.readlink() / path.relative_to(head), links_left - 1)
    return ()


@contextmanager
def confine(path: Path) -> Iterator[Path]:
    """Yield a name for reading a file, with which root follows no link that postgres can make. Raises `OSError`."""
    if not (untrusted := _split_untrusted(path)):
        yield path
        return
    head, rest = untrusted
    with ExitStack() as stack:
        descriptor: int | None = None
        for name in (str(head), *rest.parts):
            if name == ".." or stat.S_ISLNK(os.lstat(name, dir_fd=descriptor).st_mode):
                raise PermissionError(errno.EACCES, f"root follows no link that {_SERVER_USER} can change", str(path))
            descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=descriptor)
            stack.callback(os.close, descriptor)
        yield Path(f"/proc/self/fd/{descriptor}")


def read_confined(path: Path) -> str:
    """Read a UTF-8 file through `confine`. Raises `OSError` and `UnicodeError`."""
    with confine(path) as confined:
        return confined.read_text(encoding="utf-8")


@contextmanager
def act_as_author(config: Path) -> Iterator[None]:
    """Give all threads of root's process the privileges of postgres, if that user can change ``config``."""
    with ExitStack() as stack:
        if _split_untrusted(config):
            entry = pwd.getpwnam(_SERVER_USER)
            stack.callback(os.setgroups, os.getgroups())
            stack.callback(os.setegid, os.getegid())
            stack.callback(os.seteuid, 0)
            os.setgroups([])
            os.setegid(entry.pw_gid)
            os.seteuid(entry.pw_uid)
        yield


def require_own_secret(config: Path, secret: Path) -> None:
    """Raise `ConfigurationError` if postgres could use ``config`` to make root send it another user's file."""
    if not (untrusted := _split_untrusted(config)):
        return
    head, rest = untrusted
    directory = head if rest.parts else head.parent
    found = _split_untrusted(secret)
    # Elsewhere, such as in /tmp, postgres could replace the component that has been examined.
    is_beside = any(secret.absolute().is_relative_to(place) for place in (directory, config.absolute().parent))
    if not (found and is_beside and directory in (found[0], found[0].parent)):
        raise ConfigurationError(
            f"{_SERVER_USER} can change {config}, which names {secret}: run this command with `sudo -u {_SERVER_USER}`"
        )


def require_unprivileged(option: str) -> None:
    """Raise `ConfigurationError` if this process is root, which would work in a temporary server's directory.

    Both that server's user and the author of its data could redirect root's writes there.
    """
    if os.geteuid() == 0:
        raise ConfigurationError(
            f"{option} starts a server, and cannot be used by root: "
            f"run this command as another user, such as with `sudo -u {_SERVER_USER}`"
        )


def refuse_root(*paths: Path | None) -> None:
    """Raise `ConfigurationError` if this process is root, and one of the paths belongs to another user.

    That user could choose the programs that root runs, or redirect root's writes with a link, and could not use the
    files that root creates. A path below a directory of postgres counts as that user's.
    """
    if os.geteuid() != 0:
        return
    for path in filter(None, paths):
        if untrusted := _split_untrusted(path):
            raise ConfigurationError(
                f"{untrusted[0]} belongs to {_SERVER_USER}: run this command with `sudo -u {_SERVER_USER}`"
            )
        try:
            uid = path.lstat().st_uid or path.stat().st_uid
        except FileNotFoundError, NotADirectoryError:
            continue
        if uid != 0:
            owner = f"'#{uid}'"
            with suppress(KeyError):
                owner = pwd.getpwuid(uid).pw_name
            raise ConfigurationError(f"{path} belongs to {owner}: run this command with `sudo -u {owner}`")


def refuse_root_on_installed_host() -> None:
    """Raise `ConfigurationError` if root would manage a server on a host where postgres runs the services.

    Whichever file configures it, postgres could redirect root's writes in that server's directories.
    """
    if _split_untrusted(_INSTALLED_CONFIG):
        refuse_root(_INSTALLED_CONFIG)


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
