"""The incident and the checks of its responses. No check knows which response the run has disabled."""

import asyncio
import contextlib
import re
import shlex
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import aiohttp
import psycopg
import yaml
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import HoldfastError
from holdfast.features.incident.operations import read_incident_log
from holdfast.postgres.session import connect
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.applications.checks import SCHEMA, DrillEvent, check_requests
from holdfast_lab.drill.applications.frameworks import FRAMEWORKS
from holdfast_lab.drill.applications.load import CLIENTS, Application, LoadContext
from holdfast_lab.drill.applications.scenario import build_connection_variables, fetch_stored_rows
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.errors import FaultInjectionError, list_messages
from holdfast_lab.drill.hosts.cluster import (
    DATA_DIR,
    DECLARATION_FILE,
    WRITE_PORT,
    HostCluster,
    add_setting,
    host_cluster,
)
from holdfast_lab.drill.hosts.namespaces import add_client_address
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR, Volume, VolumeKind
from holdfast_lab.drill.overload.cpu_affinity import pin_process
from holdfast_lab.drill.results.incident_reports import compare_causes
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.drill.starvation.busy_processes import get_starved_cpu, read_cpu_share_percent
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants
from holdfast_lab.timeouts import DrillTimeouts
from shop import schema
from shop.models import PRODUCTS
from shop.reconciliation import reconcile
from shop_drills.customers import buy
from shop_drills.deployment import PROVIDERS, Deployment, open_http_session
from shop_drills.load import Replies, Reply
from shop_drills.peak_hour import checks, observers
from shop_drills.peak_hour.checks import ServerSample, require
from shop_drills.spawner import open_spawner
from shop_drills.trial import Trial

CLUSTER_FILE: Final = Path(__file__).parents[2] / "deploy" / "cluster.yml"
_TIMEOUTS: Final = DrillTimeouts()
_ERRORS: Final = (HoldfastError, psycopg.Error, aiohttp.ClientError, OSError)
_PRIMARY: Final = "n1"
_STANDBYS: Final = ("n2", "n3")
_HIKARI: Final = next(framework for framework in FRAMEWORKS if framework.name == "HikariCP")
_HIKARI_DATABASE: Final = "accounts"
_CHECKOUTS_PER_S: Final = 3
_UPDATES_PER_S: Final = 1
_MAX_LOAD_S: Final = 1200
_VISITS: Final = """
CREATE TABLE visits AS SELECT n AS id, n % 50000 AS customer_id FROM generate_series(1, 400000) n;
ANALYZE visits
"""
_QUERY: Final = "SELECT count(*) FROM visits WHERE customer_id = 4711"
_QUERY_SESSIONS: Final = 12
_SATURATION_S: Final = 30
_MAX_SHARE_PERCENT: Final = 25
"""Share of a CPU above which a backend had too few competitors, so that the run proves nothing."""
_INJECTED_CAUSES: Final = ("hung", "missing_index", "primary_degraded", "identical_queries", "full_scan", "long_query")
_TARGET_STALL_S: Final = 5
_POLL_INTERVAL_S: Final = 0.05
_CONTROL_FILE: Final = "global/pg_control"
_SANDBOX_SCRIPT: Final = """
cd /
coproc setpriv --reuid=postgres --regid=postgres --init-groups \
    holdfast restore --snapshot {snapshot} --work-dir {work_dir} --json
trap "kill $COPROC_PID; wait" EXIT
read -r line <&"${{COPROC[0]}}"
dsn=$(sed -E 's/.*"dsn": ?"([^"]*)".*/\\1/' <<< "$line")
runuser -u postgres -- psql -XAtq "$dsn" -c '\\connect {database}' -c 'SELECT id FROM public.orders'
"""


@dataclass(frozen=True, slots=True)
class ResponseResult:
    """A response, with the observation that shows it or contradicts it."""

    name: str
    passed: bool
    evidence: str

    def __str__(self) -> str:
        return f"{'ok' if self.passed else 'FAILED':6} {self.name:9}  {self.evidence}"


