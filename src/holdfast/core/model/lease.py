"""The leader lease, which replaces the quorum under asynchronous replication (docs/internals/protocol.md)."""

from dataclasses import dataclass, replace

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.json_record import StrictRecord
from holdfast.core.model.lsn import Lsn


@dataclass(frozen=True, slots=True)
class LeaseRecord(StrictRecord):
    """Permission to acknowledge commits without a standby. Renewal is a compare-and-swap, so it fails once revoked.

    ``lsn`` is the holder's flush LSN at the last renewal, against which a candidate's lag is measured. ``epoch`` is the
    holder's, or the epoch that revoked the lease.
    """

    holder: Member
    epoch: int
    lsn: Lsn | None
    revoked: bool = False
    renewed_revision: int = 0
    """Revision of the last renewal of a revoked lease, so that others can tell whether they missed one."""
    duration_ms: int = 0
    """The holder's ``leader_lease_ms``, which may differ from a candidate's."""

    def revoke(self, epoch: int, revision: int) -> LeaseRecord:
        """Return the lease at ``revision`` as revoked by ``epoch``."""
        return replace(self, epoch=epoch, revoked=True, renewed_revision=revision)
