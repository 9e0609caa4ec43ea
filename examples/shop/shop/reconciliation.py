"""Comparison of the orders with the ledgers of all payment providers: ``python -m shop.reconciliation``.

It only reads, and it is safe to run while the shop takes orders.
"""

import asyncio
import json
import sys
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

import aiohttp
import psycopg

from shop.settings import require, settings

ORDERS = """
SELECT o.id::text, o.total_cents,
    CASE WHEN p.status = 'pending' AND o.created_at < now() - interval '1 hour' THEN 'overdue' ELSE p.status END,
    p.provider
FROM orders o LEFT JOIN payments p ON p.order_id = o.id
"""


class OrderPayment(NamedTuple):
    """An order's payment according to the shop."""

    amount_cents: int
    status: str | None
    provider: str | None


@dataclass
class Reconciliation:
    """Order ids by result. Each id is in exactly one list."""

    paid: list[str] = field(default_factory=list)
    declined: list[str] = field(default_factory=list)
    pending: list[str] = field(default_factory=list)
    overdue: list[str] = field(default_factory=list)
    """Pending for more than an hour: the job has expired or failed, or cannot reach its provider."""
    double_charged: list[str] = field(default_factory=list)
    orphaned: list[str] = field(default_factory=list)
    """Charged, but the order does not exist: it was rolled back, or lost in an asynchronous failover."""
    mismatched: list[str] = field(default_factory=list)
    """The status, the amount or the provider differs from the ledgers."""

    @property
    def matches(self) -> bool:
        return not (self.pending or self.overdue or self.double_charged or self.orphaned or self.mismatched)


def compare(orders: Mapping[str, OrderPayment], ledgers: Mapping[str, Sequence[Mapping[str, Any]]]) -> Reconciliation:
    """Classify every order that the shop or a provider knows. `ledgers` has the entries of each provider's URL."""
    charges: dict[str, list[tuple[str, int]]] = defaultdict(list)
    for provider, ledger in ledgers.items():
        for entry in ledger:
            if entry["status"] == "charged":
                charges[entry["order_id"]].append((provider, entry["amount_cents"]))
    result = Reconciliation()
    for order_id in sorted(orders.keys() | charges.keys()):
        order = orders.get(order_id)
        charged = charges[order_id]
        if len(charged) > 1:
            result.double_charged.append(order_id)
        elif order is None:
            result.orphaned.append(order_id)
        elif order.status == "pending":
            result.pending.append(order_id)
        elif order.status == "overdue":
            result.overdue.append(order_id)
        elif order.status == "paid" and charged == [(order.provider, order.amount_cents)]:
            result.paid.append(order_id)
        elif order.status == "declined" and not charged:
            result.declined.append(order_id)
        else:
            result.mismatched.append(order_id)
    return result


async def read_orders(dsn: str) -> dict[str, OrderPayment]:
    async with await psycopg.AsyncConnection.connect(dsn) as connection:
        return {row[0]: OrderPayment(*row[1:]) for row in await (await connection.execute(ORDERS)).fetchall()}


async def reconcile(dsn: str, provider_urls: Sequence[str], wait_s: float = 0) -> Reconciliation:
    """Compare the orders with the ledgers, after waiting up to `wait_s` for pending payments."""
    deadline = time.monotonic() + wait_s
    orders = await read_orders(dsn)
    while any(order.status == "pending" for order in orders.values()) and time.monotonic() < deadline:
        await asyncio.sleep(0.25)
        orders = await read_orders(dsn)
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        ledgers = {url: await (await http.get(f"{url}/ledger")).json() for url in provider_urls}
    # An order that arrived meanwhile may or may not be in the ledgers yet.
    for order_id, order in (await read_orders(dsn)).items():
        orders.setdefault(order_id, order._replace(status="pending"))
    return compare(orders, ledgers)


def main() -> int:
    require("database_url", "provider_urls")  # Without the ledgers, every paid order would count as mismatched.
    try:
        report = asyncio.run(reconcile(settings.database_url, settings.provider_urls))
    except (psycopg.Error, aiohttp.ClientError) as error:
        print(f"could not read the orders and the ledgers: {error}", file=sys.stderr)
        return 2
    print(json.dumps(asdict(report), indent=2))
    return int(bool(report.overdue or report.double_charged or report.orphaned or report.mismatched))


if __name__ == "__main__":
    raise SystemExit(main())
