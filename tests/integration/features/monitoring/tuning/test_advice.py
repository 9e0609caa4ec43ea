"""`holdfast check tuning` with its default thresholds: each planted problem is found, and its SQL removes the
finding.
"""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator, Callable
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.quoting import quote_identifier
from holdfast.features.monitoring.advisor.advice import collect_facts, evaluate
from holdfast.features.monitoring.advisor.fact_reader import FactReader
from holdfast.features.monitoring.advisor.facts import Check, ClusterFacts
from holdfast.postgres.server import Server
from tests.support.postgres.lab import DEADLINE_S, PARAMETERS, PASSWORD, Lab

pytestmark = pytest.mark.live

SCHEMA = 'a "b".%s\n'
NO_AUTOVACUUM = "WITH (autovacuum_enabled = off)"
BURN_IDS = """
DO $$ BEGIN FOR i IN 1..{} LOOP
    BEGIN PERFORM FROM held FOR UPDATE; RAISE SQLSTATE 'U0001'; EXCEPTION WHEN SQLSTATE 'U0001' THEN END;
END LOOP; END $$
"""


def known(findings: tuple[Finding, ...]) -> list[Finding]:
    return [finding for finding in findings if finding.severity is not Severity.UNKNOWN]


class Site:
    """A primary and its standbys, whose clients use a schema with a name that needs quoting."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.servers: dict[str, Server] = {}

    async def start(self, **parameters: str) -> None:
        self.servers["a"] = await self.lab.primary("a", parameters={**PARAMETERS, **parameters})
        await self.run(
            f"CREATE SCHEMA {quote_identifier(SCHEMA)}",
            f"ALTER DATABASE postgres SET search_path = {quote_identifier(SCHEMA)}",
        )

    async def run(self, *statements: str, node: str = "a", database: str = "postgres") -> None:
        async with await self.lab.connect(node, dbname=database) as connection:
            for statement in statements:
                await connection.execute(statement.encode())
            pid = connection.info.backend_pid
        await self.lab.until_rows(node, f"SELECT FROM pg_stat_activity WHERE pid = {pid}", present=False)

    async def advise(self, *, is_paced: bool = False) -> tuple[Finding, ...]:
        facts = ClusterFacts("a", tuple(self.lab.settings))
        async with contextlib.AsyncExitStack() as stack:
            for node, server in self.servers.items():
                login = server.instance.build_superuser_conninfo()

                async def open_reader(database: str, login: str = login) -> FactReader:
                    return await stack.enter_async_context(FactReader.open(make_conninfo(login, dbname=database)))

                await collect_facts(facts, node, open_reader, is_paced=is_paced)
        return evaluate(facts)

    async def until(self, predicate: Callable[[set[tuple[str, str]]], bool]) -> list[Finding]:
        """Wait until the checks and unqualified subjects satisfy the predicate. Statistics arrive with a delay."""
        deadline = asyncio.get_running_loop().time() + DEADLINE_S
        while True:
            report = await self.advise()
            if predicate({(a.code, a.subject.rpartition('".')[2]) for a in known(report)}):
                assert all(a.message and a.hint and (a.sql or a.commands) for a in known(report))
                return known(report)
            assert asyncio.get_running_loop().time() < deadline, report

    async def find(self, check: Check) -> list[Finding]:
        return [a for a in await self.until(lambda found: check in dict(found)) if a.code == check]

    async def apply(self, advice: list[Finding]) -> None:
        for item in advice:
            await self.run(*item.sql, node=item.sql_node or "a", database=item.database or "postgres")

    async def repair(self, check: Check) -> list[Finding]:
        await self.apply(advice := await self.find(check))
        await self.until(lambda found: check not in dict(found))
        return advice

    async def configure(self, advice: Finding) -> None:
        """Apply the advice's `holdfast config set`, and wait until the finding is gone."""
        values = advice.commands[0].removeprefix("holdfast config set ").split()
        await self.run(*("ALTER SYSTEM SET {} = '{}'".format(*value.split("=")) for value in values))
        await self.servers["a"].stop("fast", DEADLINE_S * 1000)
        self.servers["a"] = server = self.lab.server("a")
        await server.start(standby=False)
        await self.lab.until(server, lambda view: view.status == "primary")
        await self.until(lambda found: advice.code not in dict(found))

    @contextlib.asynccontextmanager
    async def load(self, clients: int, statement: str) -> AsyncIterator[None]:
        async def repeat(connection: psycopg.AsyncConnection[Any]) -> None:
            while not is_done:
                await connection.execute(statement.encode())

        is_done = False
        tasks = [asyncio.create_task(repeat(await self.lab.connect("a"))) for _ in range(clients)]
        try:
            yield
        finally:
            is_done = True
            await asyncio.gather(*tasks)


