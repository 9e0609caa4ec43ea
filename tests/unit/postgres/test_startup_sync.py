"""The conditions under which syncfs may replace an fsync of each file."""

from pathlib import Path

import pytest

from holdfast.postgres.startup_sync import is_syncfs_durable

DIRECTORIES = [Path("/srv/data"), Path("/wal/main"), Path("/tablespace")]


@pytest.mark.parametrize(
    ("mounts", "kernel_release", "is_durable"),
    [
        ({"/": "ext4"}, "6.1.0-18-amd64", True),
        ({"/": "overlay", "/srv/data": "xfs", "/wal": "ext4", "/tablespace": "xfs"}, "5.10.0", True),
        ({"/": "ext4", "/srv/data2": "nfs4"}, "5.8.0", True),
        ({"/": "ext4"}, "5.4.0-150-generic", False),
        ({"/": "ext4"}, "unknown", False),
        ({"/": "ext4", "/wal": "nfs4"}, "6.1.0", False),
        ({"/": "ext4", "/tablespace": "fuse.glusterfs"}, "6.1.0", False),
        ({"/": "ext4", "/srv/data/pg_wal": "ext4"}, "6.1.0", False),
        ({}, "6.1.0", False),
    ],
)
def test_syncfs_needs_known_file_systems_without_nested_mounts(
    mounts: dict[str, str], kernel_release: str, is_durable: bool
) -> None:
    types = {Path(mount_point): kind for mount_point, kind in mounts.items()}
    assert is_syncfs_durable(DIRECTORIES, types, kernel_release) is is_durable
