"""Server selection and connection setup for one port. Statements are held while no server is available."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import InitVar, dataclass, field
from enum import StrEnum
from functools import partial

import structlog

from holdfast.core.config.settings import ProxySettings
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.deadline import MAX_TIMEOUT_PERIODS
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.node_report import ProxyContactResult
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.replication import get_replication_mode
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.quarantine import Quarantine
from holdfast.proxy.admission.throttle import Throttle
from holdfast.proxy.endpoint.auth_query import AuthQueryRunner, abort_on_reroute
from holdfast.proxy.endpoint.catalog_versions import CatalogVersionClient
from holdfast.proxy.endpoint.commit_tracker import CommitTracker
from holdfast.proxy.endpoint.commit_verifier import CommitVerifier
from holdfast.proxy.endpoint.connect_slots import ConnectSlots
from holdfast.proxy.endpoint.durability_opt_outs import DurabilityOptOuts
from holdfast.proxy.endpoint.holds import FirstAttemptLatch, HoldFailedError, ServerRequester, StatementHold
from holdfast.proxy.endpoint.interrupted_commits import InterruptedCommitLog
from holdfast.proxy.endpoint.login_verifier import LoginVerifier
from holdfast.proxy.endpoint.lost_sessions import InterruptedTransactions
from holdfast.proxy.endpoint.preconnect import Preconnect, Preparation, drop_unused_connection
from holdfast.proxy.endpoint.replay_tracker import ReplayTracker
from holdfast.proxy.endpoint.role_versions import RoleVersions
from holdfast.proxy.errors import (
    build_cluster_switch_error,
    build_connection_limit_error,
    build_credentials_refused_error,
    build_lease_expired_error,
    build_no_server_error,
    build_pool_exhausted_error,
)
from holdfast.proxy.group import WorkerGauge
from holdfast.proxy.net.limits import (
    CONCURRENT_CONNECTS_MAX,
    CONCURRENT_DIRECTORY_LOGINS_MAX,
    FULL_SERVER_RETRIERS_MAX,
    WORKER_CONNECTS_MIN,
)
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.pool.circuit_breakers import CircuitBreakers
from holdfast.proxy.pool.counters import EndpointCounters
from holdfast.proxy.pool.databases import DatabaseRegistry
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.login_timeouts import LoginTimeouts
from holdfast.proxy.pool.orphans import OrphanedStatements
from holdfast.proxy.pool.pool import Pool, PoolKey, PoolLimits, PoolWaiter
from holdfast.proxy.pool.reclaim import ConnectionReclaimer
from holdfast.proxy.pool.registry import PoolManager
from holdfast.proxy.pool.requeue import cancel_excess
from holdfast.proxy.pool.server_connection import (
    CredentialsRefusedError,
    ServerConnection,
    ServerFullError,
    ServerRefusedError,
    ServerUnavailableError,
    attribute_to_login,
    check_connection,
    check_not_paused,
    log_in,
    record_role_defaults,
    record_role_version,
    refuse_reserved_slot,
    send_cancel,
)
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.protocol.connection_loss import ConnectionLoss
from holdfast.proxy.protocol.prerequisites import build_import_probe
from holdfast.proxy.protocol.request_timer import LatencyHistogram, RequestObserver
from holdfast.proxy.reads.stale_cache import StaleCache
from holdfast.proxy.reads.standby_selection import EpochLsn
from holdfast.proxy.reads.standbys import ReadReplicaSet
from holdfast.proxy.routing.route_cache import LeaseDeadline, RouteCache
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system import pacing, schedule
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_INVALID_AUTHORIZATION = "28"
"""SQLSTATE class (PostgreSQL manual, appendix A)."""


class EndpointKind(StrEnum):
    """The read-write port or the read-only port."""

    WRITE = "write"
    READ = "read"


@dataclass(slots=True)
class Endpoint:
    """The state that the sessions of one listening port share, and the rules for using a server connection.

    `acquire` supplies a connection. After each routing change, `get_drop_reason`, `must_hold`, `must_withhold` and
    `has_better_target` tell whether an existing one may still be used.

    Waiting sessions connect in order of arrival, `CONCURRENT_CONNECTS_MAX` at a time.
    """

    kind: EndpointKind
    reactor: Reactor
    routing: Routing
    users: UserRegistry
    settings: ProxySettings
    report_outcome: Callable[[ServerTarget, ProxyContactResult], None] = lambda target, outcome: None
    """Callback that receives the result of each connection attempt."""
    lease_deadline: LeaseDeadline = field(default_factory=LeaseDeadline)
    """Time until which no newer primary can be serving."""
    admission: Admission = field(default_factory=Admission)
    breakers: CircuitBreakers = field(default_factory=CircuitBreakers)
    quarantine: Quarantine = field(default_factory=Quarantine)
    standbys: InitVar[ReadReplicaSet | None] = None
    databases: DatabaseRegistry = field(default_factory=DatabaseRegistry)
    observer: RequestObserver = field(default_factory=RequestObserver)
    latency: defaultdict[str, LatencyHistogram] = field(default_factory=lambda: defaultdict(LatencyHistogram))
    """By traffic class. Only the policy can add a class."""
    replicas: ReadReplicaSet = field(init=False)
    counters: EndpointCounters = field(default_factory=EndpointCounters)
    interrupted_transactions: InterruptedTransactions = field(default_factory=InterruptedTransactions)
    commit_tracker: CommitTracker = field(init=False)
    catalog_versions: CatalogVersionClient = field(init=False)
    commit_verifier: CommitVerifier = field(init=False)
    replays: ReplayTracker = field(default_factory=ReplayTracker)
    interrupted_commits: InterruptedCommitLog = field(default_factory=InterruptedCommitLog)
    opt_outs: DurabilityOptOuts = field(default_factory=DurabilityOptOuts)
    stale_cache: StaleCache = field(default_factory=StaleCache)
    orphans: OrphanedStatements = field(init=False)
    throttle: Throttle = field(init=False)
    route_cache: RouteCache = field(init=False)
    pools: PoolManager = field(init=False)
    auth_query: AuthQueryRunner = field(init=False)
    login_verifier: LoginVerifier = field(init=False)
    role_versions: RoleVersions = field(init=False)
    held_count: int = 0
    """The number of statements that are held because no server is available."""
    server_version: str = ""
    """The version that the most recently opened connection has reported."""
    _first_attempt_latch: FirstAttemptLatch = field(default_factory=FirstAttemptLatch)
    _connect_slots: ConnectSlots = field(init=False)
    _early_logins: dict[ServerRequester, Preconnect] = field(init=False, default_factory=dict)
    _full_retry_slots: ConnectSlots = field(default_factory=lambda: ConnectSlots(FULL_SERVER_RETRIERS_MAX))
    _ldap_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(CONCURRENT_DIRECTORY_LOGINS_MAX))
    _login_timeouts: LoginTimeouts = field(init=False)
    _round_robin_index: int = 0
    _failed_logins: set[tuple[str, str, str]] = field(default_factory=set)
    """The node, user and database of recent failures. A user can make its own logins fail on any server."""
    _last_connect_error: str = ""
    _login_errors: dict[tuple[str, str], str] = field(default_factory=dict)
    _last_login_parameters: dict[str, str] | None = None
    """Startup parameters of the most recent login, reused for standby probes."""

    def __post_init__(self, standbys: ReadReplicaSet | None) -> None:
        self.replicas = standbys or ReadReplicaSet(self.reactor, self.routing, self.users)
        self._login_timeouts = LoginTimeouts(self.settings.timeouts.server_connect_timeout_ms)
        group = self.admission.group
        self._connect_slots = ConnectSlots(max(WORKER_CONNECTS_MIN, group.divide(CONCURRENT_CONNECTS_MAX)))
        self.commit_tracker = CommitTracker(self.routing)
        self.catalog_versions = CatalogVersionClient(self.routing, is_sidecar=bool(self.settings.proxy.sidecar))
        self.commit_verifier = CommitVerifier(self.routing)
        self.orphans = OrphanedStatements(self.record_lost_statement)
        # Clients of the read-only port accept stale data, so the read lease does not apply to it.
        self.route_cache = RouteCache(
            self.routing, self.lease_deadline if self.kind is EndpointKind.WRITE else LeaseDeadline()
        )
        self.pools = PoolManager(
            PoolLimits.from_settings(self.settings),
            self,
            self.route_cache,
            self.admission.queue_timeout_ms,
            group,
        )
        self.throttle = Throttle(
            self.admission,
            self.orphans.list_statements,
            self.pools.has_waiters,
            partial(
                cancel_excess,
                log_in=lambda target, login, timeout_ms: log_in(self.reactor, target, login, self.users, timeout_ms),
                rate=self.replays.effects.rate,
            ),
        )
        self.throttle.get_timeouts = lambda: self.settings.timeouts
        self.auth_query = AuthQueryRunner(self)
        self.login_verifier = LoginVerifier(self, self.auth_query.agents)
        self.role_versions = RoleVersions(self)
        self.admission.is_server_unavailable = lambda: self.held_count > 0 or not self.has_target()

    @property
    def reclaimer(self) -> ConnectionReclaimer:
        return self.replicas.reclaimer

    def configure(self, settings: ProxySettings) -> None:
        self.settings = settings
        self.pools.set_limits(PoolLimits.from_settings(settings))

    @property
    def held_gauge(self) -> WorkerGauge:
        return WorkerGauge.HELD_WRITE if self.kind is EndpointKind.WRITE else WorkerGauge.HELD_READ

    def reserve_hold(self) -> bool:
        """Return whether ``proxy.max_held_clients`` allows another hold. If so, the caller increments `held_count`."""
        limit = self.settings.proxy.max_held_clients
        return self.admission.group.try_increment(self.held_gauge, self.held_count, limit)

    def create_pool_handle(self, login: StartupMessage, key: PoolKey, traffic_class: str) -> PoolHandle | None:
        """Return a pool handle for a session, or None if the session does not use transaction pooling."""
        if self.settings.proxy.get_pool_mode(login.user, login.database) != "transaction":
            return None
        return PoolHandle(self.pools.get(key, traffic_class), login.parameters.get("application_name", ""))

    def get_drop_reason(self, server: ServerConnection, *, is_read_only: bool = False) -> str | None:
        """Return the reason why the cluster state or the policy requires closing the connection, or None.

        ``is_read_only`` tells that it serves only one transaction, which was declared READ ONLY.
        """
        target = server.target
        if target.is_primary:
            return self.routing.find_change_of_primary(target)
        if self.kind is EndpointKind.READ:
            is_read_only = server.parameters.get("default_transaction_read_only") == "on"
        if not is_read_only and self.is_promoted(server):
            return f"{target.node} is being promoted"
        if not self.routing.policy.is_readable(target.node):
            return f"the policy excludes {target.node} from reads"
        return None

    def is_promoted(self, server: ServerConnection) -> bool:
        """Return whether the connection was opened to a standby that has been promoted since, or is about to be."""
        target = server.target
        if target.is_primary:
            return False
        # Read routing replaces this parameter with the primary's, so it is of no use on the read-write port.
        has_left_recovery = self.kind is EndpointKind.READ and server.parameters.get("in_hot_standby") == "off"
        return has_left_recovery or self.routing.is_primary_or_candidate(target.node)

    def must_hold(self, server: ServerConnection) -> bool:
        """Return whether new statements must wait because of a switchover, an expired read lease or a move."""
        is_switchover = self.routing.is_upgrade_pending() or (
            self.kind is EndpointKind.WRITE and self.routing.is_switchover_pending() and server.target.is_primary
        )
        return is_switchover or self.must_withhold(server) or self.databases.is_switching

    def must_withhold(self, server: ServerConnection) -> bool:
        """Return whether the server's responses must be withheld because a newer primary may exist."""
        return server.target.is_primary and self.is_lease_expired()

    def is_lease_expired(self) -> bool:
        """Return whether the read lease has expired. On the read-only port, it never has."""
        return not self.route_cache.lease_deadline.is_valid()

    def is_usable(self, server: ServerConnection) -> bool:
        """Return whether none of `get_drop_reason`, `must_hold` and `has_better_target` applies."""
        version = self.routing.version
        if server.validated_version != version:
            if self.get_drop_reason(server) is not None or self.has_better_target(server) or self.must_hold(server):
                return False
            server.validated_version = version  # the lease can expire without a new version
        return not self.is_lease_expired()

    @property
    def uses_round_robin(self) -> bool:
        return self.kind is EndpointKind.READ

    def has_better_target(self, server: ServerConnection) -> bool:
        """Return whether a read-only session should leave the primary, or a lagging or promoted standby."""
        target = server.target
        if self.kind is EndpointKind.READ and self.is_promoted(server):
            return True
        if self.kind is EndpointKind.WRITE or not (target.is_primary or self.replicas.is_behind(target)):
            return False
        is_paused = self.users.get_credentials({"user": server.user, "database": server.database}).is_paused
        primary = None if target.is_primary else self._get_primary()
        candidates = [standby for standby in self.routing.list_standbys() if self._is_healthy(standby)]
        if primary is not None and self.breakers.is_closed(primary):
            candidates.append(primary)
        nodes = (other.node for other in candidates if not is_paused(other.node))
        return any((node, server.user, server.database) not in self._failed_logins for node in nodes)

    def _mark_unavailable(self, node: str, user: str, database: str) -> None:
        """Let sessions stay on their fallback server for a while. They would otherwise try to leave it endlessly."""
        login = node, user, database

        def expire() -> None:
            self._failed_logins.discard(login)
            self.replicas.on_change()

        if self.kind is EndpointKind.READ and login not in self._failed_logins:
            self._failed_logins.add(login)
            asyncio.get_running_loop().call_later(ProxyTimeouts.reclaim_timeout_ms / 1000, expire)

    def _is_healthy(self, target: ServerTarget) -> bool:
        is_avoided = self.replicas.is_behind(target) or self.replicas.exceeds_canary_share(target)
        return self.breakers.is_closed(target) and not is_avoided

    def has_target(self) -> bool:
        """Return whether the cluster state provides a server for this port."""
        return bool(self.list_targets())

    def has_reachable_target(self) -> bool:
        """Return whether there is a target server whose circuit breaker is closed."""
        return any(map(self.breakers.is_closed, self.list_targets()))

    def can_serve(self) -> bool:
        """Return whether there is a target server and the last connection attempt did not fail."""
        return self.has_target() and not self.route_cache.is_failing

    def is_unreachable(self) -> bool:
        """Return whether there is no target server, or it is failing and a held statement is already retrying it."""
        return not self.has_target() or (self.route_cache.is_failing and self.held_count > 0)

    def is_known_available(self) -> bool:
        """Return a cached `can_serve`. False is inconclusive."""
        route_cache = self.route_cache
        if route_cache.cached_version != self.routing.version:
            route_cache.has_target = self.has_target()
            route_cache.cached_version = self.routing.version
        return route_cache.is_known_available(time.monotonic())

    def _get_primary(self) -> ServerTarget | None:
        """Return the primary, unless it is in the other region and its agent has stopped extending the read lease."""
        primary = self.routing.get_primary()
        return None if primary is not None and primary.is_remote and not self.lease_deadline.is_valid() else primary

    def list_targets(self) -> list[ServerTarget]:
        """Return the servers to try, best first. Lagging standbys and those with an open circuit breaker come last."""
        primary = self._get_primary()
        if self.kind is EndpointKind.WRITE:
            is_open = not self.routing.is_switchover_pending() and not self.is_lease_expired()
            return [primary] if primary is not None and is_open else []
        if self.routing.is_upgrade_pending():
            return []
        ordered = self.replicas.order_by_load(self.routing.list_standbys(), self._round_robin_index)
        healthy = [target for target in ordered if self._is_healthy(target)]
        unhealthy = [target for target in ordered if target not in healthy]
        return healthy + ([primary] if primary is not None else []) + unhealthy

    def find_caught_up_targets(self, position: EpochLsn) -> list[ServerTarget]:
        """Return the servers that are known to have the WAL up to ``position``, the best first."""
        return [target for target in self.list_targets() if self.replicas.has_replayed(target, position)]

    async def find_snapshot_exporters(self, snapshot: bytes, parameters: dict[str, str]) -> list[ServerTarget]:
        """Return the servers on which a session with these startup ``parameters`` can import a snapshot."""
        timeout_ms = MAX_TIMEOUT_PERIODS * self.settings.timeouts.server_connect_timeout_ms
        exporters: list[ServerTarget] = []

        async def try_import(target: ServerTarget) -> None:
            # A slow server is waited for only while it may be the one that has the snapshot.
            limit = Wait(2 * self.settings.timeouts.server_connect_timeout_ms / 1000, is_alive=lambda: not exporters)
            with suppress(ServerUnavailableError, ServerRefusedError, ProtocolViolationError, TimeoutError):
                async with self._get_connect_slots(parameters), limit:
                    server = await log_in(self.reactor, target, parameters, self.users, timeout_ms)
                    try:
                        await server.query(build_import_probe(snapshot))
                    finally:
                        server.close()
                    exporters.append(target)

        targets = self.list_targets()
        await asyncio.gather(*map(try_import, targets))
        return [target for target in targets if target in exporters]

    async def connect(self, target: ServerTarget, requester: ServerRequester) -> ServerConnection | None:
        """Connect a session to ``target``, or return None if it is unavailable. Raises `ServerRefusedError`."""
        if not self.breakers.allows_attempt(target):
            return None
        preconnect = self._create_preconnect()
        async with self._get_connect_slots(requester.server_parameters):
            with suppress(ServerFullError, CredentialsRefusedError):
                return await self._try_while_routed(target, requester, preconnect)
        return None

    async def try_login(
        self, target: ServerTarget, parameters: dict[str, str], users: UserRegistry, timeout_ms: int
    ) -> ServerConnection:
        """Log in and out, and return the closed connection with its `role_version`. Raises as `log_in` does."""
        async with self._get_connect_slots(parameters):
            server = await log_in(self.reactor, target, parameters, users, timeout_ms)
            try:
                if not server.is_walsender:
                    await record_role_version(server, timeout_ms)
                with suppress(TimeoutError):  # the session may need this backend's place under a connection limit
                    async with asyncio.timeout(timeout_ms / 1000):
                        await server.log_out()
            finally:
                server.close()
        return server

    async def resume(self, server: ServerConnection, requester: ServerRequester) -> ServerConnection | None:
        """Bring a parked connection up to date with the session's state. Raises `ServerRefusedError`.

        Return the connection, or close it and return None if it is no longer usable.
        """
        try:
            with suppress(ServerUnavailableError):
                if server.is_open and self.is_usable(server):
                    await self._replay_session_state(server, requester)
                    return server
            server.close()
            return None
        finally:
            self.replicas.parked.discard(server)

    def record_server_loss(
        self,
        client: ClientIdentity,
        traffic_class: str,
        target: ServerTarget,
        loss: ConnectionLoss,
        *,
        idle_in_transaction: bool,
    ) -> None:
        """Count a lost server connection and record the transaction that it interrupted, if any."""
        if (outcome := self.counters.record_server_loss(traffic_class, loss, idle_in_transaction)) is not None:
            self.interrupted_transactions.add(client, target, outcome)

    def record_lost_statement(self, server: ServerConnection, permit: Permit) -> None:
        """Pass the statement of a lost backend to the quarantine."""
        self.quarantine.record_lost_statement(server.target, server.process_id, permit, server.backend_state.has_quit)

    async def acquire(
        self,
        requester: ServerRequester,
        *,
        once: bool = False,
        waiter: PoolWaiter | None = None,
        is_login: bool = False,
    ) -> ServerConnection:
        """Return a verified connection that has the session's state. The caller must attach to it before awaiting.

        While no server is available, the request is held, for at most ``hold_timeout_ms``. ``waiter`` is the session's
        existing entry in the pool's wait queue. A login (``is_login``) that needs a dedicated connection is refused at
        the server's connection limit, as on a direct connection.

        Raises `HoldFailedError` if the time has passed or too many clients are held, and `ServerRefusedError` for an
        error that a retry cannot fix. With ``once``, it raises `ServerUnavailableError` instead of retrying.
        """
        hold_timeout_ms = self.settings.timeouts.hold_timeout_ms
        hold = StatementHold(self, requester)
        waited_s = 0.0 if waiter is None else time.monotonic() - waiter.since_s
        try:
            async with asyncio.timeout(max(0.0, hold_timeout_ms / 1000 - waited_s)):
                with hold.track():
                    if waiter is not None:
                        hold.continue_from(waiter)
                    elif not self.can_serve():
                        hold.begin()
                    if requester.pool is not None and requester.server is None:
                        return await self._acquire_pooled(requester, requester.pool, hold, once, waiter)
                    server = await self._retry_credentials(requester, hold, once, is_login)
                    if requester.pool is not None and server is not requester.server:
                        requester.pool.add_connection(server, replaces_existing=True)
                        self.reclaimer.register(requester.pool, server)
                    return server
        except TimeoutError:
            user = requester.server_parameters["user"]
            database = requester.server_parameters.get("database") or user
            raise HoldFailedError(
                self.record_wait_timeout(requester.pool, requester.traffic_class, database, user)
            ) from None

    def record_wait_timeout(
        self, pool: Pool | None, traffic_class: str, database: str = "", user: str = ""
    ) -> m.ErrorReport:
        """Count a statement that timed out waiting for a connection, and return the error for its client."""
        hold_timeout_ms = self.settings.timeouts.hold_timeout_ms
        self.counters.record_hold_failure(traffic_class)
        if pool is not None:
            database = pool.key.database
            user = pool.key.user
        if self.databases.is_switching:
            return build_cluster_switch_error(hold_timeout_ms)
        pauses = self.users.get_credentials({"user": user, "database": database}).pauses
        nodes = [target.node for target in self.list_targets()] if pauses and self.can_serve() else []
        if nodes and all(node in pauses for node in nodes):
            return build_credentials_refused_error(pauses[nodes[0]].refusal)
        queue_timeout_ms = min(hold_timeout_ms, self.admission.queue_timeout_ms(traffic_class))
        limit_error = self.databases.get(database).connection_limit_errors.get(user)
        if (
            limit_error is not None
            and self.can_serve()
            and (pool is None or pool.open_count < pool.limits.size or pool.is_capped_by_server)
        ):
            return build_connection_limit_error(limit_error, hold_timeout_ms if pool is None else queue_timeout_ms)
        if pool is not None and self.can_serve():
            return build_pool_exhausted_error(self.pools.limits.size, queue_timeout_ms)
        has_primary = self.routing.get_primary() is not None and not self.routing.is_standby_region
        if self.kind is EndpointKind.WRITE and has_primary and self.is_lease_expired():
            return build_lease_expired_error(hold_timeout_ms)
        server_role = "primary" if self.kind is EndpointKind.WRITE else "server"
        return build_no_server_error(server_role, hold_timeout_ms, self.routing.cluster_state)

    async def _retry_credentials(
        self, requester: ServerRequester, hold: StatementHold, once: bool, is_login: bool
    ) -> ServerConnection:
        """Open an unpooled connection. An established session waits until the server accepts its credentials again."""
        while True:
            try:
                return await self._acquire_dedicated(requester, hold, once, is_login)
            except CredentialsRefusedError as error:
                if is_login:
                    raise ServerRefusedError(error.report) from None
                if once:
                    raise
            await schedule.back_off(ProxyTimeouts.max_reconnect_delay_ms / 1000)

    async def _acquire_pooled(
        self, requester: ServerRequester, pool: Pool, hold: StatementHold, once: bool, waiter: PoolWaiter | None
    ) -> ServerConnection:
        while True:
            server = await pool.reserve(waiter)
            waiter = None
            if server is None and (own_pool := self._follow_role(requester, pool)) is not pool:
                pool.release_slot()
                pool = own_pool
                continue
            if server is None and self.reclaimer.is_yielding(pool):
                waiter = pool.requeue_on_server_full()
                continue
            if server is None:
                try:
                    server = await self._acquire(requester, hold, once, pool)
                except CredentialsRefusedError:
                    waiter = pool.requeue_on_server_full()
                    continue
                except _ConnectionReleasedError:
                    pool.release_slot()
                    continue
                except ServerFullError as error:
                    waiter = pool.requeue_on_server_full()
                    self._request_release(error, pool).add_done_callback(partial(_grow_if_released, pool))
                    continue
                except BaseException:
                    pool.release_slot()
                    raise
                own_pool = requester.pool or pool  # another one if the role has changed
                own_pool.add_connection(server, replaces_existing=own_pool is not pool)
                self.reclaimer.register(own_pool, server)
                if own_pool is not pool:
                    pool.release_slot()
                return server
            try:
                await self._replay_session_state(server, requester)
            except ServerUnavailableError:
                continue
            if server.is_open and self.get_drop_reason(server) is None and not self.must_hold(server):
                self.route_cache.is_failing = False
                return server
            server.close()

    def _follow_role(self, requester: ServerRequester, pool: Pool) -> Pool:
        """Return the pool for the latest version of the requester's role, so that an earlier one does not grow."""
        latest = self.role_versions.get_latest(pool.key.user, pool.key.database)
        if not latest.is_other_role(pool.key.role):
            requester.accept_role(latest)
        return requester.pool or pool

    def _request_release(self, error: ServerFullError, pool: Pool | None) -> asyncio.Task[bool]:
        return self.reclaimer.request(error, None if pool is None else self.reclaimer.count_connections(pool))

    async def _acquire_dedicated(
        self, requester: ServerRequester, hold: StatementHold, once: bool, is_login: bool
    ) -> ServerConnection:
        """Open an unpooled connection. Retries at a connection limit do not block others: it may be per user."""
        try:
            return await self.reclaimer.retry_login(partial(self._acquire, requester, hold, once))
        except ServerFullError as limit_error:
            if is_login:
                raise ServerRefusedError(limit_error.report) from None
            if once:
                raise
        async with self._full_retry_slots.use(requester.server_parameters["user"]):
            while True:
                try:
                    return await self._acquire(requester, hold, once)
                except ServerFullError as error:
                    self.reclaimer.request(error, held=1)  # an established session also has a claim on busy pools
                await schedule.back_off(ProxyTimeouts.max_reconnect_delay_ms / 1000)

    def _create_preconnect(self) -> Preconnect:
        return Preconnect(self.reactor, self.users, self.settings.timeouts.server_connect_timeout_ms)

    async def log_in_early(self, requester: ServerRequester, prepare: Preparation) -> None:
        """Log in to each standby that is being promoted, until cancelled. `discard_early_login` must follow.

        ``prepare`` runs on the new connection, which the requester's next `acquire` uses. There is no early login for a
        pooled session, because its pool would not count the connection, nor beyond the limit on concurrent logins.
        """
        if requester.pool is None and len(self._early_logins) < self._connect_slots.limit:
            self._early_logins[requester] = self._create_preconnect()
        database = requester.server_parameters.get("database") or requester.server_parameters["user"]
        contacted = None
        while True:
            if (candidate := self.routing.get_candidate()) is not None and candidate != contacted:
                contacted = candidate
                if (preconnect := self._early_logins.get(requester)) is not None:
                    preconnect.start(candidate, requester.server_parameters, prepare)
                # The response to the replay waits for a catalog check, the first of which is slow for the agent.
                # The request also leaves a connection for the lookup of the outcome.
                self.catalog_versions.prepare(candidate, database)
            await self.routing.wait_changed()

    def discard_early_login(self, requester: ServerRequester) -> None:
        if (preconnect := self._early_logins.pop(requester, None)) is not None:
            preconnect.discard()

    def _get_connect_slots(self, parameters: dict[str, str]) -> AbstractAsyncContextManager[None]:
        """Return separate slots for LDAP, so that a directory that hangs delays no other login."""
        if self.users.get_credentials(parameters).ldap_password:
            return self._ldap_slots
        return self._connect_slots.use(parameters["user"])

    async def _acquire(
        self, requester: ServerRequester, hold: StatementHold, once: bool, pool: Pool | None = None
    ) -> ServerConnection:
        """Open a connection. With a ``pool``, raise `_ConnectionReleasedError` if that has an idle one meanwhile."""
        await self.databases.wait_resumed(requester.server_parameters, hold.begin, once=once)
        if (early_login := self._early_logins.get(requester)) is not None:
            await early_login.wait(self.routing)  # a large catalog must not keep other logins from their slots
        async with self._get_connect_slots(requester.server_parameters):
            preconnect = self._early_logins.pop(requester, None) or self._create_preconnect()
            try:
                return await self._acquire_with_retry(requester, hold, once, preconnect, pool)
            except (ServerFullError, CredentialsRefusedError) as error:
                is_full = isinstance(error, ServerFullError) and not (error.shortage.user or error.shortage.database)
                if not once:
                    hold.begin_unless(not is_full)
                raise
            finally:
                preconnect.discard()

    async def _acquire_with_retry(
        self, requester: ServerRequester, hold: StatementHold, once: bool, preconnect: Preconnect, pool: Pool | None
    ) -> ServerConnection:
        delay_ms = ProxyTimeouts.min_reconnect_delay_ms
        while True:
            version = self.routing.version
            async with self._first_attempt_latch.attempt(version if hold.is_held and self.list_targets() else None):
                server = await self._try_all_targets(requester, preconnect)
            if server is not None:
                return server
            if once:
                raise ServerUnavailableError(self._last_connect_error)
            if pool is not None and requester.server is None and pool.peek() is not None:
                raise _ConnectionReleasedError
            hold.begin_unless(self.can_serve() and self.has_reachable_target())
            if self.routing.version != version:
                continue
            # A walsender that starts on a standby keeps a standby's behavior in parts.
            if self.kind is EndpointKind.WRITE and get_replication_mode(requester.server_parameters) is None:
                primary = self.routing.get_primary()  # if it is remote, the read lease may arrive after the state
                is_awaited = primary is not None and primary.is_remote and self.is_lease_expired()
                preconnect.start(primary if is_awaited else self.routing.get_candidate(), requester.server_parameters)
            pause_s = delay_ms / 1000 if self.list_targets() else None
            try:
                async with asyncio.timeout(pause_s):
                    await self.routing.wait_changed()
                delay_ms = ProxyTimeouts.min_reconnect_delay_ms
            except TimeoutError:
                delay_ms = min(2 * delay_ms, ProxyTimeouts.max_reconnect_delay_ms)

    async def _try_all_targets(self, requester: ServerRequester, preconnect: Preconnect) -> ServerConnection | None:
        """Return the first connection that succeeds. If none does, raise any limit or credentials error."""
        refusal = None
        version = self.routing.version
        limit_error = None
        self._round_robin_index += 1
        for target in self.list_targets():
            current = requester.server
            if (
                current is not None
                and current.is_open
                and current.target.is_same(target)
                and not self.must_hold(current)
            ):
                return current
            if not self.breakers.allows_attempt(target):
                continue
            try:
                server = await self._try_while_routed(target, requester, preconnect)
            except ServerFullError as error:
                server = None
                limit_error = error
            except CredentialsRefusedError as error:
                server = None
                refusal = error
            if server is not None:
                return server
            if self.routing.version != version:
                break
        if limit_error is not None:
            raise limit_error
        if refusal is not None:
            raise refusal
        return None

    async def _try_while_routed(
        self, target: ServerTarget, requester: ServerRequester, preconnect: Preconnect
    ) -> ServerConnection | None:
        """Try a server, and cancel the attempt as soon as it is no longer a target: it may never respond."""
        # Before the circuit breaker, which would take the error for a response.
        check_not_paused(self.users.get_credentials(requester.server_parameters), target.node)
        attempt_task = asyncio.create_task(self._try_target(target, requester, preconnect))
        server: ServerConnection | None = None
        try:
            while not attempt_task.done() and target in self.list_targets():
                change_task = asyncio.create_task(self.routing.wait_changed())
                try:
                    await asyncio.wait((attempt_task, change_task), return_when=asyncio.FIRST_COMPLETED)
                finally:
                    change_task.cancel()
            if attempt_task.done() and target in self.list_targets():
                server = attempt_task.result()
        finally:
            if server is None:
                attempt_task.cancel()
                attempt_task.add_done_callback(drop_unused_connection)
        if server is None or not server.is_open:
            return None
        self.route_cache.is_failing = False
        self._last_connect_error = ""
        self.report_outcome(target, ProxyContactResult.RESPONSIVE)
        self.server_version = server.parameters.get("server_version", "")
        self.counters.servers_opened += 1
        self.replicas.register_connection(server)
        return server

    async def _try_target(
        self, target: ServerTarget, requester: ServerRequester, preconnect: Preconnect
    ) -> ServerConnection | None:
        parameters = requester.server_parameters
        if self.kind is EndpointKind.READ:  # also on a standby, which may be promoted
            parameters = {**parameters, "default_transaction_read_only": "on"}
        database = parameters.get("database") or parameters["user"]
        limit_errors = self.databases.get(database).connection_limit_errors
        try:
            with self.breakers.attempt(target) as may_try:
                if not may_try:
                    return None
                with self._login_timeouts.attempt(target, parameters) as timeout_ms:
                    server = await preconnect.take(target) or await self._log_in(target, parameters, timeout_ms)
                    if not server.is_walsender:  # it never becomes idle, so `Reconnector` could not close it
                        self.databases.connections.add(server)
                        server.catalog = self.databases.get_catalog(server.database, self.kind)
                    await check_connection(server, timeout_ms, self.commit_verifier.confirm_epoch)
                    await self._bind_role(server, requester, timeout_ms)
                    if requester.routes_reads and requester.pool is None:
                        await record_role_defaults(server, timeout_ms)
                    if requester.pool is not None and requester.pool.open_count > 1:  # the first may be an operator's
                        await refuse_reserved_slot(server, timeout_ms)
                with attribute_to_login(server):
                    await self._replay_session_state(server, requester)
        except CredentialsRefusedError as refused:
            self._log_login_failure(target, parameters, refused.report)
            raise
        except ServerUnavailableError as unavailable:
            if unavailable.concerns_server:
                self.report_outcome(target, unavailable.outcome)
            self._record_connect_failure(target, unavailable)
            self._mark_unavailable(target.node, parameters["user"], database)  # its circuit breaker may stay closed
            if isinstance(unavailable, ServerFullError):
                limit_errors[parameters["user"]] = unavailable.report.text
                if not target.is_primary:  # the caller does not see the error if another server accepts
                    self._request_release(unavailable, requester.pool)
                raise
            limit_errors.pop(parameters["user"], None)
            return None
        except ServerRefusedError as error:
            self._log_login_failure(target, parameters, error.report)
            raise
        limit_errors.pop(parameters["user"], None)
        return server

    async def _bind_role(self, server: ServerConnection, requester: ServerRequester, timeout_ms: int) -> None:
        """Check that the name has led to the requester's role. Its state matters only for what sessions share."""
        if server.is_walsender:
            return
        if requester.pool is not None or requester.routes_reads or self.stale_cache.is_enabled:
            await record_role_version(server, timeout_ms)
        try:
            requester.accept_role(server.role_version)
        except ServerRefusedError:
            server.close()
            raise

    async def _log_in(self, target: ServerTarget, parameters: dict[str, str], timeout_ms: int) -> ServerConnection:
        if get_replication_mode(parameters) is None:
            self._last_login_parameters = parameters
        if self.kind is EndpointKind.READ:
            self.replicas.set_sampler_login(parameters["user"], parameters.get("database") or parameters["user"])
        return await log_in(self.reactor, target, parameters, self.users, timeout_ms)

    async def cancel(self, server: ServerConnection, approve: Callable[[], Awaitable[bool]] | None = None) -> bool:
        """Call `send_cancel`, and return whether the server is known to have received the request.

        The wait for a slow server is extended for as long as the cluster state allows the use of that server.
        """
        timeout_ms = self.settings.timeouts.server_connect_timeout_ms
        return await send_cancel(server, timeout_ms, lambda: self.get_drop_reason(server) is None, approve)

    async def probe_servers(self) -> None:
        """Periodically probe servers whose circuit breaker is open, so that it closes even without client traffic."""
        async for _ in schedule.every(ProxyTimeouts.server_probe_interval_ms / 1000):
            targets = [t for t in self.list_targets() if not self.breakers.is_closed(t)]
            if targets:
                await asyncio.gather(*map(self._probe, targets))
            else:
                await pacing.wait_if_idle()

    async def _probe(self, target: ServerTarget) -> None:
        if self._last_login_parameters is None:
            return
        try:
            check_not_paused(self.users.get_credentials(self._last_login_parameters), target.node)
            with self.breakers.attempt(target) as may_try:
                if may_try:
                    with self._login_timeouts.attempt(target, self._last_login_parameters) as timeout_ms:
                        server = await self._log_in(target, self._last_login_parameters, timeout_ms)
                        (await check_connection(server, timeout_ms, self.commit_verifier.confirm_epoch)).close()
        except (ServerUnavailableError, ServerRefusedError) as error:
            log.debug("server.probe_failed", port=self.kind, node=target.node, reason=str(error))

    async def _replay_session_state(self, server: ServerConnection, requester: ServerRequester) -> None:
        """Run `ServerConnection.replay`, and drop the connection if it fails. A primary has until it is replaced."""
        timeout_ms = ProxyTimeouts.session_restore_timeout_ms
        if server.target.is_primary:
            timeout_ms = max(timeout_ms, self.settings.timeouts.hold_timeout_ms)
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                with abort_on_reroute(self, server):
                    await server.finish_rollback()  # of a parked connection
                    requester.mark_stale(await server.replay(requester.get_replay_steps(server)))
        except (TimeoutError, ProtocolViolationError) as error:
            server.drop()
            reason = str(error) or "timed out"
            raise ServerUnavailableError(f"could not restore session on {server.target.node}: {reason}") from None
        except BaseException:
            server.drop()
            raise

    def _log_login_failure(self, target: ServerTarget, parameters: dict[str, str], report: m.ErrorReport) -> None:
        """Log, once per cause, that a server rejected credentials that the proxy had accepted."""
        if not report.sqlstate.startswith(_INVALID_AUTHORIZATION):
            return
        user = parameters["user"]
        credentials = self.users.get_credentials(parameters)
        reason = f"{report.text}; {report.detail}" if report.detail else report.text
        if self._login_errors.get((target.node, user)) != reason:
            fix = f"put the current password or SCRAM secret of role {user} in proxy.users_file"
            if credentials.ldap_password:
                fix = f"check the LDAP server, or reconnect the clients of role {user} if its password has changed"
            elif credentials.uses_certificate:
                fix = f"check that proxy.server_tls_cert_file is valid, and that pg_ident.conf maps it to role {user}"
            elif self.users.is_from_auth_query(user):
                fix = f"reconnect the clients of role {user}: its password has changed since they logged in"
            log.warning("server.login_refused", port=self.kind, node=target.node, user=user, reason=reason, fix=fix)
        self._login_errors[target.node, user] = reason

    def _record_connect_failure(self, target: ServerTarget, unavailable: ServerUnavailableError) -> None:
        reason = str(unavailable)
        if isinstance(unavailable, ServerFullError):
            self.route_cache.is_failing = False
        elif unavailable.concerns_server:
            self.route_cache.is_failing = True
        self.counters.servers_refused += 1
        if reason != self._last_connect_error:
            log.info("server.connect_failed", port=self.kind, node=target.node, epoch=target.epoch, reason=reason)
        self._last_connect_error = reason


def _grow_if_released(pool: Pool, request: asyncio.Task[bool]) -> None:
    if not request.cancelled() and request.result():
        pool.expire()


class _ConnectionReleasedError(Exception):
    """Signal that a pooled connection became idle, so that a new one is not needed."""
