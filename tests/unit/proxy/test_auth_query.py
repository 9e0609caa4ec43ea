"""Lookups of credentials and checks of logins, for each answer or failure of the agents and the servers."""

import asyncio
import ssl
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.role_lookup import HbaRule, LoginAttempt, LoginCheckResult, RoleAccess, RoleLookup
from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION, RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.scram import derive_keys
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.auth_query import LookupSource
from holdfast.proxy.endpoint.login_throttle import LoginSteps, LoginThrottle
from holdfast.proxy.endpoint.provisional_login import ProvisionalLogin
from holdfast.proxy.net.tls import FrontendTlsContext
from holdfast.proxy.pool.registry import make_pool_key
from holdfast.proxy.pool.server_connection import (
    CredentialsRefusedError,
    ServerConnection,
    ServerNotReadyError,
    ServerRefusedError,
    ServerUnavailableError,
)
from holdfast.proxy.pool.users import ServerCredentials
from holdfast.system.security.tokens import Tokens
from tests.support.proxy.simulated_endpoint import (
    APP,
    DATABASE_LIMIT,
    HANGS,
    ROLE_LIMIT,
    AgentScript,
    LoginScript,
    Requester,
    Script,
    agents,
    build_full_error,
    change_settings,
    fill_pool,
    find_target,
    finish,
    logins,
)
from tests.support.proxy.simulated_proxy import POOLED, SimulatedProxy, sim

__all__ = ["agents", "logins", "sim"]

KEYS = derive_keys("pw", b"salt", 1)
SECRET = KEYS.to_secret().to_stored()
NEW_SECRET = derive_keys("new", b"salt", 1).to_secret().to_stored()
RULE = HbaRule.model_validate(
    {"line": 1, "type": "host", "databases": ["all"], "users": ["all"], "networks": ["0.0.0.0/0"], "method": "md5"}
)
LDAP_RULE = RULE.model_copy(update={"method": "ldap", "directory": "d"})
ATTEMPT = LoginAttempt(ip_address("192.0.2.1"), "app", "app", frozenset({"app"}), False)
LOGIN = StartupMessage(0, APP, ())
VERSION = RoleVersion(1, "role/database")
"""The version on the simulated servers."""
CURRENT, STANDBY, CACHE = LookupSource
FAILED = "ServerRefusedError 28000"
TIMED_OUT = "HoldFailedError 57P03"
DOWN = ServerUnavailableError("refused")


def make_role(
    secret: str | None = SECRET, rule: HbaRule = RULE, valid_until_s: float | None = None, **access: object
) -> RoleLookup:
    fields = {"member_of": {"app"}, "can_log_in": True, "role_id": 1, "database_states": {"app": "database"}}
    role_access = RoleAccess.model_validate({**fields, "role_state": "role", **access})
    return RoleLookup(secret=secret, valid_until_s=valid_until_s, access=role_access, hba_rules=(rule,))


ROLE = make_role()


@pytest.fixture(autouse=True)
def use_agents(sim: SimulatedProxy) -> None:
    change_settings(sim, auth_token_file=Path("token"), auth_cache_ttl_s=10)
    sim.change_timeouts(hold_timeout_ms=4100)
    sim.proxy.routing.auth_tokens = Tokens("token")


@pytest.fixture
def queries(sim: SimulatedProxy, use_agents: None, monkeypatch: pytest.MonkeyPatch) -> Script:
    """Replace the agents with ``proxy.auth_query``, and return its results. `DOWN` ends the connection."""
    change_settings(sim, auth_token_file=None, auth_user="auth")
    sim.proxy.routing.auth_tokens = Tokens()
    script = Script()

    async def query(server: ServerConnection, sql: str, name: str) -> object:
        if script.steps["n1"][0] is DOWN:
            server.drop()
        return await script.play("n1")

    monkeypatch.setattr(ServerConnection, "query", query)
    return script


async def look_up(sim: SimulatedProxy, *, uses_cache: bool = True) -> LookupSource:
    return await sim.endpoint.auth_query.refresh_user("app", LoginSteps(LoginThrottle()), uses_cache=uses_cache)


def fill_cache(sim: SimulatedProxy) -> None:
    sim.endpoint.users.update_queried_user("app", SECRET, access=ROLE.access)


