"""Service that applies the cluster-wide PostgreSQL configuration, and keeps a copy of it in the state directory."""

import asyncio
import contextlib
from dataclasses import replace
from functools import partial
from typing import Final

import structlog
from aiohttp import web

from holdfast.agent.ha_loop import Agent
from holdfast.agent.restart_requests import RestartHandler, build_restart_route
from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.config.settings import PostgresSettings
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import (
    ConfigurationError,
    DcsUnavailableError,
    HoldfastError,
    PostgresError,
    StoredStateError,
)
from holdfast.core.model.findings import Finding, Severity
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.postgres.config_check import check_configuration
from holdfast.postgres.config_status import add_server_status, find_overrides, read_own_parameters
from holdfast.postgres.installation import Installation, find_installation
from holdfast.postgres.instance import Instance
from holdfast.system.clock import monotonic_ms
from holdfast.system.files import write_durably

log = structlog.get_logger(__name__)

COPY_FILE: Final = "cluster-config.json"


class ConfigService:
    """The owner of the parameters, HBA rules and binaries with which the local server is started and reloaded.

    Of the copy and the DCS key, the more recently changed one wins, so the agents restore a key that etcd has lost.
    """

    def __init__(self, agent: Agent, instance: Instance) -> None:
        """Load the copy, so that the first start of the server uses it."""
        self._agent = agent
        self._instance = instance
        self._path = instance.state_dir / COPY_FILE
        self._lock = asyncio.Lock()
        self._error: str | None = None
        self._rejected: tuple[bytes, int] = b"", 0
        """The DCS value that failed the check, and the time of the next attempt."""
        self._status = NodeConfigStatus(ClusterConfig())
        self._status_pid: int | None = None
        self._status_expires_ms = 0
        self.restarts = RestartHandler(agent, instance, self.check)
        try:
            instance.configuration.configure(instance.settings, ClusterConfig.from_json(self._path.read_bytes()))
        except FileNotFoundError:
            pass
        except (OSError, StoredStateError, ConfigurationError) as error:
            log.error("config.copy_unusable", path=str(self._path), error=str(error))  # the DCS replaces it
        # Only a running agent can receive the change that corrects the copy.
        agent.retries_first_start = bool(self.config.parameters)
        self._needs_reload = self.config.version > 0 or instance.configuration.are_parameters_outdated()

    @property
    def config(self) -> ClusterConfig:
        return self._instance.configuration.cluster_config

    def list_pending_restart(self) -> tuple[str, ...]:
        return self._status.pending_restart if self._status_pid == self._instance.postmaster_pid else ()

    async def run(self) -> None:
        changed = self._agent.dcs_cache.config_changed
        instance = self._instance
        while True:
            changed.clear()
            with contextlib.suppress(
                PostgresError, ConfigurationError, DcsUnavailableError
            ):  # repeated in the next round
                async with self._lock:
                    await self._synchronize()
                    await self._reload_server()
                if instance.postmaster_pid != self._status_pid or monotonic_ms() >= self._status_expires_ms:
                    await self.read_status()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(instance.timeouts.role_check_interval_ms / 1000):
                    await changed.wait()

    async def read_status(self) -> NodeConfigStatus:
        """Return the current status, with the fields of the server if it responds."""
        instance = self._instance
        pid = self._instance.postmaster_pid
        entry = self._agent.dcs_cache.config_entry  # the rejection of a previous value is obsolete
        error = self._error if entry is None or self._rejected[0] in (entry.value, b"") else None
        status = NodeConfigStatus(self.config, not self._needs_reload, error)
        status = replace(status, own_parameters=tuple(await asyncio.to_thread(read_own_parameters, instance)))
        sized = instance.configuration.list_sized_parameters()
        status = replace(status, sized_parameters=tuple(p for p in sized if p.name not in status.own_parameters))
        if status.config.parameters:
            overrides = await asyncio.to_thread(find_overrides, instance)
            status = replace(status, overrides=overrides)
        if instance.has_accepted_connection:
            with contextlib.suppress(PostgresError, ConfigurationError):
                status = self._status = await add_server_status(instance, status)
                self._status_pid = pid
                self._status_expires_ms = monotonic_ms() + instance.timeouts.config_status_interval_ms
        return status

    async def check(self, config: ClusterConfig | None = None) -> None:
        """Verify that the server would start with ``config``, or with the current one. Raises `HoldfastError`."""
        async with self._lock:
            await self._check(self._instance.settings, config or self.config, self._instance.installation)

    async def reconfigure(self, settings: PostgresSettings, *, dry_run: bool = False) -> None:
        """Check and, unless ``dry_run``, use the node's parameters, HBA rules and binaries. Raises `HoldfastError`."""
        instance = self._instance
        async with self._lock:
            if settings == instance.settings:
                return
            installation = instance.installation
            if settings.bin_dir != instance.settings.bin_dir:
                major = None if settings.bin_dir else installation.major  # a wrong edit must not go unnoticed
                arguments = settings.bin_dir, instance.state_dir / "postgresql", settings.os_user, major
                installation = await asyncio.to_thread(find_installation, *arguments)
            if installation.major != instance.installation.major:
                raise ConfigurationError(
                    f"postgres.bin_dir is {installation}, but the node runs version {instance.installation.major}: "
                    "a major upgrade requires pg_upgrade"
                )
            await self._check(settings, self.config, installation)
            if dry_run:
                return
            instance.settings = settings
            instance.installation = installation
            instance.configuration.configure(settings, self.config)
            self._needs_reload = True
            self._rejected = (b"", 0)
        self._agent.dcs_cache.config_changed.set()

    async def _check(self, settings: PostgresSettings, config: ClusterConfig, installation: Installation) -> None:
        await check_configuration(self._instance, self._instance.configuration.preview(settings, config), installation)

    def _is_serving(self) -> bool:
        return self._agent.serves_writes() or self._agent.serves_reads()

    async def _synchronize(self) -> None:
        entry = self._agent.dcs_cache.config_entry
        if entry is not None and entry.value == self._rejected[0] and monotonic_ms() < self._rejected[1]:
            return
        try:
            stored = ClusterConfig() if entry is None else ClusterConfig.from_json(entry.value)
            if stored.changed_at_ms >= self.config.changed_at_ms and stored != self.config:
                await self._accept(stored)
        except (HoldfastError, OSError) as error:
            retry_ms = monotonic_ms() + self._instance.timeouts.max_retry_delay_ms
            self._rejected = b"" if entry is None else entry.value, retry_ms
            self._report_error(str(error))
            return
        self._report_error(None)
        if stored != self.config and self._agent.dcs_cache.connected and self._is_serving():
            key = DcsKeys(self._agent.settings.cluster.name).config
            revision = ABSENT_REVISION if entry is None else entry.revision
            if await self._agent.dcs.compare_and_swap(key, self.config.to_json(), revision) is not None:
                self._agent.event_log.record("config.restored", self._agent.epoch, version=self.config.version)

    async def _accept(self, config: ClusterConfig) -> None:
        instance = self._instance
        await self._check(instance.settings, config, instance.installation)
        await instance.run_disk_io("config-copy", partial(write_durably, self._path, config.to_json(), None))
        instance.configuration.configure(instance.settings, config)
        self._needs_reload = True

    async def _reload_server(self) -> None:
        # In any other state, the HA loop is about to write the files itself.
        if self._needs_reload and self._is_serving():
            await self._instance.apply_config()
            self._needs_reload = False
            self._status_expires_ms = 0
            log.info("config.applied", version=self.config.version)

    def _report_error(self, error: str | None) -> None:
        self._error = error
        findings = []
        if error is not None:
            message = "the node cannot use the cluster-wide configuration"
            detail = f"It keeps version {self.config.version}: {error}."
            hint = "Correct the node, or change the configuration with `holdfast config set`."
            findings.append(Finding("config_rejected", Severity.WARNING, message, detail, hint))
        self._agent.findings.replace("configuration", findings)


def build_routes(service: ConfigService | None) -> list[ServiceRoute]:
    """Return the routes; ``service`` is None on a witness. Values may be secret, so all need the cluster token."""

    async def handle(request: web.Request) -> web.Response:
        try:
            if service is None:
                raise ConfigurationError("a witness has no PostgreSQL server: ask the agent of a node")
            if request.method == "GET" and "brief" in request.query:
                return web.json_response(body=NodeConfigStatus(service.config).to_json())
            if request.method == "GET":
                return web.json_response(body=(await service.read_status()).to_json())
            await service.check(ClusterConfig.from_json(await request.read()))
        except StoredStateError as error:
            return build_error_response(ConfigurationError(str(error)))
        except HoldfastError as error:
            return build_error_response(error)
        return web.json_response({"ok": True, "message": "PostgreSQL accepts the configuration"})

    return [
        ServiceRoute("GET", "/config", handle, needs_cluster_token=True),
        ServiceRoute("POST", "/config/check", handle, needs_cluster_token=True),
        build_restart_route(None if service is None else service.restarts),
    ]
