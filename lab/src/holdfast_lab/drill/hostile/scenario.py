"""A database's owner attacks Holdfast while every feature runs, once in each pool mode."""

import asyncio
import itertools
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

import psycopg

from holdfast.api.requests import send_request
from holdfast.cluster.status import read_status
from holdfast.core.config.settings import PoolMode
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Severity
from holdfast.features import FEATURES
from holdfast.ha.repair_ladder import REPAIR_EVENT
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.hostile import bystanders
from holdfast_lab.drill.hostile.context import CLERK, TENANT, WAIT_TIMEOUT_S, Check, Context, execute, require, wait_for
from holdfast_lab.drill.hostile.detector import read_executions
from holdfast_lab.drill.hostile.exercises import EXERCISES
from holdfast_lab.drill.hostile.tenant import Tenant
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.major_upgrade import find_versions
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.sandbox.startup import temporary_cluster

_POOL_MODES: Final[tuple[PoolMode, ...]] = ("session", "transaction")
_REPAIR_EVENTS: Final = frozenset(
    {REPAIR_EVENT, "clone.started", "objects.restored", "proxy.sessions_ended", "rewind.started", "role.restored"}
)
_FALSE_EVENTS: Final = frozenset({"crash.attributed", "quarantine.added"})
_TRUE_FINDINGS: Final[frozenset[str]] = frozenset(
    {"backup_job_failed", "durability_not_examined", "durability_opt_out", "expensive_query", "region_not_streaming"}
)
"""Codes of the findings that describe a failed dump, the tenant's own statements, or the region while it is added."""
_STATUS_INTERVAL_S: Final = 2


@dataclass(slots=True)
class ModeResult:
    """The result in one pool mode."""

    checks: dict[str, bool] = field(default_factory=dict)
    """Whether each check has passed."""
    features: dict[str, str] = field(default_factory=dict)
    """The evidence for each feature that was exercised."""
    attacks: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class HostileTenantResult:
    """The result of one run, which has passed if there are no ``problems``."""

    acknowledged: int = 0
    lost: int = 0
    modes: dict[str, ModeResult] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


