"""Snapshots of the volume that holds a host's data directory and its agent's state."""

import shutil

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR

_SNAPSHOT_DIR = "/var/snapshot"
# Suspending the server for the copy would cause a failover. As in a base backup, recovery makes the copy consistent,
# because it has the control file from before the data files, and the WAL from after them.
_COPY = f"""
copy() {{ tar -C {VOLUME_DIR} -c "$@" | tar -C {_SNAPSHOT_DIR} -x; }}
mkdir {_SNAPSHOT_DIR}
copy ./data/global/pg_control
copy --exclude=./data/global/pg_control --exclude=./data/pg_wal .
copy ./data/pg_wal
"""


def take_snapshot(host: Host) -> None:
    """Copy the volume of a running host, including its lock files. Raises `HostEnvironmentError`."""
    host.run(_COPY)


def restore_snapshot(host: Host) -> None:
    """Replace the volume with its snapshot. Raises `FaultInjectionError` if the host has power."""
    if host.is_on:
        raise FaultInjectionError(f"could not restore the snapshot of {host.name}: the host has power")
    shutil.rmtree(host.path(VOLUME_DIR))
    host.path(_SNAPSHOT_DIR).rename(host.path(VOLUME_DIR))
