"""The process that runs keepalived, tells it whether this host may hold the virtual address, and checks the outcome.

A takeover does not depend on this process, and the last priority stays in effect while it is slow.
"""

import asyncio
import contextlib
import itertools
import math
import socket
import ssl
import time
from collections.abc import Callable
from http import HTTPStatus
from ipaddress import IPv4Address
from pathlib import Path

import structlog

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.deploy.settings import VipSettings
from holdfast.features.deploy.timeouts import VipTimeouts
from holdfast.features.deploy.vip import network, rules
from holdfast.features.deploy.vip.health_request import is_serving_holder, request_page
from holdfast.features.deploy.vip.hook import ProviderRoute
from holdfast.features.deploy.vip.keepalived import Keepalived, render_config, run_keepalived, write_priority
from holdfast.features.deploy.vip.probes import PathProbes
from holdfast.system import schedule
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.virtual_address import has_address, write_state
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_TIMEOUTS = VipTimeouts()


async def check_host(settings: VipSettings) -> rules.Interface:
    """Return the interface for the address, without changing anything. Raises `HostEnvironmentError`."""
    interface = await _find_interface(settings)
    await network.run_program("keepalived", "--version")
    await network.run_program("nft", "--version")
    try:
        await network.run_program("nft", "--check", "--file=-", stdin=rules.render_filter(settings.address, interface))
    except HostEnvironmentError as error:
        hint = "a virtual address requires CAP_NET_ADMIN, and Linux 5.16 and nftables 1.0.1 or later"
        raise HostEnvironmentError(f"{error}: {hint}") from error
    return interface


async def _find_interface(settings: VipSettings) -> rules.Interface:
    interfaces = await network.list_interfaces()
    if settings.hook is None:
        return rules.choose_interface(settings.address, interfaces)
    return rules.choose_routed_interface(settings.address, await network.resolve_host(settings.proxy_url), interfaces)


async def run_vip(read_settings: Callable[[], VipSettings]) -> None:
    """Run until cancelled, and then release the address. Raises `HoldfastError` if the service cannot start."""
    settings = read_settings()
    await check_host(settings)
    monitor = Monitor(settings, read_settings)
    jobs = (monitor.supervise_keepalived(), monitor.watch_services(), monitor.watch_peers())
    tasks = [asyncio.create_task(job) for job in jobs]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await cancel_and_wait(*tasks)
        await _remove_address(settings)
        with contextlib.suppress(HostEnvironmentError):  # a firewall has deleted it
            await network.run_program("nft", "delete", "table", "netdev", rules.TABLE)


async def _remove_address(settings: VipSettings) -> None:
    await network.run_program("ip", "-4", "address", "flush", "to", f"{settings.address}/32")
    await network.abort_connections(settings.address)


