"""A cluster that forms, serves and fails over with a twentieth of a CPU for each process."""

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import psycopg

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.system.waiting import Wait
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.checks.history_checker import check_history, longest_gap_ms
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import POSTGRES_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.drill.overload.cpu_affinity import pin_process
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.drill.starvation.busy_processes import get_starved_cpu, read_cpu_share_percent, starve_hosts
from holdfast_lab.drill.starvation.checks import COMMAND_CHECKS, find_interventions
from holdfast_lab.sandbox.processes import ProcessHandle
from holdfast_lab.timeouts import DrillTimeouts

_TIMEOUTS: Final = DrillTimeouts()
_MAX_SHARE_PERCENT: Final = 10
"""Share of a CPU above which an agent was not starved, so that the run proves nothing."""
_COMMAND_INTERVAL_S: Final = 5


@dataclass(slots=True)
class StarvationResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str
    acknowledged: int = 0
    lost: int = 0
    commands_checked: int = 0
    cpu_share_percent: dict[str, float] = field(default_factory=dict)
    """The part of a CPU that each process got while it wanted one."""
    measurements: dict[str, float] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


class _StarvationRun:
    def __init__(self, cluster: HostCluster, load: Workload, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._load = load
        self._report = report
        self._primary = next(iter(cluster.hosts))
        self.result = StarvationResult(cluster.postgresql_version)

    async def execute(self, duration_s: float) -> None:
        load = self._load
        with starve_hosts(self._cluster) as busy_pids:
            self._report(f"installing the cluster on one CPU, beside {len(busy_pids)} busy processes")
            started_ms = load.now_ms()
            await self._cluster.install(_TIMEOUTS.starved_step_timeout_s)
            self._record("formation_ms", load.now_ms() - started_ms)
            processes = await asyncio.to_thread(self._find_processes)
            await self._serve(duration_s)
            self._measure_shares(processes, busy_pids[0])
            killed_ms = await self._fail_over()
            killed = processes.pop(f"{self._primary} postmaster")
            for name, process in processes.items():
                self._expect(process.is_alive(), f"{name} has exited")
            self._expect(not killed.is_alive(), "the primary has survived SIGKILL")
            await load.stop()
        await self._evaluate(killed_ms)

    def _expect(self, condition: bool, problem: str) -> None:
        if not condition and problem not in self.result.problems:
            self._report(problem)
            self.result.problems.append(problem)

    def _record(self, name: str, value: float) -> None:
        self.result.measurements[name] = round(value)
        self._report(f"{name} = {value:.0f}")

    def _find_processes(self) -> dict[str, ProcessHandle]:
        cluster = self._cluster
        finders = {
            "agent": cluster.agent,
            "proxy": cluster.proxy,
            "etcd": cluster.dcs_member,
            "postmaster": cluster.postmaster,
        }
        processes = {}
        for node in cluster.nodes:
            for kind, find in finders.items():
                process = find(node)
                if process is None:
                    raise FaultInjectionError(f"{node} {kind} is not running")
                processes[f"{node} {kind}"] = process
        return processes

    def _measure_shares(self, processes: dict[str, ProcessHandle], busy_pid: int) -> None:
        shares = self.result.cpu_share_percent
        shares["busy process"] = read_cpu_share_percent(busy_pid)
        for name, process in processes.items():
            with contextlib.suppress(OSError):  # its exit is reported later
                shares[name] = read_cpu_share_percent(process.pid)
        self._report("share of a CPU: " + ", ".join(f"{name} {share} %" for name, share in shares.items()))
        for node in self._cluster.nodes:
            self._expect(shares.get(f"{node} agent", 0) <= _MAX_SHARE_PERCENT, f"the agent of {node} was not starved")

    async def _serve(self, duration_s: float) -> None:
        load = self._load
        await load.setup()
        await load.start()
        self._report(f"running clients and commands for {duration_s:g} s")
        started_ms = load.now_ms()
        until_s = time.monotonic() + duration_s
        # A command on the operator's machine cannot tell from its own speed that the hosts are slow.
        await asyncio.gather(
            self._check_commands(until_s, is_starved=False), self._check_commands(until_s, is_starved=True)
        )
        stall_ms, _ = longest_gap_ms(load.history.acknowledged_at_ms(), started_ms, load.now_ms())
        self._record("commits_per_s", 1000 * load.history.acknowledged / (load.now_ms() - started_ms))
        self._record("longest_stall_ms", stall_ms)
        self._expect(stall_ms < Timeouts().hold_timeout_ms, f"no commit was acknowledged for {stall_ms:.0f} ms")
        failed = load.history.errors + load.history.unknown
        self._expect(failed == 0, f"{failed} writes failed before the primary was killed")
        state = await self._read_cluster_state()
        self._expect(state is not None and state.epoch == 1, "an election was held although the primary was working")

    async def _read_cluster_state(self) -> ClusterState | None:
        """Read the cluster state as soon as etcd, which is starved too, has a leader."""
        wait = Wait(_TIMEOUTS.starved_step_timeout_s)
        while True:
            try:
                return await self._cluster.read_cluster_state()
            except DcsUnavailableError:
                if not await wait.pause():
                    raise

    async def _check_commands(self, until_s: float, *, is_starved: bool) -> None:
        for command in itertools.cycle(COMMAND_CHECKS):
            if time.monotonic() >= until_s:
                return
            await self._check_command(command, is_starved=is_starved)
            await asyncio.sleep(_COMMAND_INTERVAL_S)

    async def _check_command(self, command: str, *, is_starved: bool) -> None:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "holdfast.cli", *command.split(), "--json"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=self._cluster.bed.root,  # a process in this directory ends with the test bed
            env={**os.environ, "HOLDFAST_CONFIG": str(self._cluster.config_file)},
        )
        if is_starved:
            pin_process(process.pid, [get_starved_cpu()])
        output, errors = await process.communicate()
        self.result.commands_checked += 1
        try:
            statements = list(COMMAND_CHECKS[command](json.loads(output), self._primary))
        except ValueError, KeyError:
            statements = [(output + errors).decode().strip()[-500:]]
        self._expect(not statements, f"`holdfast {command}` reported: {'; '.join(statements)}")

    async def _fail_over(self) -> float:
        """Kill the primary, wait until another node acknowledges a write, and return the time of the kill."""
        self._report(f"killing PostgreSQL on {self._primary}")
        killed_ms = await self._cluster.kill_postgres(self._primary)
        former_address = f"{self._cluster.hosts[self._primary].address}:{POSTGRES_PORT}"

        async def is_replaced() -> bool:
            servers = (write.server for write in self._load.history.iter_since(killed_ms))
            return any(server is not None and server.address != former_address for server in servers)

        if not await wait_until(is_replaced, _TIMEOUTS.starved_step_timeout_s, interval_s=0.1):
            raise FaultInjectionError(f"the primary was not replaced within {_TIMEOUTS.starved_step_timeout_s:g} s")
        self._record("failover_ms", self._load.now_ms() - killed_ms)
        if not await self._cluster.wait_until_healthy(_TIMEOUTS.starved_step_timeout_s):
            raise FaultInjectionError(f"{self._primary} did not rejoin within {_TIMEOUTS.starved_step_timeout_s:g} s")
        self._record("rejoin_ms", self._load.now_ms() - killed_ms)
        return killed_ms

    async def _evaluate(self, killed_ms: float) -> None:
        load = self._load
        checked = check_history(
            load.history,
            await load.fetch_rows(self._cluster.write_dsn),
            fault_at_ms=killed_ms,
            stopped_at_ms=load.stopped_at_ms or 0,
            expected_payload=load.expected_payload,
        )
        self.result.acknowledged = checked.acknowledged
        self.result.lost = len(checked.lost)
        self._record("failed_writes", checked.errors + checked.unknown)
        self._expect(checked.is_clean, "the rows or the reads contradict what the clients were told")
        # The former primary may have to be stopped for its rewind.
        events = [e for e in await self._cluster.events() if e.source != self._primary or e.kind != "postgres.stopped"]
        self.result.problems += find_interventions(events)


