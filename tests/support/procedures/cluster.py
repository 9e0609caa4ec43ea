"""A cluster of modelled agents on the in-memory DCS, for tests of the operator functions.

The client, its parsing of responses and the DCS records are real. An agent is a table of routes, which a test can
extend. It answers at once, and does the work that follows after `STEP_S`.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Final, cast

from holdfast.agent.worker import ALLOWED_METHODS
from holdfast.api.agent_client import AgentClient, AgentTimeoutError, AgentUnavailableError, WorkerChannel
from holdfast.api.client import ClusterClient
from holdfast.api.worker import encode_error, get_method_types
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.settings import ClientSettings
from holdfast.core.config.timeouts import CommandTimeouts
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.core.model.cluster_state import (
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    NodeState,
    Quorum,
    Region,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import AffectedSessions
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import NodeReport, ReplicaReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.core.model.topology import AgentAddress, ClusterTopology, ProxyRecord
from holdfast.dcs.interface import DcsLease
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.ha.builders import at, report
from tests.support.procedures import interruption

STEP_S = 0.04
STALL_S = 10
"""The client's limit for a wait without progress."""
END_LSN = 2**30
PROXY_STATUS: Final[dict[str, Any]] = {
    "version": "0",
    "serving": True,
    "dcs_connected": True,
    "primary": "n1",
    "switchover_target": None,
    "findings": [],
    "login_storm_waiters": 0,
    "breakers": [],
    "quarantine": [],
    "pools": {},
    "admission": {},
    "throttling": {"limits": []},
    "reads": {"standbys": []},
}
"""The part of an idle proxy's status that the commands read."""
_QUERIES = ("/authorize", "/check")
"""The endings of the POST routes without an effect."""
_WORKER_QUERIES = ("read_", "list_", "find_", "check_", "wait_", "dump_", "scan_", "follow_")

type Body = dict[str, Any]
type Route = Callable[[ModelNode, Body], object]
"""Returns a record, a JSON value, a `Reply`, a status with a body, or an awaitable of one."""


@dataclass(frozen=True)
class Reply:
    message: str = ""
    status: int = 200
    code: str = ""


def refuse(message: str, status: int = 409, code: str = "") -> Route:
    return lambda node, body: Reply(message, status, code)


def both(first: Callable[..., object], second: Callable[..., object]) -> Callable[..., object]:
    """Combine two changes for a row of a table, or an effect and the response of a route."""

    def run(*arguments: object) -> object:
        first(*arguments)
        return second(*arguments)

    return run


def disconnect(node: ModelNode, body: Body) -> None:
    raise AgentUnavailableError("connection reset")


@dataclass
class ModelNode:
    name: str
    is_witness: bool = False
    is_agent_up: bool = True
    is_running: bool = True
    starts: int = 1
    incarnation: str = "00000001"
    report: dict[str, Any] = field(default_factory=dict)
    """The fields in which the node's report differs from that of a healthy node."""
    config: dict[str, Any] = field(default_factory=dict)
    """The same for the status of its configuration."""
    routes: dict[str, Route] = field(default_factory=dict)
    """The routes in which its agent differs from the others."""
    sessions: tuple[str, ...] = ()

    @property
    def member(self) -> Member:
        return Member(self.name, self.incarnation)


