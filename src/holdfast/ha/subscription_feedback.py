"""The decision when a primary's apply workers may confirm their positions to their publishers.

The publisher of a logical replication subscription does not send a confirmed transaction again. A transaction that is
confirmed before the quorum has it would therefore be lost in a failover.
"""

from enum import Enum, auto


class ApplyState(Enum):
    """Replication of the transactions that subscriptions have applied."""

    REPLICATED = auto()
    """Feedback may resume."""
    IN_TRANSIT = auto()
    STALLED = auto()
    """Feedback must be suspended, because a worker that restarts would confirm what the quorum lacks."""


class ApplyTracker:
    """Comparison of the subscriptions' commits with the quorum LSN of one primary."""

    def __init__(self, stall_timeout_ms: int) -> None:
        self._stall_timeout_ms = stall_timeout_ms
        self.quorum_lsn = 0
        """The highest quorum LSN observed. A standby that disconnects keeps its WAL."""
        self._awaited_lsn: int | None = None
        self._awaited_since_ms = 0

    def reset(self) -> None:
        """Forget all observations."""
        self.quorum_lsn = 0
        self._awaited_lsn = None

    def observe(self, commit_lsn: int, quorum_lsn: int, now_ms: int) -> ApplyState:
        """Record the local LSN of the last applied commit at a monotonic time, and return the state.

        A busy subscription always has a commit in transit, so the state is that of an earlier call's commit.
        """
        self.quorum_lsn = max(self.quorum_lsn, quorum_lsn)
        if self._awaited_lsn is None:
            state = ApplyState.IN_TRANSIT
        elif self._awaited_lsn <= self.quorum_lsn:
            state = ApplyState.REPLICATED
        elif now_ms - self._awaited_since_ms < self._stall_timeout_ms:
            return ApplyState.IN_TRANSIT
        else:
            return ApplyState.STALLED
        self._awaited_lsn = commit_lsn
        self._awaited_since_ms = now_ms
        return state
