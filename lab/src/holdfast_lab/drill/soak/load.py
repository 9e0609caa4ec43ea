"""All clients of a run, and the comparison of what they were told with what the primary has."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast_lab.drill.checks.history_checker import check_history
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.isolation.guarantees import Level
from holdfast_lab.drill.isolation.workload import Access, ListClient, ListStore
from holdfast_lab.drill.load.read_your_writes import ReadYourWritesChecker
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.drill.soak import synapse
from holdfast_lab.drill.soak.context import TIMEOUTS, SoakContext
from holdfast_lab.drill.soak.lists import check_lists
from holdfast_lab.drill.soak.transfers import Transfers
from holdfast_lab.sandbox.layout import APP_DATABASE

_RATE_PER_S: Final = 60
_LIST_PAUSE_S: Final = 0.15


@dataclass(frozen=True, slots=True)
class SoakLoad:
    """The clients. Create it with `run_load`."""

    context: SoakContext
    workload: Workload
    transfers: Transfers
    pairs: ReadYourWritesChecker
    messages: synapse.SynapseClient
    list_stores: list[ListStore]
    list_clients: list[ListClient]
    started_ms: float

    def count(self) -> dict[str, int]:
        """Return the number of successful requests of each kind."""
        return {
            "writes": self.workload.history.acknowledged,
            "standby reads": len(self.workload.history.read_end_ms),
            "transfers": len(self.transfers.acknowledged),
            "read-your-writes pairs": self.pairs.completed,
            "Synapse messages": len(self.messages.acknowledged),
            **{f"transactions on {client}": client.counts["committed"] for client in self.list_clients},
        }

    async def check_progress(self) -> None:
        """Record a problem unless every kind of client still succeeds."""
        before = self.count().items()

        async def have_advanced() -> bool:
            return before.isdisjoint(self.count().items())

        if not await wait_until(have_advanced, TIMEOUTS.recovery_timeout_s):
            self.context.result.problems += [f"{name} have not resumed" for name, _ in before & self.count().items()]

    async def check(self, primary: str, history_dir: Path) -> None:
        """Record each difference between the stopped clients' history and the primary's rows."""
        cluster = self.context.cluster
        result = self.context.result
        dsn = cluster.superuser_dsn(primary, APP_DATABASE)
        history = check_history(
            self.workload.history,
            await self.workload.fetch_rows(dsn),
            fault_at_ms=self.started_ms,
            stopped_at_ms=self.workload.stopped_at_ms or self.workload.now_ms(),
            expected_payload=self.workload.expected_payload,
        )
        events = await fetch(cluster.superuser_dsn(primary, synapse.DATABASE), "SELECT event_id FROM events")
        lost_messages = self.messages.acknowledged - {event for (event,) in events}
        committed = await fetch(dsn, "SELECT writer, number FROM changes")
        balances = dict(await fetch(dsn, "SELECT id, balance::bigint FROM accounts"))
        findings = {
            "acknowledged writes are missing": history.lost,
            "writes are duplicated": history.duplicated,
            "rows are altered": history.altered,
            "writes committed despite an error": history.false_errors,
            "rows were written by no client": history.unexpected_rows,
            "reads of the primary were stale": history.stale_reads,
            "writes were acknowledged by a second primary": history.split_brain_writes,
            "messages of Synapse are missing": tuple(lost_messages),
        }
        result.problems += [f"{len(found)} {text}, such as {found[0]}" for text, found in findings.items() if found]
        result.problems += self.transfers.check(committed, balances)
        if stale := self.pairs.session.stale + self.pairs.token.stale:
            result.problems.append(f"{stale} reads missed the client's own write")
        result.counts = self.count()
        result.acknowledged = history.acknowledged + len(self.transfers.acknowledged) + len(self.messages.acknowledged)
        result.lost = len(history.lost) + len(lost_messages) + len(self.transfers.acknowledged.difference(committed))
        result.longest_stall_ms = round(history.rto_ms)
        for store in self.list_stores:
            await check_lists(store, await cluster.reader_dsn(primary), result, history_dir, faults_overlap=True)


@contextlib.asynccontextmanager
async def run_load(context: SoakContext) -> AsyncIterator[SoakLoad]:
    """Run the clients during the block, with the documented connection strings. Raises an `ExceptionGroup`."""
    cluster = context.cluster
    dsns = cluster.write_dsns
    seed = context.result.seed
    workload = Workload(
        dsns,
        cluster.read_dsn,
        run_id="soak",
        writers=6,
        readers=1,
        idle=0,
        primary_readers=1,
        long_writers=1,
        seed=seed,
        rate_per_s=_RATE_PER_S,
    )
    pairs = ReadYourWritesChecker(dsns, clients=len(dsns), schema=workload.schema, think_ms=400, seed=seed)
    transfers = Transfers()
    stores = [ListStore(level, seed) for level in Level]
    list_clients = []
    for number, store in enumerate(stores):
        await store.create(cluster.write_dsn)
        list_clients += [
            ListClient(store, dsns[number], Access.PRIMARY, _LIST_PAUSE_S),
            ListClient(store, dsns[number - 1], Access.ROUTED, _LIST_PAUSE_S),
            ListClient(store, cluster.read_dsn, Access.READ_PORT, _LIST_PAUSE_S),
        ]
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(workload.close)
        stack.push_async_callback(pairs.close)
        server = synapse.open_synapse(dsns[0], cluster.bed.root / "synapse", context.log_dir / "synapse.log")
        messages = await stack.enter_async_context(server)
        await workload.setup()
        await pairs.setup()
        await workload.start()
        pairs.start()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(transfers.run(writer, dsn)) for writer, dsn in enumerate(dsns, 1)]
            tasks.append(group.create_task(messages.run()))
            tasks += [group.create_task(client.run()) for client in list_clients]
            yield SoakLoad(context, workload, transfers, pairs, messages, stores, list_clients, workload.now_ms())
            for task in tasks:
                task.cancel()
        await workload.stop()
