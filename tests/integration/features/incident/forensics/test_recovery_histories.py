"""Differential test of recovery scripts on generated histories.

The oracle sees only snapshots of the tables, not the statements or the salvaged rows. Column ``h`` separates the
histories, and ``uid`` tells it whether a key still belongs to the same row.
"""

import json
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from random import Random
from typing import Any, NamedTuple

import psycopg
import pytest

from tests.support.postgres.lab import Lab
from tests.support.postgres.recovery import (
    Connection,
    build_script,
    commit,
    connect_owner,
    cut_off,
    fail_over,
    run_as,
    start_pair,
)

pytestmark = pytest.mark.live

HISTORY = "h int DEFAULT current_setting('test.h')::int"
COMMON = f"{HISTORY}, uid uuid DEFAULT gen_random_uuid(), n int DEFAULT 0"
SCHEMA = f"""
CREATE TABLE customers (id serial PRIMARY KEY, {COMMON}, at timestamptz, favorite int,
  boss int REFERENCES customers ON DELETE SET NULL ON UPDATE CASCADE);
CREATE TABLE orders (id serial PRIMARY KEY, {COMMON}, twice int GENERATED ALWAYS AS (n * 2) STORED,
  customer int REFERENCES customers ON DELETE CASCADE ON UPDATE CASCADE);
ALTER TABLE customers ADD FOREIGN KEY (favorite) REFERENCES orders DEFERRABLE INITIALLY DEFERRED;
CREATE TABLE lines (id serial, part int, {COMMON}, PRIMARY KEY (id, part),
  parent int REFERENCES orders ON DELETE CASCADE ON UPDATE SET NULL) PARTITION BY LIST (part);
CREATE TABLE lines_0 PARTITION OF lines FOR VALUES IN (0);
CREATE TABLE lines_1 PARTITION OF lines DEFAULT;
CREATE TABLE parcels (id serial PRIMARY KEY, {COMMON}, line int, part int,
  FOREIGN KEY (line, part) REFERENCES lines MATCH FULL ON DELETE SET DEFAULT ON UPDATE CASCADE);
CREATE TABLE invoices (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, {COMMON},
  parent int UNIQUE REFERENCES orders ON DELETE RESTRICT ON UPDATE SET DEFAULT, payer int REFERENCES customers);
CREATE TABLE audit (id serial PRIMARY KEY, {HISTORY}, what text);
CREATE TABLE log ({HISTORY}, what text);
CREATE VIEW new_orders AS SELECT customer FROM orders;
CREATE RULE noted AS ON DELETE TO invoices DO ALSO INSERT INTO log (what) VALUES ('rule');
"""
NOTE = "INSERT INTO log (h, what) VALUES (nullif(current_setting('test.h', true), '')::int, TG_OP)"
TRIGGERS = (
    ("TRIGGER t0 BEFORE INSERT OR UPDATE ON customers FOR EACH ROW", "NEW.at = clock_timestamp()"),
    ("TRIGGER t1 AFTER INSERT OR DELETE ON orders FOR EACH ROW", "INSERT INTO audit (what) VALUES (TG_OP)"),
    ("TRIGGER t2 AFTER INSERT ON lines FOR EACH ROW", "UPDATE orders SET n = n + 1 WHERE id = NEW.parent"),
    ("TRIGGER t3 BEFORE UPDATE ON parcels", NOTE),
    ("TRIGGER t4 AFTER DELETE ON lines REFERENCING OLD TABLE AS gone", NOTE),
    ("TRIGGER t5 INSTEAD OF INSERT ON new_orders FOR EACH ROW", "INSERT INTO orders (customer) VALUES (NEW.customer)"),
    ("CONSTRAINT TRIGGER t6 AFTER INSERT ON invoices INITIALLY DEFERRED FOR EACH ROW", NOTE),
    ("CONSTRAINT TRIGGER t7 AFTER UPDATE ON orders FOR EACH ROW", "ASSERT NEW.n >= 0"),
    ("TRIGGER t8 BEFORE UPDATE ON lines_1 FOR EACH ROW WHEN (NEW.n > 0)", "NEW.n = NEW.n + 100"),
    ("TRIGGER t9 AFTER INSERT ON parcels FOR EACH ROW", NOTE),
)
MODES = "ALTER TABLE orders ENABLE ALWAYS TRIGGER t1; ALTER TABLE parcels DISABLE TRIGGER t9"
SERIAL = ("customers", "orders", "lines", "parcels", "invoices", "audit")
UNIQUE = (*((table, "id part" if table == "lines" else "id") for table in SERIAL), ("invoices", "parent"))
REFERENCES = (
    ("customers", "boss", "customers", "id"),
    ("customers", "favorite", "orders", "id"),
    ("orders", "customer", "customers", "id"),
    ("lines", "parent", "orders", "id"),
    ("parcels", "line part", "lines", "id part"),
    ("invoices", "parent", "orders", "id"),
    ("invoices", "payer", "customers", "id"),
)
INSERTS = (
    "INSERT INTO customers (boss) VALUES ({customers})",
    "INSERT INTO new_orders VALUES ({customers})",
    "INSERT INTO lines (part, parent) VALUES (0, {orders}), (1, {orders})",
    "INSERT INTO parcels (line, part) SELECT id, part FROM lines WHERE id = {lines}",
)
STATEMENTS = (
    *INSERTS * 3,
    *(f"UPDATE {table} SET n = n + 10 WHERE id = {{{table}}}" for table in SERIAL[:5]),
    *(f"DELETE FROM {table} WHERE id = {{{table}}}" for table in SERIAL[:5]),
    *(f"UPDATE {table} SET id = DEFAULT WHERE id = {{{table}}}" for table in SERIAL[:5]),
    "INSERT INTO invoices (parent, payer) VALUES ({orders}, {customers})",
    "INSERT INTO invoices (parent) VALUES ({orders})",
    "UPDATE customers SET favorite = {orders} WHERE id = {customers}",
    "UPDATE lines SET part = 1 - part WHERE id = {lines}",
    "UPDATE orders SET customer = {customers} WHERE id = {orders}",
    "WITH gone AS (DELETE FROM orders WHERE id = {orders} RETURNING id) INSERT INTO orders (id) TABLE gone",
    "INSERT INTO log (what) VALUES ('same'), ('same')",
    "DELETE FROM log WHERE h = {h} AND what = 'same'",
    "SAVEPOINT s; UPDATE orders SET n = 7 WHERE id = {orders}; RELEASE s",
    "SAVEPOINT s; DELETE FROM lines WHERE h = {h}; ROLLBACK TO s",
)
CATALOG = """SELECT oid, tgenabled FROM pg_trigger UNION ALL SELECT oid, ev_enabled FROM pg_rewrite
    UNION ALL SELECT attrelid, attidentity FROM pg_attribute WHERE attidentity <> '' ORDER BY 1"""


