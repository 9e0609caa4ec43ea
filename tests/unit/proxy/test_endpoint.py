"""The choice of a server for a port, the retries of logins, and the error after a wait."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from structlog.testing import capture_logs

from holdfast.core.model.cluster_state import EpochPhase, Member
from holdfast.core.model.node_report import ProxyContactResult
from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.net.limits import CONCURRENT_CONNECTS_MAX
from holdfast.proxy.pool.server_connection import CredentialsRefusedError, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.pool.users import ServerCredentials
from holdfast.proxy.protocol.session_state import ReplayStep
from tests.support.proxy.simulated_endpoint import (
    APP,
    APP_KEY,
    DATABASE_LIMIT,
    HANGS,
    ROLE_LIMIT,
    LoginScript,
    Requester,
    build_full_error,
    change_settings,
    fill_pool,
    find_target,
    finish,
    logins,
    open_server,
)
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["logins", "sim"]

DOWN = ServerUnavailableError("refused")
FULL = build_full_error()
DENIED = ServerRefusedError(m.fatal("28P01", "denied"))
DIRECTORY_DENIED = CredentialsRefusedError(m.fatal("28000", "denied"))


@pytest.fixture
def read_port(sim: SimulatedProxy) -> Endpoint:
    return sim.proxy.endpoints[EndpointKind.READ]


def begin_promotion(sim: SimulatedProxy) -> None:
    sim.change_state(epoch=2, phase=EpochPhase.PROMOTING, candidate=Member("n2", "00000001"))


def test_logins_are_retried_with_a_delay_that_doubles_until_the_routing_changes(
    sim: SimulatedProxy, logins: LoginScript
) -> None:
    sim.change_policy(breaker_failure_threshold=0)
    logins.set(n1=[*[DOWN] * 10, None])
    sim.after(0.8, sim.proxy.routing.notify_changed)
    outcomes: list[ProxyContactResult] = []
    sim.endpoint.report_outcome = lambda target, outcome: outcomes.append(outcome)
    with capture_logs() as logs:
        sim.run(sim.endpoint.acquire(Requester()))
    assert logins.times_ms == [0, 10, 30, 70, 150, 310, 510, 710, 800, 810, 830]
    assert outcomes == [*[ProxyContactResult.REFUSED] * 10, ProxyContactResult.RESPONSIVE]
    assert [entry["event"] for entry in logs] == ["server.connect_failed"]
    counters = sim.endpoint.counters
    assert (counters.servers_refused, counters.servers_opened, counters.statements_held) == (10, 1, 1)
    assert (sim.endpoint.held_count, counters.pop_max_wait_ms(), sim.endpoint.can_serve()) == (0, {"normal": 831}, True)


@pytest.mark.parametrize(
    ("error", "mode", "expected", "is_outage"),
    [
        (DOWN, "once", ("ServerUnavailableError", 0), False),
        (DOWN, "is_login", ("HoldFailedError 57P03", 1100), True),
        (DENIED, "session", ("ServerRefusedError 28P01", 0), False),
        (DIRECTORY_DENIED, "once", ("CredentialsRefusedError 28000", 0), False),
        (DIRECTORY_DENIED, "is_login", ("ServerRefusedError 28000", 0), False),
        (DIRECTORY_DENIED, "session", ("HoldFailedError 57P03", 1100), False),
        (FULL, "once", ("ServerFullError 53300", 0), False),
        (FULL, "is_login", ("ServerRefusedError 53300", 0), True),
        (FULL, "session", ("HoldFailedError 53300", 1100), True),
        (build_full_error(ROLE_LIMIT), "session", ("HoldFailedError 53300", 1100), False),
        (build_full_error(DATABASE_LIMIT), "session", ("HoldFailedError 53300", 1100), False),
    ],
)
def test_only_a_failure_of_the_whole_server_counts_as_an_outage(
    sim: SimulatedProxy, logins: LoginScript, error: Exception, mode: str, expected: object, is_outage: bool
) -> None:
    sim.change_timeouts(hold_timeout_ms=1100)
    logins.set(n1=[error])
    request = sim.endpoint.acquire(Requester(), once=mode == "once", is_login=mode == "is_login")
    assert finish(sim, request) == expected
    assert (sim.endpoint.counters.statements_held, sim.endpoint.held_count) == (is_outage, 0)


@pytest.mark.parametrize(
    ("error", "is_pooled", "times_ms"),
    [
        (FULL, False, [0, 0, 200, 400]),
        (DIRECTORY_DENIED, False, [0, 200, 400, 600]),
        (FULL, True, [0, 1000, 2000, 3000]),
        (DIRECTORY_DENIED, True, [0, 1000, 2000, 3000]),
    ],
)
def test_session_waits_until_the_server_accepts_it(
    sim: SimulatedProxy, logins: LoginScript, error: Exception, is_pooled: bool, times_ms: list[int]
) -> None:
    logins.set(n1=[error, error, error, None])
    requester = Requester(pool=sim.endpoint.pools.get(APP_KEY) if is_pooled else None)
    sim.start(sim.endpoint.pools.run("write", lambda *event: None))
    assert sim.run(sim.endpoint.acquire(requester)).is_open
    assert (logins.times_ms, requester.is_waiting) == (times_ms, True)
    assert not sim.endpoint.databases.get("app").connection_limit_errors
    assert requester.pool is None or requester.pool.open_count == 1


def test_pool_grows_as_soon_as_another_has_released_a_connection(sim: SimulatedProxy, logins: LoginScript) -> None:
    other = sim.endpoint.pools.get(replace(APP_KEY, user="other"))
    other.put(sim.run(sim.endpoint.acquire(Requester({"user": "other", "database": "app"}, pool=other))))
    logins.set(n1=[FULL, None])
    sim.run(sim.endpoint.acquire(Requester(pool=sim.endpoint.pools.get(APP_KEY))))
    assert (logins.times_ms, other.open_count) == ([0, 250], 0)


def test_failed_login_frees_its_slot_and_a_released_connection_ends_the_retries(
    sim: SimulatedProxy, logins: LoginScript
) -> None:
    pool = sim.endpoint.pools.get(APP_KEY)
    (busy,) = fill_pool(sim, pool, 1)
    logins.set(n1=[DENIED, DOWN])
    assert finish(sim, sim.endpoint.acquire(Requester(pool=pool))) == ("ServerRefusedError 28P01", 0)
    sim.after(0.02, lambda: pool.put(busy))
    assert finish(sim, sim.endpoint.acquire(Requester(pool=pool))) == (busy, 30)
    assert (pool.open_count, sim.endpoint.can_serve()) == (1, True)


@pytest.mark.parametrize(
    ("state", "has_pool", "subject"),
    [
        ("", False, "no primary"),
        ("", True, "all 1 server"),
        ("paused", True, "another cluster"),
        ("limit", False, "too many"),
        ("limit", True, "too many"),
        ("limit exhausted", True, "all 1 server"),
        ("limit exhausted capped", True, "too many"),
        ("limit electing", False, "no primary"),
        ("electing", True, "no primary"),
        ("refused:n1 limit", True, "LDAP"),
        ("refused:n2", False, "no primary"),
        ("refused:n1 failing", False, "no primary"),
        ("expired", True, "could not confirm"),
        ("expired electing", False, "no primary"),
    ],
)
def test_timeout_names_what_the_statement_has_waited_for(
    sim: SimulatedProxy, state: str, has_pool: bool, subject: str
) -> None:
    change_settings(sim, default_pool_size=1)
    endpoint = sim.endpoint
    pool = endpoint.pools.get(APP_KEY)
    credentials = endpoint.users.share_credentials(APP, ServerCredentials())
    endpoint.databases.is_switching = "paused" in state
    endpoint.route_cache.is_failing = "failing" in state
    sim.set_lease_valid("expired" not in state)
    if "refused" in state:
        credentials.record_refusal(state[8:10], "LDAP")
    if "limit" in state:
        endpoint.databases.get("app").connection_limit_errors["app"] = "too many"
    if "capped" in state:
        pool.open_count = 1
        pool.requeue_on_server_full()
    pool.open_count = int("exhausted" in state)
    if "electing" in state:
        begin_promotion(sim)
    names = () if has_pool else ("app", "app")
    assert subject in endpoint.record_wait_timeout(pool if has_pool else None, "normal", *names).text
    assert endpoint.counters.holds_failed == 1


@pytest.mark.parametrize(
    ("standby", "primary", "expected"),
    [
        (None, None, "n2"),
        (DOWN, None, "n1"),
        (FULL, None, "n1"),
        (DIRECTORY_DENIED, None, "n1"),
        (DIRECTORY_DENIED, FULL, "ServerFullError 53300"),
        (DIRECTORY_DENIED, DOWN, "CredentialsRefusedError 28000"),
        (DENIED, None, "ServerRefusedError 28P01"),
    ],
)
def test_read_only_port_falls_back_to_the_primary(
    sim: SimulatedProxy, read_port: Endpoint, logins: LoginScript, standby: object, primary: object, expected: str
) -> None:
    logins.set(n1=[primary], n2=[standby])
    server, _ = finish(sim, read_port.acquire(Requester(), once=True))
    assert (server if isinstance(server, str) else server.target.node) == expected
    assert logins.parameters == APP | {"default_transaction_read_only": "on"}


def test_session_stays_on_the_primary_for_two_seconds_after_its_login_has_failed_on_the_standby(
    sim: SimulatedProxy, read_port: Endpoint, logins: LoginScript
) -> None:
    logins.set(n2=[DOWN])
    server = sim.run(read_port.acquire(Requester({"user": "app"})))
    other = open_server(sim, user="other")
    sim.advance(1.99)
    assert [read_port.has_better_target(each) for each in (server, other)] == [False, True]
    sim.advance(0.02)
    assert (read_port.has_better_target(server), sim.endpoint.has_better_target(server)) == (True, False)
    credentials = read_port.users.share_credentials(APP, ServerCredentials())
    credentials.record_refusal("n2", "refused")
    assert not read_port.has_better_target(server)


@pytest.mark.parametrize(
    ("change", "dropped", "held", "targets"),
    [
        # Connections: of the read-write port to n1 (P) and to n2 (S), and of the read-only port (p, s).
        ("", "", "", ["n1", "n2 n1"]),
        ("switchover", "", "P", ["", "n2 n1"]),
        ("expired", "", "P", ["", "n2 n1"]),
        ("paused", "", "PSps", ["n1", "n2 n1"]),
        ("promotion", "PSp", "", ["", ""]),
        ("unreadable", "Ss", "", ["n1", "n1"]),
    ],
)
def test_change_drops_or_holds_only_the_connections_that_it_concerns(
    sim: SimulatedProxy, read_port: Endpoint, change: str, dropped: str, held: str, targets: list[str]
) -> None:
    ports = dict(zip("PSps", (sim.endpoint, sim.endpoint, read_port, read_port), strict=True))
    servers = {name: open_server(sim, "n1" if name in "Pp" else "n2") for name in ports}
    servers["s"].parameters["default_transaction_read_only"] = "on"
    sim.endpoint.databases.is_switching = change == "paused"
    sim.change_state(switchover_target="n2" if change == "switchover" else None)
    sim.set_lease_valid(change != "expired")
    sim.change_policy(nodes={"n2": {"readable": change != "unreadable"}})
    if change == "promotion":
        begin_promotion(sim)
    assert "".join(name for name, port in ports.items() if port.get_drop_reason(servers[name])) == dropped
    assert "".join(name for name, port in ports.items() if port.must_hold(servers[name])) == held
    usable = {name for name, port in ports.items() if port.is_usable(servers[name])}
    assert ("P" in usable) == ("P" not in dropped + held)
    assert ("s" in usable) == (change in ("", "switchover", "expired"))
    assert [" ".join(t.node for t in port.list_targets()) for port in (sim.endpoint, read_port)] == targets


@pytest.mark.parametrize(
    ("is_failing", "held_count", "is_unreachable"), [(False, 1, False), (True, 0, False), (True, 1, True)]
)
def test_server_is_unreachable_once_a_held_statement_retries_it(
    sim: SimulatedProxy, is_failing: bool, held_count: int, is_unreachable: bool
) -> None:
    endpoint = sim.endpoint
    endpoint.route_cache.is_failing = is_failing
    endpoint.held_count = held_count
    assert (endpoint.is_unreachable(), endpoint.is_known_available()) == (is_unreachable, not is_failing)
    assert endpoint.admission.is_server_unavailable() == bool(held_count)


def test_open_circuit_breaker_is_probed_without_clients(sim: SimulatedProxy, logins: LoginScript) -> None:
    endpoint = sim.endpoint
    target = find_target(sim)
    events: list[tuple[object, ...]] = []
    endpoint.breakers._record_event = lambda *event: events.append(event)
    logins.set(n1=[*[DOWN] * 6, None])
    for _ in range(6):
        assert sim.run(endpoint.connect(target, Requester())) is None
    sim.start(endpoint.probe_servers())
    sim.advance(0.3)
    breaker = {"node": "n1", "epoch": 1, "state": "open", "failures": 5, "since_ms": 300}
    assert (list[object](endpoint.breakers.status()), endpoint.has_reachable_target()) == ([breaker], False)
    sim.advance(3)
    assert (logins.times_ms, sim.n1.open_backends, endpoint.breakers.opened_count) == ([0] * 5 + [500, 1000], [], 1)
    assert events == [
        ("breaker.opened", 1, {"node": "n1", "failures": 5}),
        ("breaker.closed", 1, {"node": "n1", "duration_ms": 1001}),
    ]
    assert endpoint.breakers.status()[0]["since_ms"] is None
    sim.promote(sim.n2)
    assert not endpoint.breakers.status()


@pytest.mark.parametrize("error", [FULL, DIRECTORY_DENIED, ServerUnavailableError("post_auth_delay")])
def test_failures_of_one_user_do_not_open_the_circuit_breaker(
    sim: SimulatedProxy, logins: LoginScript, error: ServerUnavailableError
) -> None:
    if type(error) is ServerUnavailableError:
        error.concerns_server = False
    logins.set(n1=[error])
    for _ in range(6):
        assert sim.run(sim.endpoint.connect(find_target(sim), Requester())) is None
    assert (len(logins.nodes), sim.endpoint.has_reachable_target(), sim.endpoint.can_serve()) == (6, True, True)


def test_login_timeout_grows_only_for_the_slow_login(sim: SimulatedProxy, logins: LoginScript) -> None:
    sim.change_policy(breaker_failure_threshold=0)
    slow = ServerUnavailableError("timeout")
    slow.__cause__ = TimeoutError()
    logins.set(n1=[slow, DOWN, slow, None, None])
    for user in ("app", "app", "app", "other", "app", "app"):
        sim.run(sim.endpoint.connect(find_target(sim), Requester({"user": user})))
    assert logins.timeouts_ms == [1000, 2000, 2000, 1000, 4000, 2000]


@pytest.mark.parametrize(
    ("early", "parameters", "times_ms"),
    [(None, {}, [100]), (DOWN, {}, [100, 300]), (DENIED, {}, [100, 300]), (None, {"replication": "on"}, [300])],
)
def test_held_session_logs_in_to_the_candidate_before_its_promotion(
    sim: SimulatedProxy, logins: LoginScript, early: object, parameters: dict[str, str], times_ms: list[int]
) -> None:
    logins.set(n1=[HANGS], n2=[early, None])
    sim.after(0.1, lambda: begin_promotion(sim))
    sim.after(0.2, sim.proxy.routing.notify_changed)
    sim.after(0.3, lambda: sim.promote(sim.n2))
    server = sim.run(sim.endpoint.acquire(Requester(APP | parameters)))
    assert (server.target, logins.times_ms[1:], len(sim.n2.backends)) == (find_target(sim, "n2"), times_ms, 1)


@pytest.mark.parametrize("preparation_s", [0, 9])
def test_early_login_that_is_not_used_is_closed(sim: SimulatedProxy, preparation_s: float) -> None:
    requester = Requester()
    task = sim.loop.create_task(sim.endpoint.log_in_early(requester, lambda server: asyncio.sleep(preparation_s)))
    begin_promotion(sim)
    sim.advance(1)
    assert len(sim.n2.open_backends) == 1
    task.cancel()
    sim.endpoint.discard_early_login(requester)
    sim.advance(0)
    assert not sim.n2.open_backends


@pytest.mark.parametrize(
    ("node", "hold_timeout_ms", "replaced_s", "duration_ms"),
    [("n2", 9000, 50, 5000), ("n1", 9000, 50, 9000), ("n1", 1000, 50, 5000), ("n1", 9000, 0.5, 600)],
)
def test_primary_may_restore_a_session_until_it_is_replaced(
    sim: SimulatedProxy, node: str, hold_timeout_ms: int, replaced_s: float, duration_ms: int
) -> None:
    sim.change_timeouts(hold_timeout_ms=hold_timeout_ms)
    server = open_server(sim, node)
    sim.servers[node].delays_s["slow"] = 99
    sim.after(replaced_s, lambda: begin_promotion(sim))
    requester = Requester(steps=[ReplayStep(m.query("select slow"))])
    assert (finish(sim, sim.endpoint.resume(server, requester)), server.is_open) == ((None, duration_ms), False)


@pytest.mark.parametrize(
    ("standby_has_it", "primary", "expected"),
    [(True, None, (["n2"], 1)), (True, HANGS, (["n2"], 2000)), (False, HANGS, ([], 32_000)), (False, DENIED, ([], 1))],
)
def test_slow_server_is_awaited_only_while_no_other_has_the_snapshot(
    sim: SimulatedProxy, read_port: Endpoint, logins: LoginScript, standby_has_it: bool, primary: object, expected: Any
) -> None:
    logins.set(n1=[primary])
    sim.n2.snapshots = {"1-1"} if standby_has_it else set()
    targets, duration_ms = finish(sim, read_port.find_snapshot_exporters(b"1-1", APP))
    assert ([target.node for target in targets], duration_ms) == expected
    assert not sim.n1.open_backends + sim.n2.open_backends


@pytest.mark.parametrize(
    ("credentials", "fix"),
    [
        (ServerCredentials(), "users_file"),
        (ServerCredentials(b"pw"), "LDAP"),
        (ServerCredentials(uses_certificate=True), "pg_ident"),
    ],
)
def test_refused_credentials_are_logged_once_for_each_cause(
    sim: SimulatedProxy, logins: LoginScript, credentials: ServerCredentials, fix: str
) -> None:
    sim.endpoint.users.share_credentials(APP, credentials)
    detailed = ServerRefusedError(m.fatal("28000", "denied", detail="expired"))
    logins.set(n1=[ServerRefusedError(m.fatal("3D000", "no database")), DENIED, DENIED, detailed])
    with capture_logs() as logs:
        for _ in range(4):
            finish(sim, sim.endpoint.acquire(Requester()))
    assert [(entry["reason"], fix in entry["fix"]) for entry in logs] == [("denied", True), ("denied; expired", True)]


def test_time_in_the_queue_of_a_pool_counts_towards_the_hold_timeout(sim: SimulatedProxy) -> None:
    pool = sim.endpoint.pools.get(APP_KEY)
    pool.open_count = 1
    waiter = pool.requeue_on_server_full()
    sim.advance(10)
    assert finish(sim, sim.endpoint.acquire(Requester(pool=pool), waiter=waiter)) == ("HoldFailedError 53300", 20_000)


@pytest.mark.parametrize("event", ["loss", "switchover", "failover"])
def test_pooled_connection_is_replaced_after_an_event_during_its_restore(sim: SimulatedProxy, event: str) -> None:
    pool = sim.endpoint.pools.get(APP_KEY)
    (idle,) = fill_pool(sim, pool, 1, idle_count=1)
    sim.n1.delays_s["slow"] = 0.1
    if event == "loss":
        sim.after(0.05, sim.n1.terminate_backends)
    elif event == "switchover":
        sim.after(0.05, lambda: sim.change_state(switchover_target="n2"))
        sim.after(0.5, lambda: sim.change_state(switchover_target=None))
    else:
        sim.after(0.05, lambda: sim.promote(sim.n2))
    server = sim.run(sim.endpoint.acquire(Requester(pool=pool, steps=[ReplayStep(m.query("select slow"))])))
    assert (idle.is_open, server.is_open, pool.open_count) == (False, True, 1)


def test_session_keeps_its_connection_through_a_hold(sim: SimulatedProxy) -> None:
    server = open_server(sim)
    sim.set_lease_valid(False)
    sim.after(1, lambda: sim.set_lease_valid(True))
    assert finish(sim, sim.endpoint.acquire(Requester(server=server))) == (server, 1000)


@pytest.mark.parametrize("is_known", [False, True])
def test_session_moves_to_the_pool_of_its_altered_role(sim: SimulatedProxy, is_known: bool) -> None:
    version = RoleVersion(1, "role/database")
    old, new = (sim.endpoint.pools.get(replace(APP_KEY, role=role)) for role in (RoleVersion(1, "old"), version))
    sim.endpoint.role_versions.record(StartupMessage(0, APP, ()), version if is_known else old.key.role)
    idle = fill_pool(sim, new, 1, idle_count=1)

    class Follower(Requester):
        def accept_role(self, version: RoleVersion) -> None:
            self.pool = sim.endpoint.pools.get(replace(APP_KEY, role=version))

    server = sim.run(sim.endpoint.acquire(Follower(pool=old)))
    assert ([server] == idle, old.open_count, new.open_count) == (is_known, 0, 1 if is_known else 2)


@pytest.mark.parametrize(("is_pooled", "count"), [(False, CONCURRENT_CONNECTS_MAX), (True, 0)])
def test_early_logins_exceed_neither_a_pool_nor_the_concurrent_logins(
    sim: SimulatedProxy, logins: LoginScript, is_pooled: bool, count: int
) -> None:
    logins.set(n2=[HANGS])
    for _ in range(CONCURRENT_CONNECTS_MAX + 1):
        requester = Requester(pool=sim.endpoint.pools.get(APP_KEY) if is_pooled else None)
        sim.start(sim.endpoint.log_in_early(requester, lambda server: asyncio.sleep(0)))
    begin_promotion(sim)
    sim.advance(0)
    assert len(logins.nodes) == count


def test_directory_that_hangs_occupies_only_four_logins(sim: SimulatedProxy, logins: LoginScript) -> None:
    credentials = ServerCredentials(b"pw")
    sim.endpoint.users.share_credentials({"user": "ldap"}, credentials)
    logins.set(n1=[HANGS])
    for user in ["ldap"] * 6 + ["app"] * 5:
        sim.start(sim.endpoint.acquire(Requester({"user": user})))
    sim.advance(0)
    assert len(logins.nodes) == 4 + 5


def test_read_only_port_alternates_between_standbys_and_avoids_one_that_lags(
    sim: SimulatedProxy, read_port: Endpoint
) -> None:
    sim.change_policy(max_read_lag_ms=100)
    sim.publish(sim.n3)

    def connect() -> str:
        server = sim.run(read_port.acquire(Requester()))
        server.close()
        sim.advance(0.3)
        return server.target.node

    assert {connect(), connect()} == {"n2", "n3"}
    behind = open_server(sim, "n2")
    sim.n2.pause_replay()
    sim.n1.write_wal()
    sim.advance(1)
    assert [target.node for target in read_port.list_targets()] == ["n3", "n1", "n2"]
    assert read_port.has_better_target(behind)
