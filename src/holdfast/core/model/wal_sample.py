"""The WAL positions by which a proxy routes reads."""

from dataclasses import dataclass
from typing import Final

from holdfast.core.model.json_record import JsonRecord

WAL_SAMPLE_PATH: Final = "/wal-sample"


@dataclass(frozen=True, slots=True)
class WalSample:
    """The positions of one server, in bytes. A standby has only ``lsn``."""

    lsn: int
    """A standby's replay LSN, or a primary's insert LSN, which covers commits with ``synchronous_commit = off`` too."""
    flush_lsn: int = 0
    page_bytes: int = 0
    segment_bytes: int = 0


@dataclass(frozen=True, slots=True)
class AgentWalSample(JsonRecord):
    """A sample that an agent began after the request had arrived, and the server that it describes."""

    node: str
    epoch: int | None
    """The timeline of a primary; None on a standby."""
    backend: str
    """Identity of the agent's connection. While it stays the same, the server has not restarted."""
    sample: WalSample