class Version(NamedTuple):
    table: str
    text: str
    xmin: str

    @lru_cache(maxsize=4096)  # noqa: B019 - the instances are small values
    def get(self, columns: str) -> tuple[Any, ...]:
        values = json.loads(self.text)
        return tuple(values[column] for column in columns.split())


Rows = Counter[Version]


@dataclass
class History:
    shared: Rows
    lost: dict[int, Rows] = field(default_factory=dict)
    """The old primary's rows after each transaction."""


async def read_rows(session: Connection, number: int | None = None) -> Rows:
    where = "" if number is None else f"WHERE h = {number}"
    parts = (f"SELECT '{name}', to_json(t)::text, xmin::text FROM {name} t {where}" for name in (*SERIAL, "log"))
    return Counter(Version(*row) for row in await (await session.execute(" UNION ALL ".join(parts))).fetchall())


async def begin_history(session: Connection, number: int, offsets: list[int]) -> None:
    calls = (f"setval('{table}_id_seq', {number * 1000 + n})" for table, n in zip(SERIAL, offsets, strict=True))
    await session.execute(f"SET test.h = {number}; SELECT {', '.join(calls)}")


def generate(random: Random, number: int, templates: list[str]) -> str:
    def pick(table: str) -> str:
        order = random.choice(("id DESC", f"hashint4(id + {random.randrange(1000)})"))
        return f"(SELECT id FROM {table} WHERE h = {number} ORDER BY {order} LIMIT 1)"

    return "; ".join(text.format(h=number, **{table: pick(table) for table in SERIAL}) for text in templates)


async def run_transaction(session: Connection, random: Random, number: int) -> int:
    while True:
        with suppress(psycopg.IntegrityError):
            return await commit(session, generate(random, number, random.choices(STATEMENTS, k=random.randint(1, 3))))


def find_parents(rows: Rows) -> dict[tuple[Version, str], Version | None]:
    """Return the row that each reference leads to."""
    found = {}
    for child, columns, parent, key in REFERENCES:
        parents = {row.get(key): row for row in rows if row.table == parent}
        for row in rows:
            if row.table == child and None not in row.get(columns):
                found[row, columns] = parents.get(row.get(columns))
    return found


