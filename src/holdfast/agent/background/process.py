"""The agent's side of the background process: supervision, and forwarding of HTTP requests.

The HA loop never waits for the child. It only sets an event here, and reads shared memory.
"""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import astuple, replace
from functools import partial
from typing import Any, Final

import aiohttp
import structlog
from aiohttp import web
from yarl import URL

from holdfast.agent.background.interface import (
    METRICS_PATH,
    REQUEST_ID_HEADER,
    REQUESTER_HEADER,
    AgentState,
    BackgroundReport,
    Call,
    CancelCall,
    ChildMessage,
    ChildResources,
    MessageStream,
    RecordEvent,
    ReplaceFindings,
    Reply,
)
from holdfast.agent.findings import HealthFindings
from holdfast.agent.operator_requests import CURRENT_REQUESTER, IS_REQUESTER_CONNECTED
from holdfast.api.service import NotPrimaryError, build_error_response, identify_requester
from holdfast.core.config.timeouts import BackgroundTimeouts
from holdfast.core.model import errors
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.requester import Requester
from holdfast.dcs.event_log import EventLog
from holdfast.system import daemon, schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.fork import fork_child
from holdfast.system.shared_value import SharedValue
from holdfast.system.sockets import LISTEN_BACKLOG
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

MAX_REQUESTS_PER_ROUTE: Final = 32
"""Requests in progress. A hung child must not make the agent run out of file descriptors."""
_ORIGIN: Final = "http://background"
_RETURNED_HEADERS: Final = ("Content-Type", "Cache-Control")
_CHECK: Final = "background process"
_UNRESPONSIVE: Final = Finding(
    "background_unresponsive",
    Severity.WARNING,
    "the agent's background process does not respond",
    "Backups, limits of traffic classes and checks are delayed, and their findings may be outdated. "
    "Failover and WAL archiving are not affected.",
    "Check the host's CPU and memory. The agent replaces the process unless it is only waiting for a CPU.",
)

_Stream = MessageStream[Reply, ChildMessage]


class ProcessExitedError(Exception):
    """The background process has ended by itself, or was killed."""


class ProcessHungError(Exception):
    """The event loop of the background process has stopped."""


class _ProcessOutdatedError(Exception):
    """The signal that ends the tasks of a child whose services were created for another major version."""


