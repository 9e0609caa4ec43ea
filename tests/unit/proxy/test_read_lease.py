"""The timing of the read lease. tests/sim/test_read_lease.py tests its safety."""

import json
import time
from dataclasses import replace

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import EpochPhase, Member, NodeRecord, NodeState, Region
from holdfast.core.model.region import RemoteRegion
from holdfast.proxy.routing.read_lease import ReadLease
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.proxy.simulated_endpoint import HANGS, AgentScript, agents, finish, measure_ms
from tests.support.proxy.simulated_proxy import KEYS, SimulatedProxy, sim

__all__ = ["agents", "sim"]


class Holder:
    """A running lease with the default timeouts, and the times at which it has become valid."""

    def __init__(self, sim: SimulatedProxy, *, has_clients: bool = True, fault: DcsFault = DcsFault.NONE) -> None:
        self.sim = sim
        self.has_clients = has_clients
        self.dcs = MemoryDcs("main", timeouts=Timeouts(dcs_request_timeout_ms=60_000))
        self.dcs.set_fault(fault)
        self.valid_ms: list[int] = []
        self._began_s = time.monotonic()
        self.lease = ReadLease(
            "p",
            "main",
            self.dcs,
            sim.proxy.routing,
            Timeouts(),
            apply_change=lambda change: None,
            on_valid=lambda: self.valid_ms.append(measure_ms(self._began_s)),
            host="other",
            has_clients=lambda: self.has_clients,
        )
        sim.start(self.lease.run())
        sim.advance(0)

    @property
    def expiry_ms(self) -> int:
        return round(1000 * (self.lease.deadline.expires_s - self._began_s))

    def list_epochs(self) -> list[bytes]:
        return [entry.value for entry in self.sim.run(self.dcs.list(KEYS.proxy_epoch("p"))).entries]


def make_answer(epoch: int = 1, fresh_for_ms: object = 1000) -> bytes:
    return json.dumps({"epoch": epoch, "fresh_for_ms": fresh_for_ms}).encode()


@pytest.mark.parametrize(("has_clients", "interval_ms"), [(True, 500), (False, 840)])
def test_renewals_need_no_agent_and_allow_for_clock_drift(
    sim: SimulatedProxy, agents: AgentScript, has_clients: bool, interval_ms: int
) -> None:
    holder = Holder(sim, has_clients=has_clients)
    sim.advance(0.01)
    for count in range(4):
        assert holder.expiry_ms == count * interval_ms + 1960
        sim.advance(interval_ms / 1000)
    assert (holder.valid_ms, holder.lease.lapse_ms, agents.nodes) == ([0], None, [])


def test_new_epoch_is_acknowledged_at_once_and_the_record_ends_with_the_proxy(sim: SimulatedProxy) -> None:
    holder = Holder(sim)
    assert holder.list_epochs() == [b"1"]
    sim.promote(sim.n2)
    sim.advance(0.001)
    assert holder.list_epochs() == [b"2"]
    holder.dcs.set_fault(DcsFault.TIMEOUT)
    assert finish(sim, holder.lease.close()) == (None, 2000)
    holder.dcs.set_fault(DcsFault.NONE)
    sim.advance(3)
    assert holder.list_epochs() == [b"2"]
    sim.run(holder.lease.close())
    assert not holder.list_epochs()


@pytest.mark.parametrize(
    ("answer", "expiry_ms", "lapse_ms"),
    [
        (make_answer(), 2980, None),
        (make_answer(fresh_for_ms=0), 2000, 100),
        *((answer, 1960, 140) for answer in (make_answer(epoch=2), make_answer(fresh_for_ms=None), b"{}", b"[]", 503)),
    ],
)
def test_agent_is_asked_after_half_of_the_lease_and_extends_it_only_for_its_epoch(
    sim: SimulatedProxy, agents: AgentScript, answer: object, expiry_ms: int, lapse_ms: int | None
) -> None:
    holder = Holder(sim)
    holder.dcs.set_fault(DcsFault.REFUSED)
    agents.set(n1=[answer])
    sim.advance(2.1)
    assert agents.times_ms == [1000, 1250, 1500, 1750, 2000]
    assert (holder.expiry_ms, holder.lease.lapse_ms) == (expiry_ms, lapse_ms)


