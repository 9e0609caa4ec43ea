"""The drill ``import``: a cloud service is copied under writes, through faults of both sides and of the command."""

import asyncio
import contextlib
import os
import re
import secrets
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.postgres.installation import find_installation
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import HOLDFAST, wait_for
from holdfast_lab.drill.cdc.scenario import wait_for_primary, wait_for_successor
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.importing.source import DATABASE, PROVIDER, ManagedServer, read_contents, run_managed_server
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import DrillDefinition
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import APP_USER
from holdfast_lab.sandbox.ports import iter_free_ports
from holdfast_lab.sandbox.startup import temporary_cluster

_WRITERS: Final = 3
_WRITE_INTERVAL_S: Final = 0.1
_ARCHIVE: Final = """
CREATE TABLE archive AS SELECT n, md5(n::text) FROM generate_series(1, 500000) n;
ALTER TABLE archive REPLICA IDENTITY FULL
"""
"""Large enough to be interrupted, and without a key that would reject duplicates."""
_COPY_WORKERS: Final = "SELECT pid FROM pg_stat_progress_copy WHERE tuples_processed > 5000"


@dataclass(slots=True)
class ImportResult:
    """The result of one run, which has passed if there are no ``problems``."""

    acknowledged: int = 0
    lost: int = 0
    cutover_ms: int = 0
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


async def run_import_drill(report: Callable[[str], None]) -> ImportResult:
    """Run the drill once on a temporary cluster. Raises `HoldfastError` if a step fails or times out."""
    async with temporary_cluster(nodes=3, progress=report, tls=True) as cluster:
        await wait_for_primary(cluster)
        installation = find_installation(None, cluster.layout.root / "source-programs")
        async with run_managed_server(installation, next(iter_free_ports(secrets.randbits(32)))) as source:
            return await _Scenario(source, cluster, report).run()


