"""The two regions, the load and the steps that the region drills share."""

import asyncio
import contextlib
import json
import logging
import math
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import psycopg

from holdfast.api.proxy_status import query_proxies
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.checks.history_checker import check_history, longest_gap_ms
from holdfast_lab.drill.checks.lost_transactions import LossVerifier
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import POSTGRES_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.namespaces import RegionLink
from holdfast_lab.drill.hosts.probes import fetch, query_value, wait_until
from holdfast_lab.drill.load.client import connect
from holdfast_lab.drill.load.client_group import percentile
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.drill.region import checks
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.standalone import StandaloneOptions
from holdfast_lab.timeouts import DrillTimeouts

ROUND_TRIP_MS: Final = 80
TARGETS_MS: Final = {
    "lag_p99_ms": 250,
    "stall_there_ms": 2000,
    "stall_back_ms": 2000,
    "promotion_ms": 5000,
    "longest_write_gap_ms": 5000,
    "longest_read_gap_ms": 5000,
}
_WRITERS: Final = 8
_LAG_MEASUREMENT_S: Final = 10
_LAG_SAMPLE_INTERVAL_S: Final = 0.01
_TIMEOUTS: Final = DrillTimeouts()
_ROUND_TRIP_SCRIPT: Final = """
import socket, statistics, sys, time
def measure():
    start = time.monotonic()
    with socket.socket() as probe:
        probe.connect_ex((sys.argv[1], 1))
    return (time.monotonic() - start) * 1000
print(statistics.median(measure() for _ in range(15)))
"""
"""Prints the median time in which a host refuses a TCP connection, which is one round trip."""


@dataclass(slots=True)
class RegionResult:
    """The result of one run, which has passed if there are no ``problems``, whether or not it met its targets."""

    postgresql: str
    acknowledged: int = 0
    lost: int = 0
    measurements: dict[str, float] = field(default_factory=dict)
    lost_transactions: dict[str, Any] | None = None
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


