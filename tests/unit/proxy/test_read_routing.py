"""The server and the wait of a single read with ``route=auto`` or ``prefer_standbys`` (docs/client/read-routing.md)."""

from collections.abc import Callable

import pytest
from structlog.testing import capture_logs

from holdfast.core.model.canary import FAILED_BUCKET, CanaryRoute
from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from tests.support.proxy.simulated_proxy import (
    AUTO,
    KEYS,
    POOLED,
    SYNC,
    SimulatedClient,
    SimulatedProxy,
    about_ms,
    both_pool_modes,
    extended,
    parse,
    run_prepared,
    sim,
)
from tests.support.proxy.simulated_server import CATALOG_QUERY, INT8, SEQUENCE_QUERY

__all__ = ["sim"]

READ = "select 1"
WRITE = "insert into t values (1)"
FUTURE_TOKEN = "set holdfast.wait_for = '1:0/44C'"
"""The position after the next write."""


@pytest.mark.parametrize(
    ("earlier", "request_", "node"),
    [
        ((), READ, "n2"),
        ((), extended(READ) + SYNC, "n2"),
        ((), "select * from t for update", "n1"),
        ((), m.query(READ) + m.query(READ), "n1 n1"),
        ((), parse(READ, "s") + run_prepared("s"), "n1"),
        ((parse(READ, "s") + SYNC,), run_prepared("s"), "n2"),
        ((parse(READ, "s") + SYNC, "deallocate s", "prepare s as select 1"), run_prepared("s"), "n1"),
        (("begin",), READ, "n1"),
        (("listen jobs",), READ, "n1"),
        (("set work_mem = 8",), READ, "n2"),
        (("set holdfast.route = 'primary'",), READ, "n1"),
        (("set holdfast.wait_for = '1:0/1'",), READ, "n2"),
        (("set standard_conforming_strings = off",), READ, "n1"),
        (("set default_transaction_isolation = 'repeatable read'",), READ, "n2"),
        (("set default_transaction_isolation = serializable",), READ, "n1"),
    ],
)
def test_read_goes_to_standby_only_if_statement_and_session_qualify(
    sim: SimulatedProxy, earlier: tuple[str | bytes, ...], request_: str | bytes, node: str
) -> None:
    client = sim.connect_reader(AUTO)
    client.ask_each(*earlier)
    sim.advance(0.02)
    assert client.ask(request_) == node


@pytest.mark.parametrize(("database", "node"), [("app", "n2"), (POOLED, "n1")])
def test_sql_prepare_keeps_only_a_pooled_session_on_primary(sim: SimulatedProxy, database: str, node: str) -> None:
    client = sim.connect_reader(AUTO, database=database)
    assert client.ask_each(READ, "prepare s as select 1") == "n2"
    sim.advance(0.02)
    assert client.ask(READ) == node


@pytest.mark.parametrize(
    ("source", "node"),
    [("select 1", "n2"), ("holdfast_required", "n1"), ("set work_mem = 8", "n1"), ("notify jobs", "n1")],
)
def test_read_stays_on_primary_if_its_objects_need_it(sim: SimulatedProxy, source: str, node: str) -> None:
    sim.functions["v"] = source
    client = sim.connect_reader(AUTO)
    assert client.ask_each(READ, "select * from v") == f"n2 {node}"


def test_object_that_only_the_standbys_catalog_knows_keeps_the_statement_on_primary(sim: SimulatedProxy) -> None:
    sim.n2.functions = {"v": "holdfast_required"}
    client = sim.connect_reader(AUTO)
    for counts in ({"retried_on_primary": 1}, {}):
        assert client.ask("select * from v") == "n1"
        assert sim.take_read_counts() == counts
        sim.advance(0.02)
    assert client.ask(READ) == "n2"


@pytest.mark.parametrize(
    ("change", "counts"),
    [
        (lambda sim: sim.change_policy(nodes={"n2": {"readable": False}}), {"on_primary_no_standby": 1}),
        (lambda sim: sim.proxy.replicas.close_idle(lambda server: server.target.node == "n2"), {"on_primary_busy": 1}),
        (lambda sim: sim.quarantine(READ, QuarantineState.PROBATION), {}),
        (lambda sim: sim.n2.errors.update({READ: "42P01"}), {"retried_on_primary": 1}),
    ],
)
def test_primary_answers_without_delay_and_the_reason_is_counted(
    sim: SimulatedProxy, change: Callable[[SimulatedProxy], None], counts: dict[str, int]
) -> None:
    client = sim.connect_reader(AUTO)
    change(sim)
    assert client.ask(READ) == "n1"
    assert client.elapsed_ms == about_ms(0)
    assert sim.take_read_counts() == counts


