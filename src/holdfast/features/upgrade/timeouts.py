"""Timeouts and intervals that several modules of this feature share. They are not settings."""

from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True, slots=True)
class UpgradeCopyTimeouts:
    """Limits of the preflight and the physical copy of a major upgrade. They are not settings."""

    lock_timeout_ms: ClassVar[int] = 10_000
    extension_lock_timeout_ms: ClassVar[int] = 1000
    """Time for which clients may queue behind the update of an extension."""
    agent_start_timeout_ms: ClassVar[int] = 30_000
    """Time for which the preflight waits for the target's etcd and agents."""
    poll_interval_ms: ClassVar[int] = 250
    follow_interval_ms: ClassVar[int] = 2000
    """Interval at which the source releases the WAL that the copy has received."""


@dataclass(frozen=True, slots=True)
class InPlaceUpgradeTimeouts:
    """Limits of a major upgrade in place. They are not settings."""

    min_conversion_s: ClassVar[float] = 120.0
    estimate_factor: ClassVar[int] = 10
    """A conversion is abandoned after this multiple of its estimate, but not before ``min_conversion_s``."""
    restart_s: ClassVar[float] = 5.0
    """The part of the estimate for stopping and starting the servers, which the rehearsal does not measure."""
    settle_s: ClassVar[float] = 120.0
    """Time without progress for which the command waits for the servers to return."""
    silence_s: ClassVar[float] = 15.0
    """Time for which it waits for an agent that has stopped responding."""
    poll_s: ClassVar[float] = 0.25


@dataclass(frozen=True, slots=True)
class CutoverTimeouts:
    """Limits of the logical replication and the cutover of a major upgrade. They are not settings."""

    max_stall_ms: int = 3000
    """Default time after which an attempt to switch clusters is given up, if necessary by an agent."""
    cutover_timeout_s: int = 60
    """Default time for which a cutover waits for a low lag and makes further attempts."""
    retry_interval_ms: int = 1000
    lock_timeout_ms: int = 100
    """Time for which clients may have to queue behind a request for a lock."""
    lock_retry_ms: int = 200
    lock_wait_ms: int = 60_000
    """Time for which such a request is repeated."""
    poll_interval_ms: int = 250
    settle_interval_ms: int = 2000
    """Interval at which an agent applies the DCS record to its fence and advances the idle slots."""
    settle_timeout_ms: int = 30_000
    primary_wait_ms: int = 30_000
    slot_copy_wait_ms: int = 120_000
    """Time for which `start` waits for the standbys to copy the slots, which may need their restart."""
    stalled_ms: int = 300_000
    """Time without progress after which a subscription counts as stopped. One large transaction makes none."""
