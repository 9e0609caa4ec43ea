"""The agent's part in a major upgrade in place (docs/internals/upgrade-in-place.md).

Requests only build a second data directory. The choice between the two is made by `UpgradeService.run` alone, from the
disk and the cluster state, so that it is the same after an error, a cancellation and a crash.
"""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Coroutine
from dataclasses import replace
from functools import partial

import aiohttp
import structlog
from aiohttp import web

from holdfast.agent.ha_loop import Agent
from holdfast.agent.operator_requests import (
    CONCURRENT_CHANGE_MESSAGE,
    CURRENT_REQUESTER,
    IS_REQUESTER_CONNECTED,
    NOT_READY_MESSAGE,
)
from holdfast.api.agent_client import AgentClient
from holdfast.api.procedure.drain import Drain, DrainedServer
from holdfast.api.service import ServiceRoute, build_error_response, build_file_handler, identify_requester
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.cluster_state import ClusterState, ClusterStateVersion
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import (
    ConfigurationError,
    DcsUnavailableError,
    HoldfastError,
    HostEnvironmentError,
    StoredStateError,
)
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.upgrade import routes
from holdfast.features.upgrade.in_place import rules
from holdfast.features.upgrade.in_place.requests import send_upgrade_request
from holdfast.features.upgrade.in_place.rules import DirectoryAction
from holdfast.features.upgrade.in_place.types import (
    PACKAGE_PATH,
    NodeUpgradeStatus,
    UpgradeOperation,
    UpgradeRequest,
)
from holdfast.features.upgrade.local.archive import archive_final_wal, finish_node
from holdfast.features.upgrade.local.directories import UpgradeDirectories
from holdfast.features.upgrade.local.node import NodeUpgrade
from holdfast.features.upgrade.local.types import Converted, Stage
from holdfast.features.upgrade.timeouts import InPlaceUpgradeTimeouts
from holdfast.ha.election import switchover_timeout_ms
from holdfast.ha.observation import Observation
from holdfast.ha.restart_order import is_standby_ready, select_own_node
from holdfast.postgres.client_backends import list_client_backends
from holdfast.postgres.installation import (
    Installation,
    forget_newer_installations,
    remember_installation,
    require_installation,
    require_tested_or_allowed,
)
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.server import Server
from holdfast.system import schedule
from holdfast.system.account import resolve_os_user
from holdfast.system.clock import monotonic_ms
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_STANDBY_OPERATIONS = (UpgradeOperation.DRAIN, UpgradeOperation.STOP, UpgradeOperation.BUILD)


async def recover_directory(settings: NodeSettings) -> None:
    """Complete or undo the file operations of a killed agent, unless the cluster state must still decide.

    Call this before the data directory is inspected. Raises `HoldfastError`.
    """
    postgres = settings.postgres
    layout = InstanceLayout(postgres.data_dir.resolve(), postgres.socket_dir, resolve_os_user(postgres.os_user))
    directories = UpgradeDirectories(layout)
    with contextlib.suppress(HoldfastError, OSError):  # the next check tries again
        await directories.discard_trial()
    try:
        action = rules.decide_directory_action(directories.read_stage(), None, None)
        if action is DirectoryAction.ACTIVATE:
            await directories.activate()
        elif action is DirectoryAction.REVERT:
            await directories.revert()
        elif action is DirectoryAction.WAIT:
            await directories.suspend()
    except OSError as error:
        raise HostEnvironmentError(f"could not check for an interrupted major upgrade: {error}") from error


