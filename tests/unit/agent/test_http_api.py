"""Access rules and availability of the agent's HTTP API, tested on a witness, which serves the same routes."""

import asyncio
import contextlib
import itertools
import json
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from holdfast.agent import http_api
from holdfast.agent.http_api import AgentApi
from holdfast.agent.peers import PeerMonitor
from holdfast.agent.probes import HttpPeerClient, SqlProbe
from holdfast.agent.process_control import ProcessControl
from holdfast.agent.run import _run_until_stopped, assemble_witness
from holdfast.agent.witness import Witness
from holdfast.core.config.settings import WitnessSettings
from holdfast.core.model.drain import DEFAULT_DRAIN
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.event import HlcTimestamp
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.dcs.event_log import EventLog
from holdfast.ha.growth import MemberAnnouncement
from holdfast.system.security.tokens import Tokens
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.agent.context import FakeAgent, fake, returning
from tests.support.cli.cluster import build_request
from tests.support.flood import exchange, flood, read_until_closed
from tests.support.ha.builders import N1, N2, at, observation, peer, report
from tests.support.ports import free_port
from tests.support.project_files import ROOT
from tests.support.proxy.cluster import until
from tests.support.simulated_time import in_simulated_time

PUBLIC = {
    "/live",
    "/ready",
    "/primary",
    "/replica",
    "/health",
    "/fresh",
    "/node",
    "/policy",
    "/metrics",
    "/openapi.json",
}
RETURNS_DATA = {
    "/upgrade/package",
    "/wal/segment",
    "/sessions",
    "/node-stream",
    "/worker",
    "/role",
    "/role/check",
    "/role/socket",
    "/role/trust",
    "/lost/file",
    "/policy-copy",
    "/captures/file",
    "/config",
    "/config/profile",
    "/job",
    "/inventory",
    "/inventory/unlogged",
}

WITNESS_WITH_FEW_FILES = """
import asyncio, resource, sys
from holdfast.core.config.settings import WitnessSettings
from holdfast.agent.run import run_witness
from holdfast_lab.memory_dcs import MemoryDcs
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
asyncio.run(run_witness(WitnessSettings.model_validate_json(sys.argv[1]), MemoryDcs("main")))
"""


@pytest.fixture
def settings(tmp_path: Path) -> WitnessSettings:
    (secret := tmp_path / "secret").write_text("operator")
    return WitnessSettings.model_validate(
        {
            "cluster": {"name": "main", "nodes": ["n1", "n2"], "witnesses": ["w"]},
            "witness": {"name": "w", "replication_password_file": secret},
            "api": {"port": free_port(), "token_file": secret},
            "dcs": {"endpoints": ["http://127.0.0.1:1"]},
        }
    )


def compose(settings: WitnessSettings) -> tuple[Witness, AgentApi]:
    dcs, timeouts = MemoryDcs("main"), settings.timeouts
    clients = HttpPeerClient(timeouts, "operator"), SqlProbe(settings.api.token_file)
    witness = Witness(settings, dcs, *clients, EventLog(dcs, "w", timeouts))
    return witness, AgentApi(
        settings.api,
        "operator",
        witness,
        assemble_witness(ProcessControl(witness, settings), settings, Tokens("operator"), dcs).routes,
        read_token="reader",
        events={},
    )


async def test_every_route_requires_a_token_unless_listed_as_public(settings: WitnessSettings) -> None:
    _, api = compose(settings)
    assert set(api.server.pages) == PUBLIC
    assert {route.path for route in api.server.routes} >= RETURNS_DATA
    await api.start()
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{settings.api.port}") as client:
            for token in ("", "wrong", "reader", "operator", ""):  # the last round reuses an authenticated connection
                headers = {"Authorization": f"Bearer {token}"} if token else {}
                for route in api.server.routes:
                    is_for_proxies = route.path in ("/outcomes", "/activity", "/proxy-backends", "/catalog-release")
                    only_reads = (route.method == "GET" and route.path not in RETURNS_DATA) or is_for_proxies
                    async with client.request(route.method, f"/v1{route.path}", headers=headers) as response:
                        is_allowed = token == "operator" or (token == "reader" and only_reads)
                        refusal = None if is_allowed else 403 if token == "reader" else 401
                        assert (response.status if response.status in (401, 403) else None) == refusal, route.path
                for path in PUBLIC:
                    async with client.get(f"/v1{path}", headers=headers) as response:
                        assert response.status in (200, 503), path
    finally:
        await api.stop()


