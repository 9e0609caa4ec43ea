"""A simulated data directory: its log as records, what of it is on the disk, and where timelines branch off."""

from __future__ import annotations

from holdfast.model.lsn import Lsn, TimelineHistory, TimelineSwitch, WalPosition


class SimulatedWalRecord:
    """One record of the log; the same object wherever the log was copied to, so that logs can be compared."""

    __slots__ = ("end", "start", "started_s", "timeline", "write_id")

    def __init__(self, start: Lsn, end: Lsn, timeline: int, write_id: int, started_s: float) -> None:
        self.start = start
        self.end = end
        self.timeline = timeline
        self.write_id = write_id
        """The number of a client's write that this commits; 0 for anything else."""
        self.started_s = started_s

    def __str__(self) -> str:
        return f"write {self.write_id}" if self.write_id else f"the record at {self.start}"


class SimulatedDataDirectory:
    """What a disk holds of one PostgreSQL. A directory made anew is another object."""

    __slots__ = (
        "complete",
        "flushed_count",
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
        """False while a rewind has it half done."""
        self.wal: list[SimulatedWalRecord] = []
        self.flushed_count = 0
        """How many records survive a loss of power."""
        self.slots: set[str] = set()
        """The nodes that have a slot here; a copy has none, nor has what was rewound."""
        self.timeline = wal[0].timeline
        self.history: TimelineHistory = ()
        self.writes: dict[int, int] = {}
        """Which clients' writes the log holds, and how long it is up to each."""
        for record in wal:
            self.append(record)
        self.flushed_count = len(wal)

    def append(self, record: SimulatedWalRecord) -> None:
        """Add a record at the end."""
        if record.timeline != self.timeline:
            self.history = (*self.history, TimelineSwitch(self.timeline, record.start))
            self.timeline = record.timeline
        self.wal.append(record)
        if record.write_id:
            self.writes[record.write_id] = len(self.wal)

    def truncate(self, count: int) -> None:
        """Keep the first ``count`` records."""
        if count == len(self.wal):
            return
        kept = self.wal[:count]
        self.wal, self.history, self.timeline, self.writes = [], (), kept[0].timeline, {}
        for record in kept:
            self.append(record)
        self.flushed_count = min(self.flushed_count, count)

    def durable_writes(self) -> set[int]:
        """The clients' writes that survive a loss of power."""
        return {write_id for write_id, count in self.writes.items() if count <= self.flushed_count}

    def end_lsn(self) -> Lsn:
        """Where the written log ends."""
        return self.wal[-1].end

    def flushed_position(self) -> WalPosition:
        """Where the flushed log ends."""
        last = self.wal[self.flushed_count - 1]
        return WalPosition(last.timeline, last.end)

    def history_before(self, timeline: int) -> TimelineHistory:
        """The timelines before one that this log has come through."""
        return self.history if timeline == self.timeline else tuple(s for s in self.history if s.timeline < timeline)

    def common_prefix_length(self, other: SimulatedDataDirectory) -> int:
        """How many records both logs begin with."""
        count = min(len(self.wal), len(other.wal))
        while count and self.wal[count - 1] is not other.wal[count - 1]:
            count -= 1
        return count
