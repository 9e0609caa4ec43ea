"""A cluster with one hidden fault at a time, which ``holdfast status`` must report unless it is harmless."""

import asyncio
import itertools
import json
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg

from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.probes import fetch, query_value, wait_until
from holdfast_lab.drill.latent.faults import LatentFault, Role, derive_faults
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions

_REPORT_TIMEOUT_S: Final = 60
_FAILOVER_TIMEOUT_S: Final = 60
_RECOVERY_TIMEOUT_S: Final = 180
_STATUS_INTERVAL_S: Final = 2
_SETTLE_S: Final = 40
"""Time after a fault by which every process has repeated its rehearsals and reports their failures."""


@dataclass(slots=True)
class FaultOutcome:
    """The result for one fault: ``reported``, ``survived`` or ``missed``."""

    fault: str
    result: str = "missed"
    evidence: str = ""
    reported_after_s: float | None = None
    causes: list[str] = field(default_factory=list)
    """The alarms and errors of ``status`` once every process has had the time to notice a reported fault."""
    healthy_after_s: float | None = None
    """Time from the end of the fault until ``status`` succeeded; None if it never did."""


@dataclass(slots=True)
class LatentFaultsResult:
    """The result of one run, which has passed if there are no ``problems``."""

    acknowledged: int = 0
    lost: int = 0
    outcomes: list[FaultOutcome] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