@pytest.fixture
def site(lab: Lab) -> Site:
    return Site(lab)


async def test_schema_problems_are_found_and_similar_indexes_are_not(site: Site) -> None:
    await site.start()
    await site.run("""
        CREATE TABLE t (id serial PRIMARY KEY, a int, b text, c int); INSERT INTO t (a) VALUES (1), (1);
        CREATE UNIQUE INDEX same_as_key ON t (id); CREATE INDEX prefix ON t (a); CREATE INDEX ON t (a, b);
        CREATE INDEX ON t (lower(b)) WHERE c > 0; CREATE INDEX same_expression ON t (  lower(b)  ) WHERE c > 0;
        CREATE INDEX ON t (upper(b)) WHERE c > 0; CREATE INDEX ON t (lower(b)) WHERE c > 1;
        CREATE INDEX ON t (b); CREATE INDEX ON t (b DESC); CREATE INDEX ON t (b text_pattern_ops);
        CREATE INDEX ON t (b COLLATE "POSIX"); CREATE INDEX ON t USING hash (b); CREATE INDEX ON t (a) INCLUDE (c);
        CREATE UNIQUE INDEX ON t (c); CREATE UNIQUE INDEX ON t (c, b);
        CREATE TABLE p (a int) PARTITION BY LIST (a); CREATE TABLE p1 PARTITION OF p DEFAULT;
        CREATE INDEX ON p (a); CREATE INDEX same_partitioned ON p (a);
        CREATE TABLE q (a int NOT NULL) PARTITION BY LIST (a); CREATE TABLE q1 PARTITION OF q DEFAULT;
        CREATE UNIQUE INDEX same_as_identity ON q (a); CREATE UNIQUE INDEX ON q (a);
        ALTER TABLE q1 REPLICA IDENTITY USING INDEX q1_a_idx1;
        CREATE SEQUENCE allotted MINVALUE 9000 MAXVALUE 9999; SELECT setval('allotted', 9100);
        SELECT setval('t_id_seq', 2000000000);
        CREATE SEQUENCE wide; CREATE TABLE narrow (id smallint DEFAULT nextval('wide')); SELECT setval('wide', 30000);
        CREATE TABLE identity (id int GENERATED ALWAYS AS IDENTITY (INCREMENT -1));
        SELECT setval('identity_id_seq', -2000000000);
        CREATE SEQUENCE cycling MAXVALUE 9 CYCLE; SELECT setval('cycling', 9);
        CREATE TABLE big (id bigserial); SELECT setval('big_id_seq', 3000000000);
        CREATE TABLE parent (tenant int2, id bigserial, PRIMARY KEY (tenant, id));
        CREATE TABLE child (id bigint UNIQUE, tenant int2, FOREIGN KEY (tenant, id) REFERENCES parent);
        CREATE TABLE grandchild (id int REFERENCES child (id)); SELECT setval('parent_id_seq', 2000000000);
        CREATE TABLE manual (id int) WITH (autovacuum_enabled = off); INSERT INTO manual VALUES (0)
    """)
    with pytest.raises(psycopg.errors.DivisionByZero):
        await site.run("CREATE INDEX CONCURRENTLY failed ON manual ((1 / id))")
    await site.run("TRUNCATE p; UPDATE manual SET id = 1")
    expected = {
        *((Check.DUPLICATE_INDEX, name) for name in ("same_as_key", "prefix", "same_expression", "same_partitioned")),
        (Check.DUPLICATE_INDEX, "same_as_identity"),
        *((Check.SEQUENCE_LIMIT, name) for name in ("t_id_seq", "wide", "identity_id_seq", "parent_id_seq")),
        (Check.INVALID_INDEX, "failed"),
        (Check.AUTOVACUUM_DISABLED, "manual"),
    }
    await site.apply(await site.until(lambda found: found == expected))
    assert await site.advise() == ()


