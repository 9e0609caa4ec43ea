"""The phases of a session, and the legal moves between them (docs/internals/proxy.md).

The phase determines what happens to the client's next message. Only `SessionBase._set_phase` changes it, and replaces
the phase's data at the same time, so no data outlives its phase.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final


class Phase(IntEnum):
    """The phase of a session. The values are consecutive, because compiled code uses them as indexes."""

    TRACKING = 0
    """Messages pass through the stages of the general path. Responses may be pending."""
    FAST_READY = 1
    """Nothing is in progress, and the next batch may take the fast path without a check of the session."""
    FAST_RUNNING = 2
    """The server has the fast batch."""
    FAST_POOL_WAIT = 3
    """The fast batch waits for a pooled connection. Data: its `PoolWaiter`."""
    FAST_ADMISSION_WAIT = 4
    """The fast batch waits for admission. Data: its `AdmissionFuture`."""
    WAITING = 5
    """A task carries out a `Wait`. Data: the task."""
    STALLED = 6
    """The server must first answer everything that is pending. Data: a `StalledMessage`."""
    CHECKING = 7
    """The proxy reads the session's state from the server. Data: the `Inspection`."""
    CHECKING_AND_WAITING = 8
    """Likewise, while the next statement of a pipeline waits. Data: a `CheckAndWait`."""
    RUNNING_ALONE = 9
    """The server has a routed or retried read, behind which nothing may be pipelined."""
    CANCELING = 10
    """The throttle cancels the running statement. Data: the `ThrottleCancellation`."""
    DISCARDING = 11
    """A batch has failed in the proxy, and its messages are discarded up to Sync. Data: the `RejectedBatch`."""
    RESOLVING = 12
    """A task finds out what has become of a lost server or commit. Data: the task."""
    ENDING = 13
    """The client's next message is answered with a fatal error. Data: the `ErrorReport`."""
    CLOSED = 14
    """The session has ended."""


MOVES: Final[Mapping[Phase, Mapping[Phase, str]]] = {
    Phase.TRACKING: {
        Phase.FAST_READY: "input, nothing in progress",
        Phase.FAST_RUNNING: "read sent to a standby",
        Phase.WAITING: "Wait",
        Phase.STALLED: "Stall",
        Phase.CHECKING: "state may have changed",
        Phase.RUNNING_ALONE: "routed or retried read sent",
        Phase.CANCELING: "limit exceeded",
        Phase.DISCARDING: "batch rejected or lost",
        Phase.RESOLVING: "server lost, facts missing",
        Phase.ENDING: "idle transaction lost",
        Phase.CLOSED: "end",
    },
    Phase.FAST_READY: {
        Phase.FAST_RUNNING: "sent",
        Phase.FAST_POOL_WAIT: "no connection",
        Phase.FAST_ADMISSION_WAIT: "not admitted",
        Phase.WAITING: "read waits for a standby",
        Phase.TRACKING: "fall back, or change of server",
    },
    Phase.FAST_RUNNING: {
        Phase.FAST_READY: "answered",
        Phase.TRACKING: "fall back, or standby answered",
        Phase.RUNNING_ALONE: "fall back on a standby",
    },
    Phase.FAST_POOL_WAIT: {
        Phase.FAST_RUNNING: "sent",
        Phase.FAST_ADMISSION_WAIT: "not admitted",
        Phase.TRACKING: "fall back, or rejected",
    },
    Phase.FAST_ADMISSION_WAIT: {
        Phase.FAST_RUNNING: "sent",
        Phase.FAST_POOL_WAIT: "no connection",
        Phase.TRACKING: "fall back, or rejected",
    },
    Phase.WAITING: {
        Phase.TRACKING: "wait ended",
        Phase.CHECKING_AND_WAITING: "state may have changed",
        Phase.CLOSED: "end",
    },
    Phase.STALLED: {
        Phase.TRACKING: "answered or lost",
        Phase.CHECKING: "answered, state may have changed",
        Phase.CLOSED: "end",
    },
    Phase.CHECKING: {Phase.TRACKING: "check ended", Phase.CLOSED: "end"},
    Phase.CHECKING_AND_WAITING: {Phase.WAITING: "check ended", Phase.CHECKING: "wait ended", Phase.CLOSED: "end"},
    Phase.RUNNING_ALONE: {Phase.TRACKING: "answered or lost", Phase.CLOSED: "end"},
    Phase.CANCELING: {Phase.TRACKING: "answered or lost", Phase.CLOSED: "end"},
    Phase.DISCARDING: {Phase.TRACKING: "Sync", Phase.CLOSED: "end"},
    Phase.RESOLVING: {Phase.TRACKING: "facts established", Phase.CLOSED: "end"},
    Phase.ENDING: {Phase.CLOSED: "end"},
    Phase.CLOSED: {},
}
"""For each phase, those that may follow it, with the cause of the move."""

FAST_BATCH_PHASES: Final = frozenset((Phase.FAST_RUNNING, Phase.FAST_POOL_WAIT, Phase.FAST_ADMISSION_WAIT))
"""A batch is in progress of which the trackers know nothing."""
FORWARDING_PHASES: Final = FAST_BATCH_PHASES | {Phase.FAST_READY, Phase.TRACKING}
"""The general path has no work of its own to finish."""
READING_PHASES: Final = frozenset((Phase.TRACKING, Phase.DISCARDING, Phase.ENDING))
"""The general path processes client messages. In its other phases, it buffers them."""
SERVER_BOUND_PHASES: Final = frozenset((Phase.FAST_READY, Phase.RUNNING_ALONE, Phase.CANCELING))
"""These end when the general path attaches or detaches a server."""


class IllegalMoveError(RuntimeError):
    """A move that `MOVES` does not list, which is a bug in the proxy."""

    def __init__(self, source: Phase, target: Phase) -> None:
        super().__init__(f"session cannot move from phase {source.name} to {target.name}")