async def test_failing_optional_service_does_not_end_the_ha_loop(settings: WitnessSettings) -> None:
    witness, api = compose(settings)

    async def service() -> None:
        if not witness.services.findings:
            raise ZeroDivisionError
        witness.stop()

    await _run_until_stopped(ProcessControl(witness, settings), api, service)
    assert [finding.code for finding in witness.services.findings] == ["service_failed"]


async def test_failing_etcd_watch_ends_the_ha_loop(settings: WitnessSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemoryDcs, "watch", lambda *_: 1 / 0)
    witness, api = compose(settings)
    with pytest.raises(ExceptionGroup) as caught:
        await _run_until_stopped(ProcessControl(witness, settings), api)
    assert caught.group_contains(ZeroDivisionError)


async def test_api_answers_with_more_idle_sockets_than_file_descriptors(settings: WitnessSettings) -> None:
    async def responds() -> bool:
        assert process.returncode is None
        try:
            return (await exchange(settings.api.port, b"GET /v1/node HTTP/1.0\r\n\r\n")).startswith(b"HTTP/1.1 200")
        except ConnectionRefusedError:
            return False

    command = sys.executable, "-c", WITNESS_WITH_FEW_FILES, settings.model_dump_json()
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT / "src")
    descriptors = Path(f"/proc/{process.pid}/fd")
    try:
        await until(responds)
        for payload in (b"G", b""):
            async with flood(settings.api.port, [payload] * 1100) as sockets:
                assert await read_until_closed(sockets[0]) == b""
                assert await responds()
                assert len(await asyncio.to_thread(lambda: list(descriptors.iterdir()))) < 200
    finally:
        process.kill()
        await process.wait()


