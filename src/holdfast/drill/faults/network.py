"""Cables that are cut, go one way, flap or are slow; nobody is told of it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from holdfast.drill.hosts.namespaces import TrafficDirection
from holdfast.drill.hosts.probes import expect_connection_result, probe_connection, query_value, wait_until
from holdfast.drill.scenario import DrillAction, DrillContext, FaultInjectionError, FaultTarget

CAUGHT_UP_BYTES = 65_536
"""Less than a busy primary writes between two looks."""


def _postgres_address(context: DrillContext, node: str) -> tuple[str, int]:
    file = context.namespace_cluster.file
    return file.address(node), file.ports.nodes[node].postgres


@dataclass(frozen=True, slots=True)
class PartitionHost(DrillAction):
    """The switch drops every frame from and to a host, or those of one direction."""

    role: FaultTarget
    direction: TrafficDirection | None = None

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        if self.direction is None:
            return f"the host of {self.role} is cut off from everybody"
        effect = (
            "hears nobody, but is heard" if self.direction is TrafficDirection.IN else "is heard by nobody, but hears"
        )
        return f"the host of {self.role} {effect}"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        node = await context.resolve_node(self.role)
        host = context.namespace_cluster.hosts[node]
        context.save("cut", node)

        async def mend() -> None:
            await asyncio.to_thread(host.restore_network)

        context.cleanups.append(mend)
        if self.direction is None:
            await asyncio.to_thread(host.disconnect)
        else:
            await asyncio.to_thread(host.drop_traffic, self.direction)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        node = str(context.saved["cut"])
        alive = len(context.namespace_cluster.hosts[node].list_processes())
        if not alive:
            raise FaultInjectionError(f"nothing runs on {node}: it is not cut off, but gone")
        return f"{alive} processes live on {node}; " + await expect_connection_result(
            "silence", *_postgres_address(context, node)
        )


@dataclass(frozen=True, slots=True)
class RestoreNetwork(DrillAction):
    """The cable that was cut, is whole."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "the network is whole again"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        await asyncio.to_thread(context.namespace_cluster.hosts[str(context.saved["cut"])].restore_network)


@dataclass(frozen=True, slots=True)
class PartitionStandbys(DrillAction):
    """Every standby is cut off: what the primary writes from now on is nowhere else."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "every standby is cut off"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        hosts = [context.namespace_cluster.hosts[node] for node in context.standbys]

        async def mend() -> None:
            for host in hosts:
                await asyncio.to_thread(host.restore_network)

        context.cleanups.append(mend)
        for host in hosts:
            await asyncio.to_thread(host.disconnect)
        context.save("writes before", context.workload.history.acknowledged)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        before = context.saved["writes before"]
        assert isinstance(before, int)

        async def some() -> bool:
            return context.workload.history.acknowledged >= before + 20

        if not await wait_until(some, 1.0, interval_s=0.01):
            raise FaultInjectionError("the primary acknowledges nothing without its standbys")
        return f"{context.workload.history.acknowledged - before} writes were acknowledged that no standby can have"


@dataclass(frozen=True, slots=True)
class ReconnectStandbys(DrillAction):
    """They are reachable again."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "the standbys can be reached again"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        for node in context.standbys:
            await asyncio.to_thread(context.namespace_cluster.hosts[node].restore_network)


@dataclass(frozen=True, slots=True)
class FlapLink(DrillAction):
    """The cable of a host goes and comes, again and again."""

    role: FaultTarget
    times: int = 8
    down_s: float = 0.4
    up_s: float = 0.8

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"the host of {self.role} is cut off {self.times} times for {self.down_s * 1000:.0f} ms"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        node = await context.resolve_node(self.role)
        host = context.namespace_cluster.hosts[node]
        timeouts = 0
        for _ in range(self.times):
            await asyncio.to_thread(host.disconnect)
            try:
                probe = asyncio.create_task(probe_connection(*_postgres_address(context, node)))
                await asyncio.sleep(self.down_s)
                timeouts += not probe.done()
                probe.cancel()
            finally:
                await asyncio.to_thread(host.restore_network)
            await asyncio.sleep(self.up_s)
        context.save("silences", timeouts)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        if context.saved["silences"] != self.times:
            raise FaultInjectionError(f"only {context.saved['silences']} of {self.times} cuts were silent")
        return f"each of {self.times} times a new connection got no answer until the cable was whole"


@dataclass(frozen=True, slots=True)
class ThrottleLink(DrillAction):
    """A cable that carries little: frames queue, then are dropped."""

    role: FaultTarget
    kbit_per_s: int
    queue_ms: int

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"the cable of {self.role} carries {self.kbit_per_s} kbit/s, with a queue of {self.queue_ms} ms"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        node = await context.resolve_node(self.role)
        host = context.namespace_cluster.hosts[node]
        context.save("cut", node)

        async def mend() -> None:
            await asyncio.to_thread(host.restore_network)

        context.cleanups.append(mend)
        await asyncio.to_thread(host.throttle, self.kbit_per_s, self.queue_ms)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        reader, writer = await asyncio.open_connection(*_postgres_address(context, str(context.saved["cut"])))
        writer.close()
        del reader
        return f"a new connection takes {(loop.time() - started_at) * 1000:.0f} ms"


@dataclass(frozen=True, slots=True)
class WaitUntilCaughtUp(DrillAction):
    """Waits until every standby has flushed what the primary has; TCP remembers a slow path for a while."""

    timeout_s: float = 60.0

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "wait until every standby has caught up"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        lag = "pg_wal_lsn_diff(pg_current_wal_lsn(), flush_lsn)"
        query = f"SELECT coalesce(max({lag}), 0)::bigint FROM pg_stat_replication"
        dsn = await context.cluster.direct_dsn(await context.resolve_node(FaultTarget.LEADER))

        async def caught_up() -> bool:
            lag_bytes = await query_value(dsn, query)
            return isinstance(lag_bytes, int) and lag_bytes < CAUGHT_UP_BYTES

        if not await wait_until(caught_up, self.timeout_s, interval_s=0.2):
            context.record_problem(
                f"a standby had not caught up {self.timeout_s:g} s after the network was whole again"
            )