def test_read_on_standby_is_counted_for_its_node_and_database_without_admission(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    sim.endpoint.admission.limiter.limit = 0
    database = sim.proxy.databases.get("app")
    before = sim.proxy.replicas.status()["standbys"][0]["reads"], database.routed_count
    assert client.ask(READ) == "n2"
    assert (sim.proxy.replicas.status()["standbys"][0]["reads"] - 1, database.routed_count - 1) == before


def test_paused_database_holds_reads(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    sim.proxy.set_switching(True)
    assert client.ask(READ, timeout_s=0.1) == "waiting"
    assert sim.take_read_counts() == {}


@pytest.mark.parametrize(
    ("earlier", "node"),
    [
        ((WRITE,), "n1"),
        (("begin", WRITE, "commit"), "n1"),
        ((m.query("set work_mem = 8") + m.query(WRITE),), "n1"),
        (("begin read only", "select pg_notify('a', '')", "commit"), "n1"),
        (("set work_mem = 8",), "n2"),
        (("begin read only", READ, "commit"), "n2"),
    ],
)
def test_read_after_possible_write_needs_a_standby_that_has_replayed_it(
    sim: SimulatedProxy, earlier: tuple[str | bytes, ...], node: str
) -> None:
    client = sim.connect_reader(AUTO)
    sim.n2.pause_replay()
    sim.n1.write_wal()
    client.ask_each(*earlier)
    sim.advance(0.02)
    sim.take_read_counts()
    assert client.ask(READ) == node
    assert client.elapsed_ms == about_ms(0)
    assert sim.take_read_counts() == {"on_standbys" if node == "n2" else "on_primary_not_replayed": 1}
    sim.n2.resume_replay()
    sim.advance(0.02)
    assert client.ask(READ) == "n2"


def test_write_before_routing_was_enabled_must_be_replayed_too(sim: SimulatedProxy) -> None:
    sim.connect_reader(AUTO)
    client = sim.connect()
    sim.n2.pause_replay()
    client.ask_each(WRITE, "set holdfast.route = 'auto'")
    sim.advance(0.02)
    assert (client.ask(READ), sim.take_read_counts()) == ("n1", {"on_primary_not_replayed": 1})


def test_sample_from_during_a_write_does_not_cover_it(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    sim.n2.pause_replay()
    sim.n1.delays_s[WRITE] = 0.3
    client.ask("set work_mem = 8", WRITE)
    sim.advance(0.02)
    assert client.ask(READ) == "n1"


@pytest.mark.parametrize(
    ("replay_s", "node", "elapsed_ms", "counts"),
    [
        (0.1, "n2", 100, {"waited": 1, "on_standbys": 1}),
        (0.6, "n1", 500, {"waited": 1, "wait_timeouts": 1, "on_primary_not_replayed": 1}),
    ],
)
@pytest.mark.parametrize("requests", [(READ,), ("begin read only", READ)])
def test_read_waits_for_its_token_until_the_timeout(
    sim: SimulatedProxy, requests: tuple[str, ...], replay_s: float, node: str, elapsed_ms: int, counts: dict[str, int]
) -> None:
    client = sim.connect_reader(AUTO)
    client.ask(FUTURE_TOKEN)
    sim.after(replay_s, sim.n1.write_wal)
    assert client.ask(*requests) == node
    assert client.elapsed_ms == about_ms(elapsed_ms, tolerance_ms=160 if node == "n2" else 15)
    assert node == "n2" or client.has_waited(sim.n1, requests[0], elapsed_ms)
    assert sim.take_read_counts() == counts


def test_token_causes_no_wait_without_a_standby(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    client.ask(FUTURE_TOKEN)
    sim.change_policy(nodes={"n2": {"readable": False}})
    assert client.ask_each(READ, "begin read only", READ) == "n1 n1"
    assert sim.take_read_counts() == {"on_primary_no_standby": 2}


@pytest.mark.parametrize(("sqlstate", "node"), [("42P01", "n1"), ("40001", "n2")])
def test_failed_statement_stays_on_primary_unless_the_error_was_unrelated(
    sim: SimulatedProxy, sqlstate: str, node: str
) -> None:
    client = sim.connect_reader(AUTO)
    sim.n2.errors["from t"] = sqlstate
    assert client.ask("select 1 from t") == "n1"
    sim.n2.errors.clear()
    sim.advance(0.02)
    assert client.ask("select 1 from t") == node


@pytest.mark.parametrize(("canary", "node"), [("n2", "n2"), ("n3", "n1")])
@pytest.mark.parametrize("failing", [READ, "set work_mem"])
def test_hidden_error_counts_for_the_canary_and_excludes_the_statement_only_elsewhere(
    sim: SimulatedProxy, canary: str, node: str, failing: str
) -> None:
    client = sim.connect_reader(AUTO)
    client.ask("set work_mem = 8")
    sim.put(KEYS.canary_route, CanaryRoute("test", canary, 100).to_json())
    sim.n2.errors[failing] = "42704"
    assert client.ask(READ) == "n1"
    assert sim.proxy.replicas.canary is not None
    assert [row[1:] for row in sim.proxy.replicas.canary.status()["counts"]] == [[canary == "n2", FAILED_BUCKET, 1]]
    sim.n2.errors.clear()
    sim.advance(0.02)
    assert client.ask(READ) == (node if failing == READ else "n1")


@pytest.mark.parametrize(
    ("parameters", "mismatched"),
    [({"server_version": "18.1"}, None), ({"TimeZone": "CET"}, ["TimeZone"]), ({"new": "on"}, ["new"])],
)
def test_standby_with_other_reported_parameters_is_not_used(
    sim: SimulatedProxy, parameters: dict[str, str], mismatched: list[str] | None
) -> None:
    sim.n2.parameters |= parameters
    with capture_logs() as logs:
        client = sim.connect_reader(AUTO)
        for _ in range(2):
            assert client.ask(READ) == ("n1" if mismatched else "n2")
            assert client.kinds == "TDCZ"
            sim.advance(0.02)
        assert client.ask_each("begin read only", READ) == ("n1" if mismatched else "n2")
    logged = [entry["parameters"] for entry in logs if entry["event"] == "replica.parameter_mismatch"]
    assert logged == ([mismatched] * 2 if mismatched else [])  # once for transactions, and once for the statement


@both_pool_modes
def test_session_uses_only_standby_connections_with_its_role_defaults(sim: SimulatedProxy, database: str) -> None:
    older = sim.connect_reader(AUTO, database=database)
    sim.n1.role_defaults = sim.n2.role_defaults = "work_mem=8"
    newer = sim.connect(AUTO, database=database)
    assert older.ask(READ) == "n2"
    answers = []
    for client in (newer, newer, older, newer):
        answers.append(client.ask_each("begin read only", READ, "commit"))
        sim.advance(0.02)
    assert answers == ["n1", "n2", "n1", "n2"]
    assert len(sim.n2.backends) == 2  # only the outdated connection was replaced


def test_dedicated_connection_has_the_defaults_of_its_login_even_before_the_first_read(sim: SimulatedProxy) -> None:
    client = sim.connect(AUTO)
    sim.n1.role_defaults = sim.n2.role_defaults = "work_mem=8"
    assert client.ask_each("begin read only", READ) == "n1"


@pytest.mark.parametrize(("serializable", "database"), [("n1", "app"), ("n2", "app"), ("n2", POOLED)])
def test_serializable_default_keeps_reads_on_primary(sim: SimulatedProxy, serializable: str, database: str) -> None:
    sim.servers[serializable].default_isolation = "serializable"
    client = sim.connect_reader(AUTO, database=database)
    assert client.ask(READ) == "n1"


def test_standby_connection_with_another_default_isolation_is_not_used(sim: SimulatedProxy) -> None:
    sim.n2.default_isolation = "repeatable read"
    assert sim.connect_reader(AUTO).ask(READ) == "n1"


@pytest.mark.parametrize(
    ("fault", "elapsed_ms"),
    [
        (lambda sim: sim.n2.errors.update({CATALOG_QUERY: "42501"}), 0),
        (lambda sim: sim.n2.errors.update({"set work_mem": "22023"}), 0),
        (lambda sim: sim.n2.delays_s.update({"set work_mem": 9}), 5000),
        (lambda sim: sim.after(0.0005, sim.n2.terminate_backends), 0),
    ],
)
def test_primary_answers_if_standby_connection_cannot_be_prepared(
    sim: SimulatedProxy, fault: Callable[[SimulatedProxy], None], elapsed_ms: int
) -> None:
    client = sim.connect_reader(AUTO)
    client.ask("set work_mem = 8")
    fault(sim)
    assert client.ask(READ) == "n1"
    assert client.elapsed_ms == about_ms(elapsed_ms)
    assert not elapsed_ms or client.has_waited(sim.n1, READ, elapsed_ms)
    assert sim.take_read_counts() == {"retried_on_primary": 1}
    assert not sim.n2.open_backends


def test_standby_that_is_promoted_while_its_connection_is_prepared_gets_no_routed_read(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    sim.after(0.0005, lambda: sim.promote(sim.n2))
    assert client.ask(READ) == "n2"
    assert sim.take_read_counts() == {"retried_on_primary": 1}


def test_pause_that_begins_while_a_standby_connection_is_prepared_holds_the_read(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    sim.after(0.0005, lambda: sim.proxy.set_switching(True))
    assert client.ask(READ, timeout_s=0.1) == "waiting"


def test_unnamed_statement_that_a_query_has_dropped_is_not_routed(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    client.ask_each(parse(READ) + SYNC, "set work_mem = 8")
    sim.advance(0.02)
    assert (client.ask(run_prepared("")), sim.take_read_counts()) == ("26000", {})


def test_read_stays_on_primary_if_the_proxy_has_begun_a_query_there_during_its_wait(sim: SimulatedProxy) -> None:
    client = sim.connect_report()
    sim.n2.pause_replay()
    client.ask(WRITE)
    sim.n1.delays_s[SEQUENCE_QUERY] = 0.1
    sim.after(0.01, client.session.move.prepare)
    sim.after(0.05, sim.n2.resume_replay)
    assert (client.ask(READ), sim.take_read_counts()) == ("n1", {"retried_on_primary": 1})
    assert len(sim.proxy.replicas.list_idle()) == 1


def count_catalog_checks(sim: SimulatedProxy, client: SimulatedClient, *requests: str) -> int:
    """Return the number of checks on the standby before it ran the first request."""
    sim.n2.take_log()
    assert client.ask_each(*requests) == "n2"
    return sim.n2.log.index(requests[0])


def test_catalog_is_checked_periodically_before_infrequent_reads_and_after_own_ddl(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    assert count_catalog_checks(sim, client, READ) == 1
    client.ask_each(*[READ] * 50)
    assert count_catalog_checks(sim, client, READ) == 0
    assert count_catalog_checks(sim, client, "begin read only", READ, "commit") == 0
    assert client.ask_each("set work_mem = 8", READ) == "n2"
    assert sim.n2.log[-2:] == ["set work_mem = 8", READ]
    client.ask("alter table t add c int")
    sim.advance(0.02)
    assert [count_catalog_checks(sim, client, READ) for _ in range(2)] == [1, 0]
    sim.advance(0.5)
    assert [count_catalog_checks(sim, client, READ) for _ in range(2)] == [1, 0]


def test_infrequent_read_beyond_the_budget_is_left_to_the_periodic_check(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    catalog = sim.proxy.databases.get_catalog("app", "standby n2")
    catalog.budget_available_s = sim.loop.time() + 1
    assert count_catalog_checks(sim, client, "select * from rare") == 0
    assert b"select * from rare" in catalog.samples.values()


def test_outdated_prepared_statement_is_verified_on_primary(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    client.ask(parse(READ, "s") + SYNC)
    sim.n1.result_type = sim.n2.result_type = INT8
    client.session.exchange.state.mark_outdated()
    sim.advance(0.02)
    assert client.ask(READ) == "n2"
    assert client.ask(run_prepared("s")) == "n1"


@pytest.mark.parametrize(
    ("options", "setting", "node"),
    [
        ("", "", "n2"),
        ("", "set holdfast.wait_for = '1:0/1'", "n2"),
        ("", "set holdfast.route = 'primary'", "n1"),
        ("-c holdfast.route=primary", "", "n1"),
    ],
)
def test_class_prefers_standbys_unless_session_is_exempt(
    sim: SimulatedProxy, options: str, setting: str, node: str
) -> None:
    client = sim.connect_report(options)
    client.ask(setting or "set work_mem = 8")
    assert client.ask(READ) == node


@pytest.mark.parametrize("requests", [(READ,), ("begin read only", READ)])
@pytest.mark.parametrize(
    ("options", "replay_s", "node", "elapsed_ms"), [("", 0.1, "n2", 100), ("", 0.6, "n1", 500), (AUTO, 0.6, "n2", 0)]
)
def test_preferred_read_waits_for_commits_of_other_sessions_unless_route_is_auto(
    sim: SimulatedProxy, requests: tuple[str, ...], options: str, replay_s: float, node: str, elapsed_ms: int
) -> None:
    client = sim.connect_report(options)
    sim.n2.pause_replay()
    sim.n1.write_wal()
    sim.after(replay_s, sim.n2.resume_replay)
    assert client.ask(*requests) == node
    assert client.elapsed_ms == about_ms(elapsed_ms)
    assert node == "n2" or client.has_waited(sim.n1, requests[0], elapsed_ms)
    assert sim.take_read_counts() == {"on_standbys" if node == "n2" else "on_primary_not_replayed": 1}


def test_preferred_read_with_auto_waits_for_its_own_write(sim: SimulatedProxy) -> None:
    client = sim.connect_report(AUTO)
    sim.n2.pause_replay()
    client.ask(WRITE)
    sim.after(0.1, sim.n2.resume_replay)
    assert client.ask(READ) == "n2"
    assert client.elapsed_ms == about_ms(100)


@pytest.mark.parametrize(("flush_s", "node", "elapsed_ms"), [(0.2, "n2", 200), (0.4, "n1", 250)])
def test_primary_answers_preferred_read_if_it_is_too_quiet_to_flush(
    sim: SimulatedProxy, flush_s: float, node: str, elapsed_ms: int
) -> None:
    client = sim.connect_report()
    sim.n1.inserted_lsn += 100
    sim.after(flush_s, sim.n1.flush_wal)
    assert client.ask(READ) == node
    assert client.elapsed_ms == about_ms(elapsed_ms, tolerance_ms=25)


def test_slow_agent_is_not_taken_for_a_quiet_primary(sim: SimulatedProxy) -> None:
    client = sim.connect_report()
    sim.n1.inserted_lsn += 100
    sim.after(0.2, lambda: setattr(sim.n1, "sample_s", 0.15))
    sim.after(0.3, sim.n1.flush_wal)
    assert client.ask(READ) == "n2"


@pytest.mark.parametrize(("options", "result"), [("", "waiting"), (AUTO, "n2")])
def test_only_read_that_accepts_old_data_runs_without_read_lease(
    sim: SimulatedProxy, options: str, result: str
) -> None:
    client = sim.connect_report(options)
    sim.set_lease_valid(False)
    assert client.ask(READ, timeout_s=0.1) == result


@pytest.mark.parametrize("requests", [(READ,), ("begin read only", READ)])
def test_preferred_read_does_not_wait_without_a_standby(sim: SimulatedProxy, requests: tuple[str, ...]) -> None:
    client = sim.connect_report()
    sim.change_policy(nodes={"n2": {"readable": False}})
    assert client.ask(*requests) == "n1"
    assert client.elapsed_ms == about_ms(0)
    assert sim.take_read_counts() == {"on_primary_no_standby": 1}


def test_preferred_read_stops_waiting_when_it_is_quarantined(sim: SimulatedProxy) -> None:
    client = sim.connect_report()
    sim.n2.pause_replay()
    sim.n1.write_wal()
    sim.after(0.1, lambda: sim.quarantine(READ, QuarantineState.PROBATION))
    assert client.ask(READ) == "n1"
    assert client.elapsed_ms == about_ms(100)


@pytest.mark.parametrize("requests", [(READ,), ("begin read only", READ)])
@pytest.mark.parametrize(
    ("replay_s", "result", "elapsed_ms"), [(0.6, "n2", 600), (0.9, "53300 closed", 800), (None, "53300 closed", 800)]
)
def test_shed_class_waits_for_a_standby_until_its_queue_timeout(
    sim: SimulatedProxy, requests: tuple[str, ...], replay_s: float | None, result: str, elapsed_ms: int
) -> None:
    client = sim.connect_report(queue_timeout_ms=800)
    sim.shed()
    sim.n2.sample_s = 0.05
    sim.n2.pause_replay()
    sim.n1.write_wal()
    if replay_s is None:
        sim.change_policy(nodes={"n2": {"readable": False}})
    else:
        sim.after(replay_s, sim.n2.resume_replay)
    assert client.ask(*requests) == result
    assert client.elapsed_ms == about_ms(elapsed_ms, tolerance_ms=120 if result == "n2" else 15)
