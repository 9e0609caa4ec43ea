"""Host and process faults: kill, power loss and freeze."""

import asyncio
import signal
import time
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.postgres.process import read_child_titles
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import POSTGRES_PORT
from holdfast_lab.drill.hosts.namespaces import FrozenProcesses
from holdfast_lab.drill.hosts.probes import expect_connection_result, expect_stopped, wait_until
from holdfast_lab.drill.load.history import WriteOutcome
from holdfast_lab.drill.scenario import FIRST_ASYNC_WRITER, DrillAction, DrillContext, FaultTarget
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants
from holdfast_lab.timeouts import DrillTimeouts

_AWAITED_WRITES = 50


def postgres_address(context: DrillContext, node: str) -> tuple[str, int]:
    return context.host_cluster.hosts[node].address, POSTGRES_PORT


@dataclass(frozen=True, slots=True)
class KillHost(DrillAction):
    """SIGKILL of every process on a host. The kernel keeps running and resets connections."""

    causes = ("dead",)

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"SIGKILL of every process on the host of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        node = await context.resolve_node(self.role)
        context.save("host", node)
        if not await asyncio.to_thread(context.host_cluster.hosts[node].kill):
            raise FaultInjectionError(f"no process was running on {node}")

    async def verify(self, context: DrillContext) -> str:
        node = str(context.saved["host"])
        if remaining := len(context.host_cluster.hosts[node].list_processes()):
            raise FaultInjectionError(f"{remaining} processes still run on {node}")
        return f"{node}: no process; " + await expect_connection_result("refused", *postgres_address(context, node))


@dataclass(frozen=True, slots=True)
class PowerOff(DrillAction):
    """Power loss: the host stops sending packets, and no connection is reset."""

    causes = ("unreachable",)

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"power loss of the host of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        node = await context.resolve_node(self.role)
        context.save("host", node)
        if not await asyncio.to_thread(context.host_cluster.hosts[node].power_off):
            raise FaultInjectionError(f"no process was running on {node}")
        context.save("powered_off_at_ms", context.now_ms())

    async def verify(self, context: DrillContext) -> str:
        return await expect_connection_result("timeout", *postgres_address(context, str(context.saved["host"])))


@dataclass(frozen=True, slots=True)
class PowerOffAllHosts(DrillAction):
    """Simultaneous power loss of the whole cluster."""

    causes = ("unreachable", "dead")  # the hosts boot before PostgreSQL starts

    description = "power loss of all hosts"

    async def perform(self, context: DrillContext) -> None:
        hosts = context.host_cluster.hosts.values()
        if not all(await asyncio.gather(*(asyncio.to_thread(host.power_off) for host in hosts))):
            raise FaultInjectionError("no process was running on one of the hosts")


@dataclass(frozen=True, slots=True)
class PowerOn(DrillAction):
    """Power on the host that an earlier action of the drill powered off."""

    description = "boot of the failed host"

    async def perform(self, context: DrillContext) -> None:
        await asyncio.to_thread(context.host_cluster.hosts[str(context.saved["host"])].power_on)


@dataclass(frozen=True, slots=True)
class FreezeHost(DrillAction):
    """SIGSTOP of every process on a host. The kernel still acknowledges packets."""

    causes = ("unreachable", "hung")

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"SIGSTOP of every process on the host of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        await _freeze(
            context, await asyncio.to_thread(context.host_cluster.hosts[await context.resolve_node(self.role)].freeze)
        )

    async def verify(self, context: DrillContext) -> str:
        return await expect_stopped(_get_frozen(context))


class FreezeScope(StrEnum):
    """PostgreSQL processes to freeze."""

    ALL = "all PostgreSQL processes"
    POSTMASTER = "the postmaster"
    WALSENDERS = "the walsenders"


@dataclass(frozen=True, slots=True)
class FreezeDatabase(DrillAction):
    """SIGSTOP of some or all PostgreSQL processes of a node. The agent keeps running."""

    causes = ("hung",)

    role: FaultTarget
    scope: FreezeScope

    @property
    def description(self) -> str:
        return f"SIGSTOP of {self.scope} of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        postmaster = context.host_cluster.postmaster(await context.resolve_node(self.role))
        if postmaster is None:
            raise FaultInjectionError("the postmaster is not running")
        if self.scope is FreezeScope.WALSENDERS:
            titles = await asyncio.to_thread(read_child_titles, postmaster.pid)
            stopped = _stop_processes(pid for pid, title in titles.items() if "walsender" in title)
        else:
            stopped = _stop_processes([postmaster.pid])
        if self.scope is FreezeScope.ALL:
            stopped += _stop_processes(await asyncio.to_thread(find_descendants, postmaster.pid))
        await _freeze(context, FrozenProcesses(tuple(stopped)))

    async def verify(self, context: DrillContext) -> str:
        return await expect_stopped(_get_frozen(context))


