"""Defaults of PostgreSQL's parameters that depend on the host (docs/admin/sizing.md)."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from holdfast.core.model.formatting import format_bytes

SIZING_PARAMETER: Final = "holdfast.sizing"
"""The parameter that enables these defaults. It is in ``postgresql.conf`` of a new cluster, and so in every copy."""

_MIB: Final = 1024**2
_PARALLEL_WORKERS_MAX: Final = 24
_OTHER_WORKERS: Final = 8
"""PostgreSQL's default for all workers, which remains available to logical replication and extensions."""


@dataclass(frozen=True, slots=True)
class ServerCapacity:
    """The resources of one server, within the limits of its control group and its settings."""

    memory_bytes: int
    cpus: float
    wal_volume_bytes: int
    """0 if the file system reports no size."""


@dataclass(frozen=True, slots=True)
class SizedParameter:
    """A default in PostgreSQL's syntax, with its reason."""

    name: str
    value: str
    reason: str


def size_shared_buffers_mib(memory_bytes: int) -> int:
    """Return the starting value that the PostgreSQL manual recommends in "Resource Consumption"."""
    return max(16, memory_bytes // 4 // _MIB)


def size_server(capacity: ServerCapacity, max_connections: int, wal_segment_mib: int) -> tuple[SizedParameter, ...]:
    """Return the defaults. Of the limits that a standby needs as high as its primary, none depends on the host."""
    return (
        *_size_memory(capacity.memory_bytes, max_connections),
        *_size_wal(capacity.wal_volume_bytes, wal_segment_mib),
        *_size_parallelism(capacity.cpus),
    )


def _size_memory(memory_bytes: int, max_connections: int) -> Iterator[SizedParameter]:
    memory_mib = memory_bytes // _MIB
    memory = f"{format_bytes(memory_bytes)} of memory"
    yield SizedParameter("shared_buffers", f"{size_shared_buffers_mib(memory_bytes)}MB", f"1/4 of {memory}")
    yield SizedParameter("effective_cache_size", f"{memory_mib * 3 // 4}MB", f"3/4 of {memory}")
    yield _bound("maintenance_work_mem", memory_mib // 16, 16, 1024, f"1/16 of {memory}")
    reason = f"1/4 of {memory}, divided among {max_connections} connections"
    yield _bound("work_mem", memory_mib // 4 // max(1, max_connections), 4, 64, reason)


def _size_wal(volume_bytes: int, segment_mib: int) -> Iterator[SizedParameter]:
    if not volume_bytes:
        return
    volume_mib = volume_bytes // _MIB
    volume = f"the WAL volume of {format_bytes(volume_bytes)}"
    # The server does not start with less than two segments. The upper bound limits the time of a crash recovery.
    least_mib = max(96, 2 * segment_mib)
    yield _bound("max_wal_size", volume_mib // 16, least_mib, 8192, f"1/16 of {volume}")
    yield _bound("wal_keep_size", volume_mib // 64, 32, 256, f"1/64 of {volume}")
    # A large volume usually holds much data too, so a failed standby must not claim a quarter of it.
    if volume_mib // 10 > 4096:
        yield _bound("max_slot_wal_keep_size", volume_mib // 10, 4096, 65536, f"1/10 of {volume}")
    else:
        yield _bound("max_slot_wal_keep_size", volume_mib // 4, 2 * least_mib, 4096, f"1/4 of {volume}")


def _size_parallelism(cpus: float) -> Iterator[SizedParameter]:
    reason = "equal on all nodes, because a standby needs the primary's value"
    yield SizedParameter("max_worker_processes", str(_PARALLEL_WORKERS_MAX + _OTHER_WORKERS), reason)
    yield _bound("max_parallel_workers", int(cpus), 1, _PARALLEL_WORKERS_MAX, f"the number of CPUs ({cpus:g})", "")
    for name in ("max_parallel_workers_per_gather", "max_parallel_maintenance_workers"):
        yield _bound(name, int(cpus / 2), 0, 4, f"half the number of CPUs ({cpus:g})", "")


def _bound(name: str, amount: int, least: int, most: int, reason: str, unit: str = "MB") -> SizedParameter:
    value = f"{min(max(amount, least), most)}{unit}"
    if not least <= amount <= most:
        reason += f", but at {'least' if amount < least else 'most'} {value}"
    return SizedParameter(name, value, reason)
