"""Courier positions: a process keeps only each courier's latest, and writes them with one command per region."""

import json
from collections.abc import Iterable
from typing import Literal

from pydantic import BaseModel, Field
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from shop.bodies import parse_body
from shop.context import valkey
from shop.dispatch import courier_of
from shop.polling import Poller
from shop.settings import enabled

FLUSH_INTERVAL_S = 1


class Position(BaseModel):
    """A courier's report. Its time is compared only with other reports from the same device."""

    region: Literal["north", "east", "south", "west"]
    latitude: float = Field(ge=-90, le=90)
    longitude: float = Field(ge=-180, le=180)
    recorded_at_ms: int = Field(ge=0, lt=2**53)


_latest: dict[int, Position] = {}
"""The positions that have not been written yet, by courier."""

# Another process may already have written a later position.
_WRITE_NEWER = """
    for i = 1, #ARGV, 2 do
        local stored = redis.call('HGET', KEYS[1], ARGV[i])
        if not stored or cjson.decode(stored).recorded_at_ms < cjson.decode(ARGV[i + 1]).recorded_at_ms then
            redis.call('HSET', KEYS[1], ARGV[i], ARGV[i + 1])
        end
    end
"""


def coalesce(courier: int, position: Position) -> None:
    if courier not in _latest or _latest[courier].recorded_at_ms < position.recorded_at_ms:
        _latest[courier] = position


async def write(positions: Iterable[tuple[int, Position]]) -> None:
    """Write positions in one round trip. Each region has its own key, so regions can move to separate servers."""
    regions: dict[str, list[str]] = {}
    for courier, position in positions:
        regions.setdefault(position.region, []).extend((str(courier), position.model_dump_json()))
    async with valkey.pipeline(transaction=False) as pipeline:
        for region, fields in regions.items():
            pipeline.eval(_WRITE_NEWER, 1, f"positions:{region}", *fields)
        await pipeline.execute()


async def flush() -> bool:
    """Write the waiting positions. While Valkey is down they keep being replaced, so no backlog forms."""
    batch = dict(_latest)
    await write(batch.items())
    for courier, position in batch.items():
        if _latest[courier] is position:
            del _latest[courier]
    return bool(_latest)


async def report_position(request: Request) -> Response:
    courier = courier_of(request)
    position = await parse_body(request, Position)
    if enabled("coalesced_positions"):
        coalesce(courier, position)
        flusher.wake()
    else:
        await valkey.hset(f"positions:{position.region}", str(courier), position.model_dump_json())
    return Response(status_code=202)


async def list_positions(request: Request) -> Response:
    stored = await valkey.hgetall(f"positions:{request.path_params['region']}")
    return JSONResponse({int(courier): json.loads(position) for courier, position in stored.items()})


flusher = Poller(flush, FLUSH_INTERVAL_S)
background = [flusher.run]
routes = [
    Route("/couriers/{courier:int}/position", report_position, methods=["PUT"]),
    Route("/regions/{region}/positions", list_positions),
]
