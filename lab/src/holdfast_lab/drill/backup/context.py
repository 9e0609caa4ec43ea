"""The cluster, repository, load and commands that the backup drills share."""

import asyncio
import contextlib
import json
import random
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal

from holdfast.api.requests import send_request
from holdfast.core.model.archive import ArchiveState
from holdfast.postgres.installation import find_installation
from holdfast.postgres.isolated_server import IsolatedServer, open_isolated_server
from holdfast.system.account import resolve_os_user
from holdfast.system.files import write_durably
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.backup.load import Commit, CommitLoad, read_commits
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.fixture_database import create_fixture_database, read_fingerprint
from holdfast_lab.drill.hosts.namespaces import create_network
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import StandaloneOptions
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import APP_DATABASE, ClusterLayout, remove_cluster
from holdfast_lab.sandbox.s3_server import S3Server, run_s3_server
from holdfast_lab.sandbox.startup import temporary_cluster

RepositoryKind = Literal["directory", "s3"]
_HEALTHY_TIMEOUT_S: Final = 120


@dataclass(frozen=True, slots=True)
class BackupDrill:
    """Definition of a drill. ``run`` starts with a healthy cluster that has the load's tables, and no backup."""

    name: str
    title: str
    fault: str
    proves: str
    run: Callable[[BackupDrillContext], Awaitable[None]]
    scenarios: tuple[str, ...] = ()
    settings: dict[str, int] = field(default_factory=dict)
    """Additional settings of ``[backup]``."""
    needs_hosts: bool = False
    has_second_repository: bool = False

    async def execute(self, options: StandaloneOptions) -> BackupDrillResult:
        return await run_backup_drill(
            self, options.repository or "directory", options.seed, options.report, options.report_dir
        )


@dataclass(slots=True)
class BackupDrillResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str
    repository: RepositoryKind
    acknowledged: int = 0
    lost: int = 0
    measurements: dict[str, float] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


