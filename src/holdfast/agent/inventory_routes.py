"""The routes through which commands read the inventory, and check a new node's host against it."""

import json
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from aiohttp import web

from holdfast.api.inventory import HOST_CHECK_PATH, INVENTORY_PATH, UNLOGGED_PATH, HostCheck, HostRequirements
from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.model.errors import ConfigurationError, HoldfastError, HostEnvironmentError
from holdfast.postgres import volumes
from holdfast.postgres.installation import require_installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.inventory import list_unlogged_relations, read_inventory
from holdfast.system.file_status import path_exists
from holdfast.system.threads import run_in_thread


def build_inventory_routes(instance: Instance | None) -> list[ServiceRoute]:
    """Return the routes for a node's server, or for a witness if ``instance`` is None."""

    def build(method: str, path: str, respond: Callable[[Instance, bytes], Awaitable[bytes]]) -> ServiceRoute:
        async def handle(request: web.Request) -> web.Response:
            if instance is None:
                return build_error_response(ConfigurationError("a witness has no PostgreSQL server"))
            try:
                return web.json_response(body=await respond(instance, await request.read()))
            except HoldfastError as error:
                return build_error_response(error)

        return ServiceRoute(method, path, handle, needs_cluster_token=True)

    return [
        build("GET", INVENTORY_PATH, _list_objects),
        build("GET", UNLOGGED_PATH, _list_unlogged),
        build("POST", HOST_CHECK_PATH, _check_host),
    ]


async def _list_objects(instance: Instance, body: bytes) -> bytes:
    return (await read_inventory(instance.build_superuser_conninfo())).to_json()


async def _list_unlogged(instance: Instance, body: bytes) -> bytes:
    return json.dumps(await list_unlogged_relations(instance.build_superuser_conninfo())).encode()


async def _check_host(instance: Instance, body: bytes) -> bytes:
    requirements = HostRequirements.from_json(body)
    programs = instance.installation
    if requirements.major not in (None, programs.major):
        try:
            programs = await run_in_thread(
                require_installation, instance.settings, instance.state_dir, requirements.major
            )
        except HostEnvironmentError as error:
            return HostCheck([], [str(error)]).to_json()
    installed = await run_in_thread(programs.list_extensions)
    problems = []
    for location in requirements.locations:
        try:
            await run_in_thread(_require_location, instance, Path(location), programs.major)
        except HostEnvironmentError as error:
            problems.append(str(error))
        except OSError as error:
            problems.append(str(volumes.build_creation_error(instance.layout, Path(location), error.strerror)))
    missing = [name for name in requirements.extensions if name not in installed]
    return HostCheck(missing, problems, programs.major).to_json()


def _require_location(instance: Instance, location: Path, major: int) -> None:
    """Raise the error with which a clone would fail, without creating anything. Blocks."""
    if volumes.find_volumes(instance.layout).tablespaces:  # a former member keeps its own locations
        return
    location = location.resolve()
    target = volumes.Volumes(None, None, {"new": location})
    volumes.require_exclusive(instance.layout, target, (), major)
    existing = next(path for path in (location, *location.parents) if path_exists(path))
    if not os.access(existing, os.W_OK):
        raise volumes.build_creation_error(instance.layout, location, f'"{existing}" is not writable')
