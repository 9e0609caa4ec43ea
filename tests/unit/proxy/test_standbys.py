"""The sampling of the standbys, the share of a canary, and the memory of statements that standbys have run."""

import asyncio
import random
from dataclasses import replace
from typing import Any

import pytest
from structlog.testing import capture_logs

from holdfast.core.model.canary import FAILED_BUCKET, CanaryRoute, find_bucket
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.wal_sample import WalSample
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.pool.users import ServerCredentials
from holdfast.proxy.reads import canary as canary_module
from holdfast.proxy.reads import eligibility_cache, standbys
from holdfast.proxy.reads.canary import CanaryTraffic
from holdfast.proxy.reads.eligibility_cache import EligibilityCache
from holdfast.proxy.reads.standby_selection import EpochLsn, ReadRoutingLimits
from holdfast.proxy.reads.standbys import ReadReplicaSet, RoutedWork
from holdfast.proxy.reads.wal_sources import AgentSampleError
from holdfast.proxy.routing.router import ServerTarget
from tests.support.proxy.simulated_endpoint import (
    APP_KEY,
    HANGS,
    LoginScript,
    Script,
    find_target,
    finish,
    logins,
    open_server,
)
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["logins", "sim"]

DOWN = ServerUnavailableError("refused")
NO_POOL: Any = None