@pytest.mark.parametrize(
    ("primary", "standby", "uncached", "cached"),
    [
        (ROLE, HANGS, (CURRENT, 0), (CURRENT, 0)),
        (make_role("md5" + "0" * 32), HANGS, (CURRENT, 0), (CURRENT, 0)),
        (503, ROLE, (STANDBY, 0), (STANDBY, 0)),
        (401, ROLE, (STANDBY, 0), (STANDBY, 0)),
        (b"{", ROLE, (STANDBY, 0), (STANDBY, 0)),
        (ConnectionResetError(), ROLE, (STANDBY, 0), (STANDBY, 0)),
        (HANGS, ROLE, (STANDBY, 1000), (STANDBY, 1000)),
        (401, 403, (FAILED, 0), (CACHE, 0)),
        (401, 503, (TIMED_OUT, 4100), (CACHE, 0)),
        (HANGS, HANGS, (TIMED_OUT, 4100), (CACHE, 2000)),
    ],
)
@pytest.mark.parametrize("is_cached", [False, True])
def test_cache_is_used_only_if_no_agent_answers(
    sim: SimulatedProxy,
    agents: AgentScript,
    primary: object,
    standby: object,
    uncached: object,
    cached: object,
    is_cached: bool,
) -> None:
    agents.set(n1=[primary], n2=[standby])
    if is_cached:
        fill_cache(sim)
    assert finish(sim, look_up(sim)) == (cached if is_cached else uncached)
    assert (agents.path, agents.headers) == ("/role?name=app", {"Authorization": "Bearer token"})


@pytest.mark.parametrize(
    ("age_s", "access", "uses_cache", "source"),
    [
        (10, ROLE.access, True, CACHE),
        (10.5, ROLE.access, True, STANDBY),
        (0, None, True, STANDBY),
        (0, ROLE.access, False, STANDBY),
    ],
)
def test_recent_user_needs_no_lookup_during_a_failover(
    sim: SimulatedProxy, agents: AgentScript, age_s: float, access: Any, uses_cache: bool, source: LookupSource
) -> None:
    agents.set(n2=[ROLE])
    sim.endpoint.users.update_queried_user("app", SECRET, access=access)
    sim.state = sim.state.open_epoch()
    sim.change_state()
    sim.advance(age_s)
    assert sim.run(look_up(sim, uses_cache=uses_cache)) is source


def test_answer_of_the_primary_is_not_current_without_the_lease(sim: SimulatedProxy, agents: AgentScript) -> None:
    agents.set(n1=[ROLE])
    sim.set_lease_valid(False)
    assert sim.run(look_up(sim)) is STANDBY


def test_slow_agent_gets_twice_the_time_and_is_asked_last_for_five_seconds(
    sim: SimulatedProxy, agents: AgentScript
) -> None:
    agents.set(n1=[HANGS, HANGS, ROLE], n2=[503, 503, ROLE])
    sim.run(look_up(sim))
    assert (agents.nodes, agents.times_ms) == (["n1", "n2", "n2", "n1", "n2"], [0, 1000, 1200, 1200, 3400])
    sim.advance(4.79)
    assert sim.run(look_up(sim)) is STANDBY
    sim.advance(0.02)
    assert sim.run(look_up(sim)) is CURRENT


def test_logins_share_only_a_lookup_that_has_not_been_sent(sim: SimulatedProxy, agents: AgentScript) -> None:
    agents.set(n1=[ROLE])
    agents.delay_s = 0.1
    leaving = sim.loop.create_task(look_up(sim))
    staying = sim.loop.create_task(look_up(sim))
    sim.advance(0.05)
    leaving.cancel()
    assert finish(sim, asyncio.gather(staying, look_up(sim))) == ([CURRENT, CURRENT], 100)
    assert agents.times_ms == [0, 50]


@pytest.mark.parametrize(
    ("results", "expected", "is_valid"),
    [
        ([[[b"app", SECRET.encode()]]], CURRENT, True),
        ([[[b"app", SECRET.encode(), b"Infinity"]]], CURRENT, True),
        ([[[b"app", SECRET.encode(), b"1"]]], CURRENT, False),
        ([[[b"app", None, None]]], CURRENT, False),
        ([[]], CURRENT, False),
        ([[[b"app", b"pw"]] * 2], FAILED, False),
        ([[[b"pw"]]], FAILED, False),
        ([[[b"app", b"pw", None, None]]], FAILED, False),
        ([[[b"app", b"pw", b"tomorrow"]]], FAILED, False),
        ([ServerNotReadyError("syntax error"), [[b"app", b"pw"]]], FAILED, False),
        ([DOWN, DOWN, [[b"app", b"pw"]]], CURRENT, True),
        ([DOWN, DOWN, DOWN, [[b"app", b"pw"]]], FAILED, False),
    ],
)
def test_query_must_return_one_secret_and_is_repeated_only_after_a_loss(
    sim: SimulatedProxy, queries: Script, results: list[object], expected: object, is_valid: bool
) -> None:
    queries.set(n1=results)
    assert finish(sim, look_up(sim))[0] == expected
    assert (sim.endpoint.users.find_valid_user("app") is not None) == is_valid


