"""The process that runs keepalived, and tells it whether this host may hold the virtual address.

A takeover does not depend on this process, and the last priority stays in effect while it is slow.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import ssl
import time
from http import HTTPStatus
from pathlib import Path

import aiohttp
import structlog

from holdfast.core.config.settings import VipSettings
from holdfast.core.config.timeouts import VipTimeouts
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.deploy.vip import network, rules
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

_RUNTIME_DIR = Path("/run/holdfast-vip")
_PRIORITY_FILE = _RUNTIME_DIR / "priority"
_TIMEOUTS = VipTimeouts()


async def check_host(settings: VipSettings) -> rules.Interface:
    """Return the interface for the address, without changing anything. Raises `HostEnvironmentError`."""
    interface = rules.choose_interface(settings.address, await network.list_interfaces())
    await network.run_program("keepalived", "--version")
    await network.run_program("nft", "--version")
    try:
        await network.run_program("nft", "--check", "--file=-", stdin=rules.render_filter(settings.address, interface))
    except HostEnvironmentError as error:
        hint = "a virtual address requires CAP_NET_ADMIN, and Linux 5.16 and nftables 1.0.1 or later"
        raise HostEnvironmentError(f"{error}: {hint}") from error
    return interface


async def run_vip(settings: VipSettings) -> None:
    """Run until cancelled, and then release the address. Raises `HoldfastError`, also if keepalived exits."""
    interface = await check_host(settings)
    monitor = Monitor(settings, interface)
    await _remove_address(settings, interface)  # a killed keepalived leaves it behind
    await monitor.load_filter()
    _write_priority(rules.INELIGIBLE)
    config = _RUNTIME_DIR / "keepalived.conf"
    config.write_text(rules.render_keepalived(settings.address, interface, str(_PRIORITY_FILE)))
    keepalived = await asyncio.create_subprocess_exec(
        *("keepalived", "--vrrp", "--dont-fork", "--dont-respawn", "--log-console", "--no-syslog"),
        *(f"--use-file={config}", f"--pid={_RUNTIME_DIR}/main.pid", f"--vrrp_pid={_RUNTIME_DIR}/vrrp.pid"),
    )
    tasks = [asyncio.create_task(job) for job in (keepalived.wait(), monitor.watch_host(), monitor.watch_services())]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        raise HostEnvironmentError(f"keepalived exited with status {done.pop().result()}: see its messages above")
    finally:
        await cancel_and_wait(*tasks)
        with contextlib.suppress(ProcessLookupError):
            keepalived.terminate()
        await keepalived.wait()
        await _remove_address(settings, interface)
        await network.run_program("nft", "delete", "table", "netdev", rules.TABLE)


async def _remove_address(settings: VipSettings, interface: rules.Interface) -> None:
    await network.run_program("ip", "-4", "address", "flush", "dev", interface.name, "to", f"{settings.address}/32")
    await network.abort_connections(settings.address)


def _write_priority(priority: int) -> None:
    staged = _PRIORITY_FILE.with_suffix(".new")
    staged.write_text(f"{priority}\n")
    staged.replace(_PRIORITY_FILE)


class Monitor:
    """The observations that determine this host's priority. Raises `ConfigurationError` without a CA certificate."""

    def __init__(self, settings: VipSettings, interface: rules.Interface) -> None:
        self._settings = settings
        self._interface = interface
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            self._tls.load_verify_locations(settings.ca_file)
        except OSError as error:
            raise ConfigurationError(f"could not read {settings.ca_file} ({error}): copy ca.crt there") from error
        self._is_preferred = False
        self._has_proxy_failed = False
        self._should_resign = False
        self._resigned_at_s = -math.inf
        self._stopped = rules.SustainedCondition(_TIMEOUTS.confirmation_s)
        self._stopped.observe(True, time.monotonic() - _TIMEOUTS.confirmation_s)  # until the proxy has been seen
        self._is_established = False
        self._has_held = False
        self._released = rules.SustainedCondition(_TIMEOUTS.confirmation_s)
        self._holding = rules.SustainedCondition(_TIMEOUTS.isolation_ms / 1000)
        self._fenced = rules.SustainedCondition(_TIMEOUTS.confirmation_s)

    async def load_filter(self) -> None:
        script = rules.render_filter(self._settings.address, self._interface)
        await network.run_program("nft", "--file=-", stdin=script)
        try:
            await network.run_program("nft", "--file=-", stdin=rules.render_marking(self._settings.address) + "\n")
        except HostEnvironmentError as error:
            log.warning("vip.marking_unavailable", error=str(error))

    async def watch_host(self) -> None:
        """Keep the priority file up to date."""
        written = None
        for count in itertools.count():
            try:
                reason = await self._find_reason_to_release(checks_filter=count % _TIMEOUTS.filter_check_polls == 0)
                priority = rules.compute_priority(self._settings.rank, is_preferred=self._is_preferred)
                if self._is_established:
                    priority = rules.ESTABLISHED_PRIORITY
                if reason is not None:
                    priority = rules.INELIGIBLE
                if priority != written:
                    _write_priority(priority)
                    written = priority
                    log.info("vip.priority_changed", priority=priority, reason=reason)
                await self._abort_stale_connections()
            except (HostEnvironmentError, OSError) as error:
                log.warning("vip.check_failed", error=str(error))  # exiting would move the address
            await asyncio.sleep(_TIMEOUTS.poll_interval_s)

    async def _abort_stale_connections(self) -> None:
        """End the sessions whose clients now reach another host, because their transactions would keep their locks."""
        is_holder = network.has_address(self._settings.address)
        self._has_held |= is_holder
        if self._released.observe(self._has_held and not is_holder, time.monotonic()):
            await network.abort_connections(self._settings.address)
            self._has_held = False

    async def _find_reason_to_release(self, *, checks_filter: bool) -> str | None:
        address = self._settings.address
        is_holder = network.has_address(address)
        is_fenced = (is_holder or checks_filter) and await self._is_fenced()
        self._is_established = self._holding.observe(is_holder and not is_fenced, time.monotonic())
        if self._fenced.observe(is_holder and is_fenced, time.monotonic()):
            return "another host holds the address, or this one receives nothing"
        # A stopping proxy keeps its API port, and systemd keeps the client ports until the next one has started.
        is_running = any(network.is_listening(address, port) for port in self._settings.proxy_ports)
        if self._stopped.observe(not is_running, time.monotonic()):
            return "the proxy is not running"
        if self._has_proxy_failed:
            return "the proxy is not healthy, and another one is"
        if self._should_resign:
            self._should_resign = False
            if not await network.has_clients(address):
                self._resigned_at_s = time.monotonic()
                return "this host runs the primary, and the address has no clients"
        return None

    async def _is_fenced(self) -> bool:
        try:
            return await network.is_fenced()
        except HostEnvironmentError as error:  # reloading a firewall deletes all tables
            log.warning("vip.filter_missing", error=str(error))
            await self.load_filter()
            return False

    async def watch_services(self) -> None:
        """Follow the health of the proxy and the role of the node."""
        settings = self._settings
        failed = rules.SustainedCondition(_TIMEOUTS.unhealthy_s)
        misplaced = rules.SustainedCondition(_TIMEOUTS.service_interval_s)
        while True:
            with contextlib.suppress(OSError):
                self._tls.load_verify_locations(settings.ca_file)  # a new CA must not require a restart
            status, body = await self._get(f"{settings.proxy_url}/health", _TIMEOUTS.unhealthy_s)
            is_healthy = status == HTTPStatus.OK
            is_failing = not is_healthy and b'"stopping"' not in body
            self._has_proxy_failed = failed.observe(is_failing and await self._has_healthy_peer(), time.monotonic())
            is_primary = settings.agent_url is not None and await self._is_ok(f"{settings.agent_url}/primary")
            self._is_preferred = is_healthy and not is_primary
            self._should_resign = misplaced.observe(is_primary and await self._can_resign(), time.monotonic())
            await asyncio.sleep(_TIMEOUTS.service_interval_s)

    async def _can_resign(self) -> bool:
        address = self._settings.address
        if time.monotonic() < self._resigned_at_s + _TIMEOUTS.resign_interval_s:
            return False
        try:
            if not network.has_address(address) or await network.has_clients(address):
                return False
        except (HostEnvironmentError, OSError) as error:
            log.warning("vip.check_failed", error=str(error))
            return False
        return await self._has_healthy_peer()

    async def _has_healthy_peer(self) -> bool:
        return any(await asyncio.gather(*(self._is_ok(f"{url}/health") for url in self._settings.peer_urls)))

    async def _is_ok(self, url: str) -> bool:
        status, _ = await self._get(url, _TIMEOUTS.service_interval_s)
        return status == HTTPStatus.OK

    async def _get(self, url: str, timeout_s: float) -> tuple[int | None, bytes]:
        """Return the status, which is None without a response, and the beginning of the body."""
        try:
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout_s), auto_decompress=False) as session,
                session.get(url, ssl=self._tls, allow_redirects=False) as response,
            ):
                return response.status, await response.content.read(1024)
        except (aiohttp.ClientError, OSError) as error:
            if isinstance(error, aiohttp.ClientSSLError):
                log.warning("vip.check_failed", error=str(error))
            return None, b""
