"""``shop-idempotency``: the application, a proxy and the primary are killed while many commits are in progress.

A deferred trigger makes each COMMIT wait for an advisory lock that the drill holds, so `pg_locks` proves that the
server is executing it. For every client and fault, the drill lets half of these commits complete and aborts the others.
"""

import asyncio
import collections
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

import psycopg

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import wait_until
from shop_drills.database_faults import list_walsenders, start_server, suspended
from shop_drills.load import Reply
from shop_drills.order_writer import CLIENTS
from shop_drills.trial import ShopDrill, Trial

_WRITER: Final = "writer"
_COMPLETED, _ABORTED = _LOCKS = (1701, 1702)
"""The advisory locks of the commits that are meant to take effect, and of those that are not."""
_REQUESTS_PER_CLIENT_AND_LOCK: Final = 7
_TIMEOUT_S: Final = 20
_SESSIONS: Final = """
    SELECT count(*), state, wait_event, left(query, 60) FROM pg_stat_activity
    WHERE datname = current_database() GROUP BY 2, 3, 4
"""
_SCHEMA: Final = """
    DROP TABLE IF EXISTS interrupted_orders;
    CREATE TABLE interrupted_orders (
        id bigint GENERATED ALWAYS AS IDENTITY, key text, lock bigint, started_at timestamptz DEFAULT now()
    );
    CREATE OR REPLACE FUNCTION wait_for_drill() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(NEW.lock); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER wait_for_drill AFTER INSERT ON interrupted_orders
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait_for_drill();
"""


@dataclass(frozen=True, slots=True)
class _Order:
    """One request, whose commit was in progress at ``interrupted_at``, and its final reply."""

    fault: str
    client: str
    key: str
    interrupted_at: datetime
    reply: Reply


class _Interruption:
    """The commits that one fault interrupts. ``session`` is a superuser's, directly on the primary."""

    def __init__(self, trial: Trial, primary: str, session: psycopg.AsyncConnection[Any]) -> None:
        self._trial = trial
        self._shop = trial.shop
        self._primary = primary
        self._session = session
        self._backends: dict[int, int] = {}
        """The lock for which each interrupted commit waits, by process ID."""
        self._writer_restarted = asyncio.Event()

    async def run(self, fault: str) -> list[_Order]:
        await self._fetch("SELECT pg_advisory_lock(%s), pg_advisory_lock(%s)", *_LOCKS)
        numbers = range(self._trial.scale(_REQUESTS_PER_CLIENT_AND_LOCK))
        requests = [
            {"client": client, "lock": lock, "key": f"{fault}/{client}/{lock}/{number}"}
            for client, lock, number in itertools.product(CLIENTS, _LOCKS, numbers)
        ]
        tasks = [self._trial.start(self._send(request, repeat=fault == "application")) for request in requests]
        in_commit = "SELECT pid, objid FROM pg_locks WHERE locktype = 'advisory' AND objid = ANY(%s) AND NOT granted"
        self._backends = dict(await self._await_rows(len(tasks), "commits to begin", in_commit, list(_LOCKS)))
        [(interrupted_at,)] = await self._fetch("SELECT clock_timestamp()")
        await _FAULTS[fault](self)
        return [
            _Order(fault, str(request["client"]), str(request["key"]), interrupted_at, await task)
            for request, task in zip(requests, tasks, strict=True)
        ]

    async def _send(self, order: dict[str, Any], *, repeat: bool) -> Reply:
        """Place an order. Only the loss of the application leaves the retry to its caller."""
        reply = await self._trial.request("POST", "/orders", via=_WRITER, json=order, timeout_s=2 * _TIMEOUT_S)
        if repeat and not reply.status:
            await self._writer_restarted.wait()
            return await self._send(order, repeat=False)
        return reply

    async def kill_application(self) -> None:
        await self._shop.kill(_WRITER)
        await _start_writer(self._trial)
        self._writer_restarted.set()
        await self._decide_during_retries()

    async def kill_proxy(self) -> None:
        await self._shop.kill("proxy1")
        await self._decide_during_retries()

    async def _decide_during_retries(self) -> None:
        """End the first attempts once every retry has reached the server, which is the worst order of events."""
        waiting = "SELECT FROM pg_locks WHERE NOT granted AND pid <> ALL(%s)"
        await self._await_rows(len(self._backends), "retries to arrive", waiting, list(self._backends))
        await self._fetch("SELECT pg_terminate_backend(pid) FROM unnest(%s::int[]) pid", self._waiting_for(_ABORTED))
        await self._fetch("SELECT pg_advisory_unlock_all()")

    async def kill_primary(self) -> None:
        """Kill the primary when the standbys have half of the commits, but before it can acknowledge any."""
        completed = self._waiting_for(_COMPLETED)
        async with contextlib.AsyncExitStack() as stack:
            async with suspended(await list_walsenders(self._shop, self._primary)):
                await self._fetch("SELECT pg_advisory_unlock(%s)", _COMPLETED)
                flushed = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND pid = ANY(%s)"
                await self._await_rows(len(completed), "commits to wait for the standbys", flushed, completed)
                await stack.enter_async_context(suspended(completed))
            [(lsn,)] = await self._fetch("SELECT pg_current_wal_flush_lsn()")
            replicated = "SELECT FROM pg_stat_replication WHERE flush_lsn >= %s::pg_lsn"
            await self._await_rows(2, "standbys to receive the commits", replicated, lsn)
            await self._shop.cluster.kill_postgres(self._primary)
        await self._shop.primary(other_than=self._primary)

    def _waiting_for(self, lock: int) -> list[int]:
        return [pid for pid, awaited in self._backends.items() if awaited == lock]

    async def _fetch(self, statement: str, *parameters: object) -> list[Any]:
        return await (await self._session.execute(statement.encode(), parameters)).fetchall()

    async def _await_rows(self, count: int, description: str, statement: str, *parameters: object) -> list[Any]:
        rows: list[Any] = []

        async def is_complete() -> bool:
            rows[:] = await self._fetch(statement, *parameters)
            return len(rows) >= count

        if not await wait_until(is_complete, _TIMEOUT_S, 0.05):
            sessions = await self._fetch(_SESSIONS)
            raise FaultInjectionError(
                f"timed out waiting for {count} {description}: found {len(rows)}; the sessions were {sessions}"
            )
        return rows


