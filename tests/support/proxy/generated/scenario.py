"""One seed's run: a proxy with random settings, groups of concurrent clients, and a search for leaks after each."""

import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import DcsSettings, ListenerSettings, ProxySettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.proxy.generated import statements as s
from tests.support.proxy.generated.agent import Agent
from tests.support.proxy.generated.client import Client
from tests.support.proxy.generated.faults import KEYS, Faults
from tests.support.proxy.generated.network import Link, Network
from tests.support.proxy.generated.servers import Process, Servers
from tests.support.proxy.generated.statements import Template, Violation

SESSIONS_PER_SEED = 25
_HANG_MS = 40_000
_SETTLE_MS = 4000
_USERS = UserRegistry.parse("app password")


class Scenario:
    proxy: Proxy

    def __init__(self, network: Network, token_file: Path) -> None:
        random = network.random
        self.network = network
        self.random = random
        self.coverage: Counter[str] = Counter()
        self.servers: Servers = Servers(network, lambda process: self._faults.on_step(process))
        self.agent = Agent(self.servers)
        self.dcs = MemoryDcs("main")
        self.lsn_tokens: list[tuple[bytes, int, set[int]]] = []
        """Results of ``SHOW holdfast.lsn``, each with its client and that client's acknowledged writes."""
        self.last_response_ms = network.now_ms
        self.read_port_share = random.choice((0, 0, 0.2, 0.4))
        self.write_share = random.choice((0.1, 0.5, 0.9))
        self.client_fault_rate = random.choice((0, 0.03, 0.15))
        self.extra_reads: list[Template] = random.choices(
            ([], [s.SLOW_READ] * 60, [s.DEADLOCK] * 100, [s.HUGE_READ, s.WIDE_READ] * 4), (33, 5, 1, 1)
        )[0]
        self._is_overloaded = s.SLOW_READ in self.extra_reads
        self._is_healthy = random.random() < 0.1
        """True if no server fails and no limit is tight, so that the proxy has no reason for an error."""
        self._faults: Faults = Faults(self)
        self._token_file = token_file

    def accept(self, port: EndpointKind, link: Link) -> None:
        self.proxy._accept_client(port, cast(socket.socket, link))

    def record_error(self, error: m.ErrorReport) -> None:
        if error.routine is not None:
            self.coverage[f"server {error.sqlstate}"] += 1
            return
        self.coverage[f"{error.severity} {error.sqlstate}"] += 1
        # A cancel request can interrupt the wait for synchronous replication, which also costs the connection.
        if self.client_fault_rate and "the session cannot be moved" in error.text:
            return
        allowed = ("40P01", "57014", "08007", "VC001", "25P02") if self.client_fault_rate else ("40P01",)
        if self._is_healthy and error.sqlstate not in allowed:
            raise Violation(f"error without a fault: {error.sqlstate} {error.text}")

    def check_idle_client(self, cancel_key: bytes) -> None:
        """Raise `Violation` if a switchover would wait for a client that has been answered and has no backend."""
        session = self.proxy._sessions.get((int.from_bytes(cancel_key[:4]), cancel_key[4:]))
        if session is None or session.server is not None or session.is_recovering:
            return
        if session.has_open_transaction():
            raise Violation("an idle session without a backend prevents a switchover")

    async def run(self) -> None:
        """Run all sessions. Raises `Violation`."""
        await self._start_proxy()
        numbers = list(range(1, SESSIONS_PER_SEED + 1))
        while numbers:
            count = SESSIONS_PER_SEED if self._is_overloaded else self.random.choice((4, 9, 13, 13))
            await self._run_clients([Client(self, number) for number in numbers[:count]])
            del numbers[:count]
        self._count_mechanisms()
        await self.proxy.stop()
        await self.dcs.close()
        await self._settle(self._find_remains)

    def _choose_policy(self) -> dict[str, Any]:
        random = self.random
        queue = {"queue_timeout_ms": random.choice((40, 3000, 3000)), "max_queue_length": random.choice((2, 99, 99))}
        draw = random.random()
        replay = ("*",) if draw < 0.2 else () if draw < 0.6 else ("off",)
        route = "auto" if random.random() > self.write_share - 0.1 else "primary"
        is_tracking = replay != ("off",) or random.random() < 0.8
        return {
            "route": route,
            "transaction_replay": replay if is_tracking else (),
            "commit_tracking": is_tracking,
            "max_concurrent_statements": random.choice((None, 10) if self._is_overloaded else (None, None, 2, 4)),
            "read_wait_timeout_ms": 2000 if self._is_healthy else random.choice((0, 20, 500)),
            "max_read_lag_ms": random.choice((100, 10_000, 10_000)),
            "standby_readmit_delay_ms": 0,
            "classes": {"normal": {"queue_timeout_ms": 600_000} if self._is_healthy else queue},
        }

    async def _start_proxy(self) -> None:
        random = self.random
        policy = self._choose_policy()
        pooling: dict[str, Any] = {
            "pool_mode": random.choice(("session", "transaction")),
            "default_pool_size": 12 if self._is_overloaded else random.choice((1, 2, 4)),
        }
        hold_timeout_ms = 600_000 if self._is_healthy else random.choice((100, 3000, 3000))
        self.network.log("proxy", f"{pooling} hold_timeout_ms={hold_timeout_ms} {policy}")
        self.coverage[f"{pooling['pool_mode']} pooling"] += 1
        listener = ListenerSettings(
            write_port=1,
            read_port=2,
            auth_type="trust",
            users_file=self._token_file,
            agent_token_file=self._token_file,
            **pooling,
        )
        timeouts = Timeouts(hold_timeout_ms=hold_timeout_ms)
        settings = ProxySettings(proxy=listener, dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)), timeouts=timeouts)
        await self.dcs.put(KEYS.policy, Policy(**policy).to_json())
        await self._faults.publish_cluster()
        if not self._is_healthy and random.random() < 0.15:
            query = fingerprint(random.choice((s.READ, s.INSERT)).text.replace(b"#", b"1"))
            record = QuarantinedQuery(
                query.id, query.text, (1,), QuarantineState.PROBATION, "", 1, 1, time.time() * 1000
            )
            await self.dcs.put(KEYS.quarantined_queries + query.id, record.to_json())
        self.proxy = Proxy(settings, self.dcs, _USERS)
        if random.random() < 0.8:
            self._make_statements_frequent()
        if not self._is_overloaded and random.random() < 0.3:
            self._narrow_burst_windows()
        self.proxy.services.propagates = True
        self.proxy._start_tasks()  # `start` would also bind the ports
        await self.network.sleep(1)

    def _make_statements_frequent(self) -> None:
        """Imitate a proxy that has run for a while. A new one leaves the fast path for a check after each statement."""
        for scope in (*EndpointKind, *(f"standby {name}" for name in self.servers.nodes)):
            counts = self.proxy.databases.get_catalog(
                "app", scope, is_for_routing=not isinstance(scope, EndpointKind)
            ).counts
            counts[:] = b"\xff" * len(counts)

    def _narrow_burst_windows(self) -> None:
        """Keep every window at one execution, because so few clients would seldom fill a real one."""
        for endpoint in self.proxy.endpoints.values():
            bursts = endpoint.throttle.bursts
            bursts.counter.min_window = 1
            vars(bursts).update(set_server_cpus=lambda cpus: None, _widen=lambda bucket, count: None)

    async def _run_clients(self, clients: list[Client]) -> None:
        self._faults.rate = 0 if self._is_healthy else self.random.choice((0.001, 0.003, 0.008))
        if self._is_overloaded:  # statements must survive until they are throttled
            self._faults.rate /= 3
        for client in clients:
            self.network.schedule(self.random.randrange(1500 if self._is_overloaded else 40), client.connect)
        while waiting := [client.name for client in clients if not client.is_done]:
            if self.network.now_ms - self.last_response_ms > _HANG_MS:
                raise Violation(f"no response ({', '.join(waiting)})")
            self._count_waits()
            await self.network.sleep(60)
        self._faults.rate = 0
        await self._settle(self._find_leaks)
        for client in clients:
            client.disconnect()
        await self._settle(self._find_leaked_connections)
        self.coverage["sessions"] += len(clients)

    async def _settle(self, find_leaks: Callable[[], Iterator[str]]) -> None:
        """Wait for orphaned statements and the like to end, and then require that nothing is left."""
        waited_ms = 0
        while leak := next(find_leaks(), None):
            if waited_ms > _SETTLE_MS:
                raise Violation(f"leak: {leak}")
            step_ms = 5 + waited_ms // 4
            await self.network.sleep(step_ms)
            is_busy = any(p.wait is not None and not p.is_sampler for p in self.servers.processes.values())
            waited_ms = min(waited_ms + step_ms, 400) if is_busy else waited_ms + step_ms

    def _find_leaks(self) -> Iterator[str]:
        """Yield the resources that are in use although every remaining session is idle."""
        if self._faults.is_active:
            yield "a fault or a console command has not ended"
        for kind, endpoint in self.proxy.endpoints.items():
            limiter = endpoint.admission.limiter
            amounts = {
                "admission permits": limiter.in_flight or limiter.waiting,
                "running statements": endpoint.throttle.counter.running_count,
                "burst queues": len(endpoint.throttle.bursts.waiting),
                "throttle permits": sum(q["running"] + q["waiting"] for q in endpoint.throttle.status()["limits"]),
                "quarantine permits": sum(q["in_flight"] + q["waiting"] for q in endpoint.quarantine.status()),
                "held statements": endpoint.held_count,
                "orphaned statements": len(endpoint.orphans),
                "replay memory": endpoint.replays.memory.used_bytes,
                "commit lookups": endpoint.commit_tracker.status()["pending_lookups"],
                "pool waiters": sum(pool.waiting_count for pool in endpoint.pools),
                "pooled connections": sum(pool.open_count - len(pool.idle) for pool in endpoint.pools),
            }
            yield from (f"{name} ({amount} on the {kind} port)" for name, amount in amounts.items() if amount)
        if any(replica.active_reads for replica in self.proxy.replicas._members):
            yield "standby connections"
        for process in self.servers.processes.values():
            if not process.is_idle or process.locks:
                yield f"a transaction or lock ({process.name})"
        for task in self.network.list_tasks():
            code = cast(Any, task.get_coro()).cr_code
            if "/proxy/session/" in code.co_filename:
                yield f"task {code.co_qualname}"

    def _find_leaked_connections(self) -> Iterator[str]:
        if self.proxy.clients:
            yield "clients"
        yield from self._find_leaks()
        pools = [pool for endpoint in self.proxy.endpoints.values() for pool in endpoint.pools]
        idle = [server for pool in pools for server in pool.idle]
        idle += [server for replica in self.proxy.replicas._members for server in replica.pools.list_idle()]
        pooled = {server.process_id for server in idle}
        for link in self.network.links:
            peer = link.peer
            if link.is_closed or not isinstance(peer, Process):
                continue
            if not peer.is_sampler and peer.process_id not in pooled:
                yield f"a connection outside the pools ({peer.name})"

    def _find_remains(self) -> Iterator[str]:
        for task in self.network.list_tasks()[1:]:  # the first is the scenario's own
            yield f"a task after the shutdown ({task})"

    def _count_waits(self) -> None:
        endpoint = self.proxy.endpoints[EndpointKind.WRITE]
        self.coverage["admission wait"] += endpoint.admission.limiter.waiting > 0
        self.coverage["pool wait"] += any(pool.waiting_count for pool in endpoint.pools)
        self.coverage["throttle wait"] += any(limit["waiting"] for limit in endpoint.throttle.status()["limits"])
        self.coverage["quarantine wait"] += any(query["waiting"] for query in endpoint.quarantine.status())
        self.coverage["orphaned statement"] += len(endpoint.orphans) > 0

    def _count_mechanisms(self) -> None:
        coverage = self.coverage
        coverage.update(self.servers.coverage)
        coverage["commit"] += len(self.servers.ledger.commits)
        reads = self.proxy.replicas.counters
        coverage["routed read"] += reads.on_standbys
        coverage["routed read repeated on the primary"] += reads.retried_on_primary
        coverage["wait for a standby"] += reads.waited
        for endpoint in self.proxy.endpoints.values():
            coverage["read retry"] += endpoint.counters.reads_retried
            coverage["hold"] += endpoint.counters.statements_held
            coverage["hold timeout"] += endpoint.counters.holds_failed
            coverage["forwarded cancel"] += endpoint.counters.cancels
            coverage["burst wait"] += endpoint.throttle.bursts.wait_count
            coverage["requeue"] += endpoint.throttle.requeued_count
            coverage["resolved as committed"] += endpoint.commit_tracker.resolved_committed
            coverage["resolved as aborted"] += endpoint.commit_tracker.resolved_aborted
            coverage.update({f"replay {result}": count for result, count in endpoint.replays.results.items()})