def test_slow_query_delays_a_cached_user_by_one_timeout_and_a_failure_is_logged_once(
    sim: SimulatedProxy, queries: Script
) -> None:
    fill_cache(sim)
    error = ServerNotReadyError("syntax error")
    queries.set(n1=[HANGS, error, error, [[b"app", b"pw"]], error])
    with capture_logs() as logs:
        assert finish(sim, look_up(sim)) == (CACHE, 1000)
        assert [sim.run(look_up(sim)) for _ in range(4)] == [CACHE, CACHE, CURRENT, CACHE]
    assert [(entry["event"], "auth_user" in entry["fix"]) for entry in logs] == [("auth_query.failed", True)] * 2


@pytest.mark.parametrize(("duration_s", "backends"), [(1.4, 1), (1.6, 0)])
def test_abandoned_query_has_a_second_to_save_its_backend(
    sim: SimulatedProxy, queries: Script, duration_s: float, backends: int
) -> None:
    queries.set(n1=[[]])
    queries.delay_s = duration_s
    sim.after(0.5, sim.loop.create_task(look_up(sim)).cancel)
    sim.advance(3)
    assert len(sim.n1.open_backends) == backends


@pytest.mark.parametrize("is_custom", [False, True])
def test_custom_query_runs_with_a_fixed_search_path(
    sim: SimulatedProxy, queries: Script, logins: LoginScript, is_custom: bool
) -> None:
    if is_custom:
        change_settings(sim, auth_query="select * from lookup($1)")
    queries.set(n1=[[]])
    sim.run(look_up(sim))
    assert (logins.parameters["user"], "public" in logins.parameters.get("search_path", "")) == ("auth", is_custom)


def make_login(**changes: Any) -> ProvisionalLogin:
    login = ProvisionalLogin(LOGIN, LoginSteps(LoginThrottle()), True, VERSION, KEYS, match=(ATTEMPT, RULE), began_s=0)
    return replace(login, **changes)


@pytest.mark.parametrize(
    ("role", "changes", "is_valid"),
    [
        (ROLE, {}, True),
        (ROLE, {"match": None}, True),
        (make_role(role_state="altered", denied_databases={"other"}), {}, True),
        (make_role(rule=RULE.model_copy(update={"line": 2})), {}, True),
        (make_role(NEW_SECRET), {}, False),
        (make_role(NEW_SECRET), {"keys": None}, True),
        (make_role(valid_until_s=1), {}, False),
        (make_role(None), {"keys": None, "match": None}, False),
        (make_role(None, can_log_in=False), {"keys": None}, False),
        (make_role(rule=LDAP_RULE), {}, False),
        (make_role(rule=RULE.model_copy(update={"method": "reject"})), {}, False),
        (make_role(role_id=2), {}, False),
        (make_role(denied_databases={"app"}), {}, False),
        (make_role(closed_databases={"app"}), {}, False),
        (make_role(denied_databases={"app"}, closed_databases={"app"}), {}, False),
    ],
)
def test_provisional_login_is_refused_if_a_new_one_would_be(
    sim: SimulatedProxy, agents: AgentScript, role: RoleLookup, changes: dict[str, object], is_valid: bool
) -> None:
    agents.set(n1=[role])
    assert finish(sim, make_login(**changes).verify(sim.endpoint, Requester()))[0] == (None if is_valid else FAILED)
    login = make_login(**changes)
    assert finish(sim, login.replace_cached(sim.endpoint))[0] == (None if is_valid else FAILED)
    assert (login.is_cached, sim.n1.backends) == (not is_valid, [])


MD5 = {"keys": None, "credentials": ServerCredentials(md5_secret="md5" + "0" * 32)}
PROVED = {"has_sent_proof": True}


