"""Running commands in this process, against the simulator's agents, DCS and clock."""

import annotationlib
import asyncio
import contextlib
import inspect
import io
import json
import re
import shlex
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, cast
from urllib.parse import parse_qsl, urlsplit

import pytest
import structlog
from aiohttp import ClientSession, web
from click.testing import CliRunner
from multidict import CIMultiDict

from holdfast.agent.ha_loop import Agent
from holdfast.agent.http_api import AgentApi
from holdfast.api.client import ClusterClient
from holdfast.api.service import ServiceRoute
from holdfast.cli import cluster_lookup, main
from holdfast.core.model.api_version import API_PREFIX, VERSION_HEADERS
from holdfast.core.model.event import Event
from holdfast.core.model.topology import AgentAddress, ClusterTopology
from holdfast.dcs.event_log import EventLog
from holdfast.system import logging_setup
from holdfast.system.http_server import HttpServer
from holdfast_lab.sim import host as simulated_host
from holdfast_lab.sim.dcs import SimulatedDcsClient, run_sync
from holdfast_lab.sim.faults import FAULT_KINDS, Undo
from holdfast_lab.sim.timeouts import SIMULATED_TIMEOUTS
from holdfast_lab.sim.wiring import ComponentFactory
from holdfast_lab.sim.world import World
from tests.support.dcs.cluster_client import create_client

START_MS = 1_767_225_600_000
"""2026-01-01 00:00 UTC, a Thursday."""
_PUNCTUATION = "`'\"()[],;:."


@dataclass(frozen=True)
class Output:
    """What a command has printed."""

    text: str
    errors: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)

    def shows(self, *patterns: str) -> Output:
        """Assert that the lines of the standard output that are not blank match ``patterns``, one by one.

        A pattern has the facts of its line: words that occur in that order, and with ``!``, words that do not occur.
        The pattern ``...`` stands for any lines.
        """
        assert _match_lines(self.text.splitlines(), patterns), self.text
        return self

    def warns(self, *patterns: str) -> Output:
        """Assert the same about the standard error."""
        assert _match_lines(self.errors.splitlines(), patterns), self.errors
        return self


def _match_lines(lines: list[str], patterns: tuple[str, ...]) -> bool:
    lines = [line for line in lines if line.strip()]
    if not patterns:
        return not lines
    if patterns[0] == "...":
        return any(_match_lines(lines[skipped:], patterns[1:]) for skipped in range(len(lines) + 1))
    return bool(lines) and _match_words(lines[0], patterns[0]) and _match_lines(lines[1:], patterns[1:])


def _match_words(line: str, pattern: str) -> bool:
    words = [word.strip(_PUNCTUATION) for word in line.split()]
    remaining = iter(words)
    return all(word[1:] not in words if word[0] == "!" else word in remaining for word in pattern.split())


class _Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