def _stop_processes(pids: Iterable[int]) -> list[ProcessHandle]:
    return [p for p in map(ProcessHandle.from_pid, pids) if p is not None and p.send_signal(signal.SIGSTOP)]


async def _freeze(context: DrillContext, frozen: FrozenProcesses) -> None:
    context.save("frozen", FrozenProcesses(_get_frozen(context) + frozen.processes))

    async def thaw() -> None:
        frozen.thaw()

    context.cleanups.append(thaw)


def _get_frozen(context: DrillContext) -> tuple[ProcessHandle, ...]:
    frozen = context.saved.get("frozen")
    return frozen.processes if isinstance(frozen, FrozenProcesses) else ()


@dataclass(frozen=True, slots=True)
class ResumeProcesses(DrillAction):
    """Repair of all earlier freeze actions."""

    description = "SIGCONT of all frozen processes"

    async def perform(self, context: DrillContext) -> None:
        for process in _get_frozen(context):
            process.send_signal(signal.SIGCONT)

    async def verify(self, context: DrillContext) -> str:
        frozen = _get_frozen(context)
        return f"{sum(process.is_alive() for process in frozen)} of {len(frozen)} frozen processes were still alive"


class ProcessKind(StrEnum):
    """Kind of supervised process."""

    AGENT = "the agent"
    DCS = "the etcd member"
    PROXY = "the proxy"


@dataclass(frozen=True, slots=True)
class KillProcess(DrillAction):
    """SIGKILL of a supervised process, which the service manager then restarts."""

    kind: ProcessKind
    role: FaultTarget = FaultTarget.PRIMARY

    @property
    def description(self) -> str:
        if self.kind is ProcessKind.PROXY:
            return "SIGKILL of one of the proxies"
        return f"SIGKILL of {self.kind} of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        process = await _find_supervised_process(context, self.kind, self.role)
        if not process.send_signal(signal.SIGKILL):
            raise FaultInjectionError(f"{self.kind} was not running")
        context.save("killed", process)

    async def verify(self, context: DrillContext) -> str:
        killed = context.saved["killed"]
        if not isinstance(killed, ProcessHandle) or not await asyncio.to_thread(killed.wait, 2.0):
            raise FaultInjectionError("the process did not exit")
        return f"process {killed.pid} has exited"


@dataclass(frozen=True, slots=True)
class FreezeProcess(DrillAction):
    """SIGSTOP of a supervised process. Its port still accepts connections."""

    kind: ProcessKind
    role: FaultTarget = FaultTarget.PRIMARY

    @property
    def description(self) -> str:
        if self.kind is ProcessKind.PROXY:
            return "SIGSTOP of one of the proxies"
        return f"SIGSTOP of {self.kind} of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        process = await _find_supervised_process(context, self.kind, self.role)
        if not process.send_signal(signal.SIGSTOP):
            raise FaultInjectionError(f"{self.kind} was not running")
        await _freeze(context, FrozenProcesses((process,)))

    async def verify(self, context: DrillContext) -> str:
        return await expect_stopped(_get_frozen(context))


async def _find_supervised_process(context: DrillContext, kind: ProcessKind, role: FaultTarget) -> ProcessHandle:
    cluster = context.host_cluster
    if kind is ProcessKind.PROXY:
        process = await asyncio.to_thread(cluster.proxy, cluster.proxies[0])
    else:
        node = await context.resolve_node(role)
        process = await asyncio.to_thread(cluster.agent if kind is ProcessKind.AGENT else cluster.dcs_member, node)
    if process is None:
        raise FaultInjectionError(f"{kind} was not running")
    return process


@dataclass(frozen=True, slots=True)
class KillCandidate(DrillAction):
    """Second failure, timed to hit the candidate while it is being promoted."""

    causes = ("dead", "unreachable")

    timeout_s: float = 20.0

    description = "power loss of the candidate's host during promotion"

    async def perform(self, context: DrillContext) -> None:
        deadline = time.monotonic() + self.timeout_s
        while time.monotonic() < deadline:
            try:
                cluster_state = await context.read_cluster_state()
            except DcsUnavailableError:
                continue
            if cluster_state.phase is EpochPhase.PROMOTING and cluster_state.candidate is not None:
                node = cluster_state.candidate.node
                context.host_cluster.hosts[node].disconnect()
                await asyncio.to_thread(context.host_cluster.hosts[node].kill)
                context.save("second host", node)
                return
            if cluster_state.epoch > context.epoch_before and cluster_state.phase is EpochPhase.SERVING:
                break
            await asyncio.sleep(0)
        raise FaultInjectionError("the candidate was promoted before it could be killed")

    async def verify(self, context: DrillContext) -> str:
        return await expect_connection_result("timeout", *postgres_address(context, str(context.saved["second host"])))


