"""The times and counts that a session reports for its statements, on both paths (docs/internals/proxy.md, Timing)."""

import time
from dataclasses import dataclass

import pytest

from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.request_timer import RequestTimer
from tests.support.proxy.scripted_proxy import (
    COPY,
    FAILURE,
    FLUSH,
    INSERT,
    POOL_SIZE,
    READ,
    SHUTDOWN,
    STATE_QUERY,
    SYNC,
    Requests,
    ScriptedProxy,
    bind,
    execute,
    extended,
    in_all_modes,
    in_both_pool_modes,
    in_modes,
    on_both_paths,
    parse,
    proxy,
)

__all__ = ["proxy"]


@dataclass
class Observed:
    """A request as the slow-query log receives it."""

    request: bytes
    execution_s: float = 0
    queue_s: float = 0
    hold_s: float = 0
    node: str | None = "n1"


def observe(proxy: ScriptedProxy) -> list[Observed]:
    """Return the list of the requests that end from now on."""
    observed: list[Observed] = []

    def add(timer: RequestTimer, now_s: float) -> None:
        node = None if timer.server is None else timer.server.target.node
        observed.append(Observed(timer.request, timer.execution_s, timer.queue_s, timer.hold_s, node))

    vars(proxy.endpoint.observer).update(slow_s=0, observe=add)
    return observed


@in_all_modes
@pytest.mark.parametrize("read", [m.query(READ), extended(READ)], ids=["simple", "extended"])
def test_transaction_is_timed_without_the_pauses_of_its_client(proxy: ScriptedProxy, read: bytes) -> None:
    client = proxy.connect()
    session = client.session
    client.run(READ)
    observed = observe(proxy)
    requests = [m.query("begin"), read, m.query("commit")]
    for request in requests:
        proxy.wait(8)
        began_s = time.monotonic()
        client.start(request)
        assert session.usage.began_ms == began_s * 1000
        proxy.wait(0.5)
        sql = READ.encode() if request is read else request[5:-1]
        assert session.get_running_statement() == (sql, began_s * 1000)
        assert session.last_statement_at_s == time.time() - 0.5
        proxy.answer()
        assert (session.get_running_statement(), proxy.endpoint.throttle.counter.running_count) == (None, 0)
    assert observed == [Observed(request, 0.5) for request in requests]
    assert session.usage.transaction_began_ms == (began_s - 17) * 1000
    stats = proxy.stats
    assert (stats.transactions, stats.inner_statements, stats.wait_ms) == (2, 2, 0)
    assert (stats.transaction_ms, stats.idle_in_transaction_ms) == (17_500, 16_000)
    assert stats.received_bytes == len(b"".join([m.query(READ), *requests]))
    assert stats.sent_bytes >= len(client.wire.received)