_FAULTS: Final[dict[str, Callable[[_Interruption], Awaitable[None]]]] = {
    "application": _Interruption.kill_application,
    "proxy": _Interruption.kill_proxy,
    "primary": _Interruption.kill_primary,
}


async def _start_writer(trial: Trial) -> None:
    await start_server(trial.shop, _WRITER, "shop_drills.order_writer")


async def _run(trial: Trial) -> None:
    shop = trial.shop
    primary = await trial.shop.primary()
    await shop.query(_SCHEMA)
    await _start_writer(trial)
    orders: list[_Order] = []
    async with await psycopg.AsyncConnection.connect(
        await shop.cluster.direct_dsn(primary), autocommit=True
    ) as session:
        for fault in _FAULTS:
            orders += await _Interruption(trial, primary, session).run(fault)
    rows: dict[str, dict[int, datetime]] = collections.defaultdict(dict)
    for key, order_id, started_at in await shop.query("SELECT key, id, started_at FROM interrupted_orders"):
        rows[key][order_id] = started_at
    _evaluate(trial, orders, rows)


def _evaluate(trial: Trial, orders: list[_Order], rows: dict[str, dict[int, datetime]]) -> None:
    """Record the results. ``rows`` has, for each key, the start of the transaction that wrote each order."""
    cases = [(o.fault, o.client, any(at < o.interrupted_at for at in rows[o.key].values())) for o in orders]
    for fault, client, took_effect in itertools.product(_FAULTS, CLIENTS, (True, False)):
        expectation = f"a commit of {client} {'survived' if took_effect else 'was undone by'} the loss of the {fault}"
        trial.confirm((fault, client, took_effect) in cases, expectation)
    trial.note("interrupted commits", len(orders))
    trial.note("interrupted commits that took effect", sum(took_effect for _, _, took_effect in cases))
    for fault in _FAULTS:
        duplicates = sum(max(len(rows[order.key]) - 1, 0) for order in orders if order.fault == fault)
        trial.require(f"duplicates after killing the {fault}", duplicates)
    trial.require("unresolved requests", sum(not order.reply.ok for order in orders))
    missing = [order for order in orders if order.reply.ok and order.reply.json() not in rows[order.key]]
    trial.require("responses that name a missing order", len(missing))


DRILLS = (
    ShopDrill(
        name="shop-idempotency",
        scenario="A17",
        title="A retry after an interrupted commit creates no duplicate",
        fault="SIGKILL of the application, a proxy and the primary, each during 70 commits",
        proves="With psycopg, SQLAlchemy and Django, every request is answered and creates exactly one order.",
        switches=("idempotency_keys",),
        components=(),
        run=_run,
    ),
)
