"""The drill ``saturated-primary``: diagnosis and failover while backends use all CPU time of the primary's host."""

import asyncio
import contextlib
import statistics
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Final

import psycopg

from holdfast.core.model.errors import HoldfastError
from holdfast.features.incident.analysis import build_incidents
from holdfast.system.cgroups import list_groups
from holdfast.system.priority import Subgroup
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.checks.history_checker import check_history
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import POSTGRES_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.scenario import MAX_STALL_MS
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.drill.starvation.browser import ConsolePage, find_chromium, open_console
from holdfast_lab.drill.starvation.busy_processes import read_cpu_share_percent
from holdfast_lab.drill.starvation.checks import find_console_gaps, find_interventions
from holdfast_lab.sandbox.connection import connect
from holdfast_lab.timeouts import DrillTimeouts

BACKENDS: Final = 100
QUERY_MARKER: Final = "month_end"
"""A name in the statement of the busy backends, which remains when its constants are removed."""
_QUERY: Final = f"SELECT count(*) AS {QUERY_MARKER} FROM (SELECT generate_series(1, 1000000000000)) numbers"
_COMMANDS: Final = ("status", "traffic activity")
_TIMEOUTS: Final = DrillTimeouts()
_COMMAND_INTERVAL_S: Final = 5
_MAX_ANSWER_S: Final = 30
"""Time after which a command counts as not having answered."""
_VIEW_INTERVAL_S: Final = 0.5
_ONSET_S: Final = 10
"""Time within which the statement must appear, except in ``status``. The history is stored every five seconds."""
_MAX_SHARE_PERCENT: Final = 50
"""Share of a CPU above which a backend had too few competitors, so that the run proves nothing."""
_TARGET_STALL_RATIO: Final = 1.5
_TARGET_REPORT_ERROR_PERCENT: Final = 10


@dataclass(slots=True)
class SaturationResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str
    acknowledged: int = 0
    lost: int = 0
    measurements: dict[str, float] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class _Trial:
    """A primary that is going to lose power, and its clients."""

    name: str
    primary: str
    epoch: int
    load: Workload