@pytest.mark.parametrize(
    ("answers", "changes", "server", "expected"),
    [
        ([503], {}, PROVED, True),
        ([503], {}, {}, False),
        ([503], {"keys": None}, {}, True),
        ([503], {"keys": None, "match": None}, PROVED, False),
        ([503], {"role": RoleVersion(2, "")}, PROVED, FAILED),
        ([503], {}, DOWN, False),
        ([503], {}, ProtocolViolationError(), False),
        ([503], {}, ServerRefusedError(m.fatal("28P01", "wrong")), FAILED),
        ([503], {}, CredentialsRefusedError(m.fatal("28P01", "wrong")), FAILED),
        ([503], {}, ServerRefusedError(m.fatal("3D000", "absent")), "ServerRefusedError 3D000"),
        ([503, LoginCheckResult(refusal=None)], MD5, {}, False),
        ([ROLE], MD5, PROVED, True),
        ([ROLE, LoginCheckResult(refusal=None)], MD5, {}, True),
        ([ROLE, LoginCheckResult(refusal="changed")], MD5, {}, False),
        ([ROLE, 503], MD5, {}, False),
    ],
)
def test_server_confirms_a_login_only_if_it_has_checked_the_proof(
    sim: SimulatedProxy,
    agents: AgentScript,
    logins: LoginScript,
    answers: list[object],
    changes: dict[str, object],
    server: object,
    expected: object,
) -> None:
    agents.set(n1=answers)
    logins.set(n1=[server])
    assert finish(sim, make_login(**changes).try_verify(sim.endpoint))[0] == expected
    assert agents.headers == {"Authorization": "Bearer token"}
    assert not logins.nodes or (logins.parameters, logins.timeouts_ms) == (APP, [1000])
    assert not sim.n1.open_backends


def test_unconfirmed_login_is_held_and_a_slow_server_gets_more_time(
    sim: SimulatedProxy, agents: AgentScript, logins: LoginScript
) -> None:
    sim.change_timeouts(hold_timeout_ms=1700)
    slow = ServerUnavailableError("timeout")
    slow.__cause__ = TimeoutError()
    agents.set(n1=[HANGS])
    logins.set(n1=[DOWN, DOWN, slow, DOWN])
    assert finish(sim, make_login().verify(sim.endpoint, Requester())) == (TIMED_OUT, 1700)
    assert (agents.times_ms, logins.times_ms) == ([0], [1000, 1200, 1400, 1600])
    assert logins.timeouts_ms == [1000, 2000, 2000, 4000]
    counters = sim.endpoint.counters
    assert (counters.statements_held, counters.holds_failed, sim.endpoint.held_count) == (1, 1, 0)


def test_confirmations_share_only_a_request_from_after_their_login(sim: SimulatedProxy, agents: AgentScript) -> None:
    agents.set(n1=[ROLE])
    agents.delay_s = 0.1
    began_s = sim.loop.time()
    for pause_s, since_s in ((0.01, -1), (0.01, -1), (0.09, 0), (1, 0.01)):
        sim.start(sim.endpoint.auth_query.refresh_from(find_target(sim), "app", began_s + since_s, 1000))
        sim.advance(pause_s)
    assert agents.times_ms == [0, 20]


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (LoginCheckResult(refusal=None, md5_secret="hash"), ("hash", 0)),
        (LoginCheckResult(refusal="wrong"), ("LoginRefusedError", 0)),
        (LoginCheckResult(refusal=None, is_forbidden=True), (FAILED, 0)),
        (401, (FAILED, 0)),
        (503, (TIMED_OUT, 4100)),
    ],
)
def test_md5_response_needs_the_approval_of_an_agent(
    sim: SimulatedProxy, agents: AgentScript, answer: object, expected: object
) -> None:
    agents.set(n1=[answer], n2=[answer])
    assert finish(sim, sim.endpoint.login_verifier.check_md5("app", b"salt", b"md5")) == expected


@pytest.mark.parametrize(
    ("user", "certificate", "is_resumed", "expected"),
    [
        ("app", b"der", False, None),
        ("app", b"der", True, "LoginRefusedError"),
        ("app", None, False, "LoginRefusedError"),
        ("absent", b"der", False, "LoginRefusedError"),
    ],
)
def test_certificate_must_be_presented_in_this_handshake(
    sim: SimulatedProxy, agents: AgentScript, user: str, certificate: bytes | None, is_resumed: bool, expected: object
) -> None:
    agents.set(n1=[LoginCheckResult(refusal=None)])
    context = FrontendTlsContext(ssl.PROTOCOL_TLS_SERVER)
    context.trust_digest = "digest"
    tls: Any = SimpleNamespace(context=context, session_reused=is_resumed, getpeercert=lambda binary_form: certificate)
    check = sim.endpoint.login_verifier.check_certificate(replace(ATTEMPT, user=user), RULE, tls, is_sole_proof=True)
    assert finish(sim, check)[0] == expected