class BackgroundProcess:
    """The child that runs ``main``. ``execute`` serves its calls, and raises `HoldfastError`."""

    def __init__(
        self,
        main: Callable[[ChildResources], None],
        build_state: Callable[[], AgentState],
        execute: Callable[[object], Awaitable[object]],
        event_log: EventLog,
        findings: HealthFindings,
        timeouts: BackgroundTimeouts,
    ) -> None:
        self._main = main
        self._build_state = build_state
        self._execute = execute
        self._event_log = event_log
        self._findings = findings
        self._timeouts = timeouts
        self._has_changed = asyncio.Event()
        self._report: SharedValue[BackgroundReport] | None = None
        self._http: aiohttp.ClientSession | None = None
        self._capacities = defaultdict[tuple[str, str], asyncio.Semaphore](
            partial(asyncio.Semaphore, MAX_REQUESTS_PER_ROUTE)
        )
        self._request_ids = itertools.count()
        self._forwarded: dict[int, tuple[web.Request, Requester]] = {}
        self._metrics = b""
        self._metrics_expire_ms = 0
        self._metrics_request: asyncio.Task[None] | None = None
        self._metrics_wait: asyncio.Task[None] | None = None
        self._heartbeat_ms = monotonic_ms()
        """Kept across restarts, so that a child that always fails at its start counts as unresponsive."""
        self.pid: int | None = None

    def on_state_changed(self) -> None:
        """Publish the agent's state as soon as the caller yields."""
        self._has_changed.set()

    def extend_report(self, report: NodeReport) -> NodeReport:
        fields: Mapping[str, Any] | None = self._read_current_report()
        return replace(report, **fields) if fields else report

    def _read_current_report(self) -> BackgroundReport | None:
        if self._report is None:
            return None
        report, published_ms = self._report.read()
        return report if monotonic_ms() - published_ms < self._timeouts.max_report_age_ms else None

    async def run(self) -> None:
        """Run a child until cancelled. Raises when it fails, so that `OptionalServices` reports and repeats this."""
        while True:
            await self._run_child()

    async def _run_child(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            state = SharedValue(self._build_state(), monotonic_ms())
            report = SharedValue[BackgroundReport]({}, self._heartbeat_ms)
            own_end, child_end = socket.socketpair()
            stack.enter_context(own_end)
            # The agent keeps this open, so that no other process can take the name if the child dies.
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            with child_end:
                listener.bind("")  # an unused abstract name (unix(7)), which needs no working disk
                listener.listen(LISTEN_BACKLOG)
                main = partial(self._main, ChildResources(state, report, child_end, listener))
                pid = fork_child(main, (child_end.fileno(), listener.fileno()), keeps_files=False)
            stack.callback(self._kill, pid)
            log.info("background.started", pid=pid)
            self.pid = pid
            self._report = report
            connector = aiohttp.UnixConnector(os.fsdecode(listener.getsockname()), limit=0)
            http = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout())
            self._http = await stack.enter_async_context(http)
            stream = _Stream(*await asyncio.open_unix_connection(sock=own_end))
            stack.callback(stream.writer.transport.abort)
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._serve(stream, state, group))
                    group.create_task(self._watch(pid, state, report))
            except ExceptionGroup as failures:
                if failures.subgroup(_ProcessOutdatedError) is None:
                    raise
                await self._request_exit(stream)
            except asyncio.CancelledError:
                await self._request_exit(stream)
                raise

    async def _watch(self, pid: int, state: SharedValue[AgentState], report: SharedValue[BackgroundReport]) -> None:
        """Publish the state and examine the heartbeat, which normally needs no wake-up other than the HA loop's."""
        loop = asyncio.get_running_loop()
        timeouts = self._timeouts
        recovery: Wait | None = None
        initial, _ = state.read()
        while recovery is None or not recovery.has_expired():
            self._has_changed.clear()
            current = self._build_state()
            if current.server.installation.major != initial.server.installation.major:  # an upgrade, or a first clone
                raise _ProcessOutdatedError
            state.publish(current, monotonic_ms())
            _, self._heartbeat_ms = report.read()
            if self._read_current_report() is not None:
                recovery = None
            elif recovery is None:
                recovery = Wait((timeouts.hang_ms - timeouts.max_report_age_ms) / 1000, lambda: [pid])
            self._findings.replace(_CHECK, [] if recovery is None else [_UNRESPONSIVE])
            interval_ms = timeouts.max_state_age_ms / 2 if recovery is None else timeouts.heartbeat_interval_ms
            timer = loop.call_later(interval_ms / 1000, self._has_changed.set)
            await self._has_changed.wait()
            timer.cancel()
        raise ProcessHungError

    async def _serve(self, stream: _Stream, state: SharedValue[AgentState], group: asyncio.TaskGroup) -> None:
        calls: dict[int, asyncio.Task[None]] = {}

        async def answer(call: Call) -> None:
            if call.origin is not None:
                self._act_for_sender(call.origin)
            try:
                reply = Reply(call.id, await self._execute(call.request))
            except (errors.HoldfastError, OSError) as error:
                reply = Reply(call.id, error=_simplify(error))
            calls.pop(call.id, None)
            state.publish(self._build_state(), monotonic_ms())  # the caller must see the effect
            stream.send(reply)

        while (message := await stream.receive()) is not None:
            match message:
                case RecordEvent(kind, epoch, rule, detail):
                    self._event_log.record(kind, epoch, rule, timestamp=None, **detail)
                case ReplaceFindings(check, findings):
                    self._findings.replace(check, findings)
                case Call():
                    calls[message.id] = group.create_task(answer(message))
                case CancelCall():
                    if message.id in calls:
                        calls.pop(message.id).cancel()
            await schedule.yield_now()  # a burst of messages must not delay the HA loop
        raise ProcessExitedError

    def _act_for_sender(self, request_id: int) -> None:
        """Give the current task the sender of a forwarded request, as if it handled that request itself."""
        request, requester = self._forwarded.get(request_id, (None, None))
        CURRENT_REQUESTER.set(requester)
        IS_REQUESTER_CONNECTED.set(lambda: request is not None and request.transport is not None)

    async def _request_exit(self, stream: _Stream) -> None:
        """Give the child a moment to cancel its jobs, which releases their locks and stops their programs."""
        if self._read_current_report() is None:
            return
        with contextlib.suppress(OSError):  # includes the timeout
            stream.writer.write_eof()
            async with Wait.fixed(self._timeouts.exit_ms / 1000):
                while await stream.receive() is not None:
                    pass

    def _kill(self, pid: int) -> None:
        """End the child and its programs without waiting, because they may be blocked on a stalled disk."""
        for member in list_process_tree(pid):
            with contextlib.suppress(OSError):
                os.kill(member, signal.SIGKILL)
        daemon.reap_in_background(pid)
        self.pid = None
        self._report = None
        self._http = None
        self._metrics = b""

    async def forward(self, request: web.Request) -> web.Response:
        """Have the child answer a request whose token has been checked."""
        capacity = self._capacities[request.method, request.path]
        if capacity.locked():
            return _refuse("has too many requests")
        async with capacity:
            return await self._relay(request)

    async def _relay(self, request: web.Request) -> web.Response:
        if self._http is None or self._http.closed:
            return _refuse("is being restarted")
        url = URL(_ORIGIN + request.rel_url.raw_path_qs, encoded=True)
        requester = identify_requester(request)
        request_id = next(self._request_ids)
        self._forwarded[request_id] = request, requester
        headers = {REQUESTER_HEADER: json.dumps(astuple(requester)), REQUEST_ID_HEADER: str(request_id)}
        body = request.content if request.body_exists else None
        try:
            async with self._http.request(request.method, url, headers=headers, data=body) as response:
                returned = {name: response.headers[name] for name in _RETURNED_HEADERS if name in response.headers}
                return web.Response(status=response.status, body=await response.read(), headers=returned)
        except aiohttp.ClientError, OSError:
            return _refuse("did not answer, so the outcome of the request is unknown")
        finally:
            del self._forwarded[request_id]

    def prepare_page(self, path: str) -> asyncio.Future[None] | None:
        """Implement `HttpServer.prepare`: fetch the child's metrics for a scrape, but wait only briefly."""
        if not path.endswith(METRICS_PATH) or self._http is None:
            return None
        if self._metrics_request is None or self._metrics_request.done():
            self._metrics_request = asyncio.create_task(self._fetch_metrics(self._http))
            self._metrics_wait = asyncio.create_task(self._wait_for_metrics(self._metrics_request))
        return self._metrics_wait

    async def _wait_for_metrics(self, request: asyncio.Task[None]) -> None:
        await asyncio.wait([request], timeout=self._timeouts.metrics_wait_ms / 1000)

    async def _fetch_metrics(self, http: aiohttp.ClientSession) -> None:
        if http.closed:
            return
        with contextlib.suppress(aiohttp.ClientError, OSError):
            async with http.get(_ORIGIN + METRICS_PATH, raise_for_status=True) as response:
                self._metrics = await response.read()
                self._metrics_expire_ms = monotonic_ms() + self._timeouts.max_metrics_age_ms

    def render_metrics(self) -> bytes:
        """Return the child's metrics. Outdated ones are omitted."""
        is_current = self._read_current_report() is not None and monotonic_ms() < self._metrics_expire_ms
        return self._metrics if is_current else b""


def _refuse(problem: str) -> web.Response:
    message = f"the agent's background process {problem}: see `holdfast status`, and try again"
    return build_error_response(errors.HoldfastError(message))


def _simplify(error: Exception) -> errors.HoldfastError:
    """Return the error as its nearest general class, because pickle cannot restore those with more arguments."""
    for kind in type(error).__mro__:
        if issubclass(kind, errors.HoldfastError) and (kind is NotPrimaryError or kind.__module__ == errors.__name__):
            return kind(str(error))
    return errors.HoldfastError(str(error))
