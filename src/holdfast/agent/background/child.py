"""The main function of the background process."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import structlog
from aiohttp import web

from holdfast.agent.background.context import BackgroundContext
from holdfast.agent.background.interface import (
    FORWARDED_REQUEST_ID,
    METRICS_PATH,
    PROCESS_NAME,
    REQUEST_ID_HEADER,
    REQUESTER_HEADER,
    BackgroundReport,
    ChildMessage,
    ChildResources,
    MessageStream,
    Reply,
)
from holdfast.api.service import FORWARDED_REQUESTER, ServiceRoute
from holdfast.core.config.settings import NodeSettings
from holdfast.core.config.timeouts import BackgroundTimeouts
from holdfast.core.model.api_version import API_PREFIX
from holdfast.core.model.requester import Requester
from holdfast.dcs.etcd import EtcdDcs
from holdfast.system import pacing, schedule
from holdfast.system.clock import CoalescingLoop
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.http_server import Handler, cache_under_load
from holdfast.system.orphans import kill_orphans, program_owner
from holdfast.system.priority import Subgroup, default_subgroup
from holdfast.system.services import Service
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

NICENESS_INCREMENT: Final = 2
"""Small, because without control groups the console must get its share among the backends of a saturated server."""
_CREDENTIALS: Final = struct.Struct("3i")


class BackgroundServices(NamedTuple):
    """The work of the process."""

    tasks: Sequence[Service]
    routes: Sequence[ServiceRoute]
    render_metrics: Callable[[], bytes]
    build_report: Callable[[], BackgroundReport]


ServiceFactory = Callable[[BackgroundContext], BackgroundServices]


def run_child(
    settings: NodeSettings, create: ServiceFactory, timeouts: BackgroundTimeouts, resources: ChildResources
) -> None:
    """Run the services in a process that has just been forked, until the agent closes the message stream."""
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(PROCESS_NAME)
    os.nice(NICENESS_INCREMENT)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)  # the programs that this process starts would inherit SIG_IGN
    pacing.current_pacer.set(None)  # it belongs to the agent's event loop
    default_subgroup.set(Subgroup.BACKGROUND)  # in this process's group, programs would run ahead of PostgreSQL
    loop = CoalescingLoop()
    asyncio.set_event_loop(loop)
    loop.run_until_complete(_run(settings, create, timeouts, resources))


async def _run(
    settings: NodeSettings, create: ServiceFactory, timeouts: BackgroundTimeouts, resources: ChildResources
) -> None:
    await _replace_predecessor(settings, timeouts)
    stream = MessageStream[ChildMessage, Reply](*await asyncio.open_unix_connection(sock=resources.messages))
    dcs = EtcdDcs(settings.dcs, settings.cluster.name, settings.timeouts)
    context = BackgroundContext(settings, dcs, resources, stream, timeouts)
    services = create(context)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(context.services.run(service)) for service in services.tasks]
        tasks.append(group.create_task(context.publish_reports(services.build_report)))
        tasks.append(group.create_task(_serve_http(resources.listener, context, services)))
        await context.receive_replies()
        for task in tasks:
            task.cancel()
    await context.instance.close()
    await dcs.close()


async def _replace_predecessor(settings: NodeSettings, timeouts: BackgroundTimeouts) -> None:
    """End the programs of a process that was killed. They would keep changing a repository without their job's lock."""
    owner = f"{settings.cluster.name}:{settings.node.name}:{settings.node.state_dir.absolute()}"
    program_owner.set(owner)
    with contextlib.suppress(TimeoutError):
        async with Wait(timeouts.orphan_search_ms / 1000):
            if pids := await run_on_disk_thread(partial(kill_orphans, owner)):
                log.warning("background.orphans_killed", pids=pids)


async def _serve_http(listener: socket.socket, context: BackgroundContext, services: BackgroundServices) -> None:
    """Answer the agent, which has checked the token. An abstract socket has no permissions, so the peer is checked."""
    render_metrics = cache_under_load(services.render_metrics)

    async def handle(handler: Handler, request: web.Request) -> web.StreamResponse:
        FORWARDED_REQUESTER.set(Requester(*json.loads(request.headers[REQUESTER_HEADER])))
        FORWARDED_REQUEST_ID.set(int(request.headers[REQUEST_ID_HEADER]))
        context.refresh()
        return await handler(request)

    async def handle_metrics(request: web.Request) -> web.Response:
        return web.Response(body=render_metrics())

    app = web.Application()
    app.add_routes(web.route(r.method, API_PREFIX + r.path, partial(handle, r.handler)) for r in services.routes)
    app.router.add_get(METRICS_PATH, handle_metrics)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    assert runner.server is not None
    loop = asyncio.get_running_loop()
    listener.setblocking(False)
    while True:
        sock, _ = await loop.sock_accept(listener)
        pid, _, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        if pid == os.getppid():
            await loop.connect_accepted_socket(runner.server, sock)
        else:
            sock.close()
            await schedule.yield_now()  # a flood of connections must not stop the services
