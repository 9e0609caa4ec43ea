"""A witness's answers, and its pauses between iterations and after a failed action."""

import asyncio

import pytest

from holdfast.agent.witness import Witness
from holdfast.core.model.errors import DcsUnavailableError, ProtocolViolationError, StoredStateError
from holdfast.ha import actions as a
from holdfast.system.clock import monotonic_ms
from holdfast_lab.sim.host import build_witness_settings
from tests.support.agent.context import FakeAgent, fake, make_record, now_s, returning
from tests.support.ha.builders import N1, N2, TIMEOUTS, make_state
from tests.support.simulated_time import in_simulated_time


def create_witness(name: str = "n3") -> Witness:
    agent = FakeAgent()
    witness = Witness(build_witness_settings(name, TIMEOUTS), agent.dcs, fake(), fake(), agent.event_log)
    witness._peers.poll_all = lambda: None  # type: ignore[method-assign]
    witness.dcs_cache.update_cluster_state(make_state(), 1)
    witness.dcs_cache.nodes["n1"] = make_record(N1)
    witness.dcs_cache.connected = True
    return witness


@in_simulated_time
async def test_witness_serves_nothing_and_is_ready_only_with_the_dcs_and_a_rule(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(o: object) -> None:
        raise ProtocolViolationError("no rule")

    def read() -> tuple[bool, ...]:
        return witness.is_healthy(), witness.is_ready(), witness.grant_lease(N1, 1, 0)

    witness = create_witness()
    assert (read(), witness.build_report().promised_epoch) == ((True, False, False), 0)
    with monkeypatch.context() as patch:
        patch.setattr("holdfast.agent.witness.coordinate", refuse)
        await witness._run_iteration()
    assert read() == (False, False, True)
    await witness._run_iteration()
    assert (read(), witness.grant_lease(N2, 1, 0)) == ((True, True, True), False)
    assert (witness.serves_writes(), witness.serves_reads(), witness.fresh_for_ms()) == (False, False, 0)
    witness.dcs_cache.connected = False
    assert read() == (False, False, True)


@pytest.mark.parametrize(("name", "is_probing"), [("n3", True), ("outside", False)])
@in_simulated_time
async def test_witness_probes_the_primary_as_a_member_and_hurries_in_an_election(name: str, is_probing: bool) -> None:
    witness = create_witness(name)
    await witness._run_iteration()
    assert (witness._find_leader_record() is not None) is is_probing
    witness._wake.clear()
    await witness._wait_for_next_iteration()
    witness.dcs_cache.cluster_state = make_state().open_epoch()
    await witness._wait_for_next_iteration()
    assert now_s() == pytest.approx((TIMEOUTS.loop_interval_ms + TIMEOUTS.busy_loop_interval_ms) / 1000)
    assert witness._find_leader_record() is None


@pytest.mark.parametrize("error", [DcsUnavailableError(), StoredStateError()])
@in_simulated_time
async def test_witness_repeats_a_failed_action_after_a_pause_and_fences_only_after_opening_the_epoch(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    witness = create_witness()
    attempts_ms: list[int] = []
    fenced_ms: list[int] = []

    def execute(action: a.Action, *_: object) -> object:
        attempts_ms.append(monotonic_ms())
        return (error, False, True)[len(attempts_ms) - 1]

    decision = fake(actions=(a.OpenEpoch("reason"),), rule=fake(id="rule"))
    monkeypatch.setattr("holdfast.agent.witness.coordinate", lambda o: decision)
    monkeypatch.setattr(witness._coordinator, "execute", returning(execute))
    witness._fencing = fake(on_epoch_opened=lambda o: fenced_ms.append(monotonic_ms()))
    for _ in range(4):
        await witness._run_iteration()
        await asyncio.sleep(0.125)
    assert (attempts_ms, fenced_ms) == ([0, 250, 375], [375])
