"""The duration of a proxy's read lease, and its safety while that duration changes."""

import asyncio
import random
from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest

from holdfast.agent.health_monitor import HealthMonitor
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import NO_QUORUM, LeaderConfiguration, Member, NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs.interface import DcsEntry, DcsLease, KeyPut
from holdfast.ha.read_fencing import compute_read_lease_ms
from holdfast.proxy.routing.read_lease import CLOCK_DRIFT_FACTOR, ReadLease
from holdfast.proxy.routing.router import Routing
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from holdfast_lab.sim.loop import SimulatedLoop, SimulatedProcess
from tests.support.ha.builders import N1, N2, make_state, observation

KEYS = DcsKeys("main")
STEP_S = 0.02


class SlowDcs(MemoryDcs):
    delay_s = 0.0
    is_deposed = False
    """True for a member that still renews leases, but can answer no linearizable read."""
    is_outdated = False
    """True for such a member while the others work: its renewals have no effect, and a read moves on to another."""
    reads = 0

    async def keep_alive(self, lease: DcsLease) -> bool:
        return self.is_outdated or await super().keep_alive(lease)

    async def get(self, key: str) -> DcsEntry | None:
        if self.is_deposed:
            raise DcsUnavailableError("no quorum")
        self.is_outdated = False
        self.reads += 1
        return await super().get(key)

    async def _simulate_response(self) -> None:
        await asyncio.sleep(self.delay_s)
        await super()._simulate_response()


class LeaseWithoutAgent(ReadLease):
    async def _renew_from_primary(self) -> None:
        return


class Setup:
    """The lease of a proxy on n1, in simulated time."""

    def __init__(self) -> None:
        self.loop = SimulatedLoop()  # type: ignore[abstract]
        self.backend = MemoryBackend(self.loop.time)
        self.dcs = SlowDcs("main", self.backend)
        self.routing = Routing("main")
        self.epoch = 0
        for member in (N1, N2):
            record = NodeRecord(member, NodeState.STANDBY, 1, member.node, 5432, "")
            self.apply(KeyPut(DcsEntry(KEYS.nodes + member.node, record.to_json(), 1)))
        self.has_clients = True
        arguments = "p", "main", self.dcs, self.routing, Timeouts(), self.apply, lambda: None, self.loop.time
        self.lease = LeaseWithoutAgent(*arguments, host="n1", has_clients=lambda: self.has_clients)
        self.process = SimulatedProcess("p")
        self.loop.spawn(self.process, self.lease.run())

    def apply(self, change: KeyPut) -> None:
        self.routing.apply(change)

    def promote(self, member: Member) -> None:
        self.epoch += 1
        state = replace(make_state(), epoch=self.epoch, committed=LeaderConfiguration(member, self.epoch, NO_QUORUM))
        self.backend._write(KEYS.cluster_state, state.to_json(), None)

    def list_epochs(self) -> list[int]:
        return [int(entry.value) for entry in self.backend._list_prefix(KEYS.proxy_epochs).entries]

    def run(self, duration_s: float) -> bool:
        """Check that a candidate would wait whenever the lease is valid, and return whether it always was."""
        was_valid = True
        for _ in range(round(duration_s / STEP_S)):
            self.loop.run_until(self.loop.time() + STEP_S)
            was_valid &= self.lease.deadline.is_valid()
            if self.has_clients and self.lease.deadline.is_valid():
                assert any(epoch <= self.routing.epoch for epoch in self.list_epochs())
        return was_valid


@pytest.fixture
def setup() -> Iterator[Setup]:
    setup = Setup()
    yield setup
    setup.loop.shut_down()


@pytest.mark.parametrize(("primary", "remaining"), [(N1, []), (N2, [1])])
def test_only_the_lease_on_the_primarys_host_ends_within_a_second(
    setup: Setup, primary: Member, remaining: list[int]
) -> None:
    setup.promote(primary)
    assert setup.run(0.6)
    assert setup.list_epochs() == [1]
    setup.loop.freeze(setup.process)
    setup.run(1)
    assert setup.list_epochs() == remaining


def test_first_client_causes_the_deferred_read_and_no_lapse(setup: Setup) -> None:
    setup.has_clients = False
    setup.promote(N1)
    setup.run(12)
    for wait_s in (3, 3.1, 3.2, 3.3):
        setup.has_clients = False
        reads = setup.dcs.reads
        assert setup.run(wait_s)
        assert setup.dcs.reads == reads
        setup.has_clients = True
        setup.loop.spawn(setup.process, setup.lease.confirm())
        assert setup.run(2)


@pytest.mark.parametrize("logs_in", [False, True])
def test_no_client_relies_on_the_renewals_of_a_deposed_member(setup: Setup, logs_in: bool) -> None:
    setup.has_clients = False
    setup.promote(N2)
    setup.run(1)
    setup.dcs.is_deposed = True
    assert setup.run(3)
    setup.has_clients = True
    if logs_in:
        setup.loop.spawn(setup.process, setup.lease.confirm())
    else:
        setup.lease.discard_unconfirmed()
    for _ in range(100):
        assert not setup.run(STEP_S)