class SimulatedCluster:
    """The nodes n1, n2 and n3, which are off until `start`. Time passes only within the methods."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.world = World(1, 3, SIMULATED_TIMEOUTS, ComponentFactory())
        self.world.loop._now = START_MS / 1000
        self.world.checks.eligible_members = self.world.eligible_members
        self.world.checks.existing_members = self.world.existing_members
        self.world.checks.async_allowed = lambda: self.world.dcs.read_policy().allows_async_commit
        self.dcs = SimulatedDcsClient("test", self.world.dcs)
        self.keys = self.world.dcs.keys
        self.routes: dict[str, list[ServiceRoute]] = {name: [] for name in self.world.hosts}
        """The routes of each agent's services. Add them before the first request."""
        self._servers: dict[Agent, HttpServer] = {}
        self._monkeypatch = monkeypatch
        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("critical"))
        monkeypatch.setattr(logging_setup, "configure_quiet_logs", lambda: None)
        monkeypatch.setattr(simulated_host, "TraceEventLog", lambda host, dcs, t: EventLog(dcs, host.name, t))
        monkeypatch.setattr(cluster_lookup, "_select_source", lambda: ("--config", Path("/dev/null")))
        monkeypatch.setattr(cluster_lookup, "_open_cluster", lambda source, path: self.create_client())
        monkeypatch.setattr(cluster_lookup, "run_async", self.call)
        monkeypatch.setattr("holdfast.api.client.read_secret", lambda path: "operator")
        monkeypatch.setattr(asyncio, "to_thread", _call_directly)
        self._limit_s = 600.0
        self._task: asyncio.Task[Any] | None = None

    def start(self) -> None:
        """Start a healthy cluster whose primary is n1, in epoch 1."""
        self.world.populate()
        self.wait(1.5)

    def get_agent(self, node: str) -> Agent:
        agent = self.world.hosts[node].agent
        assert agent is not None
        return agent

    def inject(self, fault: str) -> Undo:
        """Begin one of the simulator's faults, such as ``crash-host n1``, and return the function that ends it."""
        kind, *arguments = fault.split()

        async def begin() -> Undo | None:
            return FAULT_KINDS[kind](self.world, tuple(arguments))

        return self.call(begin()) or (lambda: None)

    def wait(self, duration_s: float) -> None:
        self.call(asyncio.sleep(duration_s))

    def call[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Let time pass until ``coroutine`` has ended. If it does not, act like an operator who presses Ctrl-C."""
        loop = self.world.loop
        self._task = task = loop.create_task(coroutine)
        task.add_done_callback(lambda _: setattr(loop, "stopping", task is self._task))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("time.time", loop.time)
            loop.stopping = False
            loop.run_until(loop.time() + self._limit_s)
            if task.cancel():
                loop.run_until(loop.time() + 1)
                raise KeyboardInterrupt
        return task.result()

    def put(self, key: str, value: bytes) -> None:
        self.call(self.dcs.put(key, value))

    def get(self, key: str) -> bytes | None:
        entry = run_sync(self.world.dcs.inner.get(key))
        return None if entry is None else entry.value

    def add_events(self, *events: Event) -> None:
        for event in events:
            self.call(self.dcs.append_event(event))

    def list_events(self, kind: str) -> list[Event]:
        """Return the events of a kind, including those that running agents have not stored yet."""
        events = list(run_sync(self.world.dcs.inner.read_events()))
        for host in self.world.hosts.values():
            events += [event for event in host.agent.event_log.recent if event not in events] if host.agent else []
        return sorted((event for event in events if event.kind == kind), key=lambda event: event.sort_key)

    def stub(self, module: ModuleType, name: str, result: object = None) -> dict[str, Any]:
        """Make an asynchronous operation return or raise ``result``. Return the arguments of its latest call."""
        signature = inspect.signature(getattr(module, name), annotation_format=annotationlib.Format.STRING)
        arguments: dict[str, Any] = {}

        async def operation(*args: object, **kwargs: object) -> object:
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            arguments.update(bound.arguments)
            if isinstance(result, BaseException):
                raise result
            return result

        operation.__signature__ = signature  # type: ignore[attr-defined]
        self._monkeypatch.setattr(module, name, operation)
        return arguments

    def run(self, command: str, status: int = 0, *, answer: str | None = None, interrupt_s: float = 600) -> Output:
        """Run ``holdfast COMMAND`` and assert its exit status. With ``answer``, the input is a terminal."""
        stdin = None if answer is None else _Terminal(f"{answer}\n".encode())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("time.time", self.world.loop.time)
            patch.setattr(self, "_limit_s", interrupt_s)
            result = CliRunner().invoke(main, shlex.split(command), stdin, catch_exceptions=False)
        if result.exit_code == 70:
            path = Path(re.findall(r"the details are in (\S+)\)", result.stderr)[0])
            details = path.read_text()
            path.unlink()
            pytest.fail("\n".join(details.splitlines()[-12:]))
        assert result.exit_code == status, result.output
        return Output(result.stdout, result.stderr)

    def refuses(self, command: str, facts: str = "", status: int = 2) -> None:
        """Assert that a command prints nothing but an error with ``facts``, which is a pattern of `Output.shows`."""
        self.run(command, status).shows().warns("...", f"Error {facts}")

    def request(self, node: str, path: str, body: object = None, headers: Mapping[str, str] | None = None) -> int:
        """Return the status of an agent's response to a POST request, or without ``body`` to a GET request."""
        method = "GET" if body is None else "POST"
        sent = {"Authorization": "Bearer operator", **VERSION_HEADERS, **(headers or {})}

        async def send() -> int:
            async with self._request(method, f"http://{node}:8008{path}", json=body, headers=sent) as response:
                return int(response.status)

        return self.call(send())

    def create_client(self) -> ClusterClient:
        client = create_client(SimulatedDcsClient("operator", self.world.dcs))
        addresses = {name: AgentAddress(f"http://{name}:8008", 5432) for name in ("n1", "n2", "n3")}
        client.topology = client._known = ClusterTopology("main", tuple(addresses), addresses=addresses)
        members = client.settings.cluster.model_copy(update={"nodes": tuple(addresses)})
        client.settings = client.settings.model_copy(update={"cluster": members})
        session = SimpleNamespace(request=self._request, timeout=SimpleNamespace(total=60))
        client.http = lambda: cast(ClientSession, session)  # type: ignore[method-assign]
        return client

    @contextlib.asynccontextmanager
    async def _request(self, method: str, url: str, **options: Any) -> AsyncIterator[Any]:
        address = urlsplit(url)
        host = self.world.hosts[str(address.hostname)]
        if host.agent is None or host.process is None:
            raise ConnectionRefusedError("connection refused")
        if host.agent not in self._servers:
            api = AgentApi(host.settings.api, "operator", host.agent, self.routes[host.name], events={})
            self._servers[host.agent] = api.server
        query = dict(parse_qsl(address.query, keep_blank_values=True)) | (options.get("params") or {})
        request = build_request(method, options.get("json"), query, options["headers"])
        serve = _serve(self._servers[host.agent], address.path.removeprefix(API_PREFIX), request)
        response = await asyncio.shield(self.world.loop.spawn(host.process, serve))

        async def read() -> object:
            return response.body or b""

        yield SimpleNamespace(status=response.status, headers=VERSION_HEADERS, read=read)


async def _call_directly(function: Callable[..., object], *args: object, **kwargs: object) -> object:
    return function(*args, **kwargs)


async def _serve(server: HttpServer, path: str, request: web.Request) -> web.Response:
    if request.method == "GET" and path in server.pages:
        return server.pages[path]()
    for route in server.routes:
        if (route.method, route.path) == (request.method, path):
            return cast(web.Response, await server._serve_route(route, request))
    return web.Response(status=404)


def build_request(
    method: str, body: object = None, query: Mapping[str, str] | None = None, headers: Mapping[str, str] | None = None
) -> web.Request:
    """Return what a route's handler uses of a request. A ``body`` other than bytes is sent as JSON."""
    data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()

    async def read() -> bytes:
        return data

    async def read_text() -> str:
        return data.decode()

    async def read_json() -> object:
        return json.loads(data)

    fields = {"method": method, "query": query or {}, "headers": CIMultiDict(headers or {}), "remote": "10.0.0.9"}
    return cast(web.Request, SimpleNamespace(**fields, transport=True, read=read, text=read_text, json=read_json))


@pytest.fixture
def sim(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedCluster]:
    cluster = SimulatedCluster(monkeypatch)
    yield cluster
    cluster.world.loop.shut_down()
