"""The leader lease as other nodes see it."""

from dataclasses import replace

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn
from holdfast.ha.durability import WalLossLimit, get_loss_limit, may_have_granted_lease, needs_lease
from tests.support.ha.builders import N1, N2, N3, NOW_MS, TIMEOUTS, any_of, make_state, observation
from tests.support.ha.tables import cases

ASYNC = make_state().with_quorum(any_of(0, N2, N3))
SOLE_COPY = replace(ASYNC, may_serve_alone=True)
REVOKED = LeaseRecord(N1, 1, Lsn(150)).revoke(2, 7)
EXPIRY_MS = TIMEOUTS.leader_lease_ms * 102 // 100


@cases(
    "state, lease, age_ms, may_lose_wal",
    {
        "expired": (ASYNC, REVOKED, EXPIRY_MS, True),
        "may last on a slow clock": (ASYNC, REVOKED, EXPIRY_MS - 1, False),
        "longer on the primary": (ASYNC, replace(REVOKED, duration_ms=10_000), 10_199, False),
        "last renewal unknown": (ASYNC, REVOKED, None, False),
        "not revoked": (ASYNC, replace(REVOKED, revoked=False), EXPIRY_MS, False),
        "revoked for an earlier primary": (ASYNC, replace(REVOKED, epoch=1), EXPIRY_MS, False),
        "no position": (ASYNC, replace(REVOKED, lsn=None), EXPIRY_MS, False),
        "no lease": (ASYNC, None, EXPIRY_MS, False),
        "synchronous": (make_state(), REVOKED, EXPIRY_MS, False),
        "sole copy": (SOLE_COPY, REVOKED, EXPIRY_MS, False),
    },
)
def test_wal_is_given_up_only_after_a_revoked_lease_has_expired(
    state: ClusterState, lease: LeaseRecord | None, age_ms: int | None, may_lose_wal: bool
) -> None:
    o = observation(lease=lease, lease_renewed_ms=None if age_ms is None else NOW_MS - age_ms)
    limit = WalLossLimit(1, Lsn(150), DEFAULT_POLICY.max_failover_lag_bytes)
    assert get_loss_limit(o, state.open_epoch()) == (limit if may_lose_wal else None)


@pytest.mark.parametrize(
    ("state", "expected"), [(ASYNC, True), (SOLE_COPY, False), (make_state(), False), (None, False)]
)
def test_leases_exist_only_if_an_asynchronous_primary_can_be_replaced(
    state: ClusterState | None, expected: bool
) -> None:
    assert needs_lease(observation(cluster_state=state)) is expected
    assert may_have_granted_lease("n2", state, None) is expected
