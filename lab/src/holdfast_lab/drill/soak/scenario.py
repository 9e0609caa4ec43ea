"""The course of a run: the set-up, the schedule, and the final checks."""

import asyncio
import contextlib
import shutil
from functools import partial
from pathlib import Path
from typing import Final

import psycopg

from holdfast.core.model.errors import HoldfastError
from holdfast.system.account import resolve_os_user
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.cdc.consumers import open_consumers
from holdfast_lab.drill.errors import FaultInjectionError, list_messages
from holdfast_lab.drill.fixture_database import create_fixture_database, read_fingerprint
from holdfast_lab.drill.hosts.cluster import host_cluster
from holdfast_lab.drill.hosts.disk import SHARED_DIR
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.hosts.volumes import Volume, VolumeKind
from holdfast_lab.drill.soak import resources, synapse, transfers
from holdfast_lab.drill.soak.context import (
    NODES,
    REPOSITORY,
    TABLESPACE_DIR,
    TIMEOUTS,
    SoakContext,
    SoakResult,
    create_directory,
)
from holdfast_lab.drill.soak.copies import check_copies, check_streams
from holdfast_lab.drill.soak.faults import delay_replay, inject_fault
from holdfast_lab.drill.soak.load import run_load
from holdfast_lab.drill.soak.operations import Operator
from holdfast_lab.drill.soak.schedule import ALL_KINDS, KINDS_WITHOUT_RESTART, Fault, ScheduledEvent, build_schedule
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.layout import APP_USER

_VOLUME: Final = Volume(VolumeKind.SMALL, 4096, with_agent=True)


class _Soak:
    """The steps of one run."""

    def __init__(self, context: SoakContext, schedule: list[ScheduledEvent], minutes: int, *, is_steady: bool) -> None:
        self._context = context
        self._cluster = context.cluster
        self._result = context.result
        self._schedule = schedule
        self._minutes = minutes
        self._is_steady = is_steady
        self._operator = Operator(context)

    async def run(self, history_dir: Path) -> None:
        context = self._context
        fingerprint = await self._install()
        user = resolve_os_user(prerequisites.find_server_user())
        context.report("starting the CDC consumers, Synapse and the other clients")
        async with open_consumers(self._cluster.write_dsns[0], self._cluster.bed.postgresql.bin_dir, user) as consumers:
            async with run_load(context) as load:
                context.report("taking the first backup, and waiting for the copies of the slots")
                async with asyncio.timeout(TIMEOUTS.soak_settle_timeout_s):
                    await context.repeat("backup", "create")
                await self._wait_until_ready()
                await self._run_schedule()
                await context.wait_until_healthy()
                await load.check_progress()
            context.report("comparing the clients' history, the CDC streams and the nodes")
            primary = await self._wait_until_idle()
            await load.check(primary, history_dir)
            await self._check_operations(primary)
            await check_streams(context, consumers, primary)
            async with asyncio.timeout(TIMEOUTS.soak_settle_timeout_s):
                await check_copies(context, primary, fingerprint)
            await self._check_status()

    async def _install(self) -> dict[str, str]:
        """Create the cluster and its databases, and return the fingerprint of the fixture database."""
        cluster = self._cluster
        for host in cluster.hosts.values():
            for path in (TABLESPACE_DIR, SHARED_DIR / REPOSITORY):
                await asyncio.to_thread(create_directory, host, path)
        await cluster.install()
        dsn = await cluster.direct_dsn(await self._context.find_primary())
        await create_fixture_database(dsn, tablespace_dir=TABLESPACE_DIR)
        await fetch(dsn, f"ALTER ROLE {APP_USER} REPLICATION")
        await fetch(
            dsn, f"CREATE DATABASE {synapse.DATABASE} OWNER {APP_USER} ENCODING UTF8 LOCALE 'C' TEMPLATE template0"
        )
        await fetch(cluster.write_dsn, transfers.SCHEMA)
        return await read_fingerprint(dsn)

    async def _wait_until_ready(self) -> None:
        if not await wait_until(self._context.are_slots_ready, TIMEOUTS.soak_settle_timeout_s, 1):
            raise FaultInjectionError("the logical slots were not copied to the standbys")
        await self._context.wait_until_healthy()

    async def _run_schedule(self) -> None:
        self._context.report(f"running {len(self._schedule)} faults and operations in {self._minutes} minutes")
        sampler = resources.ResourceSampler(self._cluster)
        async with asyncio.TaskGroup() as group:
            tasks = {group.create_task(self._run_event(event)): event for event in self._schedule}
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(60 * self._minutes):
                    await (sampler.run() if self._is_steady else delay_replay(self._context))
            _, pending = await asyncio.wait(tasks, timeout=TIMEOUTS.soak_settle_timeout_s)
            for task in pending:
                self._result.problems.append(f"this event did not end: {tasks[task]}")
                task.cancel()
        self._result.resources = {name: resources.summarize(samples) for name, samples in sampler.samples.items()}
        self._result.problems += resources.find_growth(self._result.resources)
        if self._is_steady:
            self._context.report(resources.describe_event_log(self._result.resources))

    async def _run_event(self, event: ScheduledEvent) -> None:
        await asyncio.sleep(event.at_s)
        async with self._context.locks[event.kind]:
            if isinstance(event.kind, Fault):
                await inject_fault(self._context, event)
            else:
                await self._operator.perform(event)
        self._result.completed_events += 1
        self._context.report(f"{event.kind} has ended; the primary is {await self._context.find_primary()}")

    async def _wait_until_idle(self) -> str:
        """Return the primary once the last transactions of the stopped clients have ended."""
        primary = await self._context.wait_until_healthy()
        query = f"SELECT 1 FROM pg_stat_activity WHERE usename = '{APP_USER}' AND backend_xid IS NOT NULL"

        async def is_idle() -> bool:
            return not await self._cluster.sql(query, primary)

        if not await wait_until(is_idle, TIMEOUTS.recovery_timeout_s, 1):
            self._result.problems.append("a transaction is still open although its client has disconnected")
        return primary

    async def _check_operations(self, primary: str) -> None:
        applied = [number for (number,) in await self._cluster.sql("TABLE migrations ORDER BY 1", primary)]
        if applied != list(range(1, self._operator.migrations + 1)):
            self._result.problems.append(f"of {self._operator.migrations} migrations, these were applied: {applied}")
        for node in self._cluster.nodes:
            if await self._cluster.sql("SHOW work_mem", node) != [(f"{self._operator.work_mem_mb}MB",)]:
                self._result.problems.append(f"{node} lacks the last change of work_mem")

    async def _check_status(self) -> None:
        async def is_healthy() -> bool:
            return (await self._cluster.holdfast("status")).returncode == 0

        if not await wait_until(is_healthy, TIMEOUTS.recovery_timeout_s, TIMEOUTS.soak_retry_interval_s):
            self._result.problems.append("holdfast status does not report a healthy cluster")


