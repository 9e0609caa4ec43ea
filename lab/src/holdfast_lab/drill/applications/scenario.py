"""The scenario of ``applications``: switchovers, a rolling restart and crashes, then a check of every request."""

import asyncio
import itertools
from dataclasses import dataclass, field
from typing import Final

import psycopg

from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.applications import checks, control
from holdfast_lab.drill.applications.checks import DrillEvent, FrameworkResult, RequestKind
from holdfast_lab.drill.applications.frameworks import FRAMEWORKS, Framework
from holdfast_lab.drill.applications.load import CLIENTS, Application, LoadContext
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.cdc.scenario import wait_for_primary, wait_for_successor
from holdfast_lab.drill.errors import FaultInjectionError, list_messages
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER
from holdfast_lab.timeouts import DrillTimeouts

DEFAULT_SWITCHOVERS: Final = 10
DEFAULT_CRASHES: Final = 10
_TIMEOUTS: Final = DrillTimeouts()


@dataclass(slots=True)
class ApplicationsResult:
    """The result of one run, which has passed if there are no ``problems``. Only completed events are counted."""

    postgresql: str
    switchovers: int = 0
    rolling_restarts: int = 0
    crashes: int = 0
    acknowledged: int = 0
    lost: int = 0
    frameworks: list[FrameworkResult] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


def build_connection_variables(
    cluster: HostCluster, host: str, port: int, database: str = APP_DATABASE
) -> dict[str, str]:
    """Return the environment with which a program connects. It contains a password."""
    ca_file = str(cluster.directory / "operator/ca.crt")
    return {
        "PGHOST": host,
        "PGPORT": str(port),
        "PGDATABASE": database,
        "PGUSER": APP_USER,
        "PGPASSWORD": cluster.app_password,
        "PGSSLMODE": "verify-full",
        "PGSSLROOTCERT": ca_file,
        "JDBC_URL": build_connection_strings([f"{host}:{port}"], ca_file, database).jdbc,
    }


async def fetch_stored_rows(application: Application, dsn: str) -> checks.StoredRows:
    owned = f"BETWEEN {application.accounts[0]} AND {application.accounts[-1]}"
    queries = (
        f"SELECT id, writes, balance FROM accounts WHERE id {owned}",
        f"SELECT account_id, request, id FROM orders WHERE account_id {owned}",
        f"SELECT items.request, order_id FROM items JOIN orders ON orders.id = order_id WHERE account_id {owned}",
        f"SELECT account_id, request, balance FROM payments WHERE account_id {owned}",
    )
    return checks.StoredRows(*[await fetch(dsn, query) for query in queries])


