"""Detection of symptoms in a diagnostic snapshot, and their use in incident reports."""

from dataclasses import replace
from typing import Any

import pytest
from pydantic import JsonValue

from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.symptoms import encode_symptoms
from holdfast.features.incident.analysis import build_incidents
from holdfast.features.incident.capture.symptoms import detect_symptoms
from tests.support.ha.event_histories import CREATED, SERVING, event, failover


def session(pid: int, query: str = "select 1", **more: Any) -> dict[str, Any]:
    row: dict[str, Any] = {"pid": pid, "backend_type": "client backend", "state": "active", "usename": "app"}
    row |= {"datname": "shop", "application_name": "web", "query": query, "query_s": 0.1, "xact_s": 0.1}
    return {**row, **more}


def waits(pid: int, *blockers: int) -> dict[str, Any]:
    return {"pid": pid, "granted": False, "blocked_by": list(blockers)}


def detect(**server: Any) -> list[Finding]:
    return list(detect_symptoms({"server": server}))


def test_unavailable_data_yields_no_symptoms() -> None:
    unavailable = {"no answer": "it did not answer"}
    assert detect_symptoms({}) == ()
    assert detect_symptoms({"server": {"not asked": "it does not run"}, "kernel": {"not read": "?"}}) == ()
    assert detect(activity=unavailable, locks=unavailable, tables={"shop": unavailable}, settings=unavailable) == []


def test_lock_queue_names_root_blocker() -> None:
    holder = session(1, "update t set a = 'secret'", state="idle in transaction", xact_s=312.0)
    queue = [waits(2, 1), waits(3, 2), waits(4, 3, 2), {"pid": 1, "granted": True, "blocked_by": None}]
    (detected,) = detect(activity=[holder, session(2), session(3), session(4)], locks=queue)
    assert (detected.code, detected.message) == (
        "lock_holder",
        "3 sessions waited up to 100 ms for backend 1, idle in a transaction that began 5 min 12 s ago "
        "(app (web) in shop: update t set a = ?)",
    )


def test_lock_queue_handles_cycle_single_waiter_and_unknown_blocker() -> None:
    assert detect(activity=[session(1), session(2), session(3)], locks=[waits(1, 2), waits(2, 1)]) == [], (
        "a cycle is left to the deadlock detector"
    )
    assert detect(activity=[session(1), session(2)], locks=[waits(2, 1)]) == [], "a single waiter is not a queue"
    (detected,) = detect(activity=[session(1), session(2), session(3)], locks=[waits(2, 0), waits(3, 0)])
    assert "a prepared transaction" in detected.message


def test_long_statement_is_reported_without_literals() -> None:
    long = session(1, "select * from orders where name = 'Ada'", query_s=93.2, wait_event="DataFileRead")
    blocked = session(2, "select 2", query_s=80.0, wait_event_type="Lock", wait_event="transactionid")
    agent_session = session(3, "checkpoint", query_s=70.0, application_name="holdfast_agent")
    (detected,) = detect(activity=[long, blocked, agent_session, session(4, query_s=4.9)])
    assert detected.code == "long_query"
    assert detected.message == (
        "a statement of app (web) in shop had run for 1 min 33 s, waiting for DataFileRead: "
        "select * from orders where name = ?"
    )


def test_dominant_statement_is_reported() -> None:
    identical = [session(n, f"select * from t where id = {n}") for n in range(8)]
    others = [session(100 + n, f"select {'a' * (n + 1)} from u") for n in range(8)]
    (detected,) = detect(activity=[*identical, *others])
    assert detected.message == "8 of 16 active statements were identical: select * from t where id = ?"
    assert detect(activity=[*identical, *others, session(200, "select from v")]) == []
    assert detect(activity=identical[1:]) == []


@pytest.mark.parametrize(
    ("scans", "rows_read", "live", "is_reported"),
    [(10, 1_000_000, 100_000, True), (10, 400_000, 100_000, False), (10, 990_000, 99_000, False), (0, 0, 10**6, False)],
)
def test_sequential_scans_of_large_table_are_reported(scans: int, rows_read: int, live: int, is_reported: bool) -> None:
    table = {"schemaname": "public", "relname": "orders", "seq_scan": scans, "seq_tup_read": rows_read}
    tables = {"shop": [{**table, "n_live_tup": live, "idx_scan": None}, {**table, "relname": "items"}]}
    detected = detect(activity=[session(1, 'select from "orders" o')], tables=tables)
    assert [f.code for f in detected] == ["full_scan"] * is_reported
    assert detect(activity=[session(1, "select from orders", datname="other")], tables=tables) == []
    if is_reported:
        expected = "shop.public.orders (100,000 rows) had 10 sequential scans and 0 index scans"
        assert detected[0].message == expected


