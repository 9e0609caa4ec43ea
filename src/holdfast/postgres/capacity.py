"""Measurement of the resources for which a server is sized."""

import shutil
from pathlib import Path

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.model.components import is_loopback_host
from holdfast.core.model.sizing import ServerCapacity
from holdfast.system.cgroups import count_cpus, read_memory_budget


def has_known_capacity(settings: PostgresSettings) -> bool:
    """Return False if the server has an unknown share of its host. On a loopback address, all nodes share one."""
    return settings.memory_bytes is not None or not is_loopback_host(settings.host)


def measure_capacity(settings: PostgresSettings, wal_dir: Path) -> ServerCapacity:
    """Return the resources of a server that this process starts. This blocks, and raises `OSError`."""
    memory_bytes = read_memory_budget().total_bytes
    volume_bytes = shutil.disk_usage(wal_dir).total
    return ServerCapacity(
        memory_bytes=min(memory_bytes, settings.memory_bytes or memory_bytes),
        cpus=count_cpus(),
        wal_volume_bytes=min(volume_bytes, settings.wal_volume_bytes or volume_bytes),
    )
