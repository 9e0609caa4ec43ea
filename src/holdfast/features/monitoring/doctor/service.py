"""The agent's route that reports facts about its host."""

import asyncio
from functools import partial

from aiohttp import web

from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.model.errors import HoldfastError
from holdfast.features.monitoring import routes
from holdfast.features.monitoring.doctor.host import collect_host_facts
from holdfast.features.monitoring.timeouts import DOCTOR_TIMEOUT_S
from holdfast.system.disk import DiskExecutor


def build_route(settings: NodeSettings | WitnessSettings) -> ServiceRoute:
    """Return the route. It collects the facts on a thread, so that stalled storage cannot block the HA loop."""
    disk = DiskExecutor()
    lock = asyncio.Lock()

    async def handle(request: web.Request) -> web.Response:
        try:
            async with lock:
                facts = await disk.call("host-facts", partial(collect_host_facts, settings), DOCTOR_TIMEOUT_S * 1000)
        except HoldfastError as error:
            return build_error_response(error)
        return web.json_response(body=facts.to_json())

    return routes.GET_HOST_FACTS.bind(handle)
