"""Complete WAL segments of a history, and their transfer between agents."""

import asyncio
import os
import re
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import aiohttp
from aiohttp import web

from holdfast.api.agent_client import AgentClient
from holdfast.api.service import ServiceRoute, build_file_handler
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import FileAbsentError, HoldfastError
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.features.backup import routes
from holdfast.features.backup.types import SEGMENT_PATH
from holdfast.postgres.wal.timelines import find_timeline_at, format_segment_name, parse_segment_number
from holdfast.system.account import OsUser
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.file_status import path_exists
from holdfast.system.files import sync_directory, write_atomically
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens

_NAME_PATTERN = r"[0-9A-F]{24}"
_PAGE_ADDRESS = struct.Struct("=8xQ")
"""``xlp_pageaddr`` of ``XLogPageHeaderData``."""


@dataclass(frozen=True, slots=True)
class LocalWal:
    """The WAL of a running server, which ends at ``end``."""

    directory: Path
    end: WalPosition
    history: TimelineHistory
    segment_bytes: int

    def name_segment(self, start_lsn: int) -> str:
        """Return the name of a segment. One that contains a timeline switch belongs to the later timeline."""
        timeline = find_timeline_at(Lsn(start_lsn + self.segment_bytes), self.end.timeline, self.history)
        return format_segment_name(timeline, start_lsn, self.segment_bytes)

    def is_complete(self, name: str) -> bool:
        """Return whether a segment is on this history and was written to its end. The file may have been removed."""
        start_lsn = parse_segment_number(name, self.segment_bytes) * self.segment_bytes
        return start_lsn + self.segment_bytes <= self.end.lsn and self.name_segment(start_lsn) == name

    def find_oldest_lsn(self, limit_lsn: int) -> Lsn:
        """Return the start of the consecutive segments that lead up to ``end``, but at least ``limit_lsn``. Blocks."""
        size = self.segment_bytes
        lsn = self.end.lsn - self.end.lsn % size
        while lsn > limit_lsn and holds_segment(self.directory / self.name_segment(lsn - size), lsn - size, size):
            lsn -= size
        return Lsn(max(lsn, limit_lsn))


def install_segment(source: Path, wal_dir: Path, owner: OsUser | None) -> None:
    """Copy a complete segment into the ``pg_wal`` of a running standby. Blocks.

    An existing file is completed in place. A walsender that has it open would not notice a replacement, and a
    walreceiver can only write the same bytes.
    """
    content = source.read_bytes()
    temporary = wal_dir / "xlogtemp.holdfast"
    try:
        if not path_exists(wal_dir / source.name):
            write_atomically(temporary, content, owner, synced=True)
            with suppress(FileExistsError):
                os.link(temporary, wal_dir / source.name, follow_symlinks=False)
                sync_directory(wal_dir)
                return
    finally:
        temporary.unlink(missing_ok=True)
    with os.fdopen(os.open(wal_dir / source.name, os.O_WRONLY | os.O_NOFOLLOW | os.O_DSYNC), "wb") as file:
        file.write(content)


def holds_segment(path: Path, start_lsn: int, segment_bytes: int) -> bool:
    """Return whether a file exists and has the size and first page of a segment, unlike a recycled file. Blocks."""
    try:
        with path.open("rb") as file:
            header = file.read(_PAGE_ADDRESS.size)
            size = file.seek(0, 2)
    except FileNotFoundError:
        return False
    return size == segment_bytes and _PAGE_ADDRESS.unpack(header) == (start_lsn,)


def build_segment_route(find_wal: Callable[[], LocalWal | None]) -> ServiceRoute:
    """Return the route that sends a complete segment.

    The name, which the primary takes from the committed history, identifies the content: a timeline has one writer.
    """

    async def handle(request: web.Request) -> web.StreamResponse:
        name = request.query.get("name", "")
        wal = find_wal()
        if wal is None:
            raise web.HTTPServiceUnavailable(text="the server is not running")
        if not re.fullmatch(_NAME_PATTERN, name) or not wal.is_complete(name):
            raise web.HTTPNotFound(text=FileAbsentError.TEXT)
        return await build_file_handler(wal.directory, _NAME_PATTERN)(request)

    return routes.GET_SEGMENT.bind(handle)


@dataclass(frozen=True, slots=True)
class SegmentFetcher:
    """Client for the segments of the other data nodes, whose API URLs ``list_peers`` returns by name."""

    settings: NodeSettings
    tokens: Tokens
    list_peers: Callable[[], Mapping[str, str]]

    async def fetch(self, target: Path, is_valid: Callable[[Path], bool]) -> list[str] | None:
        """Download the segment that ``target`` names. Return None on success, else the nodes that could not tell.

        Raises `OSError` if the file cannot be written.
        """
        undecided = []
        timeout = aiohttp.ClientTimeout(total=self.settings.timeouts.hang_timeout_ms / 1000)
        async with create_session(self.settings.tls, timeout) as session:
            for node, url in self.list_peers().items():
                try:
                    client = AgentClient(session, url, self.tokens.headers)
                    with await run_on_disk_thread(lambda: target.open("wb")) as file:
                        async for chunk in client.download(SEGMENT_PATH, target.name):
                            await asyncio.to_thread(file.write, chunk)
                except FileAbsentError:
                    continue
                except HoldfastError:
                    undecided.append(node)
                    continue
                if await run_on_disk_thread(partial(is_valid, target)):
                    return None
        return undecided