async def run_cpu_starvation(options: StandaloneOptions, duration_s: float = 300) -> StarvationResult:
    """Run the drill once, with clients for ``duration_s`` before the kill. The logs of a failed run are saved.

    Raises `HoldfastError` if the hosts cannot be booted.
    """
    async with host_cluster(progress=options.report, install=False) as cluster:
        load = Workload(
            cluster.write_dsns,
            cluster.read_dsn,
            run_id="starvation",
            idle=0,
            primary_readers=2,
            seed=options.seed,
            timeouts=DrillTimeouts(read_port_timeout_s=_TIMEOUTS.starved_step_timeout_s),
        )
        run = _StarvationRun(cluster, load, options.report)
        try:
            await run.execute(duration_s)
        except (HoldfastError, psycopg.Error) as error:
            run.result.problems.append(f"the drill could not be completed: {str(error).strip()}")
        finally:
            await load.close()
        if run.result.problems:
            path = archive_logs(cluster.collect_logs(), options.report_dir / CPU_STARVATION.name)
            options.report(f"the logs are in {path}")
        return run.result


CPU_STARVATION: Final = DrillDefinition(
    name="cpu-starvation",
    title="Every host is short of CPU time",
    fault="Busy processes leave each process a twentieth of a CPU. After five minutes, the primary is killed.",
    proves="The cluster forms, commits and fails over. No working server is killed or reported as failed.",
    run=run_cpu_starvation,
    scenarios=("B7",),
    needs_hosts=True,
)