class UpgradeService:
    """The owner of the server and its data directory while `is_upgrading`."""

    def __init__(self, agent: Agent, server: Server, token: Tokens) -> None:
        """Continue the upgrade that `recover_directory` has left, if any. Raises `HoldfastError` and `OSError`."""
        self._agent = agent
        self._server = server
        self._instance = server.instance
        self._token = token
        self._keys = DcsKeys(agent.settings.cluster.name)
        self._timeouts = agent.settings.timeouts
        self.directories = UpgradeDirectories(server.instance.layout)
        action = rules.decide_directory_action(self.directories.read_stage(), None, None)
        self.is_upgrading = action is DirectoryAction.WAIT
        self._changed = asyncio.Event()
        self._lock = asyncio.Lock()
        """Held by an operation, and while the directory is settled."""
        self._job: asyncio.Task[NodeUpgradeStatus] | None = None
        self._archiving: asyncio.Task[None] | None = None
        self._attempt: ClusterStateVersion | None = None
        """The conversion for which the job works."""
        self._failure = "the primary's agent was restarted"
        self._has_stopped_server = False
        self._is_failing = False
        self._phase: str | None = None
        self._phase_since_ms = 0
        self._limit_s = rules.compute_time_limit_s(0)

    def on_state_changed(self) -> None:
        state = self._agent.dcs_cache.cluster_state
        if self.is_upgrading or (state is not None and state.is_converting):
            self._changed.set()

    def describe_progress(self) -> str | None:
        """Return a text that changes every second. Without it, the voters cancel the upgrade and may fail over."""
        o = self._agent.observation
        if self._phase is None or self._is_failing or not (self.is_upgrading or (o is not None and o.is_upgrading)):
            return None
        elapsed_s = (monotonic_ms() - self._phase_since_ms) // 1000
        # An operation that has outlasted its time limit cannot be cancelled, as on a stalled disk.
        return f"{self._phase} ({elapsed_s} s)" if elapsed_s < 2 * self._limit_s else None

    def get_status(self) -> NodeUpgradeStatus:
        is_busy = self._lock.locked() or self.is_upgrading
        return NodeUpgradeStatus(
            self._instance.installation.major, is_busy, self._phase if self.describe_progress() else None
        )

    def _begin_phase(self, phase: str) -> None:
        log.info("upgrade.phase", phase=phase)
        self._phase = phase
        self._phase_since_ms = monotonic_ms()

    # The choice between the two directories

    async def run(self) -> None:
        try:
            while True:
                await self._changed.wait()
                self._changed.clear()
                if (o := self._agent.observation) is not None:
                    await self._supervise(o)
        finally:
            await cancel_and_wait(self._job, self._archiving)

    async def _supervise(self, o: Observation) -> None:
        if self._attempt is not None and (reason := rules.find_interruption(o, self._attempt)):
            self._failure = reason
            await cancel_and_wait(self._job)
        if self._lock.locked():
            return
        try:
            async with self._lock:
                await self._settle(self._get_observation())
        except (HoldfastError, OSError) as error:
            log.error("upgrade.not_settled", error=str(error))
            if not isinstance(error, DcsUnavailableError):  # etcd has an alarm of its own
                self._report_failure(str(error))
            await schedule.back_off(self._timeouts.min_retry_delay_ms / 1000)

    def _report_failure(self, error: str) -> None:
        self._is_failing = True
        message = "the agent cannot complete or undo the major upgrade of its data directory"
        hint = (
            "Check its mounts and free space; the agent keeps trying. To clone a serving primary instead, stop the "
            "agent, and empty postgres.data_dir and the directory beside it whose name ends in .holdfast."
        )
        finding = Finding("operator_required", Severity.ALARM, message, f"{error}.", hint)
        self._agent.findings.replace("upgrade", [finding])

    async def _settle(self, o: Observation) -> None:
        """End a conversion that has lost its job, and leave the directory that the cluster state selects."""
        state = o.cluster_state if o.state_problem is None else None
        if state is not None and state.is_converting and state.committed.leader.node == o.node:
            is_serving = o.server.status is ServerStatus.PRIMARY and not self._has_stopped_server
            if await self._swap(o, state.with_switchover_target(None) if is_serving else state.abandon_upgrade()):
                self._agent.event_log.record("upgrade.abandoned", state.epoch, reason=self._failure)
            return
        if not self.is_upgrading:
            return
        stage = await asyncio.to_thread(self.directories.read_stage)
        converted = await asyncio.to_thread(self.directories.read_converted)
        match rules.decide_directory_action(stage, converted, state):
            case DirectoryAction.WAIT:
                if state is None and self._phase is not None:  # `dcs rebuild` needs the old version's end of WAL
                    await self.directories.suspend()
                self._phase = None
                return
            case DirectoryAction.REVERT:
                self._begin_phase("revert: returning to the old version")
                await self.directories.revert()
            case DirectoryAction.ACTIVATE:
                self._begin_phase("install: replacing the data directory")
                if stage is Stage.READY and converted is not None and state is not None and not self._is_failing:
                    self._record_commit(state, converted)
                await self._instance.kill()  # a server that the operator has started would write to the linked files
                await self.directories.activate()
                if state is not None:
                    self._archiving = asyncio.create_task(self._archive_final_wal(state.cluster_id))
        await self._release()

    async def _archive_final_wal(self, cluster_id: str) -> None:
        """Complete the old version's archive once this node is writable. The command's last step may be hours away."""
        await Wait(None, poll_s=InPlaceUpgradeTimeouts.poll_s).until(self._agent.serves_writes)
        try:
            await archive_final_wal(self._get_settings(), self._instance.layout, cluster_id)
        except (HoldfastError, OSError) as error:
            log.warning("upgrade.final_wal_not_archived", error=str(error))  # that step tries again

    def _record_commit(self, state: ClusterState, converted: Converted) -> None:
        """Record the commit on every node, because the primary may be lost before it has written its events."""
        node = self._instance.node
        record = self._agent.event_log.record
        record("upgrade.committed", converted.timeline, major=converted.major)
        if state.committed.epoch == converted.timeline and state.committed.leader.node == node:
            record("epoch.serving", converted.timeline, leader=node, quorum=str(state.committed.quorum))

    async def _release(self) -> None:
        """Return the server to the HA loop, with the programs of its data directory."""
        major = await asyncio.to_thread(self._instance.layout.read_major_version)
        await self._instance.select_programs(major)
        await self._instance.inspect_data_dir()
        self._agent.findings.replace("upgrade", [])
        self.is_upgrading = self._is_failing = self._has_stopped_server = False
        self._agent.wake()

    async def _swap(self, o: Observation, new: ClusterState) -> bool:
        """Replace the cluster state of ``o``, and return False if it has changed. Raises `DcsUnavailableError`."""
        key = self._keys.cluster_state
        revision = await self._agent.dcs.compare_and_swap(key, new.to_json(), o.cluster_state_revision)
        if revision is not None:
            self._agent.dcs_cache.update_cluster_state(new, revision)
        return revision is not None

    # Operations

    async def execute(self, request: UpgradeRequest) -> NodeUpgradeStatus:
        """Run an operation to its end, even if the requester disconnects. Raises `HoldfastError`."""
        async with self._lock:
            job = self._job = asyncio.create_task(self._run_operation(request))
            try:
                await asyncio.wait([job])
                if job.cancelled():
                    raise HoldfastError(self._failure)
                return job.result()
            except (HoldfastError, OSError) as error:
                # The event log gets only the first line, because pg_upgrade's output can quote definitions.
                self._failure = str(error).partition("\n")[0]
                log.warning("upgrade.operation_failed", operation=request.operation, error=self._failure)
                raise HoldfastError(str(error)) from error
            finally:
                await cancel_and_wait(job)
                self._attempt = None
                self._changed.set()

    async def _run_operation(self, request: UpgradeRequest) -> NodeUpgradeStatus:
        o = self._get_observation()
        state = o.cluster_state
        if state is None or o.state_problem is not None:
            raise HoldfastError("the agent has no valid cluster state: see `holdfast status`")
        is_primary = state.committed.leader.node == o.node
        if request.operation in _STANDBY_OPERATIONS:
            if is_primary:
                raise HoldfastError(CONCURRENT_CHANGE_MESSAGE)
            await self._join(request)
        elif self.is_upgrading or state.is_converting:
            raise HoldfastError("an upgrade is converting the data directories: wait until it has ended")
        match request.operation:
            case UpgradeOperation.CHECK:
                return await self._check(request)
            case UpgradeOperation.PREPARE:
                new = await self._find_programs(request)
                await asyncio.to_thread(remember_installation, self._instance.state_dir, new)
                await (self._build_node(new).prepare() if is_primary else self.directories.revert())
            case UpgradeOperation.DISCARD:
                await self.directories.revert()
                major = self._instance.installation.major
                await asyncio.to_thread(forget_newer_installations, self._instance.state_dir, major)
            case UpgradeOperation.CATCH_UP:
                await self._catch_up(request)
            case UpgradeOperation.CONVERT:
                await self._convert(request)
            case UpgradeOperation.DRAIN:
                await self._create_drain(request).wait_until_idle()
            case UpgradeOperation.STOP:
                await self._stop_standby(request)
            case UpgradeOperation.BUILD:
                await self._build_standby(request, state.committed.leader.node)
            case UpgradeOperation.FINISH:
                await cancel_and_wait(self._archiving)
                gaps = await finish_node(self._get_settings(), self._instance.layout, state.cluster_id)
                return replace(self.get_status(), archive_gaps=gaps)
        return self.get_status()

    def _get_observation(self) -> Observation:
        if (o := self._agent.observation) is None:
            raise HoldfastError(NOT_READY_MESSAGE)
        return o

    def _get_settings(self) -> NodeSettings:
        """Return the settings, with those that have been reloaded."""
        return self._agent.settings.model_copy(update={"postgres": self._instance.settings})

    async def _find_programs(self, request: UpgradeRequest) -> Installation:
        instance = self._instance
        if request.major is None and request.bin_dir is None:
            raise ConfigurationError('the request must have "major" or "bin_dir"')
        find = partial(require_installation, instance.settings, instance.state_dir, request.major, request.bin_dir)
        return await asyncio.to_thread(find)

    def _build_node(self, new: Installation) -> NodeUpgrade:
        return NodeUpgrade(self._get_settings(), self._instance.installation, new)

    async def _check(self, request: UpgradeRequest) -> NodeUpgradeStatus:
        new = await self._find_programs(request)
        check = None
        if new.major != self._instance.installation.major:
            require_tested_or_allowed(new, self._instance.settings)
            check = await self._build_node(new).check()
        return replace(self.get_status(), new_major=new.major, check=check)

    async def _join(self, request: UpgradeRequest) -> Observation:
        """Take the server over, once the HA loop has stored the conversion's state. Return an observation of that."""
        if (attempt := request.attempt) is None:
            raise ConfigurationError('the request must have "attempt"')

        def is_known() -> bool:
            o = self._get_observation()
            return o.cluster_state is None or o.cluster_state.version > attempt or o.persisted_version >= attempt

        await Wait(switchover_timeout_ms(self._get_observation()) / 1000).until(is_known)
        o = self._get_observation()
        state = o.cluster_state
        if state is None or not state.is_converting or not state.version == o.persisted_version == attempt:
            raise HoldfastError(CONCURRENT_CHANGE_MESSAGE)
        self._attempt = attempt
        self._limit_s = rules.compute_time_limit_s(request.estimate_s)
        self.is_upgrading = True
        return o

    async def _stop_server(self) -> None:
        async def is_quiet() -> bool:
            return await self._server.count_active_transactions() == 0

        await Wait.fixed(self._timeouts.switchover_drain_timeout_ms / 1000).until(is_quiet)
        await self._server.terminate_logical_walsenders()
        self._has_stopped_server = True
        await self._server.stop("fast", self._timeouts.stop_timeout_ms, on_progress=self._agent.wake)
        self._agent.event_log.record("postgres.stopped", self._agent.epoch, immediate=False)

    @contextlib.asynccontextmanager
    async def _connect(self, node: str) -> AsyncIterator[AgentClient]:
        if (record := self._agent.dcs_cache.nodes.get(node)) is None:
            raise HoldfastError(f"the agent of {node} has not published its address")
        async with create_session(self._agent.settings.tls, aiohttp.ClientTimeout()) as session:
            yield AgentClient(session, record.api_url, self._token.headers)

    # A standby

    def _create_drain(self, request: UpgradeRequest) -> Drain:
        list_backends = partial(list_client_backends, self._instance.get_session("work").fetch)
        server = DrainedServer(self._instance.node, self._agent.dcs, self._keys, list_backends)
        return Drain(server, request.drain, self._agent.policy.drain_timeout_s)

    async def _catch_up(self, request: UpgradeRequest) -> None:
        await self._server.checkpoint()
        await self._create_drain(request).wait_for_long_work()
        wait = Wait.fixed(request.drain.wait_timeout_s)
        if not await wait.until(lambda: is_standby_ready(self._get_observation(), self._agent.build_report())):
            raise HoldfastError("the standby has not caught up with the primary: try again, or raise --wait-timeout")

    async def _stop_standby(self, request: UpgradeRequest) -> None:
        if (end_lsn := request.end_lsn) is None:
            raise ConfigurationError('the request must have "end_lsn"')
        self._begin_phase("stop: replaying the shutdown checkpoint")
        wait = Wait(self._timeouts.stop_timeout_ms / 1000, self._instance.list_responding_pids)
        while (replay_lsn := self._get_observation().server.replay_lsn or 0) < end_lsn:
            wait.observe(replay_lsn)
            if not await wait.pause():
                raise HoldfastError(f"the standby has not replayed the primary's WAL up to {end_lsn}")
        await self._stop_server()

    async def _build_standby(self, request: UpgradeRequest, primary: str) -> None:
        if request.converted is None:
            raise ConfigurationError('the request must have "converted"')
        self._instance.require_stopped()
        self._begin_phase("standbys: linking the data files")
        node = self._build_node(await self._find_programs(request))
        async with self._connect(primary) as client:
            await self.directories.receive_package(client.download(PACKAGE_PATH, self.directories.package_file.name))
        await node.build_standby(request.converted)

    # The primary

    def _select_own_node(self, o: Observation, requested: str | None) -> tuple[str | None, str]:
        # One slow poll must not prevent the upgrade. A standby that has failed does not answer the drain.
        reports = {name: peer.report for name, peer in o.peers.items()}
        reports[o.node] = self._agent.build_report()
        cache = self._agent.dcs_cache
        blocker = next(rules.list_blockers(cache.cluster_state, o.policy, reports), "")
        return (None, blocker) if blocker else select_own_node(o, requested)

    async def _convert(self, request: UpgradeRequest) -> None:
        if await asyncio.to_thread(self.directories.read_stage) is not Stage.PREPARED:
            raise HoldfastError("the node is not prepared, as after a change of the primary: run the command again")
        new = await self._find_programs(request)
        is_started, message = await self._agent.control.switchover(
            None, self._select_own_node, drain=request.drain, upgrade_to=new.major
        )
        state = self._agent.dcs_cache.cluster_state
        if not is_started or state is None:
            raise HoldfastError(message)
        self._begin_phase("stop: stopping the servers")
        request = replace(request, attempt=state.version)
        o = await self._join(request)
        try:
            async with Wait.fixed(self._limit_s):
                converted = await self._convert_nodes(request, self._build_node(new), state)
        except TimeoutError:
            raise HoldfastError(f"the conversion did not end within {self._limit_s:.0f} s ({self._phase})") from None
        self._begin_phase("commit: recording the new version in etcd")
        self._attempt = None  # the commit is no interruption
        if not await self._swap(o, state.commit_upgrade(converted.system_identifier)):
            raise HoldfastError(CONCURRENT_CHANGE_MESSAGE)

    async def _convert_nodes(self, request: UpgradeRequest, node: NodeUpgrade, state: ClusterState) -> Converted:
        """Return once every data node has a durable converted directory."""
        standbys = [name for name in state.data_nodes if name != self._instance.node]

        async def ask(name: str, request: UpgradeRequest) -> None:
            async with self._connect(name) as client:
                await send_upgrade_request(client, name, request)

        await _run_all(*(ask(name, replace(request, operation=UpgradeOperation.DRAIN)) for name in standbys))
        await self._stop_server()
        end = await self._server.find_end_of_wal()

        self._begin_phase("pg_upgrade: converting the primary")
        stop = replace(request, operation=UpgradeOperation.STOP, end_lsn=end.lsn)
        await _run_all(node.convert(state.next_epoch), *(ask(name, stop) for name in standbys))
        converted = await asyncio.to_thread(self.directories.read_converted)
        assert converted is not None

        self._begin_phase("standbys: linking their data files")
        build = replace(request, operation=UpgradeOperation.BUILD, converted=converted)
        await _run_all(*(ask(name, build) for name in standbys))
        return converted


async def _run_all(*work: Coroutine[object, object, object]) -> None:
    """Run ``work`` concurrently. At the first error, cancel the rest, and raise it once they have ended."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in work:
                group.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def build_routes(service: UpgradeService) -> list[ServiceRoute]:
    """Return the routes. The package has the password hashes of all roles."""

    async def handle(request: web.Request) -> web.Response:
        try:
            if request.method == "GET":
                return web.json_response(body=service.get_status().to_json())
            IS_REQUESTER_CONNECTED.set(lambda: request.transport is not None)
            CURRENT_REQUESTER.set(identify_requester(request))
            status = await service.execute(UpgradeRequest.from_json(await request.read()))
        except StoredStateError as error:
            return build_error_response(ConfigurationError(str(error)))
        except HoldfastError as error:
            return build_error_response(error)
        return web.json_response(body=status.to_json())

    package = service.directories.package_file
    return [
        routes.GET_UPGRADE.bind(handle),
        routes.RUN_UPGRADE_OPERATION.bind(handle),
        routes.GET_PACKAGE.bind(build_file_handler(package.parent, re.escape(package.name))),
    ]
