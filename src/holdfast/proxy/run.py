"""Assembly of the proxy from its components, and its reaction to changes in the DCS."""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import cast

import structlog
from pydantic import JsonValue

from holdfast import __version__
from holdfast.api.monitoring.budget_ledger import BudgetLedger
from holdfast.api.monitoring.tracing import create_span_writer
from holdfast.api.rehearsal.process_start import list_files
from holdfast.api.rehearsal.scheduler import RehearsalScheduler
from holdfast.core.config.reload import merge_reloadable
from holdfast.core.config.settings import ProxySettings
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.client_response import INTERRUPTED_EVENT
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX, DcsKeys, build_scope
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.findings import Finding
from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.latency import LATENCY_BOUNDS_S
from holdfast.core.model.proxy_backends import derive_process_id
from holdfast.core.model.proxy_peers import PeerReply, PeerRequest
from holdfast.core.model.proxy_status import HistogramStatus, LatencyStatus, ProxyStatus
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs, KeyDeleted, KeyPut, WatchEvent, WatchResync
from holdfast.dcs.leased_record import LeasedRecord
from holdfast.proxy.address_record import AddressPublisher
from holdfast.proxy.admin.proxy_view import ProxyView
from holdfast.proxy.admin.reconnect import Reconnector
from holdfast.proxy.admin.session import AdminConsole
from holdfast.proxy.admin.settings import is_reloadable, reload
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.quarantine import Quarantine
from holdfast.proxy.admission.quarantine_records import QuarantineRecords
from holdfast.proxy.admission.ramp_control import RampControl
from holdfast.proxy.admission.server_load import poll_activity, poll_load_during_ramp
from holdfast.proxy.admission.throttle import describe_throttling
from holdfast.proxy.backend_reports import report_backends
from holdfast.proxy.cancellation import BackendWaitSampler, Cancellation
from holdfast.proxy.client import ProxyClient
from holdfast.proxy.cluster_move import ClusterMover
from holdfast.proxy.endpoint.client_trust import check_login_certificate
from holdfast.proxy.endpoint.durability_opt_outs import DurabilityOptOuts
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.endpoint.error_counter import ErrorCounter
from holdfast.proxy.endpoint.impact import CommitGapMonitor, ImpactMonitor
from holdfast.proxy.endpoint.interrupted_commits import InterruptedCommitLog
from holdfast.proxy.endpoint.local_sockets import LocalSockets
from holdfast.proxy.endpoint.login_throttle import LoginThrottle
from holdfast.proxy.file_limit import RESERVED_FILES, count_connections, raise_file_limit
from holdfast.proxy.garbage_collection import QUIET_PERIOD_S
from holdfast.proxy.group import WorkerGauge, WorkerGroup
from holdfast.proxy.hold_requests import HoldExecutor
from holdfast.proxy.idle import detect_idleness
from holdfast.proxy.net.limits import (
    EVICTIONS_PER_S,
    PARAMETER_CACHE_MAX,
    PENDING_LOGINS_MIN,
    PROCESS_ID_BASE,
    WRITE_BUFFER_BYTES,
)
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.net.streams import SocketTransport
from holdfast.proxy.net.tls import ServerTls, check_frontend_certificates, watch_frontend_context
from holdfast.proxy.peers import PEER_HANDLER, PeerTokens, ProxyPeers, create_peer_route
from holdfast.proxy.pool.circuit_breakers import CircuitBreakers
from holdfast.proxy.pool.databases import DatabaseRegistry
from holdfast.proxy.pool.login_timeouts import LoginTimeouts
from holdfast.proxy.pool.pool import PoolLimits
from holdfast.proxy.pool.reclaim import ConnectionReclaimer
from holdfast.proxy.pool.server_connection import ServerConnection, open_backends
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.ports import ListenPorts
from holdfast.proxy.reads.standbys import ReadReplicaSet
from holdfast.proxy.rehearsals import ProxyRehearsals
from holdfast.proxy.replication.session import ReplicationSessions
from holdfast.proxy.routing.agent_token import AgentToken
from holdfast.proxy.routing.health_reporter import HealthReporter
from holdfast.proxy.routing.read_lease import ReadLease
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.session.canary import CanaryController
from holdfast.proxy.session.deadlines import SessionTimeoutEnforcer
from holdfast.proxy.session.session import Session
from holdfast.proxy.session.statement_observer import StatementObserver
from holdfast.proxy.status import render_proxy_metrics
from holdfast.system import pacing, schedule, systemd, virtual_address
from holdfast.system.http_server import anonymous_capacity
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.pending_connections import PendingConnections, read_file_limit
from holdfast.system.security.tls import check_certificates, read_expiry
from holdfast.system.security.tokens import Tokens
from holdfast.system.services import OptionalServices, Service
from holdfast.system.sockets import LISTEN_BACKLOG
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)


