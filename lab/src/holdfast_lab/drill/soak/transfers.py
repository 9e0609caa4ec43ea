"""Serializable transfers between accounts. Each also inserts a row that the CDC consumers receive."""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

import psycopg

from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.cdc.checks import Change
from holdfast_lab.drill.load.client import Connection, classify_error, connect
from holdfast_lab.drill.load.history import WriteOutcome
from holdfast_lab.drill.soak.context import TIMEOUTS

SCHEMA: Final = """
CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL, owner text);
INSERT INTO accounts SELECT n, 0, md5(n::text) FROM generate_series(0, 30000) AS n;
CREATE TABLE changes (writer int, number int, PRIMARY KEY (writer, number));
CREATE PUBLICATION changes FOR TABLE changes;
CREATE TABLE migrations (number int);
"""
"""``accounts`` is large enough for a migration to use a shadow table."""
_INTERVAL_S: Final = 0.2
_FIRST_PAYEE: Final = 100
_PAYEES: Final = 5


def list_entries(change: Change) -> dict[int, int]:
    """Return the amount by account. A writer pays from its own account, whose lock keeps its commits in order."""
    writer, number = change
    return {writer: -number, _FIRST_PAYEE + number % _PAYEES: number}


class Transfers:
    """The clients, and the outcomes that they were told."""

    def __init__(self) -> None:
        self.acknowledged: set[Change] = set()
        self.in_doubt: set[Change] = set()

    async def run(self, writer: int, dsn: str) -> None:
        """Run one client until it is cancelled. Raises `HoldfastError` if an account is missing."""
        numbers = itertools.count(1)
        while True:
            with contextlib.suppress(psycopg.Error, TimeoutError):
                async with contextlib.AsyncExitStack() as stack:
                    connection = await connect(dsn, f"holdfast_drill_transfer{writer}", TIMEOUTS)
                    stack.push_async_callback(connection.close)
                    for number in numbers:
                        async with asyncio.timeout(TIMEOUTS.statement_timeout_s):
                            try:
                                await self._transfer(connection, (writer, number))
                            except psycopg.errors.SerializationFailure:
                                await connection.execute("ROLLBACK")
                        await asyncio.sleep(_INTERVAL_S)
            await asyncio.sleep(_INTERVAL_S)

    async def _transfer(self, connection: Connection, change: Change) -> None:
        await connection.execute("BEGIN ISOLATION LEVEL SERIALIZABLE")
        # A rewritten table looks empty to an earlier snapshot, also without Holdfast (PostgreSQL manual, "Caveats").
        await connection.execute("LOCK accounts IN ROW EXCLUSIVE MODE")
        for account, amount in list_entries(change).items():
            # The client computes the balance, so that weaker isolation would lose updates.
            cursor = await connection.execute(
                "SELECT (balance + %s)::bigint FROM accounts WHERE id = %s", (amount, account)
            )
            if cursor.rowcount != 1:
                raise HoldfastError(f"a transfer found {cursor.rowcount} rows of account {account}")
            ((balance,),) = await cursor.fetchall()
            await connection.execute("UPDATE accounts SET balance = %s WHERE id = %s", (balance, account))
        await connection.execute("INSERT INTO changes VALUES (%s, %s)", change)
        self.in_doubt.add(change)
        try:
            await connection.execute("COMMIT")
        except psycopg.Error as error:
            if classify_error(error) is WriteOutcome.ERROR:
                self.in_doubt.remove(change)
            raise
        self.in_doubt.remove(change)
        self.acknowledged.add(change)

    def check(self, committed: Collection[Change], balances: Mapping[int, int]) -> list[str]:
        """Describe the differences between the clients' outcomes, the committed transfers and the balances."""
        expected: Counter[int] = Counter()
        for change in committed:
            expected.update(list_entries(change))
        findings: dict[str, Collection[object]] = {
            "acknowledged transfers are missing": self.acknowledged.difference(committed),
            "transfers committed despite an error": set(committed) - self.acknowledged - self.in_doubt,
            "balances differ from the transfers": [n for n in {*expected, *balances} if balances.get(n) != expected[n]],
        }
        return [f"{len(found)} {text}, such as {next(iter(found))}" for text, found in findings.items() if found]
