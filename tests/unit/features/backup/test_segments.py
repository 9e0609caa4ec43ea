"""Complete segments of a running server, their installation on a standby, and their transfer between agents."""

import struct
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as HttpServer

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.api_version import VERSION_HEADERS
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.backup.segments import (
    LocalWal,
    SegmentFetcher,
    build_segment_route,
    holds_segment,
    install_segment,
)
from holdfast.system.security.tokens import Tokens
from tests.support.features.backup.history import ARCHIVE, SIZE, at, name


def render(number: int) -> bytes:
    return struct.pack("=8xQ", at(number)).ljust(SIZE, b"x")


def build_wal(directory: Path, end_lsn: int, contents: dict[int, bytes]) -> LocalWal:
    directory.mkdir(exist_ok=True)
    for number, content in contents.items():
        (directory / ARCHIVE.get_segment_name(number)).write_bytes(content)
    return LocalWal(directory, WalPosition(3, Lsn(end_lsn)), ARCHIVE.switches, SIZE)


@pytest.mark.parametrize(("end_lsn", "last"), [(at(8) - 1, 6), (at(8), 7)])
def test_complete_segments_are_on_the_history_and_written_to_their_end(tmp_path: Path, end_lsn: int, last: int) -> None:
    complete = set(filter(build_wal(tmp_path, end_lsn, {}).is_complete, ARCHIVE.segments))
    assert complete == {name(1 if number < 5 else 3, number) for number in range(1, last + 1)}


@pytest.mark.parametrize("third", [None, render(2), render(3)[:-1]], ids=["removed", "recycled", "short"])
def test_oldest_lsn_is_that_of_the_last_run_of_genuine_segments(tmp_path: Path, third: bytes | None) -> None:
    contents = {number: render(number) for number in (2, 4, 5, 6)} | ({3: third} if third else {})
    wal = build_wal(tmp_path, at(7.5), contents)
    assert [wal.find_oldest_lsn(limit) for limit in (0, at(4.5), at(6))] == [at(4), at(4.5), at(6)]


@pytest.mark.parametrize("exists", [False, True])
def test_segment_is_installed_without_replacing_an_open_file(tmp_path: Path, exists: bool) -> None:
    source = tmp_path / name(3, 7)
    source.write_bytes(render(7))
    wal_dir = build_wal(tmp_path / "pg_wal", 0, {7: b"part"} if exists else {}).directory
    inodes = [path.stat().st_ino for path in wal_dir.iterdir()]
    install_segment(source, wal_dir, None)
    (installed,) = wal_dir.iterdir()
    assert (installed.name, installed.read_bytes()) == (source.name, render(7))
    assert inodes in ([], [installed.stat().st_ino])


def test_segment_is_not_written_through_a_link(tmp_path: Path) -> None:
    source = tmp_path / name(3, 7)
    source.write_bytes(render(7))
    (tmp_path / "pg_wal").mkdir()
    (tmp_path / "other").touch()
    (tmp_path / "pg_wal" / source.name).symlink_to(tmp_path / "other")
    with pytest.raises(OSError, match="symbolic links"):
        install_segment(source, tmp_path / "pg_wal", None)


async def test_segment_comes_from_the_first_peer_with_a_valid_copy_and_silent_peers_are_named(tmp_path: Path) -> None:
    async def add_version(request: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(VERSION_HEADERS)

    async def serve(wal: LocalWal | None) -> str:
        route = build_segment_route(lambda: wal)
        application = web.Application()
        application.router.add_get(f"/v1{route.path}", route.handler)
        application.on_response_prepare.append(add_version)
        return str((await stack.enter_async_context(HttpServer(application))).make_url("")).rstrip("/")

    async with AsyncExitStack() as stack:
        peers = {
            "behind": await serve(build_wal(tmp_path / "behind", at(7.5), {7: render(7)})),
            "stopped": await serve(None),
            "recycled": await serve(build_wal(tmp_path / "recycled", at(9), {7: render(2)})),
        }
        fetcher = SegmentFetcher(Mock(tls=None, timeouts=Timeouts()), Tokens("token"), lambda: peers)
        target = tmp_path / name(3, 7)
        assert await fetcher.fetch(target, lambda path: holds_segment(path, at(7), SIZE)) == ["stopped"]
        assert await fetcher.fetch(tmp_path / "invalid", lambda _: True) == ["stopped"]
        peers["good"] = await serve(build_wal(tmp_path / "good", at(8), {7: render(7)}))
        assert await fetcher.fetch(target, lambda path: holds_segment(path, at(7), SIZE)) is None
        assert target.read_bytes() == render(7)
