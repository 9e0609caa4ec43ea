"""The effect of failed rehearsals on the target of a switchover."""

import pytest

from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalReport
from holdfast.core.model.topology import ProxyRecord
from holdfast.ha.observation import PeerState
from holdfast.ha.switchover import select_rehearsed_target, select_switchover_target
from tests.support.ha.builders import N1, N2, N3, N4, make_state, observation, peer, primary, streaming


def select(requested: str | None, failures: str) -> tuple[str | None, str]:
    """Select a target on n1. Each of ``failures`` is written as ``source:kind:target``."""
    parsed = [failure.split(":") for failure in failures.split()]

    def report(name: str) -> RehearsalReport:
        own = (RehearsalFailure(kind, to, "failed", "the error", "") for source, kind, to in parsed if source == name)
        return RehearsalReport(tuple(own), tuple(EtcdMember(digit, f"n{digit}") for digit in "123"))

    state = make_state()
    server = primary(1, 100, str(state.committed.quorum), (streaming(N2, 100), streaming(N3, 100)))
    peers = {member.node: peer(member, rehearsals=report(member.node)) for member in (N2, N3)}
    o = observation(N1, cluster_state=state, server=server, peers=peers)
    proxy = ProxyRecord("p", "p:1", "p:2", None, failures=report("p").failures)
    return select_rehearsed_target(o, requested, report("n1"), [proxy])


@pytest.mark.parametrize(
    "failures",
    [
        "n2:start:",
        "n2:agreement:n1",
        "n2:agent:n1",
        "n2:dcs:n1 n2:dcs:n2 n2:dcs:n3",
        "n1:server:n2",
        "n3:server:n2",
        "p:server:n2",
        "p:agent:n2",
    ],
)
def test_target_that_lacks_what_it_would_need_is_refused_and_passed_over(failures: str) -> None:
    target, reason = select("n2", failures)
    assert target is None
    assert "the error" in reason
    assert select(None, failures)[0] == "n3"


@pytest.mark.parametrize(
    "failures", ["n2:server:n3 n2:agent:n3 n2:dcs:n3 n2:dcs_peer:n3", "n1:start: n3:start:", "p:server:n1 p:server:n2"]
)
def test_failure_that_the_switchover_does_not_worsen_is_ignored(failures: str) -> None:
    assert select("n2", failures)[0] == select(None, failures)[0] == "n2"


def test_only_rehearsals_of_streaming_standbys_count() -> None:
    failing = RehearsalReport((RehearsalFailure("server", "n2", "failed", "the error", ""),))
    server = primary(1, 100, replicas=(streaming(N2, 100), streaming(N3, 100)))
    o = observation(N1, server=server, peers={"n3": PeerState(), "n4": peer(N4, rehearsals=failing)})
    assert select_rehearsed_target(o, "n2", None, [])[0] == "n2"
    assert select_rehearsed_target(o, "n9", None, []) == select_switchover_target(o, "n9")
