"""The server log, which any client can write, rejects no commit on its own."""

import math
from unittest import mock

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.proxy.endpoint.commit_verifier import CommitRequirement, _Verification


@pytest.mark.parametrize("requirement", [CommitRequirement.NOT_INTERRUPTED, CommitRequirement.BEST_EFFORT])
def test_logged_cancellation_makes_a_commit_wait_for_the_quorum(requirement: CommitRequirement) -> None:
    server = mock.Mock(process_id=7, is_open=True, target=mock.Mock(epoch=1))
    verification = _Verification(server, requirement, math.inf, lambda result: None)
    behind = ReplicationProgress(epoch=1, flush_lsn=Lsn(200), quorum_lsn=Lsn(100), interrupted_pids=frozenset({7}))
    assert verification.decide(behind) is None
    assert verification.decide(behind) is None
    assert verification.decide(None) is None
    assert verification.decide(behind.model_copy(update={"quorum_lsn": Lsn(200)})) is True
