"""When an agent polls its peers, and what it concludes from the results."""

import asyncio
from dataclasses import replace

import pytest

from holdfast.agent.peers import PeerMonitor
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.server_view import ServerStatus
from holdfast.system import pacing
from tests.support.agent.context import fake, make_record, returning, running_all
from tests.support.ha.builders import N1, N2, N3, TIMEOUTS, make_health, report
from tests.support.simulated_time import in_simulated_time


class Peers:
    """The primary n1 and the standby n3, as n2 polls them."""

    def __init__(self) -> None:
        self.records = {member.node: make_record(member) for member in (N1, N2, N3)}
        self.answers: dict[str, object] = {"n1": report(N1, status=ServerStatus.PRIMARY), "n3": report(N3)}
        self.polled: list[str] = []
        client = fake(
            fetch_report=returning(self._answer),
            is_host_silent=returning(lambda url: True),
            request_lease_grant=returning(lambda url, leader, epoch: "n3" not in url),
        )
        self.monitor = PeerMonitor("n2", TIMEOUTS, client, lambda: self.records, lambda: None)

    def _answer(self, url: str) -> object:
        (name,) = (name for name in self.answers if name in url)
        self.polled.append(name)
        return self.answers[name]

    async def poll(self) -> None:
        self.monitor.poll_all()
        await asyncio.sleep(1)


@pytest.mark.parametrize(
    ("is_idle", "is_fast", "counts"), [(False, False, (4, 4)), (True, False, (4, 2)), (False, True, (8, 8))]
)
@in_simulated_time
async def test_idle_agent_omits_every_other_poll_of_a_standby(
    monkeypatch: pytest.MonkeyPatch, is_idle: bool, is_fast: bool, counts: tuple[int, int]
) -> None:
    monkeypatch.setattr(pacing, "is_idle", lambda: is_idle)
    peers = Peers()
    peers.monitor.fast_polling = is_fast
    async with running_all(peers.monitor.run()):
        await asyncio.sleep(1.9)
    assert (peers.polled.count("n1"), peers.polled.count("n3")) == counts


@pytest.mark.parametrize(
    "failure", [ConnectionRefusedError(), OSError(), TimeoutError(), StoredStateError(), report(N3)]
)
@pytest.mark.parametrize("slowdown", [1, 2])
@in_simulated_time
async def test_failed_poll_keeps_the_last_report_and_a_slow_peer_has_its_host_checked(
    failure: object, slowdown: int
) -> None:
    peers = Peers()
    answer = peers.answers["n1"] = report(N1, status=ServerStatus.PRIMARY, health=fake(slowdown=slowdown))
    await peers.poll()
    await peers.poll()
    before = peers.monitor.states["n1"]
    assert (before.responded_ms, before.seen_primary_ms, before.is_host_silent) == (1000, 1000, False)
    peers.answers["n1"] = failure
    await peers.poll()
    await peers.poll()
    refused_ms = 3000 if isinstance(failure, ConnectionRefusedError) else None
    assert peers.monitor.states["n1"] == replace(
        before, polled_ms=3000, refused_ms=refused_ms, last_poll_succeeded=False, is_host_silent=slowdown > 1
    )
    peers.answers["n1"] = answer
    del peers.records["n3"]
    await peers.poll()
    assert {name: state.is_host_silent for name, state in peers.monitor.states.items()} == {"n1": False}


@in_simulated_time
async def test_other_votes_are_fetched_once_when_this_voter_casts_its_own() -> None:
    peers = Peers()
    healthy, dead = make_health(HealthState.HEALTHY), make_health(HealthState.DEAD)
    counts = []
    for status in (healthy, dead, dead, None, replace(dead, rule="health.process-gone"), healthy, dead):
        peers.monitor.on_assessment(status)
        await asyncio.sleep(1)
        counts.append(peers.polled.count("n3"))
    assert counts == [0, 1, 1, 1, 1, 1, 2]


@pytest.mark.parametrize(("voters", "is_granted"), [("n1 n2", True), ("n1 n2 n3", False), ("n1 n2 n4", False)])
@in_simulated_time
async def test_lease_needs_the_grant_of_every_other_voter(voters: str, is_granted: bool) -> None:
    assert await Peers().monitor.request_lease_grants(voters.split(), N2, 1) is is_granted
