"""Quorum size, and the leader lease under asynchronous replication (docs/concepts/durability.md).

Under synchronous replication, an election fences the primary by taking its standbys away. An asynchronous primary needs
no standby, so it may run only while it holds a lease (Gray and Cheriton, "Leases", SOSP 1989). It renews the lease in
the DCS or, while that is unavailable, by grants from the voters. An election that the primary does not join revokes the
lease and waits until it has expired.
"""

from dataclasses import dataclass

from holdfast.core.config.policy import Durability, Policy
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState, Member, Quorum
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn
from holdfast.ha.observation import Observation
from holdfast.ha.quorum import default_num_sync

CLOCK_DRIFT_PERCENT = 2
"""Assumed bound on the difference between the clock rates of two hosts."""


def compute_num_sync(policy: Policy, size: int) -> int | None:
    """Return how many of ``size`` standbys must confirm a commit; None if there are too few for the policy."""
    if policy.durability is Durability.ASYNCHRONOUS:
        return 0
    wanted = policy.synchronous_node_count or default_num_sync(size)
    if 1 <= wanted <= size:
        return wanted
    return size if policy.durability is Durability.DEGRADING else None


@dataclass(frozen=True, slots=True)
class WalLossLimit:
    """WAL that a promotion may lose after an asynchronous primary has been fenced."""

    timeline: int
    leader_lsn: Lsn
    """The primary's last reported end of WAL."""
    max_failover_lag_bytes: int


def is_async(quorum: Quorum | None) -> bool:
    """Return whether commits wait for no standby. An unknown quorum (None) does not count as asynchronous."""
    return quorum is not None and quorum.num_sync == 0


def commits_asynchronously(o: Observation) -> bool:
    return o.cluster_state is not None and is_async(o.cluster_state.committed.quorum)


def needs_lease(o: Observation) -> bool:
    """Return whether another node could be promoted while the primary still acknowledges commits."""
    return o.cluster_state is not None and commits_asynchronously(o) and not o.cluster_state.has_sole_copy


def holds_lease(o: Observation) -> bool:
    """Return whether this primary's lease is valid, with enough time left to kill the server before it expires."""
    return o.leased_until_ms is not None and o.now_ms < o.leased_until_ms


def may_acquire_lease(record: LeaseRecord | None, epoch: int) -> bool:
    """Return whether the primary of ``epoch`` may overwrite the lease.

    A later epoch means that it is being replaced.
    """
    return record is None or record.epoch <= epoch


def may_grant_lease(o: Observation, leader: Member, epoch: int) -> bool:
    """Return whether this voter may promise a primary without DCS access to join no election for a time.

    Without a valid cluster state, only the promised epoch can refuse the grant.
    """
    state = o.cluster_state
    if o.promised_epoch > epoch:
        return False
    return state is None or o.state_problem is not None or (state.leader, state.epoch) == (leader, epoch)


def lease_duration_ms(record: LeaseRecord | None, timeouts: Timeouts) -> int:
    """Return the duration that other nodes must assume for the lease."""
    return max(timeouts.leader_lease_ms, record.duration_ms if record is not None else 0)


def may_have_granted_lease(node: str, state: ClusterState | None, lease: LeaseRecord | None) -> bool:
    """Return whether this node's agent may have granted a lease before it was restarted.

    Grants exist only under asynchronous replication, and a primary grants none to itself. Only a renewed lease proves
    that the node was the primary, because a rebuilt cluster state may name a standby.
    """
    if state is None or state.has_sole_copy or not is_async(state.committed.quorum):
        return False
    has_renewed = lease is not None and lease.holder.node == node and lease.lsn is not None
    return not (has_renewed and state.committed.leader.node == node)


def is_lease_revoked(o: Observation, state: ClusterState) -> bool:
    """Return whether an election since the committed epoch has ended the renewals. The lease may not have expired."""
    return o.lease is not None and o.lease.revoked and o.lease.epoch > state.committed.epoch


def is_lease_expired(o: Observation, state: ClusterState) -> bool:
    """Return whether the failed primary's lease has expired on every clock."""
    if not is_lease_revoked(o, state) or o.lease_renewed_ms is None:
        return False
    leader_lease_ms = lease_duration_ms(o.lease, o.timeouts) * (100 + CLOCK_DRIFT_PERCENT) // 100
    return o.now_ms - o.lease_renewed_ms >= leader_lease_ms


def get_loss_limit(o: Observation, state: ClusterState) -> WalLossLimit | None:
    """Return the WAL that a promotion without the former primary may lose; None if it may lose none yet."""
    if state.has_sole_copy or not is_async(state.committed.quorum) or not is_lease_expired(o, state):
        return None
    if o.lease is None or o.lease.lsn is None:
        return None
    return WalLossLimit(state.committed.epoch, o.lease.lsn, o.policy.max_failover_lag_bytes)
