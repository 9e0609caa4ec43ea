"""Startup, signal handling and shutdown of the proxy process."""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Callable, Sequence
from functools import partial

from holdfast.core.config.settings import ProxySettings
from holdfast.dcs.interface import Dcs
from holdfast.proxy.garbage_collection import collect_garbage_when_idle
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.predecessors import TAKEOVER_REQUEST, ask_predecessors
from holdfast.proxy.replacement import Replacement
from holdfast.proxy.run import Proxy
from holdfast.system import daemon, systemd


async def run_proxy(
    settings: ProxySettings, dcs: Dcs, read_settings: Callable[[], ProxySettings], inherited: Sequence[socket.socket]
) -> None:
    """Serve until SIGTERM, which lets open transactions finish, or SIGINT, which does not. SIGHUP reloads the settings.

    ``inherited`` are the listening sockets of the previous process. Raises `ConfigurationError` or
    `HostEnvironmentError` if the proxy cannot start.
    """
    proxy = Proxy(settings, dcs, UserRegistry.from_settings(settings.proxy), read_settings)
    stopping = asyncio.Event()
    draining = asyncio.Event()
    interrupted = asyncio.Event()

    def interrupt() -> None:
        stopping.set()
        draining.set()
        interrupted.set()

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stopping.set)
    loop.add_signal_handler(signal.SIGINT, interrupt)
    daemon.handle_sighup(proxy.reload)
    await proxy.start(inherited)
    proxy.start_process_services()
    tasks = [asyncio.create_task(proxy.services.run(partial(collect_garbage_when_idle, proxy.is_quiet)))]
    replacement = Replacement(proxy.ports.api_sockets, proxy.ports.close_status_port, read_settings, proxy.answer_peer)
    await ask_predecessors(TAKEOVER_REQUEST)
    replacement.accept_restarts()
    systemd.notify_ready()
    try:
        await proxy.run_until(stopping)
        systemd.store_sockets(proxy.ports.client_sockets)
        systemd.notify_stopping()
        tasks.append(asyncio.create_task(replacement.run(proxy.settings, draining.set)))
        await proxy.run_until(draining)
        await proxy.drain_until(interrupted)
    finally:
        for task in tasks:
            task.cancel()
        await proxy.stop()
