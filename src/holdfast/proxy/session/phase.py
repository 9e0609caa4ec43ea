"""The states of a session's input, and the legal moves between them (docs/internals/proxy.md).

The phase determines what happens to the client's next message. Only `Session._move_to` changes it, and replaces the
phase's data at the same time, so no data outlives its phase.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final


class Phase(Enum):
    """The phase of a session."""

    TRACKING = auto()
    """Messages take the fast path or pass through the stages, unless a state check is running."""
    WAITING = auto()
    """A task carries out a `Wait`. Data: the task."""
    STALLED = auto()
    """The server must first answer everything that is pending. Data: a `StalledMessage`."""
    RUNNING_ALONE = auto()
    """The server has a routed or retried read, behind which nothing may be pipelined."""
    CANCELING = auto()
    """The throttle cancels the running statement. Data: the `ThrottleCancellation`."""
    DISCARDING = auto()
    """A batch has failed in the proxy, and its messages are discarded up to Sync. Data: the `RejectedBatch`."""
    RESOLVING = auto()
    """A task finds out what has become of a lost server or commit. Data: the task."""
    ENDING = auto()
    """The client's next message is answered with a fatal error. Data: the `ErrorReport`."""
    CLOSED = auto()
    """The session has ended."""


MOVES: Final[Mapping[Phase, Mapping[Phase, str]]] = {
    Phase.TRACKING: {
        Phase.WAITING: "Wait",
        Phase.STALLED: "Stall",
        Phase.RUNNING_ALONE: "routed or retried read sent",
        Phase.CANCELING: "limit exceeded",
        Phase.DISCARDING: "batch rejected or lost",
        Phase.RESOLVING: "server lost, facts missing",
        Phase.ENDING: "idle transaction lost",
        Phase.CLOSED: "end",
    },
    Phase.WAITING: {Phase.TRACKING: "wait ended", Phase.CLOSED: "end"},
    Phase.STALLED: {Phase.TRACKING: "answered or lost", Phase.CLOSED: "end"},
    Phase.RUNNING_ALONE: {Phase.TRACKING: "answered or lost", Phase.CLOSED: "end"},
    Phase.CANCELING: {Phase.TRACKING: "answered or lost", Phase.CLOSED: "end"},
    Phase.DISCARDING: {Phase.TRACKING: "Sync", Phase.CLOSED: "end"},
    Phase.RESOLVING: {Phase.TRACKING: "facts established", Phase.CLOSED: "end"},
    Phase.ENDING: {Phase.CLOSED: "end"},
    Phase.CLOSED: {},
}
"""For each phase, those that may follow it, with the cause of the move."""

READING_PHASES: Final = frozenset((Phase.TRACKING, Phase.DISCARDING, Phase.ENDING))
"""The general path processes client messages. In its other phases, it buffers them."""
SERVER_BOUND_PHASES: Final = frozenset((Phase.RUNNING_ALONE, Phase.CANCELING))
"""These end when the general path attaches or detaches a server."""


class IllegalMoveError(RuntimeError):
    """A move that `MOVES` does not list, or any move beside a fast batch, which is a bug in the proxy."""

    def __init__(self, source: Phase, target: Phase) -> None:
        super().__init__(f"session cannot move from phase {source.name} to {target.name}")