@in_all_modes
def test_only_a_statement_that_ends_within_25_ms_counts_as_quick(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    counter = proxy.endpoint.throttle.counter
    read = f"{READ} from {'t' * 60}"  # the last byte of its length is a letter, which must not count as text
    for sql, request, duration_s in ((read, read, 0.02), (READ, extended(READ), 0.02), ("table b", "table b", 1)):
        client.start(request)
        proxy.wait(duration_s)
        proxy.answer()
        statement_hash = counter.hash_statement(sql.encode(), 0, client.session.usage)
        assert [counter.has_completed_within(statement_hash, ms) for ms in (19, 21)] == [False, duration_s < 1]


@pytest.mark.parametrize(
    ("proxy", "cause"),
    [
        *(
            (mode, cause)
            for mode in ("fast", "pooled fast", "pooled general")
            for cause in ("admission", "hold", "primary")
        ),
        *(("pooled fast", "pool"), ("pooled general", "pool")),
    ],
    indirect=["proxy"],
)
@pytest.mark.parametrize("leaves_fast_path", [False, True])
def test_wait_counts_as_queued_or_as_held(proxy: ScriptedProxy, cause: str, leaves_fast_path: bool) -> None:
    client = proxy.connect()
    others = proxy.occupy(POOL_SIZE * (cause == "pool"))
    client.run(b"" if cause == "pool" else READ)
    if cause == "admission":
        proxy.close_admission()
    elif cause == "hold":
        proxy.hold()
    elif cause == "primary":
        proxy.crash()
        proxy.announce_switchover()
    proxy.wait(4)
    client.run(READ)
    proxy.wait(1)
    if leaves_fast_path:
        client.session.track_messages()
    proxy.wait(1)
    assert client.session.is_client_waiting() or client.session.fast_path.has_batch
    proxy.block_at = READ
    {"admission": proxy.open_admission, "hold": proxy.release_hold, "primary": proxy.promote}.get(cause, proxy.settle)()
    for other in others:
        other.run("rollback")
    before_ms = proxy.stats.transaction_ms
    observed = observe(proxy)
    proxy.wait(0.5)
    proxy.answer()
    queue_s, hold_s = (2, 0) if cause in ("admission", "pool") else (0, 2)
    assert observed == [Observed(m.query(READ), 0.5, queue_s, hold_s, "n2" if cause == "primary" else "n1")]
    assert proxy.stats.transaction_ms - before_ms == 500
    assert proxy.endpoint.counters.statements_held == (cause == "primary")
    if client.session.pool is None or (cause == "pool" and not leaves_fast_path):
        assert proxy.stats.wait_ms == 2000


@in_both_pool_modes
@pytest.mark.parametrize("requests", [[READ], ["begin", INSERT, "commit"]], ids=["retry", "replay"])
def test_failover_counts_as_held_for_the_interrupted_request(proxy: ScriptedProxy, requests: list[str]) -> None:
    client = proxy.connect()
    client.start(*requests)
    observed = observe(proxy)
    proxy.wait(0.5)
    proxy.crash()
    proxy.wait(1)
    client.run(SYNC[:1])
    proxy.wait(1)
    proxy.promote()
    assert [(each.request, each.execution_s, each.queue_s + each.hold_s, each.node) for each in observed] == [
        (m.query(requests[-1]), 0.5, 2, "n2")
    ]
    assert observed[0].hold_s == 2


def test_replay_of_an_idle_transaction_is_not_a_request(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run("begin", INSERT)
    observed = observe(proxy)
    proxy.block_at = INSERT
    proxy.fail_over()
    assert not client.session.is_client_waiting()
    proxy.wait(1)
    proxy.answer()
    client.run(READ)
    assert observed == [Observed(m.query(READ), node="n2")]


@on_both_paths
def test_each_period_of_a_pipeline_is_counted_once(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run(READ)
    observed = observe(proxy)
    client.start("call a()")
    for sql in ("call b()", "call c()"):
        proxy.wait(1)
        client.run(sql)
    for _ in range(2):
        client.server.answer_part(m.ready_for_query(m.IDLE))
        proxy.wait(2)
        client.run(FLUSH)
    proxy.answer()
    assert observed == [Observed(m.query(f"call {name}()"), 2) for name in "abc"]


@in_both_pool_modes
def test_wait_of_a_pipelined_statement_is_not_counted_for_the_running_one(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    observed = observe(proxy)
    client.start("call a()")
    proxy.quarantine(READ, QuarantineState.PROBATION)
    other = proxy.connect()
    other.start(READ)
    client.run(READ)
    proxy.wait(1)
    client.server.answer_part(m.ready_for_query(m.IDLE))
    assert observed == [Observed(m.query("call a()"), 1)]


@on_both_paths
@pytest.mark.parametrize(
    "parts",
    [[parse(READ) + FLUSH, bind() + execute() + SYNC], [COPY, m.message(m.COPY_DONE)]],
    ids=["batch", "copy"],
)
def test_request_is_not_timed_while_the_proxy_waits_for_the_rest_of_it(proxy: ScriptedProxy, parts: Requests) -> None:
    client = proxy.connect()
    observed = observe(proxy)
    for part in parts:
        client.run(part)
        proxy.wait(4)
    assert [each.execution_s for each in observed] == [0]


@in_modes("general")
def test_state_check_counts_for_its_request(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    observed = observe(proxy)
    proxy.checks_state = True
    proxy.block_at = STATE_QUERY
    for data in (READ, FLUSH):
        client.run(data)
        proxy.wait(1)
    proxy.answer()
    assert observed == [Observed(m.query(READ), 2)]


@on_both_paths
def test_request_is_not_timed_while_its_client_does_not_read(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    observed = observe(proxy)
    client.start("select 3")
    proxy.wait(1)
    client.server.answer_part(7)
    client.session.on_client_backpressure(True)
    proxy.wait(4)
    client.session.on_client_backpressure(False)
    proxy.wait(1)
    proxy.answer()
    assert [each.execution_s for each in observed] == [2]


@on_both_paths
@pytest.mark.parametrize(
    ("event", "failures"),
    [("error", (1, 0)), ("cancel", (1, 0)), ("timeout", (0, 1)), ("disconnect", (1, 0)), ("shutdown", (0, 1))],
)
def test_failure_is_attributed_to_the_client_or_to_the_service(
    proxy: ScriptedProxy, event: str, failures: tuple[int, int]
) -> None:
    client = proxy.connect()
    observed = observe(proxy)
    if event in ("cancel", "timeout"):
        proxy.failures["n1", READ] = "57014"
    client.start(FAILURE if event == "error" else READ)
    proxy.wait(1)
    if event == "cancel":
        client.cancel()
    elif event == "disconnect":
        client.disconnect()
    elif event == "shutdown":
        client.session.terminate(SHUTDOWN)
    proxy.answer()
    histogram = proxy.endpoint.latency["normal"]
    assert (histogram.failed_client, histogram.failed_service) == failures
    assert [each.execution_s for each in observed] == [1]


def test_failed_replay_is_attributed_to_the_service(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start("begin", INSERT, "commit")
    proxy.failures["n2", INSERT] = "23505"
    proxy.fail_over()
    assert (client.read(), proxy.endpoint.latency["normal"].failed_service) == ("FATAL:40001 closed", 1)


@on_both_paths
@pytest.mark.parametrize(
    ("requests", "is_commit", "token_count"),
    [
        ([INSERT], True, 1),
        (["begin", INSERT, READ, "commit"], True, 1),
        (["begin", extended(INSERT), extended("commit")], True, 1),
        (["begin", INSERT, "rollback"], False, 0),
        (["begin", READ, "commit"], False, 0),
        ([READ], False, 0),
    ],
)
def test_only_the_commit_of_a_write_shows_that_the_primary_accepts_writes(
    proxy: ScriptedProxy, requests: Requests, is_commit: bool, token_count: int
) -> None:
    client = proxy.connect()
    tracker = proxy.endpoint.commit_tracker
    client.run(*requests)
    committed_s = time.monotonic() * is_commit
    proxy.wait(1)
    client.run(READ, "begin", "commit")
    assert (tracker.first_commit_s, tracker.last_commit_s, tracker.commits) == (committed_s, committed_s, token_count)


@on_both_paths
def test_commit_without_a_token_is_recognized_by_its_tag(proxy: ScriptedProxy) -> None:
    proxy.endpoint.commit_tracker.is_enabled = False
    client = proxy.connect()
    proxy.alter_output = lambda output: m.message(m.COMMAND_COMPLETE, b"MERGE 1\0")
    client.run("merge into t")
    assert proxy.endpoint.commit_tracker.last_commit_s == time.monotonic()
    assert client.server.wire.received == m.query("merge into t")


@pytest.mark.parametrize(
    ("parameters", "sql", "is_reported"),
    [
        ({}, READ, False),
        ({}, "set client_min_messages = error", False),
        ({}, "set synchronous_commit = off", True),
        ({"synchronous_commit": "local"}, b"", True),
        ({"options": "--synchronous-commit=off"}, b"", True),
    ],
)
def test_session_that_lowers_synchronous_commit_is_reported(
    proxy: ScriptedProxy, parameters: dict[str, str], sql: str | bytes, is_reported: bool
) -> None:
    proxy.connect(is_survivable=False, **parameters).run(sql)
    assert len(proxy.endpoint.opt_outs.list_recent()) == is_reported