def find_conflict(current: Rows, before: Rows, after: Rows, written: Rows) -> str | None:
    """Return why a transaction does not fit the current rows, of which the new primary has ``written`` some."""
    removed = before - after
    added = after - before
    if removed - current:
        return "changed row"
    result = current - removed + added
    for table, columns in UNIQUE:
        keys = [row.get(columns) for row in result if row.table == table and None not in row.get(columns)]
        if len(keys) != len(set(keys)):
            return "duplicate key"
    intended = find_parents(after) | find_parents(current)
    # The transaction itself may have replaced the parent of a row that it saw.
    intended |= {reference: parent for reference, parent in find_parents(after).items() if parent in added}
    doubt = None
    for (row, columns), parent in find_parents(result).items():
        original = intended[row, columns]
        if parent is None or original is None:
            return "missing parent"
        if parent.get("uid") != original.get("uid"):
            return "other parent"
        if row in added and parent in written:
            doubt = "updated parent"
    return doubt


def strip_xmin(rows: Rows) -> Counter[tuple[str, str]]:
    return Counter((row.table, row.text) for row in rows.elements())


@pytest.mark.parametrize(
    ("seed", "count"), [(0, 20), *(pytest.param(n, 100, marks=pytest.mark.extended) for n in (1, 2, 3))]
)
async def test_each_transaction_is_restored_exactly_or_reported(lab: Lab, seed: int, count: int) -> None:
    random = Random(seed)
    old = await start_pair(lab)
    await old.execute(SCHEMA)
    for number, (trigger, action) in enumerate(TRIGGERS):
        await old.execute(f"""
            CREATE FUNCTION f{number}() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {action}; RETURN NEW; END$$;
            CREATE {trigger} EXECUTE FUNCTION f{number}()""")
    await old.execute(MODES)
    histories = []
    for number in range(count):
        await begin_history(old, number, [1] * len(SERIAL))
        await commit(old, generate(random, number, [*INSERTS * 4]))
        histories.append(History(await read_rows(old, number)))
    await cut_off(lab)
    for number, history in enumerate(histories):
        await begin_history(old, number, [500] * len(SERIAL))
        for _ in range(random.randint(3, 7)):
            xid = await run_transaction(old, random, number)
            history.lost[xid] = await read_rows(old, number)
    report = await fail_over(lab)
    new = await connect_owner(lab, "b")
    surviving = []
    for number in range(count):
        await begin_history(new, number, random.choices((100, 500), k=len(SERIAL)))
        for _ in range(random.randrange(4)):
            await run_transaction(new, random, number)
        surviving.append(await read_rows(new, number))
    initial = await read_rows(new)
    catalog = await lab.execute("b", CATALOG)

    rehearsal = await run_as(lab, "app", build_script(report, is_dry_run=True))
    assert await read_rows(new) == initial
    run = await run_as(lab, "app", build_script(report))
    assert "the recovery is not complete" in run.errors
    assert (run.status, run.summary) == (3, rehearsal.summary)

    outcomes = run.outcomes
    mismatches = []
    expected = Rows()
    untouched = Rows()
    seen = Counter[str | None]()
    for history, rows in zip(histories, surviving, strict=True):
        # Both primaries assign the same transaction IDs.
        written = Counter(row._replace(xmin="new") for row in (rows - history.shared).elements())
        current = (rows & history.shared) + written
        before = history.shared
        unrestored: dict[Version, int] = {}
        for xid, after in history.lost.items():
            if after == before:
                continue
            conflict = find_conflict(current, before, after, written)
            is_restored = outcomes[xid].startswith("restored")
            # SQL cannot tell an updated parent from a replaced one, so the script may ask the operator.
            may_ask = conflict == "updated parent" and "--accept-changed-references" in outcomes[xid]
            parents = {parent for (row, _), parent in find_parents(after).items() if row not in before}
            if conflict in (None, "updated parent") and any(
                f"depends on transaction {unrestored[row]}," in outcomes[xid]
                for row in unrestored
                if any(
                    parent and parent.table == row.table and parent.get("uid") == row.get("uid") for parent in parents
                )
            ):
                conflict = "parent written by an unrestored transaction"
            is_expected = conflict in (None, "updated parent") and not may_ask
            if is_restored != is_expected:
                mismatches.append(f"{outcomes[xid]}, expected {conflict}: {before - after} -> {after - before}")
            seen[None if is_restored else conflict] += 1
            if is_restored:
                current = current - (before - after) + (after - before)
            else:
                unrestored |= dict.fromkeys(after - before, xid)
            before = after
        expected.update(current)
        untouched.update((rows - history.shared) + (current & history.shared))
    print(seen)
    assert not mismatches, "\n".join(mismatches)
    assert seen[None] > count
    assert seen.keys() >= {"changed row", "duplicate key", "missing parent"}
    final = await read_rows(new)
    assert strip_xmin(final) == strip_xmin(expected)
    assert untouched <= final
    assert await lab.execute("b", CATALOG) == catalog
    for table in SERIAL:
        assert await lab.execute("b", f"SELECT nextval('{table}_id_seq') > max(id) FROM {table}") == [(True,)]
    second = await run_as(lab, "app", build_script(report))
    assert "\n0 restored" in second.summary
    assert await read_rows(new) == final