async def _run(options: StandaloneOptions, *, is_steady: bool) -> SoakResult:
    synapse.find_synapse()
    minutes = options.minutes or (45 if is_steady else 15)
    schedule = build_schedule(options.seed, minutes, KINDS_WITHOUT_RESTART if is_steady else ALL_KINDS)
    async with contextlib.AsyncExitStack() as stack:
        scratch_dir = prerequisites.make_temporary_root(len(NODES), prerequisites.find_server_user())
        stack.callback(shutil.rmtree, scratch_dir, ignore_errors=True)
        scratch_dir.chmod(0o711)
        hosts = host_cluster(
            progress=options.report,
            init_options=[f"--backup-repository={SHARED_DIR / REPOSITORY}"],
            install=False,
            parameters={"wal_level": "logical"},
            volumes=None if is_steady else dict.fromkeys(NODES, _VOLUME),
        )
        cluster = await stack.enter_async_context(hosts)
        result = SoakResult(cluster.postgresql_version, options.seed, list(map(str, schedule)))
        context = SoakContext(cluster, options.report, result, scratch_dir)
        context.log_dir.mkdir(parents=True)
        try:
            await _Soak(context, schedule, minutes, is_steady=is_steady).run(
                options.report_dir / f"soak-{options.seed}"
            )
        except* (HoldfastError, psycopg.Error, TimeoutError) as errors:
            result.problems += list_messages(errors)
        options.report(f"{result.completed_events} events; longest stall {result.longest_stall_ms} ms; {result.counts}")
        if result.problems:
            options.report("\n  ".join([f"the schedule of seed {options.seed} was:", *result.schedule]))
            options.report(f"holdfast status\n{(await cluster.holdfast('status')).stdout}")
            archive = archive_logs(cluster.collect_logs(), options.report_dir / f"soak-{options.seed}")
            options.report(f"the logs of this run are in {archive}")
        return result


SOAK_DRILLS: Final = (
    DrillDefinition(
        name="soak",
        title="Faults and operations overlap under every kind of load",
        fault="a seeded schedule of seven kinds of fault and eight kinds of operation, some of which are killed",
        proves="the clients, every node, the CDC streams and a restore agree, and the cluster recovers without repair",
        run=partial(_run, is_steady=False),
        needs_hosts=True,
    ),
    DrillDefinition(
        name="soak-steady",
        title="The load of soak runs without any restart",
        fault="none; backups, migrations, parameter changes and certificate renewals",
        proves="memory, file descriptors, the size of etcd and the log volume are bounded",
        run=partial(_run, is_steady=True),
        needs_hosts=True,
    ),
)
