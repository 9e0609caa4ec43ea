"""The first holder in ``shop-lease-expiry``: the steps of a settlement, with a pause before it writes."""

import contextlib
import sys
from datetime import date

from aiohttp import web

from holdfast_client import PRIMARY, Lease, LeaseLost
from shop import settlement
from shop.storage import StaleToken

_routes = web.RouteTableDef()
_paused: dict[date, tuple[contextlib.AsyncExitStack, Lease, settlement.Report]] = {}


@_routes.post("/prepare/{day}")
async def _prepare(request: web.Request) -> web.Response:
    day = date.fromisoformat(request.match_info["day"])
    stack = contextlib.AsyncExitStack()
    lease = await stack.enter_async_context(settlement.lease_day(day))
    _paused[day] = stack, lease, await settlement.prepare_report(day, after=PRIMARY)
    return web.json_response({"token": tuple(lease.token)})


@_routes.post("/write/{day}")
async def _write(request: web.Request) -> web.Response:
    """Attempt both writes, whatever the result of the first."""
    day = date.fromisoformat(request.match_info["day"])
    stack, lease, report = _paused.pop(day)
    with contextlib.suppress(LeaseLost):
        await settlement.record(day, report, lease)
    with contextlib.suppress(StaleToken):
        await settlement.publish(day, report, lease)
    with contextlib.suppress(LeaseLost):
        await stack.aclose()
    return web.Response()


if __name__ == "__main__":
    app = web.Application()
    app.add_routes(_routes)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]))