class _Scenario:
    """State of one run."""

    def __init__(self, source: ManagedServer, cluster: LocalCluster, report: Callable[[str], None]) -> None:
        self._source = source
        self._cluster = cluster
        self._report = report
        self._result = ImportResult()
        self._orders: set[tuple[int, str]] = set()
        self._output = ""
        self._from = ("--from", source.uri, f"--superuser-password-file={cluster.layout.secret_file('superuser')}")

    def _expect(self, condition: object, problem: str) -> None:
        if not condition and problem not in self._result.problems:
            self._result.problems.append(problem)

    async def run(self) -> ImportResult:
        await fetch(self._source.build_dsn(), _ARCHIVE)
        writers = [asyncio.create_task(self._write()) for _ in range(_WRITERS)]
        try:
            await self._run("apply", "--subscription-trigger")
            await self._run("adopt", *self._from, "--dry-run")
            await self._abort_during_copy()
            await self._copy_through_faults()
            await self._cut_over()
        finally:
            for writer in writers:
                await cancel_and_wait(writer)
        await self._compare()
        return self._result

    async def _write(self) -> None:
        """Write until cancelled, also during and after the cutover, like a client that the operator has forgotten."""
        insert = (
            "INSERT INTO orders (customer, token) VALUES (1 + random() * 99, gen_random_uuid()) RETURNING id, token"
        )
        while True:
            try:
                dsn = self._source.build_dsn("web")
                async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
                    while True:
                        self._orders.update(await (await session.execute(insert.encode())).fetchall())
                        await session.execute("INSERT INTO carts (content) VALUES ('item')")
                        await asyncio.sleep(_WRITE_INTERVAL_S)
            except psycopg.Error as error:
                is_disconnected = error.sqlstate is None or error.sqlstate.startswith("57P")
                self._expect(is_disconnected, f"a statement failed in the source: {error}")
                await asyncio.sleep(10 * _WRITE_INTERVAL_S)

    async def _run(self, *arguments: str, status: int = 0, kill_at: str | None = None) -> str:
        """Run the command, and return its output. It is killed on cancellation, or when it prints ``kill_at``."""
        self._report(f"holdfast {' '.join(arguments)}")
        process = await asyncio.create_subprocess_exec(
            *(*HOLDFAST, *arguments, "--dir", str(self._cluster.layout.root)),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, "PGPASSWORD": self._source.password},
        )
        assert process.stdout is not None
        output = ""
        try:
            async for line in process.stdout:
                output += line.decode()
                self._report("  " + re.sub(r"^ *[\d.]+ s +", "", line.decode().rstrip()))
                if kill_at is not None and kill_at in output:
                    self._report("SIGKILL of the command")
                    return output
            if await process.wait() != status or kill_at is not None:
                raise FaultInjectionError(f"the command exited with {process.returncode}: {output[-500:]}")
            return output
        finally:
            self._output += output
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def _wait_for_copy(self, command: asyncio.Task[str]) -> None:
        """Return while the source sends the large table."""

        async def is_copying() -> bool:
            if command.done():
                command.result()
                raise FaultInjectionError("the copy has ended before the fault")
            return bool(await self._source.run_as_provider(_COPY_WORKERS))

        await wait_for(is_copying, "the copy of the large table")

    async def _abort_during_copy(self) -> None:
        before = await self._source.dump()
        command = asyncio.create_task(self._run("adopt", *self._from))
        try:
            await self._wait_for_copy(command)
            self._report("SIGKILL of the command during the copy")
        finally:
            await cancel_and_wait(command)
        await self._run("adopt", "abort")
        after = await self._source.dump()
        self._expect(after == before, f"the abort has left the source changed: {set(after) ^ set(before)}")

    async def _copy_through_faults(self) -> None:
        primary = await wait_for_primary(self._cluster)
        command = asyncio.create_task(self._run("adopt", *self._from))
        try:
            await self._wait_for_copy(command)
            self._report("crash and restart of the source during the copy")
            await self._source.control("restart", "--mode=immediate")
            await self._wait_for_copy(command)
            await self._fail_over(primary, "during the copy")
            await command
        finally:
            await cancel_and_wait(command)
        await self._fail_over(await wait_for_primary(self._cluster), "while it follows")
        await wait_for_primary(self._cluster)
        await self._run("adopt", *self._from)
        await self._run("adopt", "status")
        entries = (await self._cluster.dcs().list("/")).entries
        self._expect(any(b"the import from" in entry.value for entry in entries), "etcd has no record of the import")
        self._output += "".join(entry.value.decode(errors="replace") for entry in entries)

    async def _fail_over(self, primary: str, moment: str) -> None:
        self._report(f"SIGKILL of the cluster's primary {primary} {moment}")
        await self._cluster.kill_postgres(primary)
        await wait_for_successor(self._cluster, primary)

    async def _cut_over(self) -> None:
        dsn = self._cluster.superuser_dsn(await wait_for_primary(self._cluster), DATABASE)
        with contextlib.suppress(psycopg.errors.ReadOnlySqlTransaction):
            await fetch(dsn, "DELETE FROM orders WHERE false")
            self._result.problems.append("the cluster accepted a write before the cutover")
        refusal = await self._run("adopt", "cutover", status=1)
        self._expect("role web has no password" in refusal, "the cutover did not name the missing password")
        self._expect("the source has sessions" in refusal, "the cutover did not name the writers")
        await fetch(dsn, f"ALTER ROLE web PASSWORD '{self._source.password}'")
        await self._run("adopt", "cutover", "--terminate", kill_at="copying sequences")
        is_open = f"SELECT 1 FROM pg_database WHERE datname = '{DATABASE}' AND datallowconn"
        await wait_for(lambda: self._source.run_as_provider(is_open), "the source to accept connections")
        await fetch(self._source.build_dsn("web"), "INSERT INTO orders (customer) VALUES (1)")
        self._report("the source accepts writes again")
        began_s = time.monotonic()
        await self._run("adopt", "cutover", "--terminate")
        self._result.cutover_ms = round(1000 * (time.monotonic() - began_s))
        with contextlib.suppress(psycopg.OperationalError):
            await fetch(self._source.build_dsn(), "SELECT nextval('unused')")
            self._result.problems.append("the source accepted a write after the cutover")

    async def _compare(self) -> None:
        source = self._source
        result = self._result
        dsn = self._cluster.superuser_dsn(await wait_for_primary(self._cluster), DATABASE)
        self._expect(not await source.run_as_provider("TABLE pg_replication_slots"), "the source still has slots")
        await source.run_as_provider(f"ALTER DATABASE {DATABASE} ALLOW_CONNECTIONS true")
        expected = await read_contents(source.build_dsn(PROVIDER))
        found = await read_contents(dsn)
        found["roles"] = [row for row in found["roles"] if not row.startswith(f"({APP_USER},")]  # the cluster's own
        if "attribute CREATEROLE of role postgres is not carried" in self._output:
            expected["CREATEROLE"].remove("(postgres)")
        for name, rows in expected.items():
            self._expect(found.get(name) == rows, f"{name}: the source has {rows}, the cluster {found.get(name)}")
        application = make_conninfo(self._cluster.write_dsn, dbname=DATABASE, user="web", password=source.password)
        result.acknowledged = len(self._orders)
        result.lost = len(self._orders.difference(await fetch(application, "SELECT id, token FROM orders")))
        self._expect(self._orders and not result.lost, f"{result.lost} of {result.acknowledged} orders are missing")
        await fetch(application, "INSERT INTO orders (customer) VALUES (1)")
        logs = [path.read_text(errors="replace") for path in self._cluster.layout.root.rglob("*.log")]
        is_secret = all(source.password not in text for text in (self._output, *logs))
        self._expect(logs and is_secret, "the source's password is in a log, in etcd or in the command's output")
        self._report(f"compared {len(expected)} relations and catalogs; the cutover took {result.cutover_ms:,} ms")


IMPORT: Final = DrillDefinition(
    name="import",
    title="An import from a server without a superuser, under writes",
    fault="crash of the source and of the primary during the copy; a later failover; SIGKILL of the cutover",
    proves="Rows, sequences, roles and grants agree after the cutover, and an abort leaves the source as it was.",
    scenarios=("H2",),
    run=lambda options: run_import_drill(options.report),
)
