"""The route through which proxies learn whether a cancel request would interrupt synchronous replication."""

from typing import Final

from aiohttp import web

from holdfast.api.service import NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.model.backend_waits import BACKEND_WAITS_PATH, BackendWait, BackendWaits, classify_wait
from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.instance import Instance
from holdfast.postgres.quorum_lsn import SESSION

_QUERY: Final = "SELECT pid, wait_event_type, wait_event FROM pg_stat_get_activity(NULL) WHERE wait_event IS NOT NULL"


def build_backend_waits_route(instance: Instance | None) -> ServiceRoute:
    """Return the route for a node's server, or for a witness if ``instance`` is None."""

    async def handle(request: web.Request) -> web.Response:
        try:
            if instance is None:
                raise NotPrimaryError("a witness has no backends: ask the agent of the primary")
            rows = await instance.get_session(SESSION).fetch(_QUERY)
        except HoldfastError as error:
            return build_error_response(error)
        waits = {pid: classify_wait(event_type, event) for pid, event_type, event in rows}
        relevant = {pid: wait for pid, wait in waits.items() if wait is not BackendWait.OTHER}
        return web.json_response(text=BackendWaits(waits=relevant).model_dump_json())

    return ServiceRoute("GET", BACKEND_WAITS_PATH, handle, needs_cluster_token=False)
