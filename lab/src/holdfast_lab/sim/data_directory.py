"""Simulated data directory: WAL records, flush position and timeline history."""

from holdfast.core.model.lsn import Lsn, TimelineHistory, TimelineSwitch, WalPosition


class SimulatedWalRecord:
    """A WAL record. Copies of the WAL share record objects, so they can be compared by identity."""

    __slots__ = ("end", "start", "started_s", "timeline", "write_id")

    def __init__(self, start: Lsn, end: Lsn, timeline: int, write_id: int, started_s: float) -> None:
        self.start = start
        self.end = end
        self.timeline = timeline
        self.write_id = write_id
        """ID of the client write that this record commits, or 0."""
        self.started_s = started_s

    def __str__(self) -> str:
        return f"write {self.write_id}" if self.write_id else f"the record at {self.start}"


class SimulatedDataDirectory:
    """On-disk state of one server. Reinitializing a node creates a new object."""

    __slots__ = (
        "can_stream",
        "complete",
        "defect",
        "flushed_count",
        "has_foreign_wal",
        "history",
        "incarnation",
        "slots",
        "system_identifier",
        "timeline",
        "wal",
        "writes",
    )

    def __init__(self, system_identifier: str, wal: list[SimulatedWalRecord], incarnation: str | None) -> None:
        self.system_identifier = system_identifier
        self.incarnation = incarnation
        self.complete = True
        """False during a rewind."""
        self.has_foreign_wal = False
        self.defect: str | None = None
        """The part that fails because the files are damaged; see `SimulatedPostgres.has_defect`."""
        self.can_stream = True
        """False once the other nodes have removed the WAL that this directory needs next."""
        self.wal: list[SimulatedWalRecord] = []
        self.flushed_count = 0
        """Number of records that survive a power loss."""
        self.slots: set[str] = set()
        """Nodes that have a replication slot here. Cloning and rewinding leave none."""
        self.timeline = wal[0].timeline
        self.history: TimelineHistory = ()
        self.writes: dict[int, int] = {}
        """For each client write, the number of WAL records up to and including it."""
        for record in wal:
            self.append(record)
        self.flushed_count = len(wal)

    def append(self, record: SimulatedWalRecord) -> None:
        if record.timeline != self.timeline:
            self.history = (*self.history, TimelineSwitch(self.timeline, record.start))
            self.timeline = record.timeline
        self.wal.append(record)
        if record.write_id:
            self.writes[record.write_id] = len(self.wal)

    def truncate(self, count: int) -> None:
        if count == len(self.wal):
            return
        kept = self.wal[:count]
        self.wal = []
        self.history = ()
        self.timeline = kept[0].timeline
        self.writes = {}
        for record in kept:
            self.append(record)
        self.flushed_count = min(self.flushed_count, count)

    def take_snapshot(self) -> SimulatedDataDirectory:
        """Return a copy of what would survive a power loss now."""
        copy = SimulatedDataDirectory(self.system_identifier, self.wal[: self.flushed_count], self.incarnation)
        copy.complete = self.complete
        copy.has_foreign_wal = self.has_foreign_wal
        copy.slots = set(self.slots)
        return copy

    def durable_writes(self) -> set[int]:
        return {write_id for write_id, count in self.writes.items() if count <= self.flushed_count}

    def end_lsn(self) -> Lsn:
        return self.wal[-1].end

    def flushed_position(self) -> WalPosition:
        last = self.wal[self.flushed_count - 1]
        return WalPosition(last.timeline, last.end)

    def history_before(self, timeline: int) -> TimelineHistory:
        """Return the timeline switches that precede `timeline`."""
        return self.history if timeline == self.timeline else tuple(s for s in self.history if s.timeline < timeline)

    def common_prefix_length(self, other: SimulatedDataDirectory) -> int:
        count = min(len(self.wal), len(other.wal))
        while count and self.wal[count - 1] is not other.wal[count - 1]:
            count -= 1
        return count
