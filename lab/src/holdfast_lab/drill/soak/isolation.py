"""The scenario of ``isolation``: list-append transactions on every path through the proxy, one fault at a time."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psycopg

from holdfast.api.proxy_status import query_proxies
from holdfast.api.requests import send_request
from holdfast.core.config.settings import PoolMode
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.errors import FaultInjectionError, list_messages
from holdfast_lab.drill.hosts.cluster import PROXY_HOSTS, READ_PORT, WRITE_PORT, host_cluster
from holdfast_lab.drill.isolation.guarantees import Level
from holdfast_lab.drill.isolation.workload import Access, ListClient, ListStore, find_stalled
from holdfast_lab.drill.soak.context import TIMEOUTS, SoakContext, SoakResult
from holdfast_lab.drill.soak.faults import delay_replay, inject_fault
from holdfast_lab.drill.soak.lists import check_lists
from holdfast_lab.drill.soak.operations import Operator
from holdfast_lab.drill.soak.schedule import Fault, Kind, Operation, ScheduledEvent
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions

DEFAULT_FAULTS: Final = 30
DEFAULT_TRANSACTIONS: Final = 100_000
"""The least number of commits in a run with `DEFAULT_FAULTS`. Other runs have proportionally many."""
_POLICY: Final = {"capture_timeout_s": 0}  # other drills cover captures
_POOL_MODES: Final[dict[str, PoolMode]] = {PROXY_HOSTS[0]: "session", PROXY_HOSTS[1]: "transaction"}
_CLIENTS: Final = (Access.PRIMARY, Access.PRIMARY, Access.ROUTED, Access.ROUTED, Access.READ_PORT)
"""The clients of each isolation level at each proxy."""
_PAUSE_S: Final = 0.02
_READER_PAUSE_S: Final = 0.1
_FAULTS: Final[tuple[tuple[Kind, int], ...]] = (
    (Fault.CRASH, 0),
    (Fault.PARTITION, 0),
    (Operation.SWITCHOVER, 0),
    (Fault.FREEZE, 0),
    (Fault.CRASH, 1),
    (Fault.POWER_LOSS, 0),
    (Fault.PARTITION, 2),
    (Fault.CRASH, 0),
    (Fault.FREEZE, 1),
    (Fault.CRASH, 0),
)
"""The kind and the `ScheduledEvent.target` of each fault, in a sequence that repeats."""
_DURATION_RANGE_S: Final = (4, 10)
_REQUIRED_OF_EACH_PROXY: Final = (
    "replayed transactions",
    "retried reads",
    f"standby reads with {Access.ROUTED}",
    f"standby reads with {Access.READ_PORT}",
)


def find_untested(counts: Mapping[str, int]) -> list[str]:
    """Describe what did not happen in a run, although its result would mean little without it."""
    required = [f"{mode} pooling: {name}" for mode in _POOL_MODES.values() for name in _REQUIRED_OF_EACH_PROXY]
    # Write skew shows that the transactions conflict, and that the checker notices it.
    required += ["changes of the primary", f"{Level.REPEATABLE_READ}: G2 on the primary"]
    return [f'the run proves too little: the count of "{name}" is 0' for name in required if not counts.get(name)]


class _Scenario:
    """The steps of one run."""

    def __init__(self, context: SoakContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._result = context.result
        self._stores = [ListStore(level, context.result.seed) for level in Level]
        self._clients = {proxy: self._create_clients(proxy) for proxy in _POOL_MODES}
        self._all_clients = list(itertools.chain(*self._clients.values()))

    def _create_clients(self, proxy: str) -> list[ListClient]:
        clients = []
        for store, access in itertools.product(self._stores, _CLIENTS):
            dsn = self._cluster.app_dsn([proxy], READ_PORT if access is Access.READ_PORT else WRITE_PORT)
            clients.append(ListClient(store, dsn, access, _PAUSE_S))
        # The others are mostly in a transaction block when a server fails, so few of their reads are retried.
        dsn = self._cluster.app_dsn([proxy], WRITE_PORT)
        for store in self._stores:
            clients.append(ListClient(store, dsn, Access.PRIMARY, _READER_PAUSE_S, only_single_reads=True))
        return clients

    async def run(self, faults: int, history_dir: Path) -> None:
        await send_request(self._cluster, "/policy", _POLICY)
        for store in self._stores:
            await store.create(self._cluster.write_dsn)
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(client.run()) for client in self._all_clients]
                tasks.append(group.create_task(delay_replay(self._context)))
                await self._inject_faults(faults)
                for task in tasks:
                    task.cancel()
        except* (HoldfastError, TimeoutError) as errors:  # the history so far is still checked
            self._result.problems += list_messages(errors)
        self._context.report(f"checking the histories, which are written to {history_dir}")
        dsn = await self._cluster.reader_dsn(await self._context.find_primary())
        for store in self._stores:
            await check_lists(store, dsn, self._result, history_dir)
        await self._collect_counts()
        self._result.problems += find_untested(self._result.counts)

    async def _inject_faults(self, faults: int) -> None:
        context = self._context
        transactions = DEFAULT_TRANSACTIONS * faults // DEFAULT_FAULTS
        rng = random.Random(self._result.seed)
        self._result.counts["changes of the primary"] = 0
        for number, (kind, target) in zip(range(1, faults + 1), itertools.cycle(_FAULTS)):
            await self._wait_for_commits(transactions * number // (faults + 1))
            primary = await context.wait_until_healthy()
            context.report(f"fault {number} of {faults}, after {self._count_commits()} commits; {primary} is primary")
            self._result.schedule.append(f"{kind} of {'a standby' if target else 'the primary'}")
            async with asyncio.timeout(TIMEOUTS.soak_settle_timeout_s):
                if isinstance(kind, Fault):
                    await inject_fault(context, ScheduledEvent(0, kind, target, rng.uniform(*_DURATION_RANGE_S)))
                else:
                    await Operator(context).perform(ScheduledEvent(0, kind, target, 0))
            await self._wait_for_commits(0)
            self._result.counts["changes of the primary"] += await context.wait_until_healthy() != primary
            self._result.completed_events += 1
        await self._wait_for_commits(transactions)

    def _count_commits(self) -> int:
        return sum(client.counts["committed"] for client in self._all_clients)

    async def _wait_for_commits(self, total: int) -> None:
        """Wait until every client has committed again, and all together ``total`` times."""
        while True:
            if stalled := await find_stalled(self._all_clients):
                raise FaultInjectionError(f"these clients no longer commit: {', '.join(map(str, stalled))}")
            if self._count_commits() >= total:
                return

    async def _collect_counts(self) -> None:
        self._result.counts["committed"] = self._count_commits()
        hosts = {f"{self._cluster.hosts[name].address}:{WRITE_PORT}": name for name in _POOL_MODES}
        for response in await query_proxies(self._cluster):
            proxy = hosts[response.proxy.write_address]
            status = response.status
            if status is None:
                raise FaultInjectionError(f"proxy {proxy} {response.problem}")
            counts = sum((client.counts for client in self._clients[proxy]), Counter[str]())
            counts["replayed transactions"] = status["transaction_replay"]["replayed"]
            counts["mismatched replays"] = status["transaction_replay"]["mismatched"]
            counts["retried reads"] = sum(port["reads_retried"] for port in status["counters"].values())
            for name, count in sorted(counts.items()):
                self._result.counts[f"{_POOL_MODES[proxy]} pooling: {name}"] = count


async def _run(options: StandaloneOptions) -> SoakResult:
    history_dir = options.report_dir / f"isolation-{options.seed}"
    async with host_cluster(progress=options.report, pooling=_POOL_MODES, separate_proxies=True) as cluster:
        result = SoakResult(cluster.postgresql_version, options.seed, [])
        context = SoakContext(cluster, options.report, result, cluster.bed.root)
        try:
            await _Scenario(context).run(options.crashes or DEFAULT_FAULTS, history_dir)
        except* (HoldfastError, psycopg.Error) as errors:
            result.problems += list_messages(errors)
        for name, count in result.counts.items():
            options.report(f"{count:7} {name}")
        if result.problems:
            options.report(f"the logs of this run are in {archive_logs(cluster.collect_logs(), history_dir)}")
        return result


ISOLATION: Final = DrillDefinition(
    name="isolation",
    title="100,000 transactions keep their isolation level through 30 faults",
    fault="crashes, partitions, freezes, power losses and switchovers, with replay, read routing and both pool modes",
    proves="the clients' history has no anomaly that the isolation of their port and level forbids",
    run=_run,
    needs_hosts=True,
)
