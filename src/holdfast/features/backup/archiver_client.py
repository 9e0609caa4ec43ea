"""Access to the agent's `Archiver` from the background process, which runs the backup jobs."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.errors import BackupError
from holdfast.core.model.lsn import TimelineHistory
from holdfast.core.model.retention import RetentionSetting
from holdfast.features.backup.archiver import ArchiverView
from holdfast.features.backup.cluster_choice import choose_version
from holdfast.features.backup.repository import Repository, list_clusters, open_repository
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.types import ClusterIdentity, RepositoryRecord


@dataclass(frozen=True, slots=True)
class EnableArchiving:
    """A call of `Archiver.enable`."""

    repository: int


@dataclass(frozen=True, slots=True)
class WaitForArchive:
    """A call of `Archiver.wait_until_archived`."""

    repository: int
    lsn: int


@dataclass(frozen=True, slots=True)
class SetDumping:
    """A switch of the hot_standby_feedback that a dump needs, because only the agent writes the configuration."""

    is_dumping: bool


@dataclass(frozen=True, slots=True)
class SharedState:
    """What the backup jobs read from the agent's process. See `DcsCache` for the last two fields."""

    archivers: tuple[ArchiverView, ...]
    retention: RetentionSetting
    backed_up_changes: int


class ArchiverClient:
    """The archiver of repository ``number``. The methods behave and raise like those of `Archiver`."""

    def __init__(
        self,
        settings: NodeSettings,
        number: int,
        get_view: Callable[[], ArchiverView],
        call: Callable[[EnableArchiving | WaitForArchive], Awaitable[object]],
    ) -> None:
        self.number = number
        self._settings = settings
        self._get_view = get_view
        self._call = call
        self._repository: Repository | None = None
        self._opened_for: object = None
        self._lock = asyncio.Lock()

    @property
    def is_enabled(self) -> bool:
        return self._get_view().is_enabled

    @property
    def is_standby_region(self) -> bool:
        return self._get_view().is_standby_region

    @property
    def state(self) -> ArchiveState | None:
        return self._get_view().state

    def find_history(self, timeline: int) -> TimelineHistory | None:
        """Return the server's timeline history, or None unless it is running on ``timeline``."""
        view = self._get_view()
        return view.history if view.timeline == timeline else None

    async def enable(self) -> Repository:
        await self._call(EnableArchiving(self.number))
        return await self.get_repository()

    async def wait_until_archived(self, lsn: int) -> ArchiveState:
        state = await self._call(WaitForArchive(self.number, lsn))
        assert isinstance(state, ArchiveState)
        return state

    async def get_repository(self) -> Repository:
        async with self._lock:
            view = self._get_view()
            # A repository that was emptied and recreated has another key.
            if self._repository is None or (view.record, view.major) != self._opened_for:
                self._repository = await self.open_repository()
                self._opened_for = view.record, view.major
            return self._repository

    async def open_repository(self) -> Repository:
        settings = self._settings
        view = self._get_view()
        if not view.cluster_id:
            raise BackupError(f"{settings.node.name} has not joined a cluster yet: check `holdfast status`")
        selected = settings.get(BackupSettings).select(self.number)
        return await open_repository(selected, settings.cluster.name, view.cluster_id, view.work_dir, view.major)

    async def list_versions(self) -> list[RepositoryRecord]:
        """Return the cluster's parts of the repository, from the oldest version of PostgreSQL to the newest."""
        cluster_id = self._get_view().cluster_id
        records = await list_clusters(self._settings.get(BackupSettings).select(self.number), cluster_id)
        return sorted((r for r in records if r.cluster.base_id == cluster_id), key=lambda record: record.cluster.major)

    async def open_version(self, cluster: ClusterIdentity) -> Repository:
        """Open one of the parts that `list_versions` returns."""
        selected = self._settings.get(BackupSettings).select(self.number)
        return await open_repository(selected, cluster.name, cluster.cluster_id, self._get_view().work_dir)

    async def open_for(self, time_ms: float | None, label: str | None) -> Repository:
        """Like `open_repository`, but open an earlier version's part if it has that Unix time or that backup."""
        if time_ms is None and label is None:
            return await self.open_repository()
        versions = await self.list_versions()
        if not versions:
            return await self.open_repository()
        selected = self._settings.get(BackupSettings).select(self.number)
        return await self.open_version(await choose_version(selected, versions, time_ms, label))