class _SaturationRun:
    def __init__(self, cluster: HostCluster, seed: int, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._seed = seed
        self._report = report
        self.result = SaturationResult(cluster.postgresql_version)

    async def execute(self, duration_s: float) -> None:
        async with self._start_trial("idle") as trial:
            idle_ms = await self._lose_power(trial)
        await asyncio.to_thread(self._cluster.hosts[trial.primary].power_on)
        async with self._start_trial("saturated") as trial, contextlib.AsyncExitStack() as backends:
            # As in the control, no browser competes with the standbys during the failover.
            async with open_console(self._cluster, trial.primary) as page:
                await self._wait_for_console(page, trial)
                pids = await backends.enter_async_context(self._saturate(trial))
                started_ms = trial.load.now_ms()
                await self._observe(page, trial, duration_s)
            await self._check_undisturbed(trial, started_ms)
            await self._verify_saturation(trial, pids)
            stall_ms = await self._lose_power(trial)
        ratio = round(stall_ms / idle_ms, 2)
        self.result.targets.append(
            make_target("stall relative to an idle host", ratio, "times", at_most=_TARGET_STALL_RATIO)
        )

    def _expect(self, condition: bool, problem: str) -> None:
        if not condition and problem not in self.result.problems:
            self._report(problem)
            self.result.problems.append(problem)

    def _record(self, name: str, value: float) -> None:
        self.result.measurements[name] = round(value, 1)
        self._report(f"{name} = {round(value, 1):g}")

    @contextlib.asynccontextmanager
    async def _start_trial(self, name: str) -> AsyncIterator[_Trial]:
        """Start new clients, so that both trials have them on all proxies, once etcd's leader has left the primary."""
        cluster = self._cluster
        if not await cluster.wait_until_healthy(_TIMEOUTS.recovery_timeout_s):
            raise FaultInjectionError(f"the cluster was not healthy within {_TIMEOUTS.recovery_timeout_s:g} s")
        state = await cluster.read_cluster_state()
        assert state is not None
        primary = state.committed.leader.node

        async def has_separate_dcs_leader() -> bool:
            return await cluster.find_dcs_leader() not in (None, primary)

        if not await wait_until(has_separate_dcs_leader, _TIMEOUTS.recovery_timeout_s, interval_s=1):
            raise FaultInjectionError(f"the leader of etcd stayed on the primary {primary}")
        load = Workload(cluster.write_dsns, cluster.read_dsn, run_id=name, idle=0, primary_readers=2, seed=self._seed)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(load.close)
            await load.setup()
            await load.start()
            await asyncio.sleep(_TIMEOUTS.warm_up_ms / 1000)
            yield _Trial(name, primary, state.epoch, load)

    @contextlib.asynccontextmanager
    async def _saturate(self, trial: _Trial) -> AsyncIterator[list[int]]:
        """Start the query in all direct sessions at once, and provide their PIDs as the host knows them."""
        dsn = self._cluster.app_dsn([trial.primary], POSTGRES_PORT)
        async with contextlib.AsyncExitStack() as stack:
            connections = []
            for _ in range(BACKENDS):
                connections.append(await connect(dsn, {}, close_on_cancel=True))
                stack.push_async_callback(connections[-1].close)
            for connection in connections:
                connection.pgconn.send_query(_QUERY.encode())  # the result never arrives
            self._report(f"{BACKENDS} direct backends are busy on {trial.primary}")
            yield [connection.info.backend_pid for connection in connections]

    async def _verify_saturation(self, trial: _Trial, pids: list[int]) -> None:
        cluster = self._cluster
        query = "SELECT pid FROM pg_stat_activity WHERE state = 'active'"
        active = {pid for (pid,) in await fetch(await cluster.direct_dsn(trial.primary), query)}
        backend = await asyncio.to_thread(cluster.hosts[trial.primary].find_process, pids[0])
        if backend is None or not active.issuperset(pids):
            raise FaultInjectionError(f"only {len(active.intersection(pids))} of {BACKENDS} backends are still busy")
        share_percent = read_cpu_share_percent(backend.pid)
        self._record("backend_cpu_share_percent", share_percent)
        if share_percent > _MAX_SHARE_PERCENT:
            raise FaultInjectionError("the backends did not saturate the CPUs: use taskset to run the drill on fewer")
        is_separate = list_groups(backend.pid, "cpu")[0].endswith(f"/{Subgroup.POSTGRESQL}")
        self._expect(is_separate, f"PostgreSQL has no control group of its own on {trial.primary}")

    async def _wait_for_console(self, page: ConsolePage, trial: _Trial) -> None:
        async def is_complete() -> bool:
            return not list(find_console_gaps(await page.read(), trial.primary))

        if not await wait_until(is_complete, _TIMEOUTS.recovery_timeout_s, _VIEW_INTERVAL_S):
            raise FaultInjectionError(f"the console was incomplete before the saturation: {await page.read()}")

    async def _watch_console(self, page: ConsolePage, trial: _Trial, named_from_s: float, until_s: float) -> None:
        views = 0
        stale_views = 0
        while time.monotonic() < until_s:
            view = await page.read()
            for gap in find_console_gaps(view, trial.primary):
                self._expect(False, gap)
            if time.monotonic() >= named_from_s:
                self._expect(QUERY_MARKER in view.sessions, "the console's sessions did not show the query")
            views += 1
            stale_views += "Stale:" in view.topology + view.findings + view.sessions
            await asyncio.sleep(_VIEW_INTERVAL_S)
        self._record("console_views", views)
        self._record("console_views_with_stale_part", stale_views)

    async def _repeat_command(self, command: str, trial: _Trial, named_from_s: float, until_s: float) -> None:
        host = self._cluster.hosts[trial.primary]
        durations_s = []
        while (started_s := time.monotonic()) < until_s:
            done = await asyncio.to_thread(host.attempt, f"timeout {_MAX_ANSWER_S} holdfast {command}")
            durations_s.append(time.monotonic() - started_s)
            # Status 1 is an answer too: the cluster is not healthy.
            if done.returncode not in (0, 1) or not done.stdout:
                self._expect(False, f"`holdfast {command}` did not answer (status {done.returncode}): {done.stderr}")
            elif (started_s >= named_from_s or command == "status") and QUERY_MARKER not in done.stdout:
                self._report(done.stdout)
                self._expect(False, f"`holdfast {command}` did not name the query")
            await asyncio.sleep(max(0, min(_COMMAND_INTERVAL_S, until_s - time.monotonic())))
        name = command.replace(" ", "_")
        self._record(f"{name}_runs", len(durations_s))
        self._record(f"{name}_median_s", statistics.median(durations_s))
        self._record(f"{name}_longest_s", max(durations_s))

    async def _observe(self, page: ConsolePage, trial: _Trial, duration_s: float) -> None:
        self._report(f"watching the console, and running commands on {trial.primary}, for {duration_s:g} s")
        named_from_s = time.monotonic() + _ONSET_S
        until_s = time.monotonic() + duration_s
        checks = [self._repeat_command(command, trial, named_from_s, until_s) for command in _COMMANDS]
        checks.append(self._watch_console(page, trial, named_from_s, until_s))
        tasks = [asyncio.create_task(check) for check in checks]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel_and_wait(*tasks)

    async def _check_undisturbed(self, trial: _Trial, started_ms: float) -> None:
        state = await self._cluster.read_cluster_state()
        if state is None or state.epoch != trial.epoch:
            raise HoldfastError("an election was held although the primary was working")
        events = [event for event in await self._cluster.events() if event.time_ms >= started_ms]
        self.result.problems += find_interventions(events)
        for event in events:
            is_vote = event.kind == "health_status.changed" and event.detail.get("state") == "unreachable"
            self._expect(not is_vote, f"{event.source} considered the working primary unreachable")
        history = trial.load.history
        failed = history.errors + history.unknown
        self._expect(failed == 0, f"{failed} writes failed before the power loss")
        commits = sum(at_ms >= started_ms for at_ms in history.acknowledged_at_ms())
        self._record("saturated_commits_per_s", 1000 * commits / (trial.load.now_ms() - started_ms))

    async def _lose_power(self, trial: _Trial) -> float:
        """Power the primary's host off, check the rows and the incident report, and return the stall in ms."""
        cluster = self._cluster
        load = trial.load
        host = cluster.hosts[trial.primary]
        self._report(f"power loss of the {trial.name} primary {trial.primary}")
        fault_ms = load.now_ms()
        await asyncio.to_thread(host.power_off)
        injection_ms = load.now_ms() - fault_ms

        async def is_replaced() -> bool:
            servers = (write.server for write in load.history.iter_since(fault_ms))
            return any(s is not None and s.address != f"{host.address}:{POSTGRES_PORT}" for s in servers)

        if not await wait_until(is_replaced, _TIMEOUTS.failover_timeout_s, interval_s=0.1):
            raise HoldfastError(f"the primary was not replaced within {_TIMEOUTS.failover_timeout_s:g} s")
        await asyncio.sleep((_TIMEOUTS.settle_ms + _TIMEOUTS.event_flush_wait_ms) / 1000)
        await load.stop()
        incident = build_incidents(await cluster.events())[-1]
        if incident.number <= trial.epoch or incident.outage is None or incident.history.new_primary is None:
            raise HoldfastError(f"there is no report of the loss of {trial.primary}")
        checked = check_history(
            load.history,
            await load.fetch_rows(await cluster.reader_dsn(incident.history.new_primary)),
            fault_at_ms=fault_ms,
            stopped_at_ms=load.stopped_at_ms or load.now_ms(),
            injection_ms=injection_ms,
            expected_payload=load.expected_payload,
        )
        self.result.acknowledged += checked.acknowledged
        self.result.lost += len(checked.lost)
        self._expect(checked.is_clean, "the rows or the reads contradict what the clients were told")
        self._expect(checked.rto_ms <= MAX_STALL_MS, f"writes stalled for {checked.rto_ms:.0f} ms")
        self._record(f"{trial.name}_stall_ms", checked.rto_ms)
        # The stall begins at the fault, but the reported outage at the last commit.
        last_ms = max((at_ms for at_ms in load.history.acknowledged_at_ms() if at_ms <= fault_ms), default=fault_ms)
        self._record(f"{trial.name}_last_commit_before_fault_ms", fault_ms - last_ms)
        self._record(f"{trial.name}_reported_outage_ms", incident.outage.ms)
        error_percent = round(100 * abs(incident.outage.ms / checked.rto_ms - 1), 1)
        name = f"error of the reported outage ({trial.name} host)"
        self.result.targets.append(make_target(name, error_percent, "%", at_most=_TARGET_REPORT_ERROR_PERCENT))
        return checked.rto_ms


async def run_saturated_primary(options: StandaloneOptions, duration_s: float = 180) -> SaturationResult:
    """Run the drill once, with ``duration_s`` of saturation. The logs of a failed run are saved.

    Raises `HoldfastError` if there is no browser, or if the hosts cannot be booted with CPU weights.
    """
    find_chromium()
    async with host_cluster(progress=options.report, with_cpu_groups=True) as cluster:
        run = _SaturationRun(cluster, options.seed, options.report)
        try:
            await run.execute(duration_s)
        except (HoldfastError, psycopg.Error) as error:
            run.result.problems.append(f"the drill could not be completed: {str(error).strip()}")
        if run.result.problems:
            path = archive_logs(cluster.collect_logs(), options.report_dir / SATURATED_PRIMARY.name)
            options.report(f"the logs are in {path}")
        return run.result


SATURATED_PRIMARY: Final = DrillDefinition(
    name="saturated-primary",
    title="Backends saturate the primary's host, which then loses power",
    fault="100 direct backends keep the primary's CPUs busy. After three minutes, its host loses power.",
    proves="Commands and the console name the query, only the power loss causes a failover, and its report is right.",
    run=run_saturated_primary,
    scenarios=("B7",),
    needs_hosts=True,
)
