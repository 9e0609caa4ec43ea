"""Network faults: partitions, one-way packet loss, flapping and throttling. None of them resets connections."""

import asyncio
from dataclasses import dataclass

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.faults.machines import postgres_address
from holdfast_lab.drill.hosts.namespaces import NamespaceHost, TrafficDirection
from holdfast_lab.drill.hosts.probes import expect_connection_result, probe_connection, query_value, wait_until
from holdfast_lab.drill.scenario import DrillAction, DrillContext, FaultTarget

CAUGHT_UP_BYTES = 65_536
"""Lag that counts as caught up: less than a busy primary writes between two polls."""


@dataclass(frozen=True, slots=True)
class PartitionHost(DrillAction):
    """Loss of all frames to and from a host, or of those in one direction."""

    causes = ("unreachable",)

    role: FaultTarget
    direction: TrafficDirection | None = None

    @property
    def description(self) -> str:
        if self.direction is None:
            return f"partition of the host of {self.role}"
        direction = "to" if self.direction is TrafficDirection.IN else "from"
        return f"loss of all packets {direction} the host of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        host = await _prepare_link_fault(context, self.role)
        if self.direction is None:
            await asyncio.to_thread(host.disconnect)
        else:
            await asyncio.to_thread(host.drop_traffic, self.direction)

    async def verify(self, context: DrillContext) -> str:
        node = str(context.saved["cut"])
        alive = len(context.host_cluster.hosts[node].list_processes())
        if not alive:
            raise FaultInjectionError(f"no process is running on {node}: the host is down, not partitioned")
        return f"{alive} processes are running on {node}; " + await expect_connection_result(
            "timeout", *postgres_address(context, node)
        )


@dataclass(frozen=True, slots=True)
class RestoreNetwork(DrillAction):
    """Repair of the latest `PartitionHost` or `ThrottleLink`."""

    description = "repair of the network"

    async def perform(self, context: DrillContext) -> None:
        await asyncio.to_thread(context.host_cluster.hosts[str(context.saved["cut"])].restore_network)


@dataclass(frozen=True, slots=True)
class PartitionStandbys(DrillAction):
    """Partition that makes an asynchronous primary accumulate unreplicated WAL."""

    description = "partition of every standby"

    async def perform(self, context: DrillContext) -> None:
        hosts = [context.host_cluster.hosts[node] for node in context.standbys]

        async def restore() -> None:
            for host in hosts:
                await asyncio.to_thread(host.restore_network)

        context.cleanups.append(restore)
        for host in hosts:
            await asyncio.to_thread(host.disconnect)
        context.save("writes before", context.workload.history.acknowledged)

    async def verify(self, context: DrillContext) -> str:
        before = context.saved["writes before"]
        assert isinstance(before, int)

        async def has_new_writes() -> bool:
            return context.workload.history.acknowledged >= before + 20

        if not await wait_until(has_new_writes, 1.0, interval_s=0.01):
            raise FaultInjectionError("the primary acknowledged too few writes without its standbys")
        return f"{context.workload.history.acknowledged - before} writes were acknowledged during the partition"


@dataclass(frozen=True, slots=True)
class ReconnectStandbys(DrillAction):
    """Repair of `PartitionStandbys`."""

    description = "reconnection of the standbys"

    async def perform(self, context: DrillContext) -> None:
        for node in context.standbys:
            await asyncio.to_thread(context.host_cluster.hosts[node].restore_network)


@dataclass(frozen=True, slots=True)
class FlapLink(DrillAction):
    """Repeated short partitions of a host."""

    role: FaultTarget
    times: int = 8
    down_s: float = 0.4
    up_s: float = 0.8

    @property
    def description(self) -> str:
        return f"{self.times} partitions of the host of {self.role}, {self.down_s * 1000:.0f} ms each"

    async def perform(self, context: DrillContext) -> None:
        node = await context.resolve_node(self.role)
        host = context.host_cluster.hosts[node]
        timeouts = 0
        for _ in range(self.times):
            await asyncio.to_thread(host.disconnect)
            try:
                probe = asyncio.create_task(probe_connection(*postgres_address(context, node)))
                await asyncio.sleep(self.down_s)
                timeouts += not probe.done()
                probe.cancel()
            finally:
                await asyncio.to_thread(host.restore_network)
            await asyncio.sleep(self.up_s)
        context.save("timeouts", timeouts)

    async def verify(self, context: DrillContext) -> str:
        if context.saved["timeouts"] != self.times:
            raise FaultInjectionError(
                f"only {context.saved['timeouts']} of {self.times} partitions blocked a connection"
            )
        return f"a new connection was blocked during each of the {self.times} partitions"


@dataclass(frozen=True, slots=True)
class ThrottleLink(DrillAction):
    """Bandwidth limit on a host's link."""

    role: FaultTarget
    kbit_per_s: int
    queue_ms: int

    @property
    def description(self) -> str:
        return f"throttling of the link of {self.role} to {self.kbit_per_s} kbit/s with a {self.queue_ms} ms queue"

    async def perform(self, context: DrillContext) -> None:
        host = await _prepare_link_fault(context, self.role)
        await asyncio.to_thread(host.throttle, self.kbit_per_s, self.queue_ms)

    async def verify(self, context: DrillContext) -> str:
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        reader, writer = await asyncio.open_connection(*postgres_address(context, str(context.saved["cut"])))
        writer.close()
        del reader
        return f"a new connection takes {(loop.time() - started_at) * 1000:.0f} ms"


@dataclass(frozen=True, slots=True)
class WaitUntilCaughtUp(DrillAction):
    """Wait until every standby has flushed the primary's WAL. TCP takes time to recover from throttling."""

    timeout_s: float = 60.0

    description = "wait until every standby has caught up"

    async def perform(self, context: DrillContext) -> None:
        lag = "pg_wal_lsn_diff(pg_current_wal_lsn(), flush_lsn)"
        query = f"SELECT coalesce(max({lag}), 0)::bigint FROM pg_stat_replication"
        dsn = await context.cluster.direct_dsn(await context.resolve_node(FaultTarget.LEADER))

        async def caught_up() -> bool:
            lag_bytes = await query_value(dsn, query)
            return isinstance(lag_bytes, int) and lag_bytes < CAUGHT_UP_BYTES

        if not await wait_until(caught_up, self.timeout_s, interval_s=0.2):
            context.record_problem(f"a standby had not caught up {self.timeout_s:g} s after the network was repaired")


async def _prepare_link_fault(context: DrillContext, role: FaultTarget) -> NamespaceHost:
    """Return the host of ``role``, and restore its network when the drill ends."""
    node = await context.resolve_node(role)
    host = context.host_cluster.hosts[node]
    context.save("cut", node)
    context.cleanups.append(lambda: asyncio.to_thread(host.restore_network))
    return host
