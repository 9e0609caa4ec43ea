"""Listeners and their life."""

from __future__ import annotations

import asyncio
import hmac
import itertools
import math
import socket
import time
import uuid
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from functools import partial

import structlog
from pydantic import JsonValue

from holdfast.core.course import Course
from holdfast.metrics.exposition import exposition
from holdfast.metrics.policy import POLICY
from holdfast.metrics.proxy import PROXY
from holdfast.model.errors import ConfigurationError, EnvironmentFault, RegisterError
from holdfast.model.keys import Keys
from holdfast.model.ramp import Order, RampOrder
from holdfast.model.register import Phase
from holdfast.model.settings import ProxySettings
from holdfast.model.timeouts import ProxyTimeouts
from holdfast.proxy.admission import Admission
from holdfast.proxy.agent_token import AgentToken
from holdfast.proxy.breakers import Breakers
from holdfast.proxy.client import Client
from holdfast.proxy.console.house import House
from holdfast.proxy.console.session import Desk
from holdfast.proxy.console.settings import reload, taken
from holdfast.proxy.databases import Databases
from holdfast.proxy.deadlines import Deadlines
from holdfast.proxy.files import SPARE, raise_limit
from holdfast.proxy.garbage import QUIET_S
from holdfast.proxy.impact import Impact, Toll
from holdfast.proxy.lane import Lane, Purpose
from holdfast.proxy.limits import EVICTIONS_PER_S, PENDING_MIN, PROCESS_IDS_FROM, STATUS_CACHE_MAX, WRITE_BUFFER_BYTES
from holdfast.proxy.moving import Moving
from holdfast.proxy.obedience import Obedience
from holdfast.proxy.opt_outs import OptOuts
from holdfast.proxy.pools import PoolLimits
from holdfast.proxy.ports import Ports
from holdfast.proxy.primary_load import ask_while_climbing
from holdfast.proxy.quarantine import Quarantine
from holdfast.proxy.reactor import Reactor
from holdfast.proxy.relay import Relay
from holdfast.proxy.replicas import Replicas
from holdfast.proxy.routing import Routing
from holdfast.proxy.server import send_cancel
from holdfast.proxy.streams import Stream
from holdfast.proxy.succession import Incumbent, Predecessor
from holdfast.proxy.suspects import SuspectRecords
from holdfast.proxy.testimony import Testimony
from holdfast.proxy.tls import ServerTls, tls_context
from holdfast.proxy.turns import Turns
from holdfast.proxy.users import Users
from holdfast.runtime.http import anonymous_capacity
from holdfast.runtime.log_limit import LogLimit
from holdfast.runtime.pending import PendingConnections, read_file_limit
from holdfast.runtime.services import OptionalServices, Service
from holdfast.runtime.sockets import LISTEN_BACKLOG
from holdfast.store.contract import Change, Put, Resync, Store
from holdfast.store.journal import Journal
from holdfast.store.leased import LeasedRecord
from holdfast.wire import messages as m

log = structlog.get_logger(__name__)


