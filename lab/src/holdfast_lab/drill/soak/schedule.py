"""The faults and operations of a run, as a function of its seed."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Fault(StrEnum):
    """A failure that the drill injects and later removes."""

    CRASH = "crash"
    FREEZE = "freeze"
    PARTITION = "partition"
    POWER_LOSS = "power loss"
    FULL_DISK = "full disk"
    CPU_STARVATION = "CPU starvation"
    SNAPSHOT_ROLLBACK = "snapshot rollback"


class Operation(StrEnum):
    """Planned work, which is repeated until it succeeds."""

    SWITCHOVER = "switchover"
    BACKUP = "backup"
    MIGRATION = "migration"
    PARAMETER_CHANGE = "parameter change"
    REINITIALIZATION = "reinitialization"
    MEMBERSHIP = "addition and removal of a node"
    CERTIFICATE_RENEWAL = "certificate renewal"
    PROXY_RESTART = "proxy restart"


Kind = Fault | Operation
ALL_KINDS: Final[tuple[Kind, ...]] = (*Fault, *Operation)
KINDS_WITHOUT_RESTART: Final = (
    Operation.BACKUP,
    Operation.MIGRATION,
    Operation.PARAMETER_CHANGE,
    Operation.CERTIFICATE_RENEWAL,
)
_GROUP_SIZE: Final = 3
_GROUP_INTERVAL_S: Final = 90
_GROUP_SPREAD_S: Final = 12
_KILL_PROBABILITY: Final = 1 / 3


@dataclass(frozen=True, slots=True)
class ScheduledEvent:
    """One fault or operation."""

    at_s: float
    kind: Kind
    target: int
    """0 for the primary at that time, and 1 or 2 for a standby. Not every kind has a target."""
    duration_s: float
    """The length of a fault. For an operation, the time after which its first command is killed, or 0."""

    def __str__(self) -> str:
        target = f"standby {self.target}" if self.target else "the primary"
        if isinstance(self.kind, Fault):
            return f"{self.at_s:g} s: {self.kind} of {target} for {self.duration_s:g} s"
        return f"{self.at_s:g} s: {self.kind}" + (f", killed after {self.duration_s:g} s" if self.duration_s else "")


def build_schedule(seed: int, minutes: int, kinds: Sequence[Kind] = ALL_KINDS) -> list[ScheduledEvent]:
    """Return events in the order of their start, in groups that overlap. All kinds occur equally often."""
    rng = random.Random(seed)
    upcoming = _shuffle_repeatedly(kinds, rng)
    events = []
    for group_s in range(0, 60 * minutes, _GROUP_INTERVAL_S):
        for _ in range(_GROUP_SIZE):
            kind = next(upcoming)
            duration_s = 0.0
            if isinstance(kind, Fault):
                duration_s = rng.uniform(3, 25)
            elif rng.random() < _KILL_PROBABILITY:
                duration_s = rng.uniform(1, 8)
            at_s = group_s + rng.uniform(0, _GROUP_SPREAD_S)
            events.append(ScheduledEvent(round(at_s, 1), kind, rng.choice((0, 0, 1, 2)), round(duration_s, 1)))
    return sorted(events, key=lambda event: event.at_s)


def _shuffle_repeatedly(kinds: Sequence[Kind], rng: random.Random) -> Iterator[Kind]:
    while True:
        yield from rng.sample(kinds, len(kinds))
