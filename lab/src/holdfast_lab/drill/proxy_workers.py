"""The drill ``proxy-workers``: two hosts with four workers each must behave like one proxy."""

import asyncio
import itertools
import signal
import socket
import statistics
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.model.api_version import build_api_url
from holdfast.postgres.session import ClosableConnection
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.faults.machines import CrashPostgres
from holdfast_lab.drill.hosts.cluster import PROXY_API_PORT, WRITE_PORT, HostCluster
from holdfast_lab.drill.scenario import (
    Drill,
    DrillAction,
    DrillContext,
    DrillStep,
    Expectation,
    FaultTarget,
)

_Connection = psycopg.AsyncConnection[tuple[Any, ...]]
_WORKERS = 4
_CANCEL_CLIENTS = 25
_CANCEL_ROUNDS = 40
_CLIENTS_PER_HOST = 16
_SLEEP_SQL = "SELECT pg_sleep(30)"
_POOLED_DATABASE = "postgres"
_USAGE_SQL = """
SELECT count(*), count(*) FILTER (WHERE NOT rolsuper),
       current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
FROM pg_stat_activity JOIN pg_roles ON oid = usesysid WHERE backend_type = 'client backend'
"""


@asynccontextmanager
async def _connect(context: DrillContext, dsns: Sequence[str]) -> AsyncIterator[list[_Connection]]:
    """Provide one connection for each string. A database error ends the block and fails the drill."""
    async with AsyncExitStack() as stack:

        async def connect(dsn: str) -> _Connection:
            connection = await ClosableConnection.connect(dsn, autocommit=True)
            stack.push_async_callback(connection.close)
            return connection

        attempts = [asyncio.create_task(connect(dsn)) for dsn in dsns]
        try:
            connections = await asyncio.gather(*attempts)
        except psycopg.Error as error:
            raise FaultInjectionError(f"a client could not connect: {error}") from error
        finally:
            await cancel_and_wait(*attempts)
        try:
            yield connections
        except psycopg.Error as error:
            context.record_problem(f"a client received an unexpected error: {error}")


