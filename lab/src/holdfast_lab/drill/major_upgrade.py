"""The drill ``major-upgrade``: an upgrade under pgbench, a failover of the new cluster, and a rollback."""

import asyncio
import contextlib
import itertools
import os
import re
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psycopg

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.installation import ENVIRONMENT_VARIABLE, Installation, find_installation, list_installations
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import HOLDFAST, wait_for
from holdfast_lab.drill.cdc.scenario import wait_for_primary, wait_for_successor
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.standalone import DrillDefinition
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

TARGET_STALL_MS: Final = 1000
NEW_BIN_DIR_VARIABLE: Final = "HOLDFAST_NEW_PG_BINDIR"
_RAISED_MAX_STALL_MS: Final = 12_000
_CLIENTS: Final = 4
_RATE_PER_S: Final = 100
_SCALE: Final = 2
_WRITE_INTERVAL_S: Final = 0.02
_STEADY_S: Final = 3
"""Time for which the load runs undisturbed after each step."""
_BALANCES: Final = """
SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(tbalance) FROM pgbench_tellers),
       (SELECT sum(bbalance) FROM pgbench_branches), sum(delta), count(*) FROM pgbench_history
"""


@dataclass(slots=True)
class MajorUpgradeResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str = ""
    acknowledged: int = 0
    lost: int = 0
    failed: int = 0
    """Transactions that failed at any time other than the crash."""
    failed_in_crash: int = 0
    stall_ms: dict[str, int] = field(default_factory=dict)
    """The longest transaction of any client while each command ran."""
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


def find_versions() -> tuple[Installation, Installation]:
    """Return the installations before and after the upgrade. Raises `HostEnvironmentError` unless there are two."""
    named_old, named_new = (os.environ.get(name) for name in (ENVIRONMENT_VARIABLE, NEW_BIN_DIR_VARIABLE))
    found = sorted(list_installations(), key=lambda installation: installation.version)
    old = find_installation(None) if named_old or not found else found[0]
    new = find_installation(Path(named_new)) if named_new else [old, *found][-1]
    if new.major <= old.major:
        raise HostEnvironmentError(
            f"the drill needs two major versions of PostgreSQL, but would upgrade {old} to {new}. Install another "
            f"one, or set {ENVIRONMENT_VARIABLE} and {NEW_BIN_DIR_VARIABLE} to the bin directories of the older and "
            "the newer one"
        )
    return old, new


async def run_major_upgrade_drill(report: Callable[[str], None]) -> MajorUpgradeResult:
    """Run the drill once on a temporary cluster. Raises `HoldfastError` if a step fails or times out."""
    old, new = find_versions()
    parameters = {"wal_level": "logical"}
    async with temporary_cluster(nodes=3, progress=report, parameters=parameters, major=old.major) as cluster:
        try:
            return await _Scenario(cluster, old, new, report).run()
        finally:
            if cluster.layout.upgrade_target.exists():
                await LocalCluster.open(cluster.layout.upgrade_target.root).stop()


class _Pgbench:
    """The runs of pgbench. Its clients neither reconnect nor retry: an error fails a transaction or ends a client."""

    def __init__(self, program: str, cluster: LocalCluster) -> None:
        self._program = program
        self._directory = cluster.layout.root
        variables = {
            "host": "PGHOST",
            "port": "PGPORT",
            "dbname": "PGDATABASE",
            "user": "PGUSER",
            "password": "PGPASSWORD",
        }
        login = psycopg.conninfo.conninfo_to_dict(cluster.write_dsn)
        self._environment = {**os.environ, "LC_ALL": "C", **{variables[key]: str(v) for key, v in login.items()}}
        self._process: asyncio.subprocess.Process | None = None

    async def _spawn(self, *arguments: str) -> asyncio.subprocess.Process:
        with (self._directory / "pgbench.out").open("ab") as output:
            return await asyncio.create_subprocess_exec(
                self._program, *arguments, stdout=output, stderr=output, env=self._environment, cwd=self._directory
            )

    async def initialize(self) -> None:
        if await (await self._spawn("--initialize", "--quiet", f"--scale={_SCALE}")).wait():
            raise FaultInjectionError(f"pgbench failed: {self._read_output()}")

    async def start(self) -> None:
        options = f"--no-vacuum --protocol=prepared --client={_CLIENTS} --rate={_RATE_PER_S} --time=86400 --log"
        self._process = await self._spawn(*options.split())

    async def stop(self) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGALRM)  # ends the run like --time, and flushes its log
            try:
                await self._process.wait()
            finally:
                with contextlib.suppress(ProcessLookupError):
                    self._process.kill()

    def _read_output(self) -> str:
        return (self._directory / "pgbench.out").read_text(errors="replace")

    def list_errors(self) -> list[str]:
        """Return the messages of aborted clients, and of failed connections."""
        return re.findall(r"(?m)^pgbench: (?:error|fatal): (?!Run was aborted)(.*)", self._read_output())

    def read_log(self) -> tuple[list[tuple[float, float]], list[float]]:
        """Return the end (Unix time) and duration in seconds of each commit, and the time of each failure.

        A failure is a transaction that got SQLSTATE 40001 or 40P01, after which its client continues.
        """
        rows = [
            line.split() for path in self._directory.glob("pgbench_log.*") for line in path.read_text().splitlines()
        ]
        commits = [(int(r[4]) + int(r[5]) / 1e6, (int(r[2]) - int(r[6])) / 1e6) for r in rows if r[2].isdecimal()]
        return commits, [int(r[4]) + int(r[5]) / 1e6 for r in rows if not r[2].isdecimal()]


