"""The route through which a proxy learns that it may release the output of a replication connection.

It is a WebSocket, because a busy proxy asks hundreds of times per second and an HTTP request costs more than the query.
"""

import contextlib
from collections.abc import Awaitable, Callable

from aiohttp import web

from holdfast.api.service import NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.config.timeouts import HTTP_KEEPALIVE_S, QUORUM_WAIT_MS
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.replication_progress import CLOSE_CODE_BASE, QUORUM_LSN_PATH
from holdfast.postgres.instance import Instance
from holdfast.postgres.quorum_lsn import wait_for_quorum
from holdfast.postgres.session import NotAcceptingError

_CLOSE_REASON_BYTES_MAX = 123
"""RFC 6455, section 5.5."""
SlotRecorder = Callable[[str], Awaitable[object]]


def build_quorum_lsn_route(instance: Instance | None, record_slot: SlotRecorder | None = None) -> ServiceRoute:
    """Return the route for a node's server, or for a witness if ``instance`` is None.

    A request that names a logical slot is answered after ``record_slot``, which raises `HoldfastError`.
    """

    async def handle(request: web.Request) -> web.StreamResponse:
        if instance is None:
            return build_error_response(NotPrimaryError("a witness has no WAL: ask the agent of the primary"))
        socket = web.WebSocketResponse(compress=False, receive_timeout=HTTP_KEEPALIVE_S)
        with contextlib.suppress(OSError):  # the proxy has disconnected, or has been idle
            await socket.prepare(request)
            await _answer_requests(socket, instance, record_slot)
        return socket

    return ServiceRoute("GET", QUORUM_LSN_PATH, handle)


async def _answer_requests(socket: web.WebSocketResponse, instance: Instance, record_slot: SlotRecorder | None) -> None:
    try:
        async for request in socket:
            if record_slot is not None and request.type is web.WSMsgType.BINARY and request.data:
                await record_slot(request.data.decode(errors="replace"))
            await socket.send_str((await wait_for_quorum(instance, QUORUM_WAIT_MS)).model_dump_json())
    except HoldfastError as error:
        # After 421 the proxy disconnects at once, because its walsenders would delay the server's shutdown.
        status = 421 if isinstance(error, NotAcceptingError) else 503
        reason = str(error).encode("ascii", "replace")[:_CLOSE_REASON_BYTES_MAX]
        await socket.close(code=CLOSE_CODE_BASE + status, message=reason)
