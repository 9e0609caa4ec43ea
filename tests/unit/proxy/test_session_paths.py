"""The batches that stay on the fast path, also while they wait, and those that leave it (docs/internals/proxy.md)."""

import math
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m
from holdfast.proxy.admission.quarantine import QuarantinePermit
from holdfast.proxy.protocol.stateful_objects import Hazards, StateChangeRisk
from tests.support.proxy.scripted_proxy import (
    FAILURE,
    INSERT,
    NOTIFICATION,
    PIN,
    POOL_SIZE,
    READ,
    STATE_QUERY,
    SYNC,
    Client,
    Requests,
    ScriptedProxy,
    call,
    extended,
    in_both_pool_modes,
    on_both_paths,
    parse,
    pooled,
    pooled_on_both_paths,
    proxy,
)

__all__ = ["proxy"]


def is_fast(proxy: ScriptedProxy, client: Client, request: str | bytes) -> bool:
    """Run a request, and return whether it has stayed on the fast path."""
    fallback_count = client.fallback_count
    client.start(request)
    has_batch = client.session.fast_path.has_batch
    proxy.answer()
    return has_batch and client.fallback_count == fallback_count


def connect_warm(proxy: ScriptedProxy) -> Client:
    """Return a client whose pool, if any, has an idle connection."""
    client = proxy.connect()
    client.run(READ)
    proxy.executed.clear()
    return client


@in_both_pool_modes
@pytest.mark.parametrize(
    ("before", "request_", "expected"),
    [
        ([], READ, True),
        ([], extended(INSERT), True),
        ([extended(READ, "s")], call("s"), True),
        (["set a = 1"], READ, True),
        ([FAILURE], READ, True),
        (["begin", INSERT], "commit", True),
        (["begin", "set a = 1"], READ, True),
        (["begin", "set a = 1"], "commit", False),
        (["begin", FAILURE], "rollback", False),
        ([PIN], READ, False),
        ([], extended(READ, "s"), False),
        ([], parse(READ) + SYNC, False),
        ([], FAILURE, False),
    ],
)
def test_common_batch_takes_the_fast_path(
    proxy: ScriptedProxy, before: Requests, request_: str | bytes, expected: bool
) -> None:
    client = connect_warm(proxy)
    client.run(*before)
    assert is_fast(proxy, client, request_) == expected


@in_both_pool_modes
@pytest.mark.parametrize(
    "condition",
    ["quarantined", "throttled", "restricted", "stale", "sequence reader", "sql statement", "partial output"],
)
def test_batch_that_needs_a_stage_takes_the_general_path(proxy: ScriptedProxy, condition: str) -> None:
    client = connect_warm(proxy)
    is_pooled = client.session.pool is not None
    client.run(extended("select 1 from v", "s"))
    match condition:
        case "quarantined":
            proxy.quarantine("select 1 from v", QuarantineState.PROBATION)
        case "throttled":
            client.session.permits.set_throttled(True)
        case "restricted":
            counter = proxy.endpoint.throttle.counter
            counter.is_enforcing = counter.restricts_writes = True
        case "stale":
            client.session.exchange.state.mark_outdated()
        case "sequence reader":
            proxy.catalog.record_sequence_read()
            proxy.catalog.hazards = Hazards({}, sequence_readers=Hazards({b"v": StateChangeRisk.POSSIBLE}))
        case "sql statement":
            client.run("prepare p as select 1")
        case "partial output":
            client.start("begin", b"")
            client.server.send(NOTIFICATION[:-1])
            client.server.is_blocked = True
            client.server.pending += NOTIFICATION[-1:]
    concerns_only_pools = condition in ("sequence reader", "sql statement")
    assert is_fast(proxy, client, call("s")) == (concerns_only_pools and not is_pooled)
    assert client.read().split()[-2] == "SELECT"
    if condition in ("quarantined", "stale", "sequence reader"):
        assert is_fast(proxy, client, extended(READ))