ASKED = {"has_sent_password": True}


@pytest.mark.parametrize(
    ("primary", "standby", "expected", "timeouts_ms"),
    [
        ([ASKED], [DOWN], (None, 1000), [1000]),
        ([{}], [ASKED], (FAILED, 1000), [1000]),
        ([DOWN], [ASKED], (None, 1000), [1000] * 2),
        ([ProtocolViolationError()], [ASKED], (None, 1000), [1000] * 2),
        ([build_full_error()], [ASKED], (None, 1000), [1000] * 2),
        ([build_full_error()], [DOWN], ("ServerRefusedError 53300", 0), [1000] * 2),
        ([CredentialsRefusedError(m.fatal("28000", "wrong"))], [ASKED], ("LoginRefusedError", 0), [1000]),
        ([DOWN, DOWN, ASKED], [DOWN], (None, 4400), [1000, 1000, 2000, 2000, 4000]),
    ],
)
def test_ldap_password_goes_to_the_next_server_only_if_it_was_not_checked(
    sim: SimulatedProxy,
    agents: AgentScript,
    logins: LoginScript,
    primary: list[object],
    standby: list[object],
    expected: object,
    timeouts_ms: list[int],
) -> None:
    """The simulated backends never exit, so that each successful login ends with a timeout of its logout."""
    sim.change_timeouts(hold_timeout_ms=5000)
    agents.set(n1=[make_role(rule=LDAP_RULE)], n2=[make_role(rule=LDAP_RULE)])
    logins.set(n1=primary, n2=standby)
    check = sim.endpoint.login_verifier.check_ldap(ATTEMPT, "d", ServerCredentials(b"pw"))
    assert (finish(sim, check), logins.timeouts_ms) == (expected, timeouts_ms)


OLD, BARRED = RoleVersion(1, "old"), RoleVersion(1, "!")


@pytest.mark.parametrize(
    ("reported", "server", "expected", "login_count"),
    [
        (OLD, None, OLD, 0),
        (BARRED, None, VERSION, 1),
        (None, None, VERSION, 1),
        (None, DOWN, UNKNOWN_ROLE_VERSION, 1),
        (None, build_full_error(ROLE_LIMIT), UNKNOWN_ROLE_VERSION, 1),
        (BARRED, build_full_error(), BARRED, 1),
        (BARRED, build_full_error(ROLE_LIMIT), "ServerRefusedError 53300", 1),
        (BARRED, build_full_error(DATABASE_LIMIT), "ServerRefusedError 53300", 1),
    ],
)
def test_role_version_needs_a_login_unless_an_agent_shows_that_the_role_is_admitted(
    sim: SimulatedProxy,
    logins: LoginScript,
    reported: RoleVersion | None,
    server: object,
    expected: object,
    login_count: int,
) -> None:
    logins.set(n1=[server])
    assert (finish(sim, sim.endpoint.role_versions.resolve(LOGIN, reported))[0], len(logins.nodes)) == (
        expected,
        login_count,
    )


def test_role_version_is_read_through_an_idle_connection_or_by_one_login_per_second(
    sim: SimulatedProxy, logins: LoginScript
) -> None:
    versions = sim.endpoint.role_versions
    traffic_class = sim.endpoint.admission.create_permit(LOGIN).traffic_class
    pool = sim.endpoint.pools.get(make_pool_key(LOGIN, VERSION), traffic_class)
    (server,) = fill_pool(sim, pool, 1)

    def count_logins(pause_s: float) -> int:
        sim.advance(pause_s)
        logins.set()
        assert sim.run(versions.resolve(LOGIN, None)) == VERSION
        return len(logins.nodes)

    assert [count_logins(pause_s) for pause_s in (0, 0.99, 0.02)] == [1, 0, 1]
    pool.put(server)
    assert (count_logins(5), list(pool.idle)) == (0, [server])
    versions.record(StartupMessage(0, {"user": "other"}, ()), OLD)
    versions.record(LOGIN, VERSION)
    assert server.is_open
    versions.record(LOGIN, OLD)
    assert (server.is_open, versions.get_latest("app", "app")) == (False, OLD)


