"""Verification of commits. The server log, which any client can write, rejects none on its own."""

import math
import time
from unittest import mock

import pytest

from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.core.sql.commit_settings import HIDES_FROM_LOG, HIDES_WARNINGS
from holdfast.proxy.endpoint.commit_verifier import CommitRequirement, CommitVerifier, _Verification
from tests.support.ha.builders import N2
from tests.support.proxy.simulated_endpoint import HANGS, AgentScript, agents, find_target, measure_ms, open_server
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["agents", "sim"]


@pytest.mark.parametrize("requirement", [CommitRequirement.NOT_INTERRUPTED, CommitRequirement.BEST_EFFORT])
def test_logged_cancellation_makes_a_commit_wait_for_the_quorum(requirement: CommitRequirement) -> None:
    server = mock.Mock(process_id=7, is_open=True, target=mock.Mock(epoch=1))
    verification = _Verification(server, requirement, math.inf, lambda result: None)
    behind = ReplicationProgress(epoch=1, flush_lsn=Lsn(200), quorum_lsn=Lsn(100), interrupted_pids=frozenset({7}))
    assert verification.decide(behind) is None
    assert verification.decide(behind) is None
    assert verification.decide(None) is None
    assert verification.decide(behind.model_copy(update={"quorum_lsn": Lsn(200)})) is True


REPLICATED, NOT_INTERRUPTED, BEST_EFFORT = CommitRequirement


def make_progress(quorum_lsn: int, flush_lsn: int = 200, **changes: object) -> ReplicationProgress:
    fields = {"epoch": 1, "flush_lsn": flush_lsn, "quorum_lsn": quorum_lsn, "interrupted_pids": ()}
    return ReplicationProgress.model_validate(fields | changes)


def require_standby(sim: SimulatedProxy) -> None:
    sim.state = sim.state.with_quorum(Quorum(frozenset({N2}), 1))
    sim.change_state()


@pytest.mark.parametrize(
    ("flags", "duration_ms", "is_cancelled", "for_write", "for_read"),
    [
        (0, 49, False, None, None),
        (HIDES_FROM_LOG, 49, False, None, None),
        (0, 51, False, BEST_EFFORT, None),
        (HIDES_FROM_LOG, 51, False, BEST_EFFORT, None),
        (0, 0, True, REPLICATED, BEST_EFFORT),
        (HIDES_WARNINGS, 49, False, NOT_INTERRUPTED, None),
        (HIDES_WARNINGS, 51, False, NOT_INTERRUPTED, BEST_EFFORT),
        (HIDES_WARNINGS | HIDES_FROM_LOG, 0, False, REPLICATED, None),
    ],
)
def test_requirement_depends_on_what_could_hide_an_interrupted_wait(
    sim: SimulatedProxy, flags: int, duration_ms: int, is_cancelled: bool, for_write: object, for_read: object
) -> None:
    sent_s = time.monotonic() - duration_ms / 1000

    def choose(node: str, *, is_read: bool = False) -> CommitRequirement | None:
        server = open_server(sim, node)
        server.cancelled_s = sent_s if is_cancelled else sent_s - 0.001
        server.commit_flags = flags & HIDES_WARNINGS
        return sim.endpoint.commit_verifier.choose_requirement(server, flags, sent_s, lambda: is_read)

    assert choose("n1") is None  # replication is asynchronous
    require_standby(sim)
    assert (choose("n1"), choose("n1", is_read=True), choose("n2")) == (for_write, for_read, None)


@pytest.mark.parametrize(
    ("answers", "results"),
    [
        # The result and its delay for REPLICATED, NOT_INTERRUPTED and BEST_EFFORT.
        ([make_progress(200)], [(True, 0)] * 3),
        ([make_progress(199), make_progress(200, 300)], [(True, 10), (True, 0), (True, 0)]),
        ([make_progress(199, interrupted_pids=None), make_progress(200)], [(True, 10), (True, 10), (True, 0)]),
        ([make_progress(199, interrupted_pids={101}), make_progress(200)], [(False, 0), (True, 10), (True, 10)]),
        ([make_progress(199, is_quorum_bypassed=True), make_progress(199)], [(False, 40)] * 3),
        ([make_progress(200, epoch=2)], [(False, 40), (False, 40), (True, 0)]),
        ([503], [(False, 40), (False, 40), (True, 0)]),
        ([HANGS], [(False, 500), (False, 500), (True, 500)]),
    ],
)
def test_response_waits_for_the_evidence_that_it_requires(
    sim: SimulatedProxy, agents: AgentScript, answers: list[object], results: list[object]
) -> None:
    server = open_server(sim)

    def verify(requirement: CommitRequirement) -> object:
        agents.set(n1=answers)
        ends: list[tuple[bool, int]] = []
        began_s = time.monotonic()
        verifier = CommitVerifier(sim.proxy.routing)
        assert verifier.verify(server, requirement, 35, lambda result: ends.append((result, measure_ms(began_s))))
        sim.advance(1)
        (end,) = ends
        return end

    assert list(map(verify, CommitRequirement)) == results


def test_optional_verification_is_skipped_until_the_agent_answers_again(
    sim: SimulatedProxy, agents: AgentScript
) -> None:
    agents.set(n1=[503, 503, make_progress(200)])
    began = []
    for _ in range(4):
        began.append(sim.endpoint.commit_verifier.verify(open_server(sim), BEST_EFFORT, 100, lambda result: None))
        sim.advance(1)
    assert began == [True, False, False, True]


@pytest.mark.parametrize(
    ("later", "expected"), [(make_progress(200, 300), None), (make_progress(199, 300), BEST_EFFORT)]
)
def test_slow_response_needs_no_verification_if_recent_wal_is_replicated(
    sim: SimulatedProxy, agents: AgentScript, later: ReplicationProgress, expected: object
) -> None:
    require_standby(sim)
    verifier = sim.endpoint.commit_verifier
    agents.set(n1=[make_progress(100), later, make_progress(100, epoch=2)])
    assert [sim.run(verifier.confirm_epoch(find_target(sim))) for _ in range(3)] == [True, True, False]
    assert verifier.choose_requirement(open_server(sim), 0, time.monotonic() - 9, lambda: False) is expected
