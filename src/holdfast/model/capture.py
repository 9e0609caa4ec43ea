"""What was taken of a failed node before anything touched it: the manifest of one capture."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from pydantic import JsonValue, TypeAdapter, ValidationError

from holdfast.model.json_record import JsonRecord, get_adapter
from holdfast.model.lsn import Lsn, TimelineHistory, WalPosition

CAPTURE_FORMAT = 2


class CaptureFileKind(StrEnum):
    """What a file tells; in the order of value in which they are taken."""

    DIAGNOSTICS = "diagnostics"
    """Sessions, locks, processes and pressure, taken when the trouble was noticed and once more now."""
    CONTROL = "control"
    """The control file and what else says which directory this is and how it was run."""
    CONFIGURATION = "configuration"
    HISTORY = "history"
    """The histories of timelines."""
    SERVER_LOG = "server-log"
    """What the server said, the newest first."""
    DIVERGENT_WAL = "divergent-wal"
    """The write-ahead log beyond the fork, from the fork on."""
    STATE = "state"
    """Prepared transactions, slots, commit status, statistics."""
    EARLIER_WAL = "earlier-wal"
    """The write-ahead log before the fork, the newest first."""
    DATA = "data"
    """Tables and indexes."""


class OmissionReason(StrEnum):
    """Why something is not in a capture."""

    NOT_REQUESTED = "not-requested"
    SECRET = "secret"  # noqa: S105
    SIZE_LIMIT = "size_limit"
    NO_SPACE = "no_space"
    TIMEOUT = "timeout"
    VANISHED = "vanished"
    UNREADABLE = "unreadable"
    CHANGED = "changed"

    @property
    def description(self) -> str:
        """In words, with what to change."""
        return _REASON_DESCRIPTIONS[self]

    @property
    def is_unintended(self) -> bool:
        """Whether it was wanted: a capture that lacks it is not whole."""
        return self not in (OmissionReason.NOT_REQUESTED, OmissionReason.SECRET)


_REASON_DESCRIPTIONS = {
    OmissionReason.NOT_REQUESTED: "not asked for (capture.include_data_files, capture.wal_before_divergence_bytes, capture.server_log_bytes)",
    OmissionReason.SECRET: "never taken, it may hold a key or a password",
    OmissionReason.SIZE_LIMIT: "more than one capture may have (capture.max_bytes)",
    OmissionReason.NO_SPACE: "too little room in the directory (capture.directory)",
    OmissionReason.TIMEOUT: "no time was left (policy capture_timeout_s)",
    OmissionReason.VANISHED: "it was gone when its turn came",
    OmissionReason.UNREADABLE: "it could not be read",
    OmissionReason.CHANGED: "it changed while it was read",
}


class CaptureTrigger(StrEnum):
    """What was about to touch the directory."""

    REWIND = "rewind"
    CLONE = "clone"
    START = "start"


class CaptureState(StrEnum):
    """How far a capture has come."""

    RUNNING = "running"
    INTERRUPTED = "interrupted"
    """Nobody is at work on it any more, and it was not ended: what it has is listed all the same."""
    PARTIAL = "partial"
    """Ended, and something that was wanted is missing."""
    COMPLETE = "complete"


@dataclass(frozen=True, slots=True)
class CapturedFile:
    """One file of a capture. ``stored`` is its name below ``files/``, which ends in ``.age`` if it is encrypted.

    ``size_bytes`` were taken from ``offset`` of the original. ``sha256`` is of what is stored, so that it can be
    verified without the key; ``plain_sha256`` of what was read, where the two differ.
    """

    path: str
    kind: CaptureFileKind
    stored_name: str
    size_bytes: int
    stored_bytes: int
    sha256: str
    method: str
    """``shared`` blocks, ``copied``, ``redacted`` or ``written`` by the agent."""
    modified_at_ms: int = 0
    offset: int = 0
    plain_sha256: str | None = None


@dataclass(frozen=True, slots=True)
class OmittedItem:
    """What is not in a capture: a file, or so many of a kind."""

    name: str
    kind: CaptureFileKind
    reason: OmissionReason
    file_count: int = 1
    size_bytes: int = 0
    detail: str = ""


@dataclass(frozen=True, slots=True)
class VolumeSnapshotResult:
    """What became of the command that makes a snapshot of the volume; ``words`` are for people."""

    ok: bool
    message: str
    duration_ms: int


@dataclass(frozen=True, slots=True)
class CaptureManifest(JsonRecord):
    """The manifest. ``identity`` is a digest of the control file: it says that nobody touched the directory since.

    ``begun_at_ms`` and ``ended_at_ms`` are Unix time. ``attempts`` counts from one; more mean that it was resumed.
    ``tools`` are the versions of what took it. ``encrypted_to`` lists the recipients, public keys of age.
    """

    node: str
    incarnation: str
    epoch: int
    control_file_digest: str
    trigger: CaptureTrigger
    state: CaptureState
    started_at_ms: int
    directory: str
    ended_at_ms: int | None = None
    attempts: int = 1
    end_of_wal: WalPosition | None = None
    divergence_lsn: Lsn | None = None
    files: tuple[CapturedFile, ...] = ()
    omitted: tuple[OmittedItem, ...] = ()
    tool_versions: Mapping[str, str] = field(default_factory=dict)
    encrypted_to: tuple[str, ...] = ()
    snapshot: VolumeSnapshotResult | None = None
    notes: tuple[str, ...] = ()
    sent_to: str | None = None
    """Where all of it has arrived; kept beside the manifest, not in it."""
    format: int = CAPTURE_FORMAT

    @property
    def size_bytes(self) -> int:
        """How much was read."""
        return sum(f.size_bytes for f in self.files)

    @property
    def missing_items(self) -> tuple[OmittedItem, ...]:
        """What was wanted and is missing."""
        return tuple(item for item in self.omitted if item.reason.is_unintended)

    @property
    def is_finished(self) -> bool:
        """Whether nothing more will be added."""
        return self.state in (CaptureState.COMPLETE, CaptureState.PARTIAL)

    def to_json(self) -> bytes:
        return get_adapter(CaptureManifest).dump_json(self, indent=1)


@dataclass(frozen=True, slots=True)
class CaptureRequest:
    """What an agent asks its server to take. ``leading``: timeline and history of the log that replaced the own one.

    ``seconds`` is what is left of the time that the node's return may wait. ``essentials``: a promotion waits for
    this node, so nothing but the small files is to be taken.
    """

    epoch: int
    trigger: CaptureTrigger
    end_of_wal: WalPosition | None
    leader_history: tuple[int, TimelineHistory] | None
    timeout_s: float
    essentials_only: bool = False
    snapshot: VolumeSnapshotResult | None = None


def file_to_json(file: CapturedFile) -> bytes:
    """One line of the list that grows while a capture is made."""
    return _FILE.dump_json(file)


def file_from_json(raw: bytes) -> CapturedFile | None:
    """Read such a line; None for one that was cut off."""
    try:
        return _FILE.validate_json(raw)
    except ValidationError:
        return None


DiagnosticSnapshot = Mapping[str, JsonValue]
"""Volatile evidence, as it is written down."""
_FILE = TypeAdapter(CapturedFile)
