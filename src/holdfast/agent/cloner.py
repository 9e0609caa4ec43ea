"""The checks before a clone, and the copy that is made beside a running server (`holdfast.ha.cloning`)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from holdfast.agent.dependencies import LocalServer
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import CopyFailedError, CopySpaceError, PostgresError
from holdfast.core.model.server_view import Upstream
from holdfast.ha import cloning
from holdfast.postgres.rejoin import Installer, ProgressCallback


class Cloner:
    """The clones of one node. A *staged* copy is made while the server keeps running, and is installed later.

    The methods raise `HoldfastError`, and `CopyFailedError` if the copy has failed although the source is available.
    """

    def __init__(self, server: LocalServer, progress: ProgressCallback) -> None:
        self._server = server
        self._progress = progress
        self._task: asyncio.Task[None] | None = None
        self._install: Installer | None = None
        self._has_lacked_space = False

    @property
    def is_staged(self) -> bool:
        """True if a complete copy waits for `clone`."""
        return self._install is not None

    @property
    def is_active(self) -> bool:
        """True from `stage` until the copy has been removed."""
        return self._task is not None and not self._task.done()

    async def check(self, source: Upstream) -> None:
        """Raise `PostgresError` unless the source and the local volumes have what a copy needs."""
        try:
            resources = await self._server.measure_clone(source)
        except PostgresError:
            if self._server.get_postmaster_id() is not None:
                raise
            return  # nothing is at risk, and the source may accept replication connections only
        if self._server.get_system_identifier() is None and not self._has_lacked_space:
            resources = resources.without_volumes()  # only an attempt shows what a compressing file system can hold
        if (obstacle := cloning.find_clone_obstacle(source.node, resources)) is not None:
            raise PostgresError(obstacle)

    def stage(
        self, source: Upstream, on_begun: Callable[[], None], on_staged: Callable[[], None]
    ) -> asyncio.Task[None]:
        """Return the task that checks, copies, and keeps the copy until `discard`."""

        async def keep() -> None:
            await self.check(source)
            on_begun()
            async with self._classify_failure(source), self._server.stage_clone(source, self._progress) as install:
                self._install = install
                on_staged()
                await asyncio.Future()

        self._task = asyncio.create_task(keep())
        return self._task

    def discard(self) -> None:
        """Begin to remove the staged copy, if there is one. That can take long, and nothing else must wait for it."""
        self._install = None
        if self._task is not None and not self._task.cancelling():
            self._task.cancel()

    async def close(self) -> None:
        self.discard()
        if self._task is not None:
            await asyncio.wait((self._task,))

    async def clone(self, source: Upstream, member: Member) -> None:
        """Replace the files of the stopped server with the staged copy, or else with a new one."""
        try:
            async with self._classify_failure(source):
                if self._install is not None:
                    await self._install(member)
                else:
                    await self._server.clone(source, member, self._progress)
        finally:
            await self.close()  # the next start would remove the old files concurrently
        self._has_lacked_space = False

    @contextlib.asynccontextmanager
    async def _classify_failure(self, source: Upstream) -> AsyncIterator[None]:
        """Turn a `CopyFailedError` into a `PostgresError`, which is retried, if the source has become unavailable."""
        try:
            yield
        except CopyFailedError as error:
            self._has_lacked_space |= isinstance(error, CopySpaceError)
            try:
                await self._server.check_upstream(source, needs_slot=False)
            except PostgresError:
                raise PostgresError(str(error)) from error
            raise
