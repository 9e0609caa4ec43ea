"""Service that restarts this host's etcd member if it hangs while the others work. etcd has no watchdog of its own."""

import asyncio
import contextlib
from collections.abc import Callable

import aiohttp
import psutil
import structlog

from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.config.timeouts import HUNG_PROCESS_S
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.dcs.interface import Dcs
from holdfast.dcs.local_member import LocalMember, find_local_member, find_process
from holdfast.system import schedule
from holdfast.system.security.http_client import create_session
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

DCS_MEMBER_CHECK_INTERVAL_S = 10.0


class DcsMemberWatchdog:
    """The service of an agent or witness, which has the member's user. It kills the process, and systemd starts it."""

    def __init__(self, settings: NodeSettings | WitnessSettings, dcs: Dcs, is_paused: Callable[[], bool]) -> None:
        self._settings = settings
        self._dcs = dcs
        self._is_paused = is_paused
        self._process: psutil.Process | None = None
        """The process that has responded. One that is still starting may take any time."""

    async def run(self) -> None:
        if not self._settings.dcs.managed:
            return
        async with create_session(self._settings.tls, aiohttp.ClientTimeout()) as session:
            async for _ in schedule.every(DCS_MEMBER_CHECK_INTERVAL_S, immediately=True):
                try:
                    if local := await asyncio.to_thread(find_local_member, self._settings.dcs):
                        await self._check(session, local)
                except (HoldfastError, aiohttp.ClientError, OSError, psutil.Error) as error:
                    log.debug("dcs.member_not_checked", reason=str(error))

    async def _check(self, session: aiohttp.ClientSession, local: LocalMember) -> None:
        if await self._is_responsive(session, local):
            if self._process is None or not self._process.is_running():
                self._process = await asyncio.to_thread(find_process, local.client_url)
            return
        # A linearizable read proves that the other members have a quorum.
        await self._dcs.get(DcsKeys(self._settings.cluster.name).cluster_state)
        if self._process is not None and not self._is_paused():
            self._process.kill()
            log.warning("dcs.member_killed", reason=f"it did not respond for {HUNG_PROCESS_S} s")

    async def _is_responsive(self, session: aiohttp.ClientSession, local: LocalMember) -> bool:
        """Request a page that needs neither a quorum nor the disk. Any error but a timeout is raised."""
        with contextlib.suppress(TimeoutError):
            async with Wait(HUNG_PROCESS_S, self._list_threads):
                while True:
                    # Several attempts, because asyncio limits a TLS handshake, and one connection can be lost.
                    with contextlib.suppress(TimeoutError):
                        async with (
                            asyncio.timeout(HUNG_PROCESS_S / 2),
                            session.get(f"{local.client_url}/version") as page,
                        ):
                            await page.read()
                        return True
        return False

    def _list_threads(self) -> list[int]:
        with contextlib.suppress(psutil.Error):
            if self._process is not None:
                return [thread.id for thread in self._process.threads()]
        return []