class RegionContext:
    """State of one run. Methods raise `FaultInjectionError` if a step fails or times out.

    The clients write through the proxies of ``home`` and read through those of ``remote``. Their host reaches both
    regions without delay, also during a partition.
    """

    def __init__(
        self,
        home: HostCluster,
        remote: HostCluster,
        link: RegionLink,
        load: Workload,
        report: Callable[[str], None],
    ) -> None:
        self.home = home
        self.remote = remote
        self.link = link
        self.load = load
        self.report = report
        self.result = RegionResult(home.postgresql_version)
        regions = {f"{c.hosts[node].address}:{POSTGRES_PORT}": c.name for c in (home, remote) for node in c.nodes}
        self.expectation = checks.RegionExpectation(regions, {home.name: (0, math.inf)}, never_rebuilt=[remote.name])
        self.started_ms = math.inf
        self.stated_rpo: tuple[float, float | None] | None = None
        """The start of an unplanned promotion, and the RPO in milliseconds that it stated."""

    def expect(self, condition: object, problem: str) -> None:
        if not condition:
            self.result.problems.append(problem)

    def record(self, name: str, value: float) -> None:
        """Store and print a measurement, and compare it with its target if it has one."""
        self.result.measurements[name] = round(value, 1)
        if (target_ms := TARGETS_MS.get(name)) is not None:
            self.result.targets.append(make_target(name, round(value, 1), "ms", at_most=target_ms))
        self.report(f"{name} = {value:.1f}")

    async def run_on_host(self, cluster: HostCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run Python on a proxy's host, which is subject to the delay and to partitions, as an operator's host is."""
        command = cluster.hosts[cluster.proxies[0]].wrap_command(sys.executable, *arguments)
        process = await asyncio.create_subprocess_exec(
            *command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        output, errors = await process.communicate()  # after an interrupt, the process ends with its host
        return subprocess.CompletedProcess(command, await process.wait(), output.decode(), errors.decode())

    async def try_command(self, cluster: HostCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run ``holdfast region`` in a region, whatever its exit status."""
        self.report(f"in region {cluster.name}: holdfast region {' '.join(arguments)}")
        options = ("--config", str(cluster.config_file), "--json")
        return await self.run_on_host(cluster, "-m", "holdfast.cli", "region", *arguments, *options)

    async def run_command(self, cluster: HostCluster, *arguments: str) -> Any:
        """Run ``holdfast region`` in a region and return its JSON output."""
        process = await self.try_command(cluster, *arguments)
        if process.returncode != 0:
            raise FaultInjectionError(f"holdfast region {arguments[0]} failed: {process.stderr}{process.stdout}")
        return json.loads(process.stdout)

    async def wait_for(self, description: str, condition: Callable[[], Awaitable[object]]) -> None:
        """Poll ``condition``, which counts as false while a server or the DCS is unavailable."""

        async def is_true() -> bool:
            with contextlib.suppress(psycopg.Error, DcsUnavailableError, TimeoutError):
                return bool(await condition())
            return False

        if not await wait_until(is_true, _TIMEOUTS.region_step_timeout_s, _TIMEOUTS.sample_interval_ms / 1000):
            raise FaultInjectionError(
                f"timed out after {_TIMEOUTS.region_step_timeout_s:g} s waiting for {description}"
            )

    async def read_state(self, cluster: HostCluster) -> ClusterState:
        states: list[ClusterState | None] = [None]

        async def read() -> ClusterState | None:
            states[0] = await cluster.read_cluster_state()
            return states[0]

        await self.wait_for(f"the cluster state of {cluster.name}", read)
        assert states[0] is not None
        return states[0]

    async def wait_until_replicated(self, primary: HostCluster, standby: HostCluster) -> float:
        """Wait until both regions are healthy, and return a time up to which all nodes have replayed all commits."""
        for cluster in (primary, standby):
            await self.wait_for(f"region {cluster.name} to be healthy", partial(cluster.wait_until_healthy, 0))
        state = await self.read_state(primary)
        at_ms = self.load.now_ms()
        ((lsn,),) = await fetch(
            await primary.direct_dsn(state.committed.leader.node), "SELECT pg_current_wal_lsn()::text"
        )

        async def has_followed() -> bool:
            followed = await self.read_state(standby)
            query = f"SELECT pg_last_wal_replay_lsn() >= '{lsn}'"
            if followed.relay is None or followed.committed.epoch < state.epoch:
                return False
            return all([await query_value(await standby.direct_dsn(node), query) for node in standby.nodes])

        await self.wait_for(f"region {standby.name} to replay {lsn} of timeline {state.epoch}", has_followed)
        return at_ms

    async def wait_for_local_reads(self, cluster: HostCluster) -> None:
        """Wait until no proxy of a standby region excludes one of the region's nodes from reads for its lag."""

        async def are_all_eligible() -> bool:
            standbys = []  # a proxy that has had no readers lists none
            for response in await query_proxies(cluster):
                if response.status is None:
                    return False
                standbys += response.status["reads"]["standbys"]
            nodes = {standby["node"] for standby in standbys}
            return nodes == set(cluster.nodes) and all(standby["eligible"] for standby in standbys)

        await self.wait_for(f"the proxies of region {cluster.name} to read from its nodes", are_all_eligible)

    async def wait_for_writes(self, cluster: HostCluster, since_ms: float) -> float:
        """Let the load run until a region has acknowledged writes for a while, and return the time of the first."""

        async def has_written() -> bool:
            return bool(self.list_acknowledgments(cluster, since_ms))

        await self.wait_for(f"region {cluster.name} to acknowledge a write", has_written)
        await asyncio.sleep(_TIMEOUTS.settle_ms / 1000)
        return self.list_acknowledgments(cluster, since_ms)[0]

    def list_acknowledgments(self, cluster: HostCluster, since_ms: float) -> list[float]:
        """Return the times at which the servers of a region have acknowledged writes, in order."""
        regions = self.expectation.regions
        recent = self.load.history.iter_since(since_ms)
        return [a.end_ms for a in recent if a.server and regions[a.server.address] == cluster.name]

    def measure_stall_ms(self, since_ms: float) -> float:
        return longest_gap_ms(self.load.history.acknowledged_at_ms(), since_ms, self.load.now_ms())[0]

    async def add_writers(self, cluster: HostCluster) -> None:
        """Start a writer on each proxy of a region, and one on each of its servers, which no proxy can stop."""
        for dsn in (
            *cluster.write_dsns,
            *[await cluster.reader_dsn(n) for n in cluster.nodes],
        ):
            self.load.add_writer(dsn, _WRITERS)

    async def report_events(self, since_ms: float) -> None:
        """Print the steps of a change of the primary region, from the event logs that are available."""
        events = []
        for cluster in (self.home, self.remote):
            if cluster.hosts[cluster.nodes[0]].is_on:
                events += [(e.at_ms - since_ms, cluster.name, e.source, e.kind) for e in await cluster.events()]
        for at_ms, region, source, kind in sorted(events):
            if at_ms >= 0 and kind.startswith(("region.", "switchover.", "epoch.", "promot", "barrier.")):
                self.report(f"  {at_ms:+6.0f} ms  {region} {source}: {kind}")

    async def start(self) -> None:
        """Pair the regions, start the load, and measure the round trip and the lag."""
        for name, cluster in (("local_round_trip_ms", self.home), ("round_trip_ms", self.remote)):
            probe = await self.run_on_host(self.home, "-c", _ROUND_TRIP_SCRIPT, cluster.hosts[cluster.nodes[0]].address)
            self.record(name, float(probe.stdout))
        self.expect(self.result.measurements["round_trip_ms"] >= ROUND_TRIP_MS - 1, "the link did not delay frames")
        await self.wait_for("the first region to be healthy", lambda: self.home.wait_until_healthy(0))
        await self.run_command(self.home, "add", "--standby", str(self.remote.config_file))
        await self.remote.discover()
        await self.wait_until_replicated(self.home, self.remote)
        self.started_ms = self.load.now_ms()
        await self.load.setup()
        await self.load.start()
        await asyncio.sleep(_TIMEOUTS.warm_up_ms / 1000)
        await self._measure_lag()

    async def _measure_lag(self) -> None:
        """Poll the relay for the writers' rows, and compare the times with those of the acknowledgments."""
        load = self.load
        relay = (await self.read_state(self.remote)).committed.leader.node
        newest = f"SELECT coalesce(max(sequence), 0) FROM {load.schema}.writes WHERE writer = w"
        query = f"SELECT ({newest}) FROM generate_series(0, {_WRITERS - 1}) w ORDER BY w".encode()
        samples: list[tuple[float, list[int]]] = []
        async with await connect(await self.remote.reader_dsn(relay), "holdfast_drill_lag", _TIMEOUTS) as connection:

            async def sample_until(until_ms: float) -> None:
                while load.now_ms() < until_ms:
                    rows = await (await connection.execute(query)).fetchall()
                    samples.append((load.now_ms(), [int(str(row[0])) for row in rows]))
                    await asyncio.sleep(_LAG_SAMPLE_INTERVAL_S)

            first_ms = load.now_ms()
            await sample_until(first_ms + _LAG_MEASUREMENT_S * 1000)
            writes = [a for a in load.history.iter_since(first_ms) if a.server]
            deadline_ms = load.now_ms() + _TIMEOUTS.replay_timeout_s * 1000
            while math.inf in (lags_ms := checks.compute_lags_ms(writes, samples)) and load.now_ms() < deadline_ms:
                await sample_until(load.now_ms() + 500)
        if not lags_ms or math.inf in lags_ms:
            raise FaultInjectionError("could not measure the lag: the writes did not reach the relay")
        self.record("lag_p50_ms", percentile(lags_ms, 0.5))
        self.record("lag_p99_ms", percentile(lags_ms, 0.99))

    async def evaluate(self, primary: HostCluster, standby: HostCluster) -> None:
        """Stop the load, and compare the clients' records with the rows of all nodes and the lost transactions."""
        load = self.load
        result = self.result
        expectation = self.expectation
        await load.stop()
        await self.wait_until_replicated(primary, standby)
        leader = (await self.read_state(primary)).committed.leader.node
        rows = await load.fetch_rows(await primary.reader_dsn(leader))
        for cluster, node in ((c, node) for c in (primary, standby) for node in c.nodes):
            is_same = set(await load.fetch_rows(await cluster.reader_dsn(node))) == set(rows)
            self.expect(is_same, f"{node} in region {cluster.name} does not have the rows of the primary")
        checked = check_history(
            load.history,
            rows,
            fault_at_ms=self.started_ms,
            stopped_at_ms=load.stopped_at_ms or 0,
            expected_payload=load.expected_payload,
            may_lose=expectation.may_lose is not None,
        )
        result.acknowledged = checked.acknowledged
        result.lost = len(checked.lost)
        result.problems += checks.check_writes(load.history, checked, expectation)
        dropped = load.connection_counters.dropped
        self.expect(expectation.allow_errors or not dropped, f"{dropped} client connections were dropped")
        for cluster in (c for c in (primary, standby) if c.name in expectation.never_rebuilt):
            result.problems += checks.check_not_rebuilt(cluster.name, await cluster.events(), self.started_ms)
        if self.stated_rpo is not None:
            promoted_ms, stated_ms = self.stated_rpo
            self.record("rpo_ms", actual_ms := checks.compute_rpo_ms(load.history, checked.lost, promoted_ms))
            result.problems += checks.check_stated_rpo(stated_ms, actual_ms)
            verifier = LossVerifier(primary, load, leader, source=standby)
            result.lost_transactions = (await verifier.verify(checked.lost)).model_dump()
            result.problems += verifier.problems
            self.report(f"lost transactions: {json.dumps(result.lost_transactions)}")


async def run_region_drill(
    name: str, scenario: Callable[[RegionContext], Awaitable[None]], options: StandaloneOptions, ledger_clients: int = 0
) -> RegionResult:
    """Run a scenario once on two new regions. Raises `HoldfastError` if they cannot be started.

    A step that fails or times out is a problem of the result. The logs of such a run are saved.
    """
    logging.getLogger("psycopg").setLevel(logging.ERROR)  # it warns of every statement on a host without power
    report = options.report
    parameters = {"max_prepared_transactions": "20"} if ledger_clients else {}
    async with contextlib.AsyncExitStack() as stack:
        # The clients must keep their connections when a node's host loses power.
        open_region = partial(host_cluster, progress=report, parameters=parameters, separate_proxies=True)
        home = await stack.enter_async_context(open_region())
        remote = await stack.enter_async_context(open_region(home=home))
        link = stack.enter_context(contextlib.closing(RegionLink(ROUND_TRIP_MS)))
        load = Workload(
            home.write_dsns,
            remote.read_dsn,
            run_id="region",
            writers=_WRITERS,
            idle=20,
            primary_readers=2,
            ledger_clients=ledger_clients,
            seed=options.seed,
        )
        stack.push_async_callback(load.close)
        context = RegionContext(home, remote, link, load, report)
        is_complete = False
        try:
            await context.start()
            await scenario(context)
            is_complete = True
        except (HoldfastError, psycopg.Error) as error:
            context.result.acknowledged = load.history.acknowledged
            context.result.problems.append(f"the drill could not be completed: {str(error).strip()}")
        finally:
            for cluster in (home, remote) if context.result.problems or not is_complete else ():
                path = archive_logs(cluster.collect_logs(), options.report_dir / f"{name}-{cluster.name}")
                report(f"the logs of region {cluster.name} are in {path}")
        return context.result