class Proxy:
    """The read-write and read-only endpoints, and the state that their clients share.

    ``read_settings`` reads the configuration file again for a reload. A guest, which serves the target cluster of a
    major upgrade, uses the ports of its ``home`` (see `ClusterMover`).
    """

    def __init__(
        self,
        settings: ProxySettings,
        dcs: Dcs,
        users: UserRegistry,
        read_settings: Callable[[], ProxySettings] | None = None,
        home: Proxy | None = None,
        group: WorkerGroup | None = None,
    ) -> None:
        self._home = home or self
        self.pacer: pacing.Pacer = pacing.Pacer(lambda: None) if home is None else home.pacer
        self.group = group or WorkerGroup()
        self.users = users
        self.routing = Routing(settings.cluster.name)
        self._local_sockets = LocalSockets(self.routing)
        self.routing.open_socket = self._local_sockets.open
        self.errors = ErrorCounter(lambda: {db.name: db.stats.transactions + db.routed_count for db in self.databases})
        spans = create_span_writer(settings.proxy.otlp_endpoint, settings.cluster.name)
        self.observer = StatementObserver(spans, self.errors)
        self._load_credentials(settings)
        keys = DcsKeys(settings.cluster.name)
        self._scope = build_scope(settings.proxy.sidecar)
        self._process_secret = self._scope + secrets.token_hex(16)
        process_name = derive_process_id(self._process_secret)
        self._health_record = LeasedRecord(dcs, settings.timeouts)
        self._address = AddressPublisher(
            settings, dcs, home.settings if home else None, process_name, self.group.number
        )
        name = self._address.name
        health_reporter = HealthReporter(
            name, keys, self._health_record, self.routing, lambda: self.endpoints[EndpointKind.WRITE].held_count
        )
        self._read_lease = self._create_read_lease(settings, dcs, process_name)
        self._event_log = EventLog(dcs, PROXY_SOURCE_PREFIX + name, settings.timeouts, self._is_recovering)
        self.services = OptionalServices(settings.timeouts)
        self._reactor: Reactor = Reactor() if home is None else home._reactor
        self._healthy_until_s = -math.inf  # monotonic; infinite while the primary is reachable
        self.breakers = CircuitBreakers(
            settings.timeouts.server_connect_timeout_ms, self._record_breaker_event, self._refresh_routing
        )
        self._quarantine_records = QuarantineRecords(dcs, keys, settings.timeouts, self._scope)
        self.databases = DatabaseRegistry()
        self._create_endpoints(settings, health_reporter)
        self._create_monitors(dcs, keys)
        self.dcs = dcs
        self._sessions: dict[tuple[int, bytes], Session] = {}
        self._holds = HoldExecutor(process_name, dcs, keys, self.endpoints[EndpointKind.WRITE], self._sessions.values())
        self._is_replay_enabled = True
        self._parameter_cache: dict[Hashable, dict[str, str]] = {}
        self._cancel_tasks: set[asyncio.Task[None]] = set()
        self.process_ids: Iterator[int] = itertools.count(self.group.number or 1, self.group.count)
        self.login_log_limit = LogRateLimiter()
        self._watch_task: asyncio.Task[None] | None = None
        self._health_report_task: asyncio.Task[None] | None = None
        self._read_lease_task: asyncio.Task[None] | None = None
        self._service_tasks: list[asyncio.Task[None]] = []
        self._close_idle_task: asyncio.Task[None] | None = None
        self._switchover_announcement_key = keys.announced_switchover
        self.dcs_synced = asyncio.Event()
        self._read_settings: Callable[[], ProxySettings] = read_settings or (lambda: self.settings)
        self._create_frontend(home, name)
        rehearsals = ProxyRehearsals(self.routing, dcs, lambda: self.settings, self._home._read_settings)
        # Each connection costs its target a TLS handshake, and there can be any number of sidecars.
        self._rehearsals = RehearsalScheduler(
            rehearsals.plan,
            list_files(settings),
            self._address.publish_failures,
            is_sparse=bool(settings.proxy.sidecar),
        )
        # One process of a service rehearses. A proxy without a configuration file is no service.
        self._rehearses: bool = home._rehearses if home else read_settings is not None and self.group.number <= 1
        self.admin_console = AdminConsole(self._build_view(), self.group.supervisor)
        self.reconnector = Reconnector(self.admin_console.proxy)
        reconnect = self.reconnector.reconnect
        self._canary = CanaryController(keys, self.replicas, self.observer, self._sessions.values(), reconnect)

    def _create_peers(self) -> None:
        """Create the access to the other proxy processes, or use that of the home proxy."""
        if self._home is self:
            self._peer_tokens = PeerTokens(lambda: self.settings)
            self._peers: ProxyPeers = ProxyPeers(
                self.settings, self._address.service_name, self.group, self._peer_tokens
            )
            self._reclaimer: ConnectionReclaimer = ConnectionReclaimer(
                self._peers.request_release, lambda: {session.pool for session in self.active._sessions.values()}
            )
            self.group.handlers[PEER_HANDLER] = self.answer_peer
        else:
            self._peers = self._home._peers
            self._reclaimer = self._home._reclaimer

    def _create_frontend(self, home: Proxy | None, name: str) -> None:
        """Create the parts that do not depend on the cluster, or use those of ``home``."""
        if home is None:
            self.clients: set[ProxyClient] = set()
            self.login_throttle: LoginThrottle = LoginThrottle(record_event=self._record_event)
            self.pending_logins: PendingConnections = PendingConnections(
                "postgresql", self._pending_capacity, self._pending_grace_s
            )
            self.replication: ReplicationSessions = ReplicationSessions(self.endpoints[EndpointKind.WRITE])
            self.mover: ClusterMover = ClusterMover(self, name, self._read_settings, self.group.number)
            route = create_peer_route(self._peer_tokens, lambda worker, request: self.answer_peer(request))
            self.ports: ListenPorts = ListenPorts(
                self._reactor, self._accept_client, self.mover, self.pending_logins, route
            )
            self._reload_findings: list[Finding] = []
            self._failed_tasks: asyncio.Queue[asyncio.Task[None]] = asyncio.Queue()
        else:
            self.clients = home.clients
            self.replication = home.replication
            self.mover = home.mover
            self.ports = home.ports
            self.pending_logins = home.pending_logins
            self.login_throttle = home.login_throttle

    @property
    def active(self) -> Proxy:
        """The proxy of this process that serves clients."""
        return cast(Proxy, self.mover.active)

    def _create_endpoints(self, settings: ProxySettings, health_reporter: HealthReporter) -> None:
        """Create the state of both ports, and the standbys and the quarantine that they share."""
        users = self.users
        timeouts = settings.timeouts
        self.databases.on_hazards_added = partial(self.group.notify_siblings, "expire_catalogs")
        self._create_peers()
        limits = PoolLimits.from_settings(settings)
        self.replicas = ReadReplicaSet(
            self._reactor,
            self.routing,
            users,
            LoginTimeouts(timeouts.server_connect_timeout_ms),
            replace(limits, size=self.group.divide(limits.size)),
            self._refresh_routing,
            self._reclaimer,
            self._list_readers,
        )
        admissions = {endpoint_kind: Admission(self._record_event, self.group) for endpoint_kind in EndpointKind}
        self.quarantine = Quarantine(
            admissions[EndpointKind.WRITE],
            self._quarantine_records.update,
            self._record_quarantine_event,
            lambda: self.routing.get_primary() is not None,
        )
        self.endpoints = {
            kind: Endpoint(
                kind,
                self._reactor,
                self.routing,
                users,
                settings,
                health_reporter.report_outcome,
                self._read_lease.deadline,
                admissions[kind],
                self.breakers,
                self.quarantine,
                self.replicas,
                self.databases,
                self.observer,
            )
            for kind in EndpointKind
        }
        self.endpoints[EndpointKind.WRITE].opt_outs = DurabilityOptOuts(
            lambda user, reason: self._record_event("durability.weakened", None, {"reason": reason, "user": user})
        )
        self._interrupted_commits = InterruptedCommitLog(partial(self._record_event, INTERRUPTED_EVENT, None))
        for endpoint in self.endpoints.values():
            endpoint.interrupted_commits = self._interrupted_commits

    def _is_recovering(self) -> bool:
        """Return whether a session may be awaiting its outcome or replay, which the writing of events would delay."""
        if self.settings.proxy.sidecar:  # those of the many other instances count too
            return True
        return any(session.is_recovering for session in self._sessions.values())

    def _list_readers(self) -> set[tuple[str, str]]:
        return {
            (session.login.user, session.login.database)
            for session in self._sessions.values()
            if session.read_router is not None or session.endpoint.kind is EndpointKind.READ
        }

    def _create_read_lease(self, settings: ProxySettings, dcs: Dcs, process_name: str) -> ReadLease:
        return ReadLease(
            process_name,
            settings.cluster.name,
            dcs,
            self.routing,
            settings.timeouts,
            self._apply_dcs_change,
            self._refresh_routing,
            host=settings.proxy.host,
            has_clients=lambda: bool(self._sessions or self.clients),
        )

    def _create_monitors(self, dcs: Dcs, keys: DcsKeys) -> None:
        self._backend_waits = BackendWaitSampler(self.routing)
        admission = self.endpoints[EndpointKind.WRITE].admission
        admission.on_shedding = self._apply_shedding
        source = PROXY_SOURCE_PREFIX + self._address.service_name
        self._ramp_control = RampControl(admission, self.routing, dcs, keys, source)
        self._budget = BudgetLedger(dcs, keys, self.latency_status, lambda: self.routing.policy, self._scope)
        commit_gap = CommitGapMonitor(self.endpoints[EndpointKind.WRITE].commit_tracker, self._record_commit_gap)
        self._impact = ImpactMonitor(self.endpoints.values(), self._record_impact, commit_gap)

    def _build_view(self) -> ProxyView:
        home = self._home
        return ProxyView(
            settings=lambda: home.settings,
            users=self.users,
            databases=self.databases,
            routing=self.routing,
            endpoints=self.endpoints.values(),
            replicas=self.replicas,
            listeners=self.ports.listeners,
            clients=self.clients,
            sessions=self._sessions,
            configure=home.configure,
            read_settings=home._read_settings,
            reload_findings=home._reload_findings,
        )

    async def start(self, inherited: Sequence[socket.socket] = ()) -> None:
        """Bind the ports and start watching the DCS. Raises `HostEnvironmentError`, naming the setting.

        ``inherited`` are the listening sockets of the previous process. Those that are not configured are closed.
        """
        proxy = self.settings.proxy
        raise_file_limit(count_connections(proxy))
        self._reactor.open()
        try:
            await self.ports.open(proxy, inherited)
        except HostEnvironmentError:
            await self.stop()
            raise
        self._start_tasks(*self.mover.services)
        log.info("proxy.listening", host=proxy.host, write_port=proxy.write_port, read_port=proxy.read_port)

    def start_worker(self, sockets: Mapping[str, Sequence[socket.socket]]) -> None:
        """Start like `start`, on the client ports that the supervisor has bound."""
        self._reactor.open()
        self.ports.open_worker(sockets, self.group.number, self.group.count)
        self._start_tasks(*self.mover.services)

    def start_process_services(self) -> None:
        """Start the tasks of which a process has one each. Call this after `start` or `start_worker`."""
        supervisor = self.group.supervisor
        set_watchdog = systemd.set_watchdog if supervisor is None else partial(supervisor.call, "set_watchdog")
        services: list[Service] = [
            partial(report_backends, lambda: (self.active.routing, self.active._process_secret)),
            partial(systemd.feed_watchdog, lambda: self.active.routing.policy.paused, set_watchdog),
        ]
        if supervisor is None:  # workers share their limits, so one without clients still has work
            services.append(partial(detect_idleness, self.pacer, self._has_connections))
        self._service_tasks += [asyncio.create_task(self._run_service(service)) for service in services]

    def _has_connections(self) -> bool:
        return bool(self.clients) or any(open_backends.values())

    async def _run_service(self, service: Service) -> None:
        pacing.current_pacer.set(self.pacer)
        await self.services.run(service)

    def start_guest(self, settings: ProxySettings, dcs: Dcs) -> Proxy:
        """Start a proxy for another cluster. Raises `ConfigurationError`."""
        guest = Proxy(settings, dcs, self.users, home=self, group=self.group)
        guest._start_tasks()
        return guest

    def _start_tasks(self, *more_services: Service) -> None:
        self._watch_task = asyncio.create_task(self._watch_dcs())
        self._health_report_task = asyncio.create_task(self.services.run(self._health_record.run))
        self._read_lease_task = asyncio.create_task(self._read_lease.run())
        for task in (self._watch_task, self._read_lease_task):
            task.add_done_callback(
                lambda ended: None if ended.cancelled() else self._home._failed_tasks.put_nowait(ended)
            )
        write_admission = self.endpoints[EndpointKind.WRITE].admission
        timeout_enforcer = SessionTimeoutEnforcer(
            self._sessions.values(), self.routing, lambda: self.settings.timeouts, self._record_event
        )
        services: list[Service] = [
            self._address.record.run,
            partial(self._address.count_clients, self._sessions),
            self._event_log.run,
            self._impact.run,
            self._interrupted_commits.run,
            partial(self.endpoints[EndpointKind.WRITE].commit_tracker.follow_wal, self._sessions),
            self._budget.run,
            self.errors.run,
            self._quarantine_records.run,
            self.quarantine.run,
            self._ramp_control.run,
            partial(poll_load_during_ramp, write_admission, self.routing, self.settings.timeouts.peer_timeout_ms),
            *(
                partial(poll_activity, e.throttle, e.admission, self.routing, is_write_port=kind is EndpointKind.WRITE)
                for kind, e in self.endpoints.items()
            ),
            timeout_enforcer.run,
            self.replicas.run,
            self._canary.run,
            self.reconnector.run,
            self.admin_console.averages.run,
            *more_services,
        ]
        if self._rehearses:
            services.append(self._rehearsals.run)
        for endpoint in self.endpoints.values():
            services += [
                endpoint.admission.run,
                partial(endpoint.pools.run, endpoint.kind, self._record_event),
                endpoint.probe_servers,
            ]
        self._service_tasks = [asyncio.create_task(self._run_service(service)) for service in services]

    async def drain(self) -> None:
        """Stop accepting, and close each client between two transactions, for at most `proxy.shutdown_timeout_s`."""
        self.ports.close_client_ports()
        log.info("proxy.draining", clients=len(self.clients), timeout_s=self.settings.proxy.shutdown_timeout_s)
        wait = Wait.fixed(self.settings.proxy.shutdown_timeout_s, poll_s=ProxyTimeouts.drain_poll_interval_ms / 1000)
        for proxy in filter(None, (self, cast("Proxy | None", self.mover.guest))):
            proxy._address.freeze()
            proxy.databases.holds.is_draining = True  # otherwise a busy client might never be between transactions
            for session in list(proxy._sessions.values()):
                session.apply_holds()
        while (self.clients or self._holds.unanswered) and not wait.has_expired():
            for client in list(self.clients):
                client.close_for_shutdown(is_overdue=False)
            await wait.pause()
        if self.clients:
            log.warning("proxy.drain_timed_out", clients=len(self.clients), fix="raise proxy.shutdown_timeout_s")

    async def drain_until(self, interrupted: asyncio.Event) -> None:
        """Call `drain`, but return as soon as ``interrupted`` is set. Raises like `run_until`."""
        draining = asyncio.create_task(self.drain())
        draining.add_done_callback(lambda _: interrupted.set())
        try:
            await self.run_until(interrupted)
            if draining.done():
                draining.result()
        finally:
            await cancel_and_wait(draining)

    async def stop(self) -> None:
        """Close the ports, terminate all sessions and stop the background tasks. Idempotent."""
        if self._home is not self:
            await self._stop_tasks()
            return
        await self.ports.close()
        for client in list(self.clients):
            client.close_for_shutdown(is_overdue=True)
        await self.replication.close()
        await self._stop_tasks()
        await self.mover.close()
        await self._reclaimer.close()
        await self._peers.close()
        for client in list(self.clients):
            client.abort()  # discard output that the client has not read
        self._reactor.close()

    async def _stop_tasks(self) -> None:
        self.replicas.close()
        for endpoint in self.endpoints.values():
            endpoint.orphans.close()
            endpoint.pools.close()
            await endpoint.throttle.close()
            await endpoint.commit_tracker.close()
            await endpoint.commit_verifier.close()
            await endpoint.catalog_versions.close()
            endpoint.login_verifier.close()
            await endpoint.auth_query.close()
        await cancel_and_wait(*self._cancel_tasks)
        await _cancel_task(self._watch_task)
        await _cancel_task(self._close_idle_task)
        await self._holds.close()
        was_publishing = await _cancel_task(self._health_report_task)
        if await _cancel_task(self._read_lease_task):
            await self._read_lease.close()
        self._watch_task = self._close_idle_task = self._health_report_task = self._read_lease_task = None
        await cancel_and_wait(*self._service_tasks)
        if was_publishing:
            await asyncio.gather(self._health_record.withdraw(), self._address.record.withdraw(), self._budget.close())
        if self._service_tasks:
            self._interrupted_commits.release_abandoned()
            self._interrupted_commits.flush()
            self._impact.flush()
            self._impact.commit_gap.report(is_final=True)
            await self._event_log.flush()
        self._service_tasks.clear()
        await self.routing.agents.close()
        await self.observer.close()

    def _accept_client(self, endpoint_kind: EndpointKind, sock: socket.socket) -> None:
        self.pacer.resume()
        client = ProxyClient(self.active, self.active.endpoints[endpoint_kind])
        self.pending_logins.add(client)
        self.clients.add(client)
        SocketTransport(self._reactor, sock, client, WRITE_BUFFER_BYTES)

    def _pending_capacity(self) -> int:
        """Return how many clients may be authenticating: as many as sessions and their servers leave files for."""
        proxy = self.settings.proxy
        sessions = servers = len(self.clients) - len(self.pending_logins)
        if proxy.pool_mode != "session" and "session" not in proxy.pool_mode_overrides.values():
            servers = min(sessions, sum(endpoint.pools.capacity for endpoint in self.active.endpoints.values()))
        free = read_file_limit() - RESERVED_FILES - anonymous_capacity() - sessions - servers
        return max(PENDING_LOGINS_MIN, min(free, max(proxy.max_client_conn, LISTEN_BACKLOG)))

    def _pending_grace_s(self) -> float:
        return self._pending_capacity() / EVICTIONS_PER_S

    def is_quiet(self) -> bool:
        """Return whether no statement has been running or held for `QUIET_PERIOD_S`."""
        cutoff_ms = (time.monotonic() - QUIET_PERIOD_S) * 1000
        limiters = [(endpoint.held_count, endpoint.admission.limiter) for endpoint in self.active.endpoints.values()]
        return not any(held or limiter.in_flight or limiter.last_completed_ms > cutoff_ms for held, limiter in limiters)

    async def run_until(self, stopping: asyncio.Event) -> None:
        """Serve until ``stopping`` is set.

        Raises any error that ends the DCS watch or the read lease task.
        """
        stop = asyncio.ensure_future(stopping.wait())
        failure = asyncio.ensure_future(self._failed_tasks.get())
        try:
            await asyncio.wait((stop, failure), return_when=asyncio.FIRST_COMPLETED)
            if failure.done():
                failure.result().result()
        finally:
            stop.cancel()
            failure.cancel()

    async def _watch_dcs(self) -> None:
        keys = DcsKeys(self.settings.cluster.name)
        # Every sidecar reports on a failover. If each received all these events, their cost would grow quadratically.
        async for change in self.dcs.watch(keys.prefix, keys.sidecar_events):
            if isinstance(change, WatchResync):
                self.dcs_synced.set()
                systemd.set_status("accepting connections")
            elif isinstance(change, KeyDeleted) and change.key == self._address.key:
                self._address.record.rewrite()  # the previous process has withdrawn it
            if self._home is self:
                self.mover.apply_dcs_change(change)
            if self._home is self and not self.settings.proxy.sidecar:  # the other proxies would refuse its token
                self._peers.apply_dcs_change(change)
            self._apply_dcs_change(change)

    def _apply_dcs_change(self, change: WatchEvent) -> None:
        was_switchover_pending = self.routing.is_switchover_pending()
        epoch = self.routing.epoch
        was_standby_region = self.routing.is_standby_region
        self._quarantine_records.apply_dcs_change(change, self.quarantine)
        self._holds.apply(change)
        self._canary.apply_dcs_change(change)
        self._ramp_control.apply_dcs_change(change)
        is_repeated = self.routing.is_repeated(change)
        if self.routing.apply(change):
            if self.routing.is_standby_region and not was_standby_region:
                self._read_lease.deadline.expires_s = -math.inf  # it ruled out only a new primary in this region
            self._apply_policy()
            self._reroute(is_repeated=is_repeated)
            self._holds.follow_routing()
            if self.routing.epoch != epoch:
                self._collect_opt_outs()
                self._interrupted_commits.release_abandoned()
            if self.routing.is_switchover_pending() and not was_switchover_pending:
                self._close_idle_servers()
        elif isinstance(change, KeyPut) and change.entry.key == self._switchover_announcement_key:
            is_closing_idle = self._close_idle_task is not None and not self._close_idle_task.done()
            if change.entry.value == str(self.routing.epoch).encode() and not is_closing_idle:
                self._close_idle_task = asyncio.create_task(self._close_idle_servers_gradually())

    def _collect_opt_outs(self) -> list[str]:
        for session in self._sessions.values():
            session.report_opt_out()
        return self.endpoints[EndpointKind.WRITE].opt_outs.list_recent()

    def _apply_policy(self) -> None:
        for endpoint in self.endpoints.values():
            endpoint.admission.apply_policy(self.routing.policy)
            endpoint.throttle.apply_policy(self.routing.policy)
            endpoint.stale_cache.apply_policy(self.routing.policy, self.group.count)
        self.quarantine.apply_policy(self.routing.policy)
        self.login_throttle.is_enabled = self.routing.policy.responds_to(IncidentKind.MEMORY_AND_CONNECTIONS)
        self.endpoints[EndpointKind.WRITE].commit_tracker.apply_policy()
        if self._is_replay_enabled != self.routing.policy.is_replay_enabled:
            self._is_replay_enabled = self.routing.policy.is_replay_enabled
            for session in self._sessions.values():
                session.apply_replay_policy()
        cluster_state = self.routing.cluster_state
        self.breakers.apply_policy(self.routing.policy)
        self.breakers.on_dcs_change(cluster_state.committed.epoch if cluster_state is not None else 0)
        self._ramp_control.follow_routing()
        if (state := self.routing.primary_state) is not None and state.phase is EpochPhase.SERVING:
            self._impact.on_primary_serving(state.epoch)

    def _apply_shedding(self) -> None:
        for session in list(self._sessions.values()):
            if session.may_be_shed:
                session.track_messages()

    def _record_event(self, kind: str, rule: str | None, detail: dict[str, JsonValue]) -> None:
        self._event_log.record(kind, self.routing.epoch, rule, timestamp=None, **detail)

    def _close_idle_servers(self) -> None:
        """Close idle connections to the primary at the start of a switchover, which shortens its shutdown."""
        self.endpoints[EndpointKind.WRITE].pools.close_idle_on_primary()
        for session in self._sessions.values():
            if session.endpoint.kind is EndpointKind.WRITE or self.routing.is_upgrade_pending():
                session.mark_unused()
                session.close_unused_server()

    async def _close_idle_servers_gradually(self) -> None:
        """Close idle connections to the primary in steps, once a switchover has been announced."""
        self.endpoints[EndpointKind.WRITE].pools.close_idle_on_primary()
        sessions = [session for session in self._sessions.values() if session.endpoint.kind is EndpointKind.WRITE]
        for session in sessions:
            session.mark_unused()
        await schedule.delay(ProxyTimeouts.switchover_idle_threshold_ms / 1000)
        steps = max(1, ProxyTimeouts.release_window_ms // ProxyTimeouts.release_interval_ms)
        for step in range(steps):
            for session in sessions[step::steps]:
                session.close_unused_server()
            await schedule.delay(ProxyTimeouts.release_interval_ms / 1000)

    def _record_impact(self, detail: dict[str, JsonValue]) -> None:
        self._event_log.record("clients.held", self.routing.epoch, None, timestamp=None, **detail)
        interrupted = self.endpoints[EndpointKind.WRITE].interrupted_transactions.pop_detail()
        if interrupted is not None:
            self._event_log.record("outcomes.unknown", self.routing.epoch, None, timestamp=None, **interrupted)

    def _record_commit_gap(self, epoch: int, detail: dict[str, JsonValue]) -> None:
        self._event_log.record("writes.resumed", epoch, None, timestamp=None, **detail)

    def _record_quarantine_event(self, kind: str, epoch: int, rule: str | None, detail: dict[str, JsonValue]) -> None:
        self._event_log.record(kind, epoch, rule, timestamp=None, **detail)

    def _record_breaker_event(self, kind: str, epoch: int, detail: dict[str, JsonValue]) -> None:
        self._event_log.record(kind, epoch, None, timestamp=None, **detail)

    def _refresh_routing(self) -> None:
        """Reroute after a change in server availability that did not come from the DCS."""
        self.routing.notify_changed()
        self._reroute()

    def set_switching(self, is_switching: bool) -> None:
        """Hold new transactions because of a move to another cluster, or release them."""
        if self.databases.is_switching != is_switching:
            self.databases.is_switching = is_switching
            self.databases.notify_resumed()
            self._refresh_routing()

    def find_refusal(self, *, is_replication: bool) -> m.ErrorReport | None:
        return self.mover.find_refusal(is_replication=is_replication)

    def _reroute(self, *, is_repeated: bool = False) -> None:
        if not is_repeated:
            self.pacer.resume()
        self._update_health()
        self.replicas.reroute()
        self.replication.reroute()
        sessions = list(self._sessions.values())
        if is_repeated:
            sessions = [s for s in sessions if s.server is not None and not s.is_route_current(s.server)]
        for session in sessions:
            session.reroute()
        for endpoint in self.endpoints.values():
            endpoint.orphans.reroute(endpoint.get_drop_reason)
            endpoint.pools.reroute()

    def has_client_capacity(self, client: ProxyClient) -> bool:
        authenticated = len(self.clients) - len(self.pending_logins)
        if self.group.count > 1:  # the check before authentication must not keep the place
            asyncio.get_running_loop().call_soon(self.publish_client_count)
        return self.group.try_increment(WorkerGauge.CLIENTS, authenticated, self.settings.proxy.max_client_conn)

    def publish_client_count(self) -> None:
        self.group.publish(WorkerGauge.CLIENTS, len(self.clients) - len(self.pending_logins))

    async def confirm_read_lease(self) -> None:
        await self._read_lease.confirm()

    def register_session(self, session: Session) -> None:
        """Make the session known to cancel requests, rerouting and the admin console."""
        self._read_lease.discard_unconfirmed()  # a session from another process or cluster has not logged in here
        self._sessions[session.process_id, session.cancel_key] = session
        session.endpoint.databases.get(session.login.database).is_used = True

    def remove_client(self, client: ProxyClient) -> None:
        self.clients.discard(client)
        self.pending_logins.discard(client)
        self.publish_client_count()
        if isinstance(client.session, Session):
            self.unregister_session(client.session)

    def unregister_session(self, session: Session) -> None:
        self._sessions.pop((session.process_id, session.cancel_key), None)

    def _find_session(self, process_id: int, secret: bytes) -> Session | None:
        key = (process_id, secret)  # compared by its hash, so the time taken does not reveal a partial match
        guest = cast("Proxy | None", self.mover.guest)
        return self._home._sessions.get(key) or (guest._sessions.get(key) if guest else None)

    def _has_cancel_key(self, process_id: int, secret: bytes) -> bool:
        return self._find_session(process_id, secret) is not None or self.replication.has_cancel_key(process_id, secret)

    async def answer_peer(self, request: PeerRequest) -> PeerReply:
        """Execute another process's request. It is never passed on, so it cannot loop."""
        active = self.active
        if request.cancel is not None:
            session = active._find_session(*request.cancel)
            if session is None or session.timer.is_cancelled:
                await active._cancel(*request.cancel)
        found = frozenset(position for position, key in enumerate(request.lookup) if active._has_cancel_key(*key))
        for position in found:
            if (session := active._find_session(*request.lookup[position])) is not None:
                # The client's next statement clears this, so a request that its sender has abandoned cannot hit it.
                session.timer.is_cancelled = True
        has_released = request.shortage is not None and await self._reclaimer.release(request.shortage)
        return PeerReply(found=found, has_released=has_released)

    def begin_cancel(self, process_id: int, secret: bytes) -> asyncio.Task[None]:
        """Forward a cancel request in a task, which ends on delivery and outlives the requesting connection."""
        if self._has_cancel_key(process_id, secret):
            task = asyncio.create_task(self._cancel(process_id, secret))
        else:
            task = asyncio.create_task(self._peers.cancel((process_id, secret)))
        self._cancel_tasks.add(task)
        task.add_done_callback(self._cancel_tasks.discard)
        return task

    async def _cancel(self, process_id: int, secret: bytes) -> None:
        session = self._find_session(process_id, secret)
        if session is None:
            await self.replication.cancel(process_id, secret)
        if session is not None and (server := session.cancel()) is not None:
            await Cancellation(session, server, self._backend_waits).deliver()

    def get_cached_parameters(self, key: Hashable) -> dict[str, str] | None:
        """Return the parameters that a server last reported for an equivalent login."""
        return self._parameter_cache.get(key)

    def cache_parameters(self, key: Hashable, parameters: dict[str, str]) -> None:
        """Store ParameterStatus values for later logins that are pooled or find no server available."""
        self._parameter_cache.pop(key, None)
        if len(self._parameter_cache) >= PARAMETER_CACHE_MAX:
            self._parameter_cache.pop(next(iter(self._parameter_cache)))
        self._parameter_cache[key] = parameters

    def issue_cancel_key(self, login: StartupMessage, backend: ServerConnection | None = None) -> tuple[int, bytes]:
        """Return a process ID and a secret for BackendKeyData. Only the pair is unique.

        The ID is that of ``backend``, if the client has one to itself. Otherwise it is outside the range of real PIDs,
        so that pg_cancel_backend() cannot hit another client. The backend's own secret is never disclosed.
        """
        if backend is None:
            process_id = PROCESS_ID_BASE + next(self._home.process_ids) % PROCESS_ID_BASE
        else:
            process_id = backend.process_id
        while True:
            secret = secrets.token_bytes(32 if login.minor >= 2 else 4)
            if self._find_session(process_id, secret) is None:
                return process_id, secret

    def reload(self) -> None:
        """Reload the configuration and the users file. An error is logged and changes nothing."""
        try:
            log.info("proxy.reloaded", needs_restart=reload(self.admin_console.proxy))
        except ConfigurationError as error:
            log.error("proxy.reload_failed", error=str(error))

    def configure(self, settings: ProxySettings) -> list[str]:
        """Apply new settings, and return the names of those that need a restart.

        Raises `ConfigurationError` without changing anything.
        """
        settings, needs_restart = merge_reloadable(self.settings, settings, is_reloadable)
        self.apply_settings(settings)
        self.mover.configure_guest()
        return needs_restart

    def apply_settings(self, settings: ProxySettings) -> None:
        """Apply settings that differ only in reloadable values. Raises `ConfigurationError`."""
        transport_changed = self._load_credentials(settings)
        self.endpoints[EndpointKind.WRITE].commit_tracker.apply_policy()
        for endpoint in self.endpoints.values():
            endpoint.configure(settings)
        if transport_changed:
            self.reconnector.reconnect()

    def _load_credentials(self, settings: ProxySettings) -> bool:
        """Apply TLS and authentication settings; return whether the transport to the servers has changed."""
        proxy = settings.proxy
        read_expiry(settings.tls)  # an error in [tls] names those settings, not the ones that default to them
        tls = watch_frontend_context(proxy)
        server_tls = ServerTls.from_settings(proxy)
        path = proxy.auth_token_file
        auth_tokens = Tokens() if path is None else Tokens.from_file(path, "proxy.auth_token_file")
        self.routing.agents.token = AgentToken(proxy.agent_token_file)
        self.routing.auth_tokens = auth_tokens
        self.routing.agents.token.log_findings()
        self.routing.agents.tls = settings.tls
        self.settings = settings
        self.tls = tls
        self.uses_trust_auth = proxy.auth_type == "trust"
        self.observer.configure(proxy.slow_query_ms, self.group.divide(proxy.max_traced_statements_per_s))
        self.requires_tls = proxy.tls_mode in ("require", "verify-ca")
        has_changed = server_tls != self.routing.server_tls
        self.routing.server_tls = server_tls
        return has_changed

    def is_healthy(self) -> bool:
        """Return whether the primary is reachable, or was so recently that held statements have not timed out yet.

        The delay keeps a load balancer from removing all proxies at once during a failover or switchover. In a
        standby region a reachable standby is enough, so that reads continue while the other region is down.
        A proxy that is shutting down is not healthy.
        """
        self._update_health()
        return time.monotonic() < self._healthy_until_s and not self.databases.holds.is_draining

    @property
    def has_been_healthy(self) -> bool:
        return self._healthy_until_s > -math.inf

    def _update_health(self) -> None:
        kind = EndpointKind.READ if self.routing.is_standby_region else EndpointKind.WRITE
        if self.endpoints[kind].has_reachable_target():
            self._healthy_until_s = math.inf
        elif self._healthy_until_s == math.inf:
            self._healthy_until_s = time.monotonic() + self.settings.timeouts.hold_timeout_ms / 1000

    def has_synced(self) -> bool:
        return self.dcs_synced.is_set()

    def is_serving(self) -> bool:
        """Return whether writes can be served."""
        return self.endpoints[EndpointKind.WRITE].has_target()

    def latency_status(self) -> LatencyStatus:
        """Return the histograms of each port, for the traffic classes of the policy and any former ones."""
        classes = self.routing.policy.get_traffic_classes()
        ports = {
            kind.value: {
                name: cast(HistogramStatus, endpoint.latency[name].status())
                for name in sorted({*classes, *endpoint.latency})
            }
            for kind, endpoint in self.endpoints.items()
        }
        return {"bounds_s": list(LATENCY_BOUNDS_S), "ports": ports}

    def status(self) -> ProxyStatus:
        """Return the document that ``/status`` serves."""
        cluster_state = self.routing.cluster_state
        primary = self.routing.get_primary()
        servers = Counter(s.server.target.node for s in self._sessions.values() if s.server is not None)
        findings = self.services.findings + self.routing.agents.token.findings + check_certificates(self.settings.tls)
        findings += self.admin_console.proxy.reload_findings
        findings += self.routing.list_findings()
        findings += check_login_certificate(self.settings.proxy.server_tls_cert_file)
        findings += check_frontend_certificates(self.tls, self.settings.tls.cert_file if self.settings.tls else None)
        status: ProxyStatus = {
            "version": __version__,
            "cluster": self.settings.cluster.name,
            "open_files": {
                "limit": read_file_limit(),
                "needed": count_connections(self.settings.proxy) + RESERVED_FILES,
            },
            "serving": self.is_serving(),
            "dcs_connected": self.routing.is_dcs_connected,
            "dcs_outage_ms": self.routing.dcs_outage_ms,
            "read_lease_lapse_ms": self._read_lease.lapse_ms,
            "phase": cluster_state.phase.value if cluster_state is not None else None,
            "epoch": self.routing.epoch,
            "primary": primary.node if primary is not None else None,
            "switchover_target": cluster_state.switchover_target if cluster_state is not None else None,
            "findings": [finding.to_dict() for finding in findings],
            "rehearsals": {"failures": [asdict(failure) for failure in self._rehearsals.list_failures()]},
            "clients": len(self.clients),
            "unauthenticated": {"connections": len(self.pending_logins), "evicted": self.pending_logins.evicted},
            "login_storm_waiters": self.login_throttle.storm_waiters,
            "held": {kind.value: endpoint.held_count for kind, endpoint in self.endpoints.items()},
            "servers": dict(servers),
            "slo": self._budget.status(),
            "databases": self.databases.status(),
            "client_errors": self.errors.status(),
            "counters": {kind.value: endpoint.counters.status() for kind, endpoint in self.endpoints.items()},
            "latency": self.latency_status(),
            "tracing": {"enabled": self.observer.is_tracing, "rate_limited": self.observer.rate_limited_count},
            "pools": {kind.value: endpoint.pools.status() for kind, endpoint in self.endpoints.items()},
            "breakers": self.breakers.status(),
            "quarantine": self.quarantine.status(),
            "throttling": describe_throttling({kind.value: e.throttle for kind, e in self.endpoints.items()}),
            "breakers_opened": self.breakers.opened_count,
            "replication": self.replication.status(),
            "reads": self.replicas.status(),
            "canary": None if self.replicas.canary is None else self.replicas.canary.status(),
            "stale_results": {kind.value: endpoint.stale_cache.status() for kind, endpoint in self.endpoints.items()},
            "durability_opt_outs": self._collect_opt_outs(),
            "commit_tracking": self.endpoints[EndpointKind.WRITE].commit_tracker.status(),
            "transaction_replay": self.endpoints[EndpointKind.WRITE].replays.status(),
            "admission": {kind.value: endpoint.admission.status() for kind, endpoint in self.endpoints.items()},
        }
        if (address := virtual_address.read_status(self._home.settings.proxy.virtual_ip_address)) is not None:
            status["virtual_address"] = address
        return status

    def metrics(self) -> bytes:
        return render_proxy_metrics(self.status(), self.routing.policy, self.settings.tls)


async def _cancel_task(task: asyncio.Task[None] | None) -> bool:
    """Cancel ``task`` and wait for it to end; return whether there was a task."""
    await cancel_and_wait(task)
    return task is not None
