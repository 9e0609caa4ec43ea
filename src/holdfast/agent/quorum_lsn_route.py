"""The route through which a proxy learns that it may release the output of a replication connection."""

from __future__ import annotations

from aiohttp import web

from holdfast.api.service import NotPrimaryError, ServiceRoute, build_error_response
from holdfast.config.timeouts import QUORUM_WAIT_MS
from holdfast.model.errors import HoldfastError
from holdfast.model.replication_progress import QUORUM_LSN_PATH
from holdfast.postgres.instance import Instance
from holdfast.postgres.quorum_lsn import wait_for_quorum
from holdfast.postgres.session import NotAcceptingError


def build_quorum_lsn_route(instance: Instance | None) -> ServiceRoute:
    """Return the route for a node's server, or for a witness if ``instance`` is None."""

    async def handle(request: web.Request) -> web.Response:
        try:
            if instance is None:
                raise NotPrimaryError("a witness has no WAL: ask the agent of the primary")
            return web.json_response(text=(await wait_for_quorum(instance, QUORUM_WAIT_MS)).model_dump_json())
        except NotAcceptingError as error:  # the proxy must disconnect, because a walsender delays a shutdown
            return build_error_response(NotPrimaryError(str(error)))
        except HoldfastError as error:
            return build_error_response(error)

    return ServiceRoute("GET", QUORUM_LSN_PATH, handle)
