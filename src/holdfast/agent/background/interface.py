"""Everything that passes between an agent and its background process, except HTTP requests.

Both run the same code, because the child is forked, so these types are no stored format.
"""

import asyncio
import pickle
import socket
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from pydantic import JsonValue

from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import PostgresSettings
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import ClusterState, NodeRecord
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding
from holdfast.core.model.secret import Secret
from holdfast.core.model.topology import ClusterTopology
from holdfast.postgres.installation import Installation
from holdfast.postgres.instance import Instance
from holdfast.system.shared_value import SharedValue

PROCESS_NAME: Final = "holdfast-bg"
"""The name that ``ps -o comm`` and ``top`` show. The command line is the agent's."""
REQUESTER_HEADER: Final = "X-Holdfast-Requester"
"""The fields of the `Requester` that the agent has identified, as a JSON array."""
REQUEST_ID_HEADER: Final = "X-Holdfast-Request"
FORWARDED_REQUEST_ID: Final[ContextVar[int | None]] = ContextVar("forwarded_request_id", default=None)
"""In a handler of the child, the number by which the agent knows the request."""
METRICS_PATH: Final = "/metrics"
_LENGTH_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class Role:
    """The facts that permit actions; see `AgentContext`. The default permits none."""

    serves_writes: bool = False
    serves_reads: bool = False
    enforces_limits: bool = False
    is_policy_current: bool = False
    is_upstream: bool = False
    """True on the primary, and on the relay of a standby region."""
    is_unused: bool = False
    """True while the cluster is idle and has no clients."""


@dataclass(frozen=True, slots=True, repr=False)
class ServerAccess:
    """The attributes of the agent's `Instance` that change, for example with a reload."""

    postmaster_pid: int | None
    settings: PostgresSettings
    installation: Installation
    password: Secret
    cluster_config: ClusterConfig
    node_parameters: dict[str, str]

    @classmethod
    def from_instance(cls, instance: Instance) -> ServerAccess:
        return cls(
            instance.postmaster_pid if instance.running else None,
            instance.settings,
            instance.installation,
            Secret(instance.password),
            instance.configuration.cluster_config,
            instance.configuration.node_parameters,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentState:
    """The agent's knowledge after its latest decision."""

    epoch: int
    role: Role
    policy: Policy
    topology: ClusterTopology
    nodes: tuple[NodeRecord, ...]
    leader: NodeRecord | None
    server: ServerAccess
    is_short_of_resources: bool
    cluster_state: ClusterState | None
    shared: Mapping[type, object]
    """The values of `NodeAssembly.shared`."""


BackgroundReport = Mapping[str, object]
"""The child's fields of the `NodeReport`. Their publication is also the child's heartbeat."""


@dataclass(frozen=True, slots=True)
class Call:
    """A request that the agent answers with a `Reply`."""

    id: int
    request: object
    origin: int | None
    """The `FORWARDED_REQUEST_ID` of the caller."""


@dataclass(frozen=True, slots=True)
class CancelCall:
    """The end of the caller's interest in a `Call`."""

    id: int


@dataclass(frozen=True, slots=True)
class Reply:
    """The result of a `Call`."""

    id: int
    value: object = None
    error: HoldfastError | None = None


@dataclass(frozen=True, slots=True)
class RecordEvent:
    """A call of `EventLog.record`."""

    kind: str
    epoch: int
    rule: str | None = None
    detail: dict[str, JsonValue] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ReplaceFindings:
    """A call of `HealthFindings.replace`."""

    check: str
    findings: tuple[Finding, ...]


ChildMessage = Call | CancelCall | RecordEvent | ReplaceFindings


@dataclass(frozen=True, slots=True)
class ChildResources:
    """The objects that a child inherits."""

    state: SharedValue[AgentState]
    report: SharedValue[BackgroundReport]
    messages: socket.socket
    listener: socket.socket
    """Receives the HTTP requests that the agent has authorized."""


class MessageStream[SentT, ReceivedT]:
    """Messages on one end of a socket pair, to which no other process has access."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer

    def send(self, message: SentT) -> None:
        """Queue a message without waiting for the other process."""
        content = pickle.dumps(message)
        self.writer.write(len(content).to_bytes(_LENGTH_BYTES) + content)

    async def receive(self) -> ReceivedT | None:
        """Return the next message, or None once the other end is closed."""
        try:
            length = int.from_bytes(await self._reader.readexactly(_LENGTH_BYTES))
            message: ReceivedT = pickle.loads(await self._reader.readexactly(length))
        except asyncio.IncompleteReadError, ConnectionError:
            return None
        return message
