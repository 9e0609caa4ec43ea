"""The byte streams of a session: pipelines, large messages, flow control and their end (docs/internals/proxy.md)."""

from unittest.mock import patch

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.net.limits import HELD_BYTES_MAX, TURN_MESSAGES_MIN, TURN_S, WRITE_BUFFER_BYTES
from holdfast.proxy.net.syscalls import READ_BYTES
from holdfast.proxy.protocol.long_messages import LONG_MESSAGE_BYTES
from holdfast.proxy.session.admission import SessionAdmission
from tests.support.proxy.scripted_proxy import (
    COPY,
    FLUSH,
    INSERT,
    NOTIFICATION,
    PIN,
    READ,
    SYNC,
    Client,
    Requests,
    ScriptedProxy,
    bind,
    call,
    execute,
    extended,
    in_all_modes,
    in_both_pool_modes,
    in_modes,
    on_both_paths,
    parse,
    pooled,
    pooled_on_both_paths,
    proxy,
)

__all__ = ["proxy"]

QUERY = m.query(READ)
TERMINATE = m.TERMINATE_MESSAGE
ROW = m.message(m.COPY_DATA, b"1\n")
LONG_ROW = m.message(m.COPY_DATA, bytes(300_000))
COPY_DONE = m.message(m.COPY_DONE)
LONG_READ = f"select 1 where a = '{'x' * 2 * LONG_MESSAGE_BYTES}'"


def is_read(client: Client) -> bool:
    """Return whether the proxy takes input from the client."""
    return not client.wire.socket.is_paused


@in_both_pool_modes
@pytest.mark.parametrize(
    ("data", "expected", "executed"),
    [
        (SYNC, "I", []),
        (FLUSH + ROW + COPY_DONE + QUERY, "SELECT I", [READ]),
        (QUERY + SYNC, "SELECT I I", [READ]),
        (QUERY + TERMINATE + m.query(INSERT), "SELECT I closed", [READ]),
        (parse(INSERT) + bind() + execute() + TERMINATE, "INSERT closed", [INSERT]),
        (m.query(COPY) + ROW + COPY_DONE + TERMINATE, "COPY I closed", [COPY]),
        (m.query(COPY) + ROW + TERMINATE, "closed", [COPY]),
        (b"Q\0\0\0\1", "FATAL:08P01 closed", []),
        (QUERY + m.message(m.PARSE, b"no end"), "FATAL:08P01 closed", [READ]),
    ],
)
def test_input_has_the_effect_that_it_would_have_on_a_server(
    proxy: ScriptedProxy, data: bytes, expected: str, executed: list[str]
) -> None:
    assert proxy.connect().run(data) == expected
    assert proxy.executed == [f"n1: {sql}" for sql in executed]


@pooled
def test_unknown_message_ends_a_session_without_a_server(proxy: ScriptedProxy) -> None:
    assert proxy.connect().run(m.message(ord("?"))) == "FATAL:08P01 closed"


@on_both_paths
@pytest.mark.parametrize(
    ("data", "is_held", "expected"),
    [
        (b"", False, ""),
        (QUERY[:-1], False, ""),
        (QUERY, False, "SELECT I"),
        (QUERY + QUERY[:-1], False, "SELECT I"),
        (QUERY + QUERY + QUERY[:-1], True, "SELECT I SELECT I"),
        (m.query(COPY) + LONG_ROW[:-1], False, ""),
    ],
    ids=range(6),
)
def test_end_of_the_input_counts_as_terminate(proxy: ScriptedProxy, data: bytes, is_held: bool, expected: str) -> None:
    client = proxy.connect()
    if is_held:
        proxy.hold()
    client.start(data)
    assert client.end_input() == ("" if expected else "closed")
    if is_held:
        proxy.release_hold()
    proxy.answer()
    assert client.read() == (f"{expected} closed" if expected else "")


@in_modes("general")
@pytest.mark.parametrize("state", ["running", "in a row", "checking"])
def test_client_that_has_ended_its_input_is_probed_only_between_messages(proxy: ScriptedProxy, state: str) -> None:
    client = proxy.connect()
    proxy.checks_state = state == "checking"
    proxy.block_at = "show state" if state == "checking" else ""
    client.run("select big" if state == "in a row" else READ)
    if state == "in a row":
        client.server.answer_part(280_000)
    received_bytes = len(client.wire.received)
    client.session.probe_client()
    assert client.wire.received[received_bytes:] == m.parameter_status("server_encoding", "UTF8") * (state == "running")


