"""Tables and statements of the overload drills, which model a shop with account histories."""

import psycopg
from psycopg import sql

from holdfast_lab.drill.overload.generator import ACCOUNTS

ROWS_PER_ACCOUNT = 3000
"""Rows that each payment reads, which takes about a millisecond."""

PAYMENT_SQL = (
    "INSERT INTO {shop}.movements (account, amount, note) "
    "SELECT %(account)s, 1 + abs(sum(amount)) %% 100, 'paid' FROM {shop}.movements WHERE account = %(account)s"
)
"""The critical transaction."""
SEQ_SCAN_SQL = "SELECT count(*) FROM {shop}.movements WHERE note LIKE '%%x%%y%%z%%'"
"""Sequential scan of about 100 ms."""
BROWSE_SQL = "SELECT count(DISTINCT note) FROM {shop}.movements WHERE account = %(account)s"
"""Visitor query of about 10 ms."""
ANALYTICS_SQL = (
    "SELECT account, percentile_cont(0.5) WITHIN GROUP (ORDER BY amount), count(DISTINCT note) "
    "FROM {shop}.movements GROUP BY account"
)
"""Analytical query of several seconds."""
MEMORY_HOG_SQL = "SELECT length(string_agg(repeat('x', 1000), '')) FROM (SELECT generate_series(1, 1000000)) AS many"
"""Query that allocates 1 GB, PostgreSQL's limit for one value, within seconds."""

SHORT_SQL = "UPDATE {shop}.balances SET balance = balance + 1 WHERE account = %(account)s RETURNING balance"
"""Update of one row by its primary key."""
BALANCE_SQL = "SELECT balance FROM {shop}.balances WHERE account = %(account)s"
"""Read of one row by its primary key."""
REPORT_SQL = "SELECT count(*) FROM {shop}.movements WHERE md5(note) LIKE '%%abc%%'"
"""Scan of a few hundred milliseconds, so that eighty of them saturate a CPU for longer than a trial lasts."""
SAVE_REPORT_SQL = "INSERT INTO {shop}.reports " + REPORT_SQL
_RANGE_SQL = "SELECT max(md5(note)) FROM {shop}.orders WHERE id BETWEEN %(account)s AND %(account)s + "
NARROW_RANGE_SQL = _RANGE_SQL + "10"
WIDE_RANGE_SQL = _RANGE_SQL + "250000"
"""The same query for one large customer."""
MIXED_RANGE_SQL = _RANGE_SQL + "{variant}"
MIXED_RANGES = (*["10"] * 9, "250000")
"""The same query in a pool that serves nine small customers for each large one."""
DIVERSE_SQL = "SELECT {variant} FROM {shop}.orders WHERE id BETWEEN %(account)s AND %(account)s + 25000"
DIVERSE_COLUMNS = tuple(
    f"{aggregate}({outer}(md5({inner}(note))))"
    for aggregate in ("min", "max")
    for outer in ("ascii", "length", "octet_length", "bit_length", "reverse")
    for inner in ("ltrim", "rtrim", "btrim", "reverse")
)
"""Forty different queries of about 20 ms."""
SORT_SQL = "SELECT note FROM {shop}.movements ORDER BY note OFFSET 250000 + %(account)s LIMIT 1"
"""Sort of the whole table, which does not fit in the default work_mem."""
LOOKUP_SQL = (
    "SELECT max(note) FROM {shop}.movements WHERE note = md5(%(account)s::text) || md5((%(account)s + 1)::text)"
)
"""Query for one row, which scans the table without the index of `CREATE_INDEX_SQL`."""
CREATE_INDEX_SQL = "CREATE INDEX IF NOT EXISTS movements_note ON {shop}.movements USING hash (note)"
DROP_INDEX_SQL = "DROP INDEX {shop}.movements_note"
CREATE_ORDERS_SQL = (
    "CREATE TABLE IF NOT EXISTS {shop}.orders AS SELECT id, md5(id::text) AS note FROM generate_series(1, 300000) id; "
    "CREATE UNIQUE INDEX IF NOT EXISTS orders_id ON {shop}.orders (id); ANALYZE {shop}.orders; "
    "GRANT SELECT ON {shop}.orders TO PUBLIC"
)

SALE_SQL = (
    "WITH sold AS (UPDATE {shop}.stock SET left_over = left_over - 1 WHERE item = %(account)s %% 10 RETURNING item) "
    "INSERT INTO {shop}.movements (account, amount, note) SELECT %(account)s, item, 'sold' FROM sold"
)
"""Update of one of ten contended rows."""
DEADLOCK_SQL = (
    "DO $$ DECLARE one int := floor(10 * random()); other int := floor(10 * random()); BEGIN "
    "UPDATE {shop}.stock SET left_over = left_over + 1 WHERE item = one; PERFORM pg_sleep(0.01); "
    "UPDATE {shop}.stock SET left_over = left_over + 1 WHERE item = other; END $$"
)
"""Update of two contended rows in random order."""


async def create_shop_tables(dsn: str, schema: str) -> None:
    shop = sql.Identifier(schema)
    statements = (
        sql.SQL("CREATE TABLE {}.movements (account int NOT NULL, amount int NOT NULL, note text NOT NULL)"),
        # Interleave the accounts, so that each one's rows are spread over the table.
        sql.SQL(
            "INSERT INTO {}.movements SELECT n %% %s, n %% 1000, md5(n::text) || md5((n + 1)::text) "
            "FROM generate_series(1, %s) AS n"
        ),
        sql.SQL("CREATE INDEX ON {}.movements (account)"),
        sql.SQL("CREATE TABLE {}.stock (item int PRIMARY KEY, left_over int NOT NULL)"),
        sql.SQL("INSERT INTO {}.stock SELECT item, 0 FROM generate_series(0, 9) AS item"),
        sql.SQL("CREATE TABLE {}.balances (account int PRIMARY KEY, balance int NOT NULL)"),
        sql.SQL("INSERT INTO {0}.balances SELECT DISTINCT account, 0 FROM {0}.movements"),
        sql.SQL("CREATE TABLE {}.reports (matches bigint NOT NULL)"),
        sql.SQL("VACUUM ANALYZE {}.movements"),
    )
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        for statement in statements:
            values = (ACCOUNTS, ACCOUNTS * ROWS_PER_ACCOUNT) if b"%s" in statement.as_bytes(connection) else None
            await connection.execute(statement.format(shop), values)
