"""An HTTP server for single routes of an agent, with a cluster client that knows its address."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from holdfast.api.client import ClusterClient
from holdfast.api.service import ServiceRoute
from holdfast.core.config.settings import ClientApiSettings, ClientSettings, DcsSettings
from holdfast.core.model.topology import AgentAddress, ClusterTopology
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import LISTEN_BACKLOG, listen
from tests.support.ports import free_port

NODE = "n1"


@asynccontextmanager
async def serve_routes(directory: Path, *routes: ServiceRoute) -> AsyncIterator[ClusterClient]:
    """Serve ``routes`` as the agent of `NODE`. The client's token file is created in ``directory``."""
    (token_file := directory / "token").write_text("operator")
    server, port = HttpServer({}, [HttpRoute(r.method, r.path, r.handler, ("operator",)) for r in routes]), free_port()
    settings = ClientSettings(
        api=ClientApiSettings(token_file=token_file), dcs=DcsSettings(endpoints=("http://127.0.0.1:1",))
    )
    client = ClusterClient(
        settings, ClusterTopology("main", (NODE,), addresses={NODE: AgentAddress(f"http://127.0.0.1:{port}", 5432)})
    )
    await server.start(await listen("127.0.0.1", port, LISTEN_BACKLOG))
    try:
        yield client
    finally:
        await client.close()
        await server.stop()
