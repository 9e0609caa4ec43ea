"""What people do on purpose: switchovers, restarts, requests that must be refused."""

from __future__ import annotations

import asyncio
import signal
from dataclasses import dataclass

import psycopg

from holdfast.api.requests import send_request
from holdfast.config.policy import Durability
from holdfast.drill.hosts.probes import wait_until
from holdfast.drill.scenario import DrillAction, DrillContext, FaultInjectionError, FaultTarget
from holdfast.model.errors import DcsUnavailableError, HoldfastError
from holdfast.ops.switchover import switch_over


@dataclass(frozen=True, slots=True)
class RunSwitchover(DrillAction):
    """`holdfast switchover`."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "a switchover to the most suitable standby"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        context.save("answer", await switch_over(context.namespace_cluster, None))

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        leader = (await context.read_cluster_state()).committed.leader.node
        if leader == context.primary:
            raise FaultInjectionError(f"{leader} still leads")
        return f"the answer: {context.saved['answer']}"


@dataclass(frozen=True, slots=True)
class RequestInvalidSwitchover(DrillAction):
    """A switchover to a node that cannot take over now."""

    role: FaultTarget

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"a switchover to {self.role}, which is lost"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        target = await context.resolve_node(self.role)
        try:
            response = await switch_over(context.namespace_cluster, target)
        except HoldfastError as error:
            context.save("refusal", str(error))
            return
        context.record_problem(f"a switchover to the lost {target} was not refused: {response}")
        context.save("refusal", "")

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        return f"refused with: {context.saved['refusal']}"


@dataclass(frozen=True, slots=True)
class LeaveTransactionOpen(DrillAction):
    """A client begins a transaction and goes for a coffee."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "a client leaves a transaction open"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        connection = await psycopg.AsyncConnection.connect(context.cluster.write_dsn)
        await connection.execute("SELECT pg_current_xact_id()")
        context.save("open transaction", connection)

        async def close() -> None:
            await connection.close()

        context.cleanups.append(close)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        return "it has a transaction id"


@dataclass(frozen=True, slots=True)
class CheckTransactionTerminated(DrillAction):
    """The client comes back to its transaction, and is told that it is over."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "the client comes back to its transaction"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        connection = context.saved["open transaction"]
        assert isinstance(connection, psycopg.AsyncConnection)
        try:
            async with asyncio.timeout(10):
                await connection.execute("SELECT 1")
                await connection.commit()
        except psycopg.Error as error:
            context.record_evidence(
                f"its client was told: {str(error).strip().splitlines()[0]} (SQLSTATE {error.sqlstate})"
            )
            return
        except TimeoutError:
            context.record_problem("the client of the open transaction was told nothing for 10 s")
            return
        context.record_problem("a transaction that was open on the old primary could be committed after the switchover")


@dataclass(frozen=True, slots=True)
class ShutDownHost(DrillAction):
    """A host is shut down as an operating system does it: everything is asked to stop, and is waited for."""

    role: FaultTarget

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"the host of {self.role} is shut down"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        node = await context.resolve_node(self.role)
        context.save("host", node)
        supervisor = context.namespace_cluster.supervisor(node)
        if supervisor is None or not supervisor.send_signal(signal.SIGTERM):
            raise FaultInjectionError(f"the supervisor of {node} did not run")
        host = context.namespace_cluster.hosts[node]

        async def empty() -> bool:
            return not await asyncio.to_thread(host.list_processes)

        if not await wait_until(empty, 45.0, interval_s=0.1):
            context.record_problem(f"{node} did not stop within 45 s: {len(host.list_processes())} processes are left")
            await asyncio.to_thread(context.namespace_cluster.kill_host, node)
        await asyncio.to_thread(context.namespace_cluster.power_off, node)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        return f"{context.saved['host']} runs no process"


@dataclass(frozen=True, slots=True)
class WaitUntilServing(DrillAction):
    """Waits until somebody serves in a later epoch than that of the beginning."""

    timeout_s: float = 60.0

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "wait until another primary serves"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""

        async def serves() -> bool:
            try:
                cluster_state = await context.read_cluster_state()
            except DcsUnavailableError:
                return False
            return cluster_state.epoch > context.epoch_before and cluster_state.leader is not None

        if not await wait_until(serves, self.timeout_s, interval_s=0.05):
            context.record_problem(f"no other primary served within {self.timeout_s:g} s")


@dataclass(frozen=True, slots=True)
class SetDurability(DrillAction):
    """`holdfast policy set durability=…`, and the wait until the register has it."""

    durability: Durability
    timeout_s: float = 20.0

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"the policy becomes durability={self.durability}"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        await send_request(context.namespace_cluster, "/policy", {"durability": self.durability.value})
        is_async = self.durability is Durability.ASYNCHRONOUS

        async def in_force() -> bool:
            try:
                return ((await context.read_cluster_state()).committed.quorum.num_sync == 0) is is_async
            except DcsUnavailableError:
                return False

        if not await wait_until(in_force, self.timeout_s, interval_s=0.1):
            raise FaultInjectionError(f"the register did not follow the policy within {self.timeout_s:g} s")

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        return f"the register says k = {(await context.read_cluster_state()).committed.quorum.num_sync}"
