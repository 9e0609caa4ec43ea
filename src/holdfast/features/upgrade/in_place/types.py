"""The requests by which the command and the primary's agent direct an upgrade in place."""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from holdfast.core.model.cluster_state import ClusterStateVersion
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.json_record import JsonRecord, StrictRecord
from holdfast.core.model.lsn import Lsn
from holdfast.features.upgrade.local.types import Converted, UpgradeCheck

UPGRADE_PATH: Final = "/upgrade"
PACKAGE_PATH: Final = "/upgrade/package"


class UpgradeOperation(StrEnum):
    """The work that an agent does for an upgrade. It runs one operation at a time."""

    CHECK = "check"
    PREPARE = "prepare"
    DISCARD = "discard"
    """Undo `PREPARE`."""
    CATCH_UP = "catch_up"
    """On a standby, wait for long queries and for WAL replay while the clients are not held yet."""
    CONVERT = "convert"
    """On the primary, everything from the drain to the commit. It requests the next three from each standby."""
    DRAIN = "drain"
    STOP = "stop"
    BUILD = "build"
    FINISH = "finish"
    """Archive the old version's last WAL, and remove its files."""


@dataclass(frozen=True, slots=True)
class UpgradeRequest(StrictRecord):
    """The body of ``POST /upgrade``."""

    operation: UpgradeOperation
    major: int | None = None
    bin_dir: Path | None = None
    drain: DrainOptions = DEFAULT_DRAIN
    estimate_s: float = 0.0
    """The expected downtime, from which the time limit follows."""
    attempt: ClusterStateVersion | None = None
    """The version of the cluster state that started the conversion."""
    end_lsn: Lsn | None = None
    """The end of the primary's shutdown checkpoint."""
    converted: Converted | None = None


@dataclass(frozen=True, slots=True)
class NodeUpgradeStatus(JsonRecord):
    """The response to ``GET`` and ``POST /upgrade``."""

    major: int
    """The version that the node runs."""
    is_busy: bool
    phase: str | None = None
    """The name and description of the phase of a conversion that makes progress."""
    new_major: int | None = None
    """After `UpgradeOperation.CHECK`, the version of the requested programs."""
    check: UpgradeCheck | None = None
    """The result of that check; None if the node runs that version already."""
    archive_gaps: tuple[str, ...] | None = None
    """After `UpgradeOperation.FINISH`, a message for each incomplete archive; None if the node has not looked."""
