"""WSGI middleware that connects HTTP requests to the library's transactions and reads."""

import io
import sys
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from holdfast_client import http
from holdfast_client.context import RequestContext, current_request
from holdfast_client.http import INVALID_LENGTH, LENGTH_REQUIRED, Headers, Middleware, Problem, problem_for

_HEADERS = {"content-length": "CONTENT_LENGTH", "cookie": "HTTP_COOKIE", "idempotency-key": "HTTP_IDEMPOTENCY_KEY"}


class WSGIMiddleware(Middleware[WSGIApplication]):
    """The WSGI equivalent of `holdfast_client.asgi.ASGIMiddleware`."""

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        headers = {name: environ[variable] for name, variable in _HEADERS.items() if variable in environ}
        checked = self._rules.check(environ["REQUEST_METHOD"], headers, environ["wsgi.url_scheme"] == "https")
        if isinstance(checked, Problem):
            return [_start_problem(start_response, checked)]
        if problem := self._buffer_body(environ):
            return [_start_problem(start_response, problem)]
        return self._call(environ, start_response, *checked)

    def _buffer_body(self, environ: WSGIEnvironment) -> Problem | None:
        terminated = environ.get("wsgi.input_terminated")
        if "HTTP_TRANSFER_ENCODING" in environ and not terminated:
            return LENGTH_REQUIRED
        declared = int(environ.get("CONTENT_LENGTH") or 0)
        wanted = self._rules.max_body_bytes + 1 if terminated else declared
        body = io.BytesIO()
        while body.tell() < wanted and (chunk := environ["wsgi.input"].read(min(wanted - body.tell(), 65536))):
            body.write(chunk)
        if body.tell() > self._rules.max_body_bytes:
            return self._rules.too_large
        if body.tell() < declared:
            return INVALID_LENGTH
        environ.pop("HTTP_TRANSFER_ENCODING", None)
        environ.update({"CONTENT_LENGTH": str(body.tell()), "wsgi.input": body})
        body.seek(0)
        return None

    def _call(
        self, environ: WSGIEnvironment, start_response: StartResponse, key: str | None, position: str | None
    ) -> Iterator[bytes]:
        context = RequestContext(key=key, position=position)
        if key is not None:
            path = environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")
            query = environ.get("QUERY_STRING", "")
            content_type = environ.get("CONTENT_TYPE", "")
            body = environ["wsgi.input"].getvalue()
            context.fingerprint = http.hash_request(environ["REQUEST_METHOD"], path, query, content_type, body)

        def start(status: str, headers: Headers, exc_info: Any = None, /) -> Callable[[bytes], object]:
            cookie = self._rules.cookie_headers(position, context.position, environ["wsgi.url_scheme"] == "https")
            return start_response(status, [*headers, *cookie], exc_info)

        response: Iterable[bytes] = ()
        token = current_request.set(context)
        try:
            response = self.app(environ, start)
            for chunk in response:  # noqa: UP028 - "yield from" would close the response a second time
                yield chunk
        except Exception as error:
            if (problem := problem_for(error)) is None:
                raise
            # The server raises the error again if it has already sent the headers (PEP 3333).
            yield _start_problem(start, problem, sys.exc_info())
        finally:
            current_request.reset(token)
            if hasattr(response, "close"):
                response.close()


def _start_problem(start_response: StartResponse, problem: Problem, exc_info: Any = None) -> bytes:
    start_response(f"{problem.status} {HTTPStatus(problem.status).phrase}", problem.headers, exc_info)
    return problem.body