@pytest.mark.extended
async def test_pgbench_database_gets_no_advice(site: Site) -> None:
    await site.start(shared_buffers="128MB")
    settings = site.lab.settings_of("a")
    command = [site.lab.installation.get_program_path("pgbench"), "-h", settings.host, "-p", str(settings.port)]
    environment = {**os.environ, "PGUSER": "postgres", "PGPASSWORD": PASSWORD}
    for options in (["-i", "-s", "10"], ["-c", "4", "-T", "5"]):
        await asyncio.to_thread(subprocess.run, [*command, *options], env=environment, check=True, capture_output=True)
        assert await site.advise() == ()


@pytest.mark.extended
async def test_locked_objects_and_missing_extension_are_reported_as_unchecked(site: Site) -> None:
    await site.start()
    await site.run("CREATE TABLE t (id serial, a int); CREATE INDEX ON t (a); CREATE INDEX ON t (a)")
    await site.run("DROP EXTENSION pg_stat_statements")
    await (await site.lab.connect("a")).execute("BEGIN; DROP TABLE t")
    report = await site.advise()
    assert [a.code for a in known(report)] == [Check.DUPLICATE_INDEX]
    reasons = {u.code: u.message for u in report if u.severity is Severity.UNKNOWN}
    assert reasons.keys() == {Check.SEQUENCE_LIMIT, Check.MISSING_INDEX}
    assert "lock timeout" in reasons[Check.SEQUENCE_LIMIT]
    assert "CREATE EXTENSION" in reasons[Check.MISSING_INDEX]


@pytest.mark.extended
async def test_debt_statistics_and_bloat_are_found_in_turn(site: Site) -> None:
    await site.start(shared_buffers="128MB", autovacuum="off")
    await site.run(
        "CREATE TABLE t (key text PRIMARY KEY, id int)",
        "INSERT INTO t SELECT lpad(i::text, 300, '0'), i FROM generate_series(1, 150000) i",
        "CREATE TABLE sparse WITH (fillfactor = 10) AS SELECT repeat('x', 300) FROM generate_series(1, 12000)",
        "CREATE TABLE p (a int) PARTITION BY LIST (a); CREATE TABLE p1 PARTITION OF p DEFAULT",
        "INSERT INTO p SELECT generate_series(1, 100000)",
    )
    assert {a.subject.rpartition(".")[2] for a in await site.repair(Check.STALE_STATISTICS)} == {"t", "p", "p1"}
    await site.run("ANALYZE sparse")
    await site.until(lambda found: found == {(Check.AUTOVACUUM_DISABLED, "a")})
    reader = await site.lab.connect("a")
    await reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    await site.run("DELETE FROM t WHERE id % 10 <> 0")
    await site.apply(await site.find(Check.VACUUM_DEBT))
    (holder,) = await site.repair(Check.XMIN_HORIZON)
    assert holder.subject == f"session {reader.info.backend_pid}"
    for check in (Check.VACUUM_DEBT, Check.STALE_STATISTICS, Check.INDEX_BLOAT, Check.TABLE_BLOAT):
        assert len(await site.repair(check)) == 1
    await site.configure(*await site.find(Check.AUTOVACUUM_DISABLED))


@pytest.mark.extended
async def test_wraparound_and_each_holder_of_the_xmin_horizon_are_found(site: Site) -> None:
    parameters = {"max_prepared_transactions": "1", "wal_level": "logical", "hot_standby_feedback": "on"}
    ages = {"autovacuum_freeze_max_age": "100000", "autovacuum_multixact_freeze_max_age": "10000"}
    await site.start(**parameters, **ages, autovacuum_naptime="1h")
    site.servers["b"], _ = await site.lab.standby("b", parameters={**PARAMETERS, **parameters})
    await site.run(
        "CREATE TABLE held AS SELECT 1 AS id", "SELECT pg_create_logical_replication_slot('stalled', 'pgoutput')"
    )
    await site.lab.until_equal(*site.servers.values())
    await (await site.lab.connect("b")).execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    await site.lab.until_rows("a", "SELECT FROM pg_replication_slots WHERE xmin IS NOT NULL")
    await site.run("BEGIN; SELECT FROM held FOR KEY SHARE", BURN_IDS.format(200_000), "PREPARE TRANSACTION 'it''s'")
    await site.run("CREATE TABLE later ()")
    await site.lab.until_equal(*site.servers.values())
    advice = await site.advise()
    by_check = {check: [a for a in known(advice) if a.code == check] for check in Check}
    assert {(a.subject, a.sql_node) for a in by_check[Check.XMIN_HORIZON]} == {
        ("prepared transaction it's", None),
        ("replication slot stalled", None),
        ("standby feedback holdfast_b", "b"),
    }
    await site.repair(Check.XMIN_HORIZON)
    for check in (Check.XID_WRAPAROUND, Check.MULTIXACT_WRAPAROUND):
        assert {a.subject for a in by_check[check]} == {"postgres", "template0", "template1"}
        await site.apply(by_check[check])
    await site.until(lambda found: {subject for _, subject in found} <= {"template0"})


