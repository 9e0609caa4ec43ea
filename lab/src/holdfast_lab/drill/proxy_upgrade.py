"""The drill ``proxy-upgrade``: each proxy is restarted by its service manager, as after a package upgrade."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

import psycopg

from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import WRITE_PORT
from holdfast_lab.drill.hosts.host import ServiceManager
from holdfast_lab.drill.scenario import (
    Drill,
    DrillAction,
    DrillContext,
    DrillStep,
    Expectation,
    WorkloadSpec,
)

_TRANSACTION_DURATIONS_S = (0.0, 0.0, 0.05, 0.05, 0.5, 2.0)
_RECONNECT_DELAY_S = 0.05


@dataclass(slots=True)
class _Client:
    """A client that knows only one proxy, and runs transactions without a pause."""

    dsn: str
    duration_s: float
    commits: int = 0
    aborted: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)

    async def run(self) -> None:
        while True:
            try:
                connection = await psycopg.AsyncConnection.connect(self.dsn, autocommit=True)
            except psycopg.OperationalError as error:
                if "Connection refused" in str(error):
                    self.refused.append(str(error))
                await asyncio.sleep(_RECONNECT_DELAY_S)
                continue
            try:
                with suppress(psycopg.OperationalError):  # closed between two transactions
                    while True:
                        await connection.execute("BEGIN")
                        await self._finish_transaction(connection)
            finally:
                await connection.close()

    async def _finish_transaction(self, connection: psycopg.AsyncConnection) -> None:
        try:
            await connection.execute("SELECT pg_current_xact_id(), pg_sleep(%s)", (self.duration_s,))
            await connection.execute("COMMIT")
        except psycopg.OperationalError as error:
            self.aborted.append(str(error))
            raise
        self.commits += 1


async def _wait_for_commits(clients: list[_Client], node: str) -> None:
    before = [client.commits for client in clients]

    async def have_committed() -> bool:
        return all(client.commits > count for client, count in zip(clients, before, strict=True))

    await wait_for(have_committed, f"a commit of each client of the proxy of {node}")


@dataclass(frozen=True, slots=True)
class RestartProxiesInTurn(DrillAction):
    """Restart of each proxy while additional clients have open transactions on it."""

    description = "restart of each proxy in turn"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        for node in cluster.proxies:
            context.report_progress(f"restart of the proxy of {node}")
            dsn = cluster.app_dsn([node], WRITE_PORT)
            clients = [_Client(dsn, duration_s) for duration_s in _TRANSACTION_DURATIONS_S]
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(client.run()) for client in clients]
                await self._restart(context, node, clients)
                for task in tasks:
                    task.cancel()
            if aborted := [error for client in clients for error in client.aborted]:
                context.record_problem(f"{len(aborted)} open transactions were aborted on {node}: {aborted[0]}")
            refused = [error for client in clients for error in client.refused]
            if refused and cluster.bed.manager is ServiceManager.SYSTEMD:
                context.record_problem(f"{len(refused)} connections were refused on {node}: {refused[0]}")

    async def _restart(self, context: DrillContext, node: str, clients: list[_Client]) -> None:
        cluster = context.host_cluster
        await _wait_for_commits(clients, node)
        former = await asyncio.to_thread(cluster.proxy, node)
        started_ms = context.now_ms()
        await asyncio.to_thread(cluster.hosts[node].run, "systemctl restart holdfast-proxy")
        context.record_evidence(f"the proxy of {node} restarted in {context.now_ms() - started_ms:.0f} ms")
        if former is None:
            raise FaultInjectionError(f"the proxy of {node} was not running")

        async def has_exited() -> bool:
            return not former.is_alive()

        await wait_for(has_exited, f"the exit of the former proxy of {node}")
        await _wait_for_commits(clients, node)


PROXY_UPGRADE = Drill(
    "proxy-upgrade",
    "Each proxy is restarted in turn",
    "no open transaction is aborted, and no connection is refused",
    steps=(DrillStep(RestartProxiesInTurn()),),
    expect=Expectation(failover=False, target_stall_ms=1000),
    load=WorkloadSpec(idle=0),  # no session outlives its proxy
    scenarios=("A5",),
    has_phases=False,
)
