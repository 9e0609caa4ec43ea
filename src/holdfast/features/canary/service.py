"""The agent's part of a canary: it applies the change, and removes it unless the command confirms it in time."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import structlog
from aiohttp import web

from holdfast.api.service import AgentContext, ServiceRoute, build_error_response
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, StoredStateError
from holdfast.core.model.json_record import JsonRecord
from holdfast.features.canary import routes
from holdfast.features.canary.timeouts import CanaryTimeouts
from holdfast.features.canary.types import CANARY_RESULT_DCS_KEY, TrialRequest, TrialStatus
from holdfast.postgres.installation import Installation, inspect_bin_dir
from holdfast.postgres.instance import Instance
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.file_status import path_exists
from holdfast.system.files import remove_durably, write_durably

log = structlog.get_logger(__name__)

_FILE: Final = "canary.json"
_UNKNOWN: Final = TrialStatus("ended", "the agent was restarted")


@dataclass(frozen=True, slots=True)
class _Trial(JsonRecord):
    """The facts from which the next agent process can roll a trial back."""

    canary_id: str = ""
    subject: str = "a change"
    postmaster_pid: int | None = None
    """The postmaster that ran before the trial."""
    previous_bin_dir: str | None = None
    is_irreversible: bool = False
    """True if the trial includes new binaries, and the previous ones no longer exist."""


@dataclass(frozen=True, slots=True)
class AgentControls:
    """The operations of the agent that a trial needs."""

    check_config: Callable[[ClusterConfig], Awaitable[None]]
    read_config_status: Callable[[], Awaitable[NodeConfigStatus]]
    restart_standby: Callable[[], Awaitable[tuple[bool, str]]]
    set_policy: Callable[[dict[str, Any]], Awaitable[tuple[bool, str]]]


class TrialService:
    """The owner of the change on a canary. It implements `ChangeTrial`."""

    def __init__(self, agent: AgentContext, instance: Instance, controls: AgentControls) -> None:
        self._agent = agent
        self._instance = instance
        self._controls = controls
        self._path = instance.state_dir / _FILE
        self._lock = asyncio.Lock()
        self._has_trial = asyncio.Event()
        self._trial = _Trial()
        self._status = _UNKNOWN
        self._expires_ms = self._epoch = 0
        self._needs_reload = self._needs_restart = False
        """True while the server has the change from a reload, or from its start."""
        self._changes_parameters = False
        instance.change_trial = self
        if path_exists(self._path):
            with contextlib.suppress(OSError, StoredStateError):
                self._trial = _Trial.from_json(self._path.read_bytes())
            self._status = replace(_UNKNOWN, state="rolling_back")
            self._needs_reload = True
            self._needs_restart = instance.postmaster_pid not in (None, self._trial.postmaster_pid)
            self._has_trial.set()

    async def run(self) -> None:
        while True:
            await self._has_trial.wait()
            await schedule.delay(CanaryTimeouts.poll_interval_ms / 1000)
            if monotonic_ms() > self._expires_ms:
                self._stop("the command has stopped")
            try:
                async with self._lock:
                    if self._status.state == "rolling_back":
                        await self._roll_back()
            except (HoldfastError, OSError) as error:
                log.warning("canary.rollback_failed", error=str(error))

    async def handle(self, request: TrialRequest) -> TrialStatus:
        """Execute a request of the command. Raises `HoldfastError` and `OSError`."""
        if request.action == "begin":
            async with self._lock:
                await self._begin(request)
        if request.canary_id != self._trial.canary_id:
            return _UNKNOWN
        self._expires_ms = monotonic_ms() + CanaryTimeouts.trial_timeout_ms
        if request.action == "roll_back":
            self._stop(request.text)
        elif request.action == "keep":
            async with self._lock:
                if self._status.state == "active":
                    self._stop(request.text)
                    self._needs_restart = False
                    await self._reload()
                    await self._finish("canary.kept", "was kept")
        return self._status

    async def prepare_start(self, *, standby: bool) -> Installation:
        instance = self._instance
        trial = self._trial
        if self._status.state == "active" and standby and instance.restart_pid == trial.postmaster_pid:
            instance.restart_pid = None  # only this start is planned
            self._needs_restart = self._changes_parameters or not trial.is_irreversible
            return instance.installation
        # After a failover, the agent may have stopped the server itself.
        self._stop("PostgreSQL crashed or did not start", has_crashed=self._agent.epoch == self._epoch)
        self._needs_reload = self._needs_restart = False
        if self._status.state == "ended" or trial.previous_bin_dir is None:
            return instance.installation
        previous = await asyncio.to_thread(inspect_bin_dir, Path(trial.previous_bin_dir), "setting")
        if isinstance(previous, Installation):
            return previous
        self._trial = replace(trial, is_irreversible=True)
        return instance.installation

    async def prepare_promotion(self) -> bool:
        self._stop("the node was promoted")
        if self._needs_restart:
            self._instance.restart_pid = self._instance.postmaster_pid
            return False
        await self._reload()
        return True

    async def _begin(self, request: TrialRequest) -> None:
        instance = self._instance
        if self._status.state != "ended":
            raise HoldfastError(
                "an earlier canary has not been rolled back yet: see `holdfast incident events`, and try again"
            )
        await self._controls.check_config(replace(instance.configuration.cluster_config, parameters=request.parameters))
        trial = _Trial(request.canary_id, request.text, instance.postmaster_pid)
        if request.includes_binaries:
            previous = (await self._controls.read_config_status()).previous_bin_dir
            trial = replace(trial, previous_bin_dir=previous, is_irreversible=previous is None)
        await instance.run_disk_io("canary", partial(write_durably, self._path, trial.to_json(), None))
        self._trial = trial
        self._status = TrialStatus("active")
        self._epoch = self._agent.epoch
        self._expires_ms = monotonic_ms() + CanaryTimeouts.trial_timeout_ms
        self._has_trial.set()
        if not self._agent.serves_reads():  # checked last, because a promotion can begin during any await
            self._stop("the node is no longer a standby")
            return
        self._changes_parameters = request.parameters != instance.configuration.cluster_config.parameters
        instance.configuration.set_trial_parameters(request.parameters)
        self._agent.event_log.record("canary.started", self._epoch, subject=trial.subject)
        await instance.apply_config()

    def _stop(self, reason: str, *, has_crashed: bool = False) -> None:
        """End an active trial, so that every later write of the configuration files omits the change."""
        if self._status.state == "active":
            self._status = TrialStatus("rolling_back", reason, has_crashed)
            self._needs_reload = True
            self._instance.configuration.set_trial_parameters(None)

    async def _reload(self) -> None:
        if self._needs_reload:
            await self._instance.apply_config()
            self._needs_reload = False

    async def _roll_back(self) -> None:
        """Take the next step of the rollback."""
        instance = self._instance
        trial = self._trial
        if not (instance.running and instance.has_accepted_connection):
            return
        await self._reload()
        if self._needs_restart:
            if instance.restart_pid != instance.postmaster_pid:
                await self._controls.restart_standby()  # refused during a failover, which it would delay
            return
        if not trial.is_irreversible or instance.postmaster_pid == trial.postmaster_pid:
            await self._finish("canary.rolled_back", "was rolled back")
        elif (await self._controls.set_policy({"nodes": {instance.node: {"readable": False}}}))[0]:
            self._status = replace(self._status, is_excluded=True)
            await self._finish("canary.excluded", "could not be rolled back, so the node is excluded from reads")

    async def _finish(self, event: str, outcome: str) -> None:
        agent = self._agent
        trial = self._trial
        reason = self._status.reason
        await self._instance.run_disk_io("canary", partial(remove_durably, self._path))
        agent.event_log.record(event, agent.epoch, subject=trial.subject, reason=reason)
        text = f"the change of {trial.subject} on {self._instance.node} {outcome}: {reason}"
        with contextlib.suppress(DcsUnavailableError):
            lease = await agent.dcs.grant_lease(CanaryTimeouts.result_lease_s)
            await agent.dcs.put(DcsKeys(agent.settings.cluster.name).build(CANARY_RESULT_DCS_KEY), text.encode(), lease)
        self._status = replace(self._status, state="ended")
        self._has_trial.clear()


def build_route(service: TrialService) -> ServiceRoute:
    """Return ``POST /canary``."""

    async def handle(request: web.Request) -> web.Response:
        try:
            status = await service.handle(TrialRequest.from_json(await request.read()))
        except StoredStateError as error:
            return build_error_response(ConfigurationError(str(error)))
        except (HoldfastError, OSError) as error:
            return build_error_response(error if isinstance(error, HoldfastError) else HoldfastError(str(error)))
        return web.json_response(body=status.to_json())

    return routes.CHANGE_TRIAL.bind(handle)
