"""The clients on the application's host, and the loss of the primary's host under their load."""

import asyncio
import contextlib
import json
import math
import shlex
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.errors import FaultInjectionError, list_messages
from holdfast_lab.drill.hosts.cluster import SIDECAR_HOST, WRITE_PORT, HostCluster
from holdfast_lab.drill.hosts.namespaces import FrozenProcesses
from holdfast_lab.drill.hosts.probes import expect_connection_result, expect_stopped, fetch, wait_until
from holdfast_lab.drill.replay.checks import Attempt, find_lost
from holdfast_lab.drill.replay.clients import PGBENCH_MODES, Clients
from holdfast_lab.drill.replay.scenario import verify_rows
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import StandaloneOptions
from holdfast_lab.timeouts import DrillTimeouts

FAULTS: Final = ("power", "freeze", "link")
_TIMEOUT_S: Final = DrillTimeouts().recovery_timeout_s
_QUIET_S: Final = 4.0
"""Time after a fault before the drill looks at the cluster, which would take CPU time from the failover."""
_POLL_INTERVAL_S: Final = 0.5
_LAST_ROWS: Final = "SELECT (SELECT max(produced) FROM entries), (SELECT max(id) FROM pgbench_history)"


@dataclass(slots=True)
class SidecarResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str
    acknowledged: int = 0
    lost: int = 0
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


@contextlib.contextmanager
def record_failure(cluster: HostCluster, options: StandaloneOptions, name: str) -> Iterator[SidecarResult]:
    """Provide the result of the drill ``name``, add any error of the block to it, and save the logs."""
    result = SidecarResult(cluster.postgresql_version)
    try:
        yield result
    except* (HoldfastError, psycopg.Error, TimeoutError) as errors:
        result.problems += [f"the drill ended early: {text}" for text in list_messages(errors)]
    options.report(f"the logs are in {archive_logs(cluster.collect_logs(), options.report_dir / name)}")


class Writers(Clients):
    """The clients of the program ``writers``, given with their ports, and optionally pgbench in each of its modes."""

    def __init__(
        self, cluster: HostCluster, dsn: str, ports: Mapping[str, int], directory: Path, *, with_pgbench: bool
    ) -> None:
        self._cluster = cluster
        self._ports = ports
        self._modes = PGBENCH_MODES if with_pgbench else ()
        command = cluster.hosts[SIDECAR_HOST].wrap_command(str(cluster.bed.postgresql.bin_dir / "pgbench"))
        pgbench = directory / "pgbench"
        pgbench.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@" {shlex.quote(make_conninfo(dsn))}\n')
        pgbench.chmod(0o700)
        super().__init__(dsn, str(pgbench), [], directory)

    def start(self, group: asyncio.TaskGroup) -> None:
        for run in (self._run_writers(), *map(self._run_pgbench, self._modes)):
            group.create_task(run)

    async def _run_writers(self) -> None:
        program = (sys.executable, "-m", "holdfast_lab.drill.sidecars.writers")
        clients = (f"{client}={port}" for client, port in self._ports.items())
        command = self._cluster.hosts[SIDECAR_HOST].wrap_command(*program, *clients)
        status, stdout, stderr = await self._run_process(command, None, WRITERS_DSN=self._dsn)
        if status != 0 or stderr:
            raise FaultInjectionError(f"the writers failed: {stderr.strip()}")
        self.attempts += [Attempt(*json.loads(line)) for line in stdout.splitlines()]

    async def wait_for_writes(self, node: str, absent: int = 0) -> None:
        """Wait until all but ``absent`` clients have written on the primary. Raises `FaultInjectionError`."""
        dsn = await self._cluster.reader_dsn(node)
        ((entry, history),) = await fetch(dsn, _LAST_ROWS)
        query = (
            f"SELECT client FROM entries WHERE produced > {entry or 0} "
            f"UNION SELECT client FROM pgbench_history WHERE id > {history or 0}"
        )

        async def have_written() -> bool:
            return len(await fetch(dsn, query)) >= len(self._ports) + len(self._modes) - absent

        if not await wait_until(have_written, _TIMEOUT_S, _POLL_INTERVAL_S):
            raise FaultInjectionError(f"a client did not write on {node} within {_TIMEOUT_S:g} s")

    async def lose_host(self, fault: str, absent: int = 0, on_fault: Callable[[], object] = tuple) -> float:
        """Make the primary's host fail until the clients write again. Return the fault's Unix time in milliseconds."""
        cluster = self._cluster
        primary = await wait_for_primary(cluster)
        await self.wait_for_writes(primary)
        host = cluster.hosts[primary]
        inject = {"power": host.power_off, "freeze": host.freeze, "link": host.disconnect}[fault]
        frozen = await asyncio.to_thread(inject)
        at_ms = time.time() * 1000
        on_fault()
        await asyncio.sleep(_QUIET_S)
        if isinstance(frozen, FrozenProcesses):
            await expect_stopped(frozen.processes)
        else:
            await expect_connection_result("timeout", host.address, WRITE_PORT)

        async def has_successor() -> bool:
            return await cluster.find_serving_primary() not in (None, primary)

        if not await wait_until(has_successor, _TIMEOUT_S, _POLL_INTERVAL_S):
            raise FaultInjectionError(f"{primary} had no successor within {_TIMEOUT_S:g} s")
        await self.wait_for_writes(await cluster.require_serving_primary("check the clients"), absent)
        repair = {"power": host.power_on, "link": host.restore_network}
        await asyncio.to_thread(frozen.thaw if isinstance(frozen, FrozenProcesses) else repair[fault])
        return at_ms