class ModelDcs(MemoryDcs):
    """A DCS whose writes can be interrupted, and after each of which the ``observers`` run."""

    def __init__(self, cluster: str) -> None:
        super().__init__(cluster)
        self.observers: list[Callable[[], object]] = []

    async def _change[T](self, key: str, request: Callable[[], Awaitable[T]]) -> T:
        with interruption.change(key, DcsUnavailableError):
            result = await request()
            for observe in self.observers:
                observe()
        await asyncio.sleep(0)
        return result

    async def put(self, key: str, value: bytes, lease: DcsLease | None = None) -> int:
        return await self._change(key, lambda: MemoryDcs.put(self, key, value, lease))

    async def compare_and_swap(self, key: str, value: bytes, expected_revision: int) -> int | None:
        return await self._change(key, lambda: MemoryDcs.compare_and_swap(self, key, value, expected_revision))

    async def delete(self, key: str) -> None:
        await self._change(key, lambda: MemoryDcs.delete(self, key))

    async def close(self) -> None:
        pass

    async def _simulate_request(self) -> None:
        interruption.read()
        if self._effective_fault() is not DcsFault.NONE:  # the tests make so many requests that yielding is costly
            await super()._simulate_request()

    async def _simulate_response(self) -> None:
        pass

    def peek(self, key: str) -> bytes | None:
        entry = self.backend._state.entries.get(key)
        return None if entry is None else entry.value

    def store(self, key: str, value: bytes | None) -> None:
        """Write or delete a key, as another process than the command."""
        if value is not None:
            self.backend._write(key, value, None)
        elif self.peek(key) is not None:
            self.backend._delete_keys([key])

    def list_values(self, prefix: str) -> list[bytes]:
        return [entry.value for entry in self.backend._list_prefix(prefix).entries]


_serialize = cache(NodeRecord.to_json)
_parse_state = cache(ClusterState.from_json)
_parse_config = cache(ClusterConfig.from_json)
_REPORT = report(Member("n1", "00000001"), position=at(1, END_LSN), replay_lsn=Lsn(END_LSN))


