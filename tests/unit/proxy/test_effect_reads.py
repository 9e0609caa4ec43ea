"""The catalog reads for a replay, when the server cancels one."""

import contextlib

from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.effect_checker import _read_reachable
from holdfast.proxy.protocol.effects import CodeSummary, Effect, EffectGraph


def test_rows_of_a_canceled_query_do_not_stand_for_an_object_that_was_then_renamed() -> None:
    graph = EffectGraph()
    graph.add({b"r20000": CodeSummary(Effect.UNKNOWN), b"p20001": CodeSummary()})
    steps = _read_reachable(graph, CodeSummary(uses={b"nremote"}), "app")
    _, receive = next(steps)
    receive((b"r20000", b"use", b"p20001"))
    steps.send(m.error("57014", "canceling statement due to user request"))
    with contextlib.suppress(StopIteration):
        while True:
            steps.send(None)
    assert graph.rate(CodeSummary(uses={b"r20000"})) is Effect.UNKNOWN
