"""The main process of a proxy with several workers. It owns the ports, and handles no client traffic."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, Final

import structlog

from holdfast.core.config.settings import ProxySettings
from holdfast.core.config.timeouts import WorkerTimeouts
from holdfast.core.model.errors import HoldfastError, HostEnvironmentError
from holdfast.core.model.proxy_peers import PeerReply, PeerRequest
from holdfast.proxy.file_limit import count_connections, raise_file_limit
from holdfast.proxy.group import SharedGauges, WorkerGauge
from holdfast.proxy.net.channel import CallHandler, Channel
from holdfast.proxy.peers import PEER_HANDLER, PeerTokens, create_peer_route
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.ports import API_PORT_SETTING, bind_ports
from holdfast.proxy.predecessors import TAKEOVER_REQUEST, ask_predecessors, merge_replies
from holdfast.proxy.replacement import Replacement
from holdfast.proxy.status import create_status_server
from holdfast.proxy.workers.service_console import ServiceConsole
from holdfast.proxy.workers.service_status import ServiceStatus
from holdfast.proxy.workers.shares import LimitUsage, RateLedger, ShareLedger
from holdfast.proxy.workers.worker import ControlState, WorkerResources, run_worker
from holdfast.proxy.workers.worker_set import WorkerSlot, call_workers, wait_for_answers
from holdfast.system import daemon, schedule, systemd
from holdfast.system.fork import fork_child
from holdfast.system.security.tls import get_server_context
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

MAX_UNANSWERED_CALLS: Final = 10_000
"""No more calls are relayed to a worker with this many, because anonymous cancel requests can cause them."""


async def supervise_workers(
    settings: ProxySettings, read_settings: Callable[[], ProxySettings], inherited: Sequence[socket.socket]
) -> None:
    """Run ``proxy.workers`` processes. The arguments, signals and errors are those of `run_proxy`."""
    proxy = settings.proxy
    raise_file_limit(count_connections(proxy))
    users = UserRegistry.from_settings(proxy)
    sockets = await bind_ports(proxy, inherited)
    api_sockets = sockets.pop(API_PORT_SETTING, [])
    resources = WorkerResources(users, read_settings, SharedGauges(proxy.workers), sockets)
    gc.freeze()  # collections would copy the pages that the workers share
    await _WorkerSupervisor(settings, resources).run(api_sockets)


class _WorkerSupervisor:
    def __init__(self, settings: ProxySettings, resources: WorkerResources) -> None:
        self._resources = resources
        self._client_sockets = list(chain.from_iterable(resources.sockets.values()))
        self._slots = [WorkerSlot(number) for number in range(1, settings.proxy.workers + 1)]
        self._console = ServiceConsole(self._slots, ControlState(settings), resources.users)
        self._status = ServiceStatus(self._slots, resources.gauges, settings.tls)
        self._shares = ShareLedger(len(self._slots))
        self._rates = RateLedger()
        self._awaited_reports: set[int] = set()
        self._started = asyncio.Event()
        self._stopping = asyncio.Event()
        self._startup_error: HoldfastError | None = None
        self._has_stored_sockets = False
        self._reloads: set[asyncio.Task[None]] = set()

    async def run(self, api_sockets: Sequence[socket.socket]) -> None:
        status_tls = get_server_context(self._console.state.settings.proxy.tls)
        peer_route = create_peer_route(PeerTokens(lambda: self._console.state.settings), self._answer_peer)
        server = create_status_server(self._status, peer_route, self._stopping.is_set)
        server.prepare = self._status.prepare
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, partial(self._stop, is_immediate=False))
        loop.add_signal_handler(signal.SIGINT, partial(self._stop, is_immediate=True))
        for slot in self._slots:
            self._resources.gauges.write(WorkerGauge.HEARTBEAT_MS, slot.number, round(time.monotonic() * 1000))
        replacement = Replacement(api_sockets, server.stop, self._resources.read_settings, self._ask_all_workers)
        terminating: asyncio.Task[None] | None = None
        try:
            async with asyncio.TaskGroup() as group:
                for slot in self._slots:
                    group.create_task(self._keep_running(slot))
                await self._started.wait()
                if not self._stopping.is_set():
                    daemon.handle_sighup(self._reload)
                    await server.start(api_sockets, status_tls)
                    terminating = asyncio.create_task(self._stop_on_sigterm(replacement))
                    await ask_predecessors(TAKEOVER_REQUEST)
                    replacement.accept_restarts()
                    systemd.notify_ready()
        finally:
            await cancel_and_wait(terminating)
            await server.stop()
        if self._startup_error is not None:
            raise self._startup_error

    async def _stop_on_sigterm(self, replacement: Replacement) -> None:
        terminated = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
        await terminated.wait()
        if not self._stopping.is_set():
            systemd.store_sockets(self._client_sockets)
            self._has_stored_sockets = True
            systemd.notify_stopping()
            await replacement.run(self._console.state.settings, partial(self._stop, is_immediate=False))

    def _reload(self) -> None:
        task = asyncio.create_task(self._console.reload_and_log())
        self._reloads.add(task)
        task.add_done_callback(self._reloads.discard)

    def _stop(self, *, is_immediate: bool) -> None:
        if not self._stopping.is_set():
            if self._startup_error is None and not self._has_stored_sockets:
                systemd.store_sockets(self._client_sockets)
                systemd.notify_stopping()
            for sock in self._client_sockets:
                sock.close()
        self._stopping.set()
        self._started.set()
        self._status.is_stopping = True
        call_workers(self._slots, "stop", is_immediate)
        drain_s = 0 if is_immediate else self._console.state.settings.proxy.shutdown_timeout_s
        asyncio.get_running_loop().call_later(drain_s + WorkerTimeouts.exit_s, self._kill_workers)

    def _kill_workers(self) -> None:
        for slot in self._slots:
            if slot.pid is not None:
                log.warning("proxy.worker_killed", worker=slot.number, reason="it did not exit at shutdown")
                os.kill(slot.pid, signal.SIGKILL)

    async def _keep_running(self, slot: WorkerSlot) -> None:
        """Replace the worker whenever it exits. A slow one is left alone, because its clients would be lost."""
        while not self._stopping.is_set():
            restart_at_s = asyncio.get_running_loop().time() + WorkerTimeouts.restart_interval_s
            try:
                await self._run_process(slot)
            except OSError as error:
                slot.problem = f"could not be started: {error}"
            if self._stopping.is_set():
                return
            if not self._started.is_set():
                self._fail_startup(HostEnvironmentError(f"proxy worker {slot.number} {slot.problem}: see the log"))
                return
            log.error("proxy.worker_lost", worker=slot.number, reason=slot.problem)
            slot.restarts += 1
            with suppress(TimeoutError):
                async with asyncio.timeout_at(restart_at_s):
                    await self._stopping.wait()

    def _fail_startup(self, error: HoldfastError) -> None:
        self._startup_error = error
        self._stop(is_immediate=True)

    async def _run_process(self, slot: WorkerSlot) -> None:
        async with self._console.lock:
            if self._stopping.is_set():
                return
            own_end, worker_end = socket.socketpair()
            with worker_end:
                run = partial(run_worker, slot.number, self._console.state, self._resources, worker_end)
                pid = slot.pid = fork_child(run, [sock.fileno() for sock in (worker_end, *self._client_sockets)])
            slot.has_reported_problem = False
            channel = slot.channel = Channel(own_end, self._build_handlers(slot))
        await channel.run()
        await schedule.yield_now()  # lets the handlers of its last messages run
        self._retire(slot)
        wait = Wait(None, poll_s=WorkerTimeouts.min_share_interval_s)
        while not (result := os.waitpid(pid, os.WNOHANG))[0]:  # noqa: ASYNC222 - it is exiting
            await wait.pause()
        slot.pid = None
        if not slot.has_reported_problem:
            code = os.waitstatus_to_exitcode(result[1])
            slot.problem = f"was terminated by signal {-code}" if code < 0 else f"exited with status {code}"

    def _retire(self, slot: WorkerSlot) -> None:
        slot.channel = None
        slot.has_started = False
        for gauge in WorkerGauge:
            self._resources.gauges.write(gauge, slot.number, 0)
        self._shares.report(slot.number, {}, time.monotonic())
        self._awaited_reports.discard(slot.number)
        self._status.retire(slot.number)
        self._console.retire(slot.number)

    def _build_handlers(self, slot: WorkerSlot) -> dict[str, CallHandler]:
        return {
            "started": partial(self._on_started, slot),
            "set_status": self._set_status,
            "set_watchdog": self._set_watchdog,
            "relay": partial(self._relay, slot),
            "shares": partial(self._grant_shares, slot),
            "tokens": self._grant_tokens,
            "reload": self._console.reload,
            "show": self._console.show,
        }

    async def _on_started(self, slot: WorkerSlot, error: HoldfastError | None) -> None:
        if error is None:
            log.info("proxy.worker_started", worker=slot.number, pid=slot.pid)
            slot.has_started = True
            if all(other.has_started for other in self._slots):
                self._started.set()
            return
        slot.problem = f"could not start: {error}"
        slot.has_reported_problem = True
        if not self._started.is_set():
            self._fail_startup(error)

    async def _set_status(self, text: str) -> None:
        systemd.set_status(text)

    async def _set_watchdog(self, timeout_s: int) -> None:
        """Pass on any worker's call, so that the service is restarted only if this process or all workers hang."""
        systemd.set_watchdog(timeout_s)

    async def _answer_peer(self, worker: int, request: PeerRequest) -> PeerReply:
        replies: list[PeerReply] = await self._relay(None, worker, PEER_HANDLER, [request])
        return replies[0] if replies else PeerReply()

    async def _ask_all_workers(self, request: PeerRequest) -> PeerReply:
        return merge_replies(await self._relay(None, None, PEER_HANDLER, [request]))

    async def _relay(
        self, caller: WorkerSlot | None, only: int | None, method: str, arguments: Sequence[object]
    ) -> list[Any]:
        targets = [
            slot
            for slot in self._slots
            if slot is not caller and only in (None, slot.number)
            if slot.channel is not None and slot.channel.unanswered_count < MAX_UNANSWERED_CALLS
        ]
        return await wait_for_answers(call_workers(targets, method, *arguments).values())

    async def _grant_shares(self, slot: WorkerSlot, usages: Mapping[Hashable, LimitUsage]) -> dict[Hashable, int]:
        now_s = time.monotonic()
        self._shares.unresponsive = {other.number for other in self._slots if not self._status.is_responsive(other)}
        shares = self._shares.report(slot.number, usages, now_s)
        self._awaited_reports.discard(slot.number)
        outdated = self._shares.list_outdated(now_s) - self._awaited_reports - {slot.number}
        self._awaited_reports |= outdated
        call_workers((self._slots[number - 1] for number in outdated), "report_shares")
        return shares

    async def _grant_tokens(self, key: Hashable, rate_per_s: float, tokens: int) -> None:
        await schedule.delay(self._rates.reserve(key, rate_per_s, tokens, time.monotonic()))