class Proxy:
    """Both ports, and everything their clients share."""

    def __init__(
        self, settings: ProxySettings, store: Store, users: Users, read: Callable[[], ProxySettings] | None = None
    ) -> None:
        """``read``: the configuration as its file has it now; without a file nothing changes there."""
        self.users = users
        self.routing = Routing(settings.cluster.name)
        self._take(settings)
        keys, name = Keys(settings.cluster.name), f"{settings.proxy.host}:{settings.proxy.write_port}"
        self._record = LeasedRecord(store, settings.timeouts)
        testimony = Testimony(name, keys, self._record, lambda: self.lanes[Purpose.WRITE].held)
        self._obedience = Obedience(
            uuid.uuid4().hex,
            settings.cluster.name,
            store,
            self.routing,
            settings.timeouts,
            self._obey,
            self._look_again,
        )
        self._journal = Journal(store, f"proxy {name}", settings.timeouts)
        self.services = OptionalServices(settings.timeouts)
        self._reactor = Reactor()
        shared = self._reactor, self.routing, users, settings, testimony.saw, self._obedience.trust
        self.breakers = Breakers(settings.timeouts.server_connect_ms, self._tell_breaker, self._look_again)
        times = settings.timeouts
        limits = PoolLimits.of(settings)
        self.replicas = Replicas(self._reactor, self.routing, users, times.server_connect_ms, limits, self._look_again)
        self._suspects = SuspectRecords(store, keys, settings.timeouts)
        admissions = {purpose: Admission(self._tell) for purpose in Purpose}
        self.quarantine = Quarantine(admissions[Purpose.WRITE], self._suspects.update, self._tell_suspect)
        databases = Databases()
        each = {purpose: (admissions[purpose], self.breakers, self.quarantine) for purpose in Purpose}
        self.lanes = {purpose: Lane(purpose, *shared, *each[purpose], self.replicas, databases) for purpose in Purpose}
        self.lanes[Purpose.WRITE].opt_outs = OptOuts(
            lambda why: self._tell("durability.weakened", None, {"reason": why})
        )
        self._impact = Impact(self.lanes.values(), self._tell_impact)
        self._store = store
        self.databases = databases
        self.clients: set[Client] = set()
        self._relays: dict[int, Relay] = {}
        self.turns = Turns()
        self._remembered: dict[Hashable, dict[str, str]] = {}
        self._cancels: set[asyncio.Task[None]] = set()
        self.process_ids = itertools.count(1)
        self.pending = PendingConnections("postgresql", self._pending_capacity, self._pending_grace_s)
        self.login_log = LogLimit()
        self.ports = Ports(self._reactor, self._let_in, self, self.pending)
        self.incumbent = Incumbent(self)
        self.predecessor: Predecessor | None = None
        """The proxy whose place this one is taking."""
        self._watch: asyncio.Task[None] | None = None
        self._telling: asyncio.Task[None] | None = None
        self._obeying: asyncio.Task[None] | None = None
        self._accounting: list[asyncio.Task[None]] = []
        self._letting_go: asyncio.Task[None] | None = None
        self._announced = keys.announced
        self._ramp_order = keys.ramp_order
        self.heard = asyncio.Event()
        self.desk = Desk(self._house(databases, read or (lambda: self.settings)))

    def _house(self, databases: Databases, read: Callable[[], ProxySettings]) -> House:
        """What the console sees."""
        return House(
            settings=lambda: self.settings,
            users=self.users,
            databases=databases,
            routing=self.routing,
            lanes=self.lanes.values(),
            replicas=self.replicas,
            listeners=self.ports.listeners,
            clients=self.clients,
            relays=self._relays,
            look_again=self._look_again,
            configure=self.configure,
            read_settings=read,
        )

    async def start(self, predecessor: Predecessor | None = None) -> None:
        """Bind the ports and begin to watch the store; raises EnvironmentFault that names the setting.

        The place of a ``predecessor`` is taken once the store was heard of.
        """
        proxy = self.settings.proxy
        servers = proxy.max_clients if proxy.pooling == "session" else proxy.pool_size
        raise_limit(proxy.max_clients + servers)
        self._reactor.open()
        try:
            await self.ports.open(proxy, predecessor.ports if predecessor is not None else {})
        except EnvironmentFault:
            await self.stop()
            raise
        if predecessor is None:
            await self.ports.accept()
        self._watch = asyncio.get_running_loop().create_task(self._follow_store())
        self._telling = asyncio.get_running_loop().create_task(self.services.run(self._record.run))
        self._obeying = asyncio.get_running_loop().create_task(self._obedience.run())
        runs: list[Service] = [self._journal.run, self._impact.run, self._suspects.run, self.quarantine.run]
        climbing = self.lanes[Purpose.WRITE].admission, self.routing, self.settings.timeouts.peer_timeout_ms
        deadlines = Deadlines(self._relays.values(), self.routing, lambda: self.settings.timeouts, self._tell)
        runs += [partial(ask_while_climbing, *climbing), deadlines.run]
        runs += [self.replicas.run, self.desk.orders.run, self.desk.averages.run, self.incumbent.run]
        if predecessor is not None:
            predecessor.begin(self)
        for lane in self.lanes.values():
            runs += [lane.admission.run, partial(lane.pools.run, lane.purpose, self._tell), lane.probe_standbys]
        self._accounting = [asyncio.create_task(self.services.run(run)) for run in runs]
        log.info("proxy.listening", host=proxy.host, write_port=proxy.write_port, read_port=proxy.read_port)

    async def stop(self) -> None:
        """Close the ports, tell every client, end every session. Idempotent."""
        if self.predecessor is not None:
            await self.predecessor.leave()
        await self.ports.close()
        for client in list(self.clients):
            goodbye = m.fatal("57P01", "the proxy is shutting down", hint="Connect again.")
            if client.relay is not None:
                client.relay.end(goodbye)
            else:
                client.close(goodbye)
        self.replicas.close()
        for lane in self.lanes.values():
            lane.orphans.close()
            lane.pools.close()
            await lane.guard.close()
            await lane.verifier.close()
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.gather(self._watch, return_exceptions=True)
            self._watch = None
        if self._letting_go is not None:
            self._letting_go.cancel()
            await asyncio.gather(self._letting_go, return_exceptions=True)
            self._letting_go = None
        if self._telling is not None:
            self._telling.cancel()
            await asyncio.gather(self._telling, return_exceptions=True)
            self._telling = None
            await self._record.withdraw()
        if self._obeying is not None:
            self._obeying.cancel()
            await asyncio.gather(self._obeying, return_exceptions=True)
            self._obeying = None
            await self._obedience.close()
        for task in self._accounting:
            task.cancel()
        await asyncio.gather(*self._accounting, return_exceptions=True)
        if self._accounting:
            self._impact.close()
            await self._journal.flush()
        self._accounting.clear()
        for client in list(self.clients):
            client.abort()  # what it has not read by now
        self._reactor.close()

    def _let_in(self, purpose: Purpose, sock: socket.socket, moving: Moving | None = None) -> None:
        client = Client(self, self.lanes[purpose], moving)
        if moving is None:
            self.pending.add(client)
        self.clients.add(client)
        Stream(self._reactor, sock, client, WRITE_BUFFER_BYTES)

    def _pending_capacity(self) -> int:
        """Return how many clients may be authenticating: as many as sessions and their servers leave files for."""
        proxy = self.settings.proxy
        sessions = servers = len(self.clients) - len(self.pending)
        if proxy.pooling != "session" and "session" not in proxy.pooling_by.values():
            servers = min(sessions, sum(lane.pools.capacity for lane in self.lanes.values()))
        free = read_file_limit() - SPARE - anonymous_capacity() - sessions - servers
        return max(PENDING_MIN, min(free, max(proxy.max_clients, LISTEN_BACKLOG)))

    def _pending_grace_s(self) -> float:
        return self._pending_capacity() / EVICTIONS_PER_S

    def take_in(self, sock: socket.socket, moving: Moving) -> None:
        """A client of another proxy goes on here."""
        self._let_in(Purpose(moving.port), sock, moving)

    def is_quiet(self) -> bool:
        """Whether no statement is under way or held, nor has been for a while."""
        lately_ms = (time.monotonic() - QUIET_S) * 1000
        gates = [(lane.held, lane.admission.gate) for lane in self.lanes.values()]
        return not any(held or gate.inside or gate.left_ms > lately_ms for held, gate in gates)

    async def run_until(self, stopping: asyncio.Event) -> None:
        """Serve; raises what ends the watch, and EnvironmentFault if the store is not heard of at all."""
        if self._watch is None or self._obeying is None:
            raise RuntimeError("start the proxy first")
        ended = asyncio.ensure_future(stopping.wait())
        heard = asyncio.ensure_future(self.heard.wait())
        try:
            limit_s = self.settings.timeouts.store_first_ms / 1000
            await asyncio.wait((ended, heard, self._watch), timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
            if not (ended.done() or heard.done() or self._watch.done()):
                endpoints = ", ".join(self.settings.store.endpoints)
                raise EnvironmentFault(
                    f"store.endpoints: no etcd answers at {endpoints}: start it, or correct the setting"
                )
            await asyncio.wait((ended, self._watch, self._obeying), return_when=asyncio.FIRST_COMPLETED)
            for task in (self._watch, self._obeying):
                if task.done():
                    task.result()
        finally:
            ended.cancel()
            heard.cancel()

    async def _follow_store(self) -> None:
        async for change in self._store.watch(Keys(self.settings.cluster.name).prefix):
            if isinstance(change, Resync):
                self.heard.set()
            self._obey(change)

    def _obey(self, change: Change) -> None:
        was_handing_over, epoch = self.routing.is_handing_over(), self.routing.epoch
        self._suspects.hear(change, self.quarantine)
        if self.routing.apply(change):
            self._admit_by_policy()
            self._reroute()
            if self.routing.epoch > epoch:
                self._collect_opt_outs()
            if self.routing.is_handing_over() and not was_handing_over:
                self._let_go_of_idle()
            if isinstance(change, Resync):
                self._hear_orders_again(change)
        elif isinstance(change, Put) and change.entry.key == self._ramp_order:
            self._order_ramp(change.entry.value)
        elif isinstance(change, Put) and change.entry.key == self._announced:
            is_letting_go = self._letting_go is not None and not self._letting_go.done()
            if change.entry.value == str(self.routing.epoch).encode() and not is_letting_go:
                self._letting_go = asyncio.get_running_loop().create_task(self._let_go())

    def _collect_opt_outs(self) -> list[str]:
        for relay in self._relays.values():
            relay.report_opt_out()
        return self.lanes[Purpose.WRITE].opt_outs.list_recent()

    def _admit_by_policy(self) -> None:
        for lane in self.lanes.values():
            lane.admission.policy_is(self.routing.policy)
            lane.stale.policy_is(self.routing.policy)
        self.quarantine.policy_is(self.routing.policy)
        self.lanes[Purpose.WRITE].guard.is_on = self.routing.policy.commit_guard
        register = self.routing.register
        self.breakers.policy_is(self.routing.policy)
        self.breakers.heard(register.committed.epoch if register is not None else 0)
        if register is not None and register.phase is Phase.SERVING:
            self.lanes[Purpose.WRITE].admission.serves(register.epoch)

    def _hear_orders_again(self, change: Resync) -> None:
        """After a while without the store: the last order may have been missed."""
        for entry in change.snapshot.entries:
            if entry.key == self._ramp_order:
                self._order_ramp(entry.value, may_have_been_heard=True)

    def _order_ramp(self, raw: bytes, *, may_have_been_heard: bool = False) -> None:
        try:
            order = RampOrder.from_json(raw)
        except RegisterError as error:
            log.error("store.unreadable", key=self._ramp_order, error=str(error))
            return
        again = may_have_been_heard and order.order is Order.FASTER
        if order.epoch == self.routing.epoch and not again:
            self.lanes[Purpose.WRITE].admission.ordered(order.order)

    def _tell(self, kind: str, rule: str | None, detail: dict[str, JsonValue]) -> None:
        self._journal.record(kind, self.routing.epoch, rule, stamp=None, **detail)

    def _let_go_of_idle(self) -> None:
        """Whoever is between statements waits now, and then for another server: this one need not end the session."""
        self.lanes[Purpose.WRITE].pools.let_go()
        for relay in self._relays.values():
            if relay.lane.purpose is Purpose.WRITE:
                relay.mark_unused()
                relay.let_go()

    async def _let_go(self) -> None:
        """A switchover is announced: the fewer sessions the primary has to end, the shorter it stands still."""
        times = ProxyTimeouts()
        self.lanes[Purpose.WRITE].pools.let_go()
        relays = [relay for relay in self._relays.values() if relay.lane.purpose is Purpose.WRITE]
        for relay in relays:
            relay.mark_unused()
        await asyncio.sleep(times.unused_ms / 1000)
        steps = max(1, times.let_go_ms // times.let_go_step_ms)
        for step in range(steps):
            for relay in relays[step::steps]:
                relay.let_go()
            await asyncio.sleep(times.let_go_step_ms / 1000)

    def _tell_impact(self, toll: Toll, longest_ms: Mapping[str, int], course: Course | None) -> None:
        self._journal.record("clients.held", self.routing.epoch, None, stamp=None, **toll.told(longest_ms, course))
        owners = self.lanes[Purpose.WRITE].owners.take()
        if owners is not None:
            self._journal.record("outcomes.unknown", self.routing.epoch, None, stamp=None, **owners)

    def _tell_suspect(self, kind: str, epoch: int, rule: str | None, detail: dict[str, JsonValue]) -> None:
        self._journal.record(kind, epoch, rule, stamp=None, **detail)

    def _tell_breaker(self, kind: str, epoch: int, detail: dict[str, JsonValue]) -> None:
        self._journal.record(kind, epoch, None, stamp=None, **detail)

    def _look_again(self) -> None:
        """What may be used has changed, though the store has said nothing."""
        self.routing.wake()
        self._reroute()

    def _reroute(self) -> None:
        self.replicas.reroute()
        for relay in list(self._relays.values()):
            relay.reroute()
        for lane in self.lanes.values():
            lane.orphans.reroute(lane.must_drop)
            lane.pools.reroute()

    # Endpoint

    def admit(self, client: Client) -> bool:
        """Whether one more client may log in."""
        return len(self.clients) - len(self.pending) < self.settings.proxy.max_clients

    def register(self, relay: Relay) -> None:
        """Make a session's cancel key known."""
        self._relays[relay.process_id] = relay
        relay.lane.databases.get(relay.login.database).is_used = True

    def forget(self, client: Client) -> None:
        """A connection has ended."""
        self.clients.discard(client)
        self.pending.discard(client)
        if isinstance(client.relay, Relay):
            self._relays.pop(client.relay.process_id, None)

    def begin_cancel(self, process_id: int, secret: bytes) -> asyncio.Task[None]:
        """Pass a cancel request on to the server that runs the session's statement now, also if its sender has left."""
        task = asyncio.get_running_loop().create_task(self._cancel(process_id, secret))
        self._cancels.add(task)
        task.add_done_callback(self._cancels.discard)
        return task

    async def _cancel(self, process_id: int, secret: bytes) -> None:
        relay = self._relays.get(process_id)
        self.desk.cancel(process_id, secret)
        if relay is None and self.predecessor is not None:
            await self.predecessor.cancel(process_id, secret)
        if relay is None or not hmac.compare_digest(relay.secret, secret):
            return
        server = relay.cancel()
        if server is not None:
            relay.lane.counters.cancels += 1
            connect_ms = self.settings.timeouts.server_connect_ms
            server.cancels += 1
            server.cancelled_s = math.inf
            is_told = False
            try:
                is_told = await send_cancel(server.target, server.process_id, server.secret, connect_ms)
            finally:
                server.cancels -= 1
                server.is_doubtful |= not is_told
                if not (server.cancels or server.is_doubtful):
                    server.cancelled_s = time.monotonic()
                relay.settle()

    def remembered(self, key: Hashable) -> dict[str, str] | None:
        """What a server last reported to a client that logged in like this one."""
        return self._remembered.get(key)

    def remember(self, key: Hashable, parameters: dict[str, str]) -> None:
        """Keep it, for clients that come while no primary serves."""
        self._remembered.pop(key, None)
        if len(self._remembered) >= STATUS_CACHE_MAX:
            self._remembered.pop(next(iter(self._remembered)))
        self._remembered[key] = parameters

    def next_process_id(self) -> int:
        """A number that no other session of this proxy has, and no process of a server: whoever ends or cancels it by
        SQL hits no stranger.
        """
        while True:
            process_id = PROCESS_IDS_FROM + next(self.process_ids) % PROCESS_IDS_FROM
            if process_id not in self._relays:
                return process_id

    def reload(self) -> None:
        """Read the configuration and the users again; what is wrong is logged, and changes nothing."""
        try:
            log.info("proxy.reloaded", not_before_restart=reload(self.desk.house))
        except ConfigurationError as error:
            log.error("proxy.not_reloaded", error=str(error))

    def configure(self, settings: ProxySettings) -> list[str]:
        """Take other settings; returns the names of those that a running proxy does not take.

        Raises ConfigurationError, and changes nothing then.
        """
        settings, left = taken(self.settings, settings)
        is_another_way = self._take(settings)
        for lane in self.lanes.values():
            lane.configure(settings)
        if is_another_way:
            self.desk.orders.reconnect(None)
        return left

    def _take(self, settings: ProxySettings) -> bool:
        """What is made of settings, all of it or nothing; returns whether servers are reached in another way now."""
        proxy = settings.proxy
        tls, towards_servers = tls_context(proxy), ServerTls.of(proxy)
        self.routing.agent_token = AgentToken(proxy.agent_token_file)
        self.routing.agent_token.log_findings()
        self.settings, self.tls, self.trust = settings, tls, proxy.auth == "trust"
        self.must_encrypt = proxy.tls_mode in ("require", "verify-ca")
        return self.routing.reach(proxy.server_sockets, towards_servers)

    def is_serving(self) -> bool:
        """Return whether writes can be served."""
        return self.lanes[Purpose.WRITE].has_target()

    def status(self) -> dict[str, object]:
        """What ``/status`` says."""
        register = self.routing.register
        servers = Counter(r.current.target.node for r in self._relays.values() if r.current is not None)
        findings = self.services.findings + self.routing.agent_token.findings
        return {
            "serving": self.is_serving(),
            "store_connected": self.routing.connected,
            "phase": register.phase.value if register is not None else None,
            "epoch": self.routing.epoch,
            "primary": register.leader.node if register is not None and register.leader is not None else None,
            "handover": register.handover if register is not None else None,
            "findings": [str(finding) for finding in findings],
            "clients": len(self.clients),
            "unauthenticated": {"connections": len(self.pending), "evicted": self.pending.evicted},
            "held": {purpose.value: lane.held for purpose, lane in self.lanes.items()},
            "servers": dict(servers),
            "databases": self.databases.status(),
            "counters": {purpose.value: lane.counters.status() for purpose, lane in self.lanes.items()},
            "pools": {purpose.value: lane.pools.status() for purpose, lane in self.lanes.items()},
            "breakers": self.breakers.status(),
            "quarantine": self.quarantine.status(),
            "breakers_opened": self.breakers.opened,
            "reads": self.replicas.status(),
            "stale_answers": {purpose.value: lane.stale.status() for purpose, lane in self.lanes.items()},
            "durability_opt_outs": self._collect_opt_outs(),
            "commit_guard": self.lanes[Purpose.WRITE].guard.status(),
            "admission": {purpose.value: lane.admission.status() for purpose, lane in self.lanes.items()},
        }

    def metrics(self) -> bytes:
        """What ``/metrics`` says."""
        return exposition(PROXY, self.status()) + exposition(POLICY, self.routing.policy)
