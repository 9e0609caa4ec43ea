"""The slow-query log, the choice of spans, and the measurement of reads for a canary."""

from collections import Counter
from typing import Any, cast

import pytest
from structlog.testing import capture_logs

from holdfast.api.monitoring.tracing import TimedStatement
from holdfast.core.model.canary import FAILED_BUCKET, CanaryRoute, get_duration_ms
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.core.sql.sqlcommenter import TraceParent
from holdfast.dcs.interface import DcsEntry, DcsSnapshot, WatchResync
from holdfast.proxy.session.statement_observer import StatementObserver
from tests.support.proxy.simulated_proxy import (
    KEYS,
    SYNC,
    SimulatedClient,
    SimulatedProxy,
    about_ms,
    call_function,
    extended,
    parse,
    sim,
)

__all__ = ["sim"]

READ = "select 1"
SLOW = "select 7 from slow"
TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
SAMPLED = f" /*traceparent='00-{TRACE_ID}-b7ad6b7169203331-01'*/"
UNSAMPLED = SAMPLED.replace("-01'", "-00'")


class Spans:
    """A `SpanWriter` that keeps the query and the trace of each span."""

    def __init__(self) -> None:
        self.written: list[tuple[str, bool]] = []
        self.is_closed = False

    def write(self, statement: TimedStatement, parent: TraceParent | None) -> None:
        self.written.append((statement.query, parent is not None))

    async def close(self) -> None:
        self.is_closed = True


def observe(
    sim: SimulatedProxy, slow_query_ms: int, spans: Spans | None = None, spans_per_s: int = 100
) -> StatementObserver:
    sim.n1.delays_s["slow"] = 0.1
    sim.endpoint.observer = observer = StatementObserver(cast(Any, spans), sim.proxy.errors)
    observer.configure(slow_query_ms, spans_per_s)
    return observer


def ask_and_read_log(client: SimulatedClient, event: str, *requests: str | bytes) -> list[dict[str, Any]]:
    with capture_logs() as logs:
        client.ask_each(*requests)
    return [dict(entry) for entry in logs if entry["event"] == event]


def test_slow_statement_is_logged_with_its_phases_and_without_values(sim: SimulatedProxy) -> None:
    assert observe(sim, 250).slow_s == 0.25
    sim.change_policy(max_concurrent_statements=1)
    client, other = sim.connect(application="shop"), sim.connect()
    other.ask("begin")
    sim.set_lease_valid(False)
    sim.after(0.1, lambda: sim.set_lease_valid(True))
    sim.after(0.2, other.close)
    assert ask_and_read_log(client, "statement.slow", SLOW + SAMPLED, SLOW) == [
        {
            "event": "statement.slow",
            "log_level": "warning",
            "duration_ms": about_ms(300),
            "hold_ms": about_ms(100),
            "queue_ms": about_ms(100),
            "execution_ms": about_ms(100),
            "query": "select ? from slow",
            "query_id": fingerprint(SLOW.encode()).id,
            "user": "app",
            "database": "app",
            "application": "shop",
            "client": "",
            "port": "write",
            "traffic_class": "normal",
            "server": "n1",
            "sqlstate": None,
            "trace_id": TRACE_ID,
        }
    ]


@pytest.mark.parametrize(("slow_query_ms", "count"), [(0, 0), (100, 20), (110, 0)])
@pytest.mark.parametrize("spans", [None, Spans()])
def test_only_statements_beyond_the_threshold_are_logged_up_to_a_rate_limit(
    sim: SimulatedProxy, spans: Spans | None, slow_query_ms: int, count: int
) -> None:
    observe(sim, slow_query_ms, spans)
    assert len(ask_and_read_log(sim.connect(), "statement.slow", *[SLOW] * (count + 1))) == count


@pytest.mark.parametrize(
    ("request_", "sqlstate", "query"),
    [
        ("select 'secret' from t", "42P01", "select ? from t"),
        (extended("begin") + extended("select 1 from t") + SYNC, "42P01", "select ? from t"),
        (m.query("begin") + m.query("select 1 from t"), "42P01", "select ? from t"),
        (m.query("begin /* from t */") + m.query(READ), "42P01", "begin"),
        (parse("select 2 from t", "s") + SYNC, "42P01", "select ? from t"),
        ("select 'a\\' secret ' from t", "42P01", "select ?…"),
        ("select 'secret from t", "42601", None),
        (call_function(1), "42P01", None),
    ],
)
def test_failed_statement_is_logged_only_as_far_as_its_values_can_be_recognized(
    sim: SimulatedProxy, request_: str | bytes, sqlstate: str, query: str | None
) -> None:
    sim.n1.errors = dict.fromkeys(("from t", "<parse> select 2 from t", "<call"), sqlstate)
    observe(sim, 10_000, Spans())
    logged = ask_and_read_log(sim.connect(), "statement.failed", request_)
    assert [entry.get("query") or None for entry in logged] == [query] * bool(logged or query)


def test_idle_session_timeout_is_not_counted_as_an_error(sim: SimulatedProxy) -> None:
    for sqlstate in ("57P05", "25P03"):
        sim.connect().backend.send(m.fatal(sqlstate, "timeout").encode())
    assert "25P03" in str(sim.proxy.errors.status())
    assert "57P05" not in str(sim.proxy.errors.status())


