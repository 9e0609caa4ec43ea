"""The web application: the modules' routes behind the client library's middleware."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable

import stamina
from redis import RedisError
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client.asgi import ASGIMiddleware
from shop import context
from shop.modules import collect
from shop.settings import enabled, settings

MAX_BODY_BYTES = 1 << 20
RESTART_DELAY_S = 1


async def show_health(request: Request) -> Response:
    """Answer without using the database: a failover must not make a load balancer remove every process."""
    return JSONResponse({"status": "ok"})


async def show_counters(request: Request) -> Response:
    numbers = dict(context.counters)
    for statistics in collect("statistics"):
        numbers |= statistics()
    return JSONResponse(numbers)


async def show_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    return JSONResponse({"status": error.status_code, "code": error.detail}, error.status_code, error.headers)


async def show_valkey_error(request: Request, error: Exception) -> Response:
    return await show_error(request, HTTPException(503, "valkey_unavailable", {"Retry-After": "1"}))


async def supervise(task: Callable[[], Awaitable[None]]) -> None:
    """Run a background task until it returns, and start it again whenever it fails."""
    # stamina logs each failure with the name of the task.
    await stamina.retry(on=Exception, attempts=None, timeout=None, wait_initial=0.5, wait_max=RESTART_DELAY_S)(task)()


@contextlib.asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        running = [group.create_task(supervise(task)) for tasks in collect("background") for task in tasks]
        yield
        for task in running:
            task.cancel()
    if context.http.cache_info().currsize:
        await context.http().close()


def create_app() -> Starlette:
    routes = [Route("/health", show_health), Route("/internal/counters", show_counters)]
    routes += [route for module_routes in collect("routes") for route in module_routes]
    max_body_bytes = MAX_BODY_BYTES if enabled("memory_limits") else sys.maxsize
    middleware = [Middleware(ASGIMiddleware, secret=settings.secret, max_body_bytes=max_body_bytes)]
    handlers = {HTTPException: show_error, RedisError: show_valkey_error}
    return Starlette(routes=routes, middleware=middleware, exception_handlers=handlers, lifespan=lifespan)
