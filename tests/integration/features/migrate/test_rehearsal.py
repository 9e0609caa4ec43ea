"""Rehearsals of migrations on a restored backup."""

import pytest

from holdfast.features.migrate.check.rehearsal import RehearsalRequest, rehearse
from holdfast.features.migrate.check.types import QueryChange, Rehearsal
from holdfast.features.monitoring.statements.types import StatementStats
from tests.support.backup.source import Source, ignore
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PASSWORD, Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

TABLES = """
CREATE ROLE owner LOGIN; CREATE SCHEMA shop AUTHORIZATION owner; ALTER ROLE owner SET search_path = shop;
SET ROLE owner; SET search_path = shop;
CREATE TABLE orders (id int PRIMARY KEY, customer int, note text, at timestamptz, total int);
INSERT INTO orders SELECT n, n, 'a', now(), n FROM generate_series(1, 5000) n;
CREATE INDEX by_customer ON orders (customer); ANALYZE orders
"""
QUERIES = {
    "SELECT id FROM orders WHERE customer = $1": QueryChange.PLAN_CHANGED,
    "UPDATE orders SET note = $1 WHERE id = $2": QueryChange.FAILS,
    "SELECT note FROM orders WHERE at > now() - interval $1": QueryChange.FAILS,
    "SELECT EXTRACT($1 FROM at), count(*) FROM orders WHERE id = $2 GROUP BY 1": QueryChange.UNCHANGED,
    "SELECT FROM temporary_table": QueryChange.NOT_COMPARED,
}


async def run(
    source: Source, user: str, *statements: str, queries: tuple[str, ...] = (), options: str = ""
) -> Rehearsal:
    top = [(StatementStats("", "postgres", user, text, (), 1, 1, 1, 1, 0, 0), text) for text in queries]
    request = RehearsalRequest(list(enumerate(statements, 1)), "postgres", user, top, options=options)
    return await rehearse(request, source.repository, source.lab.installation, source.lab.root / "copy", ignore)


async def test_rehearsal_reports_locks_rewrites_and_affected_queries(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.query(TABLES)
    await source.back_up()
    statements = {
        "hidden": "DO $$ BEGIN EXECUTE 'ALTER TABLE orders ALTER total TYPE bigint'; END $$",
        "concurrent": "CREATE INDEX CONCURRENTLY by_total ON orders (total)",
        "begin": "BEGIN",
        "isolation": "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        "new": "CREATE TABLE items (id int PRIMARY KEY, order_id int REFERENCES orders)",
        "index": "DROP INDEX by_customer",
        "column": "ALTER TABLE orders DROP note",
        "commit": "COMMIT",
    }
    rehearsal = await run(source, "owner", *statements.values(), queries=tuple(QUERIES))

    results = dict(zip(statements, rehearsal.statements, strict=True))
    assert [result.error for result in results.values() if result.error] == []
    assert results["hidden"].locks == {"shop.orders": "AccessExclusiveLock"}
    assert {name: list(r.rewritten_bytes) for name, r in results.items() if r.rewritten_bytes} == {
        "hidden": ["shop.orders"]
    }
    assert (results["concurrent"].built_indexes, results["concurrent"].are_locks_sampled) == (("shop.by_total",), True)
    assert (results["new"].locks, results["new"].built_indexes) == ({"shop.orders": "ShareRowExclusiveLock"}, ())
    assert {query.text: query.change for query in rehearsal.queries} == QUERIES
    changed, failing, *_ = rehearsal.queries
    assert [plan and plan.outline for plan in (changed.before, changed.after)] == [
        "Index Scan using by_customer on orders",
        "Seq Scan on orders",
    ]
    assert failing.error == 'column "note" of relation "orders" does not exist'
    assert await source.query("SELECT max(note) FROM shop.orders") == "a"
    assert not (lab.root / "copy").exists()


@pytest.mark.extended
@pytest.mark.parametrize("statement", ["UPDATE remote SET n = 2", "DROP SUBSCRIPTION changes"])
async def test_copy_cannot_connect_to_another_server(lab: Lab, statement: str) -> None:
    source = await Source.start(lab)
    host, port = source.server.instance.layout.socket_dir, source.server.instance.settings.port
    await source.query(
        "CREATE TABLE public.live AS SELECT 1 AS n; CREATE EXTENSION postgres_fdw SCHEMA public;"
        f"CREATE SERVER live FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{host}', port '{port}');"
        f"CREATE USER MAPPING FOR postgres SERVER live OPTIONS (password $${PASSWORD}$$);"
        "CREATE FOREIGN TABLE public.remote (n int) SERVER live OPTIONS (table_name 'live');"
        f"CREATE SUBSCRIPTION changes CONNECTION 'host={host} port={port}' PUBLICATION p "
        "WITH (connect = false)"
    )
    assert await source.query("SELECT n FROM public.remote") == 1
    await source.back_up()
    (result,) = (await run(source, "postgres", statement, "SELECT 1")).statements
    assert result.error == "the statement connects to another server, which a rehearsal does not permit"
    assert await source.query("SELECT n FROM public.live") == 1


async def test_rehearsal_uses_the_search_path_of_the_connection_instead_of_the_default(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.query(TABLES)
    await source.back_up()
    statement = "DO $$ BEGIN RAISE '%', current_setting('search_path'); END $$"
    rehearsal = await run(source, "owner", statement, options="-c search_path=pg_catalog")

    assert "pg_catalog" in str(rehearsal.statements[0].error)