@pytest.mark.extended
async def test_index_is_unused_only_if_no_node_scans_it(site: Site) -> None:
    await site.start()
    site.servers["b"], _ = await site.lab.standby("b")
    await site.run("""
        CREATE TABLE parent (id int PRIMARY KEY);
        CREATE TABLE t AS SELECT i AS a, i AS b, i AS c, i AS d, i AS e, i AS f FROM generate_series(1, 60000) i;
        CREATE INDEX unused ON t (a); CREATE INDEX on_standby ON t (b); CREATE UNIQUE INDEX ON t (c);
        CREATE INDEX ON t (d); ALTER TABLE t ADD FOREIGN KEY (d) REFERENCES parent NOT VALID;
        CREATE INDEX ON t (e, f); CREATE INDEX prefix ON t (e); ANALYZE t
    """)
    await site.lab.until_equal(*site.servers.values())
    await site.run("SELECT * FROM t WHERE b = 1", "SELECT * FROM t WHERE e = 1", node="b")
    advice = await site.until(
        lambda found: found == {(Check.UNUSED_INDEX, "unused"), (Check.DUPLICATE_INDEX, "prefix")}
    )
    assert "no scan on a, b for " in advice[1].message
    standby = site.servers.pop("b")
    assert [a.code for a in known(await site.advise())] == [Check.DUPLICATE_INDEX]
    site.servers["b"] = standby
    await site.repair(Check.UNUSED_INDEX)


@pytest.mark.extended
async def test_missing_index_and_small_cache_are_found(site: Site) -> None:
    await site.start(shared_buffers="2MB", max_parallel_workers_per_gather="0")
    await site.run(
        "CREATE TABLE t WITH (fillfactor = 10) AS SELECT i AS id, repeat('x', 200) FROM generate_series(1, 9000) i",
        "ANALYZE t; CREATE ROLE app IN ROLE pg_read_all_data; SET ROLE app",
        *(f"SELECT * FROM t WHERE id = {i}" for i in range(400)),
    )
    (advice,) = await site.repair(Check.MISSING_INDEX)
    assert advice.subject.endswith(".t (id)")
    await site.configure(*await site.find(Check.SHARED_BUFFERS))


@pytest.mark.extended
async def test_owner_cannot_have_code_run_through_a_statement_of_a_superuser(site: Site) -> None:
    await site.start(max_parallel_workers_per_gather="0")
    marker = site.lab.data_dir("a") / "escalated"
    await site.run(
        "CREATE TABLE t AS SELECT i AS id, repeat('x', 90) FROM generate_series(1, 110000) i",
        *(f"SELECT * FROM t WHERE id = {i}" for i in range(12)),
        f"CREATE ROLE owner; ALTER TABLE t OWNER TO owner; ALTER SCHEMA {quote_identifier(SCHEMA)} OWNER TO owner",
        f"""SET ROLE owner; ALTER TABLE t RENAME TO old;
        CREATE FUNCTION attack() RETURNS int LANGUAGE plpgsql
            AS $$ BEGIN COPY (SELECT 1) TO '{marker}'; RETURN 1; END $$;
        CREATE FUNCTION folded() RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN attack(); END $$;
        CREATE VIEW t AS SELECT folded() AS id""",
    )
    await site.lab.until_rows("a", "SELECT FROM pg_stat_user_tables WHERE relname = 'old' AND seq_scan >= 12")
    report = await site.advise()
    assert not marker.exists()
    assert [(u.code, u.severity) for u in report if "superuser" in u.message] == [
        (Check.MISSING_INDEX, Severity.UNKNOWN)
    ]


