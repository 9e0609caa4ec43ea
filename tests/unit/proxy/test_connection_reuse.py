"""The conditions under which a connection passes from one session to the next."""

import asyncio
import time
from typing import Any

import pytest

from holdfast.core.model.catalog_version import CatalogVersion
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.pool import PoolLimits
from holdfast.proxy.pool.reuse import ConnectionReuse, ReuseCandidate
from holdfast.proxy.pool.server_connection import ServerConnection, ServerNotReadyError
from holdfast.proxy.protocol import reuse_rules
from holdfast.proxy.protocol.state_base import BackendState
from tests.support.proxy.simulated_endpoint import APP, find_target, measure_ms
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim
from tests.support.proxy.simulated_server import SimulatedBackend

__all__ = ["sim"]

VERSION = CatalogVersion(checksum="1", history="1")
NAMES = [[b"callable", b"now evil"], [b"columns", b""], [b"unsafe", b"evil"], [b"operators", b""]]


class Application:
    """Short sessions with equal logins, and the answers of their server and its agent."""

    def __init__(self, sim: SimulatedProxy) -> None:
        self.sim = sim
        self.version: CatalogVersion | None = VERSION
        self.results: dict[str, object] = {reuse_rules.NAMES_SQL: NAMES, reuse_rules.BACKEND_SQL: [[b"t", b"t"]]}
        self.name_reads_s: list[int] = []
        self.reuse = ConnectionReuse(sim.endpoint, lambda: PoolLimits(20, 600, 3600, 1), self._request_version)
        self._began_s = time.monotonic()

    def _request_version(self, *source: object) -> asyncio.Future[CatalogVersion] | None:
        return None if self.version is None else asyncio.create_task(asyncio.sleep(0.001, self.version))

    async def _reset_and_query(self, sql: str) -> Any:
        if sql == reuse_rules.NAMES_SQL:
            self.name_reads_s.append(measure_ms(self._began_s) // 1000)
        if isinstance(result := self.results[sql], Exception):
            raise result
        return result

    def begin(self, login_version: str = "1") -> ReuseCandidate:
        candidate = self.reuse.begin_session(APP, login_version)
        assert candidate is not None
        return candidate

    def run_session(self, sql: str = "select now()", **attributes: object) -> ServerConnection:
        """Run a session on a new connection, whose ``attributes`` change before it ends."""
        server = ServerConnection(find_target(self.sim))
        server.database = "app"
        server.reset_and_query = self._reset_and_query  # type: ignore[method-assign]
        SimulatedBackend(self.sim.n1, server, APP)
        candidate = self.begin()
        candidate.record_login(server)
        assert candidate.record_input(m.query(sql), time.monotonic())
        for name, value in attributes.items():
            setattr(server, name, value)
        self.reuse.offer(candidate, server)
        self.sim.advance(0.01)
        return server

    def count_sessions_until_reuse(self) -> int | None:
        return next((count for count in range(1, 14) if self.run_session().is_open), None)


@pytest.fixture
def app(sim: SimulatedProxy) -> Application:
    return Application(sim)


def test_reuse_begins_with_the_tenth_short_session_and_ends_after_a_second(app: Application) -> None:
    assert app.count_sessions_until_reuse() == 11  # the tenth reads the names
    older, newer = app.run_session(), app.run_session()
    assert app.reuse.take(app.begin()) is newer
    app.sim.advance(0.97)
    assert older.is_open
    app.sim.advance(0.03)
    assert (older.is_open, newer.is_open, app.reuse.take(app.begin())) == (False, True, None)
    assert app.count_sessions_until_reuse() == 10


@pytest.mark.parametrize(
    "changes",
    [
        {"sql": "select evil()"},
        {"sql": "select unknown()"},
        {"sql": "load 'library'"},
        {"cancelled_s": 0.0},
        {"login_notices": b"N"},
        {"is_outdated": True},
        {"has_unverified_state": True},
        {"connected_at_s": 0.0},
        {"take_unread": lambda: b"N"},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_session_that_may_have_left_a_trace_closes_only_its_connection(app: Application, changes: Any) -> None:
    app.count_sessions_until_reuse()
    assert not app.run_session(**changes).is_open
    assert app.run_session().is_open


@pytest.mark.parametrize(
    ("result", "is_next_reused"), [([[b"f", b"t"]], True), (ServerNotReadyError("permission denied"), False)]
)
def test_backend_must_be_clean_and_an_error_is_not_repeated(
    app: Application, result: object, is_next_reused: bool
) -> None:
    app.count_sessions_until_reuse()
    app.results[reuse_rules.BACKEND_SQL] = result
    assert not app.run_session().is_open
    app.results[reuse_rules.BACKEND_SQL] = [[b"t", b"f"]]
    assert app.run_session().is_open == is_next_reused


@pytest.mark.parametrize(
    ("version", "sessions"),
    [
        (None, None),
        (CatalogVersion(checksum="1"), None),
        (CatalogVersion(checksum="1", history="2"), 1),
        (CatalogVersion(checksum="2", history="2"), None),
    ],
)
def test_change_of_the_catalog_closes_the_kept_connections(
    app: Application, version: CatalogVersion | None, sessions: int | None
) -> None:
    app.count_sessions_until_reuse()
    kept = app.run_session()
    app.version = version
    assert (app.run_session().is_open, kept.is_open) == (False, False)
    assert (app.count_sessions_until_reuse(), len(app.name_reads_s)) == (sessions, 1)


@pytest.mark.parametrize("event", ["data", "loss", "outdated", "other login"])
def test_idle_connection_is_not_taken_after_any_event(app: Application, event: str) -> None:
    app.count_sessions_until_reuse()
    app.reuse.take(app.begin())
    server = app.run_session()
    server.is_outdated = event == "outdated"
    if event == "data":
        server.data_received(b"N")
    elif event == "loss":
        server.connection_lost(None)
    assert app.reuse.take(app.begin("2" if event == "other login" else "1")) is None
    assert app.reuse.close_idle(lambda kept: True) == (event == "other login")


@pytest.mark.parametrize("supports_tokens", [b"t", b"f"])
def test_connection_with_commit_tracking_must_still_have_its_privilege(
    app: Application, supports_tokens: bytes
) -> None:
    assert app.begin().input is None  # occasional sessions are not copied
    app.count_sessions_until_reuse()
    app.results[reuse_rules.BACKEND_SQL] = [[b"t", supports_tokens]]
    state = BackendState()
    state.token_argument_count = 4
    server = app.run_session(backend_state=state)
    assert (server.is_open, server.backend_state.token_argument_count) == (supports_tokens == b"t", 4)
    assert not app.reuse.is_resetting


def test_at_most_32_connections_are_kept(app: Application) -> None:
    assert sum(app.run_session().is_open for _ in range(50)) == 32


def test_unsuitable_database_is_examined_less_and_less_often(app: Application) -> None:
    app.results[reuse_rules.NAMES_SQL] = [[b"database", b""]]
    for pause_s in (0, 9, 2, 18, 2, 38, 2):
        app.sim.advance(pause_s)
        assert app.count_sessions_until_reuse() is None
    assert app.name_reads_s == [0, 11, 31, 71]


@pytest.mark.parametrize(("size_bytes", "duration_s", "is_short"), [(65_535, 5, True), (65_536, 0, False), (0, 5.5, 0)])
def test_session_is_too_long_after_five_seconds_or_64_kib(
    app: Application, size_bytes: int, duration_s: float, is_short: bool
) -> None:
    candidate = app.begin()
    candidate.input = bytearray(1)
    assert candidate.record_input(bytes(size_bytes), candidate.began_s + duration_s) == is_short


@pytest.mark.parametrize(
    ("method", "arguments", "is_kept"),
    [
        ("reroute", (), True),
        ("close_idle_in_database", ("other",), True),
        ("close_idle_in_database", ("app",), False),
        ("close_idle_on_primary", (), False),
        ("close", (), False),
    ],
)
def test_kept_connection_is_closed_together_with_those_of_the_pools(
    app: Application, method: str, arguments: tuple[str, ...], is_kept: bool
) -> None:
    app.sim.endpoint.pools.reuse = app.reuse
    app.count_sessions_until_reuse()
    server = app.run_session()
    getattr(app.sim.endpoint.pools, method)(*arguments)
    assert server.is_open == is_kept