class _Trials:
    """The trials on one cluster. It is idle while a fault is hidden, because traffic could only reveal the fault."""

    def __init__(self, cluster: HostCluster, result: LatentFaultsResult, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._dsn = cluster.write_dsns[0]
        self._result = result
        self._report = report
        self._keys = itertools.count()
        self._acknowledged: set[int] = set()
        self._findings: list[dict[str, Any]] = []

    async def prepare(self) -> None:
        await self._wait_until_healthy()
        await fetch(self._dsn, "CREATE TABLE writes (key int PRIMARY KEY)")
        await self._verify_writes()

    async def run(self, fault: LatentFault) -> None:
        """Inject, observe and undo a fault. Raises `HoldfastError` or `psycopg.Error` if health does not return."""
        outcome = FaultOutcome(fault.name)
        self._result.outcomes.append(outcome)
        roles = await self._assign_roles()
        hosts = [roles[role] for role in fault.roles]
        undo = await asyncio.to_thread(fault.inject, hosts)
        await self._wait_for_finding(fault, hosts, outcome)
        if outcome.result == "reported":
            await self._check_single_cause(fault, hosts, outcome)
        else:
            # The loss of a faulty standby would take the fault with it. The primary is last, so the roles stay.
            others = [host for role, host in roles.items() if role is not Role.PRIMARY and host not in hosts]
            await self._lose_hosts([*others, roles[Role.PRIMARY]], outcome)
        self._report(f"{fault.name}: {outcome.result}: {outcome.evidence}")
        if outcome.result == "missed":
            self._result.problems.append(f"{fault.name}: {outcome.evidence}")
        await asyncio.to_thread(undo)
        undone_s = time.monotonic()
        await self._wait_until_healthy()
        outcome.healthy_after_s = round(time.monotonic() - undone_s, 1)
        await self._verify_writes()

    async def _assign_roles(self) -> dict[Role, Host]:
        cluster = self._cluster
        primary = await cluster.require_serving_primary("inject a fault")
        holder = await cluster.find_vip_holder()
        standbys = sorted(set(cluster.hosts) - {primary}, key=lambda name: (name == holder, name))
        return {role: cluster.hosts[name] for role, name in zip(Role, (primary, *standbys), strict=True)}

    async def _is_healthy(self) -> bool:
        done = await self._cluster.holdfast("status", "--json")
        self._findings = json.loads(done.stdout or "{}").get("findings", [])
        return done.returncode == 0

    def _describe_findings(self) -> str:
        serious = [finding for finding in self._findings if finding["severity"] in ("alarm", "error")]
        unknown = [finding for finding in self._findings if finding["severity"] == "unknown"]
        return "; ".join(map(_describe, serious or unknown)) or "no alarm"

    async def _wait_for_finding(self, fault: LatentFault, hosts: Sequence[Host], outcome: FaultOutcome) -> None:
        names = [name for host in hosts for name in (host.name, host.address)]
        started_s = time.monotonic()
        while True:
            is_healthy = await self._is_healthy()
            elapsed_s = time.monotonic() - started_s
            if elapsed_s > _REPORT_TIMEOUT_S:
                return
            finding = next((finding for finding in self._findings if fault.is_named_by(finding, names)), None)
            if finding is not None and not is_healthy:
                outcome.result = "reported"
                outcome.evidence = f"after {elapsed_s:.0f} s, {_describe(finding)}"
                outcome.reported_after_s = round(elapsed_s, 1)
                return
            await asyncio.sleep(_STATUS_INTERVAL_S)

    async def _check_single_cause(self, fault: LatentFault, hosts: Sequence[Host], outcome: FaultOutcome) -> None:
        await asyncio.sleep(max(0, _SETTLE_S - (outcome.reported_after_s or 0)))
        await self._is_healthy()
        names = [name for host in hosts for name in (host.name, host.address)]
        causes = [finding for finding in self._findings if finding["severity"] in ("alarm", "error")]
        outcome.causes = [_describe(finding) for finding in causes]
        if len(causes) != 1 or not fault.is_named_by(causes[0], names):
            self._result.problems.append(f"{fault.name}: status does not show it as the one cause: {outcome.causes}")
            self._report(self._result.problems[-1])

    async def _lose_hosts(self, victims: Sequence[Host], outcome: FaultOutcome) -> None:
        """Cut the power of each host in turn, because the worst one is not known."""
        status = f"status had {self._describe_findings()}"
        for victim in victims:
            await asyncio.to_thread(victim.power_off)
            has_resumed = await wait_until(self._write, _FAILOVER_TIMEOUT_S, interval_s=0.5)
            await asyncio.to_thread(victim.power_on)
            if not has_resumed:
                outcome.evidence = f"no write for {_FAILOVER_TIMEOUT_S} s after the loss of {victim.name}; {status}"
                return
            if victim is not victims[-1]:
                await wait_until(self._is_healthy, _FAILOVER_TIMEOUT_S, _STATUS_INTERVAL_S)
        outcome.result = "survived"
        outcome.evidence = f"the loss of {' and then of '.join(victim.name for victim in victims)}; {status}"

    async def _wait_until_healthy(self) -> None:
        if not await wait_until(self._is_healthy, _RECOVERY_TIMEOUT_S, _STATUS_INTERVAL_S):
            raise FaultInjectionError(f"not healthy within {_RECOVERY_TIMEOUT_S} s: {self._describe_findings()}")

    async def _write(self) -> bool:
        key = next(self._keys)
        try:
            await query_value(self._dsn, f"INSERT INTO writes VALUES ({key})")
        except psycopg.Error, TimeoutError:
            return False
        self._acknowledged.add(key)
        self._result.acknowledged += 1
        return True

    async def _verify_writes(self) -> None:
        if not await wait_until(self._write, _FAILOVER_TIMEOUT_S, interval_s=0.5):
            raise FaultInjectionError("status reports health, but no client can write")
        stored = {key for (key,) in await fetch(self._dsn, "SELECT key FROM writes")}
        if lost := self._acknowledged - stored:
            self._result.lost += len(lost)
            raise FaultInjectionError(f"{len(lost)} acknowledged writes are lost")


def _describe(finding: dict[str, Any]) -> str:
    return " ".join(f"{finding['subject']}: {finding['message']} [{finding['code']}] {finding['detail']}".split())


def _select_faults(cluster: HostCluster, pattern: str) -> deque[LatentFault]:
    faults = derive_faults(cluster.directory / "hosts" / next(iter(cluster.hosts)))
    try:
        selected = deque(fault for fault in faults if re.search(pattern, fault.name))
    except re.error as error:
        raise ConfigurationError(f"--faults is not a regular expression: {error}") from error
    if not selected:
        raise ConfigurationError(f"--faults matches no fault: choose from {', '.join(fault.name for fault in faults)}")
    return selected


async def run_latent_faults(options: StandaloneOptions) -> LatentFaultsResult:
    """Run the drill once. After a problem, the logs are saved and the remaining faults get a new cluster.

    Raises `HoldfastError` if a cluster cannot be created.
    """
    result = LatentFaultsResult()
    pending = None
    while pending is None or pending:
        async with host_cluster(progress=options.report, with_vip=True) as cluster:
            pending = pending or _select_faults(cluster, options.faults or "")
            options.report(f"{len(pending)} faults are left")
            trials = _Trials(cluster, result, options.report)
            await trials.prepare()
            earlier_problems = len(result.problems)
            while pending and len(result.problems) == earlier_problems:
                fault = pending.popleft()
                try:
                    await trials.run(fault)
                except (HoldfastError, psycopg.Error) as error:
                    result.problems.append(f"{fault.name}: {error}")
                    options.report(result.problems[-1])
            if len(result.problems) > earlier_problems:
                target = options.report_dir / f"{LATENT_FAULTS.name}-{len(result.outcomes)}"
                options.report(f"the logs are in {archive_logs(cluster.collect_logs(), target)}")
    counts = Counter(outcome.result for outcome in result.outcomes)
    summary = ", ".join(f"{counts[name]} {name}" for name in ("reported", "survived", "missed"))
    options.report(f"{len(result.outcomes)} faults: {summary}")
    return result


LATENT_FAULTS: Final = DrillDefinition(
    name="latent-faults",
    title="The cluster has a hidden fault",
    fault="In turn, each service is stopped, each port is blocked between two hosts, and each secret is wrong on one.",
    proves="Within a minute, `status` names the host and the part as one cause, or the worst host may be lost.",
    run=run_latent_faults,
    scenarios=("A1",),
    needs_hosts=True,
)
