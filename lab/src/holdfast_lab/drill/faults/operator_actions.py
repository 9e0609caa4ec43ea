"""Operator actions: switchover, host shutdown and policy changes."""

import asyncio
from dataclasses import dataclass

import psycopg

from holdfast.api.requests import send_request
from holdfast.cluster.switchover import switch_over
from holdfast.core.config.policy import Durability
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError, HostEnvironmentError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.scenario import DrillAction, DrillContext, FaultTarget


@dataclass(frozen=True, slots=True)
class RunSwitchover(DrillAction):
    """Equivalent of `holdfast switchover`."""

    description = "a switchover to the most suitable standby"
    drain: DrainOptions = DEFAULT_DRAIN

    async def perform(self, context: DrillContext) -> None:
        context.save("answer", await switch_over(context.host_cluster, None, drain=self.drain))

    async def verify(self, context: DrillContext) -> str:
        leader = (await context.read_cluster_state()).committed.leader.node
        if leader == context.primary:
            raise FaultInjectionError(f"{leader} is still the primary")
        return f"response: {context.saved['answer']}"


@dataclass(frozen=True, slots=True)
class RequestInvalidSwitchover(DrillAction):
    """Request for a switchover to a node that is down. The cluster must reject it."""

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"a switchover to {self.role}, which is down"

    async def perform(self, context: DrillContext) -> None:
        target = await context.resolve_node(self.role)
        try:
            response = await switch_over(context.host_cluster, target)
        except HoldfastError as error:
            context.save("refusal", str(error))
            return
        context.record_problem(f"a switchover to {target}, which is down, was not rejected: {response}")
        context.save("refusal", "")

    async def verify(self, context: DrillContext) -> str:
        return f"rejected with: {context.saved['refusal']}"


@dataclass(frozen=True, slots=True)
class LeaveTransactionOpen(DrillAction):
    """Session that stays idle in a transaction."""

    description = "a client leaves a transaction open"

    async def perform(self, context: DrillContext) -> None:
        connection = await psycopg.AsyncConnection.connect(context.cluster.write_dsn)
        await connection.execute("SELECT pg_current_xact_id()")
        context.save("open transaction", connection)

        async def close() -> None:
            await connection.close()

        context.cleanups.append(close)

    async def verify(self, context: DrillContext) -> str:
        return "the transaction has an XID"


@dataclass(frozen=True, slots=True)
class CheckTransactionTerminated(DrillAction):
    """Check that the client of the open transaction receives an error when it continues."""

    description = "the client continues its transaction"

    async def perform(self, context: DrillContext) -> None:
        connection = context.saved["open transaction"]
        assert isinstance(connection, psycopg.AsyncConnection)
        try:
            async with asyncio.timeout(10):
                await connection.execute("SELECT 1")
                await connection.commit()
        except psycopg.Error as error:
            context.record_evidence(
                f"the client received: {str(error).strip().splitlines()[0]} (SQLSTATE {error.sqlstate})"
            )
            return
        except TimeoutError:
            context.record_problem("the client of the open transaction received no response within 10 s")
            return
        context.record_problem("a transaction that was open on the old primary could be committed after the switchover")


@dataclass(frozen=True, slots=True)
class ShutDownHost(DrillAction):
    """Orderly shutdown of a host, in which the service manager stops the units."""

    causes = ("dead", "unreachable")

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"shutdown of the host of {'the original primary' if self.role is FaultTarget.PRIMARY else self.role}"

    async def perform(self, context: DrillContext) -> None:
        node = await context.resolve_node(self.role)
        context.save("host", node)
        host = context.host_cluster.hosts[node]
        if host.init_process is None:
            raise FaultInjectionError(f"host {node} was not running")
        try:
            await asyncio.to_thread(host.shut_down, 45.0)
        except HostEnvironmentError as error:
            context.record_problem(str(error))
            await asyncio.to_thread(host.power_off)

    async def verify(self, context: DrillContext) -> str:
        return f"no process is running on {context.saved['host']}"


@dataclass(frozen=True, slots=True)
class WaitUntilServing(DrillAction):
    """Wait until a later epoch has a leader."""

    timeout_s: float = 60.0

    description = "wait until another primary is writable"

    async def perform(self, context: DrillContext) -> None:

        async def serves() -> bool:
            try:
                cluster_state = await context.read_cluster_state()
            except DcsUnavailableError:
                return False
            return cluster_state.epoch > context.epoch_before and cluster_state.leader is not None

        if not await wait_until(serves, self.timeout_s, interval_s=0.05):
            context.record_problem(f"no other primary became writable within {self.timeout_s:g} s")


@dataclass(frozen=True, slots=True)
class SetDurability(DrillAction):
    """Policy change that waits until the cluster state reflects the new durability."""

    durability: Durability
    timeout_s: float = 20.0

    @property
    def description(self) -> str:
        return f"policy change to durability={self.durability}"

    async def perform(self, context: DrillContext) -> None:
        await send_request(context.host_cluster, "/policy", {"durability": self.durability.value})
        is_async = self.durability is Durability.ASYNCHRONOUS

        async def in_force() -> bool:
            try:
                return ((await context.read_cluster_state()).committed.quorum.num_sync == 0) is is_async
            except DcsUnavailableError:
                return False

        if not await wait_until(in_force, self.timeout_s, interval_s=0.1):
            raise FaultInjectionError(f"the cluster state did not reflect the policy within {self.timeout_s:g} s")

    async def verify(self, context: DrillContext) -> str:
        return f"the cluster state has num_sync = {(await context.read_cluster_state()).committed.quorum.num_sync}"