class _Scenario:
    """State of one run."""

    def __init__(
        self, source: LocalCluster, old: Installation, new: Installation, report: Callable[[str], None]
    ) -> None:
        self._source = source
        self._new = new
        self._report = report
        self._pgbench = _Pgbench(old.get_program_path("pgbench"), source)
        self._result = MajorUpgradeResult(f"{source.postgresql_version} to {new.version[0]}.{new.version[1]}")
        self._rows: list[tuple[int, int, int]] = []
        """The writer's acknowledged rows: the generated key, the writer's own number, and the server's version."""
        self._commits: list[tuple[float, float]] = []
        self._errors: list[str] = []
        self._windows: dict[str, tuple[float, float]] = {}
        self._crash_window = 0.0, 0.0
        self._majors = [old.major, new.major, old.major]

    async def run(self) -> MajorUpgradeResult:
        source = self._source
        await wait_for_primary(source)
        await self._pgbench.initialize()
        await fetch(source.write_dsn, "ALTER TABLE pgbench_history REPLICA IDENTITY FULL")  # it has no key
        await fetch(source.write_dsn, "CREATE TABLE writes (id serial PRIMARY KEY, number int UNIQUE, major int)")
        async with contextlib.AsyncExitStack() as stack:
            async with self._load():
                await self._run_command("start", "--bin-dir", str(self._new.bin_dir))
                target = LocalCluster.open(source.layout.upgrade_target.root)
                stack.push_async_callback(target.close)
                await self._expect_fence(target)
                await self._switch("cutover", fenced=source)
                await self._crash(target)
                await self._switch("rollback", fenced=target)
            self._evaluate_clients()
            await self._check_data("the source", source.write_dsn)
            await self._check_target(target)
        await self._run_command("abort")
        await fetch(source.write_dsn, "ALTER TABLE writes ADD note text")
        return self._result

    @contextlib.asynccontextmanager
    async def _load(self) -> AsyncIterator[None]:
        self._report(f"starting pgbench ({_CLIENTS} clients, {_RATE_PER_S} transactions per second) and a writer")
        await self._pgbench.start()
        writer = asyncio.create_task(self._write())
        try:
            yield
        finally:
            await cancel_and_wait(writer)
            await self._pgbench.stop()

    async def _write(self) -> None:
        numbers = itertools.count(1)
        major = "current_setting('server_version_num')::int / 10000"
        while True:
            try:
                async with await psycopg.AsyncConnection.connect(self._source.write_dsn, autocommit=True) as session:
                    for number in numbers:
                        began_s = time.time()
                        insert = f"INSERT INTO writes (number, major) VALUES (%s, {major}) RETURNING id, number, major"
                        self._rows += await (await session.execute(insert.encode(), (number,))).fetchall()
                        self._commits.append((time.time(), time.time() - began_s))
                        await asyncio.sleep(_WRITE_INTERVAL_S)
            except psycopg.Error as error:
                self._errors.append(f"writer: {error}")
                await asyncio.sleep(_WRITE_INTERVAL_S)

    async def _run_command(self, name: str, *arguments: str) -> None:
        self._report(f"holdfast upgrade major {name}")
        command = (*HOLDFAST, "upgrade", "major", name, "--dir", str(self._source.layout.root), *arguments)
        line = ""
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        assert process.stdout is not None
        try:
            async for output in process.stdout:
                line = re.sub(r"^ *[\d.]+ s +", "", output.decode(errors="replace").rstrip())
                self._report(f"  {line}")
            if await process.wait():
                raise FaultInjectionError(f"`holdfast upgrade major {name}` failed: {line}")
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()

    async def _switch(self, name: str, fenced: LocalCluster) -> None:
        await asyncio.sleep(_STEADY_S)
        began_s = time.time()
        refusals = 0
        try:
            await self._run_command(name)
        except FaultInjectionError as error:
            if "the replication lag is" not in str(error):
                raise
            # The command was right to refuse, and has changed nothing. Follow its hint.
            refusals = 1
            await self._run_command(name, "--max-stall", str(_RAISED_MAX_STALL_MS))
        self._result.targets.append(make_target(f"refusals of the {name} for lag", refusals, "", at_most=0))
        await asyncio.sleep(_STEADY_S)
        self._windows[name] = began_s, time.time()
        await self._expect_fence(fenced)

    async def _expect_fence(self, cluster: LocalCluster) -> None:
        with contextlib.suppress(psycopg.errors.ReadOnlySqlTransaction):
            await fetch(await cluster.direct_dsn(await wait_for_primary(cluster)), "DELETE FROM writes WHERE false")
            self._result.problems.append(f"the inactive cluster {cluster.name} accepted a direct write")

    def _list_errors(self) -> list[str]:
        return [*self._errors, *self._pgbench.list_errors()]

    async def _crash(self, target: LocalCluster) -> None:
        primary = await wait_for_primary(target)
        errors = self._list_errors()
        aborted = self._pgbench.list_errors()
        self._report(f"SIGKILL of {primary}, the primary of {target.name}")
        killed_s = await target.kill_postgres(primary) / 1000
        await wait_for_successor(target, primary)
        await wait_for_primary(target)
        self._result.failed_in_crash = len(self._list_errors()) - len(errors)
        self._crash_window = killed_s, time.time()
        if self._pgbench.list_errors() != aborted:
            self._report("restarting pgbench, because the crash has ended some of its clients")
            await self._pgbench.stop()
            await self._pgbench.start()

    def _evaluate_clients(self) -> None:
        result = self._result
        commits, failures = self._pgbench.read_log()
        result.acknowledged = len(commits) + len(self._rows)
        result.failed_in_crash += sum(self._crash_window[0] <= at_s <= self._crash_window[1] for at_s in failures)
        result.failed = len(self._list_errors()) + len(failures) - result.failed_in_crash
        self._report(f"failed transactions: {result.failed_in_crash} in the crash, {result.failed} at any other time")
        if result.failed:
            result.problems.append(
                f"{result.failed} transactions failed outside the crash; all errors: {self._list_errors()[:8]}"
            )
        for name, (began_s, ended_s) in self._windows.items():
            durations = [d for end, d in (*commits, *self._commits) if end > began_s and end - d < ended_s]
            result.stall_ms[name] = stall_ms = round(1000 * max(durations, default=ended_s - began_s))
            result.targets.append(
                make_target(f"longest transaction in the {name}", stall_ms, "ms", at_most=TARGET_STALL_MS)
            )
            if not any(end > ended_s - _STEADY_S for end, _ in commits):
                result.problems.append(f"pgbench committed nothing after the {name}")
        pairs = list(itertools.pairwise(self._rows))
        if [major for major, _ in itertools.groupby(row[2] for row in self._rows)] != self._majors:
            result.problems.append(f"the writer was not served by versions {self._majors} in turn")
        if any(after[0] <= before[0] for before, after in pairs):
            result.problems.append("the sequence went backwards")
        if any(after[0] != before[0] + 1 for before, after in pairs if before[2] != after[2]):
            result.problems.append("the sequence skipped values in a cutover or rollback")

    async def _check_target(self, target: LocalCluster) -> None:
        dsn = await target.reader_dsn(await wait_for_primary(target))
        await fetch(self._source.write_dsn, "LOCK writes; INSERT INTO writes (number) VALUES (0)")
        await wait_for(lambda: fetch(dsn, "SELECT 1 FROM writes WHERE number = 0"), "the target to catch up")
        await self._check_data("the target", dsn)

    async def _check_data(self, name: str, dsn: str) -> None:
        result = self._result
        commits, _ = self._pgbench.read_log()
        ((*balances, count),) = await fetch(dsn, _BALANCES)
        lost = len(set(self._rows) - set(await fetch(dsn, "SELECT * FROM writes"))) + max(0, len(commits) - count)
        result.lost = max(result.lost, lost)
        failures = {
            f"{name} lacks {lost} acknowledged writes": lost,
            f"pgbench's balances differ in {name}: {balances}": len(set(balances)) != 1,
            f"{name} has {count} rows of history for {len(commits)} commits": count
            > len(commits) + len(self._pgbench.list_errors()),
        }
        result.problems += [text for text, has_failed in failures.items() if has_failed]
        self._report(f"{name} has {count:,} pgbench transactions for {len(commits):,} acknowledged; sums {balances}")


MAJOR_UPGRADE: Final = DrillDefinition(
    name="major-upgrade",
    title="A major upgrade under pgbench, a failover of the new cluster, and a rollback",
    fault="cutover to a newer PostgreSQL; SIGKILL of the new primary; rollback",
    proves="Cutover and rollback fail no transaction, lose no write and keep sequences; their stalls are reported.",
    scenarios=("D2",),
    run=lambda options: run_major_upgrade_drill(options.report),
)
