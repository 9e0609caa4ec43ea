"""Reload, shutdown and restart of the process of an agent or a witness (docs/admin/configuration.md)."""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Coroutine
from typing import Any, Final

import structlog
from aiohttp import web

from holdfast.agent.config_service import ConfigService
from holdfast.agent.ha_loop import Agent
from holdfast.agent.operator_requests import NOT_READY_MESSAGE
from holdfast.agent.witness import Witness
from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.config.reload import (
    describe_deferred_settings,
    describe_failed_reload,
    merge_reloadable,
)
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.model.compatibility import find_required_releases
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.ha.restart_order import find_agent_restart_blocker
from holdfast.system import daemon, systemd
from holdfast.system.commands import run_command

log = structlog.get_logger(__name__)

VoterSettings = NodeSettings | WitnessSettings

RESTART_SIGNAL: Final = signal.SIGUSR2
"""The unit's ``RestartKillSignal``, which systemd sends instead of SIGTERM if it will start another agent."""
_RELOADABLE: Final = ("postgres.parameters", "postgres.hba", "postgres.bin_dir", "fencing.command", "hooks.")
"""Prefixes of the settings that SIGHUP applies."""
_IDENTITY: Final = frozenset(
    {"cluster.name", "node.name", "node.state_dir", "witness.name", "api.host", "api.port"}
    | {"postgres.data_dir", "postgres.host", "postgres.port", "postgres.socket_dir", "postgres.os_user"}
    | {"postgres.listen_addresses", "api.listen_addresses"}
)
"""Settings with which a restarted process would not find its running server, or would not be found by its peers."""
_STOP_AND_START_HINT: Final = "Stop the service and start it again, which also restarts its PostgreSQL server."