@in_both_pool_modes
@pytest.mark.parametrize(
    ("requests", "is_orphaned", "last_input"),
    [
        ([READ], True, QUERY + TERMINATE),
        (["begin", parse(INSERT) + bind() + execute()], True, execute() + FLUSH + TERMINATE),
        (["begin", b""], False, m.query("begin") + TERMINATE),
        ([m.query(COPY) + LONG_ROW[:-1]], False, LONG_ROW[-100:]),
    ],
    ids=range(4),
)
def test_running_statement_outlasts_its_client(
    proxy: ScriptedProxy, requests: Requests, is_orphaned: bool, last_input: bytes
) -> None:
    client = proxy.connect()
    client.start(*requests)
    server = client.server
    client.disconnect()
    assert (proxy.limiter.in_flight, server.wire.is_closed) == (is_orphaned, not is_orphaned)
    assert server.wire.received.endswith(last_input)
    server.send(NOTIFICATION)
    assert proxy.limiter.in_flight == is_orphaned
    proxy.answer()
    assert (proxy.limiter.in_flight, proxy.stats.transactions) == (0, is_orphaned)


@pytest.mark.parametrize(
    ("requests", "sqlstate", "expected"),
    [
        ([INSERT], "57P03", "FATAL:08007 closed"),
        ([INSERT], "57014", "FATAL:57014 closed"),
        ([b""], "57P01", "FATAL:57P01 closed"),
    ],
)
def test_only_an_error_after_which_clients_retry_is_replaced_if_work_may_commit(
    proxy: ScriptedProxy, requests: Requests, sqlstate: str, expected: str
) -> None:
    client = proxy.connect()
    client.start(*requests)
    client.session.terminate(m.fatal(sqlstate, "the text", hint="The hint."))
    assert client.read() == expected
    assert b"the text\0" in client.wire.received
    assert b"HThe hint." in client.wire.received


# Large messages


@in_both_pool_modes
@pytest.mark.parametrize("request_", [m.query(LONG_READ), extended(LONG_READ)], ids=["simple", "extended"])
def test_long_request_reaches_the_server_whole_and_is_then_freed(proxy: ScriptedProxy, request_: bytes) -> None:
    client = proxy.connect()
    state = client.session.exchange.state
    client.run(request_[:-100])
    assert client.session.exchange.parser.buffered_bytes < 100, "it is kept in pieces"
    assert client.session.take_held_input() is None
    proxy.fail_over()
    assert client.run(request_[-100:] + QUERY) == "SELECT I SELECT I"
    assert proxy.executed == [f"n2: {LONG_READ}", f"n2: {READ}"]
    client.run(QUERY * 2)  # until then, a replay may need the previous unnamed statement
    assert state.long_requests is None


@pytest.mark.parametrize(("extra_bytes", "is_replaced"), [(0, False), (1, True)])
def test_only_a_request_above_64_kb_is_replaced(proxy: ScriptedProxy, extra_bytes: int, is_replaced: bool) -> None:
    client = proxy.connect()
    client.run(m.query(READ.ljust(LONG_MESSAGE_BYTES - 6 + extra_bytes))[:100])
    assert (client.session.exchange.state.long_requests is not None) == is_replaced