def test_checkpoint_io_contention_is_reported() -> None:
    syncing = {"backend_type": "checkpointer", "wait_event_type": "IO", "wait_event": "DataFileSync"}
    waiting = [session(n, f"select from t{n}", wait_event_type="IO", wait_event="WALSync") for n in range(3)]
    (detected,) = detect(activity=[syncing, *waiting, session(9, "select from u")])
    assert detected.message.startswith("a checkpoint is writing, and 3 sessions wait for I/O")
    sleeping = {**syncing, "wait_event_type": "Timeout", "wait_event": "CheckpointWriteDelay"}
    assert [f.code for f in detect(activity=[sleeping, *waiting])] == ["io_saturated"]
    assert detect(activity=[syncing, *waiting[2:]]) == []


def test_memory_shortage_is_reported() -> None:
    kernel: JsonValue = {
        "meminfo": "MemTotal: 8388608 kB\nMemFree: 1 kB\nMemAvailable: 131072 kB\n",
        "cgroup": {"group": "0::/a", "memory.events": "low 0\noom 3\noom_kill 2\n"},
    }
    detected = detect_symptoms({"kernel": kernel})
    assert [f.message for f in detected] == [
        "128.0 MiB of 8.0 GiB of memory are available",
        "the OOM killer had killed 2 of the processes in the cgroup",
    ]
    assert [f.is_serious for f in detected] == [True, False]


def test_statement_of_a_proxy_is_no_symptom() -> None:
    assert detect(activity=[session(1, "WITH /* holdfast */ objects AS (SELECT) SELECT", query_s=9.0)]) == []
    assert detect(activity=[session(1, "SELECT /* holdfast: class=background */ 1", query_s=9.0)]) != []


def test_causes_include_only_the_snapshot_of_the_old_primary() -> None:
    def snapshot(at: int, node: str) -> Event:
        symptoms: JsonValue = [{"kind": "memory_low", "severity": "error", "message": node}, {"sign": "unheard"}]
        return event(at, node, "primary.symptoms_detected", 1, None, symptoms=symptoms)

    snapshots = [snapshot(-20_000, "n1"), snapshot(-10_000, "n2")]
    (incident,) = build_incidents([CREATED, SERVING, *snapshots, *failover(0, "n1", "n2", 2)])
    assert [(c.message, c.detail) for c in incident.causes[1:]] == [("n1", "seen by n1, 20.00 s before")]


def test_unknown_outcomes_recommend_commit_tracking() -> None:
    counts = {"held": 1, "longest_ms": 300, "refused": 0, "unknown": 2, "rolled_back": 0}
    held = event(230, "p1", "clients.held", 2, None, **counts)
    (incident,) = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2), held])
    assert "holdfast config policy set commit_tracking=true" in [g.command for g in incident.recommendations]


def test_incident_causes_include_the_findings_of_the_periodic_check() -> None:
    finding = Finding("large_backend", Severity.ERROR, "backend 7 uses 6.0 GiB", subject="n1")
    observed = event(-60_000, "n1", "health.observed", 1, None, symptoms=encode_symptoms([finding]))
    (incident,) = build_incidents([CREATED, SERVING, observed, *failover(0, "n1", "n2", 2)])
    assert replace(finding, detail="seen by n1, 1 min 0 s before") in incident.causes


def test_index_suggestion_during_the_overload_that_began_an_incident_is_a_cause() -> None:
    slow = event(-30_000, "n2", "health_status.changed", 1, "health.slow", about="n1", state="overloaded")
    suggested = event(-15_000, "n1", "index.suggested", 1, None, statement_id="5c1f")
    hung = event(0, "n2", "health_status.changed", 1, "health.no-commit", about="n1", state="hung")
    (incident,) = build_incidents([CREATED, SERVING, slow, suggested, hung, *failover(0, "n1", "n2", 2)[2:]])
    assert incident.history.began_at_ms == slow.time_ms
    assert "missing_index" in [cause.code for cause in incident.causes]
