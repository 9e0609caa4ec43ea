"""The agent's route that checks a node before two regions are paired."""

import asyncio
import hmac

import psycopg
from aiohttp import web

from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.region import routes
from holdfast.features.region.timeouts import RegionCommandTimeouts
from holdfast.features.region.types import NodeCheck
from holdfast.postgres.config import REPLICATION_ROLE, read_secret
from holdfast.postgres.session import format_error
from holdfast.postgres.tls import build_verification_options

_HBA_REFUSAL = "pg_hba.conf does not admit"
"""The proxy's own refusal, which ends once the regions are paired."""


def build_route(settings: NodeSettings) -> ServiceRoute:
    async def handle(request: web.Request) -> web.Response:
        try:
            if not (salt := request.query.get("salt", "").encode()):
                raise ConfigurationError("the request needs the parameter salt")
            secrets = await asyncio.to_thread(_read_secrets, settings)
        except HoldfastError as error:
            return build_error_response(error)
        password = secrets["postgres.replication_password_file"]
        addresses = request.query.get("proxies", "").split()
        problems = await asyncio.gather(*(_try_proxy(settings, address, password) for address in addresses))
        digests = {name: hmac.new(salt, value.encode(), "sha256").hexdigest() for name, value in secrets.items()}
        return web.json_response(body=NodeCheck(digests, tuple(filter(None, problems))).to_json())

    return routes.CHECK_NODE.bind(handle)


def _read_secrets(settings: NodeSettings) -> dict[str, str]:
    files = {
        "api.token_file": settings.api.token_file,
        "api.read_token_file": settings.api.read_token_file,
        "postgres.replication_password_file": settings.postgres.replication_password_file,
        "postgres.superuser_password_file": settings.postgres.superuser_password_file,
    }
    return {name: "" if path is None else read_secret(path, name) for name, path in files.items()}


async def _try_proxy(settings: NodeSettings, address: str, password: str) -> str | None:
    host, _, port = address.rpartition(":")
    options = build_verification_options(settings.tls.ca_file if settings.tls else None)
    options |= {"host": host.strip("[]"), "port": port, "user": REPLICATION_ROLE, "password": password}
    options |= {"replication": "true", "connect_timeout": str(RegionCommandTimeouts.connect_timeout_s)}
    try:
        await (await psycopg.AsyncConnection.connect(psycopg.conninfo.make_conninfo("", **options))).close()
    except psycopg.Error as error:
        return None if _HBA_REFUSAL in str(error) else f"proxy {address}: {format_error(error)}"
    return None