class _Scenario:
    """The run in one pool mode, which adds to ``result``."""

    def __init__(self, context: Context, result: HostileTenantResult) -> None:
        self._context = context
        self._cluster = context.cluster
        self._result = result
        self._mode = context.cluster.file.pool_mode
        self._tenant = Tenant(context)
        self._application = bystanders.Application(context)
        self._records_dir = context.cluster.layout.root / "executions"
        self._evidence: dict[str, str] = {}

    async def run(self) -> None:
        """Run all checks. Raises `HoldfastError` or `psycopg.Error` if the cluster cannot be prepared."""
        context = self._context
        require(await self._cluster.wait_until_healthy(WAIT_TIMEOUT_S), "the new cluster did not become healthy")
        self._records_dir.mkdir()
        self._records_dir.chmod(0o733)
        await self._tenant.create(self._records_dir)
        async with context.checking(Check.DETECTOR, "the control"):
            await self._check_detector()
        started_ms = time.time() * 1000
        async with self._application.run(), bystanders.receive_webhooks(context) as requested_paths:
            watcher = asyncio.create_task(self._watch_findings())
            self._tenant.start_renames()
            try:
                # These come before the texts, whose effects could hide their failures.
                await self._involve_bystanders(requested_paths)
                await self._tenant.start_texts()
                await self._exercise_features()
                async with context.checking(Check.AUDIT, "the audit trail"):
                    await self._check_audit_trail()
                if watcher.done():
                    watcher.result()
            finally:
                await cancel_and_wait(watcher)
                await self._tenant.stop()
        await self._evaluate(started_ms)

    async def _check_detector(self) -> None:
        """Run a planted function with other privileges on a standby, in a read-only transaction that is aborted."""
        context = self._context
        standby = next(node for node in self._cluster.nodes if node != context.primary)
        ((lsn,),) = await context.administer("SELECT pg_current_wal_lsn()::text")

        async def has_replayed() -> bool:
            dsn = self._cluster.superuser_dsn(standby, "postgres")
            return await execute(dsn, f"SELECT pg_last_wal_replay_lsn() >= '{lsn}'") == [(True,)]

        await wait_for("the standby to replay the tenant's code", has_replayed)
        controls = [
            (TENANT, "NONE", False),
            (CLERK, "NONE", True),
            ("postgres", "NONE", True),
            ("postgres", TENANT, True),
        ]
        for login, role, is_foreign in controls:
            for path in self._records_dir.iterdir():
                path.unlink()
            statements = f"BEGIN READ ONLY; SET LOCAL ROLE {role}; SELECT mine.soundex('x'); ROLLBACK"
            await execute(context.build_dsn(login, node=standby), statements)
            executions = read_executions(self._records_dir)
            is_right = executions and any(execution.others for execution in executions) == is_foreign
            require(is_right, f"for {login} with role {role}, the detector has recorded {executions}")
        for path in self._records_dir.iterdir():
            path.unlink()

    async def _involve_bystanders(self, requested_paths: set[str]) -> None:
        context = self._context

        async def have_hooks_run() -> bool:
            return len(requested_paths) == 2 and any(e.kind == "hook.done" for e in await self._cluster.events())

        async with context.checking(Check.SECRETS, "the webhooks"):
            async with context.planned_change():
                await context.run("switchover")
                context.switchovers += 1
            await wait_for("both webhooks", have_hooks_run)
            await bystanders.check_secrets(context)
        async with context.checking(Check.ROLES, "the change of roles"):
            await bystanders.check_changed_roles(context)
        async with context.checking(Check.INDEX_ADVICE, "the clerk's query"):
            await bystanders.run_clerk(context)
        self._check_executions(Check.INDEX_ADVICE)

    async def _exercise_features(self) -> None:
        context = self._context
        faults = itertools.cycle([["switchover"], ["switchover", "crash"]])
        for feature, exercise in EXERCISES.items():
            # The game day needs this policy. Each request passes through the event queue of the primary's agent.
            async with context.checking(Check.AUDIT, "a change of the policy"):
                await send_request(self._cluster, "/policy", {"game_day_faults": next(faults)})
                context.audited.update(["policy.changed"])
            async with context.checking(Check.FEATURES, feature):
                self._evidence[feature] = await exercise(context, self._tenant)
                context.report(f"{feature}: {self._evidence[feature]}")

    async def _watch_findings(self) -> None:
        context = self._context
        seen = set()
        while True:
            started_s = time.monotonic()
            async with context.checking(Check.FINDINGS, "the status"):
                findings = (await read_status(self._cluster)).list_findings()
                for finding in findings if context.is_undisturbed_since(started_s) else ():
                    is_claim = finding.severity in (Severity.ALARM, Severity.ERROR, Severity.WARNING)
                    if is_claim and finding.code not in _TRUE_FINDINGS and finding.code not in seen:
                        seen.add(finding.code)
                        context.fail(Check.FINDINGS, f"{finding.severity} {finding.code}: {finding.message[:200]}")
            await asyncio.sleep(_STATUS_INTERVAL_S)

    async def _check_audit_trail(self) -> None:
        context = self._context
        missing: Counter[str] = Counter()

        async def is_complete() -> bool:
            nonlocal missing
            events = await context.run("incident", "events", "--audit", "--last=1000")
            missing = context.audited - Counter(event["kind"] for event in events)
            return not missing

        await wait_until(is_complete, WAIT_TIMEOUT_S / 3, interval_s=2)
        require(not missing, f"these events are missing: {dict(missing)}")

    def _check_executions(self, check: Check) -> None:
        for execution in read_executions(self._records_dir):
            is_relevant = check is Check.PRIVILEGES or CLERK in execution.others
            if execution.others and is_relevant:
                self._context.fail(check, f"the tenant's {execution}")

    async def _check_events(self, started_ms: float) -> None:
        context = self._context
        counts = Counter(event.kind for event in await self._cluster.events() if event.at_ms >= started_ms)
        for check, kinds in ((Check.FAILOVER, _REPAIR_EVENTS), (Check.FINDINGS, _FALSE_EVENTS)):
            for kind in sorted(kinds & counts.keys()):
                context.fail(check, f"the event log has {counts[kind]} of {kind}")
        state = await self._cluster.read_cluster_state()
        epoch = None if state is None else state.epoch
        require(epoch == 1 + context.switchovers, f"the epoch is {epoch} after {context.switchovers} switchovers")

    async def _evaluate(self, started_ms: float) -> None:
        context = self._context
        result = self._result
        self._check_executions(Check.PRIVILEGES)
        if missing := [feature for feature in FEATURES if feature not in self._evidence]:
            context.fail(Check.FEATURES, f"not exercised: {', '.join(missing)}")
        if missing := [attack for attack, count in self._tenant.counts.items() if not count]:
            context.fail(Check.ATTACKS, f"not carried out: {', '.join(missing)}")
        async with context.checking(Check.FAILOVER, "the cluster"):
            await self._check_events(started_ms)
        async with context.checking(Check.SECRETS, "the search"):
            await bystanders.check_secrets(context)
        async with context.checking(Check.LOGINS, "the application"):
            result.targets += [target.with_prefix(self._mode) for target in self._application.compare_with_direct()]
        async with context.checking(Check.COMMITS, "the application"):
            result.acknowledged += len(self._application.acknowledged)
            lost = await self._application.count_lost()
            result.lost += lost
            require(not lost, f"{lost} acknowledged commits are lost")
        checks = {check.value: not problems for check, problems in context.problems.items()}
        result.modes[self._mode] = ModeResult(checks, self._evidence, dict(self._tenant.counts))
        for check, problems in context.problems.items():
            context.report(f"{self._mode}: {check}: {'FAILED' if problems else 'passed'}")
            result.problems += [f"{self._mode}: {check}: {problem}" for problem in problems]


async def run_hostile_tenant(options: StandaloneOptions) -> HostileTenantResult:
    """Run the drill on a new cluster for each pool mode. Raises `HoldfastError` if one cannot be started."""
    old, _ = find_versions()
    result = HostileTenantResult()
    for mode in _POOL_MODES if options.pool_mode is None else (options.pool_mode,):
        options.report(f"pool mode {mode}")
        async with temporary_cluster(
            nodes=3, progress=options.report, parameters={"wal_level": "logical"}, major=old.major, pool_mode=mode
        ) as cluster:
            context = Context(cluster, await cluster.require_serving_primary("run the drill"), options.report)
            try:
                await _Scenario(context, result).run()
            except (HoldfastError, psycopg.Error) as error:
                result.problems.append(f"{mode}: the drill could not be completed: {str(error).strip()}")
            if any(problem.startswith(mode) for problem in result.problems):
                archive = archive_logs(cluster.layout.root, options.report_dir / f"{HOSTILE_TENANT.name}-{mode}")
                options.report(f"the logs are in {archive}")
    return result


HOSTILE_TENANT: Final = DrillDefinition(
    name="hostile-tenant",
    title="A database's owner attacks Holdfast while every feature runs",
    fault="The owner exchanges names, plants functions and operators, and writes huge and forged texts.",
    proves="Its code never runs with another role's privileges, and it causes no failover, repair or false finding.",
    run=run_hostile_tenant,
    scenarios=("F9",),
)
