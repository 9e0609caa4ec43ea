"""The facts that allow a read to be sent again (docs/internals/proxy.md, "Sending work again")."""

import pytest

from holdfast.core.model.crash import BackendEvidence, CrashReport
from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.resend_rules import Fact
from holdfast.proxy.session.work_facts import describe_batch
from tests.support.proxy.simulated_proxy import (
    AUTO,
    EXECUTE,
    FLUSH,
    SURVIVABLE,
    SYNC,
    SimulatedProxy,
    bind,
    call_function,
    extended,
    parse,
    sim,
)

__all__ = ["sim"]

READ = "select * from t"
OUTSIDE_BLOCK = Fact.UNANSWERED | Fact.OUTSIDE_BLOCK
LONE_READ = OUTSIDE_BLOCK | Fact.SINGLE_READ


@pytest.mark.parametrize(
    ("earlier", "batch", "facts"),
    [
        ((), m.query(READ), LONE_READ),
        ((), extended("select $1", b"1") + FLUSH + SYNC, LONE_READ),
        ((), parse(READ, "s") + SYNC, LONE_READ),
        ((), m.query("select $1"), OUTSIDE_BLOCK),
        ((), m.query("delete from t"), OUTSIDE_BLOCK),
        ((), m.query("begin"), OUTSIDE_BLOCK),
        ((), extended(READ) + extended(READ) + SYNC, OUTSIDE_BLOCK),
        ((), extended("begin") + extended(READ) + SYNC, Fact.UNANSWERED | Fact.SINGLE_READ),
        (("begin",), m.query(READ), Fact.UNANSWERED | Fact.SINGLE_READ),
        ((), extended(READ), Fact.NONE),
        ((), extended(READ) + EXECUTE + SYNC, Fact.NONE),
        ((), parse(READ) + bind() + SYNC, Fact.NONE),
        ((), extended(READ) + call_function(1) + SYNC, Fact.NONE),
        ((), m.query(READ) + m.query(READ), Fact.NONE),
        ((), m.query(READ + " " * 17_000), Fact.NONE),
    ],
)
def test_only_one_whole_batch_with_one_read_is_a_single_read(
    sim: SimulatedProxy, earlier: tuple[str, ...], batch: bytes, facts: Fact
) -> None:
    sim.change_policy(commit_tracking=False)  # otherwise a write would wait for a catalog check
    client = sim.connect()
    client.ask_each(*earlier)
    client.send(batch)
    client.session.track_messages()
    assert describe_batch(client.session.exchange, client.session.links) == facts


@pytest.mark.parametrize(
    ("is_routed", "effect", "circumstance", "result"),
    [
        (False, Effect.READS, "", "n1"),
        (False, Effect.WRITES, "", "08007"),
        (False, Effect.UNKNOWN, "declared safe", "n1"),
        (False, Effect.READS, "crashed", "08007"),
        (False, Effect.READS, "quarantined", "08007"),
        (True, Effect.LOCKS, "", "n1"),
        (True, Effect.UNKNOWN, "", "08007"),
    ],
)
def test_lost_read_is_repeated_only_if_its_effect_is_contained_and_it_is_not_suspected(
    sim: SimulatedProxy, is_routed: bool, effect: Effect, circumstance: str, result: str
) -> None:
    sim.effect = effect
    client = sim.connect_reader(AUTO, SURVIVABLE) if is_routed else sim.connect(SURVIVABLE)
    sim.n1.delays_s = sim.n2.delays_s = {READ: 0.1}
    client.send(READ)
    sim.advance(0.05)
    backend = client.backend
    if circumstance == "declared safe":
        sim.change_policy(transaction_replay=["app"])
    elif circumstance == "crashed":
        evidence = BackendEvidence(backend.connection.process_id, "quarantine.crashed", "signal 11")
        sim.proxy.quarantine.on_crash_report(CrashReport("id", "n1", evidence), is_recent=False)
    elif circumstance == "quarantined":
        sim.quarantine(READ, QuarantineState.PROBATION)
    backend.abort()
    assert client.receive() == result
