"""The background process's view of its agent and of the local server."""

import asyncio
import itertools
from collections.abc import Callable, Iterable
from functools import partial
from typing import cast

from pydantic import JsonValue

from holdfast.agent.background.interface import (
    FORWARDED_REQUEST_ID,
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
    Role,
    ServerAccess,
)
from holdfast.api.service import NotPrimaryError
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import NodeSettings
from holdfast.core.config.timeouts import BackgroundTimeouts
from holdfast.core.model.cluster_state import NodeRecord
from holdfast.core.model.event import HlcTimestamp, limit_detail
from holdfast.core.model.findings import Finding
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms
from holdfast.system.resolver import use_published_address
from holdfast.system.services import OptionalServices
from holdfast.system.waiting import Wait


class _ForwardedEventLog(EventLog):
    """An event log whose events the agent orders, counts and stores with its own."""

    def __init__(self, dcs: Dcs, settings: NodeSettings, send: Callable[[RecordEvent], None]) -> None:
        super().__init__(dcs, settings.node.name, settings.timeouts)
        self._send = send

    def record(
        self,
        kind: str,
        epoch: int,
        rule: str | None = None,
        *,
        timestamp: HlcTimestamp | None = None,
        **detail: JsonValue,
    ) -> None:
        self._send(RecordEvent(kind, epoch, rule, limit_detail(detail)))


class _ObservedInstance(Instance):
    """A server that another process manages. Without a `postmaster`, attempts to reconfigure it raise an error."""

    def __init__(self, settings: NodeSettings, access: ServerAccess, get_pid: Callable[[], int | None]) -> None:
        node = settings.node
        super().__init__(access.settings, node.name, access.installation, settings.timeouts, node.state_dir)
        self._get_pid = get_pid
        self.follow(access)
        self.get_session("activity", settings=NO_LOCK_WAIT)  # whichever service uses it first

    def follow(self, access: ServerAccess) -> None:
        self.settings = access.settings
        self.installation = access.installation
        self.password = access.password.get_secret_value() or self.password
        self.configuration.cluster_config = access.cluster_config
        self.configuration.node_parameters = access.node_parameters

    @property
    def postmaster_pid(self) -> int | None:
        return self._get_pid()

    @property
    def running(self) -> bool:
        return self._get_pid() is not None


class BackgroundContext:
    """The `AgentContext` of the background process.

    Every query reads the agent's newest state, so no queue of outdated states builds up while this process is slow.
    """

    def __init__(
        self,
        settings: NodeSettings,
        dcs: Dcs,
        resources: ChildResources,
        stream: MessageStream[ChildMessage, Reply],
        timeouts: BackgroundTimeouts,
    ) -> None:
        self.settings = settings
        self.dcs = dcs
        self.event_log: EventLog = _ForwardedEventLog(dcs, settings, self._send_event)
        self._shared = resources.state
        self._report = resources.report
        self._stream = stream
        self._timeouts = timeouts
        self._build_report: Callable[[], BackgroundReport] = dict
        self._applied: AgentState | None = None
        self._findings: dict[str, tuple[Finding, ...]] = {}
        self._call_ids = itertools.count()
        self._calls: dict[int, asyncio.Future[Reply]] = {}
        self._is_closed = False
        initial, _ = self._shared.read()
        self.instance = _ObservedInstance(settings, initial.server, lambda: self.state.server.postmaster_pid)
        report_failures = partial(self.replace_findings, "background services")
        report_failures(())  # those of the previous process
        self.services = OptionalServices(settings.timeouts, report_failures)

    def refresh(self) -> AgentState:
        """Apply the newest state to `instance`, and return it. This blocks the event loop while the agent is stalled.

        The cluster may have replaced the node meanwhile, so no service may act or renew a job's lock. But the agent may
        also be merely slow, so none may fail a job or clear a finding either.
        """
        if not self._is_state_current():
            Wait(None).until_sync(self._poll_stalled_agent)
        state, _ = self._shared.read()
        if state is not self._applied:
            self._applied = state
            self.instance.follow(state.server)
            for record in state.nodes:
                use_published_address(record)
        return state

    def _is_state_current(self) -> bool:
        _, published_ms = self._shared.read()
        return monotonic_ms() - published_ms < self._timeouts.max_state_age_ms

    def _poll_stalled_agent(self) -> bool:
        report, _ = self._report.read()
        self._report.publish(report, monotonic_ms())  # the agent must not take this pause for a hang
        return self._is_state_current()

    @property
    def state(self) -> AgentState:
        return self.refresh()

    @property
    def role(self) -> Role:
        return self.state.role

    @property
    def epoch(self) -> int:
        return self.state.epoch

    @property
    def policy(self) -> Policy:
        return self.state.policy

    @property
    def is_policy_current(self) -> bool:
        return self.role.is_policy_current

    def serves_writes(self) -> bool:
        return self.role.serves_writes

    def serves_reads(self) -> bool:
        return self.role.serves_reads

    def enforces_limits(self) -> bool:
        return self.role.enforces_limits

    def find_leader_record(self) -> NodeRecord | None:
        return self.state.leader

    def is_short_of_resources(self) -> bool:
        return self.state.is_short_of_resources

    def get_shared[T](self, kind: type[T]) -> T:
        """Return the newest value that the agent's process provides in `NodeAssembly.shared`."""
        return cast(T, self.state.shared[kind])

    def replace_findings(self, check: str, findings: Iterable[Finding]) -> None:
        """Replace the findings of ``check`` in the node's report, as `HealthFindings.replace` does."""
        current = tuple(findings)
        if self._findings.get(check) != current:  # only a change wakes the agent
            self._findings[check] = current
            self._stream.send(ReplaceFindings(check, current))

    async def publish_reports(self, build_report: Callable[[], BackgroundReport]) -> None:
        """Publish the report, which is also this process's heartbeat, until cancelled."""
        self._build_report = build_report
        while True:
            self.refresh()
            self._report.publish(build_report(), monotonic_ms())
            await pacing.tick(self._timeouts.heartbeat_interval_ms)

    def _send_event(self, event: RecordEvent) -> None:
        # An operator who has seen the event must find its effect in the status.
        self._report.publish(self._build_report(), monotonic_ms())
        self._stream.send(event)

    async def call(self, request: object) -> object:
        """Return the result of the request's handler in `NodeAssembly.calls`. Raises its `HoldfastError`."""
        if self._is_closed:
            raise NotPrimaryError(f"the agent of {self.settings.node.name} is stopping: run the command again")
        call_id = next(self._call_ids)
        self._calls[call_id] = asyncio.get_running_loop().create_future()
        self._stream.send(Call(call_id, request, FORWARDED_REQUEST_ID.get()))
        try:
            reply = await self._calls[call_id]
        except asyncio.CancelledError:
            self._stream.send(CancelCall(call_id))
            raise
        finally:
            del self._calls[call_id]
        if reply.error is not None:
            raise reply.error
        return reply.value

    async def receive_replies(self) -> None:
        """Complete the calls, until the agent closes its end to make this process exit."""
        while (reply := await self._stream.receive()) is not None:
            if (future := self._calls.get(reply.id)) is not None and not future.done():
                future.set_result(reply)
        self._is_closed = True
