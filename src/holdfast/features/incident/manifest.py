"""Manifest of a capture: the diagnostic copy of a failed node, taken before the node is changed."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from pydantic import TypeAdapter, ValidationError

from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.json_record import JsonRecord, get_adapter
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition

CAPTURE_FORMAT = 2


class CaptureFileKind(StrEnum):
    """Category of a captured file, in the order in which files are captured."""

    DIAGNOSTICS = "diagnostics"
    """Sessions, locks, processes and resource pressure, at the time of the failure and of the capture."""
    CONTROL = "control"
    """pg_control and other files that identify the data directory."""
    CONFIGURATION = "configuration"
    HISTORY = "history"
    """Timeline history files."""
    SERVER_LOG = "server-log"
    DIVERGENT_WAL = "divergent-wal"
    """WAL after the divergence point."""
    STATE = "state"
    """Prepared transactions, slots, commit status, statistics."""
    EARLIER_WAL = "earlier-wal"
    """WAL before the divergence point, newest first."""
    DATA = "data"


class OmissionReason(StrEnum):
    """Reason why a file is not in a capture."""

    NOT_REQUESTED = "not-requested"
    SECRET = "secret"  # noqa: S105
    SIZE_LIMIT = "size_limit"
    NO_SPACE = "no_space"
    TIMEOUT = "timeout"
    NODE_NEEDED = "node_needed"
    VANISHED = "vanished"
    UNREADABLE = "unreadable"
    CHANGED = "changed"

    @property
    def description(self) -> str:
        return _REASON_DESCRIPTIONS[self]

    @property
    def is_unintended(self) -> bool:
        """True if the omission makes the capture partial."""
        return self not in (OmissionReason.NOT_REQUESTED, OmissionReason.SECRET)


_REASON_DESCRIPTIONS = {
    OmissionReason.NOT_REQUESTED: "not requested (capture.include_data_files, capture.wal_before_divergence_bytes, "
    "capture.server_log_bytes)",
    OmissionReason.SECRET: "excluded because it may contain a key or a password",
    OmissionReason.SIZE_LIMIT: "size limit exceeded (capture.max_bytes)",
    OmissionReason.NO_SPACE: "not enough free space (capture.directory)",
    OmissionReason.TIMEOUT: "could not be copied in the time left (policy capture_timeout_s)",
    OmissionReason.NODE_NEEDED: "skipped because the cluster was waiting for this node",
    OmissionReason.VANISHED: "removed before it was copied",
    OmissionReason.UNREADABLE: "could not be read",
    OmissionReason.CHANGED: "changed while it was read",
}


class CaptureState(StrEnum):
    """Progress of a capture."""

    RUNNING = "running"
    INTERRUPTED = "interrupted"
    """Stopped before it finished. The files copied so far are listed."""
    PARTIAL = "partial"
    """Finished, but requested files are missing."""
    COMPLETE = "complete"


@dataclass(frozen=True, slots=True)
class CapturedFile:
    """One file of a capture: ``size_bytes`` from ``offset`` of the original, stored as ``files/stored_name``.

    ``sha256`` covers the stored file, so it can be verified without the decryption key. ``plain_sha256`` covers the
    plaintext of an encrypted file.
    """

    path: str
    kind: CaptureFileKind
    stored_name: str
    size_bytes: int
    stored_bytes: int
    sha256: str
    method: str
    """``shared`` (reflink), ``copied``, ``redacted``, or ``written`` by the agent."""
    modified_at_ms: int = 0
    offset: int = 0
    plain_sha256: str | None = None


@dataclass(frozen=True, slots=True)
class OmittedItem:
    """A file, or a group of files, that is not in a capture."""

    name: str
    kind: CaptureFileKind
    reason: OmissionReason
    file_count: int = 1
    size_bytes: int = 0
    detail: str = ""


@dataclass(frozen=True, slots=True)
class VolumeSnapshotResult:
    """Result of ``capture.snapshot_command``."""

    ok: bool
    message: str
    duration_ms: int


@dataclass(frozen=True, slots=True)
class CaptureManifest(JsonRecord):
    """Contents and state of a capture. Times are Unix milliseconds.

    ``control_file_digest`` shows whether the data directory has changed since. ``attempts`` above 1 means that the
    capture was resumed. ``encrypted_to`` lists age public keys.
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
    """Destination of the completed upload; stored in a separate file."""
    format: int = CAPTURE_FORMAT

    @property
    def size_bytes(self) -> int:
        return sum(f.size_bytes for f in self.files)

    @property
    def missing_items(self) -> tuple[OmittedItem, ...]:
        """Requested items that are missing."""
        return tuple(item for item in self.omitted if item.reason.is_unintended)

    @property
    def is_finished(self) -> bool:
        return self.state in (CaptureState.COMPLETE, CaptureState.PARTIAL)

    def to_json(self) -> bytes:
        return get_adapter(CaptureManifest).dump_json(self, indent=1)


@dataclass(frozen=True, slots=True)
class CaptureRequest:
    """Parameters of a capture.

    ``leader_history`` is the new primary's timeline and its history. ``essentials_only`` restricts the capture to small
    files, because a promotion is waiting for this node.
    """

    epoch: int
    trigger: CaptureTrigger
    end_of_wal: WalPosition | None
    leader_history: tuple[int, TimelineHistory] | None
    timeout_s: float
    essentials_only: bool = False
    snapshot: VolumeSnapshotResult | None = None


def file_to_json(file: CapturedFile) -> bytes:
    """Return one line of the file list that is appended to during a capture."""
    return _FILE.dump_json(file)


def file_from_json(raw: bytes) -> CapturedFile | None:
    """Parse a line of the file list; return None if it is truncated."""
    try:
        return _FILE.validate_json(raw)
    except ValidationError:
        return None


_FILE = TypeAdapter(CapturedFile)