@dataclass(slots=True)
class BackupDrillContext:
    """State of one run. Methods raise `FaultInjectionError` if a step fails or times out."""

    cluster: LocalCluster
    directory: Path
    """Holds the repository and its key, and outlives the cluster. The server's OS user can enter it."""
    settings: dict[str, str]
    """The cluster's ``[backup]`` section."""
    s3: S3Server | None
    load: CommitLoad
    random: random.Random
    report: Callable[[str], None]
    result: BackupDrillResult
    fingerprint: dict[str, str] | None = None
    """The content of the fixture database, which every restore must then have."""

    def expect(self, subject: str, actual: object, expected: object) -> None:
        if actual != expected:
            self.result.problems.append(f"{subject}: {actual}, expected {expected}")

    async def try_command(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run ``holdfast`` with exactly these arguments, whatever its exit status."""
        command = [sys.executable, "-m", "holdfast.cli", *map(str, arguments)]
        process = await asyncio.create_subprocess_exec(
            *command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        try:
            output, errors = await process.communicate()
        finally:
            if process.returncode is None:
                process.terminate()
            status = await process.wait()
        return subprocess.CompletedProcess(command, status, output.decode(), errors.decode())

    async def run_command(self, *arguments: object, on_cluster: bool = True) -> Any:
        """Run ``holdfast``, by default on the drill's cluster, and return its JSON output."""
        location = ("--dir", self.cluster.layout.root) if on_cluster else ()
        process = await self.try_command(*arguments, *location, "--json")
        if process.returncode != 0:
            text = " ".join(map(str, arguments))
            raise FaultInjectionError(f"holdfast {text} failed: {process.stderr.strip() or process.stdout.strip()}")
        return json.loads(process.stdout)

    async def add_fixture_database(self) -> None:
        """Create the database that has every kind of object."""
        primary = await self.wait_for_primary()
        dsn = await self.cluster.direct_dsn(primary)
        standbys = [await self.cluster.direct_dsn(node) for node in self.cluster.nodes if node != primary]
        await create_fixture_database(dsn, standbys)
        self.fingerprint = await read_fingerprint(dsn)

    def write_source(self) -> Path:
        """Return a file with only the ``[backup]`` section, as an operator keeps it outside the cluster."""
        path = self.directory / "backup.toml"
        second = self.cluster.file.backup.get("second", {})
        assert isinstance(second, dict)
        values = {**self.settings, **{f"second.{name}": value for name, value in second.items()}}
        path.write_text("[backup]\n" + "".join(f"{name} = {json.dumps(value)}\n" for name, value in values.items()))
        return path

    async def restore(self, *options: object, source: Path | None = None) -> list[Commit]:
        """Run ``holdfast restore`` with these options, return the restored commits, and remove the result."""
        layout = ClusterLayout(self.directory / "restored")
        try:
            arguments = "--from", source or self.write_source(), "--dir", layout.root, *options
            await self.run_command("restore", *arguments, on_cluster=False)
            async with open_restored_server(layout, self.directory / "server") as server:
                if self.fingerprint is not None:
                    changes = (await read_fingerprint(server.build_dsn())).items() ^ self.fingerprint.items()
                    self.expect("differences in the fixture database", sorted(changes), [])
                return await read_commits(server.build_dsn(APP_DATABASE))
        finally:
            remove_cluster(layout)

    async def wait_for_primary(self) -> str:
        """Return the primary once all standbys stream from it."""
        cluster = self.cluster
        if await cluster.wait_until_healthy(_HEALTHY_TIMEOUT_S) and (node := await cluster.find_serving_primary()):
            return node
        raise FaultInjectionError(f"the cluster was not healthy within {_HEALTHY_TIMEOUT_S} s")

    async def fetch(self, node: str, query: str) -> list[tuple[Any, ...]]:
        """Run a query as the superuser in the application's database, bypassing the proxy."""
        return await fetch(await self.cluster.direct_dsn(node), query)

    async def wait_until_archived(self, primary: str) -> ArchiveState:
        """Wait until the primary's agent has, on its own schedule, archived the WAL that exists now."""
        ((lsn,),) = await self.fetch(primary, "SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint")
        state = None

        async def is_archived() -> bool:
            nonlocal state
            report = (await self.cluster.fetch_reports())[primary]
            state = report.archive if report else None
            if report is None or state is None or state.timeline != report.cluster_epoch:
                return False
            return state.archived_lsn >= lsn or (state.archived_until_ms or 0) > now_ms

        now_ms = time.time() * 1000
        await wait_for(is_archived, f"{primary} to archive its WAL")
        assert state is not None
        return state

    @contextlib.asynccontextmanager
    async def repository_outage(self) -> AsyncIterator[None]:
        """Kill the S3 server, or leave an empty mount point in place of the directory, until the block ends."""
        if self.s3 is not None:
            await self.s3.stop()
            yield
            await self.s3.start()
            return
        path = Path(self.settings["repository"])
        away = await asyncio.to_thread(path.rename, path.with_name("unmounted"))
        await asyncio.to_thread(path.mkdir)
        yield
        away.rename(path)  # fails if a node has written below the mount point


@contextlib.asynccontextmanager
async def open_restored_server(layout: ClusterLayout, directory: Path) -> AsyncIterator[IsolatedServer]:
    """Run the first node of a restored local cluster without its agent, with the socket in ``directory``."""
    file = layout.load()
    installation = find_installation(Path(file.postgresql.path))
    user = resolve_os_user(file.os_user)
    async with open_isolated_server(installation, user, directory, layout.data_dir(file.nodes[0])) as server:
        server.spawn({})
        await server.wait_until_ready()
        yield server


async def run_backup_drill(
    drill: BackupDrill, repository: RepositoryKind, seed: int, report: Callable[[str], None], report_dir: Path
) -> BackupDrillResult:
    """Run a drill once on a temporary cluster with an encrypted repository. Raises `HoldfastError`.

    The logs of a run that does not pass are saved in ``report_dir``.
    """
    if drill.needs_hosts:
        create_network()  # in a new namespace, even the loopback interface is down
    async with contextlib.AsyncExitStack() as stack:
        directory = prerequisites.make_temporary_root(3, prerequisites.find_server_user())
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        directory.chmod(0o711)
        write_durably(directory / "key", secrets.token_hex(32), None)
        s3 = await stack.enter_async_context(run_s3_server(directory / "s3")) if repository == "s3" else None
        (directory / "repository").mkdir()
        settings = {"repository": str(directory / "repository")} if s3 is None else s3.settings
        settings["key_file"] = str(directory / "key")
        backup: dict[str, Any] = {**settings, **drill.settings}
        if drill.has_second_repository:
            (directory / "second").mkdir()
            write_durably(directory / "second-key", secrets.token_hex(32), None)
            backup["second"] = {"repository": str(directory / "second"), "key_file": str(directory / "second-key")}
        cluster = await stack.enter_async_context(temporary_cluster(nodes=3, progress=report, backup=backup))
        await send_request(cluster, "/policy", {"capture_timeout_s": 0})  # other drills cover captures
        load = CommitLoad(cluster.write_dsn)
        result = BackupDrillResult(cluster.postgresql_version, repository)
        context = BackupDrillContext(cluster, directory, settings, s3, load, random.Random(seed), report, result)
        has_passed = False
        try:
            await context.wait_for_primary()
            await load.create_tables()
            await drill.run(context)
            has_passed = not result.problems
        finally:
            if not has_passed:
                report(f"the logs of this run are in {archive_logs(cluster.layout.root, report_dir / drill.name)}")
        result.acknowledged = len(load.acknowledged)
        return result
