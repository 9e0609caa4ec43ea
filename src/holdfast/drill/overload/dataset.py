"""What the clients of these drills work on: accounts with a long history, larger than it needs to be to be slow."""

from __future__ import annotations

import psycopg
from psycopg import sql

from holdfast.drill.overload.generator import ACCOUNTS

ROWS_PER_ACCOUNT = 3000
"""Of each account: a payment reads them all, which takes a server a millisecond or so."""

PAYMENT_SQL = (
    "INSERT INTO {shop}.movements (account, amount, note) "
    "SELECT %(account)s, 1 + abs(sum(amount)) %% 100, 'paid' FROM {shop}.movements WHERE account = %(account)s"
)
"""One payment: what the business lives by."""
SEQ_SCAN_SQL = "SELECT count(*) FROM {shop}.movements WHERE note LIKE '%%x%%y%%z%%'"
"""No index helps this one: a tenth of a second."""
BROWSE_SQL = "SELECT count(DISTINCT note) FROM {shop}.movements WHERE account = %(account)s"
"""What visitors do: some ten milliseconds."""
ANALYTICS_SQL = (
    "SELECT account, percentile_cont(0.5) WITHIN GROUP (ORDER BY amount), count(DISTINCT note) "
    "FROM {shop}.movements GROUP BY account"
)
"""One of those that take seconds, and are asked again."""
MEMORY_HOG_SQL = "SELECT length(string_agg(repeat('x', 1000), '')) FROM (SELECT generate_series(1, 1000000)) AS many"
"""Takes a gigabyte of memory, the most that PostgreSQL lets one value have, within seconds."""

SALE_SQL = (
    "WITH sold AS (UPDATE {shop}.stock SET left_over = left_over - 1 WHERE item = %(account)s %% 10 RETURNING item) "
    "INSERT INTO {shop}.movements (account, amount, note) SELECT %(account)s, item, 'sold' FROM sold"
)
"""A sale changes one of ten rows that everybody wants."""
DEADLOCK_SQL = (
    "DO $$ DECLARE one int := floor(10 * random()); other int := floor(10 * random()); BEGIN "
    "UPDATE {shop}.stock SET left_over = left_over + 1 WHERE item = one; PERFORM pg_sleep(0.01); "
    "UPDATE {shop}.stock SET left_over = left_over + 1 WHERE item = other; END $$"
)
"""Locks two of them, in whatever order."""


async def create_shop_tables(dsn: str, schema: str) -> None:
    """Make and fill the tables; raises psycopg.Error."""
    shop = sql.Identifier(schema)
    statements = (
        sql.SQL("CREATE TABLE {}.movements (account int NOT NULL, amount int NOT NULL, note text NOT NULL)"),
        # In the order in which they came, not by account: one account's are all over the table.
        sql.SQL(
            "INSERT INTO {}.movements SELECT n %% %s, n %% 1000, md5(n::text) || md5((n + 1)::text) "
            "FROM generate_series(1, %s) AS n"
        ),
        sql.SQL("CREATE INDEX ON {}.movements (account)"),
        sql.SQL("CREATE TABLE {}.stock (item int PRIMARY KEY, left_over int NOT NULL)"),
        sql.SQL("INSERT INTO {}.stock SELECT item, 0 FROM generate_series(0, 9) AS item"),
        sql.SQL("VACUUM ANALYZE {}.movements"),
    )
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        for statement in statements:
            values = (ACCOUNTS, ACCOUNTS * ROWS_PER_ACCOUNT) if b"%s" in statement.as_bytes(connection) else None
            await connection.execute(statement.format(shop), values)
