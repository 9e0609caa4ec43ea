"""The drill ``major-upgrade-in-place``: a failed and an interrupted upgrade, then a failover and a restore."""

import asyncio
import contextlib
import json
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil
import psycopg

from holdfast.api.procedure.runner import list_procedures, read_procedure
from holdfast.api.procedure.types import ProcedureKind
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.postgres.installation import ENVIRONMENT_VARIABLE, Installation
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.backup.context import open_restored_server
from holdfast_lab.drill.backup.load import CommitLoad, read_commits
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.cdc.scenario import wait_for_primary, wait_for_successor
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.fixture_database import FIXTURE_DATABASE, create_fixture_database, read_fingerprint
from holdfast_lab.drill.hosts.cluster import DATA_DIR, HostCluster, host_cluster
from holdfast_lab.drill.hosts.disk import SHARED_DIR
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.major_upgrade import find_versions
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.soak.context import REPOSITORY, TABLESPACE_DIR, create_directory
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.layout import APP_DATABASE, ClusterLayout, remove_cluster

_COMMAND_TIMEOUT_S: Final = 900
_RELATION_FILES: Final = """
SELECT relname, pg_relation_filepath(oid) FROM pg_class
 WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'i', 'm') AND relpersistence = 'p'
"""


@dataclass(slots=True)
class InPlaceUpgradeResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str
    acknowledged: int = 0
    lost: int = 0
    killed_in: list[str] = field(default_factory=list)
    """The steps that were unfinished when the command was killed."""
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


@contextlib.asynccontextmanager
async def open_old_cluster(
    old: Installation, new: Installation, report: Callable[[str], None]
) -> AsyncIterator[HostCluster]:
    """Provide a cluster of version ``old`` with a backup repository, on hosts that also have ``new``."""
    async with host_cluster(
        progress=report,
        init_options=[f"--backup-repository={SHARED_DIR / REPOSITORY}"],
        install=False,
        bin_dirs=[old.bin_dir, new.bin_dir],
    ) as cluster:
        for host in cluster.hosts.values():
            for path in (TABLESPACE_DIR, SHARED_DIR / REPOSITORY):
                await asyncio.to_thread(create_directory, host, path)
        await cluster.install()
        yield cluster


async def run_command(cluster: HostCluster, *arguments: str, environment: Mapping[str, str] | None = None) -> Any:
    """Run ``holdfast`` as the operator, and return its JSON output. Raises `FaultInjectionError` if it fails."""
    done = await cluster.holdfast(*arguments, "--json", environment=environment)
    if done.returncode != 0:
        raise FaultInjectionError(f"`holdfast {' '.join(arguments)}` failed: {done.stderr}{done.stdout}")
    return json.loads(done.stdout)