@on_both_paths
@pytest.mark.parametrize(
    ("state", "requests", "is_checked"),
    [
        ("overdue", [INSERT], True),
        ("overdue", [extended(INSERT)], True),
        ("overdue", [READ], False),
        ("overdue", ["begin", INSERT], False),
        ("overdue, untracked", [INSERT], False),
        ("quiet", [INSERT], True),
        ("quiet", [extended(INSERT)], False),
    ],
)
def test_write_outside_a_block_waits_for_a_catalog_check(
    proxy: ScriptedProxy, state: str, requests: Requests, is_checked: bool
) -> None:
    def refresh(*arguments: object) -> Iterator[Any]:
        yield m.query(STATE_QUERY), id

    vars(proxy.catalog).update(refresh=refresh)
    client = proxy.connect()
    proxy.endpoint.commit_tracker.is_enabled = "untracked" not in state
    setattr(proxy.catalog, "budget_available_s" if state == "quiet" else "due_s", 0)
    client.run(*requests)
    assert proxy.executed.count(f"n1: {STATE_QUERY}") == is_checked
    assert proxy.executed[-1] != f"n1: {STATE_QUERY}"


@in_both_pool_modes
@pytest.mark.parametrize("write", [INSERT, extended(INSERT)])
def test_catalog_check_before_a_write_waits_for_admission(proxy: ScriptedProxy, write: str | bytes) -> None:
    def refresh(*arguments: object) -> Iterator[Any]:
        yield m.query(STATE_QUERY), id

    vars(proxy.catalog).update(refresh=refresh)
    client = connect_warm(proxy)
    proxy.endpoint.commit_tracker.is_enabled = True
    proxy.catalog.due_s = 0
    proxy.close_admission()
    client.run(write)
    assert proxy.executed == []
    proxy.open_admission()
    proxy.answer()
    assert proxy.executed[:2] == [f"n1: {STATE_QUERY}", f"n1: {INSERT}"]
    assert proxy.endpoint.admission.limiter.completed == 2
    assert proxy.list_leaks() == []


