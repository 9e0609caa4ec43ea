"""Access to the parts of a `SimulatedProxy` below its sessions: connections, logins and requests to the agents."""

import asyncio
import time
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Any, Final

import pytest
from pydantic import BaseModel

from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION, RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool import server_connection
from holdfast.proxy.pool.pool import Pool, PoolKey
from holdfast.proxy.pool.server_connection import ServerConnection, ServerFullError
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.routing.agent_requests import AgentResponse
from holdfast.proxy.routing.router import ServerTarget
from tests.support.proxy.simulated_proxy import SimulatedProxy

HANGS: Final = "hangs"
APP: Final = {"user": "app", "database": "app"}
APP_KEY: Final = PoolKey("app", "app", frozenset(), UNKNOWN_ROLE_VERSION)
ROLE_LIMIT: Final = "InitializeSessionUserId"
DATABASE_LIMIT: Final = "CheckMyDatabase"


def measure_ms(since_s: float) -> int:
    return round(1000 * (time.monotonic() - since_s))


def finish(sim: SimulatedProxy, awaitable: Awaitable[object]) -> tuple[Any, int]:
    """Return the result, or the name and the SQLSTATE of the error; and the duration in milliseconds."""

    async def wait() -> object:
        return (await asyncio.gather(awaitable, return_exceptions=True))[0]

    began_s = time.monotonic()
    result = sim.run(wait())
    if isinstance(result, BaseException):
        report = getattr(result, "report", None)
        result = type(result).__name__ + ("" if report is None else f" {report.sqlstate}")
    return result, measure_ms(began_s)


def find_target(sim: SimulatedProxy, node: str = "n1") -> ServerTarget:
    routing = sim.proxy.routing
    return next(t for t in (routing.get_primary(), *routing.list_standbys()) if t is not None and t.node == node)


def open_server(sim: SimulatedProxy, node: str = "n1", user: str = "app", database: str = "app") -> ServerConnection:
    return sim.run(sim.log_in(None, find_target(sim, node), {"user": user, "database": database}))


def fill_pool(sim: SimulatedProxy, pool: Pool, count: int, *, idle_count: int = 0) -> list[ServerConnection]:
    """Open connections for a pool, and release the first ``idle_count``."""
    servers = [open_server(sim, user=pool.key.user, database=pool.key.database) for _ in range(count)]
    for server in servers:
        pool.add_connection(server, replaces_existing=True)
    for server in servers[:idle_count]:
        pool.put(server)
    return servers


def build_full_error(routine: str | None = None, user: str = "app", database: str = "app") -> ServerFullError:
    """Return the refusal of ``n1`` at the limit that ``routine`` checks."""
    server = ServerConnection(ServerTarget("n1", "127.0.0.1", 1, 1, True))
    server.user = user
    server.database = database
    return ServerFullError(m.ErrorReport("FATAL", "53300", "too many connections", routine=routine), server)


def change_settings(sim: SimulatedProxy, **changes: object) -> None:
    """Change the section ``[proxy]``."""
    settings = sim.proxy.settings
    sim.proxy.settings = settings.model_copy(update={"proxy": settings.proxy.model_copy(update=changes)})
    sim.change_timeouts()


@dataclass(eq=False)
class Requester:
    """A `ServerRequester` in place of a session."""

    server_parameters: dict[str, str] = field(default_factory=APP.copy)
    server: ServerConnection | None = None
    pool: Pool | None = None
    traffic_class: str = "normal"
    routes_reads: bool = False
    steps: list[ReplayStep] = field(default_factory=list)
    is_waiting: bool = False

    def accept_role(self, version: RoleVersion) -> None: ...

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        return self.steps

    def mark_stale(self, names: set[bytes]) -> None: ...

    def on_hold_started(self) -> None:
        self.is_waiting = True


class Script:
    """The next results of each node, the last of which repeats. An exception is raised, and `HANGS` never ends."""

    def __init__(self) -> None:
        self.steps: dict[str, list[object]] = {}
        self.delay_s = 0.0
        self.nodes: list[str] = []
        self.times_ms: list[int] = []
        self._began_s = time.monotonic()

    def set(self, **steps: list[object]) -> None:
        """Also forget the calls so far, and count the time from now."""
        self.steps |= {node: list(results) for node, results in steps.items()}
        self.nodes = []
        self.times_ms = []
        self._began_s = time.monotonic()

    async def play(self, node: str) -> object:
        self.nodes.append(node)
        self.times_ms.append(measure_ms(self._began_s))
        steps = self.steps.get(node, [None])
        step = steps.pop(0) if len(steps) > 1 else steps[0]
        await asyncio.sleep(self.delay_s)
        if step is HANGS:
            await asyncio.Event().wait()
        if isinstance(step, Exception):
            raise step
        return step


class AgentScript(Script):
    """Responses of the agents: a model, a body, or an HTTP status."""

    def __init__(self) -> None:
        super().__init__()
        self.path = ""
        self.body: bytes | None = None
        self.headers: object = None

    async def request(self, url: str, path: str, body: bytes | None = None, headers: object = None) -> AgentResponse:
        self.path = path
        self.body = body
        self.headers = headers
        step = await self.play(url.removeprefix("http://"))
        if isinstance(step, BaseModel):
            step = step.model_dump_json().encode()
        if isinstance(step, bytes):
            return AgentResponse(200, step)
        return AgentResponse(step if isinstance(step, int) else 503, b"")


class LoginScript(Script):
    """Results of server logins: None, or the attributes of the new connection."""

    def __init__(self, sim: SimulatedProxy) -> None:
        super().__init__()
        self._sim = sim
        self.timeouts_ms: list[int] = []
        self.parameters: dict[str, str] = {}

    async def log_in(
        self, reactor: object, target: ServerTarget, parameters: dict[str, str], users: object, ms: int, sock: object
    ) -> ServerConnection:
        self.timeouts_ms.append(ms)
        self.parameters = parameters
        attributes = await self.play(target.node)
        server = await self._sim.log_in(reactor, target, {"database": parameters["user"], **parameters})
        for name, value in attributes.items() if isinstance(attributes, dict) else ():
            setattr(server, name, value)
        return server


@pytest.fixture
def agents(sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> AgentScript:
    script = AgentScript()
    monkeypatch.setattr(sim.proxy.routing.agents, "request", script.request)
    return script


@pytest.fixture
def logins(sim: SimulatedProxy) -> LoginScript:
    script = LoginScript(sim)
    server_connection._log_in = script.log_in  # type: ignore[assignment]  # restored by `sim`
    return script
