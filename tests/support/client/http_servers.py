"""One small application behind the middleware on uvicorn and wsgiref: ``python -m ... DSN``. Prints their ports."""

import asyncio
import json
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any
from wsgiref.simple_server import make_server

import uvicorn
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from psycopg_pool import ConnectionPool
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

import holdfast_client
from holdfast_client.asgi import ASGIMiddleware
from holdfast_client.wsgi import WSGIMiddleware

OPTIONS: dict[str, Any] = {"secret": "the secret of the test", "max_body_bytes": 100}
ERRORS: dict[str, Callable[[], Exception]] = {
    "overloaded": lambda: holdfast_client.Overloaded("busy", retry_after=2.5),
    "unavailable": lambda: holdfast_client.DeadlineExceeded("late"),
    "outcome_unknown": lambda: holdfast_client.OutcomeUnknown("k"),
    "lease_lost": lambda: holdfast_client.LeaseLost("lease"),
    "bug": KeyError,
}
db = holdfast_client.Database(ConnectionPool(sys.argv[1], min_size=1, open=True))


@db.transaction(deadline=120)
def insert(tx: Any, text: str) -> Any:
    return tx.execute("insert into notes (text) values (%s) returning id", [text]).fetchone()[0]


def handle(action: str, body: bytes) -> bytes:
    if action == "position":
        request = holdfast_client.current_request.get()
        return json.dumps(request and request.position).encode()
    note = insert(body.decode().rpartition("&")[2], scope="user", step="note")
    if action in ERRORS:
        raise ERRORS[action]()
    return json.dumps(note).encode()


def plain_wsgi(environ: Any, start_response: Any) -> Iterator[bytes]:
    body = handle(environ["PATH_INFO"][1:], environ["wsgi.input"].read())
    start_response("200 OK", [("content-type", "application/json")])
    yield body


async def endpoint(request: Request) -> Response:
    return Response(await asyncio.to_thread(handle, request.path_params["action"], await request.body()))


urlpatterns = [path("<action>", lambda request, action: HttpResponse(handle(action, request.body)))]


async def main() -> None:
    db.install()
    middleware = ["holdfast_client.django_errors.ErrorMiddleware"]
    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=middleware, SECRET_KEY="test")
    routes = [Route("/{action}", endpoint, methods=["POST"])]
    ports, servers = {}, []
    for name, wsgi in {"wsgi": plain_wsgi, "django-wsgi": get_wsgi_application()}.items():
        server = make_server("127.0.0.1", 0, WSGIMiddleware(wsgi, **OPTIONS))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        ports[name] = server.server_port
    applications: dict[str, Any] = {
        "starlette": Starlette(routes=routes, middleware=[Middleware(ASGIMiddleware, **OPTIONS)]),
        "starlette-wrapped": ASGIMiddleware(Starlette(routes=routes), **OPTIONS),
        "django-asgi": ASGIMiddleware(get_asgi_application(), **OPTIONS),
    }
    for name, asgi in applications.items():
        listener = socket.create_server(("127.0.0.1", 0))
        servers.append(uvicorn.Server(uvicorn.Config(asgi, access_log=False)).serve([listener]))
        ports[name] = listener.getsockname()[1]
    print(json.dumps(ports), flush=True)
    await asyncio.gather(*servers)


if __name__ == "__main__":
    asyncio.run(main())
