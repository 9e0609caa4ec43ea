"""What the clients of failure detection conclude from each response and failure, on the simulated clock."""

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import aiohttp
import psycopg
import pytest

from holdfast.agent import probes
from holdfast.agent.peers import PrimaryProbe
from holdfast.agent.probes import HttpPeerClient, SqlProbe
from holdfast.core.model.requester import CLOCK_HEADER
from holdfast.core.pgwire.scram import ScramKeys
from holdfast.ha.failure_detection import BARRIER_REASON
from holdfast.ha.growth import MemberAnnouncement
from holdfast.ha.health_evidence import SqlProbeState
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms
from tests.support.agent.context import fake, make_record, now_s, returning, running_all
from tests.support.ha.builders import BARRIER, N1, TIMEOUTS, recloned, report
from tests.support.simulated_time import in_simulated_time

RECORD = make_record(N1)
URL = RECORD.api_url


class Server:
    """A primary as libpq shows it. A login takes ``login_s``, and then fails with the next of ``errors``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, keys: ScramKeys | None = None) -> None:
        self.login_s = 0.0
        self.errors: list[Exception] = []
        self.names = ""
        self.in_hot_standby = "off"
        self.has_lock_wait = False
        self.query_s = 0.0
        self.query_error: Exception | None = None
        self.used_keys: list[bool] = []
        self.sessions = 0
        monkeypatch.setattr(probes, "connect", self._connect)
        monkeypatch.setattr(probes, "_ACCEPTS_SCRAM_KEYS", True)
        monkeypatch.setattr(asyncio, "open_connection", returning(lambda *_: (None, fake(close=str))))
        self.probe = SqlProbe(fake(read_text=lambda: "secret\n"), None, lambda role, password: keys)

    async def _connect(self, conninfo: str, **options: object) -> Any:
        self.used_keys.append("scram_client_key" in options)
        await asyncio.sleep(self.login_s)
        if self.errors:
            raise self.errors.pop(0)
        self.sessions += 1
        return fake(execute=self._execute, close=self._close, info=fake(parameter_status=lambda _: self.in_hot_standby))

    async def _execute(self, query: str | bytes) -> Any:
        await asyncio.sleep(self.query_s)
        if self.query_error is not None:
            raise self.query_error
        row = (self.has_lock_wait and b"objid = 5 " in query,) if isinstance(query, bytes) else (self.names,)
        return fake(fetchone=returning(lambda: row), fetchall=returning(lambda: [(5,)]))

    async def _close(self) -> None:
        self.sessions -= 1


@pytest.mark.parametrize(
    ("error", "has_responded", "is_closed"),
    [
        (psycopg.OperationalError("FATAL: sorry, too many clients already"), True, False),
        (psycopg.errors.TooManyConnections(), True, False),
        (psycopg.OperationalError("FATAL: the database system is shutting down"), True, True),
        (psycopg.OperationalError("FATAL: the database system is starting up"), False, True),
        (psycopg.OperationalError("server closed the connection unexpectedly"), False, False),
    ],
)
@in_simulated_time
async def test_rejection_by_a_running_server_is_a_response(
    monkeypatch: pytest.MonkeyPatch, error: Exception, has_responded: bool, is_closed: bool
) -> None:
    server = Server(monkeypatch, fake(client_key=b"c", server_key=b"s"))
    server.errors = [error]
    assert await server.probe.check_new_connection(RECORD) is has_responded
    assert (server.probe.unwritable_reason is not None, server.used_keys) == (is_closed, [True])


@in_simulated_time
async def test_each_login_finds_out_whether_the_server_can_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch)
    reasons = []
    for server.names, server.in_hot_standby in ((BARRIER, "off"), (BARRIER, "on"), ("ANY 1 (n2)", "off")):
        assert await server.probe.check_new_connection(RECORD)
        reasons.append(server.probe.unwritable_reason)
    assert (reasons, server.sessions) == ([BARRIER_REASON, "runs as a standby", None], 1)


@in_simulated_time
async def test_outdated_keys_are_replaced_by_the_password(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch, fake(client_key=b"c", server_key=b"s"))
    server.errors = [psycopg.OperationalError(f'password authentication failed for user "{REPLICATION_ROLE}"')]
    assert [await server.probe.check_new_connection(RECORD) for _ in range(2)] == [True, True]
    assert server.used_keys == [True, False, False]


@in_simulated_time
async def test_login_that_waits_for_a_lock_is_a_response_and_no_other_is_queued(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = Server(monkeypatch)
    await server.probe.check_new_connection(RECORD)
    server.login_s, server.has_lock_wait, server.names = 60, True, BARRIER
    assert [await server.probe.check_new_connection(RECORD) for _ in range(3)] == [True] * 3
    assert (now_s(), len(server.used_keys), server.probe.unwritable_reason) == (0.3, 2, BARRIER_REASON)
    for record, server.has_lock_wait in ((make_record(recloned(N1)), True), (RECORD, False)):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(server.probe.check_new_connection(record), 10)


@pytest.mark.parametrize("fault", ["member", "address", "error", "hang"])
@in_simulated_time
async def test_persistent_connection_is_closed_after_a_failure_or_a_change_of_the_server(
    monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    server = Server(monkeypatch)
    assert not await server.probe.check_existing_connection(RECORD)
    await server.probe.check_new_connection(RECORD)
    assert await server.probe.check_existing_connection(RECORD)
    server.query_error = psycopg.OperationalError() if fault == "error" else None
    server.query_s = 60 if fault == "hang" else 0
    records = {"member": make_record(recloned(N1)), "address": replace(RECORD, postgres_port=1)}
    with pytest.raises(TimeoutError) if fault == "hang" else contextlib.nullcontext():
        assert not await asyncio.wait_for(server.probe.check_existing_connection(records.get(fault, RECORD)), 1)
    assert server.sessions == 0


@in_simulated_time
async def test_probe_state_has_the_time_of_each_kind_of_result(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch)
    probe = PrimaryProbe(server.probe, TIMEOUTS)
    server.login_s, server.names = 0.25, BARRIER
    leader = [RECORD]
    async with running_all(probe.run(lambda: leader[0] if leader else None, lambda: None)):
        await asyncio.sleep(1.5)
        assert probe.result == SqlProbeState(
            attempted_ms=1000,
            responded_ms=1250,
            latency_ms=250,
            persistent_responded_ms=1000,
            persistent_latency_ms=0,
            unwritable_reason=BARRIER_REASON,
            unwritable_since_ms=250,
        )
        server.errors = [ConnectionRefusedError(), OSError()]
        await asyncio.sleep(2)
        assert (probe.result.refused_ms, probe.result.responded_ms) == (2250, 1250)
        leader.clear()
        await asyncio.sleep(1)
        assert (probe.result, probe.target, server.sessions) == (SqlProbeState(), None, 0)


@pytest.mark.parametrize(
    ("is_idle", "has_clients", "names", "logins"),
    [(True, False, "", 3), (False, False, "", 21), (True, True, "", 21), (True, False, BARRIER, 21)],
)
@in_simulated_time
async def test_logins_are_rare_only_on_a_healthy_cluster_without_clients(
    monkeypatch: pytest.MonkeyPatch, is_idle: bool, has_clients: bool, names: str, logins: int
) -> None:
    server = Server(monkeypatch)
    await server.probe.check_new_connection(RECORD)
    monkeypatch.setattr(pacing, "is_idle", lambda: is_idle)
    probe = PrimaryProbe(server.probe, TIMEOUTS)
    probe.has_clients, server.names = has_clients, names
    async with running_all(probe.run(lambda: RECORD, lambda: None)):
        await asyncio.sleep(20.5)
    assert len(server.used_keys) - 1 == logins


@pytest.mark.parametrize(
    ("result", "is_silent"),
    [
        ((None, fake(transport=fake(abort=str))), False),
        (None, True),
        (OSError(errno.EHOSTUNREACH, ""), True),
        (OSError(errno.ECONNREFUSED, ""), False),
        (OSError(errno.ENOBUFS, ""), False),
        (OSError(errno.EMFILE, ""), False),
    ],
)
@in_simulated_time
async def test_host_is_silent_only_if_its_kernel_does_not_answer(
    monkeypatch: pytest.MonkeyPatch, result: object, is_silent: bool
) -> None:
    async def connect(host: str, port: int) -> object:
        assert (host, port) == ("n1", 8008)
        return await (asyncio.sleep(60) if result is None else returning(lambda: result)())

    monkeypatch.setattr(asyncio, "open_connection", connect)
    assert await HttpPeerClient(TIMEOUTS, "token").is_host_silent(URL) is is_silent
    assert monotonic_ms() == pytest.approx(TIMEOUTS.unreachable_timeout_ms / 2 if result is None else 0, abs=1)


def create_client(answer: int | Exception | None, stream_status: int = 404) -> tuple[HttpPeerClient, list[int]]:
    """Return a client whose peer answers with a status, an error or never, and the times of its stream requests."""
    stream_requests_ms: list[int] = []

    def refuse_stream(url: str) -> Exception:
        stream_requests_ms.append(monotonic_ms())
        return aiohttp.WSServerHandshakeError(fake(real_url=url), (), status=stream_status)

    def raise_for_status() -> None:
        if answer != 200:
            raise aiohttp.ClientError

    @contextlib.asynccontextmanager
    async def request(url: str, **options: Any) -> AsyncIterator[Any]:
        async with asyncio.timeout(options["timeout"].total if "timeout" in options else None):
            await (asyncio.sleep(60) if answer is None else returning(lambda: answer)())
        yield fake(
            status=answer,
            ok=answer == 200,
            headers={CLOCK_HEADER: "unreadable"},
            raise_for_status=raise_for_status,
            read=returning(report(N1).to_json),
            text=returning(str),
        )

    client = HttpPeerClient(TIMEOUTS, "token")
    client._session = fake(headers={}, get=request, post=request, ws_connect=returning(refuse_stream))
    return client, stream_requests_ms


@pytest.mark.parametrize("answer", [409, 500, aiohttp.ClientError(), OSError(), None])
@in_simulated_time
async def test_failed_request_is_an_os_error_or_no_grant_within_its_timeout(answer: int | Exception | None) -> None:
    client, _ = create_client(answer)
    assert not await client.request_lease_grant(URL, N1, 1)
    await client.announce(URL, MemberAnnouncement("id", "n2", (1, 0)))
    assert monotonic_ms() == pytest.approx(2 * TIMEOUTS.peer_timeout_ms if answer is None else 0, abs=2)
    for request, timeout_ms in (
        (client.fetch_report(URL), TIMEOUTS.peer_timeout_ms),
        (client.exchange(URL, "/path", b""), TIMEOUTS.agent_statement_timeout_ms),
        (client.fetch_region(URL, ""), TIMEOUTS.agent_statement_timeout_ms),
        (client.fetch_region(URL, "tag"), TIMEOUTS.agent_statement_timeout_ms + 2 * TIMEOUTS.heartbeat_interval_ms),
    ):
        started_ms = monotonic_ms()
        with pytest.raises(OSError):  # noqa: PT011
            await request
        assert monotonic_ms() - started_ms == pytest.approx(timeout_ms if answer is None else 0, abs=2)


@in_simulated_time
async def test_peer_without_a_stream_is_asked_for_one_only_twice_a_minute() -> None:
    client, stream_requests_ms = create_client(200)
    for _ in range(7):
        assert await client.fetch_report(URL) == report(N1)
        await asyncio.sleep(10)
    assert stream_requests_ms == [0, 30_000, 60_000]
    assert await client.request_lease_grant(URL, N1, 1)


@in_simulated_time
async def test_starting_peer_is_asked_for_a_stream_each_time() -> None:
    client, stream_requests_ms = create_client(200, stream_status=503)
    for _ in range(2):
        with pytest.raises(OSError, match="503"):
            await client.fetch_report(URL)
    assert stream_requests_ms == [0, 0]


@pytest.mark.parametrize(
    ("kind", "is_refusal"), [(aiohttp.ClientConnectorError, True), (aiohttp.ClientSSLError, False)]
)
@in_simulated_time
async def test_failed_tls_handshake_is_not_taken_for_a_stopped_agent(kind: Any, is_refusal: bool) -> None:
    client, _ = create_client(kind(fake(host="n1", port=8008, ssl=True), ConnectionRefusedError()))
    with pytest.raises(OSError) as raised:  # noqa: PT011
        await client.fetch_report(URL)
    assert raised.type is (ConnectionRefusedError if is_refusal else OSError)
