"""Isolation of a deposed primary by its own agent until it has rejoined. The HA loop never waits for it."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import structlog

from holdfast.agent.dependencies import AccessControl
from holdfast.agent.fencing.firewall import Firewall
from holdfast.agent.fencing.network_fencing import NetworkFencing
from holdfast.core.config.settings import IsolationSettings, NodeSettings
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.errors import HostEnvironmentError, PostgresError, StoredStateError
from holdfast.core.model.isolation import IsolationRecord
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.ha.isolation import (
    AccessLevel,
    LeadershipHistory,
    decide_access_level,
    explain_isolation_end,
    update_leadership_history,
)
from holdfast.ha.observation import Observation
from holdfast.system.clock import monotonic_ms
from holdfast.system.disk import DiskExecutor
from holdfast.system.files import remove_durably, write_durably
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)
_STATE_FILE = "isolation.json"
_BLOCKED_BY_LEVEL = {AccessLevel.PEERS: "clients", AccessLevel.INVESTIGATOR: "clients and peers"}


class IsolationMethod(Protocol):
    """A way to block connections. Both calls are idempotent and raise PostgresError or HostEnvironmentError."""

    @property
    def name(self) -> str: ...

    async def enable(self) -> None: ...

    async def disable(self) -> None: ...


class HbaIsolation:
    """Isolation by pg_hba.conf, which then allows only the agent, replication and the investigator."""

    name = "pg_hba"

    def __init__(self, access_control: AccessControl, settings: IsolationSettings) -> None:
        self._access_control = access_control
        self._allowed_hba_lines = build_investigator_hba_lines(settings)

    def configure(self, *, isolated: bool) -> None:
        """Select the rules for the next start, configuration change, `enable` or `disable`."""
        self._access_control.set_isolation(self._allowed_hba_lines if isolated else None)

    async def enable(self) -> None:
        await self._access_control.apply_isolation()

    async def disable(self) -> None:
        await self._access_control.apply_isolation()


def build_investigator_hba_lines(settings: IsolationSettings) -> tuple[str, ...]:
    role = f'"{settings.investigator_role}"'
    hosts = (f"host all {role} {network} scram-sha-256" for network in settings.investigator_addresses)
    return f"local all {role} scram-sha-256", *hosts


@dataclass(slots=True)
class IsolationMethodState:
    """A method, the lowest level that requires it, and its state. ``active`` is None if that is unknown."""

    method: IsolationMethod
    min_level: AccessLevel
    active: bool | None = None
    error: str | None = None
    applied_ms: int = 0


class NodeIsolation:
    """Isolation of this node and, while it is the leader, network fencing of other nodes."""

    def __init__(
        self,
        settings: NodeSettings,
        access_control: AccessControl | None,
        dcs: Dcs,
        event_log: EventLog,
        on_change: Callable[[], None],
    ) -> None:
        self._settings = settings.isolation
        self._timeouts = settings.timeouts
        self._event_log = event_log
        self._on_change = on_change
        self._network_fencing = NetworkFencing(settings, dcs, event_log)
        self._path = settings.node.state_dir / _STATE_FILE
        self._disk = DiskExecutor()
        self._access_control = access_control
        self._hba = HbaIsolation(access_control, settings.isolation) if access_control is not None else None
        self._firewall = Firewall(settings)
        self._methods = [IsolationMethodState(self._hba, AccessLevel.PEERS)] if self._hba is not None else []
        if settings.isolation.enabled and settings.isolation.nftables:
            self._methods.append(IsolationMethodState(self._firewall, AccessLevel.INVESTIGATOR))
        self._loss = LeadershipHistory()
        self._saved_state: IsolationRecord | None = None
        self._resumed = False
        self._target_level = AccessLevel.UNRESTRICTED
        self._reason = ""
        self._task: asyncio.Task[None] | None = None
        self._retry_delay_ms = self._retry_at_ms = 0
        self._since_ms: int | None = None

    @property
    def blocks_clients(self) -> bool:
        """True if clients are blocked or may still be."""
        is_active = bool(self._methods) and self._methods[0].active is True
        return is_active or self._target_level > AccessLevel.UNRESTRICTED

    @property
    def description(self) -> str | None:
        """Status text that names the blocked connections, the active methods and any failures."""
        active = [entry for entry in self._methods if entry.active]
        failed = [f"{entry.method.name} failed: {entry.error}" for entry in self._methods if entry.error is not None]
        # A new agent removes any former rules as a precaution. A failure to do so does not isolate the node.
        has_begun = self.blocks_clients or self._saved_state is not None or self._since_ms is not None
        if not active and not (failed and has_begun):
            return None
        method_names = ", ".join(entry.method.name for entry in active) or "no method yet"
        return "; ".join((f"{self._describe_blocked()} are blocked (by {method_names}) {self._reason}", *failed))

    async def prepare(self) -> None:
        """Resume a saved isolation. Raises ConfigurationError if nftables is configured but unusable."""
        if self._access_control is None or self._hba is None:
            return
        if self._settings.enabled and self._settings.nftables:
            self._firewall.check()
        self._saved_state = await asyncio.to_thread(_read_state_file, self._path)
        if self._saved_state is not None:
            if self._firewall.name in self._saved_state.measures and len(self._methods) == 1:
                self._methods.append(IsolationMethodState(self._firewall, AccessLevel.INVESTIGATOR))
            self._loss = LeadershipHistory(lost_epoch=self._saved_state.epoch)
            self._resumed = True
            self._reason = "since before the agent restarted"
            self._methods[0].active = True
            self._hba.configure(isolated=True)
            return
        try:
            async with asyncio.timeout(self._timeouts.agent_statement_timeout_ms / 1000):
                self._loss = LeadershipHistory(was_leader=await self._access_control.is_crashed_primary())
        except (HostEnvironmentError, PostgresError, OSError, TimeoutError) as error:
            log.warning("isolation.unknown", error=str(error))

    def observe(self, o: Observation) -> None:
        """Start applying the access level that ``o`` requires, without waiting."""
        self._network_fencing.observe(o)
        if self._hba is None:
            return
        self._loss = update_leadership_history(self._loss, o) if self._settings.enabled else LeadershipHistory()
        level = decide_access_level(self._loss, o)
        if level is None or o.cluster_state is None:
            return
        if level is not self._target_level:
            self._target_level = level
            self._retry_delay_ms = 0
            self._retry_at_ms = 0
        self._hba.configure(isolated=level > AccessLevel.UNRESTRICTED)
        leader = o.cluster_state.leader
        if level > AccessLevel.UNRESTRICTED and leader is not None:
            self._reason = f"because {leader.node} is the primary in epoch {o.cluster_state.epoch}"
        if self._task is not None and not self._task.done():
            return
        # During a failover, pg_hba.conf is rewritten with the next configuration change; avoid a separate reload.
        serving = o.cluster_state.phase in (EpochPhase.SERVING, EpochPhase.STANDBY)
        due = [
            entry for entry in self._methods if self._needs_update(entry) and (serving or entry is not self._methods[0])
        ]
        if (due or self._is_finished() or self._has_unsaved_state()) and o.now_ms >= self._retry_at_ms:
            self._task = asyncio.create_task(self._reconcile(due, o.cluster_state.epoch, explain_isolation_end(o)))

    async def close(self) -> None:
        """Remove firewall rules at agent shutdown. The state file is kept, so that isolation resumes at restart."""
        await cancel_and_wait(self._task)
        await self._network_fencing.close()
        for entry in self._methods[1:]:
            if entry.active is not False:
                try:
                    await entry.method.disable()
                except HostEnvironmentError as error:
                    log.error("isolation.cleanup_failed", method=entry.method.name, error=str(error))

    def _describe_blocked(self) -> str:
        levels = (entry.min_level for entry in self._methods if entry.active)
        return _BLOCKED_BY_LEVEL[max(levels, default=AccessLevel.PEERS)]

    def _needs_update(self, entry: IsolationMethodState) -> bool:
        required = self._target_level >= entry.min_level
        age_ms = monotonic_ms() - entry.applied_ms
        is_stale = entry.method is self._firewall and age_ms >= self._timeouts.firewall_renewal_interval_ms
        return entry.active is not required or (required and (self._resumed or is_stale))

    def _has_unsaved_state(self) -> bool:
        return self._target_level > AccessLevel.UNRESTRICTED and self._saved_state != self._build_state()

    def _build_state(self) -> IsolationRecord:
        return IsolationRecord(self._loss.lost_epoch or 0, tuple(entry.method.name for entry in self._methods))

    def _is_finished(self) -> bool:
        """Return whether the node has rejoined and only the state file remains to be removed."""
        all_disabled = all(entry.active is False for entry in self._methods)
        return self._saved_state is not None and self._loss.lost_epoch is None and all_disabled

    async def _reconcile(self, due: list[IsolationMethodState], epoch: int, reason: str) -> None:
        target_level = self._target_level
        resumed = self._resumed
        self._resumed = False
        enabled: list[str] = []
        disabled: list[str] = []
        failed = False
        if target_level > AccessLevel.UNRESTRICTED:
            failed = not await self._save_state()
        for entry in due:
            enable = target_level >= entry.min_level
            was_active = entry.active
            if not await self._apply_method(entry, epoch, enable=enable):
                failed = True
            elif enable and (resumed or not was_active):
                enabled.append(entry.method.name)
            elif was_active and not enable:
                disabled.append(entry.method.name)
        if enabled:
            self._since_ms = self._since_ms or monotonic_ms()
            self._event_log.record(
                "isolation.started",
                epoch,
                None,
                measures=", ".join(enabled),
                blocked=self._describe_blocked(),
                resumed=resumed,
            )
        if disabled:
            duration_ms = None if self._since_ms is None else monotonic_ms() - self._since_ms
            measures = ", ".join(disabled)
            self._event_log.record(
                "isolation.lifted", epoch, None, measures=measures, reason=reason, duration_ms=duration_ms
            )
        if self._is_finished():
            self._since_ms = None
            failed |= not await self._remove_state_file()
        if not failed:
            self._retry_delay_ms = 0
        else:
            self._retry_delay_ms = min(
                max(2 * self._retry_delay_ms, self._timeouts.min_retry_delay_ms), self._timeouts.max_retry_delay_ms
            )
            self._retry_at_ms = monotonic_ms() + self._retry_delay_ms
        self._on_change()

    async def _apply_method(self, entry: IsolationMethodState, epoch: int, *, enable: bool) -> bool:
        try:
            await (entry.method.enable() if enable else entry.method.disable())
        except (HostEnvironmentError, PostgresError, OSError) as error:
            entry.active = None  # possibly applied in part, so it must be applied again
            # A server that is starting or stopping refuses connections briefly, so the first failure is not recorded.
            if self._retry_delay_ms and entry.error != str(error):
                entry.error = str(error)
                operation = "begin" if enable else "lift"
                self._event_log.record(
                    "isolation.failed", epoch, None, measure=entry.method.name, operation=operation, reason=entry.error
                )
            return False
        entry.active = enable
        entry.applied_ms = monotonic_ms()
        entry.error = None
        return True

    async def _save_state(self) -> bool:
        """Write the state file before any method is enabled, so that a restarted agent can undo it."""
        state = self._build_state()
        if state == self._saved_state:
            return True
        write = partial(write_durably, self._path, state.to_json(), owner=None)
        try:
            await self._disk.call("isolation", write, self._timeouts.agent_statement_timeout_ms)
        except (PostgresError, OSError) as error:
            log.warning("isolation.save_failed", error=str(error))
            return False
        self._saved_state = state
        return True

    async def _remove_state_file(self) -> bool:
        try:
            await self._disk.call(
                "isolation", partial(remove_durably, self._path), self._timeouts.agent_statement_timeout_ms
            )
        except (PostgresError, OSError) as error:
            log.warning("isolation.remove_state_failed", error=str(error))
            return False
        self._saved_state = None
        return True


def _read_state_file(path: Path) -> IsolationRecord | None:
    """Read the state file. If it is unreadable, assume that every method may be active."""
    try:
        return IsolationRecord.from_json(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, StoredStateError) as error:
        log.error("isolation.unreadable", path=str(path), error=str(error))
        return IsolationRecord(0, (HbaIsolation.name, Firewall.name))