class ModelCluster:
    """A healthy cluster whose first node is the primary. It must be created within a running loop."""

    def __init__(self, name: str = "main", size: int = 3, *, witnesses: int = 0, is_created: bool = True) -> None:
        self.name = name
        self.keys = DcsKeys(name)
        self.dcs = ModelDcs(name)
        self.hosts: dict[str, tuple[ModelCluster, ModelNode]] = {}
        """The processes that the client can reach, by URL."""
        self.nodes: dict[str, ModelNode] = {}
        self.requests: list[tuple[str, str, Body]] = []
        """The node, path and body of each request that has an effect."""
        self.lines: list[str] = []
        """The progress that commands have reported to `show`."""
        self._actions: dict[str, Callable[[], object]] = {}
        self.workers: dict[str, Callable[..., object]] = {}
        """By the name of a class, the function that opens its model."""
        self.routes: dict[str, Route] = {
            "GET /node": lambda node, body: self.build_report(node),
            "GET /primary": lambda node, body: Reply(status=200 if self.is_serving_primary(node) else 503),
            "GET /replica": lambda node, body: Reply(status=200 if self.is_streaming(node) else 503),
            "GET /config": lambda node, body: self._build_config_status(node),
            "GET /topology": lambda node, body: ClusterTopology(name),
            "GET /sessions": lambda node, body: AffectedSessions(node.sessions),
            "GET /sessions?switchover": lambda node, body: AffectedSessions(node.sessions),
            "GET /inventory/unlogged": lambda node, body: [],
            "GET /inventory": lambda node, body: {},
            "POST /inventory/check": lambda node, body: {"missing_extensions": [], "problems": []},
            "POST /authorize": lambda node, body: Reply(),
            "POST /config/check": lambda node, body: Reply(),
            "POST /restart": self._restart,
            "POST /switchover": self._switch_over,
        }
        for number in range(1, size + witnesses + 1):
            self.add_host(f"n{number}", is_witness=number > size)
        if is_created:
            self.create()
        self.client = ModelClient(self)

    def show(self, line: str) -> None:
        self.lines.append(line)
        for start in [start for start in self._actions if line.startswith(start)]:
            self._actions.pop(start)()

    def on_line(self, start: str, action: Callable[[], object]) -> None:
        """Do something when a command first shows a line with this beginning."""
        self._actions[start] = action

    def has_shown(self, *facts: str) -> bool:
        return any(all(fact in line for fact in facts) for line in self.lines)

    def later(self, delay_s: float, action: Callable[..., object], *arguments: object) -> None:
        """Do something as an agent, which no fault of the command affects."""
        asyncio.get_running_loop().call_later(delay_s, action, *arguments, context=Context())

    def url(self, node: str) -> str:
        return f"http://{node}.{self.name}:8008"

    def add_host(self, name: str, *, is_witness: bool = False) -> ModelNode:
        node = self.nodes[name] = ModelNode(name, is_witness)
        self.hosts[self.url(name)] = self, node
        self.publish(node)
        return node

    def publish(self, node: ModelNode) -> None:
        """Write the node's records."""
        state = self.find_state()
        role = NodeState.PRIMARY if state and state.leader == node.member else NodeState.STANDBY
        port = 0 if node.is_witness else 5432
        epoch = 0 if state is None else state.epoch
        record = _serialize(NodeRecord(node.member, role, epoch, f"{node.name}.{self.name}", port, self.url(node.name)))
        self.dcs.store(self.keys.address(node.name), record)
        self.dcs.store(self.keys.node(node.name), record)

    def change_record(self, name: str, **changes: Any) -> None:
        record = NodeRecord.from_json(self.dcs.peek(self.keys.node(name)) or b"")
        self.dcs.store(self.keys.node(name), replace(record, **changes).to_json())

    def add_proxy(self, name: str, status: Callable[[], Body] = dict) -> ProxyRecord:
        record = ProxyRecord(name, f"{name}.{self.name}:6432", f"{name}.{self.name}:6433", self.url(name))
        self.hosts[self.url(name)] = self, ModelNode(name, routes={"GET /status": lambda node, body: status()})
        self.dcs.store(self.keys.proxy_address(name), record.to_json())
        self.client.topology = replace(self.client.topology, proxies=(*self.client.topology.proxies, record))
        return record

    def connect_to(self, other: ModelCluster) -> None:
        """Let the client of each cluster reach the processes of both."""
        self.hosts |= other.hosts
        other.hosts = self.hosts

    def create(self) -> None:
        leader, *standbys = (node.member for node in self.nodes.values() if not node.is_witness)
        committed = LeaderConfiguration(leader, 1, Quorum(frozenset(standbys), min(1, len(standbys))))
        witnesses = tuple(name for name, node in self.nodes.items() if node.is_witness)
        identity = self.name, f"{self.name}-id", "sys"
        self.state = ClusterState(*identity, 1, EpochPhase.SERVING, None, tuple(self.nodes), committed, None, witnesses)

    def find_state(self) -> ClusterState | None:
        raw = self.dcs.peek(self.keys.cluster_state)
        return None if raw is None else _parse_state(raw)

    @property
    def state(self) -> ClusterState:
        state = self.find_state()
        assert state is not None
        return state

    @state.setter
    def state(self, state: ClusterState) -> None:
        self.dcs.store(self.keys.cluster_state, state.to_json())
        for node in self.nodes.values():
            self.publish(node)

    def lose_state(self) -> None:
        self.dcs.store(self.keys.cluster_state, None)

    def change_state(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)

    def set_num_sync(self, num_sync: int) -> None:
        self.state = self.state.with_quorum(replace(self.state.committed.quorum, num_sync=num_sync))

    def make_standby_region(self, *, is_fenced: bool = False) -> None:
        self.state = self.state.demote_region(Region(0, 1, "dr", "dr-id", (), is_fenced=is_fenced))

    def begin_failover(self) -> None:
        self.state = self.state.open_epoch()

    def promote(self, name: str) -> None:
        """Complete the failover in progress, or make a whole one."""
        state = self.state if self.state.leader is None else self.state.open_epoch()
        others = frozenset(self.nodes[other].member for other in state.data_nodes if other != name)
        self.state = state.with_leader(self.nodes[name].member, Quorum(others, min(1, len(others))))

    @property
    def config(self) -> ClusterConfig:
        return _parse_config(self.dcs.peek(self.keys.config) or b"{}")

    def set_config(self, parameters: Mapping[str, str], *hba: str) -> None:
        self.dcs.store(self.keys.config, self.config.revise(parameters, hba, "alice", 1).to_json())

    def set_policy(self, **changes: Any) -> None:
        stored = self.dcs.peek(self.keys.policy)
        policy = DEFAULT_POLICY if stored is None else Policy.from_json(stored)
        self.dcs.store(self.keys.policy, policy.with_changes(changes).to_json())

    def has_procedure(self) -> bool:
        return bool(self.dcs.list_values(self.keys.procedures))

    async def list_events(self, kind: str) -> list[Mapping[str, Any]]:
        return [event.detail for event in await self.dcs.read_events() if event.kind == kind]

    def is_serving_primary(self, node: ModelNode) -> bool:
        state = self.find_state()
        return node.is_running and state is not None and state.leader == node.member and not state.switchover_target

    def is_streaming(self, node: ModelNode) -> bool:
        state = self.find_state()
        return node.is_running and not node.is_witness and state is not None and state.leader != node.member

    def build_report(self, node: ModelNode) -> NodeReport:
        state = self.find_state()
        fields: dict[str, Any] = {"node": node.name, "streaming": self.is_streaming(node)}
        if state is None or node.is_witness:
            fields |= {"member": None, "position": None, "status": ServerStatus.ABSENT}
        else:
            fields |= {"member": node.member, "system_identifier": state.system_identifier}
            fields |= {"cluster_id": state.cluster_id, "membership": state.membership}
        if not node.is_running:
            fields |= {"status": ServerStatus.STOPPED, "observed_state": "stopped"}
        elif state is not None and state.leader == node.member:
            standbys = filter(self.is_streaming, self.nodes.values())
            replicas = tuple(ReplicaReport(standby.member, "streaming", Lsn(END_LSN)) for standby in standbys)
            fields |= {"status": ServerStatus.PRIMARY, "observed_state": "writable", "replicas": replicas}
            fields["synchronous_standby_names"] = str(state.committed.quorum)
        return replace(_REPORT, **fields | node.report)

    def _build_config_status(self, node: ModelNode) -> NodeConfigStatus:
        if not node.is_running:
            return NodeConfigStatus(self.config)
        fields: dict[str, Any] = {"config": self.config, "is_applied": True, "started_at": str(node.starts)}
        return NodeConfigStatus(**fields | node.config)

    def start(self, node: ModelNode) -> None:
        """Start a server, which applies its pending changes unless it is a standby that the primary's limits bind."""
        node.is_running = True
        node.starts += 1
        primary = self.nodes[self.state.committed.leader.node]
        if node is primary or not primary.config.get("pending_decreases"):
            node.config = {name: value for name, value in node.config.items() if not name.startswith("pending_")}

    def _stop(self, node: ModelNode) -> None:
        assert all(other.is_running for other in self.nodes.values() if other is not node), "two servers are stopped"
        node.is_running = False
        self.later(STEP_S, self.start, node)

    def _restart(self, node: ModelNode, body: Body) -> Reply:
        if not body.get("dry_run"):
            assert body["role"] == ("primary" if self.state.leader == node.member else "standby")
            self._stop(node)
        return Reply("\n".join(("restarting", *(f"terminating {line}" for line in node.sessions))))

    def _switch_over(self, node: ModelNode, body: Body) -> Reply:
        assert self.state.leader == node.member
        target = body["target"] or next(name for name in self.state.data_nodes if name != node.name)
        if not (body.get("dry_run") or "at_ms" in body):
            self.state = self.state.with_switchover_target(target)
            self._stop(node)
            self.later(STEP_S / 2, self.promote, target)
        return Reply("\n".join((f"switching over to {target}", *(f"terminating {line}" for line in node.sessions))))