class _Scenario:
    """State of one run. Methods raise `HoldfastError` or `psycopg.Error` if it cannot continue."""

    def __init__(
        self, cluster: HostCluster, old: Installation, new: Installation, report: Callable[[str], None]
    ) -> None:
        self.result = InPlaceUpgradeResult(f"{cluster.postgresql_version} to {new.major}.{new.version[1]}")
        self._cluster = cluster
        self._old = old
        self._new = new
        self._report = report
        self._command = ("upgrade", "major", "--in-place", f"--bin-dir={new.bin_dir}")
        self._load = CommitLoad(cluster.write_dsn)
        self._primary = ""
        self._old_writes: set[int] = set()
        self._fixture: dict[str, str] = {}
        self._fixture_with_unlogged: dict[str, str] = {}

    async def run(self) -> None:
        cluster = self._cluster
        await self._create_data()
        async with self._load.run():
            plan = await run_command(cluster, *self._command, "--dry-run")
            self._report(f"the dry run estimates a downtime of {plan['estimated_downtime_s']} s")
            async with self._measure("failed upgrade"):
                await self._fail_pg_upgrade()
            await self._check_nodes("after the failed upgrade", self._old)
            async with self._expect_same_files(), self._measure("upgrade"):
                await self._upgrade_with_interruptions([step["name"] for step in plan["steps"]])
            await self._check_nodes("after the upgrade", self._new)
            await self._fail_over()
            await self._check_nodes("after the failover", self._new)
        self.result.acknowledged = len(self._load.acknowledged)
        await run_command(cluster, "backup", "mark", "new")
        await self._check_restore("--to-name=new", self._new, set(self._load.acknowledged))
        state = await cluster.read_cluster_state()
        assert state is not None
        await self._check_restore(f"--cluster-id={state.cluster_id}.{self._old.major}", self._old, self._old_writes)

    async def _create_data(self) -> None:
        self._report("creating the fixture database and a backup")
        self._primary = await wait_for_primary(self._cluster)
        dsn = await self._cluster.direct_dsn(self._primary)
        await create_fixture_database(dsn, tablespace_dir=TABLESPACE_DIR)
        self._fixture = await read_fingerprint(dsn)
        self._fixture_with_unlogged = await read_fingerprint(dsn, with_unlogged=True)
        await self._load.create_tables()
        await run_command(self._cluster, "backup", "create")

    @contextlib.asynccontextmanager
    async def _measure(self, name: str) -> AsyncIterator[None]:
        """Record the clients' longest wait. They may get errors only if it exceeds the hold timeout."""
        await self._load.wait_for_commits()
        began_s = time.time()
        self._load.errors.clear()
        yield
        await self._load.wait_for_commits()
        stall_s = self._load.measure_stall_s(began_s)
        errors = self._load.errors
        self._report(f"in the {name}, clients waited {stall_s:.1f} s and got {len(errors)} errors")
        wait = make_target(f"wait in the {name}", round(stall_s, 1), "s", at_most=Timeouts().hold_timeout_ms / 1000)
        self.result.targets.append(wait)
        if errors and wait.met:
            self.result.problems.append(f"clients got errors in the {name}: {sorted(set(errors))}")

    @contextlib.asynccontextmanager
    async def _run_until(self, event: str, has_occurred: Callable[[], Awaitable[bool]]) -> AsyncIterator[Any]:
        """Start the upgrade, and provide its task once the event has occurred. Leaving the block sends SIGKILL."""
        command = asyncio.create_task(self._cluster.holdfast(*self._command))

        async def has_ended() -> bool:
            return command.done() or await has_occurred()

        try:
            if not await wait_until(has_ended, _COMMAND_TIMEOUT_S):
                raise FaultInjectionError(f"timed out waiting for {event}")
            if command.done():
                done = command.result()
                raise FaultInjectionError(f"the command ended before {event}: {done.stdout}{done.stderr}")
            yield command
        finally:
            await cancel_and_wait(command)

    def _find_pg_upgrade(self) -> Iterator[psutil.Process]:
        for handle in self._cluster.hosts[self._primary].list_processes():
            with contextlib.suppress(psutil.Error):
                process = psutil.Process(handle.pid)
                if process.name() == "pg_upgrade":
                    yield process

    async def _fail_pg_upgrade(self) -> None:
        """Kill pg_upgrade at the worst time, when it has disabled the old directory and begun to link its files."""
        table = (await self._list_files(self._primary))["customers"]

        async def is_linked() -> bool:
            return table.stat().st_nlink > 1

        async with self._run_until("the linking of files", is_linked) as command:
            processes = list(self._find_pg_upgrade())
            if not processes:
                raise FaultInjectionError("could not kill pg_upgrade: it has already ended")
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            self._report(f"SIGKILL of pg_upgrade on {self._primary}, after it has linked files")
            done = await command
        self._report(done.stderr.strip())
        if done.returncode != 1 or "pg_upgrade" not in done.stderr:
            self.result.problems.append(f"the command did not report the failure: exit status {done.returncode}")

    async def _upgrade_with_interruptions(self, steps: list[str]) -> None:
        for step in steps:
            async with self._run_until(f"step {step}", partial(self._has_begun, step)):
                self._report(f"SIGKILL of the command in step {step}")
                if step == "convert":
                    self._old_writes = set(self._load.acknowledged)
            record = await read_procedure(self._cluster, ProcedureKind.UPGRADE, "in-place")
            if record is not None and step not in record.done:
                self.result.killed_in.append(step)
            await self._load.wait_for_commits()  # the clients must not depend on the operator
        self.result.targets.append(
            make_target("steps that a kill interrupted", len(self.result.killed_in), "", at_least=len(steps))
        )
        await run_command(self._cluster, *self._command)
        if await list_procedures(self._cluster):
            self.result.problems.append("the upgrade is unfinished although the command succeeded")

    async def _has_begun(self, step: str) -> bool:
        with contextlib.suppress(DcsUnavailableError):
            if step == "convert":  # wait until the clients are held
                state = await self._cluster.read_cluster_state()
                return state is not None and state.upgrade is not None
            record = await read_procedure(self._cluster, ProcedureKind.UPGRADE, "in-place")
            return record is not None and step in record.begun
        return False

    async def _list_files(self, node: str) -> dict[str, Path]:
        """Return the first file of each logged relation of the fixture database, as this process finds it."""
        files = {}
        for name, path in await fetch(self._cluster.superuser_dsn(node, FIXTURE_DATABASE), _RELATION_FILES):
            top, _, rest = path.split("/", 2)
            on_host = Path(TABLESPACE_DIR, rest) if top == "pg_tblspc" else Path(DATA_DIR, path)
            files[name] = self._cluster.hosts[node].path(on_host)
        return files

    @contextlib.asynccontextmanager
    async def _expect_same_files(self) -> AsyncIterator[None]:
        """Check that no node has copied a relation, or keeps its old directory."""
        with contextlib.ExitStack() as stack:
            inodes = {}
            for node in self._cluster.nodes:
                for name, path in (await self._list_files(node)).items():
                    stack.enter_context(path.open("rb"))  # so that a copy cannot reuse the inode's number
                    inodes[node, name] = path.stat().st_ino
            yield
            for node in self._cluster.nodes:
                files = await self._list_files(node)
                copied = [name for name, path in files.items() if path.stat().st_ino != inodes[node, name]]
                self._report(f"{node} has kept the files of {len(files) - len(copied)} of {len(files)} relations")
                if copied:
                    self.result.problems.append(f"{node} has copied {', '.join(copied)}")
                if any(path.stat().st_nlink > 1 for path in files.values()):
                    self.result.problems.append(f"{node} still has links of the old version")

    async def _fail_over(self) -> None:
        self._report(f"power loss of {self._primary}")
        host = self._cluster.hosts[self._primary]
        await asyncio.to_thread(host.power_off)
        await wait_for_successor(self._cluster, self._primary)
        await self._load.wait_for_commits()
        await asyncio.to_thread(host.power_on)
        self._primary = await wait_for_primary(self._cluster)
        # A failover empties an unlogged table, which needs its initialization fork on the standby.
        await fetch(self._cluster.superuser_dsn(self._primary, FIXTURE_DATABASE), "INSERT INTO staging VALUES (1)")
        self._fixture_with_unlogged = {}

    async def _check_nodes(self, when: str, version: Installation) -> None:
        cluster = self._cluster
        if (primary := await wait_for_primary(cluster)) != self._primary:
            raise FaultInjectionError(f"the primary {when} is {primary} instead of {self._primary}")
        acknowledged = set(self._load.acknowledged)
        ((lsn,),) = await cluster.sql("SELECT pg_current_wal_flush_lsn()::text", primary)
        has_replayed = f"SELECT 1 WHERE NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '{lsn}'"
        for node in cluster.nodes:
            await wait_for(partial(cluster.sql, has_replayed, node), f"{node} to replay the WAL")
            await self._check_copy(f"{node} {when}", await cluster.direct_dsn(node), version, acknowledged)
        if self._fixture_with_unlogged:
            found = await read_fingerprint(await cluster.direct_dsn(primary), with_unlogged=True)
            self._compare(f"the primary {when}", found, self._fixture_with_unlogged)

    async def _check_restore(self, target: str, version: Installation, acknowledged: set[int]) -> None:
        cluster = self._cluster
        directory = prerequisites.make_temporary_root(3, prerequisites.find_server_user())
        layout = ClusterLayout(directory / "restored")
        options = [f"--from={cluster.bed.shared / REPOSITORY}", f"--key-file={cluster.directory}/secrets/backup-key"]
        options += [f"--dir={layout.root}", target]
        try:
            directory.chmod(0o711)
            await run_command(cluster, "restore", *options, environment={ENVIRONMENT_VARIABLE: str(version.bin_dir)})
            async with open_restored_server(layout, directory / "server") as server:
                name = f"the restore of version {version.major}"
                await self._check_copy(name, server.build_dsn(APP_DATABASE), version, acknowledged)
        finally:
            remove_cluster(layout)
            shutil.rmtree(directory, ignore_errors=True)

    async def _check_copy(self, name: str, dsn: str, version: Installation, acknowledged: set[int]) -> None:
        ((major,),) = await fetch(dsn, "SELECT current_setting('server_version_num')::int / 10000")
        commits = await read_commits(dsn)
        lost = len(acknowledged - {commit.id for commit in commits})
        self.result.lost = max(self.result.lost, lost)
        self._report(f"{name}: PostgreSQL {major}, {lost} of {len(acknowledged):,} acknowledged writes lost")
        if lost:
            self.result.problems.append(f"{name} lacks {lost} acknowledged writes")
        if major != version.major:
            self.result.problems.append(f"{name} has PostgreSQL {major} instead of {version.major}")
        if any(commit.position != position for position, commit in enumerate(commits, 1)):
            self.result.problems.append(f"{name} has lost or repeated an update of the counter")
        self._compare(name, await read_fingerprint(dsn), self._fixture)

    def _compare(self, name: str, found: Mapping[str, str], expected: Mapping[str, str]) -> None:
        if differences := sorted(found.items() ^ expected.items()):
            self.result.problems.append(f"the fixture database of {name} differs: {differences}")


async def _run(options: StandaloneOptions) -> InPlaceUpgradeResult:
    old, new = find_versions()
    async with open_old_cluster(old, new, options.report) as cluster:
        scenario = _Scenario(cluster, old, new, options.report)
        try:
            await scenario.run()
        except (HoldfastError, psycopg.Error) as error:
            scenario.result.problems.append(str(error))
        if scenario.result.problems:
            archive = archive_logs(cluster.collect_logs(), options.report_dir / IN_PLACE_UPGRADE.name)
            options.report(f"the logs of this run are in {archive}")
        return scenario.result


IN_PLACE_UPGRADE: Final[DrillDefinition] = DrillDefinition(
    name="major-upgrade-in-place",
    title="An in-place major upgrade under writes, followed by a failover and restores",
    fault="SIGKILL of pg_upgrade; SIGKILL of the command in each step; power loss of the upgraded primary",
    proves="A failed upgrade leaves the old version serving; an interrupted one loses nothing and copies no table.",
    scenarios=("D2",),
    needs_hosts=True,
    run=_run,
)