@contextlib.asynccontextmanager
async def run_writers(
    cluster: HostCluster, result: SidecarResult, dsn: str, ports: Mapping[str, int], *, with_pgbench: bool = False
) -> AsyncIterator[Writers]:
    """Run clients on new tables during the block. Then compare the rows with their attempts, and update ``result``."""
    primary_dsn = await cluster.reader_dsn(await wait_for_primary(cluster))
    await fetch(primary_dsn, "DROP TABLE IF EXISTS entries, counters")
    with tempfile.TemporaryDirectory(dir=cluster.bed.root) as directory:
        pgbench = str(cluster.bed.postgresql.bin_dir / "pgbench")
        await Clients(primary_dsn, pgbench, [], Path(directory)).create_tables()
        writers = Writers(cluster, dsn, ports, Path(directory), with_pgbench=with_pgbench)
        async with asyncio.timeout(None) as deadline, asyncio.TaskGroup() as group:
            writers.start(group)
            yield writers
            writers.stopping.set()
            deadline.reschedule(asyncio.get_running_loop().time() + _TIMEOUT_S)
    rows, problems = await verify_rows(await cluster.reader_dsn(await wait_for_primary(cluster)), writers.attempts)
    result.acknowledged += sum(attempt.error is None for attempt in writers.attempts)
    result.lost += len(find_lost(writers.attempts, rows))
    result.problems += problems


def measure_wait_ms(attempts: Iterable[Attempt], fault_ms: float) -> int:
    """Return the longest time from a client's attempt to its next success, among those that a fault has delayed.

    Each client's attempts must be in order. pgbench records no time for an attempt after which it exits.
    """
    waiting_since_ms: dict[str, float] = {}
    longest_ms = 0.0
    for attempt in attempts:
        since_ms = waiting_since_ms.setdefault(attempt.client, attempt.start_ms)
        if attempt.error is None:
            del waiting_since_ms[attempt.client]
            if since_ms < fault_ms + _QUIET_S * 1000 and fault_ms < attempt.end_ms:
                longest_ms = max(longest_ms, attempt.end_ms - since_ms)
    return math.ceil(longest_ms)