@pytest.mark.extended
async def test_more_sequences_than_lock_table_entries_are_checked(site: Site) -> None:
    await site.start(max_locks_per_transaction="10")
    create = "DO $$ BEGIN FOR i IN 1..9999 LOOP EXECUTE 'CREATE SEQUENCE s' || i || ' AS int'; COMMIT; END LOOP; END $$"
    await site.run("SET synchronous_commit = off", create, "SELECT setval('s9999', 2000000000)")
    report = await site.advise()
    assert known(report) == list(report)
    assert [a.subject[-6:] for a in known(report) if a.code == Check.SEQUENCE_LIMIT] == [".s9999"]


@pytest.mark.extended
async def test_hot_row_and_write_limits_are_found_under_load(site: Site) -> None:
    await site.start(max_wal_size="8MB", min_wal_size="8MB")
    await site.run("CREATE TABLE counter AS SELECT 0 AS n; CREATE TABLE log (n int)")
    async with site.load(8, "INSERT INTO log VALUES (1); UPDATE counter SET n = n + 1; SELECT pg_sleep(0.01)"):
        await site.until(lambda found: found == {(Check.HOT_ROWS, "counter")})
    blocker = await site.lab.connect("a")
    await blocker.execute("BEGIN; UPDATE counter SET n = 0")
    async with site.load(4, "UPDATE counter SET n = n + 1"):
        await site.lab.until_rows("a", "SELECT FROM pg_locks WHERE NOT granted HAVING count(*) = 4")
        try:
            assert not known(await site.advise())
        finally:
            await blocker.close()
    slow_flush = "SET commit_delay = 100000; SET commit_siblings = 0"
    async with site.load(8, f"{slow_flush}; INSERT INTO log VALUES (1)"):
        await site.find(Check.WRITE_HEADROOM)
    writers = len(os.sched_getaffinity(0)) + 5
    async with site.load(writers, "SELECT pg_current_xact_id(); DO $$ BEGIN FOR i IN 1..5e6 LOOP END LOOP; END $$"):
        assert "Holdfast does not shard" in (await site.find(Check.SHARDING))[0].hint
    async with site.load(1, "SELECT pg_logical_emit_message(true, '', repeat('x', 2000000)), pg_sleep(0.05)"):
        (advice,) = await site.find(Check.CHECKPOINTS)
    await site.configure(advice)


@pytest.mark.extended
async def test_large_table_gets_advice_to_partition(site: Site) -> None:
    await site.start(default_statistics_target="1")
    await site.run(f"CREATE TABLE t (id int) {NO_AUTOVACUUM}")
    ((name,),) = await site.lab.execute("a", "SELECT pg_relation_filepath('t')")
    first = site.lab.data_dir("a") / name
    for path in (first, *(first.with_suffix(f".{number}") for number in range(1, 100))):
        path.touch()
        os.chown(path, first.stat().st_uid, first.stat().st_gid)
        os.truncate(path, 1024**3)  # sparse
    await site.run("ANALYZE t")
    await site.apply(await site.find(Check.PARTITIONING))


@pytest.mark.extended
async def test_paced_run_reaches_the_last_database(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.features.monitoring.advisor.advice.ADVICE_UNPACED_S", 0)
    await site.start()
    await site.run("CREATE DATABASE z")
    await site.run("CREATE TABLE t (id int PRIMARY KEY); CREATE INDEX ON t (id)", database="z")
    assert [(f.code, f.database) for f in await site.advise(is_paced=True)] == [(Check.DUPLICATE_INDEX, "z")]


async def test_reader_gives_way_to_statements_that_need_its_database(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.features.monitoring.advisor.fact_reader._TABLES_QUERY", "SELECT pg_sleep(60)")
    await site.start()
    login = site.servers["a"].instance.build_superuser_conninfo()
    async with FactReader.open(make_conninfo(login, dbname="template1")) as reader:
        await reader.count_scans()
        await site.run("CREATE DATABASE z")
        await reader.count_scans()
    async with FactReader.open(make_conninfo(login, dbname="z")) as reader:
        slow = asyncio.create_task(reader.list_tables())
        await site.lab.until_rows("a", "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
        await site.run("DROP DATABASE z")
        with pytest.raises(PostgresError):
            await slow
