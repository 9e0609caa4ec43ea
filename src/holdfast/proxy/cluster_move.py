"""The move of a proxy's clients to another cluster and back, in a major upgrade (docs/internals/proxy.md).

The *home* proxy serves the cluster in the configuration file and owns the ports. While the DCS has a `ClusterMove`, a
*guest* proxy in the same process serves the target cluster, with its own routing, read lease, pools and caches. Clients
keep their sockets; each session is recreated in the other proxy with its state, between two transactions.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, Protocol

import structlog

from holdfast.core.config.settings import ProxySettings, parse_settings
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_move import ClusterMove, MoveReport
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX, DcsKeys
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.proxy_status import ProxyStatus
from holdfast.core.model.topology import format_process_name
from holdfast.core.pgwire import messages as m
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.interface import Dcs, KeyDeleted, KeyPut, WatchEvent, WatchResync
from holdfast.dcs.leased_record import LeasedRecord
from holdfast.proxy.admin.session import ConsoleSession
from holdfast.proxy.client import ProxyClient, ProxyContext
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.pool.databases import DatabaseRegistry
from holdfast.proxy.reads.standbys import ReadReplicaSet
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.session.listen import list_fatal_pins
from holdfast.proxy.session.session import Session
from holdfast.proxy.status import ProxyStatusSource
from holdfast.system import schedule
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

MOVE_BATCH_SIZE: Final = 50
"""Sessions moved per event loop iteration."""
REPORTED_SESSIONS_MAX: Final = 20
_CLUSTER_SETTINGS: Final = (
    "agent_token_file",
    "auth_token_file",
    "sidecar",
    "server_tls_mode",
    "server_tls_ca_file",
)
"""The settings of ``[proxy]`` that concern the servers, and so come from the target cluster's file."""


class ClusterProxy(ProxyContext, ProxyStatusSource, Protocol):
    """The parts of a proxy that a move uses."""

    settings: ProxySettings
    dcs: Dcs
    dcs_synced: asyncio.Event
    routing: Routing
    databases: DatabaseRegistry
    replicas: ReadReplicaSet
    endpoints: dict[EndpointKind, Endpoint]
    clients: set[ProxyClient]

    def start_guest(self, settings: ProxySettings, dcs: Dcs) -> ClusterProxy: ...

    async def stop(self) -> None: ...

    def apply_settings(self, settings: ProxySettings) -> None: ...

    def set_switching(self, is_switching: bool) -> None: ...


def connect_dcs(settings: ProxySettings, worker: int = 0) -> Dcs:
    """Create a proxy's DCS client. Raises `ConfigurationError`."""
    source = f"{PROXY_SOURCE_PREFIX}{settings.proxy.host}:{settings.proxy.write_port}"
    # A clock's key would outlive each instance of a sidecar, and let it advance the clocks of all processes.
    owner = None if settings.proxy.sidecar else format_process_name(source, worker)
    return EtcdDcs(settings.dcs, settings.cluster.name, settings.timeouts, owner=owner)


