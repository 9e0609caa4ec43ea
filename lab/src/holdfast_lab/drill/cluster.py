"""Interface through which a drill accesses the cluster under test."""

from collections.abc import Mapping
from typing import Protocol

from holdfast.core.model.cluster_state import ClusterState, NodeRecord
from holdfast.core.model.event import Event


class ClusterUnderTest(Protocol):
    """A cluster whose processes a drill may kill. Methods that read the DCS raise `DcsUnavailableError`."""

    @property
    def name(self) -> str: ...

    @property
    def nodes(self) -> tuple[str, ...]: ...

    @property
    def settings_hash(self) -> str:
        """``sha256:…`` of all effective settings. Runs are comparable only if it is equal."""
        ...

    @property
    def postgresql_version(self) -> str: ...

    @property
    def etcd_version(self) -> str: ...

    @property
    def write_dsn(self) -> str:
        """Connection string of the proxy's read-write port."""
        ...

    @property
    def read_dsn(self) -> str:
        """Connection string of the proxy's read-only port."""
        ...

    async def read_cluster_state(self) -> ClusterState | None: ...

    async def node_records(self) -> Mapping[str, NodeRecord]: ...

    async def events(self) -> tuple[Event, ...]:
        """Return the entire event log, oldest first."""
        ...

    async def wait_until_healthy(self, deadline_s: float) -> bool:
        """Wait until a primary is writable and all other nodes stream from it as members. Return False on timeout."""
        ...

    async def kill_postgres(self, node: str) -> float:
        """Send SIGKILL to all PostgreSQL processes of a node and return the time in Unix milliseconds."""
        ...

    async def reader_dsn(self, node: str) -> str:
        """Return a connection string for reading the workload's tables on a node, bypassing the proxy."""
        ...

    async def direct_dsn(self, node: str) -> str:
        """Return a connection string that bypasses the proxy, for a role that may run CHECKPOINT."""
        ...