class ProcessControl:
    """Handler of signals, and of requests to restart the process while PostgreSQL keeps running.

    ``read_settings`` reads the configuration file, and raises `ConfigurationError`.
    """

    def __init__(
        self,
        voter: Agent | Witness,
        settings: VoterSettings,
        read_settings: Callable[[], VoterSettings] | None = None,
        configuration: ConfigService | None = None,
    ) -> None:
        self.voter = voter
        self.settings = settings
        self._read_settings = read_settings or (lambda: settings)
        self._configuration = configuration
        self.should_reexecute = False
        """True if the voter has ended for a restart of the process."""
        self._is_stopping = False
        self._lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[object]] = set()

    def install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, self._stop)
        loop.add_signal_handler(signal.SIGTERM, lambda: self._start_task(self._switch_over_and_stop(is_restart=False)))
        loop.add_signal_handler(RESTART_SIGNAL, lambda: self._start_task(self._switch_over_and_stop(is_restart=True)))
        daemon.handle_sighup(lambda: self._start_task(self._reload_on_signal()))

    def _start_task(self, work: Coroutine[Any, Any, object]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _stop(self) -> None:
        self._is_stopping = True
        self.should_reexecute = False
        self.voter.stop()

    async def _switch_over_and_stop(self, *, is_restart: bool) -> None:
        """Hand the primary role over, if this node has it, and stop. A second signal ends the wait.

        A stop forces the switchover, because the failover that would follow loses the same data.
        """
        is_repeated = self._is_stopping
        self._is_stopping = True
        systemd.notify_stopping()
        has_left = False
        try:
            if isinstance(self.voter, Agent) and not (is_repeated or self.should_reexecute):
                await self._switch_over(self.voter, force=not is_restart)
                has_left = is_restart and await self._leave_to_keep_data(self.voter)
        finally:
            if not has_left:
                self._stop()

    async def _switch_over(self, agent: Agent, *, force: bool) -> None:
        try:
            async with asyncio.timeout(self.settings.timeouts.shutdown_switchover_timeout_ms / 1000):
                await agent.switch_over_for_shutdown(force=force)
        except TimeoutError:
            log.warning("shutdown.switchover_timed_out")

    async def _leave_to_keep_data(self, agent: Agent) -> bool:
        """Leave the primary to the next agent if the failover after its stop could lose data. Return True then."""
        loss = await agent.control.describe_failover_loss()
        if loss is None:
            return False
        try:
            async with agent.prolong_lease():
                agent.event_log.record("restart.refused", agent.epoch, reason=loss)
                agent.leave()
        except HoldfastError as error:  # the server would be killed when its lease expires
            log.warning("shutdown.lease_not_prolonged", error=str(error))
            return False
        return True

    async def _read_changes(self) -> tuple[VoterSettings, list[str]]:
        requested = await asyncio.to_thread(self._read_settings)
        return merge_reloadable(self.settings, requested, lambda name: name.startswith(_RELOADABLE))

    async def _reload_on_signal(self) -> None:
        async with self._lock:
            with contextlib.suppress(HoldfastError, OSError):  # reported as a finding
                await self._reload()

    async def _reload(self) -> None:
        """Apply the file's reloadable settings, or none of them. Raises `HoldfastError` and `OSError`."""
        try:
            settings, deferred = await self._read_changes()
            if self._configuration is not None and isinstance(settings, NodeSettings):
                await self._configuration.reconfigure(settings.postgres)
        except (HoldfastError, OSError) as error:
            log.error("settings.reload_failed", error=str(error))
            self.voter.findings.replace("reload", describe_failed_reload(error))
            raise
        self.settings = settings
        self.voter.reconfigure(settings)
        log.info("settings.reloaded", needs_restart=deferred)
        name = settings.node.name if isinstance(settings, NodeSettings) else settings.witness.name
        hint = f"Run `holdfast node restart {name} --agent`, which leaves PostgreSQL running."
        hint = hint if _IDENTITY.isdisjoint(deferred) else _STOP_AND_START_HINT
        self.voter.findings.replace("reload", describe_deferred_settings(deferred, hint))

    async def request_restart(self, *, dry_run: bool) -> str | None:
        """End the voter so that the process is re-executed; return why not, or None. Raises `HoldfastError`."""
        async with self._lock:
            if blocker := self._find_blocker() or await self._check_successor():
                return blocker
            if dry_run:
                return None
            await self._reload()
            async with self.voter.prolong_lease() if isinstance(self.voter, Agent) else contextlib.nullcontext():
                if blocker := self._find_blocker():
                    return blocker
                log.info("process.restarting")
                self.should_reexecute = True
                self.voter.leave()
        return None

    def _find_blocker(self) -> str | None:
        if self._is_stopping or self.should_reexecute:
            return "its process is already stopping"
        if (o := self.voter.observation) is None:
            return NOT_READY_MESSAGE
        if not self.voter.dcs_cache.connected:
            return "it cannot reach etcd, and the new process would have to wait for it: see `holdfast status`"
        return find_agent_restart_blocker(o)

    async def _check_successor(self) -> str | None:
        """Return why the installed version of Holdfast could not take this process's place, or None."""
        settings, deferred = await self._read_changes()
        if changed := sorted(_IDENTITY.intersection(deferred)):
            return f"its configuration file changes {', '.join(changed)}. {_STOP_AND_START_HINT}"
        if self._configuration is not None and isinstance(settings, NodeSettings):
            try:  # --check does not run PostgreSQL
                await self._configuration.reconfigure(settings.postgres, dry_run=True)
            except ConfigurationError as error:
                return f"the [postgres] section of its configuration file is invalid: {error}"
        timeouts = self.settings.timeouts
        command = [*daemon.get_own_command(), "--check"]
        for name, release in find_required_releases(self.voter.dcs_cache.policy).items():
            command += ["--requires", name, release]
        result = await run_command(command, {}, timeouts.config_check_timeout_ms / 1000, timeouts.kill_timeout_ms)
        return None if result.ok else f"the installed version of Holdfast would not start: {result.message}"

    async def _handle_restart(self, request: web.Request) -> web.Response:
        try:
            body = await request.json()
        except ValueError:
            body = None
        try:
            if body not in ({"dry_run": True}, {"dry_run": False}):
                raise ConfigurationError('the body must be JSON such as {"dry_run": false}')
            blocker = await self.request_restart(dry_run=body["dry_run"])
        except HoldfastError as error:
            return build_error_response(error)
        message = blocker or ("the process can be restarted" if body["dry_run"] else "the process restarts")
        return web.json_response({"ok": blocker is None, "message": message}, status=409 if blocker else 200)

    def build_route(self) -> ServiceRoute:
        return ServiceRoute("POST", "/restart-agent", self._handle_restart, needs_cluster_token=True)
