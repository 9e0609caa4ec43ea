"""A worker process: a complete proxy that accepts on the supervisor's sockets and answers its calls."""

from __future__ import annotations

import asyncio
import json
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import structlog

from holdfast.core.config.settings import ProxySettings
from holdfast.core.config.timeouts import WorkerTimeouts
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.findings import Finding
from holdfast.core.pgwire import messages as m
from holdfast.proxy.admin.show_columns import ConsoleRow
from holdfast.proxy.cluster_move import connect_dcs
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.garbage_collection import collect_garbage_when_idle
from holdfast.proxy.group import SharedGauges, WorkerGauge, WorkerGroup
from holdfast.proxy.net.channel import Channel
from holdfast.proxy.net.loop import new_event_loop
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.proxy.workers.limits import SharedLimits
from holdfast.system import schedule, systemd
from holdfast.system.http_server import cache_under_load


@dataclass(frozen=True, slots=True)
class ControlState:
    """The result of the last reload, with which a replacement worker starts."""

    settings: ProxySettings
    reload_findings: tuple[Finding, ...] = ()


@dataclass(frozen=True, slots=True)
class WorkerResources:
    """The objects that every worker inherits."""

    users: UserRegistry
    """Created by the supervisor, so that all workers present the same salt for a user."""
    read_settings: Callable[[], ProxySettings]
    gauges: SharedGauges
    sockets: Mapping[str, Sequence[socket.socket]]
    """The listening sockets of all workers, by the name of the port's setting."""


def run_worker(number: int, state: ControlState, resources: WorkerResources, sock: socket.socket) -> None:
    """Serve until the supervisor, at the other end of ``sock``, requests a stop."""
    structlog.contextvars.bind_contextvars(worker=number)
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(_start(number, state, resources, sock.dup()))  # the original stays open until the process exits


async def _start(number: int, state: ControlState, resources: WorkerResources, sock: socket.socket) -> None:
    group = WorkerGroup(number, resources.gauges)
    supervisor = group.supervisor = Channel(sock, group.handlers)
    systemd.delegate_status(partial(supervisor.call, "set_status"))
    try:
        dcs = connect_dcs(state.settings, number)
        proxy = Proxy(state.settings, dcs, resources.users, resources.read_settings, group=group)
    except (ConfigurationError, HostEnvironmentError) as error:
        supervisor.call("started", error)
        supervisor.flush()
        return
    try:
        await _Worker(proxy, supervisor, resources).run(state)
    finally:
        await dcs.close()


class _Worker:
    def __init__(self, proxy: Proxy, supervisor: Channel, resources: WorkerResources) -> None:
        self._proxy = proxy
        self._supervisor = supervisor
        self._resources = resources
        self._limits = SharedLimits(proxy, supervisor)
        self._stopping = asyncio.Event()
        self._interrupted = asyncio.Event()
        self._render_status = cache_under_load(lambda: json.dumps(proxy.mover.status()).encode())
        proxy.group.handlers.update(
            stop=self._stop,
            health=self._check_health,
            status=self._read_status,
            show=self._show,
            reload=self._reload,
            describe=self._describe,
            report_shares=self._limits.request_report,
            expire_catalogs=self._expire_catalogs,
            close_idle=self._close_idle,
        )

    async def run(self, state: ControlState) -> None:
        proxy = self._proxy
        proxy.admin_console.proxy.reload_findings[:] = state.reload_findings
        proxy.start_worker(self._resources.sockets)
        proxy.start_process_services()
        self._supervisor.call("started", None)
        collect_garbage = proxy.services.run(partial(collect_garbage_when_idle, proxy.is_quiet))
        services = (self._supervisor.run(), self._limits.run(), self._send_heartbeats(), collect_garbage)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(service) for service in services]
            try:
                await proxy.run_until(self._stopping)
                await proxy.drain_until(self._interrupted)
            finally:
                await proxy.stop()
                for task in tasks:
                    task.cancel()

    async def _describe(self) -> ControlState:
        return ControlState(self._proxy.settings, tuple(self._proxy.admin_console.proxy.reload_findings))

    async def _send_heartbeats(self) -> None:
        """Keep the gauges current, and accept the new clients of workers that do not."""
        proxy = self._proxy
        async for _ in schedule.every(WorkerTimeouts.heartbeat_interval_s, immediately=True):
            now_ms = round(time.monotonic() * 1000)
            proxy.group.publish(WorkerGauge.HEARTBEAT_MS, now_ms)
            proxy.publish_client_count()
            for endpoint in proxy.active.endpoints.values():
                proxy.group.publish(endpoint.held_gauge, endpoint.held_count)
            admission = proxy.active.endpoints[EndpointKind.WRITE].admission
            baseline = admission.own_baseline
            admission.sibling_baseline = proxy.group.publish(WorkerGauge.BASELINE, baseline) - baseline
            heartbeats = enumerate(self._resources.gauges.read(WorkerGauge.HEARTBEAT_MS), 1)
            absent = {number for number, at_ms in heartbeats if now_ms - at_ms > 1000 * WorkerTimeouts.takeover_s}
            proxy.ports.accept_for({proxy.group.number, *absent}, proxy.group.count)

    async def _stop(self, is_immediate: bool) -> None:
        self._stopping.set()
        if is_immediate:
            self._interrupted.set()

    async def _check_health(self) -> tuple[bool, bool] | None:
        """Return whether the worker is healthy and whether it is serving, or None if it has never had a server."""
        health = (self._proxy.mover.is_healthy(), self._proxy.mover.is_serving())
        return health if self._proxy.active.has_been_healthy else None

    async def _read_status(self) -> tuple[bytes, bytes]:
        return self._render_status(), self._proxy.active.routing.policy.to_json()

    async def _show(self, table: str) -> list[ConsoleRow]:
        return self._proxy.active.admin_console.show_commands.get_rows(table)

    async def _reload(self) -> list[str] | m.ErrorReport:
        return self._proxy.active.admin_console.reload_locally()

    async def _expire_catalogs(self, database: str) -> None:
        self._proxy.active.databases.expire_catalogs(database)

    async def _close_idle(self, database: str) -> None:
        self._proxy.active.endpoints[EndpointKind.WRITE].pools.close_idle_in_database(database)