def test_silent_agent_gets_more_time_with_hardly_a_pause(sim: SimulatedProxy, agents: AgentScript) -> None:
    agents.set(n1=[HANGS])
    holder = Holder(sim, fault=DcsFault.TIMEOUT)
    sim.advance(4)
    assert (agents.times_ms, holder.lease.lapse_ms) == ([250, 1270, 3290], None)


def test_answer_of_a_primary_that_was_replaced_meanwhile_extends_nothing(
    sim: SimulatedProxy, agents: AgentScript
) -> None:
    agents.set(n1=[make_answer()])
    agents.delay_s = 0.1
    holder = Holder(sim, fault=DcsFault.TIMEOUT)
    sim.after(0.3, lambda: sim.promote(sim.n2))
    sim.advance(1)
    assert not holder.valid_ms


@pytest.mark.parametrize(("fault", "valid_ms"), [(DcsFault.REFUSED, 3600), (DcsFault.TIMEOUT, 7300)])
def test_renewal_is_retried_with_a_timeout_that_doubles(sim: SimulatedProxy, fault: DcsFault, valid_ms: int) -> None:
    holder = Holder(sim, fault=fault)
    sim.advance(3.55)
    holder.dcs.set_fault(DcsFault.NONE)
    sim.advance(4)
    assert holder.valid_ms == [valid_ms]


@pytest.mark.parametrize(("lapse_s", "ttl_s"), [(3.8, 2), (4.2, 8)])
def test_lapse_of_half_a_long_lease_causes_one_for_twice_its_duration(
    sim: SimulatedProxy, lapse_s: float, ttl_s: int
) -> None:
    holder = Holder(sim)
    holder.dcs.set_fault(DcsFault.REFUSED)
    sim.advance(1.96 + lapse_s)
    holder.dcs.set_fault(DcsFault.NONE)
    for pause_s, expected_s in ((0.2, ttl_s), (15, ttl_s), (3, 2)):
        sim.advance(pause_s)
        assert 0.72 * expected_s < holder.lease.deadline.expires_s - time.monotonic() <= 0.98 * expected_s


@pytest.mark.parametrize(("fault", "wait_ms", "expiry_ms"), [(DcsFault.NONE, 0, 2960), (DcsFault.TIMEOUT, 600, 1960)])
def test_first_client_waits_briefly_for_the_deferred_read(
    sim: SimulatedProxy, fault: DcsFault, wait_ms: int, expiry_ms: int
) -> None:
    holder = Holder(sim, has_clients=False)
    sim.advance(1)
    holder.has_clients = True
    holder.dcs.set_fault(fault)
    assert (finish(sim, holder.lease.confirm()), holder.expiry_ms) == ((None, wait_ms), expiry_ms)
    holder.dcs.set_fault(DcsFault.TIMEOUT)
    assert finish(sim, holder.lease.confirm()) == (None, 0)


@pytest.mark.parametrize("is_promoting", [False, True])
def test_only_the_agent_of_the_other_region_extends_the_lease_in_a_standby_region(
    sim: SimulatedProxy, agents: AgentScript, is_promoting: bool
) -> None:
    member = Member("n1", "00000001")
    remote = replace(sim.state, cluster_id="other-id", region=Region(1, 1, "main", sim.state.cluster_id, ()))
    if is_promoting:
        remote = replace(remote, phase=EpochPhase.PROMOTING, candidate=member)
    sim.change_state(phase=EpochPhase.STANDBY, region=Region(0, 1, "other", "other-id", ()))
    record = NodeRecord(member, NodeState.PRIMARY, 1, "remote", 1, "http://remote")
    sim.put(KEYS.remote_region, RemoteRegion(remote, (record,)).to_json())
    agents.set(remote=[make_answer(), make_answer(fresh_for_ms=0)])
    agents.delay_s = 0.1
    holder = Holder(sim)
    sim.advance(0.7)
    # A quarter of the lease passes between two requests, and less once half of it is about to be over.
    assert (agents.times_ms, holder.valid_ms, holder.expiry_ms) == ([20, 270, 500, 620], [120], 1000)
    assert max(sim.proxy.routing.remote_round_trips_s) == pytest.approx(0.1)
