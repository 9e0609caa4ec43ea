"""Startup, signal handling and shutdown of the proxy process."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from functools import partial

from holdfast.config.settings import ProxySettings
from holdfast.dcs.interface import Dcs
from holdfast.proxy.garbage_collection import collect_garbage_when_idle
from holdfast.proxy.online_restart import find_predecessor
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.system import daemon, systemd


async def run_proxy(
    settings: ProxySettings, dcs: Dcs, read_settings: Callable[[], ProxySettings], *, take_over: bool = False
) -> None:
    """Serve until SIGTERM or SIGINT, or until a successor has taken over. SIGHUP reloads the configuration.

    With ``take_over``, replace the proxy that is running at the same address. Raises `ConfigurationError` or
    `HostEnvironmentError` if the proxy cannot start.
    """
    proxy = Proxy(settings, dcs, UserRegistry.from_settings(settings.proxy), read_settings)
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stopping.set)
    daemon.handle_sighup(proxy.reload)
    await proxy.start(await find_predecessor(settings.proxy) if take_over else None)
    gc_task = asyncio.create_task(proxy.services.run(partial(collect_garbage_when_idle, proxy.is_quiet)))
    replaced = asyncio.create_task(proxy.takeover_server.completed.wait())
    replaced.add_done_callback(lambda task: stopping.set())
    systemd.notify_ready()
    try:
        await proxy.run_until(stopping)
    finally:
        systemd.notify_stopping()
        replaced.cancel()
        gc_task.cancel()
        await proxy.stop()
