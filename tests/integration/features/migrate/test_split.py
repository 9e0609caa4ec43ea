"""The refusal of a transaction that must be split, and the split that the manual shows."""

import pytest

from holdfast.features.migrate.types import BlockingError, Method
from tests.support.features.migrate.database import Database, db, scratch, server
from tests.support.features.migrate.manual import read_sql_blocks
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest

__all__ = ["bin_dir", "db", "scratch", "server", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

TABLES = """
CREATE TABLE customers (id int PRIMARY KEY, region text);
CREATE TABLE orders (id int PRIMARY KEY, customer_id int, code int UNIQUE, at timestamptz);
INSERT INTO customers SELECT n, 'r' || n FROM generate_series(1, 20) n;
INSERT INTO orders SELECT n, n, n FROM generate_series(1, 20) n;
"""


async def test_refusal_names_the_line_at_which_the_manual_splits_the_transaction(db: Database) -> None:
    original, split = read_sql_blocks("migrations.md")[-2:]
    db.psql(TABLES)
    reference = db.copy()
    with pytest.raises(BlockingError, match=r"split it so that line 3 \(`UPDATE orders SET region"):
        await db.run(original)
    assert db.dump() == reference.dump()
    result = await db.run(split)
    assert not any(step.warning for step in result.steps)
    reference.psql(original)
    assert db.dump() == reference.dump()


async def test_refusal_of_a_single_statement_suggests_no_split(db: Database) -> None:
    db.psql(TABLES)
    with pytest.raises(BlockingError, match="holdfast: direct") as refusal:
        await db.run("BEGIN; ALTER TABLE orders ADD n serial; COMMIT")
    assert "split" not in str(refusal.value)


async def test_an_online_part_reports_the_row_locks_of_its_write(db: Database) -> None:
    db.psql(TABLES)
    (step,) = (await db.run("BEGIN; UPDATE customers SET region = NULL; CREATE INDEX ON orders (at); COMMIT")).steps
    assert step.method is Method.PREBUILT
    assert "all of public.customers, and the rows" in step.warning