@dataclass(slots=True)
class PeakHourResult:
    """The result of one run, which has passed if there are no ``problems``. The counts are those of orders."""

    postgresql: str
    without: str | None
    acknowledged: int = 0
    lost: int = 0
    responses: list[ResponseResult] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class _Failure:
    """Observations from the hang until checkout resumed. Times are those of `time.monotonic`."""

    hung_s: float
    resumed_s: float
    successor: str
    control_file: bytes
    """The contents of pg_control during the hang. Any start or rewind changes them."""
    proxies: list[ProcessHandle]
    proxy_sockets: set[str]
    """The proxies' connections to the primary before the hang."""


async def _poll(condition: Callable[[], object], timeout_s: float = _TIMEOUTS.recovery_timeout_s) -> bool:
    """Wait until ``condition``, which may block, is true. Return False on timeout."""

    async def is_met() -> bool:
        return bool(await asyncio.to_thread(condition))

    return await wait_until(is_met, timeout_s, _POLL_INTERVAL_S)


async def _run_command(cluster: HostCluster, *arguments: str) -> str:
    async with asyncio.timeout(_TIMEOUTS.host_command_timeout_s):
        done = await cluster.holdfast(*arguments)
    if done.returncode != 0:
        raise HoldfastError(f"`holdfast {shlex.join(arguments)}` failed: {(done.stdout + done.stderr).strip()}")
    return done.stdout


def _list_proxy_files(proxies: list[ProcessHandle]) -> set[str]:
    pids = [proxy.pid for proxy in proxies]
    return observers.list_open_files([*pids, *find_descendants(*pids)])