class Sources:
    """The samples of ``n2``, from its agent and from the server itself. `DOWN` is an agent that cannot be reached."""

    def __init__(self, sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> None:
        self.script = Script()
        self.is_port_reachable = True
        simulated = vars(standbys)["AgentWalSource"]
        monkeypatch.setattr(standbys, "AgentWalSource", lambda r, t: simulated(r, t) if t.is_primary else self)
        monkeypatch.setattr(standbys, "query_wal_sample", lambda server: self.sample("server"))
        monkeypatch.setattr(standbys, "is_port_reachable", lambda target: asyncio.sleep(0, self.is_port_reachable))
        sim.proxy.replicas.list_readers = lambda: [("app", "app")]

    async def connect(self) -> bool:
        return self.script.steps.get("agent") != [DOWN]

    async def sample(self, source: str = "agent") -> WalSample:
        await asyncio.sleep(0.002)
        await self.script.play(source)
        return WalSample(1000)

    async def aclose(self) -> None: ...


@pytest.fixture
def sources(sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> Sources:
    return Sources(sim, monkeypatch)


def start(sim: SimulatedProxy, duration_s: float = 0.3) -> ReadReplicaSet:
    sim.proxy.replicas.set_sampler_login("app", "app")
    sim.advance(duration_s)
    return sim.proxy.replicas


def test_standby_is_sampled_quickly_only_for_a_while_after_a_write_that_it_lacks(
    sim: SimulatedProxy, sources: Sources
) -> None:
    replicas = start(sim, 0.6)
    assert sources.script.times_ms == [2, 256, 510]
    for has_written, count in ((False, 1), (True, 23)):  # for 200 ms, with pauses of 7 ms
        if has_written:
            sim.n1.write_wal()
        sources.script.set()
        mark = replicas.mark_write()
        sim.advance(0.25)
        assert (len(sources.script.nodes), replicas.is_replayed_by_all(mark)) == (count, not has_written)


def test_server_is_sampled_directly_until_its_agent_returns(sim: SimulatedProxy, sources: Sources) -> None:
    sources.script.set(agent=[None, AgentSampleError(), DOWN])
    replicas = start(sim, 0.4)
    assert (replicas.list_readable(), replicas.is_behind(find_target(sim, "n2"))) == ([], False)
    sim.advance(6)
    assert (sources.script.nodes[:3], replicas.is_eligible("n2")) == (["agent", "agent", "server"], True)
    sources.script.set(agent=[None])
    assert len(sim.n2.open_backends) == 1
    sim.advance(0.5)
    assert (sources.script.nodes[-1], sim.n2.open_backends, len(sim.n2.backends)) == ("agent", [], 1)


def test_direct_sampling_keeps_no_connection_to_a_database_without_clients(
    sim: SimulatedProxy, sources: Sources, logins: LoginScript
) -> None:
    sources.script.set(agent=[DOWN])
    sim.proxy.replicas.list_readers = tuple
    replicas = start(sim, 0.9)
    assert len(sim.n2.open_backends) == 1
    sim.advance(3)
    assert (sim.n2.open_backends, logins.times_ms) == ([], [0, 2019, 3022])
    replicas.list_readers = lambda: [("other", "db")]
    sim.advance(3)
    assert [backend.connection.database for backend in sim.n2.open_backends] == ["db"]


@pytest.mark.parametrize("has_work", [False, True])
def test_agent_does_not_vouch_for_a_port_on_which_reads_hang(
    sim: SimulatedProxy, sources: Sources, logins: LoginScript, has_work: bool
) -> None:
    replicas = start(sim)
    server = open_server(sim, "n2")
    if has_work:
        RoutedWork(replicas.list_readable()[0], NO_POOL, server, NO_POOL, b"select")
    sources.is_port_reachable = False
    logins.set(n2=[DOWN])
    sim.advance(0.7)
    assert replicas.is_eligible("n2")
    sim.advance(0.5)
    assert (replicas.is_eligible("n2"), server.is_open) == (not has_work, not has_work)


@pytest.mark.parametrize(("login", "failure_s", "is_abandoned"), [(DOWN, 0.25, False), (None, 1.25, True)])
def test_withheld_read_ends_at_the_second_failure_and_a_transaction_at_the_fifth(
    sim: SimulatedProxy, sources: Sources, logins: LoginScript, login: object, failure_s: float, is_abandoned: bool
) -> None:
    replicas = start(sim)
    (replica,) = replicas.list_readable()
    works = [RoutedWork(replica, NO_POOL, open_server(sim, "n2"), NO_POOL, text) for text in (b"a", b"", b"b")]
    works[2].is_withheld = False
    sources.script.set(agent=[AgentSampleError(), DOWN], server=[HANGS])
    logins.set(n2=[login])
    sim.advance(0.25)
    counts = []
    for _ in range(6):
        counts.append(sum(work.server.is_open for work in works))
        sim.advance(failure_s + 0.003 * is_abandoned)
    assert counts == [3, 2, 2, 2, 1, 1]
    assert [(w.server.is_open, w.is_abandoned) for w in works] == [(False, is_abandoned), (False, False), (True, False)]
    assert not replicas.may_serve_reads


def test_standby_that_lags_is_excluded_and_readmitted(sim: SimulatedProxy) -> None:
    sim.change_policy(max_read_lag_ms=600, standby_readmit_delay_ms=500)
    replicas = start(sim)
    assert (replicas.may_serve_reads, replicas.is_behind(replace(find_target(sim), node="absent"))) == (True, False)
    replicas.register_connection(server := open_server(sim, "n2"))
    work = RoutedWork(replicas.list_readable()[0], NO_POOL, open_server(sim, "n2"), NO_POOL, b"select")
    changes: list[bool] = []
    replicas.on_change = lambda: changes.append(replicas.is_behind(server.target))
    sim.n2.pause_replay()
    sim.n1.write_wal()
    with capture_logs() as logs:
        sim.advance(1.5)
        assert (replicas.list_readable(), replicas.may_serve_reads) == ([], False)
        assert (work.is_abandoned, replicas.is_replayed_by_all(replicas.mark_write())) == (True, True)
        sim.n2.resume_replay()
        sim.advance(1.5)
    assert (changes, [entry["event"] for entry in logs]) == ([True, False], ["standby.excluded", "standby.readmitted"])
    state = {"eligible": True, "lag_ms": 0, "replay_lsn": str(EpochLsn(1, Lsn(1100))), "exclusions": 1}
    assert list[object](replicas.status()["standbys"]) == [{"node": "n2", **state, "reads": 0, "connections": 1}]


def test_position_counts_only_if_it_was_sampled_after_a_tick_and_covers_another_cluster(sim: SimulatedProxy) -> None:
    replicas = start(sim)
    primary, standby = find_target(sim), find_target(sim, "n2")
    position = EpochLsn(1, Lsn(1000))
    tick = next(replicas.ticks)
    assert [replicas.has_replayed(standby, position, after) for after in (0, tick)] == [True, False]
    sim.advance(0.01)
    assert replicas.has_replayed(standby, position, tick)
    sim.n2.pause_replay()
    sim.n1.write_wal()
    replicas.mark_cluster_change(3)
    assert [replicas.has_replayed(primary, EpochLsn(epoch, Lsn(9999))) for epoch in (3, 4)] == [True, False]
    for _ in range(2):
        assert not replicas.has_replayed(standby, position)
        sim.advance(0.01)
    sim.n2.resume_replay()
    sim.advance(0.01)
    assert replicas.has_replayed(standby, position)


@pytest.mark.parametrize(("users", "chosen"), [("a b", "b"), ("a ldap", "a"), ("ldap", "ldap"), ("ldap a", "a")])
def test_sampler_avoids_a_login_that_depends_on_the_directory(sim: SimulatedProxy, users: str, chosen: str) -> None:
    replicas = sim.proxy.replicas
    credentials = ServerCredentials(b"pw")
    replicas.users.share_credentials({"user": "ldap", "database": "app"}, credentials)
    for user in users.split():
        replicas.set_sampler_login(user, "app")
    assert sim.run(replicas.wait_for_login_parameters())["user"] == chosen


def test_sampler_takes_an_ldap_login_once_its_own_is_refused(
    sim: SimulatedProxy, sources: Sources, logins: LoginScript
) -> None:
    sources.script.set(agent=[DOWN])
    logins.set(n2=[ServerRefusedError(m.fatal("28P01", "denied"))])
    replicas = start(sim)
    credentials = ServerCredentials(b"pw")
    replicas.users.share_credentials({"user": "ldap", "database": "app"}, credentials)
    replicas.set_sampler_login("ldap", "app")
    sim.advance(2.3)
    assert (logins.parameters["user"], logins.times_ms) == ("ldap", list(range(0, 2600, 250)))


def test_samplers_follow_a_failover(sim: SimulatedProxy) -> None:
    replicas = start(sim)
    (replica,) = replicas.list_readable()
    work = RoutedWork(replica, NO_POOL, open_server(sim, "n2"), NO_POOL, b"select")
    sim.proxy.routing.cluster_state = sim.state.open_epoch()
    replicas.reroute()
    sim.n1.write_wal()
    sim.advance(1)
    assert (replicas.primary.latest, work.server.is_open) == (EpochLsn(1, Lsn(1000)), True)
    sim.promote(sim.n2)
    assert finish(sim, replicas.wait_for_sample()) == (None, 1)
    assert replicas.primary.latest == EpochLsn(2, Lsn(1100))
    assert (work.server.is_open, replicas.contains(replica)) == (False, False)


@pytest.mark.parametrize(("admission", "window_ms"), [(True, 20_000), (False, 0)])
def test_new_standby_is_ramped_only_with_admission_control(
    sim: SimulatedProxy, admission: bool, window_ms: int
) -> None:
    sim.change_policy(admission=admission, ramp_window_s=20, ramp_start_percent=5)
    assert sim.proxy.replicas.bounds == ReadRoutingLimits(10_000, 2000, 5, window_ms)


def test_equal_standbys_take_turns_and_a_session_prefers_fewer_connections(sim: SimulatedProxy) -> None:
    sim.publish(sim.n3)
    replicas = start(sim)
    assert {replicas.list_readable()[0].target.node for _ in range(2)} == {"n2", "n3"}
    n2, n3 = targets = sim.proxy.routing.list_standbys()
    replicas.register_connection(server := open_server(sim, "n2"))
    assert [replicas.order_by_load(targets, turn) for turn in range(2)] == [[n3, n2]] * 2
    assert not replicas.exceeds_canary_share(n2)
    replicas.canary = make_canary(50)
    assert (replicas.order_by_load(targets, 0), list(map(replicas.exceeds_canary_share, targets))) == (targets, [1, 0])
    server.is_outdated = True
    assert not replicas.exceeds_canary_share(n2)


def make_canary(share_percent: int) -> CanaryTraffic:
    return CanaryTraffic(CanaryRoute("id", "n2", share_percent))


def make_server(node: str) -> ServerConnection:
    return ServerConnection(ServerTarget(node, "host", 1, 1, False))


@pytest.mark.parametrize(
    ("share_percent", "on_canary", "elsewhere", "takes_next", "misplaced"),
    [
        (49, 0, 0, False, ""),
        (50, 0, 0, True, ""),
        (25, 1, 3, False, ""),
        (25, 1, 4, True, ""),
        (50, 0, 4, True, "n3 n3"),
        (25, 3, 1, False, "n2 n2"),
        (100, 60, 0, True, ""),
    ],
)
def test_canary_gets_its_rounded_share_of_the_connections(
    share_percent: int, on_canary: int, elsewhere: int, takes_next: bool, misplaced: str
) -> None:
    canary = make_canary(share_percent)
    servers = [make_server("n2")] * on_canary + [make_server("n3")] * elsewhere
    assert canary.takes_connection(servers) == takes_next
    assert " ".join(server.target.node for server in canary.list_misplaced(servers)) == misplaced


@pytest.mark.parametrize(("draw", "nodes"), [(0.249, ["n2", "n3"]), (0.25, ["n3"])])
def test_canary_gets_its_share_of_the_reads(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, draw: float, nodes: list[str]
) -> None:
    sim.publish(sim.n3)
    replicas = start(sim)
    replicas.canary = make_canary(25)
    monkeypatch.setattr(random, "random", lambda: draw)
    for _ in range(2):
        assert [replica.target.node for replica in replicas.list_readable()] == nodes


def test_canary_measures_a_limited_number_of_reads_and_statements(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(canary_module, "_STATEMENTS_MAX", 1)
    monkeypatch.setattr(canary_module, "_SAMPLES_PER_S", 2)
    monkeypatch.setattr(random, "random", lambda: 0.5)
    canary = make_canary(10)
    own, other = make_server("n2"), make_server("n3")
    for own_count in (3, 4, 1, 1):  # the third second follows one with twice the limit
        for _ in range(own_count):
            canary.record(own, lambda: b"select a", 0.1)
        canary.record(other, lambda: b"select b", None)
        canary.record(other, lambda: b"", 0.1)
        canary.adjust_sampling()
    first = fingerprint(b"select a").id
    assert canary.status()["counts"] == [[first, True, find_bucket(100), 8], ["other", False, FAILED_BUCKET, 4]]


@pytest.mark.parametrize(
    ("sqlstate", "statement", "settings"),
    [("42P01", [True, False], [True, False]), ("25006", [True, True], [True, False]), ("40001", [0, 0], [0, 0])],
)
def test_failure_on_a_standby_is_remembered_for_ten_seconds_and_a_write_forever(
    sim: SimulatedProxy, sqlstate: str, statement: list[bool], settings: list[bool]
) -> None:
    cache = EligibilityCache()
    cache.record_failure(APP_KEY, b"select f()", sqlstate)
    for digest in (b"digest", b""):
        cache.record_settings_failure(APP_KEY, digest, sqlstate)
    assert not cache.has_failed(replace(APP_KEY, user="other"), b"select f()")
    assert not cache.have_settings_failed(APP_KEY, b"")
    assert cache.is_known_write(APP_KEY, b"select f()") == (sqlstate == "25006")
    for index, pause_s in enumerate((9.5, 0.5)):
        sim.advance(pause_s)
        assert cache.has_failed(APP_KEY, b"select f()") == statement[index]
        assert cache.have_settings_failed(APP_KEY, b"digest") == settings[index]


def test_oldest_failure_is_forgotten_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eligibility_cache, "_FAILED_MAX", 2)
    cache = EligibilityCache()
    for sql in (b"a", b"b", b"a", b"c"):
        cache.record_failure(APP_KEY, sql, "25006")
    assert [cache.has_failed(APP_KEY, sql) for sql in (b"a", b"b", b"c")] == [True, False, True]
