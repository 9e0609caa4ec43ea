"""The middleware on real ASGI and WSGI servers, with real PostgreSQL."""

import http.client
import io
import json
import os
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from holdfast_client.wsgi import WSGIMiddleware
from tests.support.project_files import ROOT
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


@dataclass
class Site:
    name: str
    port: int
    server: Server

    def post(self, action: str, body: bytes = b"", **headers: str) -> tuple[int, Any, http.client.HTTPMessage]:
        """Send a request in one write. Return the status, the value or the error code, and the headers."""
        if "transfer_encoding" not in headers:
            headers.setdefault("content_length", str(len(body)))
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
        with socket.create_connection(("127.0.0.1", self.port), timeout=120) as connection:
            connection.sendall(f"POST /{action} HTTP/1.1\r\nhost: test\r\n{lines}\r\n".encode() + body)
            with http.client.HTTPResponse(connection) as response:
                response.begin()
                value = None if response.status == 500 else json.loads(response.read())
        if response.headers["content-type"] == "application/problem+json":
            assert value is not None
            value = value["code"]
        return response.status, value, response.headers

    def notes(self) -> list[str]:
        return [text for (text,) in self.server.query("select text from notes order by id", "web")]


@pytest.fixture(scope="module")
def ports(shared_primary: Server) -> Iterator[dict[str, int]]:
    shared_primary.query("create database web")
    shared_primary.query("create table notes (id serial, text text)", "web")
    url = f"postgresql://trusted@127.0.0.1:{shared_primary.port}/web"
    command = [sys.executable, "-m", "tests.support.client.http_servers", url]
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "client" / "src")}
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())
        finally:
            process.kill()
    shared_primary.query("drop database web with (force)")


@pytest.fixture(params=["starlette", "starlette-wrapped", "django-asgi", "wsgi", "django-wsgi"])
def site(request: pytest.FixtureRequest, ports: dict[str, int], shared_primary: Server) -> Site:
    shared_primary.query("delete from notes", "web")
    return Site(request.param, ports[request.param], shared_primary)


def test_repeated_key_returns_first_result_and_changed_body_gets_422(site: Site) -> None:
    key = str(uuid.uuid4())
    first = site.post("note", b"a", idempotency_key=key)[:2]
    assert first[0] == 200
    assert site.post("note", b"a", idempotency_key=key)[:2] == first
    assert site.post("note", b"b", idempotency_key=key)[:2] == (422, "idempotency_key_reused")
    assert site.post("note", b"c", idempotency_key="a", Idempotency_Key="b")[:2] == (400, "invalid_idempotency_key")
    assert site.post("note", b"a")[0] == 200
    assert site.notes() == ["a", "a"]


def test_key_is_bound_to_the_raw_request_although_the_arguments_are_equal(site: Site) -> None:
    key = str(uuid.uuid4())
    body = b"item=a&item=z"
    assert site.post("note", body, idempotency_key=key)[0] == 200
    for action, other in (("note", b"item=b&item=z"), ("note?gift=1", body), ("other", body)):
        assert site.post(action, other, idempotency_key=key)[:2] == (422, "idempotency_key_reused")
    assert site.notes() == ["item=z"]


def test_cookie_carries_position_and_forged_one_is_reset(site: Site) -> None:
    cookie = site.post("note", b"a")[2]["set-cookie"].split(";")[0]
    _, position, headers = site.post("position", cookie=cookie)
    assert position.startswith("1:0/")
    assert "set-cookie" not in headers
    assert site.post("position")[1] is None
    status, code, headers = site.post("note", b"b", cookie=cookie.replace("=1:", "=9:"))
    assert (status, code) == (400, "invalid_position_cookie")
    assert site.post("note", b"c", cookie=headers["set-cookie"].split(";")[0])[0] == 200
    assert site.notes() == ["a", "c"]


def test_oversized_body_does_not_reach_application(site: Site) -> None:
    assert site.post("note", b"x" * 100)[0] == 200
    assert site.post("note", b"x" * 101)[:2] == (413, "body_too_large")
    assert site.post("note", content_length="1000000000")[:2] == (413, "body_too_large")
    small, large = (
        site.post("note", b"1\r\ny\r\n" * n + b"0\r\n\r\n", transfer_encoding="chunked") for n in (100, 101)
    )
    if site.name.endswith("wsgi"):
        assert small[:2] == large[:2] == (411, "length_required")
        assert site.notes() == ["x" * 100]
    else:
        assert large[:2] == (413, "body_too_large")
        assert site.notes() == ["x" * 100, "y" * 100]


def test_library_errors_become_responses_and_others_remain_500(site: Site) -> None:
    expected = {"overloaded": (503, "3"), "unavailable": (503, "1"), "outcome_unknown": (503, "1")}
    for code, (status, retry_after) in {**expected, "lease_lost": (409, None)}.items():
        response = site.post(code)
        assert (*response[:2], response[2]["retry-after"]) == (status, code, retry_after)
        assert len(response[2].get_all("set-cookie", [])) == 1  # the commit before the error
    assert site.post("bug")[0] == 500


@pytest.mark.parametrize(
    ("size", "environ", "status"),
    [
        (10, {"HTTP_TRANSFER_ENCODING": "chunked", "wsgi.input_terminated": True}, "200"),
        (11, {"HTTP_TRANSFER_ENCODING": "chunked", "wsgi.input_terminated": True}, "413"),
        (9, {"CONTENT_LENGTH": "10"}, "400"),
    ],
)
def test_wsgi_body_is_complete_and_within_limit(size: int, environ: dict[str, Any], status: str) -> None:
    def app(environ: Any, start_response: Any) -> list[bytes]:
        assert environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"])) == b"x" * 10
        start_response("200 OK", [])
        return []

    seen: list[str] = []
    start: Any = lambda line, *_: seen.append(line[:3])  # noqa: E731
    environ = {**environ, "REQUEST_METHOD": "POST", "wsgi.url_scheme": "http", "wsgi.input": io.BytesIO(b"x" * size)}
    list(WSGIMiddleware(app, secret="s" * 16, max_body_bytes=10)(environ, start))
    assert seen == [status]
