"""Definitions of the server and host metrics, and the accumulation of PostgreSQL's counters."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from holdfast.api.monitoring.exposition import Metric


class Reading(NamedTuple):
    """One value of the metric ``holdfast_node_<name>``."""

    name: str
    value: float | None
    labels: tuple[str, ...] = ()
    source: str = ""
    """The part of a counter that can be reset on its own, such as one database."""


class CounterTotals:
    """Sums that only increase.

    A plain sum over databases decreases when one is dropped or its statistics are reset. Prometheus takes that for a
    restart from zero, and reports the whole remaining sum as one increase.
    """

    def __init__(self) -> None:
        self._previous: dict[tuple[str, tuple[str, ...], str], float] = {}
        self._totals: dict[tuple[str, tuple[str, ...]], float] = {}

    def add(self, readings: Iterable[Reading]) -> list[Reading]:
        """Return the gauges among ``readings``, and each counter's increase since the first call."""
        previous = self._previous
        self._previous = {}
        gauges = []
        for reading in readings:
            name, value, labels, source = reading
            if not name.endswith("_total"):
                gauges.append(reading)
            elif value is not None:
                before = previous.get((name, labels, source), 0 if previous else value)
                increase = value - before if value >= before else value
                self._totals[name, labels] = self._totals.get((name, labels), 0) + increase
                self._previous[name, labels, source] = value
        return gauges + [Reading(name, total, labels) for (name, labels), total in self._totals.items()]


_DEFINITIONS: Final[Mapping[str, tuple[str, ...]]] = {
    "standby_lag_seconds": ("On the primary: replay lag of a connected standby.", "node"),
    "standby_replay_lag_bytes": ("On the primary: WAL that a connected standby has not replayed.", "node"),
    "slot_retained_bytes": ("WAL that a permanent replication slot retains.", "slot", "active"),
    "checkpoints_total": ("Checkpoints that were `timed`, or `requested` by a command or by max_wal_size.", "kind"),
    "checkpoint_write_seconds_total": ("Time that checkpoints spent writing files.",),
    "checkpoint_sync_seconds_total": ("Time that checkpoints spent synchronizing files.",),
    "wal_bytes_total": ("WAL generated.",),
    "wal_buffers_full_total": ("Writes of WAL because the WAL buffers were full.",),
    "wal_waiting_sessions": ("Sessions that wait for a write or flush of WAL.",),
    "blocks_hit_total": ("Blocks found in shared_buffers.",),
    "blocks_read_total": ("Blocks read from the operating system.",),
    "deadlocks_total": ("Deadlocks detected.",),
    "temp_bytes_total": ("Data written to temporary files.",),
    "xid_age": ("Age of the oldest unfrozen transaction ID. Writes stop near 2 billion.",),
    "multixact_age": ("Age of the oldest unfrozen multixact ID. Writes stop near 2 billion.",),
    "oldest_transaction_seconds": ("Age of the oldest open or prepared transaction of a client.",),
    "disk_size_bytes": ("Size of the data or wal volume.", "volume"),
    "disk_inodes": ("Inodes of the volume, unless its file system allocates them on demand.", "volume"),
    "disk_free_inodes": ("Free inodes of the volume, unless its file system allocates them on demand.", "volume"),
    "memory_total_bytes": ("Memory of the host, or the limit of the cgroup if that is lower.",),
    "memory_available_bytes": ("Memory that the host and the cgroup can provide without swapping.",),
    "swap_used_bytes": ("Swap space in use.",),
    "swapped_pages_total": ("Pages swapped in or out.",),
    "cpu_busy_ratio": ("Share of the host's CPU time that was not idle since the previous sample.",),
}
"""The description, followed by the label names."""


def _define_metric(name: str, description: str, *labels: str) -> Metric[Sequence[Reading]]:
    return Metric(
        f"holdfast_node_{name}",
        description,
        labels,
        lambda readings: [(*reading.labels, reading.value) for reading in readings if reading.name == name],
    )


STATISTICS_METRICS: Final = tuple(_define_metric(name, *definition) for name, definition in _DEFINITIONS.items())