class _ApplicationsRun:
    def __init__(self, cluster: HostCluster, options: StandaloneOptions) -> None:
        self._cluster = cluster
        self._control = control.ControlServer(cluster)
        self._options = options
        self._context = LoadContext(
            options.seed, cluster.bed.root / "logs/clients", options.report, DrillEvent("start")
        )
        self._context.log_dir.mkdir(parents=True)
        self._applications: list[Application] = []
        self.result = ApplicationsResult(cluster.postgresql_version)

    async def execute(self, versions: dict[Framework, str]) -> None:
        cluster = self._cluster
        await asyncio.to_thread(self._control.create)
        last_account = 2 * len(versions) * CLIENTS - 1
        for dsn in (cluster.write_dsn, self._control.dsn):
            await fetch(dsn, f"{checks.SCHEMA}; INSERT INTO accounts SELECT generate_series(0, {last_account})")
        for (framework, version), host in zip(versions.items(), itertools.cycle(cluster.proxies)):
            proxy = self._add_application(framework, cluster.hosts[host].address, WRITE_PORT, is_direct=False)
            direct = self._add_application(framework, self._control.host.address, control.PORT, is_direct=True)
            self.result.frameworks.append(FrameworkResult(framework.name, version, proxy.stats, direct.stats))
        async with asyncio.timeout(None) as deadline, asyncio.TaskGroup() as group:
            for application in self._applications:
                group.create_task(application.run())
            await self._perform_events()
            self._context.is_stopping = True
            deadline.reschedule(asyncio.get_running_loop().time() + _TIMEOUTS.statement_timeout_s)
        primary_dsn = await cluster.reader_dsn(await wait_for_primary(cluster))
        for application in self._applications:
            await self._check_rows(application, self._control.dsn if application.is_direct else primary_dsn)

    def _add_application(self, framework: Framework, host: str, port: int, *, is_direct: bool) -> Application:
        variables = build_connection_variables(self._cluster, host, port)
        application = Application(framework, len(self._applications), variables, self._context, is_direct=is_direct)
        self._applications.append(application)
        return application

    async def _perform_events(self) -> None:
        self._options.report("starting each program twice: through a proxy, and with direct connections")
        await self._wait_for_clients()
        for number in range(self._options.switchovers or DEFAULT_SWITCHOVERS):
            self.result.switchovers += await self._run_command(f"switchover {number + 1}", "switchover")
        self.result.rolling_restarts += await self._run_command("rolling restart", "restart", "--rolling")
        await self._wait_for_clients()  # a late error of the planned work must not be attributed to a crash
        for number in range(self._options.crashes or DEFAULT_CRASHES):
            primary = await self._begin(DrillEvent(f"crash {number + 1}", is_crash=True))
            await self._cluster.kill_postgres(primary)
            await self._control.crash()
            await wait_for_successor(self._cluster, primary)
            await self._wait_for_clients()
            self.result.crashes += 1

    async def _begin(self, event: DrillEvent) -> str:
        """Wait for a healthy cluster, and return its primary."""
        primary = await wait_for_primary(self._cluster)
        self._context.event = event
        self._options.report(f"{event.name} begins; the primary is {primary}")
        return primary

    async def _run_command(self, name: str, *arguments: str) -> bool:
        """Run a command that must change the primary at the first attempt, and return whether it succeeded."""
        primary = await self._begin(DrillEvent(name))
        async with asyncio.timeout(_TIMEOUTS.host_command_timeout_s):
            done, _ = await asyncio.gather(self._cluster.holdfast(*arguments), self._control.restart())
        if done.returncode == 0:
            await wait_for_successor(self._cluster, primary)
        else:
            self.result.problems.append(f"{name} failed: {(done.stdout + done.stderr).strip()}")
            self._options.report(self.result.problems[-1])
        await self._wait_for_clients()
        return done.returncode == 0

    async def _wait_for_clients(self) -> None:
        """Wait until a new request of every client has succeeded. Raises `FaultInjectionError`."""
        sent = {application: len(application.requests) for application in self._applications}

        def list_waiting() -> list[str]:
            return [
                application.name for application in sent if not application.has_served_all_clients(sent[application])
            ]

        async def are_served() -> bool:
            return not list_waiting()

        if not await wait_until(are_served, _TIMEOUTS.recovery_timeout_s, _TIMEOUTS.sample_interval_ms / 1000):
            raise FaultInjectionError(
                f"{self._context.event.name}: a client of {', '.join(list_waiting())} "
                f"had no successful request within {_TIMEOUTS.recovery_timeout_s:g} s"
            )

    async def _check_rows(self, application: Application, dsn: str) -> None:
        stored = await fetch_stored_rows(application, dsn)
        requests = application.requests
        lost, problems = checks.check_requests(requests, stored)
        self.result.acknowledged += sum(r.kind is not RequestKind.READ and r.value is not None for r in requests)
        self.result.lost += lost
        self.result.problems += [f"{application.name}: {problem}" for problem in problems]


def _describe(stats: checks.ApplicationStats) -> str:
    return (
        f"{stats.requests} requests, {stats.planned.total} errors in planned work, {stats.crashes.total} in crashes, "
        f"{stats.planned.exits + stats.crashes.exits} exits"
    )


async def run_applications(options: StandaloneOptions) -> ApplicationsResult:
    """Run the drill once, and save its logs. Raises `HoldfastError` if a framework is missing or no cluster forms."""
    versions = {framework: await asyncio.to_thread(framework.find_version) for framework in FRAMEWORKS}
    async with host_cluster(progress=options.report) as cluster:
        run = _ApplicationsRun(cluster, options)
        result = run.result
        try:
            await run.execute(versions)
        except* (HoldfastError, psycopg.Error, TimeoutError) as errors:
            result.problems += [
                f"the drill ended before the rows were checked: {text}" for text in list_messages(errors)
            ]
        for framework in result.frameworks:
            options.report(f"{framework.name}: {_describe(framework.proxy)} (direct: {_describe(framework.direct)})")
            result.problems += checks.check_errors(framework)
        path = archive_logs(cluster.collect_logs(), options.report_dir / APPLICATIONS.name)
        options.report(f"the logs are in {path}")
        return result


APPLICATIONS: Final = DrillDefinition(
    name="applications",
    title="Seven frameworks run without retries through planned work and crashes",
    fault="Ten switchovers, a rolling restart, and ten times SIGKILL of the primary's PostgreSQL",
    proves="Planned work causes no error and no exit, and no crash loses or duplicates a write.",
    run=run_applications,
    scenarios=("A13",),
    needs_hosts=True,
)