def test_span_is_written_for_a_sampled_trace_a_slow_statement_and_one_other_per_second(sim: SimulatedProxy) -> None:
    observer = observe(sim, 50, spans := Spans())
    client = sim.connect()
    client.ask_each("table a" + SAMPLED, "table b" + UNSAMPLED, "table c", "table d", "table slow", SLOW + UNSAMPLED)
    sim.advance(0.7)
    client.ask("table e")
    sim.advance(0.1)
    client.ask_each("table f", "table g")
    assert spans.written == [("table a", True), ("table c", False), ("table slow", False), ("table f", False)]
    sim.run(observer.close())
    client.ask(SLOW + SAMPLED)
    assert (len(spans.written), spans.is_closed, observer.is_tracing, observer.rate_limited_count) == (
        4,
        True,
        False,
        0,
    )


def test_spans_beyond_the_limit_of_a_second_are_only_counted(sim: SimulatedProxy) -> None:
    observer = observe(sim, 0, spans := Spans(), spans_per_s=2)
    client = sim.connect()
    counts = []
    for pause_s in (0.9, 0.1, 0):
        client.ask_each(*[READ + SAMPLED] * 3)
        counts.append((len(spans.written), observer.rate_limited_count))
        sim.advance(pause_s)
    assert counts == [(2, 1), (2, 4), (4, 5)]


def set_canary(sim: SimulatedProxy, percent: int, *, canary_id: str = "a", is_changed: bool = False) -> None:
    sim.put(KEYS.canary_route, CanaryRoute(canary_id, "n2", percent, is_changed).to_json())


def list_measured(sim: SimulatedProxy) -> list[tuple[bool, float | None, int]]:
    """Return whether reads ran on the canary, their duration unless they failed, and their number."""
    assert sim.proxy.replicas.canary is not None
    return [
        (is_canary, None if bucket == FAILED_BUCKET else get_duration_ms(bucket), count)
        for _, is_canary, bucket, count in sim.proxy.replicas.canary.status()["counts"]
    ]


def test_canary_measures_only_reads_of_standbys_until_its_route_is_replaced(sim: SimulatedProxy) -> None:
    sim.n2.delays_s["slow"] = 0.1
    sim.n2.errors[READ] = "22012"
    reader = sim.connect(is_read_port=True)
    set_canary(sim, 100)
    assert not ask_and_read_log(reader, "statement.slow", SLOW, READ)
    sim.connect().ask(READ)
    set_canary(sim, 90)
    sim.put(KEYS.canary_route, b"{")
    sim.put(KEYS.node("n3"), None)
    assert list_measured(sim) == [(True, pytest.approx(100, rel=0.1), 1), (True, None, 1)]
    set_canary(sim, 90, canary_id="b")
    assert list_measured(sim) == []


@pytest.mark.parametrize("key", [KEYS.canary_route, KEYS.node("other")])
def test_snapshot_of_the_dcs_starts_or_ends_the_canary(sim: SimulatedProxy, key: str) -> None:
    set_canary(sim, 10)
    route = CanaryRoute("b", "n3", 20)
    sim.proxy._canary.apply_dcs_change(WatchResync(DcsSnapshot((DcsEntry(key, route.to_json(), 1),), 1)))
    canary = sim.proxy.replicas.canary
    assert (canary and canary.route) == (route if key == KEYS.canary_route else None)
    assert (sim.proxy.observer.slow_s == 0) is (canary is not None)


def test_read_that_does_not_end_is_measured_every_second_while_a_canary_runs(sim: SimulatedProxy) -> None:
    sim.start(sim.proxy._canary.run())
    set_canary(sim, 100, canary_id="earlier")
    sim.put(KEYS.canary_route, None)
    sim.advance(1.5)
    sim.n1.delays_s["slow"] = sim.n2.delays_s["slow"] = 9
    sim.n2.delays_s[READ] = 0.8
    reader, writer, repeating, _ = (sim.connect(is_read_port=index != 1) for index in range(4))
    set_canary(sim, 100)
    reader.send(SLOW)
    writer.send(SLOW)
    repeating.ask_each(*[READ] * 4)
    measured = [(is_canary, round(ms or 0, -2), count) for is_canary, ms, count in list_measured(sim)]
    assert measured == [(True, 800, 4), (True, 1000, 1), (True, 2000, 1)]


def locate(clients: list[SimulatedClient]) -> Counter[str]:
    return Counter(client.ask(READ) for client in clients)


def test_sessions_of_the_read_only_port_follow_the_share_and_reconnect_after_a_change(sim: SimulatedProxy) -> None:
    sim.publish(sim.n3)
    sim.start(sim.proxy._canary.run())
    clients = [sim.connect(is_read_port=True) for _ in range(4)]
    sim.advance(0.01)
    for percent, is_changed, on_canary, logins in ((25, False, 1, 0), (25, True, 1, 1), (75, True, 3, 2)):
        before = len(sim.n2.backends)
        set_canary(sim, percent, is_changed=is_changed)
        assert (locate(clients)["n2"], len(sim.n2.backends) - before) == (on_canary, logins)
    sim.put(KEYS.canary_route, None)
    assert not sim.n2.open_backends


def test_sessions_do_not_reconnect_for_a_canary_that_cannot_take_them(sim: SimulatedProxy) -> None:
    sim.publish(sim.n3)
    sim.start(sim.proxy._canary.run())
    sim.change_policy(nodes={"n2": {"readable": False}})
    client = sim.connect(is_read_port=True)
    set_canary(sim, 100)
    assert (client.ask(READ), len(sim.n3.backends)) == ("n3", 1)
    sim.change_policy(nodes={"n2": {"readable": True}})
    sim.advance(1.1)
    assert client.ask(READ) == "n2"
