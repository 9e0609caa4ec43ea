"""Time limits that the proxy enforces if no agent does (docs/admin/overload.md, "Time and resource limits")."""

from collections.abc import Callable
from typing import Any

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.session.deadlines import SessionTimeoutEnforcer
from tests.support.proxy.simulated_proxy import (
    AUTO,
    FLUSH,
    SYNC,
    SimulatedProxy,
    bind,
    extended,
    parse,
    sim,
)
from tests.support.proxy.simulated_server import STATE_QUERY

__all__ = ["sim"]

HANGS = "select * from hung where id = 7"
READ = "select 1"
STATEMENT_MS, IDLE_MS = 2000, 4000
GRACE_MS = 500
"""The time that is left to the agent."""
INTERVAL_MS = 100

Requests = tuple[str | bytes, ...]
Events = list[tuple[str, str | None, dict[str, Any]]]


@pytest.fixture
def events(sim: SimulatedProxy) -> Events:
    """Enforce limits on the application ``reports``, and provide the recorded events."""
    recorded: Events = []
    sim.change_timeouts(limit_check_interval_ms=INTERVAL_MS, cancel_grace_ms=GRACE_MS - 4 * INTERVAL_MS)
    limits = {"statement_timeout_ms": STATEMENT_MS, "idle_in_transaction_timeout_ms": IDLE_MS}
    sim.change_policy(classes={"background": {"application_names": ["reports"], **limits}})
    sim.n1.delays_s = sim.n2.delays_s = {"hung": 10}
    proxy = sim.proxy
    enforcer = SessionTimeoutEnforcer(
        proxy._sessions.values(), proxy.routing, lambda: proxy.settings.timeouts, lambda *event: recorded.append(event)
    )
    sim.start(enforcer.run())
    return recorded


def after_limit(limit_ms: int) -> object:
    return pytest.approx(limit_ms + GRACE_MS + INTERVAL_MS, abs=INTERVAL_MS + 5)


@pytest.mark.parametrize(
    ("earlier", "request_", "sqlstate", "limit_ms"),
    [
        (("begin",), HANGS, "57014", STATEMENT_MS),
        ((), "insert into hung values (1)", "08007", STATEMENT_MS),
        (("begin",), extended(HANGS) + extended(READ) + SYNC, "57014", 2 * STATEMENT_MS),
        (("begin",), extended(HANGS) + SYNC + extended(READ) + SYNC, "57014", STATEMENT_MS),
        ((), "begin", "25P03", IDLE_MS),
    ],
)
def test_session_ends_after_its_limit_and_the_time_of_the_agent(
    sim: SimulatedProxy, events: Events, earlier: Requests, request_: str | bytes, sqlstate: str, limit_ms: int
) -> None:
    unlimited, idle, client = sim.connect(), sim.connect(application="reports"), sim.connect(application="reports")
    unlimited.ask("begin")
    client.ask_each(*earlier)
    client.send(request_)
    sim.advance(5)
    assert (client.receive(), client.elapsed_ms) == (f"{sqlstate} closed", after_limit(limit_ms))
    assert (unlimited.receive(), idle.receive(), sim.endpoint.counters.sessions_timed_out) == ("", "", 1)
    ((_, rule, detail),) = events
    assert (rule, detail["statement"] == "none") == (
        ("limit.idle", True) if sqlstate == "25P03" else ("limit.no-response", False)
    )


def test_read_on_a_standby_is_limited_and_its_event_has_no_values(sim: SimulatedProxy, events: Events) -> None:
    client = sim.connect_reader(AUTO, application="reports")
    assert (client.ask(HANGS), client.elapsed_ms) == ("57014 closed", after_limit(STATEMENT_MS))
    detail = {
        "user": "app",
        "database": "app",
        "application": "reports",
        "client": "",
        "traffic_class": "background",
        "statement": "select * from hung where id = ?",
        "elapsed_ms": after_limit(STATEMENT_MS),
        "limit_ms": STATEMENT_MS,
    }
    assert events == [("session.timed-out", "limit.no-response", detail)]
    assert events[0][2]["elapsed_ms"] % INTERVAL_MS == 0


def test_state_query_counts_as_part_of_its_statement(sim: SimulatedProxy, events: Events) -> None:
    sim.n1.delays_s[STATE_QUERY] = 10
    client = sim.connect(application="reports")
    assert client.ask("listen jobs").endswith("closed")
    assert client.elapsed_ms == after_limit(STATEMENT_MS)


@pytest.mark.parametrize(
    "requests",
    [
        ("begin", "insert into t values (1)", "commit /* hung */"),
        (f"set application_name = etl; {HANGS}",),
        (extended("select set_config($1, 'etl', false) from hung", b"application_name") + SYNC,),
        ("set application_name = etl", HANGS),
        ("begin", *["select * from slow"] * 4),
        ("begin", m.query("select * from slow") * 4),
        ("begin", parse(READ) + bind() + FLUSH),
    ],
)
def test_commit_change_of_class_and_consecutive_statements_are_not_cut_off(
    sim: SimulatedProxy, events: Events, requests: Requests
) -> None:
    sim.n1.delays_s |= {"hung": 3, "slow": 1}
    client = sim.connect(application="reports")
    client.ask_each(*requests)
    sim.advance(5 * (requests[-1][-5:] == FLUSH))
    assert (events, client.is_closing()) == ([], False)


def hold_clients(sim: SimulatedProxy, is_on: bool) -> None:
    for session in sim.proxy._sessions.values():
        session.on_client_backpressure(is_on)


@pytest.mark.parametrize("suspend", [lambda sim, is_on: sim.change_policy(paused=is_on), hold_clients])
def test_time_begins_again_after_maintenance_mode_or_a_slow_client(
    sim: SimulatedProxy, events: Events, suspend: Callable[[SimulatedProxy, bool], None]
) -> None:
    client = sim.connect(application="reports")
    sim.after(1, lambda: suspend(sim, True))
    sim.after(3, lambda: suspend(sim, False))
    assert client.ask_each("begin", HANGS) == "57014 closed"
    assert client.elapsed_ms == after_limit(3000 + STATEMENT_MS)


def test_nothing_is_enforced_during_an_election(sim: SimulatedProxy, events: Events) -> None:
    client = sim.connect(application="reports", is_read_port=True)
    sim.n2.delays_s["hung"] = 3
    sim.state = sim.state.open_epoch()
    sim.change_state()
    assert client.ask(HANGS) == "n2"


def test_time_in_which_the_proxy_withholds_a_response_or_holds_a_statement_does_not_count(
    sim: SimulatedProxy, events: Events
) -> None:
    withheld, held = sim.connect(application="reports"), sim.connect(application="reports")
    withheld.ask("begin")
    sim.set_lease_valid(False)
    withheld.send(READ)
    held.send(READ)
    sim.advance(5)
    sim.set_lease_valid(True)
    assert (withheld.receive(), held.receive()) == ("n1", "n1")