@cache
def _build_settings(name: str) -> ClientSettings:
    settings = {"cluster": {"name": name}, "dcs": {"endpoints": ["http://127.0.0.1:1"]}}
    return ClientSettings.model_validate(settings | {"api": {"token_file": Path("/dev/null")}})


class ModelClient(ClusterClient):
    def __init__(self, cluster: ModelCluster) -> None:
        super().__init__(_build_settings(cluster.name))
        self._cluster = cluster
        self.timeouts = CommandTimeouts(local_start_timeout_ms=1000 * STALL_S)
        nodes = cluster.nodes.values()
        self.topology = ClusterTopology(
            cluster.name,
            tuple(node.name for node in nodes if not node.is_witness),
            tuple(node.name for node in nodes if node.is_witness),
            {node.name: AgentAddress(cluster.url(node.name), 0 if node.is_witness else 5432) for node in nodes},
            is_complete=True,
        )

    def dcs(self) -> ModelDcs:
        return self._cluster.dcs

    @property
    def auth_headers(self) -> dict[str, str]:
        return {}

    def client_for(self, url: str, headers: Mapping[str, str] | None = None) -> AgentClient:
        return _ModelAgent(cast(Any, self._cluster.hosts), url)


class _ModelAgent(AgentClient):
    """A client whose ``session`` is `ModelCluster.hosts`."""

    def _find_host(self) -> tuple[ModelCluster, ModelNode]:
        interruption.read()
        host: tuple[ModelCluster, ModelNode] | None = cast(Any, self.session).get(self.url)
        if host is None or not host[1].is_agent_up:
            raise AgentUnavailableError("connection refused")
        return host

    async def _serve(self, method: str, path: str, timeout_ms: int | None, body: Body) -> object:
        cluster, node = self._find_host()
        route = node.routes.get(f"{method} {path}") or cluster.routes[f"{method} {path}"]
        if method == "GET" or path.endswith(_QUERIES) or body.get("dry_run") or body.get("action") == "renew":
            return await _complete(route(node, body), timeout_ms)
        name = f"{node.name} {path} {body.get('operation') or body.get('action') or ''}"
        with interruption.change(name, AgentUnavailableError):
            cluster.requests.append((node.name, path, body))
            return await _complete(route(node, body), timeout_ms)

    async def _request(
        self, method: str, path: str, timeout_ms: int | None = None, **options: Any
    ) -> tuple[int, bytes]:
        return _encode(await self._serve(method, path, timeout_ms, options.get("json") or options.get("params") or {}))

    async def _get[T](self, path: str, parse: Callable[[bytes], T], timeout_ms: int | None = None, **options: Any) -> T:
        result = await self._serve("GET", path, timeout_ms, {})
        if isinstance(result, JsonRecord | dict):  # the conversion to JSON and back would take most of a test's time
            return cast(T, result)
        return await super()._get(path, parse, timeout_ms, **options)

    async def connect_worker(self, path: str = "") -> WorkerChannel:
        return cast(WorkerChannel, _ModelChannel(self._find_host()[0]))


