"""The state that an agent must keep across restarts and power failures (docs/internals/protocol.md).

The promised epoch is on disk before the node publishes its end of WAL in an election. Otherwise, after a restart, its
standby could confirm commits of the former primary that the new one lacks. A node that has lost this state becomes a
new incarnation, on which no earlier commit relies.
"""

import secrets
import uuid
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from pydantic import ValidationError

from holdfast.core.model.cluster_state import ClusterStateVersion, Membership
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.json_record import StrictRecord, find_unknown_field, get_adapter
from holdfast.system.account import OsUser
from holdfast.system.disk import DiskExecutor
from holdfast.system.file_status import path_exists
from holdfast.system.files import write_durably

STATE_FILE = "promise.json"
RELEASED_FILE = "released"
"""Marker that `holdfast cluster release` leaves in the state directory. An agent would stop the released server."""
PERSISTENT_STATE_FORMAT = 2
"""Version of everything that an agent stores."""


@dataclass(frozen=True, slots=True)
class PersistentState(StrictRecord):
    """The promised epoch (the highest joined), its cluster, and the incarnation of the data directory.

    ``incarnation`` is None while there is no valid data directory. ``generation`` is that of the newest cluster state
    of this epoch that was persisted, and ``membership`` has the voters of the newest one of any epoch.
    """

    cluster: str
    cluster_id: str
    epoch: int
    incarnation: str | None
    generation: int = 0
    format: int = PERSISTENT_STATE_FORMAT
    membership: Membership | None = None
    replaced_incarnation: str | None = None
    """The incarnation of the data directory that a clone or rewind in progress will replace."""
    first_epoch: int = 1
    """The epoch with which this node creates the cluster: the timeline of its data directory, after a restore."""
    first_entries: tuple[tuple[str, str], ...] = ()
    """Restored DCS values, by key below the cluster's prefix, that this node writes before it creates the cluster."""
    verified_postmaster: str | None = None
    """The ID of the last postmaster whose WAL was verified. It never matches a server that was started later."""


class IdGenerator:
    """A source of unique identifiers; the simulator substitutes a deterministic one."""

    def new_incarnation(self) -> str:
        return secrets.token_hex(4)

    def new_cluster_id(self) -> str:
        return str(uuid.uuid4())


class PersistentStateStore(ABC):
    """The current `PersistentState` and its updates. Subclasses provide the storage."""

    current: PersistentState | None = None

    @abstractmethod
    def load(self, cluster: str) -> None:
        """Load the saved state, if any. Raises ConfigurationError if it cannot be used for ``cluster``."""

    @abstractmethod
    async def save(self, state: PersistentState) -> None:
        """Store ``state`` durably, then make it current. Raises PostgresError if the disk times out."""

    async def advance_epoch(self, epoch: int) -> None:
        """Promise never to follow a leader of a lower epoch again."""
        if self.current is None:
            raise ConfigurationError("node.state_dir: could not advance the epoch: no state has been saved yet")
        if epoch > self.current.epoch:
            await self.save(replace(self.current, epoch=epoch, generation=0, first_entries=()))

    async def advance_version(self, version: ClusterStateVersion, membership: Membership | None = None) -> None:
        """Reject cluster states older than ``version`` from now on, including after a restart."""
        if self.current is not None and version > (self.current.epoch, self.current.generation):
            epoch, generation = version
            await self.save(replace(self.current, epoch=epoch, generation=generation, membership=membership))

    async def set_incarnation(self, incarnation: str | None, *, replaces: str | None = None) -> None:
        """Store the data directory's incarnation. Give ``replaces`` before a rewind, and omit it when that ends."""
        state = self.current
        if state is not None and (state.incarnation != incarnation or state.replaced_incarnation != replaces):
            await self.save(replace(state, incarnation=incarnation, replaced_incarnation=replaces))


class PersistentStateFile(PersistentStateStore):
    """The persistent state in a file of ``node.state_dir``."""

    def __init__(self, state_dir: Path, disk: DiskExecutor, deadline_ms: int, owner: OsUser | None = None) -> None:
        self._owner = owner
        self._path = state_dir / STATE_FILE
        self._disk = disk
        self._deadline_ms = deadline_ms

    def load(self, cluster: str) -> None:
        if path_exists(marker := self._path.with_name(RELEASED_FILE)):
            raise ConfigurationError(
                f"this node was released ({marker} exists): disable the agent's service, or run `holdfast adopt`"
            )
        try:
            raw = self._path.read_bytes()
        except FileNotFoundError:
            return
        try:
            state = get_adapter(PersistentState).validate_json(raw)
        except ValidationError as error:
            if name := find_unknown_field(error):
                raise ConfigurationError(
                    f"node.state_dir: {self._path} has the unknown field {name!r}: use the version that wrote it"
                ) from error
            raise ConfigurationError(
                f"node.state_dir: {self._path} is damaged ({error.errors()[0]['msg']}); if it cannot be restored, "
                "remove it together with the data directory, and the node will be cloned again"
            ) from error
        if state.format != PERSISTENT_STATE_FORMAT:
            raise ConfigurationError(
                f"node.state_dir: {self._path} has state format {state.format}, but this version requires "
                f"format {PERSISTENT_STATE_FORMAT}. No files were changed. Use the version that wrote it"
            )
        if state.cluster != cluster:
            raise ConfigurationError(
                f"node.state_dir: {self._path} belongs to cluster {state.cluster!r}, but cluster.name is {cluster!r}: "
                "use a separate state_dir for this node"
            )
        self.current = state

    async def save(self, state: PersistentState) -> None:
        # The executor rejects a call while an earlier one hangs, so a slow write cannot overwrite a later one.
        write = partial(write_durably, self._path, state.to_json(), self._owner)
        await self._disk.call("state", write, self._deadline_ms)
        self.current = state