class _PeakHourRun:
    """One run. HikariCP uses the proxy of n1, the shop that of n2, and the clients that measure the ramp that of n3."""

    def __init__(self, cluster: HostCluster, shop: Deployment, options: StandaloneOptions) -> None:
        self._cluster = cluster
        self._shop = shop
        self._host = cluster.hosts[_PRIMARY]
        self._report = options.report
        self._report_dir = options.report_dir.absolute()
        self._trial = Trial(shop, seed=options.seed)
        self._context = LoadContext(options.seed, shop.directory, options.report, DrillEvent("before the incident"))
        variables = build_connection_variables(cluster, self._host.address, WRITE_PORT, _HIKARI_DATABASE)
        self._hikari = Application(_HIKARI, 0, variables, self._context, is_direct=False)
        self._hikari_dsn = make_conninfo(cluster.write_dsn, dbname=_HIKARI_DATABASE)
        self._checkouts = Replies()
        self._updates = Replies()
        self._samples: dict[str, list[ServerSample]] = {node: [] for node in (_PRIMARY, *_STANDBYS)}
        self._background_errors: list[str] = []
        self._filtered_s: float | None = None
        self.result = PeakHourResult(cluster.postgresql_version, options.without)

    async def execute(self) -> None:
        await self._install_applications()
        async with self._trial as trial:
            closing = asyncio.Event()
            hikari = trial.start(self._hikari.run())
            trial.confirm(await _poll(lambda: self._hikari.has_served_all_clients(0)), "HikariCP serves requests")
            await self._start_ramp_clients()
            trial.start(observers.probe_background_class(self._shop.dsn, self._background_errors))
            purchases = trial.load(self._buy, _CHECKOUTS_PER_S, _MAX_LOAD_S, until=closing)
            updates = trial.load(self._update_catalogue, _UPDATES_PER_S, _MAX_LOAD_S, until=closing)
            trial.confirm(await _poll(lambda: len(trial.acknowledged) >= 10), "the shop takes orders")
            async with contextlib.AsyncExitStack() as sessions:
                await self._saturate_primary(sessions)
                failure = await self._fail_primary()
            pools = await self._evaluate("pools", self._check_pools, failure)
            await self._observe_recovery(failure)
            closing.set()
            self._context.is_stopping = True
            async with asyncio.timeout(_TIMEOUTS.host_command_timeout_s):
                self._updates, _, _ = await asyncio.gather(updates, purchases, hikari)
        self.result.acknowledged = trial.result.acknowledged
        self.result.lost = trial.result.lost
        self._report("starting the snapshot, comparing the ledgers, and writing the incident report")
        self.result.responses = [
            await self._evaluate("promotion", self._check_promotion, failure),
            pools,
            await self._evaluate("isolation", self._check_isolation, failure),
            await self._evaluate("shedding", self._check_shedding, failure),
            await self._evaluate("snapshot", self._check_snapshot, failure),
            await self._evaluate("ledger", self._check_ledger, failure),
            await self._evaluate("ramp", self._check_ramp, failure),
            await self._evaluate("report", self._check_report, failure),
        ]

    async def _evaluate(
        self, name: str, check: Callable[[_Failure], Awaitable[str]], failure: _Failure
    ) -> ResponseResult:
        try:
            return ResponseResult(name, True, await check(failure))
        except _ERRORS as error:
            (message,) = list_messages(error)
            self.result.problems.append(f"{name}: {message}")
            return ResponseResult(name, False, message.splitlines()[0])

    async def _install_applications(self) -> None:
        cluster = self._cluster
        self._report(f"starting the shop, two payment providers, HikariCP and {checks.RAMP_CLIENTS} further clients")
        await fetch(await cluster.direct_dsn(_PRIMARY), f"CREATE DATABASE {_HIKARI_DATABASE} OWNER {APP_USER}")
        await fetch(self._hikari_dsn, f"{SCHEMA}; INSERT INTO accounts SELECT generate_series(0, {CLIENTS - 1})")
        await schema.create(cluster.write_dsn)
        await fetch(cluster.write_dsn, _VISITS)
        self._shop.components = ("valkey", *PROVIDERS, "app1", "worker1")
        await self._shop.start(*self._shop.components)
        for name in self._shop.components:
            observers.prioritize(self._shop.pid(name))

    async def _start_ramp_clients(self) -> None:
        trial = self._trial
        samplers = {
            node: trial.start(observers.sample_server(await self._cluster.direct_dsn(node), samples))
            for node, samples in self._samples.items()
        }
        dsn = self._cluster.app_dsn([_STANDBYS[1]], WRITE_PORT)
        trial.start(observers.run_ramp_clients(dsn))
        trial.confirm(await _poll(lambda: self._had_full_load(_PRIMARY)), "the primary carries the full load")
        await cancel_and_wait(samplers[_PRIMARY])

    def _had_full_load(self, node: str) -> bool:
        return any(sample.running >= checks.FULL_LOAD for sample in self._samples[node])

    async def _buy(self, number: int) -> Reply:
        return await buy(self._trial, {self._trial.random.randint(1, PRODUCTS): 1}, self._checkouts)

    async def _update_catalogue(self, number: int) -> Reply:
        """Add a product, which the shop does in the class ``background``."""
        path = f"/internal/products/{PRODUCTS + 1 + number}"
        return await self._trial.request("PUT", path, json={"name": "Next season", "price_cents": 100})

    def _find_postmaster(self) -> ProcessHandle:
        if (postmaster := self._cluster.postmaster(_PRIMARY)) is None:
            raise FaultInjectionError(f"PostgreSQL is not running on {_PRIMARY}")
        return postmaster

    async def _saturate_primary(self, sessions: contextlib.AsyncExitStack) -> None:
        """Run the query on direct connections, because a proxy would throttle it."""
        self._report(f"{_QUERY_SESSIONS} sessions saturate the primary {_PRIMARY}: {_QUERY}")
        self._context.event = DrillEvent("saturation")
        # With one CPU, the same number of sessions saturates the server on any machine.
        postmaster = self._find_postmaster()
        pin_process(postmaster.pid, [get_starved_cpu()])
        for pid in find_descendants(postmaster.pid):
            pin_process(pid, [get_starved_cpu()])
        dsn = await self._cluster.reader_dsn(_PRIMARY)
        connections = [
            await connect(dsn, {"search_path": "public"}, close_on_cancel=True) for _ in range(_QUERY_SESSIONS)
        ]
        for connection in connections:
            sessions.push_async_callback(
                cancel_and_wait, self._trial.start(observers.repeat_until_lost(connection, _QUERY))
            )
        backend_pid = connections[0].info.backend_pid
        await asyncio.sleep(_SATURATION_S)
        if (backend := await asyncio.to_thread(self._host.find_process, backend_pid)) is None or self._list_promoted():
            raise FaultInjectionError("the primary or the query's session ended before the hang")
        share_percent = read_cpu_share_percent(backend.pid)
        self._trial.confirm(share_percent <= _MAX_SHARE_PERCENT, "the query saturated the primary")
        self._report(f"each backend gets {share_percent:.0f} % of a CPU; the primary hangs (SIGSTOP)")

    def _list_promoted(self) -> list[str]:
        return [node for node in _STANDBYS if any(sample.is_primary for sample in self._samples[node])]

    def _inspect_proxies(self) -> tuple[list[ProcessHandle], set[str]]:
        proxies = list(filter(None, map(self._cluster.proxy, self._cluster.proxies)))
        sockets = {s for host in self._cluster.hosts.values() for s in observers.list_connections(host, self._host)}
        return proxies, sockets & _list_proxy_files(proxies)

    async def _fail_primary(self) -> _Failure:
        trial = self._trial
        proxies, sockets = await asyncio.to_thread(self._inspect_proxies)
        trial.confirm(observers.accepts_connection(self._host), "clients could reach the primary")
        self._context.event = DrillEvent("failover", is_crash=True)
        processes = await self._shop.freeze_server(self._find_postmaster())
        hung_s = time.monotonic()
        control_file = (self._host.path(DATA_DIR) / _CONTROL_FILE).read_bytes()
        trial.start(self._watch_firewall())
        require(await _poll(self._list_promoted), "no standby was promoted")
        for process in processes:  # its agent may have killed them already
            process.send_signal(signal.SIGKILL)
        successor = self._list_promoted()[0]
        self._report(f"{_PRIMARY} crashes (SIGKILL), and {successor} has been promoted")
        require(await _poll(lambda: self._checkouts.ok.between(hung_s)), "checkout did not resume")
        resumed_s = min(reply.ended_s for reply in self._checkouts.ok.between(hung_s))
        self._background_errors.clear()  # shedding during the saturation is no response to the failover
        stall_s = round(resumed_s - hung_s, 1)
        self.result.targets.append(make_target("checkout stall", stall_s, "s", at_most=_TARGET_STALL_S))
        return _Failure(hung_s, resumed_s, successor, control_file, proxies, sockets)

    async def _watch_firewall(self) -> None:
        """Probe until the trial ends. The firewall shows only once the server listens again, after its repair."""
        if await _poll(lambda: observers.is_filtered(self._host), _MAX_LOAD_S):
            self._filtered_s = time.monotonic()

    async def _observe_recovery(self, failure: _Failure) -> None:
        """Keep the load until the cluster has recovered. The checks report what has not happened by then."""
        self._report(f"the policy sheds non-essential work for {checks.SHED_S} s, and ramps up for {checks.RAMP_S} s")
        await asyncio.sleep(failure.resumed_s + checks.RAMP_S - time.monotonic())
        await _poll(lambda: self._had_full_load(failure.successor))
        await self._cluster.wait_until_healthy(_TIMEOUTS.rejoin_timeout_s)

    async def _check_promotion(self, failure: _Failure) -> str:
        require(len(self._list_promoted()) == 1, "both standbys were promoted")
        for node in self._samples:
            ((is_standby,),) = await self._cluster.sql("SELECT pg_is_in_recovery()", node)
            require(is_standby == (node != failure.successor), f"{node} has the wrong role")
        stall_s = failure.resumed_s - failure.hung_s
        return f"{failure.successor} took orders {stall_s:.1f} s after {_PRIMARY} hung; {_PRIMARY} is a standby again"

    async def _check_pools(self, failure: _Failure) -> str:
        """Check while the clients still run, since their end would close the connections too."""
        hikari = self._hikari
        sent = len(hikari.requests)
        require(await _poll(lambda: hikari.has_served_all_clients(sent)), "HikariCP did not recover")
        require(not hikari.stats.crashes.exits, "the Java process had to be restarted")
        count = len(failure.proxy_sockets)
        require(count >= checks.FULL_LOAD, f"the proxies had only {count} connections to {_PRIMARY}")
        kept = failure.proxy_sockets & await asyncio.to_thread(_list_proxy_files, failure.proxies)
        require(not kept, f"the proxies have kept {len(kept)} of {count} connections to {_PRIMARY}")
        require(all(proxy.is_alive() for proxy in failure.proxies), "a proxy has exited")
        errors = hikari.stats.crashes.total
        require(errors <= CLIENTS, f"HikariCP had {errors} errors on {CLIENTS} connections")
        return f"all {count} dead connections closed; HikariCP continued with {errors} of {sent} requests failed"

    async def _check_isolation(self, failure: _Failure) -> str:
        require(self._filtered_s, f"no firewall kept clients from {_PRIMARY} while it admitted the investigator")
        require(await _poll(lambda: observers.accepts_connection(self._host)), "the firewall remains after the rejoin")
        return f"{_PRIMARY}'s firewall refused clients, admitted the investigator, and reopened"

    async def _check_shedding(self, failure: _Failure) -> str:
        stored = {product - PRODUCTS - 1 for (product,) in await self._shop.query("SELECT id FROM products")}
        promoted_s = checks.find_promotion_s(self._samples[failure.successor])
        evidence = checks.check_shedding(self._updates, stored, self._checkouts, failure.resumed_s, promoted_s)
        # The shop gives the same answer when its own pool is exhausted.
        is_shed = any(error.startswith("53300") and "is shed" in error for error in self._background_errors)
        require(is_shed, "the shop refused catalogue updates, but its proxy shed no statement")
        return evidence

    async def _check_snapshot(self, failure: _Failure) -> str:
        snapshots = sorted(self._host.path(f"{DATA_DIR}.snapshots").glob("*[0-9]/data"))
        require(snapshots, f"{_PRIMARY} has no snapshot")
        is_unchanged = (snapshots[0] / _CONTROL_FILE).read_bytes() == failure.control_file
        require(is_unchanged, f"{_PRIMARY} was started or rewound before its first snapshot")
        path = Path("/", snapshots[0].relative_to(self._host.disk))
        script = _SANDBOX_SCRIPT.format(snapshot=path, work_dir=VOLUME_DIR, database=APP_DATABASE)
        done = await asyncio.to_thread(self._host.attempt, script)
        require(done.returncode == 0, f"the sandbox did not start: {done.stderr.strip()}")
        orders = set(done.stdout.split())
        earlier = {reply.json()["order_id"] for reply in self._checkouts.ok if reply.ended_s < failure.hung_s}
        # Just after the failover, a customer may repeat a request whose order is older.
        later = {
            reply.json()["order_id"] for reply in self._checkouts.ok.between(failure.resumed_s + checks.RAMP_S / 2)
        }
        require(earlier <= orders, f"the sandbox lacks {len(earlier - orders)} orders from before the hang")
        require(later.isdisjoint(orders), "the sandbox has the orders from after the failover")
        return f"taken before any repair; its sandbox has all {len(earlier)} earlier orders"

    async def _check_ledger(self, failure: _Failure) -> str:
        trial = self._trial
        urls = [self._shop.url(name) for name in PROVIDERS]
        ledgers = await reconcile(self._cluster.write_dsn, urls, wait_s=_TIMEOUTS.recovery_timeout_s)
        await trial.check_invariants()  # again, now that all payments have been made
        violations = trial.result.missed("invariant")
        require(not violations, "; ".join(map(str, violations)))
        counts = ", ".join(f"{len(orders)} {name}" for name, orders in vars(ledgers).items() if orders)
        require(ledgers.matches and trial.acknowledged <= set(ledgers.paid), f"the ledgers differ: {counts}")
        _, problems = check_requests(self._hikari.requests, await fetch_stored_rows(self._hikari, self._hikari_dsn))
        require(not problems, f"HikariCP: {'; '.join(problems)}")
        return f"{len(ledgers.paid)} orders match the payment ledger; none lost or charged twice"

    async def _check_ramp(self, failure: _Failure) -> str:
        return checks.check_ramp(self._samples[failure.successor])

    async def _check_report(self, failure: _Failure) -> str:
        """Follow the report's hint, and ask the planner whether that has helped."""
        paths = [self._report_dir / f"{PEAK_HOUR.name}-incident.{suffix}" for suffix in ("md", "html")]
        await _run_command(self._cluster, "incident", "report", *(f"--output={path}" for path in paths))
        causes = paths[0].read_text().partition("## Possible causes")[2].partition("\n## ")[0]
        require("from visits where customer_id = ?" in causes, "the report's causes do not name the query")
        hint = re.search(r"public\.visits \(customer_id\).*?`holdfast (check index migration \w+)`", causes, re.DOTALL)
        if hint is None:
            raise checks.MissingResponseError("the report's causes do not name the index")
        problems = compare_causes((await read_incident_log(self._cluster)).incidents, _INJECTED_CAUSES)
        require(not problems, "; ".join(problems))
        await self._shop.query(await _run_command(self._cluster, *hint[1].split()))
        require("Index" in str(await self._shop.query(f"EXPLAIN {_QUERY}")), "the query does not use the new index")
        return "names the query and the index on visits (customer_id), which it then uses"

    def save_observations(self) -> None:
        lines = [f"{node} {sample}" for node, samples in self._samples.items() for sample in samples]
        for name, replies in (("checkout", self._checkouts), ("update", self._updates)):
            lines += [f"{name} {reply.started_s:.2f} {reply.ended_s:.2f} {reply.outcome}" for reply in replies]
        (self._shop.directory / "observations.log").write_text("\n".join([*lines, f"firewall {self._filtered_s}\n"]))


