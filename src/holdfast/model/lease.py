"""The lease: what stands in for the quorum while commits are local (docs/protocol.md, "Asynchronous and degraded")."""

from __future__ import annotations

from dataclasses import dataclass, replace

from pydantic import ConfigDict

from holdfast.model.cluster_state import Member
from holdfast.model.json_record import JsonRecord
from holdfast.model.lsn import Lsn


@dataclass(frozen=True, slots=True)
class LeaseRecord(JsonRecord):
    """Who may acknowledge alone. Each renewal swaps it by its revision, so that one written after `revoked` fails.

    ``lsn`` is the holder's flushed position when it renewed, what a candidate's lag is measured against; None if it
    was never told. ``epoch`` is the holder's own, or of those who revoked it.
    """

    holder: Member
    epoch: int
    lsn: Lsn | None
    revoked: bool = False
    renewed_revision: int = 0
    """Of a revoked lease: the revision of its last renewal, so that others can tell whether they have seen that."""
    duration_ms: int = 0
    """For how long the holder may rely on this renewal: its ``leader_lease_ms`` need not be that of who waits for it."""

    __pydantic_config__ = ConfigDict(extra="forbid")

    def revoke(self, epoch: int, revision: int) -> LeaseRecord:
        """The lease at ``revision``, which its holder can renew no more: a later ``epoch`` replaces it."""
        return replace(self, epoch=epoch, revoked=True, renewed_revision=revision)
