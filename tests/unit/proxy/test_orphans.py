"""The end of a statement whose client has disconnected."""

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.pool.orphans import OrphanedStatements
from tests.support.proxy.simulated_endpoint import APP, open_server
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]

NOTICE = m.error("01000", "notice").encode(m.NOTICE)


@pytest.mark.parametrize(
    ("event", "is_between_messages", "ends"),
    [
        (NOTICE, True, []),
        (NOTICE, False, [True]),
        (NOTICE + m.ready_for_query(m.IDLE), True, [True]),
        (b"N" + bytes(4), True, [True]),
        ("close", True, [False]),
        ("reroute replaced", True, ["lost", False]),
        ("reroute", True, []),
    ],
)
def test_orphan_ends_with_its_response_or_its_connection(
    sim: SimulatedProxy, event: bytes | str, is_between_messages: bool, ends: list[object]
) -> None:
    seen: list[object] = []
    orphans = OrphanedStatements(lambda server, permit: seen.append("lost"))
    server = open_server(sim)
    permit = sim.endpoint.admission.create_permit(StartupMessage(0, APP, ()))
    orphans.adopt(server, permit, seen.append, is_between_messages=is_between_messages)
    orphans.deliver(open_server(sim), m.ready_for_query(m.IDLE))
    if isinstance(event, bytes):
        orphans.deliver(server, event)
    elif event.startswith("reroute"):
        orphans.reroute(lambda server: event.partition(" ")[2] or None)
    else:
        orphans.close()
    sim.advance(1)
    assert (seen, server.is_open, orphans.list_statements()) == (ends, not ends, [] if ends else [(server, permit)])