@dataclass(frozen=True, slots=True)
class BootHost(DrillAction):
    """Boot of a host selected by role."""

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"boot of the host of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        await asyncio.to_thread(context.host_cluster.hosts[await context.resolve_node(self.role)].power_on)


@dataclass(frozen=True, slots=True)
class BootAllHosts(DrillAction):
    """Boot of every host on which no process runs."""

    description = "boot of all failed hosts"

    async def perform(self, context: DrillContext) -> None:
        hosts = [host for host in context.host_cluster.hosts.values() if not host.list_processes()]
        for host in hosts:
            await asyncio.to_thread(host.restore_network)
        await asyncio.gather(*(asyncio.to_thread(host.power_on) for host in hosts))


@dataclass(frozen=True, slots=True)
class WaitUntilHealthy(DrillAction):
    """Wait between two parts of a drill."""

    timeout_s: float = 60.0

    description = "wait until the cluster is healthy"

    async def perform(self, context: DrillContext) -> None:
        if not await context.cluster.wait_until_healthy(self.timeout_s):
            raise FaultInjectionError(
                f"the cluster did not become healthy within {self.timeout_s:g} s between two steps"
            )


@dataclass(frozen=True, slots=True)
class WaitForRecovery(DrillAction):
    """Wait between two faults, so that the clients have written between them."""

    description = "wait for recovery"

    async def perform(self, context: DrillContext) -> None:
        await wait_for_recovery(context)


async def wait_for_recovery(context: DrillContext) -> None:
    """Wait until the cluster is healthy and acknowledges writes. Raises `FaultInjectionError` on timeout."""
    await WaitUntilHealthy(DrillTimeouts().recovery_timeout_s).perform(context)
    await wait_for_writes(context)


async def wait_for_writes(context: DrillContext) -> int:
    """Wait until writes that begin after this call are acknowledged, and return their number.

    Raises `FaultInjectionError` on timeout.
    """
    since_ms = context.now_ms()
    timeout_s = DrillTimeouts().recovery_timeout_s

    def count() -> int:
        attempts = context.workload.history.iter_since(since_ms)
        return sum(attempt.outcome is WriteOutcome.ACKNOWLEDGED for attempt in attempts if attempt.start_ms > since_ms)

    async def has_written() -> bool:
        return count() >= _AWAITED_WRITES

    if not await wait_until(has_written, timeout_s, interval_s=0.1):
        raise FaultInjectionError(f"only {count()} writes were acknowledged within {timeout_s:g} s between two steps")
    return count()


@dataclass(frozen=True, slots=True)
class WaitForAllWriters(DrillAction):
    """Wait after a failover, so that its errors are not attributed to the next step.

    A writer whose commit was in flight receives its error only once the new primary has looked up the outcome.
    """

    description = "wait until every writer has committed again"

    async def perform(self, context: DrillContext) -> None:
        since_ms = context.now_ms()
        timeout_s = DrillTimeouts().recovery_timeout_s
        history = context.workload.history
        waiting = {attempt.writer for attempt in history if attempt.writer < FIRST_ASYNC_WRITER}

        async def have_committed() -> bool:
            for attempt in history.iter_since(since_ms):
                if attempt.outcome is WriteOutcome.ACKNOWLEDGED:
                    waiting.discard(attempt.writer)
            return not waiting

        if not await wait_until(have_committed, timeout_s, interval_s=0.1):
            context.record_problem(f"{len(waiting)} writers did not commit again within {timeout_s:g} s")


@dataclass(frozen=True, slots=True)
class WaitForQuorumSize(DrillAction):
    """Wait until the committed quorum has `count` members."""

    count: int
    timeout_s: float = 30.0

    @property
    def description(self) -> str:
        return f"wait until the number of synchronous standbys is {self.count}"

    async def perform(self, context: DrillContext) -> None:

        async def reached() -> bool:
            try:
                return len((await context.read_cluster_state()).committed.quorum.members) == self.count
            except DcsUnavailableError:
                return False

        if not await wait_until(reached, self.timeout_s, interval_s=0.1):
            raise FaultInjectionError(f"the quorum did not reach {self.count} members within {self.timeout_s:g} s")


@dataclass(frozen=True, slots=True)
class CrashPostgres(DrillAction):
    """SIGKILL of all PostgreSQL processes of a node. The agent keeps running."""

    causes = ("dead",)

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"SIGKILL of all PostgreSQL processes of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        context.save("fault_at_ms", await context.cluster.kill_postgres(await context.resolve_node(self.role)))

    async def verify(self, context: DrillContext) -> str:
        # ClusterUnderTest.kill_postgres has already failed if there was no process to kill.
        return "all its processes received SIGKILL"
