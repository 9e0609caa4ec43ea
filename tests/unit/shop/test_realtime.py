"""The parts of the shop's real-time features and of their drills that need no server."""

import asyncio
import contextlib
from collections.abc import Iterable

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from starlette.exceptions import HTTPException

from shop import positions, waiting_room
from shop.polling import Poller
from shop.stream_client import FIRST_WINDOW_S, MAX_WINDOW_S, follow, jittered_delay_s
from shop_drills.events import peak_per_second
from shop_drills.waiting_room import peak_rate


async def test_poller_repeats_a_failed_step_without_another_wake() -> None:
    results = [True, OSError("first"), True, OSError("second")]

    async def step() -> bool:
        if isinstance(result := results.pop(0), OSError):
            raise result
        return True

    poller = Poller(step, 0)
    poller.wake()
    for message in ("first", "second"):
        with pytest.raises(OSError, match=message):
            async with asyncio.timeout(20):
                await poller.run()


async def test_position_reported_during_a_flush_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    def at(time_ms: int) -> positions.Position:
        return positions.Position(region="north", latitude=0, longitude=0, recorded_at_ms=time_ms)

    written: list[tuple[int, int]] = []

    async def write(batch: Iterable[tuple[int, positions.Position]]) -> None:
        written.extend((courier, position.recorded_at_ms) for courier, position in batch)
        positions.coalesce(1, at(4))

    monkeypatch.setattr(positions, "write", write)
    for time_ms in (1, 3, 2):
        positions.coalesce(1, at(time_ms))
    assert await positions.flush()
    assert not await positions.flush()
    assert written == [(1, 3), (1, 4)]


def test_token_is_valid_only_for_its_customer_kind_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    ticket = waiting_room.sign("ticket", "a", 7)
    assert waiting_room.verify("ticket", "a", ticket) == 7
    for kind, customer, token in (("pass", "a", ticket), ("ticket", "b", ticket), ("ticket", "a", "OA" + ticket[2:])):
        with pytest.raises(HTTPException, match=f"invalid_{kind}"):
            waiting_room.verify(kind, customer, token)
    monkeypatch.setitem(waiting_room.MAX_AGE_S, "ticket", -1)
    with pytest.raises(HTTPException):
        waiting_room.verify("ticket", "a", ticket)


async def test_client_resumes_after_its_last_event_until_it_is_rejected() -> None:
    cursors: list[int] = []
    failures: list[int] = []

    async def serve(request: web.Request) -> web.StreamResponse:
        cursors.append(after := int(request.query["after"]))
        if status := {2: 503, 4: 403}.get(len(cursors)):
            return web.Response(status=status)
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.send_json([{"sequence": after + 1}, {"sequence": after + 2}])
        return socket

    def delay_s(count: int) -> float:
        failures.append(count)
        return 0

    app, received = web.Application(), []
    app.router.add_get("/", serve)
    async with TestServer(app) as server, aiohttp.ClientSession() as http:
        with contextlib.suppress(aiohttp.WSServerHandshakeError):
            async for event in follow(http, str(server.make_url("/")), delay_s=delay_s):
                received.append(event["sequence"])
    assert (received, cursors, failures) == ([1, 2, 3, 4], [0, 2, 2, 4], [0, 1, 0])


def test_reconnection_delay_is_bounded() -> None:
    assert 0 <= jittered_delay_s(0) <= FIRST_WINDOW_S
    assert 0 <= jittered_delay_s(5000) <= MAX_WINDOW_S


def test_peaks_are_found_in_any_window() -> None:
    assert peak_per_second([0, 0.9, 1.1, 1.2, 1.9]) == 3
    assert peak_rate([(0, 100), (1, 0), (4, 10), (5.5, 60), (20, 500)]) == 12