class ClusterMover:
    """Owner of the guest proxy, and of the choice of the proxy that serves clients."""

    def __init__(self, home: ClusterProxy, name: str, read_settings: Callable[[], ProxySettings], worker: int) -> None:
        self._home = home
        self._name = name
        self._cluster = home.settings.cluster.name
        self._keys = DcsKeys(self._cluster)
        self._read_settings = read_settings
        self._report = LeasedRecord(home.dcs, home.settings.timeouts)
        self._move: ClusterMove | None = None
        self._target_settings: ProxySettings | None = None
        self._problem = ""
        self._changed = asyncio.Event()
        self._has_moved = asyncio.Event()
        self._moved_at_s = 0.0
        self.connect_dcs: Callable[[ProxySettings], Dcs] = partial(connect_dcs, worker=worker)
        self.guest: ClusterProxy | None = None
        self.active = home
        """The proxy that receives new clients."""
        self.services = (self._report.run, self._maintain, self._move_clients)

    async def close(self) -> None:
        await self._stop_guest()
        await self._report.withdraw()

    def apply_dcs_change(self, change: WatchEvent) -> None:
        """Follow the record. This must precede the change's effect on routing, which may release held statements."""
        key = self._keys.cluster_move
        match change:
            case KeyPut(entry) if entry.key == key:
                self._apply_record(entry.value)
            case KeyDeleted() if change.key == key:
                self._apply_record(None)
            case KeyDeleted() if change.key == self._keys.move_reports + self._name:
                self._report.rewrite()  # the previous process has withdrawn it
            case WatchResync(snapshot):
                self._apply_record(next((entry.value for entry in snapshot.entries if entry.key == key), None))

    def _apply_record(self, raw: bytes | None) -> None:
        try:
            move = None if raw is None else ClusterMove.from_json(raw)
        except StoredStateError as error:
            log.error("dcs.unreadable", key=self._keys.cluster_move, error=str(error))
            return
        if move == self._move or (move is None and self.active is not self._home):
            return  # a lost record must not send the clients back to outdated data
        was_inactive = self._is_home_inactive
        self._move = move
        if was_inactive and not self._is_home_inactive and self.active is self._home:
            self._home.replicas.mark_cluster_change(0)
        self._update()
        self._changed.set()

    @property
    def _is_home_inactive(self) -> bool:
        return self._move is not None and self._move.active != self._cluster

    @property
    def _needs_guest(self) -> bool:
        move = self._move
        return move is not None and move.source == self._cluster and (self._is_home_inactive or not move.is_final)

    def find_refusal(self, *, is_replication: bool = False) -> m.ErrorReport | None:
        """Return the error for a client that this process cannot serve, or None."""
        move = self._move
        if move is None or not self._is_home_inactive:
            return None
        is_served = not move.is_final if is_replication else self.active is not self._home
        if is_served:
            return None
        hint = f"Connect to a proxy of cluster {move.active}."
        if is_replication:
            hint += " Replication slots and positions do not carry over."
        detail = f"It is the inactive side of a major upgrade, and cluster {move.active} has the current data."
        return m.fatal("57P03", f"cluster {self._cluster} does not serve clients", detail=detail, hint=hint)

    def _update(self) -> None:
        """Bring the guest, the active proxy and the report into line with the record."""
        if self._needs_guest and self.guest is None:
            self._start_guest()
        active = self.guest if self._is_home_inactive and self.guest is not None else self._home
        if active is not self.active:
            active.databases.inherit(self.active.databases)
            active.replicas.mark_cluster_change(self.active.routing.epoch)
            log.info("proxy.cluster_changed", cluster=active.settings.cluster.name, clients=len(active.clients))
            self.active = active
            self._moved_at_s = time.monotonic()
            self._has_moved.set()
        self._update_holds()
        self._terminate_refused()
        if self._move is not None and self._move.source == self._cluster:
            self._publish_report()

    def _update_holds(self) -> None:
        """Hold new transactions during a switch, and in the former proxy until its last session has moved."""
        is_switching = self._move is not None and self._move.is_switching and self._needs_guest
        for proxy in filter(None, (self._home, self.guest)):
            proxy.set_switching(is_switching or (proxy is not self.active and self._has_moved.is_set()))

    def _terminate_refused(self) -> None:
        if (refusal := self.find_refusal(is_replication=True)) is not None:
            for replication in self._home.replication:
                replication.terminate(refusal)
        if (refusal := self.find_refusal()) is not None:
            for client in list(self._home.clients):
                if isinstance(client.session, Session):
                    client.session.terminate(refusal)
                else:
                    client.restart_login()

    def _start_guest(self) -> None:
        try:
            self._target_settings = self._read_target_settings()
            settings = _merge_settings(self._home.settings, self._target_settings)
            self.guest = self._home.start_guest(settings, self.connect_dcs(settings))
            self._problem = ""
        except ConfigurationError as error:
            if self._problem != (problem := f"cannot serve the target cluster: {error}"):
                log.warning("proxy.move_unprepared", error=str(error))
            self._problem = problem

    def _read_target_settings(self) -> ProxySettings:
        path = self._read_settings().proxy.upgrade_config_file
        target = self._move and self._move.target
        if path is None:
            raise ConfigurationError(f"set proxy.upgrade_config_file to a proxy configuration file of cluster {target}")
        try:
            settings = parse_settings(path.read_text(), ProxySettings, str(path))
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigurationError(f"setting proxy.upgrade_config_file: {error}") from error
        if settings.cluster.name != target:
            raise ConfigurationError(f"{path} belongs to cluster {settings.cluster.name}, not {target}")
        return settings

    def configure_guest(self) -> None:
        """Apply the home proxy's settings after a reload. Raises `ConfigurationError`."""
        if self.guest is not None and self._target_settings is not None:
            self.guest.apply_settings(_merge_settings(self._home.settings, self._target_settings))

    async def _stop_guest(self) -> None:
        guest = self.guest
        self.guest = None
        if guest is not None:
            await guest.stop()
            await guest.dcs.close()

    async def _maintain(self) -> None:
        """While a move is prepared, refresh the report, and replace a guest that is missing or outdated."""
        while True:
            is_prepared = self._needs_guest or self.guest is not None
            with suppress(TimeoutError):
                async with asyncio.timeout(ProxyTimeouts.move_report_interval_ms / 1000 if is_prepared else None):
                    await self._changed.wait()
            self._changed.clear()
            if self.active is self._home and not self._has_moved.is_set() and self._is_guest_outdated():
                await self._stop_guest()
            self._update()

    def _is_guest_outdated(self) -> bool:
        try:
            return not self._needs_guest or self._read_target_settings() != self._target_settings
        except ConfigurationError:
            return False  # the file may be in the middle of an edit

    def _publish_report(self) -> None:
        guest = self.guest
        problem = self._problem
        if not self._needs_guest:
            problem = "has not seen the start of the upgrade"
        elif guest is not None and not guest.routing.is_dcs_connected:
            problem = "cannot reach the etcd of the target cluster: check [dcs] in its proxy.upgrade_config_file"
        has_primary = guest is not None and guest.endpoints[EndpointKind.WRITE].has_target()
        pinned = tuple(islice(self._describe_pinned_sessions(), REPORTED_SESSIONS_MAX))
        report = MoveReport(self._name, self.active.settings.cluster.name, problem, has_primary, pinned)
        self._report.publish(self._keys.move_reports + self._name, report.to_json())

    def _describe_pinned_sessions(self) -> Iterator[str]:
        for client in self._home.clients:
            session = client.session
            if (
                isinstance(session, Session)
                and session.exchange.state.pins
                and (pins := list_fatal_pins(session.exchange, session.links))
            ):
                who = client.build_identity(session.login)
                application = f", application {who.application}" if who.application else ""
                yield f"{who.user}@{who.database} from {who.address}{application} ({'; '.join(pins)})"

    async def _move_clients(self) -> None:
        """After a change of the active proxy, move each client as soon as it is between transactions."""
        while True:
            await self._has_moved.wait()
            wait = Wait(None, poll_s=ProxyTimeouts.drain_poll_interval_ms / 1000)
            while clients := [client for client in self._home.clients if client.context is not self.active]:
                clients.sort(key=lambda client: client.session is not None and client.session.waiting_since_s is None)
                for index, client in enumerate(clients, 1):
                    self._move_client(client)
                    if index % MOVE_BATCH_SIZE == 0:
                        await schedule.yield_now()
                await wait.pause()
            for proxy in filter(None, (self._home, self.guest)):
                for endpoint in proxy.endpoints.values() if proxy is not self.active else ():
                    endpoint.pools.close()
            self._has_moved.clear()
            self._update_holds()

    def _move_client(self, client: ProxyClient) -> None:
        active = self.active
        session = client.session
        if client not in active.clients or client.context is active:
            return
        reason = f"the proxy has moved to cluster {active.settings.cluster.name}"
        if isinstance(session, ConsoleSession):
            session.terminate(m.fatal("57P01", reason, hint="Connect again."))
        is_overdue = time.monotonic() > self._moved_at_s + ProxyTimeouts.move_timeout_ms / 1000
        client.move_to(active, reason, is_overdue=is_overdue)

    # The status port describes the active proxy.

    def is_healthy(self) -> bool:
        return self.find_refusal() is None and self.active.is_healthy()

    def has_synced(self) -> bool:
        return self._home.has_synced() or self.active.has_synced()

    def is_serving(self) -> bool:
        return self.active.is_serving()

    def status(self) -> ProxyStatus:
        return self.active.status()

    def metrics(self) -> bytes:
        return self.active.metrics()


def _merge_settings(home: ProxySettings, target: ProxySettings) -> ProxySettings:
    """Return the guest's settings: the target's for the cluster, and the home proxy's for the clients."""
    values = {name: getattr(target.proxy, name) for name in _CLUSTER_SETTINGS}
    if home.proxy.auth_token_file is None:
        del values["auth_token_file"]
    elif target.proxy.auth_token_file is None:
        raise ConfigurationError("proxy.auth_token_file is missing from the file in proxy.upgrade_config_file")
    timeouts = target.timeouts.model_copy(update={"hold_timeout_ms": home.timeouts.hold_timeout_ms})
    return target.model_copy(update={"proxy": home.proxy.model_copy(update=values), "timeouts": timeouts})