async def _install_cluster(cluster: HostCluster) -> None:
    add_client_address(observers.INVESTIGATOR_ADDRESS)
    for name, host in cluster.hosts.items():
        config = host.path(f"/root/{name}/config/agent.toml")
        add_setting(config, "isolation", "investigator_addresses", [f"{observers.INVESTIGATOR_ADDRESS}/32"])
    await cluster.install()
    await _run_command(cluster, "apply", str(cluster.bed.root / DECLARATION_FILE))


def build_declaration(without: str | None) -> dict[str, Any]:
    """Return `CLUSTER_FILE` without its hosts and a disabled response, and with the times of the drill."""
    declaration: dict[str, Any] = yaml.safe_load(CLUSTER_FILE.read_text())
    del declaration["hosts"]
    policy = declaration["policy"]
    policy["shed_min_duration_s"] = 0 if without == "shedding" else checks.SHED_S
    policy["ramp_min_duration_s"] = 0 if without == "ramp" else checks.RAMP_S
    if without == "ramp":
        policy["ramp_start_percent"] = 100
    if without == "isolation":
        del declaration["hooks"]["firewall"]
    if without == "snapshot":
        del declaration["hooks"]["snapshot"]
    return declaration


async def run_peak_hour(options: StandaloneOptions) -> PeakHourResult:
    """Run the drill once, and save its logs. Raises `HoldfastError` if a prerequisite is missing."""
    await asyncio.to_thread(_HIKARI.find_version)
    options.report_dir.mkdir(parents=True, exist_ok=True)
    hosts = host_cluster(
        progress=options.report,
        declaration=build_declaration(options.without),
        volumes=dict.fromkeys((_PRIMARY, *_STANDBYS), Volume(VolumeKind.BTRFS, 4096)),
        install=False,
    )
    async with hosts as cluster, open_http_session() as http, open_spawner() as spawner:
        shop = Deployment(cluster, spawner, http)
        shop.directory.mkdir(parents=True)
        run = _PeakHourRun(cluster, shop, options)
        try:
            await _install_cluster(cluster)
            await run.execute()
        except* _ERRORS as errors:
            run.result.problems += [f"the drill could not be completed: {text}" for text in list_messages(errors)]
        finally:
            await shop.close()
            run.save_observations()
            path = archive_logs(cluster.collect_logs(), options.report_dir / PEAK_HOUR.name)
            options.report(f"the logs are in {path}")
    if run.result.responses:
        options.report("\n".join(["the responses, as observed from outside:", *map(str, run.result.responses)]))
    return run.result


PEAK_HOUR: Final = DrillDefinition(
    name="peak-hour",
    title="An unindexed query saturates the shop's primary, which hangs and crashes",
    fault="Twelve sessions scan a table for 30 s; then SIGSTOP and SIGKILL of the primary's PostgreSQL",
    proves="All eight responses to the incident can be observed from outside.",
    run=run_peak_hour,
    scenarios=("A1", "A5", "A6", "A7", "A8", "A10", "A11"),
    needs_hosts=True,
)