def _encode(result: object) -> tuple[int, bytes]:
    if isinstance(result, tuple):
        return result
    if isinstance(result, Reply):
        body = {"ok": result.status == 200, "message": result.message, "code": result.code}
        return result.status, json.dumps(body).encode()
    return 200, result.to_json() if isinstance(result, JsonRecord) else json.dumps(result).encode()


async def _complete(result: object, timeout_ms: int | None) -> object:
    if not isinstance(result, Awaitable):
        return result
    try:
        async with asyncio.timeout(timeout_ms / 1000 if timeout_ms else None):
            return await result
    except TimeoutError:
        raise AgentTimeoutError("timed out") from None


class _ModelChannel:
    """A worker, which runs only the methods that an agent would allow."""

    def __init__(self, cluster: ModelCluster) -> None:
        self._cluster = cluster
        self._request: Body = {}
        self._methods: dict[str, Callable[..., object]] = {}
        self._object: object = None

    async def write_line(self, line: bytes) -> None:
        self._request = json.loads(line)

    async def read_line(self) -> str:
        interruption.read()
        request = self._request
        if "open" in request:
            (methods,) = (methods for cls, methods in ALLOWED_METHODS.items() if cls.__name__ == request["open"])
            self._methods = {method.__name__: method for method in methods}
            self._object = self._cluster.workers[request["open"]](*request["arguments"])
            return '{"result": null}'
        if request["call"].startswith(_WORKER_QUERIES):
            return await self._call(request["call"], request["arguments"])
        with interruption.change(f"{self._cluster.name} {request['call']}", AgentUnavailableError):
            return await self._call(request["call"], request["arguments"])

    async def _call(self, name: str, arguments: Body) -> str:
        types = get_method_types(self._methods[name])
        values = {key: types.arguments[key].validate_python(value) for key, value in arguments.items()}
        try:
            result = await getattr(self._object, name)(**values)
        except HoldfastError as error:
            return json.dumps(encode_error(error))
        return json.dumps({"result": types.result.dump_python(result, mode="json")})

    async def close(self) -> None:
        pass
