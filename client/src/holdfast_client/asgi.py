"""ASGI middleware that connects HTTP requests to the library's transactions and reads."""

import sys
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from holdfast_client.context import RequestContext, current_request
from holdfast_client.http import Headers, Middleware, Problem, hash_request, problem_for

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Message, Receive, Send], Awaitable[None]]


class ASGIMiddleware(Middleware[Application]):
    """Middleware for the Idempotency-Key header, the position cookie, the body limit and the library's errors."""

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        headers: dict[str, str] = {}
        for raw_name, raw_value in scope["headers"]:
            name = raw_name.decode("latin-1").lower()
            value = raw_value.decode("latin-1")
            headers[name] = f"{headers[name]},{value}" if name in headers else value
        checked = self._rules.check(scope["method"], headers, scope.get("scheme") == "https")
        if isinstance(checked, Problem):
            return await _send_problem(send, checked, [])
        body = bytearray()
        more = True
        while more:
            message = await receive()
            if message["type"] == "http.disconnect":
                return None
            body += message.get("body", b"")
            if len(body) > self._rules.max_body_bytes:
                return await _send_problem(send, self._rules.too_large, [])
            more = message.get("more_body", False)
        context = RequestContext(key=checked[0], position=checked[1])
        if context.key is not None:
            query = scope.get("query_string", b"").decode("latin-1")
            content_type = headers.get("content-type", "")
            context.fingerprint = hash_request(scope["method"], scope["path"], query, content_type, bytes(body))
        unread = [{"type": "http.request", "body": bytes(body), "more_body": False}]
        body.clear()

        async def replay() -> Message:
            return unread.pop() if unread else await receive()

        return await self._call(scope, replay, send, context)

    async def _call(self, scope: Message, receive: Receive, send: Send, context: RequestContext) -> None:
        position = context.position
        started = replaced = False

        def cookie() -> Headers:
            return self._rules.cookie_headers(position, context.position, scope.get("scheme") == "https")

        async def respond(message: Message) -> None:
            nonlocal started, replaced
            if message["type"] == "http.response.start":
                started = True
                # Starlette sends its own 500 while it handles the exception, and only then raises it again.
                if message["status"] == 500 and (problem := problem_for(sys.exception())):
                    replaced = True
                    await _send_problem(send, problem, cookie())
                message = {**message, "headers": [*message.get("headers", ()), *_encode(cookie())]}
            if not replaced:
                await send(message)

        token = current_request.set(context)
        try:
            await self.app(scope, receive, respond)
        except Exception as error:
            problem = problem_for(error)
            if problem is None or (started and not replaced):
                raise
            if not started:
                await _send_problem(send, problem, cookie())
        finally:
            current_request.reset(token)


async def _send_problem(send: Send, problem: Problem, cookie: Headers) -> None:
    await send({"type": "http.response.start", "status": problem.status, "headers": _encode(problem.headers + cookie)})
    await send({"type": "http.response.body", "body": problem.body})


def _encode(headers: Headers) -> list[tuple[bytes, bytes]]:
    return [(name.encode(), value.encode()) for name, value in headers]
