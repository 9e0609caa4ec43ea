"""Checks that the host can run a sandbox: OS user, directory, free space and ports."""

import os
import pwd
import shutil
import subprocess
import tempfile
from pathlib import Path

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system import linux
from holdfast_lab.sandbox.layout import ClusterFile, ClusterLayout
from holdfast_lab.sandbox.ports import is_port_free

SPACE_PER_NODE_BYTES = 150 * 2**20
"""A new data directory takes about 40 MB, plus 16 MB for each WAL segment."""


def check_system() -> None:
    """Raise `HostEnvironmentError` unless pidfd_open(2) and /proc are available."""
    try:
        os.close(linux.pidfd_open(os.getpid()))
        Path("/proc/self/stat").read_text()
    except OSError as error:
        raise HostEnvironmentError(
            f"Holdfast needs Linux 5.3 or newer with /proc ({error}): in a chroot, `mount -t proc proc /proc` there"
        ) from error


def find_server_user() -> str | None:
    """Return an unprivileged user for the servers if running as root, which PostgreSQL refuses; otherwise None.

    Raises `HostEnvironmentError` if there is no such user.
    """
    if os.geteuid() != 0:
        return None
    for name in ("postgres", "nobody"):
        try:
            if pwd.getpwnam(name).pw_uid != 0:
                return name
        except KeyError:
            continue
    raise HostEnvironmentError(
        "PostgreSQL cannot run as root, and neither the user `postgres` nor `nobody` exists: "
        "run Holdfast as an ordinary user, or create one with `useradd --system postgres`"
    )


def get_owner_ids(os_user: str | None) -> tuple[int, int] | None:
    """Return the (uid, gid) of the servers' user, or None if they run as the current user."""
    if os_user is None or os.geteuid() != 0:
        return None
    try:
        entry = pwd.getpwnam(os_user)
    except KeyError:
        raise HostEnvironmentError(f"the cluster's server user {os_user!r} does not exist") from None
    return entry.pw_uid, entry.pw_gid


def get_current_user() -> str:
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return str(os.geteuid())


def _find_existing_ancestor(path: Path) -> Path:
    while not path.exists():
        path = path.parent
    return path


def can_enter(directory: Path, os_user: str | None) -> bool:
    """Return whether the servers' user can enter a directory, by trying it as that user."""
    owner = get_owner_ids(os_user)
    if owner is None:
        return os.access(directory, os.X_OK)
    attempt = subprocess.run(
        ["/bin/sh", "-c", 'cd "$1"', "sh", str(directory)],
        user=owner[0],
        group=owner[1],
        extra_groups=[],
        cwd="/",
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    return attempt.returncode == 0


def check_directory(directory: Path, nodes: int, os_user: str | None) -> None:
    """Raise `HostEnvironmentError` unless ``directory`` is accessible and has space for ``nodes`` servers."""
    base = _find_existing_ancestor(directory)
    if not os.access(base, os.W_OK | os.X_OK):
        raise HostEnvironmentError(
            f"--dir {directory}: {base} is not writable for {get_current_user()}: choose another --dir"
        )
    if not can_enter(base, os_user):
        raise HostEnvironmentError(
            f"--dir {directory}: the server user {os_user} cannot enter {base}: "
            "choose a directory that all users can enter, such as --dir /var/lib/holdfast-data, "
            "or run Holdfast as an ordinary user"
        )
    needed = nodes * SPACE_PER_NODE_BYTES
    free = shutil.disk_usage(base).free
    if free < needed:
        raise HostEnvironmentError(
            f"--dir {directory}: {free // 2**20} MB are free there, {nodes} nodes need {needed // 2**20} MB: "
            "free some space, or choose another --dir"
        )


def make_temporary_root(nodes: int, os_user: str | None) -> Path:
    """Create a directory for a temporary cluster in the first suitable location."""
    problem: HostEnvironmentError | None = None
    for base in dict.fromkeys((tempfile.gettempdir(), "/var/tmp", "/tmp")):
        try:
            check_directory(Path(base), nodes, os_user)
        except HostEnvironmentError as error:
            problem = problem or error
            continue
        root = Path(tempfile.mkdtemp(prefix="holdfast-demo-", dir=base))
        if os_user is not None:
            root.chmod(0o711)
        return root
    reason = str(problem).removeprefix("--dir ")
    raise HostEnvironmentError(f"no usable directory for a temporary cluster: {reason}; set TMPDIR or --dir")


def check_ports(layout: ClusterLayout, file: ClusterFile) -> None:
    """Raise `HostEnvironmentError` if another program listens on a port of the stopped cluster."""
    for label, port in file.ports.iter_labelled():
        if is_port_free(port):
            continue
        fix = "stop that program, or choose another with --port" if label == "ports.write" else "stop that program"
        raise HostEnvironmentError(
            f"port {port} ({label} in {layout.cluster_file}) is in use by another program: {fix}, or edit that file"
        )


def get_private_copy_dir(layout: ClusterLayout) -> Path:
    """Return the directory for copies of server programs that the servers' user cannot read in place."""
    if os.geteuid() == 0:
        cache = Path("/var/cache/holdfast")
        try:
            cache.mkdir(mode=0o755, parents=True, exist_ok=True)
        except OSError:
            return layout.root / "servers"
        return cache
    return layout.root / "servers"