@asynccontextmanager
async def _balance(addresses: Sequence[str]) -> AsyncIterator[int]:
    """Provide a loopback port that passes its connections to the read-write ports of ``addresses`` in turn."""
    turns = itertools.cycle(addresses)
    relays: list[asyncio.Task[None]] = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            proxy_reader, proxy_writer = await asyncio.open_connection(next(turns), WRITE_PORT)
            await asyncio.gather(copy(reader, proxy_writer), copy(proxy_reader, writer))

    server = await asyncio.start_server(lambda r, w: relays.append(asyncio.create_task(relay(r, w))), "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        await cancel_and_wait(*relays)


async def _list_workers(cluster: HostCluster, host: str) -> list[dict[str, Any]]:
    url = build_api_url(f"https://{cluster.hosts[host].address}:{PROXY_API_PORT}", "/status")
    async with cluster.http().get(url) as response:
        return list((await response.json())["workers"])


@dataclass(frozen=True, slots=True)
class CancelThroughBalancer(DrillAction):
    """One cancel request for each of many statements, which most often arrives at another process."""

    description = f"{_CANCEL_CLIENTS * _CANCEL_ROUNDS:,} cancel requests through a round-robin load balancer"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        direct_dsn = await cluster.direct_dsn(context.primary)
        durations_ms: list[float] = []
        async with _balance([cluster.hosts[name].address for name in cluster.proxies]) as port:
            dsn = make_conninfo(cluster.write_dsn, host="127.0.0.1", port=port)
            async with _connect(context, [direct_dsn, *[dsn] * _CANCEL_CLIENTS]) as (observer, *clients):
                for _ in range(_CANCEL_ROUNDS):
                    effective = await self._run_round(context, observer, clients)
                    durations_ms += effective
                    if len(effective) < len(clients):
                        break
        total = _CANCEL_CLIENTS * _CANCEL_ROUNDS
        summary = f"{len(durations_ms):,} of {total:,} cancel requests took effect"
        if len(durations_ms) < total:
            context.record_problem(summary)
        else:
            median_ms = statistics.median(durations_ms)
            context.record_evidence(f"{summary} (median {median_ms:.0f} ms, maximum {max(durations_ms):.0f} ms)")

    async def _run_round(self, context: DrillContext, observer: _Connection, clients: list[_Connection]) -> list[float]:
        """Return the milliseconds from each effective request to its error."""
        statements = [asyncio.create_task(client.execute(_SLEEP_SQL, prepare=False)) for client in clients]

        async def are_running() -> bool:
            for statement in statements:
                if statement.done():
                    statement.result()  # a request of the previous round must not hit it
            query = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query = %s"
            return await (await observer.execute(query, (_SLEEP_SQL,))).fetchone() == (len(clients),)

        async def cancel(client: _Connection, statement: asyncio.Task[Any]) -> float | None:
            started_ms = context.now_ms()
            await client.cancel_safe()
            try:
                await statement
            except psycopg.errors.QueryCanceled:
                return context.now_ms() - started_ms
            return None

        try:
            await wait_for(are_running, "the statements that are to be cancelled")
            results = await asyncio.gather(*map(cancel, clients, statements, strict=False))
        finally:
            await cancel_and_wait(*statements)
        return [duration_ms for duration_ms in results if duration_ms is not None]


@dataclass(frozen=True, slots=True)
class ReloadWithLargePools(DrillAction):
    """Reload that enables a transaction pool on each host. Each then needs three quarters of the free connections."""

    description = "reload with pools that together exceed max_connections"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        errors_before = context.count_client_errors()
        ((used, peak, available),) = await cluster.sql(_USAGE_SQL, context.primary)
        demand = (available - used) * 3 // 4
        for name in cluster.proxies:
            await self._reload(cluster, name, available)
        for name in cluster.proxies:
            dsn = make_conninfo(cluster.app_dsn([name], WRITE_PORT), dbname=_POOLED_DATABASE)
            async with _connect(context, [dsn] * demand) as clients:
                if any(client.info.backend_pid < 1 << 30 for client in clients):  # that of a dedicated backend
                    context.record_problem(f"a worker of {name} did not apply the reload")
                beginning = asyncio.gather(*(client.execute("BEGIN; SELECT") for client in clients))
                is_last_sample = False
                while not is_last_sample:
                    is_last_sample = beginning.done()
                    # A new login each time, which shows that a superuser can still connect.
                    ((_, unprivileged, _),) = await cluster.sql(_USAGE_SQL, context.primary)
                    peak = max(peak, unprivileged)
                beginning.result()
                await asyncio.gather(*(client.execute("COMMIT") for client in clients))
                context.record_evidence(f"{name} ran {demand} transactions at once, with {available - used} for both")
        record = context.record_evidence if peak <= available else context.record_problem
        record(f"the peak was {peak} of {available} unreserved server connections")
        if errors := context.count_client_errors() - errors_before:
            context.record_problem(f"the other clients received {errors} errors during the reload")

    async def _reload(self, cluster: HostCluster, name: str, pool_size: int) -> None:
        host = cluster.hosts[name]
        settings = rf'default_pool_size = {pool_size}\npool_mode_overrides."@{_POOLED_DATABASE}" = "transaction"'
        script = rf"sed -i '/^\[proxy\]/a {settings}' /etc/holdfast/proxy.toml && systemctl reload holdfast-proxy"
        await asyncio.to_thread(host.run, script)

        async def has_reloaded() -> bool:
            return "proxy.reloaded" in await asyncio.to_thread(host.read_log)

        await wait_for(has_reloaded, f"the reload of {name}")


def _list_peer_ports(pid: int) -> set[int]:
    """Return the source ports of the connections that a process has accepted on the read-write port. See proc(5)."""
    files = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            files.add(str(link.readlink()))
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    accepted = [row for row in rows if f"socket:[{row[9]}]" in files and row[1].endswith(f":{WRITE_PORT:04X}")]
    return {int(row[2].partition(":")[2], 16) for row in accepted}


def _get_source_port(client: _Connection) -> int:
    with socket.fromfd(client.fileno(), socket.AF_INET, socket.SOCK_STREAM) as sock:
        return int(sock.getsockname()[1])


@dataclass(frozen=True, slots=True)
class KillWorker(DrillAction):
    """SIGKILL of one worker while additional clients have open transactions on both hosts."""

    description = "SIGKILL of a worker"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        name = cluster.proxies[0]
        dsns = [cluster.app_dsn([host], WRITE_PORT) for host in cluster.proxies for _ in range(_CLIENTS_PER_HOST)]
        pids = {worker["pid"] for worker in await _list_workers(cluster, name)}
        async with _connect(context, dsns) as clients:
            await asyncio.gather(*(client.execute("BEGIN; SELECT pg_current_xact_id()") for client in clients))
            by_port = {_get_source_port(client): client for client in clients[:_CLIENTS_PER_HOST]}
            for process in filter(None, map(cluster.hosts[name].find_process, pids)):
                if victims := {by_port[port] for port in _list_peer_ports(process.pid) & by_port.keys()}:
                    process.send_signal(signal.SIGKILL)
                    break
            else:
                raise FaultInjectionError(f"no worker of {name} has a client")

            async def is_replaced() -> bool:
                running = {worker["pid"] for worker in await _list_workers(cluster, name) if worker["responsive"]}
                return len(running - {None}) == _WORKERS and len(running - pids) == 1

            await wait_for(is_replaced, "the replacement of the worker")
            failed = set()
            for client in clients:
                try:
                    await client.execute("COMMIT")
                except psycopg.OperationalError:
                    failed.add(client)
            record = context.record_evidence if failed == victims else context.record_problem
            record(
                f"{len(failed & victims)} of the worker's {len(victims)} transactions failed, "
                f"and {len(failed - victims)} of the {len(clients) - len(victims)} others"
            )


PROXY_WORKERS = Drill(
    "proxy-workers",
    "Two proxies with four workers each serve through a reload, the loss of a worker and a failover",
    "every cancel request takes effect, the proxies share max_connections, and a lost worker affects only its clients",
    steps=(
        DrillStep(CancelThroughBalancer()),
        DrillStep(ReloadWithLargePools()),
        DrillStep(KillWorker()),
        DrillStep(CrashPostgres(FaultTarget.PRIMARY)),
    ),
    expect=Expectation(failover=True, target_stall_ms=1000),
    scenarios=("A5",),
    separate_proxies=True,
    proxy_workers=_WORKERS,
    has_phases=False,
)