async def test_replica_check_applies_the_lag_limit(settings: WitnessSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    witness, api = compose(settings)
    primary = replace(peer(N1, position=at(1, 3048)), last_poll_succeeded=True)
    peers = {"n1": primary}
    monkeypatch.setattr(Witness, "observation", observation(peers=peers))
    monkeypatch.setattr(witness, "serves_reads", lambda: True)
    monkeypatch.setattr(witness, "build_report", lambda: report(N2, position=at(1, 3048), replay_lsn=Lsn(1000)))
    expected = {"": 200, "lag=2048": 200, "lag=2047": 503, "lag=2kB": 200, "lag=1.5kB": 503, "lag=": 400, "lag=1s": 400}
    await api.start()
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{settings.api.port}") as client:
            for method, headers in (("OPTIONS", {}), ("GET", {}), ("GET", {"Authorization": "Bearer reader"})):
                for query, status in expected.items():
                    async with client.request(method, f"/replica?{query}", headers=headers) as response:
                        assert response.status == status, query
            peers["n1"] = replace(primary, last_poll_succeeded=False)
            async with client.get("/replica?lag=1TB") as response:
                assert response.status == 503
    finally:
        await api.stop()


async def test_voter_at_the_address_of_another_neither_reports_nor_grants_for_it(
    settings: WitnessSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    witness, api = compose(settings)
    monkeypatch.setattr(witness, "has_polled", lambda: True)
    monkeypatch.setattr(witness, "grant_lease", lambda *_: True)
    client = HttpPeerClient(settings.timeouts.model_copy(update={"peer_timeout_ms": 10_000}), "operator")
    monitor = PeerMonitor("n1", settings.timeouts, client, dict, lambda: None)
    await api.start()
    try:
        for name, url in {"w": settings.api.url, "n2": f"http://localhost:{settings.api.port}"}.items():
            await monitor._poll(name, url)
            assert monitor.states[name].last_poll_succeeded is (name == "w")
            assert await client.request_lease_grant(url, N1, 1) is (name == "w")
    finally:
        await monitor.close()
        await api.stop()


@pytest.fixture
async def reporting(settings: WitnessSettings, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AgentApi]:
    """Provide a running API that numbers its reports in ``promised_epoch``."""
    witness, api = compose(settings)
    numbers = itertools.count(1)
    monkeypatch.setattr(witness, "has_polled", lambda: True)
    monkeypatch.setattr(witness, "build_report", lambda: replace(report(N1), promised_epoch=next(numbers)))
    monkeypatch.setattr(api, "_clock", lambda: HlcTimestamp(7))
    await api.start()
    yield api
    await api.stop()


@pytest.mark.parametrize(("token", "streams"), [("operator", 1), ("outdated", 0)])
async def test_each_report_is_new_with_or_without_a_stream(
    token: str, streams: int, reporting: AgentApi, settings: WitnessSettings
) -> None:
    clocks: list[HlcTimestamp] = []
    timeouts = settings.timeouts.model_copy(update={"peer_timeout_ms": 10_000})
    client = HttpPeerClient(timeouts, token, clocks.append)
    try:
        assert [(await client.fetch_report(settings.api.url)).promised_epoch for _ in range(3)] == [1, 2, 3]
        assert len(reporting._report_streams) == streams
    finally:
        await client.close()
    assert clocks == [HlcTimestamp(7)] * 3


async def test_stopped_agent_is_refused_at_the_first_attempt(reporting: AgentApi, settings: WitnessSettings) -> None:
    client = HttpPeerClient(settings.timeouts.model_copy(update={"peer_timeout_ms": 10_000}), "operator")
    try:
        await client.fetch_report(settings.api.url)
        await reporting.stop()
        with pytest.raises(ConnectionRefusedError):
            await client.fetch_report(settings.api.url)
    finally:
        await client.close()


async def test_late_report_does_not_answer_the_next_request(reporting: AgentApi, settings: WitnessSettings) -> None:
    client = HttpPeerClient(settings.timeouts, "operator")
    try:
        await client.fetch_report(settings.api.url)
        (stream,) = client._streams.values()
        assert stream._conn is not None
        assert stream._conn.transport is not None
        stream._conn.transport.pause_reading()
        async with asyncio.timeout(5):  # closing the stream must not wait for the peer
            with contextlib.suppress(TimeoutError):
                await client.fetch_report(settings.api.url)
                pytest.fail("the report has arrived")
        assert (await client.fetch_report(settings.api.url)).promised_epoch == 3
    finally:
        await client.close()


@pytest.mark.parametrize(("token", "count"), [("operator", 1), ("reader", 0)])
async def test_announcement_needs_the_operator_right(
    token: str, count: int, settings: WitnessSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    witness, api = compose(settings)
    received: list[MemberAnnouncement] = []
    monkeypatch.setattr(witness, "has_polled", lambda: True)
    monkeypatch.setattr(witness, "receive_announcement", received.append)
    client = HttpPeerClient(settings.timeouts.model_copy(update={"peer_timeout_ms": 10_000}), token)
    announcement = MemberAnnouncement("id", "n2", (2, 7))
    await api.start()
    try:
        await client.announce(settings.api.url, announcement)
    finally:
        await client.close()
        await api.stop()
    assert received == [announcement] * count


class Backend:
    """An agent that accepts every operator request, and keeps its arguments."""

    def __init__(self, **options: Any) -> None:
        self.is_polled = True
        self.is_policy_unreadable = False
        self.epoch = 1
        self.control = self
        self.calls: list[tuple[object, ...]] = []
        backend: Any = self
        self._server = AgentApi(FakeAgent().settings.api, "operator", backend, (), events={}, **options).server

    def __getattr__(self, name: str) -> Any:
        def accept(*args: object, **options: object) -> tuple[bool, str]:
            self.calls.append((name, *args, options))
            return True, ""

        return returning(accept)

    def has_polled(self) -> bool:
        return self.is_polled

    def grant_lease(self, leader: object, epoch: int, duration_ms: int) -> bool:
        return duration_ms == 0

    async def request(self, method: str, path: str, body: object = None, **query: str) -> int:
        """Return the status, which the field ``ok`` of a response to a POST request must agree with."""
        if method == "GET" and path in self._server.pages:
            return self._server.pages[path]().status
        (route,) = (route for route in self._server.routes if (route.method, route.path) == (method, path))
        response: Any = await route.handler(build_request(method, body, query))
        assert method == "GET" or json.loads(response.text)["ok"] is (response.status == 200)
        return int(response.status)


OPTIONS = {"force": False, "lose_slots": False, "drain": DEFAULT_DRAIN}


@pytest.mark.parametrize(
    ("body", "call"),
    [
        (None, ("switchover", None, OPTIONS)),
        ({"target": "n2", "force": True}, ("switchover", "n2", OPTIONS | {"force": True})),
        (
            {"at_ms": 5, "dry_run": True, "lose_slots": True},
            ("dry_run_switchover", None, OPTIONS | {"lose_slots": True}),
        ),
        ({"at_ms": 0, "force": True}, ("schedule_switchover", PlannedSwitchover(None, 0, True), {})),
        ({"at_ms": 5, "cancel": True}, ("cancel_scheduled_switchover", {})),
    ],
)
@in_simulated_time
async def test_body_selects_the_kind_of_switchover(body: object, call: tuple[object, ...]) -> None:
    backend = Backend()
    assert (await backend.request("POST", "/switchover", body), backend.calls) == (200, [call])


@in_simulated_time
async def test_status_tells_what_became_of_a_request() -> None:
    backend = Backend()
    grant = {"leader": N1.application_name, "epoch": 1}
    bodies: tuple[Any, ...] = (
        grant,
        grant | {"duration_ms": 1},
        grant | {"api_url": "a"},
        grant | {"api_url": "z"},
        {},
        [],
    )
    assert [await backend.request("POST", "/lease-grant", body) for body in bodies] == [200, 409, 409, 409, 400, 400]
    assert await backend.request("POST", "/authorize") == 200
    backend.is_policy_unreadable = True
    assert await backend.request("GET", "/policy") == 503


@in_simulated_time
async def test_agent_that_has_not_polled_neither_reports_nor_acts() -> None:
    backend = Backend()
    backend.is_polled = False
    requests = [("POST", "/approve"), *(("GET", path) for path in ("/node", "/node-stream", "/policy", "/metrics"))]
    assert ([await backend.request(*request) for request in requests], backend.calls) == ([503] * 5, [])


@in_simulated_time
async def test_failure_of_the_server_is_status_503() -> None:
    backend: Any = Backend(progress=returning(PostgresError))
    backend.list_slow_work = returning(PostgresError)
    assert await backend.request("GET", "/sessions", work="") == 503
    assert await backend.request("GET", "/replication") == 503
    assert await Backend().request("GET", "/replication") == 421
    backend.describe_sessions = returning(lambda changes_primary: backend.calls.append(changes_primary) or [])
    backend.list_blocked_standbys = list
    for query in ({}, {"switchover": ""}):
        assert await backend.request("GET", "/sessions", **query) == 200
    assert backend.calls == [False, True]


@in_simulated_time
async def test_port_in_use_is_an_error_of_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_api, "listen", returning(lambda *_: OSError(98, "in use")))
    with pytest.raises(HostEnvironmentError, match="8008"):
        await http_api._start_server(fake(start=None, stop=returning(str)), FakeAgent().settings.api)
