"""Startup, signal handling and shutdown of the proxy process."""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from holdfast.core.config.settings import ProxySettings
from holdfast.core.config.timeouts import DETACHED_PROXY_EXIT_S
from holdfast.dcs.interface import Dcs
from holdfast.proxy.garbage_collection import collect_garbage_when_idle
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.system import daemon, overlap, systemd


async def run_proxy(
    settings: ProxySettings, dcs: Dcs, read_settings: Callable[[], ProxySettings], inherited: Sequence[socket.socket]
) -> None:
    """Serve until SIGTERM, which lets open transactions finish, or SIGINT, which does not. SIGHUP reloads the settings.

    ``inherited`` are the listening sockets of the previous process. Raises `ConfigurationError` or
    `HostEnvironmentError` if the proxy cannot start.
    """
    proxy = Proxy(settings, dcs, UserRegistry.from_settings(settings.proxy), read_settings)
    stopping = asyncio.Event()
    interrupted = asyncio.Event()

    def interrupt() -> None:
        stopping.set()
        interrupted.set()

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stopping.set)
    loop.add_signal_handler(signal.SIGINT, interrupt)
    restarting = watch_for_restart()
    daemon.handle_sighup(proxy.reload)
    await proxy.start(inherited)
    proxy.start_process_services()
    tasks = [asyncio.create_task(proxy.services.run(partial(collect_garbage_when_idle, proxy.is_quiet)))]
    systemd.notify_ready()
    try:
        await proxy.run_until(stopping)
        systemd.store_sockets(proxy.ports.client_sockets)
        systemd.notify_stopping()
        proxy.ports.close_client_ports()
        tasks.append(asyncio.create_task(detach_on_restart(restarting, proxy.ports.close, proxy.settings)))
        await proxy.drain_until(interrupted)
    finally:
        for task in tasks:
            task.cancel()
        await proxy.stop()


def watch_for_restart() -> asyncio.Event:
    """Return an event that is set if the service manager is going to start another process after this one."""
    restarting = asyncio.Event()
    if overlap.can_detach():
        asyncio.get_running_loop().add_signal_handler(overlap.RESTART_SIGNAL, restarting.set)
    return restarting


async def detach_on_restart(
    restarting: asyncio.Event, close_status_port: Callable[[], Awaitable[None]], settings: ProxySettings
) -> None:
    """Let the next process start while this one drains. The client ports must already be stored.

    This process keeps its own read lease and its watch of the DCS, so holds and fencing still apply to it.
    """
    await restarting.wait()
    await close_status_port()
    systemd.set_watchdog(0)
    overlap.detach(settings.proxy.shutdown_timeout_s + DETACHED_PROXY_EXIT_S)