def test_connection_of_an_earlier_role_version_ends_after_its_transaction(sim: SimulatedProxy) -> None:
    endpoint = sim.endpoint
    pools = [
        endpoint.pools.get(make_pool_key(StartupMessage(0, APP | {"user": user}, ()), VERSION)) for user in ("app", "b")
    ]
    servers = [sim.run(endpoint.acquire(Requester(APP | {"user": pool.key.user}, pool=pool))) for pool in pools]
    for version in (VERSION, OLD):
        endpoint.role_versions.record(LOGIN, version)
    for pool, server in zip(pools, servers, strict=True):
        pool.put(server)
    assert [server.is_open for server in servers] == [False, True]


@pytest.mark.parametrize(("failure", "duration_ms"), [(DOWN, 0), (ProtocolViolationError(), 0), (HANGS, 1000)])
def test_pooled_connection_that_cannot_read_the_role_version_is_dropped(
    sim: SimulatedProxy, logins: LoginScript, monkeypatch: pytest.MonkeyPatch, failure: object, duration_ms: int
) -> None:
    sim.endpoint.role_versions.record(LOGIN, VERSION)
    traffic_class = sim.endpoint.admission.create_permit(LOGIN).traffic_class
    (server,) = fill_pool(sim, sim.endpoint.pools.get(make_pool_key(LOGIN, VERSION), traffic_class), 1, idle_count=1)
    logins.set(query=[failure], n1=[DOWN])
    monkeypatch.setattr(server, "fetch_role_version", lambda: logins.play("query"))
    assert finish(sim, sim.endpoint.role_versions.resolve(LOGIN, None)) == (VERSION, duration_ms)
    assert (server.is_open, logins.nodes) == (False, ["query", "n1"])


def test_cached_login_waits_for_a_lookup_and_each_answer_is_parsed(sim: SimulatedProxy, agents: AgentScript) -> None:
    agents.set(n1=[ROLE, *[503] * 10, make_role(NEW_SECRET)])
    sim.run(look_up(sim))
    assert finish(sim, make_login().replace_cached(sim.endpoint)) == (FAILED, 2000)


def test_name_that_the_server_would_truncate_stays_too_long(sim: SimulatedProxy, agents: AgentScript) -> None:
    finish(sim, sim.endpoint.auth_query.agents.fetch("x" * 99, "token", 100, retry=False))
    assert agents.path == "/role?name=" + "x" * 64


@pytest.mark.parametrize(
    ("address", "is_physical", "expected"),
    [
        (b"192.0.2.9", False, None),
        (b"198.51.100.1", False, FAILED),
        (None, False, FAILED),
        (b"192.0.2.9", True, FAILED),
    ],
)
def test_server_must_use_the_directory_of_the_client_for_the_address_of_the_proxy(
    sim: SimulatedProxy,
    agents: AgentScript,
    logins: LoginScript,
    address: bytes | None,
    is_physical: bool,
    expected: str | None,
) -> None:
    rule = LDAP_RULE.model_dump() | {"databases": ("all", "replication")}
    rules = (HbaRule(**rule | {"networks": ("192.0.2.0/24",)}), HbaRule(**rule | {"directory": "other"}))
    agents.set(n1=[503], n2=[ROLE.model_copy(update={"hba_rules": rules})])
    logins.set(n2=[{**ASKED, "query": lambda sql: asyncio.sleep(15.999, [[address]])}])
    sim.change_timeouts(hold_timeout_ms=30_000)
    attempt = replace(ATTEMPT, is_physical_replication=is_physical)
    check = sim.endpoint.login_verifier.check_ldap(attempt, "d", ServerCredentials(b"pw"))
    assert (finish(sim, check)[0], "replication" in logins.parameters) == (expected, is_physical)


@pytest.mark.parametrize(("database", "open_count"), [("app", 1), (POOLED, 0)])
def test_only_the_check_for_a_pooled_client_takes_the_last_connection_of_a_pool(
    sim: SimulatedProxy, agents: AgentScript, logins: LoginScript, database: str, open_count: int
) -> None:
    pool = sim.endpoint.pools.get(make_pool_key(LOGIN, VERSION))
    pool.put(sim.run(sim.endpoint.acquire(Requester(pool=pool))))
    sim.endpoint.reclaimer._list_pools_with_clients = lambda: [pool]
    agents.set(n1=[make_role(rule=LDAP_RULE)])
    logins.set(n1=[build_full_error(), ASKED], n2=[DOWN])
    attempt = replace(ATTEMPT, database=database)
    finish(sim, sim.endpoint.login_verifier.check_ldap(attempt, "d", ServerCredentials(b"pw")))
    assert len(sim.n1.open_backends) == open_count
