"""The routes through which proxies learn whether a database's catalog has changed."""

from aiohttp import web

from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.model.catalog_version import CATALOG_RELEASE_PATH, CATALOG_VERSION_PATH, UNKNOWN_CATALOG_VERSION
from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.catalog_version import CatalogSampler


def build_catalog_routes(sampler: CatalogSampler | None) -> list[ServiceRoute]:
    """Return the routes for a node's server, or for a witness if ``sampler`` is None."""

    async def sample(request: web.Request) -> web.Response:
        database = request.query.get("database", "")
        version = UNKNOWN_CATALOG_VERSION if sampler is None else await sampler.sample(database)
        return web.json_response(text=version.model_dump_json())

    async def release(request: web.Request) -> web.Response:
        try:
            if sampler is not None:
                await sampler.release(request.query.get("database", ""))
        except HoldfastError as error:
            return build_error_response(error)
        return web.json_response({"ok": True})

    return [ServiceRoute("GET", CATALOG_VERSION_PATH, sample), ServiceRoute("POST", CATALOG_RELEASE_PATH, release)]
