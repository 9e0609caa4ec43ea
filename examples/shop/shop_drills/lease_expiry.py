"""``shop-lease-expiry``: a process writes after its leases have passed to another one."""

import asyncio
import contextlib
import json
import sqlite3
from datetime import date, timedelta
from typing import Final

from shop.storage import FILE_NAME
from shop_drills.database_faults import list_walsenders, start_server, suspended
from shop_drills.deployment import wait_for
from shop_drills.trial import ShopDrill, Trial

_HOLDER: Final = "holder"
_LEASES_PER_FAULT: Final = 25
"""Each lease protects two writes, so two faults cause 100 stale ones."""

Tokens = dict[date, list[int]]


async def _acquire(trial: Trial, days: list[date]) -> Tokens:
    """Let the holder acquire the leases and prepare its reports."""
    replies = [await trial.request("POST", f"/prepare/{day}", via=_HOLDER) for day in days]
    trial.confirm(all(reply.ok for reply in replies), "the holder acquired its leases")
    return {day: reply.json()["token"] for day, reply in zip(days, replies, strict=True)}


async def _take_over(trial: Trial, days: list[date]) -> Tokens:
    """Let the shop settle each day as soon as it can acquire the lease."""
    tokens: Tokens = {}

    async def has_settled_all() -> bool:
        for day in days[len(tokens) :]:
            reply = await trial.request("POST", f"/internal/settlements/{day}")
            if not reply.ok:
                return False
            tokens[day] = reply.json()["token"]
        return True

    await wait_for(has_settled_all, "the shop to acquire the leases and settle", 30)
    return tokens


async def _suspend_holder(trial: Trial, days: list[date]) -> tuple[Tokens, Tokens]:
    stale = await _acquire(trial, days)
    refusal = await trial.request("POST", f"/internal/settlements/{days[-1]}")
    trial.confirm(refusal.status == 409, "a lease excludes other processes")
    await trial.shop.freeze(_HOLDER)
    current = await _take_over(trial, days)
    trial.shop.thaw(_HOLDER)
    return stale, current


async def _lose_acquisitions(trial: Trial, days: list[date]) -> tuple[Tokens, Tokens]:
    """Fail over to a standby that has not received the holder's leases, and so grants them again."""
    shop = trial.shop
    primary = await trial.shop.primary()
    await shop.set_policy(durability="asynchronous")

    async def is_asynchronous() -> bool:
        return await shop.query("SHOW synchronous_standby_names") == [("",)]

    async def has_failed_over() -> bool:
        return await shop.cluster.find_serving_primary() not in (None, primary)

    await wait_for(is_asynchronous, "asynchronous replication")
    async with suspended(await list_walsenders(shop, primary)):
        await shop.query("UPDATE products SET description = 'lost' WHERE id = 1")
        stale = await _acquire(trial, days)
        # A running agent would offer its WAL in the election, and nothing would be lost.
        agent = shop.cluster.read_supervisor_state().processes[primary].process
        async with suspended([agent.pid] if agent else []):
            await shop.cluster.kill_postgres(primary)
            await wait_for(has_failed_over, "a standby to be promoted", 30)
    survived = await shop.query("SELECT FROM products WHERE description = 'lost'")
    trial.confirm(not survived, "the failover lost the holder's commits")
    return stale, await _take_over(trial, days)


async def _count_stale_writes(trial: Trial, days: list[date]) -> int:
    """Let the holder continue, and return the number of settlements and reports that it has overwritten."""
    for day in days:
        reply = await trial.request("POST", f"/write/{day}", via=_HOLDER)
        trial.confirm(reply.ok, "the holder attempted its writes")
    writers = [
        name for (name,) in await trial.shop.query("SELECT settled_by FROM settlements WHERE day = ANY(%s)", [days])
    ]
    with contextlib.closing(sqlite3.connect(trial.shop.directory / FILE_NAME)) as storage:
        reports = dict(storage.execute("SELECT name, content FROM reports"))
    writers += [json.loads(reports[str(day)])["settled_by"] for day in days]
    trial.confirm(len(writers) == 2 * len(days), "every day has a settlement and a report")
    return writers.count(_HOLDER)


async def _run(trial: Trial) -> None:
    await start_server(trial.shop, _HOLDER, "shop_drills.lease_holder")
    await asyncio.gather(*(trial.checkout() for _ in range(trial.factor)))
    count = trial.scale(_LEASES_PER_FAULT)
    decreases = 0
    trial.note("stale writes attempted", 4 * count)
    for year, name, fault in ((2024, "suspension", _suspend_holder), (2025, "failover", _lose_acquisitions)):
        days = [date(year, 1, 1) + timedelta(number) for number in range(count)]
        stale, current = await fault(trial, days)
        trial.require(f"stale writes accepted after the {name}", await _count_stale_writes(trial, days))
        decreases += sum(current[day] <= stale[day] for day in days)
    trial.require("tokens that did not increase", decreases)


DRILLS = (
    ShopDrill(
        name="shop-lease-expiry",
        scenario="G7",
        title="A process that has lost its lease cannot write",
        fault="SIGSTOP of the holder until its leases expire; a failover that loses their acquisition",
        proves="The database and the storage reject every stale write, and each new holder has a higher token.",
        switches=("fencing",),
        components=("app1",),
        run=_run,
    ),
)