@in_both_pool_modes
@pytest.mark.parametrize("write", [INSERT, extended(INSERT)])
def test_catalog_check_before_a_write_is_not_its_execution_on_probation(
    proxy: ScriptedProxy, write: str | bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refresh(*arguments: object) -> Iterator[Any]:
        yield m.query(STATE_QUERY), id

    def on_batch_end(permit: QuarantinePermit, *, failed: bool) -> None:
        if permit.entry is not None:
            executed_at_release.append(f"n1: {INSERT}" in proxy.executed)
        release(permit, failed=failed)

    executed_at_release: list[bool] = []
    release = proxy.endpoint.quarantine.on_batch_end
    monkeypatch.setattr(proxy.endpoint.quarantine, "on_batch_end", on_batch_end)
    vars(proxy.catalog).update(refresh=refresh)
    client = connect_warm(proxy)
    proxy.endpoint.commit_tracker.is_enabled = True
    proxy.catalog.due_s = 0
    proxy.quarantine(INSERT, QuarantineState.PROBATION)
    client.run(write)
    assert proxy.executed[0] == f"n1: {STATE_QUERY}"
    assert executed_at_release == [True]
    assert proxy.list_leaks() == []


@pytest.mark.parametrize("encode", [m.query, extended])
@pytest.mark.parametrize(
    ("count", "condition", "is_checked"),
    [
        (255, "", False),
        (254, "", False),
        (0, "", True),
        (0, "no budget", False),
        (255, "due", True),
        (255, "hazard", True),
        (255, "review", True),
        (255, "block", False),
        (255, "block with an infrequent statement", True),
    ],
)
def test_state_is_checked_after_a_fast_transaction_that_may_have_changed_it(
    proxy: ScriptedProxy, encode: Callable[[str], bytes], count: int, condition: str, is_checked: bool
) -> None:
    client = connect_warm(proxy)
    catalog = proxy.catalog
    sql = "select 1 from v"
    for text in (sql, "begin", "commit"):
        catalog.counts[headers.hash_shape(text.encode(), 0)] = count
    catalog.budget_available_s = math.inf if condition == "no budget" else 0
    catalog.due_s = time.monotonic() + (condition != "due")
    if condition == "hazard":
        catalog.hazards = Hazards({b"v": StateChangeRisk.POSSIBLE})
        catalog.has_hazards = True
    if condition == "review":
        client.session.link.activity.require_review()
    texts = ["begin", *["table w"] * ("infrequent" in condition), sql, "commit"] if "block" in condition else [sql]
    proxy.checks_state = True
    proxy.wait(0.5 * (condition != "due"))
    client.run(*map(encode, texts))
    assert proxy.executed == [f"n1: {text}" for text in [*texts, *[STATE_QUERY] * is_checked]]
    assert is_checked or proxy.servers[0].connection.backend_state.unchecked_s == time.monotonic()
    assert catalog.counts[headers.hash_shape(sql.encode(), 0)] == min(255, count + 1)


@pytest.mark.parametrize("encode", [m.query, extended])
@pytest.mark.parametrize(("texts", "preamble"), [(["begin"], (b"begin",)), (["begin", READ], None), ([READ], ())])
def test_frequent_begin_is_remembered_so_that_its_transaction_can_move(
    proxy: ScriptedProxy, encode: Callable[[str], bytes], texts: list[str], preamble: tuple[bytes, ...] | None
) -> None:
    for text in ("begin", READ, "commit"):
        proxy.catalog.counts[headers.hash_shape(text.encode(), 0)] = 255
    client = proxy.connect()
    client.run("begin", READ, "commit", *map(encode, texts))
    activity = client.session.link.activity
    assert (client.session.links.find_preamble(), activity.texts) == (preamble, [])
    assert preamble != () or activity.list_all_texts() == [b""]


@in_both_pool_modes
def test_statements_are_tracked_across_fast_batches(proxy: ScriptedProxy) -> None:
    client = connect_warm(proxy)
    client.run(extended("delete from t"), extended(READ), extended(READ), extended("delete from t"), call())
    proxy.fail_over()
    assert client.run(call(), READ, call()) == "DELETE I SELECT I ERROR:22012 I"
    assert client.run(extended("delete from t"), READ) == "DELETE I SELECT I"
    proxy.crash("n2")
    proxy.promote("n1", 3)
    assert client.run(call(), extended("delete from t")) == "ERROR:22012 I DELETE I"
    client.run(FAILURE, extended("delete from t"))
    proxy.promote("n2", 4)
    assert client.run(call()) == "DELETE I"


@in_both_pool_modes
@pytest.mark.parametrize(
    "requests",
    [[READ], [extended(READ)], [call("s")], ["begin", extended(READ), "commit"]],
    ids=["simple", "unnamed", "named", "block"],
)
def test_frequent_read_runs_only_in_compiled_modules(proxy: ScriptedProxy, requests: Requests) -> None:
    proxy.catalog.counts[:] = b"\xff" * len(proxy.catalog.counts)
    client = connect_warm(proxy)
    client.run(extended(READ, "s"), *requests, *requests)
    called: set[tuple[str, str]] = set()
    profiler = sys.getprofile()
    sys.setprofile(lambda frame, event, argument: called.add((frame.f_code.co_filename, frame.f_code.co_name)))
    try:
        client.run(*requests)
    finally:
        sys.setprofile(profiler)
    in_proxy = [(Path(file), name) for file, name in called if "/holdfast/proxy/" in file]
    uncompiled = {name for file, name in in_proxy if not file.with_suffix(".pxd").exists()}
    assert uncompiled == ({"on_ready"} if "commit" in requests else set())


# Waits without a task


@pooled
@pytest.mark.parametrize("waits", [["pool"], ["admission"], ["admission", "pool"], ["pool", "admission"], ["hold"]])
def test_batch_waits_on_the_fast_path_without_a_task(proxy: ScriptedProxy, waits: list[str]) -> None:
    client = proxy.connect()
    others = proxy.occupy(POOL_SIZE)
    for _ in range(2):
        if "pool" not in waits or waits[0] == "admission":
            for other in others:
                other.run("commit")
        if waits[0] == "admission":
            proxy.close_admission()
        elif waits == ["hold"]:
            proxy.announce_switchover()
        before = client.fallback_count, len(proxy.loop._tasks)
        client.session.mark_unused()
        assert (client.run(extended(INSERT)), client.session.fast_path.has_batch) == ("", True)
        if waits == ["admission", "pool"]:
            pool = client.session.pool
            assert pool is not None
            taken = [pool.acquire_idle() for _ in others]
            proxy.open_admission()
            assert (client.session.permit.is_admitted, pool.waiting_count) == (True, 1)
            for server in filter(None, taken):
                pool.put(server)
        elif waits == ["pool", "admission"]:
            proxy.close_admission()
        for other in others:
            other.run("commit" * (waits[0] == "pool") or b"")
        if waits == ["hold"]:
            proxy.change_state(switchover_target=None)
        else:
            proxy.open_admission()
        assert (client.read(), client.fallback_count, len(proxy.loop._tasks)) == ("INSERT I", *before)
        assert (proxy.endpoint.held_count, proxy.endpoint.commit_tracker.commits > 0) == (0, True)
        for other in others:
            other.run("begin")


@pooled
@pytest.mark.parametrize(("is_canceled", "expected"), [(False, "SELECT I"), (True, "ERROR:57014 I")])
def test_admitted_batch_that_waits_for_a_connection_comes_first_and_is_timed_from_then(
    proxy: ScriptedProxy, is_canceled: bool, expected: str
) -> None:
    client, later = connect_warm(proxy), proxy.connect()
    proxy.close_admission()
    client.run(READ)
    pool = client.session.pool
    assert pool is not None
    server = pool.acquire_idle()
    assert server is not None
    pool.set_limits(replace(pool.limits, size=1))
    later.run("select 2")
    proxy.open_admission()
    proxy.wait(0.5)
    if is_canceled:
        client.cancel()
    pool.put(server)
    assert (client.read(), later.read(), proxy.stats.transaction_ms) == (expected, "SELECT I", 0)
    assert proxy.executed == [f"n1: {READ}"] * (not is_canceled) + ["n1: select 2"]


@pooled
@pytest.mark.parametrize("wait", ["pool", "admission"])
@pytest.mark.parametrize("change", ["setting", "parameter", "lease", "backlog", "quarantine", "loss", "policy"])
def test_batch_meets_what_has_changed_during_its_wait(proxy: ScriptedProxy, wait: str, change: str) -> None:
    client = proxy.connect()
    others = proxy.occupy(POOL_SIZE)
    for other in others:
        other.run({"setting": "set a = 1"}.get(change, b""), "commit", "begin" if wait == "pool" else b"")
    proxy.executed.clear()
    if wait == "admission":
        proxy.close_admission()
    client.run(READ)
    match change:
        case "parameter":
            for server in proxy.servers:
                server.connection.parameters["x"] = "z"
        case "lease":
            proxy.endpoint.lease_deadline.expires_s = 0
        case "backlog":
            client.session.on_client_backpressure(True)
        case "quarantine":
            proxy.quarantine(READ)
        case "loss":
            for server in proxy.servers[:POOL_SIZE]:
                server.end()
        case "policy":
            proxy.set_policy(classes={"critical": {"users": ["app"]}})
    for other in others:
        other.run("commit" if wait == "pool" else b"")
    proxy.open_admission()
    if change in ("lease", "backlog"):
        assert client.read() == ""
        assert (f"n1: {READ}" in proxy.executed) == (change == "backlog")
        proxy.set_lease(is_valid=True)
        client.session.on_client_backpressure(False)
    expected = {"parameter": "x=z SELECT I", "quarantine": "FATAL:53400 closed"}.get(change, "SELECT I")
    assert client.read() == expected
    assert proxy.executed.count(f"n1: {READ}") == (change != "quarantine")
    assert any(b"RESET" in server.wire.received for server in proxy.servers) == (change == "setting")
    if (change, wait) == ("policy", "pool"):
        assert client.session.permit.traffic_class == "critical"


@pooled_on_both_paths
@pytest.mark.parametrize("has_connection", [False, True])
def test_batch_is_rejected_at_once_if_the_admission_queue_is_full(proxy: ScriptedProxy, has_connection: bool) -> None:
    proxy.set_policy(classes={"normal": {"max_queue_length": 0}})
    client = connect_warm(proxy) if has_connection else proxy.connect()
    proxy.close_admission()
    assert (client.run(READ), proxy.count()) == ("FATAL:53300 closed", {"statements_shed": 1})


@pooled
@pytest.mark.parametrize("limit", ["port", "quota", "none"])
def test_no_connection_is_opened_for_a_batch_that_must_wait_for_admission(proxy: ScriptedProxy, limit: str) -> None:
    quota = {"normal": {"max_concurrent_statements": 1}} if limit == "quota" else {}
    proxy.set_policy(classes=quota, max_concurrent_statements=1 if limit == "port" else None)
    (other,) = proxy.occupy(1)
    client = proxy.connect()
    first = client.run(READ)
    assert (first, len(proxy.servers)) == (("SELECT I", 2) if limit == "none" else ("", 1))
    other.run("commit")
    assert first + client.read() == "SELECT I"


@pooled
def test_connection_passes_along_the_queue_while_no_batch_is_admitted(proxy: ScriptedProxy) -> None:
    others = proxy.occupy(POOL_SIZE)
    clients = [proxy.connect() for _ in range(4)]
    for number, client in enumerate(clients):
        client.run(f"select {number}")
    proxy.close_admission()
    others[0].run("commit")
    assert proxy.limiter.waiting == len(clients)
    proxy.open_admission()
    assert sorted(proxy.executed[1:]) == [f"n1: select {number}" for number in range(len(clients))]