def _load_ca(path: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(path)
    except OSError as error:
        raise ConfigurationError(f"could not read {path} ({error}): copy ca.crt there") from error
    return context


class Monitor:
    """The observations that determine this host's priority and state. Raises `ConfigurationError` without a CA."""

    def __init__(self, settings: VipSettings, read_settings: Callable[[], VipSettings]) -> None:
        self._settings = settings
        self._read_settings = read_settings
        self._tls = _load_ca(settings.ca_file)
        self._log_limit = LogRateLimiter(lines=1)
        self._filter = rules.FilterState()
        self._fault: str | None = None
        """The last confirmed fault, until the host has recovered."""
        self._fault_deadline: Wait | None = None
        self._working = rules.SustainedCondition(_TIMEOUTS.recovery_s)
        self._repaired_at_s = -math.inf
        self._file_problem: str | None = None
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
        self._peers = rules.PeerView()
        self._resolved: dict[str, set[IPv4Address]] = {}
        self._blocked = rules.SustainedCondition(_TIMEOUTS.blocked_path_s)
        self._contested = rules.SustainedCondition(_TIMEOUTS.unheard_holder_s)
        self._route = None
        if settings.hook is not None:
            self._route = ProviderRoute(
                settings.hook, settings.address, self._may_move, self._is_served_elsewhere, _TIMEOUTS
            )
        self._move_failure: str | None = None
        self._move_failed_at_s = -math.inf

    async def watch_peers(self) -> None:
        """Follow the addresses of the configured peers. A slow DNS server delays nothing else."""
        async for _ in schedule.every(_TIMEOUTS.service_interval_s * _TIMEOUTS.backup_service_rounds):
            await self._resolve_peers()

    async def _resolve_peers(self) -> None:
        urls = self._settings.peer_urls
        found = await asyncio.gather(*map(network.resolve_host, urls))
        self._resolved = {url: new or self._resolved.get(url, set()) for url, new in zip(urls, found, strict=True)}
        self._peers.configured = {address for addresses in self._resolved.values() for address in addresses}

    def _render_config(self, interface: rules.Interface) -> str:
        return render_config(self._settings.address, interface, self._peers.list_destinations(interface))

    async def supervise_keepalived(self) -> None:
        """Run keepalived and the packet filter, and set both up again whenever they fail. Ends only if cancelled."""
        address = self._settings.address
        self._publish()
        await self._resolve_peers()
        async for _ in schedule.every(_TIMEOUTS.poll_interval_s, immediately=True):
            try:
                await _remove_address(self._settings)  # a killed keepalived leaves it behind
                interface = await _find_interface(self._settings)
                await self._load_filter(interface, is_suspect=self._fault is not None)
                with contextlib.closing(PathProbes(address, interface, self._peers)) as probes:
                    async with run_keepalived(self._render_config(interface)) as keepalived:
                        self._fault = await self._watch_host(interface, keepalived, probes)
                log.warning("vip.restarting", reason=self._fault)
            except (HostEnvironmentError, OSError) as error:
                self._fault = str(error)
                self._log_limit.write(log.warning, "vip.start_failed", error=self._fault)
            finally:
                if self._route is not None:
                    await self._route.stop()
            self._fault_deadline = None
            self._working.observe(False, time.monotonic())
            self._publish()

    def _publish(self, problem: str | None = None, blocked_path: tuple[IPv4Address, IPv4Address] | None = None) -> None:
        route = self._route
        if blocked_path is not None:
            problem = f"VRRP packets (IP protocol 112) from {blocked_path[0]} do not reach {blocked_path[1]}"
        problem = problem or self._fault or self._file_problem or self._move_failure
        if problem is None and route is not None:
            problem = route.problem
        try:
            write_state(
                self._settings.address,
                problem,
                is_delivered=route is None or route.is_delivered,
                blocked_path=blocked_path,
            )
        except OSError as error:
            self._log_limit.write(log.warning, "vip.check_failed", error=str(error))

    async def _load_filter(self, interface: rules.Interface, *, is_suspect: bool) -> None:
        script = rules.render_filter(self._settings.address, interface, is_suspect=is_suspect)
        await network.run_program("nft", "--file=-", stdin=script)
        try:
            await network.run_program("nft", "--file=-", stdin=rules.render_marking(self._settings.address) + "\n")
        except HostEnvironmentError as error:
            log.warning("vip.marking_unavailable", error=str(error))
        self._filter = await network.read_filter()

    async def _refresh_filter(self, interface: rules.Interface) -> None:
        """Read the flags, and restore the filter if it was deleted or changed, as by reloading a firewall."""
        with contextlib.suppress(HostEnvironmentError):
            current = await network.read_filter()
            if current.chains == self._filter.chains:
                self._filter = current
                return
        log.warning("vip.filter_missing")
        await self._load_filter(interface, is_suspect=not has_address(self._settings.address))

    async def _watch_host(self, interface: rules.Interface, keepalived: Keepalived, probes: PathProbes) -> str:
        """Keep the priority and the published state up to date. Return the reason when keepalived needs a restart."""
        link = (socket.if_nametoindex(interface.name), interface.name)
        own = interface.address.ip
        written = None
        polls = itertools.cycle(range(_TIMEOUTS.filter_check_polls))
        while keepalived.process.returncode is None:
            try:
                if link not in socket.if_nameindex():
                    return f"the interface {interface.name} was removed"
                is_holder = has_address(self._settings.address)
                if next(polls) == 0 or is_holder or self._fault_deadline is not None:
                    await self._refresh_filter(interface)
                probes.exchange(is_advertising=is_holder and "lease" in self._filter.flags)
                keepalived.configure(self._render_config(interface))
                reasons = (
                    await self._find_reason_to_release(is_holder=is_holder),
                    self._find_other_holder(own, is_holder=is_holder),
                    await self._follow_route(own),
                )
                reason = next(filter(None, reasons), None)
                priority = self._choose_priority() if reason is None else rules.INELIGIBLE
                if priority != written:
                    write_priority(priority)
                    written = priority
                    log.info("vip.priority_changed", priority=priority, reason=reason)
                await self._abort_stale_connections()
                fault = self._confirm_fault(keepalived, is_holder=is_holder, is_eligible=reason is None)
                if fault is not None and time.monotonic() >= self._repaired_at_s + _TIMEOUTS.repair_interval_s:
                    self._repaired_at_s = time.monotonic()
                    return fault
                self._publish(reason if self._has_proxy_failed else None, self._find_blocked_path(own))
            except (HostEnvironmentError, OSError) as error:
                log.warning("vip.check_failed", error=str(error))  # a restart would move the address
            await schedule.delay(_TIMEOUTS.poll_interval_s)
        return f"keepalived exited with status {keepalived.process.returncode}"

    def _find_blocked_path(self, own: IPv4Address) -> tuple[IPv4Address, IPv4Address] | None:
        path = rules.find_blocked_path(own, {host: probe.heard for host, probe in self._peers.heard.items()})
        return path if self._blocked.observe(path is not None, time.monotonic()) else None

    def _find_other_holder(self, own: IPv4Address, *, is_holder: bool) -> str | None:
        reason = self._peers.find_reason_to_wait(own)
        is_lasting = self._contested.observe(reason is not None, time.monotonic())
        return reason if is_lasting or not is_holder else None

    async def _follow_route(self, own: IPv4Address) -> str | None:
        """Tell the hook's task the role of this host. Return a reason to leave the address to the others."""
        route = self._route
        if route is None:
            return None
        # By the time a holder is established, a proxy that a partition has cut off has lost its lease.
        await route.follow(own, is_holder=self._is_established)
        if route.has_failed and self._peers.heard and "serving" not in self._filter.flags:
            self._move_failure = f"could not move the address to this host: {route.problem}"
            self._move_failed_at_s = time.monotonic()
        elapsed_s = time.monotonic() - self._move_failed_at_s
        if route.is_delivered or elapsed_s > _TIMEOUTS.hook_penalty_s:
            self._move_failure = None
        # If all hosts have failed, the last one waits longest.
        is_others_turn = self._peers.advertised_s and not self._is_established
        return self._move_failure if is_others_turn or elapsed_s < 2 * _TIMEOUTS.unheard_holder_s else None

    async def _may_move(self, held_s: float) -> bool:
        """Return whether clients would be served here. A host that is cut off may still reach the provider."""
        status, body = await self._get(f"{self._settings.proxy_url}/health", _TIMEOUTS.unhealthy_s)
        serves_reads = held_s > _TIMEOUTS.read_only_move_s and bool(self._peers.heard)  # as in a standby region
        return status == HTTPStatus.OK and (b'"serving": true' in body or serves_reads)

    async def _is_served_elsewhere(self) -> bool:
        requests = (self._get(f"{url}/status", _TIMEOUTS.service_interval_s) for url in self._settings.peer_urls)
        return any(is_serving_holder(page) for _, page in await asyncio.gather(*requests))

    def _choose_priority(self) -> int:
        # After a partition, the holder to which the provider delivers must prevail.
        if self._is_established and (self._route is None or self._route.is_delivered):
            return rules.ESTABLISHED_PRIORITY
        return rules.compute_priority(self._settings.rank, is_preferred=self._is_preferred)

    def _confirm_fault(self, keepalived: Keepalived, *, is_holder: bool, is_eligible: bool) -> str | None:
        """Return the present fault if the checks have failed for long enough."""
        fault = rules.find_fault(
            keepalived.read_state(),
            self._filter.flags,
            has_address=is_holder,
            has_run=keepalived.has_run(),
            is_eligible=is_eligible,
        )
        if self._working.observe(fault is None, time.monotonic()):
            self._fault = None
            self._fault_deadline = None
            self._repaired_at_s = -math.inf
        if fault is None:
            return None
        if self._fault_deadline is None:
            self._fault_deadline = Wait(_TIMEOUTS.fault_s, keepalived.list_pids)
        if not self._fault_deadline.has_expired():
            return None
        self._fault = fault
        return fault

    async def _abort_stale_connections(self) -> None:
        """End the sessions whose clients now reach another host, because their transactions would keep their locks."""
        is_holder = has_address(self._settings.address)
        self._has_held |= is_holder
        if self._released.observe(self._has_held and not is_holder, time.monotonic()):
            await network.abort_connections(self._settings.address)
            self._has_held = False

    async def _find_reason_to_release(self, *, is_holder: bool) -> str | None:
        address = self._settings.address
        is_fenced = "fenced" in self._filter.flags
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

    async def watch_services(self) -> None:
        """Follow the health of the proxy and the role of the node."""
        settings = self._settings
        failed = rules.SustainedCondition(_TIMEOUTS.unhealthy_s)
        misplaced = rules.SustainedCondition(_TIMEOUTS.service_interval_s)
        rounds = itertools.cycle(range(_TIMEOUTS.backup_service_rounds))
        is_settled = False
        async for _ in schedule.every(_TIMEOUTS.service_interval_s, immediately=True):
            if next(rounds) != 0 and is_settled and not self._has_held:
                continue
            with contextlib.suppress(OSError):
                self._tls.load_verify_locations(settings.ca_file)  # a new CA must not require a restart
            status, body = await self._check_proxy()
            is_healthy = status == HTTPStatus.OK
            is_failing = not is_healthy and b'"stopping"' not in body
            self._has_proxy_failed = failed.observe(is_failing and await self._has_healthy_peer(), time.monotonic())
            is_primary = settings.agent_url is not None and await self._is_ok(f"{settings.agent_url}/primary")
            was_preferred = self._is_preferred
            self._is_preferred = is_healthy and not is_primary
            is_settled = is_healthy and self._file_problem is None and self._is_preferred == was_preferred
            self._should_resign = misplaced.observe(is_primary and await self._can_resign(), time.monotonic())

    async def _check_proxy(self) -> tuple[int | None, bytes]:
        """Request the proxy's health like `_get`, but first with the files that a restarted service would read."""
        url = f"{self._settings.proxy_url}/health"
        try:
            current = self._read_settings()
            # A change of the hosts must not require a restart, which would move the address.
            self._settings = self._settings.model_copy(update={"rank": current.rank, "peer_urls": current.peer_urls})
            response = await request_page(url, _TIMEOUTS.unhealthy_s, _load_ca(current.ca_file))
        except ConfigurationError as error:
            self._file_problem = f"holdfast-vip.service could not start again: {error}"
        except ssl.SSLError as error:
            self._file_problem = f"could not verify the proxy with {self._settings.ca_file}: {error}"
        else:
            self._file_problem = None
            return response
        return await self._get(url, _TIMEOUTS.unhealthy_s)

    async def _can_resign(self) -> bool:
        address = self._settings.address
        if self._route is not None:  # a provider's move is slow, and can fail
            return False
        if time.monotonic() < self._resigned_at_s + _TIMEOUTS.resign_interval_s:
            return False
        try:
            if not has_address(address) or await network.has_clients(address):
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
        try:
            return await request_page(url, timeout_s, self._tls)
        except ssl.SSLError as error:
            log.warning("vip.check_failed", error=str(error))
            return None, b""