@pytest.mark.parametrize("logs_in", [False, True])
def test_no_client_relies_on_a_record_that_has_expired_at_the_other_members(setup: Setup, logs_in: bool) -> None:
    setup.has_clients = False
    setup.promote(N2)
    setup.run(1)
    setup.dcs.is_outdated = True
    assert setup.run(4)
    assert not setup.list_epochs()
    setup.has_clients = True
    if logs_in:
        setup.loop.spawn(setup.process, setup.lease.confirm())
    else:
        setup.lease.discard_unconfirmed()
    setup.run(1)
    assert setup.run(3)


def test_deposed_member_ends_the_lease_without_clients_too(setup: Setup) -> None:
    setup.has_clients = False
    setup.promote(N2)
    setup.run(1)
    setup.dcs.is_deposed = True
    setup.run(32)
    assert not setup.lease.deadline.is_valid()


def test_lease_is_longer_while_renewals_are_slow(setup: Setup) -> None:
    setup.promote(N1)
    setup.run(2)
    setup.dcs.delay_s = 0.4
    setup.run(8)
    assert setup.run(20)
    setup.dcs.delay_s = 0
    assert setup.run(8)
    setup.loop.freeze(setup.process)
    setup.run(1)
    assert setup.list_epochs() == []


def test_valid_lease_always_has_a_record_whatever_interrupts_a_change(setup: Setup) -> None:
    rng = random.Random(1)
    for _ in range(100):
        setup.promote(rng.choice((N1, N2)))
        setup.dcs.delay_s = rng.choice((0, 0.02, 0.05, 0.3))
        setup.run(rng.uniform(0.3, 1.5))
        setup.dcs.set_fault(rng.choice(list(DcsFault)))
        setup.run(rng.uniform(0, 3))
        setup.dcs.set_fault(DcsFault.NONE)
        setup.dcs.delay_s = 0
        setup.run(9)
        assert setup.list_epochs() == [setup.epoch]


@pytest.mark.parametrize("delay_s", [0.6, 1.0, 1.5])
def test_lease_becomes_continuous_on_a_slow_dcs_and_short_again_afterwards(setup: Setup, delay_s: float) -> None:
    setup.promote(N1)
    setup.run(2)
    setup.dcs.delay_s = delay_s
    setup.run(Timeouts().hold_timeout_ms / 1000)
    assert setup.run(60)
    setup.dcs.delay_s = 0
    assert setup.run(25)
    setup.loop.freeze(setup.process)
    setup.run(1)
    assert setup.list_epochs() == []


@pytest.mark.parametrize("seed", range(10))
def test_lapses_are_shorter_than_the_hold_timeout_while_a_slow_dcs_keeps_failing(setup: Setup, seed: int) -> None:
    rng = random.Random(seed)
    setup.promote(N1)
    setup.run(2)
    setup.dcs.delay_s = 0.3
    setup.run(20)
    for _ in range(20):
        for fault, duration_s in ((DcsFault.TIMEOUT, rng.uniform(1, 4)), (DcsFault.NONE, rng.uniform(1, 5))):
            setup.dcs.set_fault(fault)
            for _ in range(int(duration_s / 0.1)):
                setup.dcs.delay_s = 0.6 * rng.uniform(0.2, 1.8)
                setup.run(0.1)
                assert (setup.lease.lapse_ms or 0) < Timeouts().hold_timeout_ms


def test_one_short_suspension_does_not_cause_a_long_lease(setup: Setup) -> None:
    setup.promote(N1)
    for _ in range(4):
        setup.run(2)
        setup.loop.freeze(setup.process)
        setup.run(2.1)
        assert setup.list_epochs() == []
        setup.loop.thaw(setup.process)


def test_agent_sustains_the_lease_although_commits_and_requests_are_slow(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def commit(epoch: int) -> None:
        await asyncio.sleep(0.15)

    async def ask_agent() -> None:
        started_s = setup.loop.time()
        await asyncio.sleep(0.1)
        monitor.renew_quorum_heartbeat()
        lease_ms = compute_read_lease_ms(o, 0, monitor.get_health().quorum_heartbeat)
        await asyncio.sleep(0.1)
        setup.lease._extend_deadline(started_s + CLOCK_DRIFT_FACTOR * lease_ms / 1000)

    o = observation()
    o = replace(o, server=replace(o.server, synchronous_standby_names=f"ANY 1 ({N2})"))
    server = Mock(write_heartbeat=commit, write_quorum_heartbeat=commit)
    monitor = HealthMonitor(server, Timeouts(), lambda: True, lambda: 1)
    monkeypatch.setattr(setup.lease, "_renew_from_primary", ask_agent)
    setup.loop.spawn(SimulatedProcess("agent"), monitor._write_heartbeats())
    setup.promote(N2)
    setup.run(2)
    setup.dcs.set_fault(DcsFault.REFUSED)
    for _ in range(round(30 / STEP_S)):
        setup.loop.run_until(setup.loop.time() + STEP_S)
        assert setup.lease.deadline.is_valid()
