"""What the policy asks of a quorum, and when commits may be local (docs/protocol.md, "Asynchronous and degraded")."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.config.policy import Durability, Policy
from holdfast.config.timeouts import Timeouts
from holdfast.ha.observation import Observation
from holdfast.ha.quorum import default_num_sync
from holdfast.model.cluster_state import ClusterState, Member, Quorum
from holdfast.model.lease import LeaseRecord
from holdfast.model.lsn import Lsn

CLOCK_DRIFT_PERCENT = 2
"""How much faster or slower the clocks of two machines may run."""


def compute_num_sync(policy: Policy, size: int) -> int | None:
    """How many of ``size`` members confirm a commit; None: too few for what the policy asks, so that writes wait."""
    if policy.durability is Durability.ASYNCHRONOUS:
        return 0
    wanted = policy.synchronous_node_count or default_num_sync(size)
    if 1 <= wanted <= size:
        return wanted
    return size if policy.durability is Durability.DEGRADING else None


@dataclass(frozen=True, slots=True)
class WalLossLimit:
    """How much log a promotion may lose: commits were local, and the lost leader is known to be fenced."""

    timeline: int
    leader_lsn: Lsn
    """Where the leader's log ended when it last said so."""
    max_failover_lag_bytes: int


def is_async(quorum: Quorum | None) -> bool:
    """Whether commits under this quorum are acknowledged with nobody's word."""
    return quorum is not None and quorum.num_sync == 0


def commits_asynchronously(o: Observation) -> bool:
    """Whether what this primary acknowledges may be on no other node."""
    return o.cluster_state is not None and is_async(o.cluster_state.committed.quorum)


def holds_lease(o: Observation) -> bool:
    """Whether this leader may acknowledge alone now."""
    return o.leased_until_ms is not None and o.now_ms < o.leased_until_ms


def may_acquire_lease(record: LeaseRecord | None, epoch: int) -> bool:
    """Whether the leader of a serving ``epoch`` may write the lease over this record.

    A record of a later epoch was written by those who are replacing this leader: it is over.
    """
    return record is None or record.epoch <= epoch


def may_grant_lease(o: Observation, leader: Member, epoch: int) -> bool:
    """Whether this node may promise a leader that cannot use the store to join no epoch for a moment.

    Without a register that it can obey, its own promise is all that it knows against that leader.
    """
    cluster_state = o.cluster_state
    if o.promised_epoch > epoch:
        return False
    return (
        cluster_state is None
        or o.state_problem is not None
        or (cluster_state.leader, cluster_state.epoch) == (leader, epoch)
    )


def lease_duration_ms(record: LeaseRecord | None, timeouts: Timeouts) -> int:
    """How long a lease must be taken to last by who does not hold it."""
    return max(timeouts.leader_lease_ms, record.duration_ms if record is not None else 0)


def may_have_granted_lease(node: str, cluster_state: ClusterState | None, lease: LeaseRecord | None) -> bool:
    """Whether a former agent of this node may have given a word that counts: not to itself, nor under a quorum.

    Only a lease that it has renewed shows that it led: a recovered register may call a standby the leader.
    """
    if cluster_state is None or not is_async(cluster_state.committed.quorum):
        return False
    has_renewed = lease is not None and lease.holder.node == node and lease.lsn is not None
    return not (has_renewed and cluster_state.committed.leader.node == node)


def is_lease_revoked(o: Observation, cluster_state: ClusterState) -> bool:
    """Whether the lease of the leader that this epoch replaces can be renewed no more."""
    return o.lease is not None and o.lease.revoked and o.lease.epoch > cluster_state.committed.epoch


def is_lease_expired(o: Observation, cluster_state: ClusterState) -> bool:
    """Whether the lost leader's lease has ended on every clock."""
    if not is_lease_revoked(o, cluster_state) or o.lease_renewed_ms is None:
        return False
    leader_lease_ms = lease_duration_ms(o.lease, o.timeouts) * (100 + CLOCK_DRIFT_PERCENT) // 100
    return o.now_ms - o.lease_renewed_ms >= leader_lease_ms


def get_loss_limit(o: Observation, cluster_state: ClusterState) -> WalLossLimit | None:
    """What a promotion without the committed leader may lose now; None: nothing, or not yet."""
    if not is_async(cluster_state.committed.quorum) or not is_lease_expired(o, cluster_state):
        return None
    if o.lease is None or o.lease.lsn is None:
        return None
    return WalLossLimit(cluster_state.committed.epoch, o.lease.lsn, o.policy.max_failover_lag_bytes)