def test_long_prepared_statement_is_kept_for_a_client_that_is_handed_over(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run(parse(LONG_READ, "s") + SYNC)
    assert client.session.take_held_input() == b""
    assert client.session.exchange.state.long_requests is not None


def test_long_request_is_kept_while_it_waits_or_is_prepared(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    proxy.hold()
    client.run(extended(LONG_READ, "s"))
    proxy.release_hold()
    proxy.fail_over()
    assert client.run(call("s")) == "SELECT I SELECT I"
    assert proxy.executed == [f"n2: {LONG_READ}"]
    client.disconnect()
    assert client.session.exchange.state.long_requests is None


def test_long_request_that_the_proxy_rejects_is_freed(proxy: ScriptedProxy) -> None:
    client = proxy.connect(is_survivable=True)
    proxy.endpoint.admission.shedding.classes = ("normal",)
    assert client.run(LONG_READ) == "ERROR:53300 I"
    assert client.session.exchange.state.long_requests is None


@pytest.mark.parametrize("severity", ["ERROR", "FATAL"])
def test_long_error_reaches_the_client_whole(proxy: ScriptedProxy, severity: str) -> None:
    client = proxy.connect()
    client.start(READ)
    error = m.ErrorReport(severity, "P0001", "short", detail="x" * 2 * LONG_MESSAGE_BYTES).encode()
    client.server.send(error)
    assert (bytes(client.wire.received), client.wire.is_closed) == (error, severity == "FATAL")


@in_both_pool_modes
@pytest.mark.parametrize("size_bytes", [2 * LONG_MESSAGE_BYTES, 300_000], ids=["buffered", "streamed"])
def test_copy_data_is_forwarded_unchanged(proxy: ScriptedProxy, size_bytes: int) -> None:
    client = proxy.connect()
    client.run(COPY)
    server = client.server
    data = ROW + m.message(m.COPY_DATA, bytes(size_bytes)) + ROW + COPY_DONE
    assert client.run(data) == "COPY I"
    assert server.wire.received == m.query(COPY) + data


def test_rest_of_a_long_row_does_not_reach_the_next_server(proxy: ScriptedProxy) -> None:
    client = proxy.connect(is_survivable=True)
    client.run(COPY, LONG_ROW[:-1000])
    proxy.fail_over()
    assert client.run(LONG_ROW[-1000:] + COPY_DONE + QUERY) == "ERROR:08007 I SELECT I"
    assert proxy.servers[-1].wire.received == QUERY


# Pipelines and turns


@in_both_pool_modes
@pytest.mark.parametrize("describe", [b"", m.message(m.DESCRIBE, b"P\0")], ids=["plain", "described"])
def test_repeated_executions_are_counted_and_can_be_replayed(proxy: ScriptedProxy, describe: bytes) -> None:
    client = proxy.connect()
    counter = proxy.endpoint.throttle.counter
    batch = parse(INSERT, "s") + (bind("s") + describe + execute()) * 5 + extended(READ)
    client.start("begin", batch)
    assert sum(counter.executions) == 7
    proxy.fail_over()
    assert proxy.servers[-1].wire.received == proxy.servers[0].wire.received
    assert client.read() == "INSERT " * 5 + "SELECT T"
    assert proxy.executed == ["n2: begin", *[f"n2: {INSERT}"] * 5, f"n2: {READ}"]


@pytest.mark.parametrize("reason", [None, "quarantine", "hold", "read-only", "outdated statement"])
def test_repeated_executions_skip_the_stages_unless_a_stage_follows_each_one(
    proxy: ScriptedProxy, reason: str | None
) -> None:
    client = proxy.connect_routed() if reason == "read-only" else proxy.connect()
    client.run(parse(READ, "s") + SYNC, "begin read only")
    if reason == "outdated statement":
        client.session.exchange.state.mark_outdated()
    elif reason == "quarantine":
        proxy.quarantine(INSERT)
    elif reason == "hold":
        proxy.hold()
    with patch.object(SessionAdmission, "decide", autospec=True, side_effect=SessionAdmission.decide) as decide:
        assert client.run(parse(READ) + (bind() + execute()) * 4 + SYNC) == "SELECT " * 4 + "T"
    assert decide.call_count == 1 + 2 * (4 if reason else 1)


def test_pipeline_stalls_at_the_limit_of_unanswered_messages(
    proxy: ScriptedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.proxy.session.session.PENDING_RESPONSES_MAX", 3)
    client = proxy.connect()
    client.start(QUERY * 6)
    assert len(proxy.executed) == 4
    proxy.answer()
    assert client.read() == " ".join(["SELECT I"] * 6)
    client.start(QUERY * 3 + m.query(COPY) + ROW + COPY_DONE)
    assert client.server.wire.received.endswith(ROW + FLUSH), "COPY data needs no response"
    proxy.answer()
    assert client.read() == "SELECT I " * 3 + "COPY I"


@pytest.mark.parametrize(
    ("count", "clock_read_s", "first_count"),
    [(40, 0, 40), (TURN_MESSAGES_MIN, 1, TURN_MESSAGES_MIN), (40, 1, TURN_MESSAGES_MIN), (40, TURN_S / 1000, 40)],
)
def test_costly_pipeline_lets_other_sessions_run(
    proxy: ScriptedProxy, count: int, clock_read_s: float, first_count: int
) -> None:
    client = proxy.connect()
    server = client.server
    proxy.clock_read_s = clock_read_s
    client.session.on_client_data(QUERY * count)
    assert server.wire.received == QUERY * first_count
    proxy.clock_read_s = 0
    client.session.on_client_data(m.query("select 2"))
    assert client.read() == " ".join(["SELECT I"] * (count + 1))
    assert proxy.executed == [f"n1: {READ}"] * count + ["n1: select 2"]


def test_costly_responses_let_other_sessions_run_and_are_counted_once(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(QUERY * 20)
    response = bytes(client.server.pending)
    client.server.pending.clear()
    proxy.clock_read_s = 1
    client.session.on_server_data(response)
    proxy.clock_read_s = 0
    assert 0 < len(client.wire.received) < len(response)
    proxy.settle()
    assert (bytes(client.wire.received), proxy.stats.sent_bytes) == (response, len(response))


# Flow control


@pytest.mark.parametrize("wait", ["hold", "replay"])
def test_client_is_not_read_while_too_much_of_its_input_waits(proxy: ScriptedProxy, wait: str) -> None:
    client = proxy.connect()
    if wait == "hold":
        proxy.hold()
    else:
        client.run("begin", INSERT)
        proxy.crash()
    client.run(QUERY, m.query(READ.ljust(HELD_BYTES_MAX - len(QUERY) - 6)))
    assert is_read(client)
    client.run(QUERY[:1])
    assert not is_read(client)
    client.run(QUERY[1:])
    if wait == "hold":
        proxy.release_hold()
    else:
        proxy.promote()
    assert (client.read().count("SELECT"), is_read(client)) == (3, True)


@in_both_pool_modes
def test_client_is_not_read_while_its_server_does_not_read(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run(COPY)
    server = client.server
    server.wire.is_stalled = True
    client.run(LONG_ROW * 2 + COPY_DONE)
    assert server.wire.socket.unsent_bytes <= WRITE_BUFFER_BYTES + READ_BYTES
    server.wire.is_stalled = False
    assert client.read() == "COPY I"


@pooled_on_both_paths
@pytest.mark.parametrize("obstacle", ["full buffer", "cancel request", "late cancel request", "partial message"])
def test_connection_does_not_pass_to_another_client_while_something_is_in_transit(
    proxy: ScriptedProxy, obstacle: str
) -> None:
    client = proxy.connect()
    client.start(READ, READ)
    server = client.server
    connection = server.connection
    pool = client.session.pool
    assert pool is not None
    if obstacle == "full buffer":
        connection.pause_writing()
    connection.pending_cancels = obstacle == "cancel request"
    connection.has_unconfirmed_cancel = obstacle == "late cancel request"
    server.pending += NOTIFICATION[:-1] * (obstacle == "partial message")
    proxy.answer()
    assert (client.read(), len(pool.idle)) == ("SELECT I", 0)
    if obstacle == "full buffer":
        connection.resume_writing()
    elif obstacle == "cancel request":
        connection.pending_cancels = 0
        client.session.release_pooled_server()
    elif obstacle == "partial message":
        server.send(NOTIFICATION[-1:])
    assert (len(pool.idle), server.wire.is_closed) == ((0, True) if "late" in obstacle else (1, False))


@pooled
@pytest.mark.parametrize("state", ["fast batch", "routed read", "withheld response"])
def test_connection_is_not_released_before_its_response_is_delivered(proxy: ScriptedProxy, state: str) -> None:
    client = proxy.connect_routed() if state == "routed read" else proxy.connect()
    client.start(READ, READ if state != "withheld response" else "begin")
    if state == "withheld response":
        proxy.answer()
        client.run(PIN, "commit")
        proxy.set_lease(is_valid=False)
        client.server.send(NOTIFICATION)
        client.session.exchange.state.unpin(PinReason.TEMPORARY)
    client.session.release_pooled_server()
    assert client.session.server is not None


@in_all_modes
def test_server_is_not_read_while_its_client_does_not_read(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.wire.is_stalled = True
    client.run(READ, m.query("select big") * 2)
    assert client.wire.socket.unsent_bytes <= WRITE_BUFFER_BYTES + READ_BYTES
    assert client.session.take_held_input() is None
    client.wire.is_stalled = False
    assert client.read() == "SELECT I SELECT I SELECT I"


@pooled_on_both_paths
def test_client_that_does_not_read_delays_only_its_own_statements(proxy: ScriptedProxy) -> None:
    client, other = proxy.connect(), proxy.connect()
    client.start(READ, READ)
    response = bytes(client.server.pending)
    client.server.pending.clear()
    client.server.is_blocked = False
    client.session.on_client_backpressure(True)
    client.session.on_server_data(response)
    assert (other.run(READ), len(proxy.servers)) == ("SELECT I", 1)
    assert client.run(READ) == "SELECT I"
    client.session.on_client_backpressure(False)
    assert client.read() == "SELECT I"


def test_client_that_does_not_read_the_proxys_own_responses_is_not_read(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.session.on_client_backpressure(True)
    client.session.resume_input()
    assert is_read(client)
    client.run(SYNC)
    assert not is_read(client)
    proxy.fail_over()
    assert not is_read(client)
    client.session.on_client_backpressure(False)
    assert is_read(client)
    client.session.on_client_backpressure(True)
    client.run(READ)
    assert is_read(client), "a server limits this output"
