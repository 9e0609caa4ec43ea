"""The thresholds of `holdfast check tuning` (docs/admin/advice.md), from both sides, and the SQL that it advises."""

import asyncio
import contextlib
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.findings import Finding
from holdfast.features.monitoring.advisor import advice, capacity_rules, index_rules, operations, vacuum_rules
from holdfast.features.monitoring.advisor.facts import (
    LOCK_TIMEOUT_SQL,
    ClusterFacts,
    DatabaseAge,
    DatabaseFacts,
    Index,
    ScanCounts,
    SequenceUse,
    ServerFacts,
    StatementAnalysis,
    Table,
    WriterSample,
    XminHolder,
)
from holdfast.features.monitoring.advisor.types import IndexProposal
from tests.support.agent.context import SIMULATED_TIME, fake, now_s, returning
from tests.support.ha.builders import make_state
from tests.support.ha.event_histories import event
from tests.support.simulated_time import in_simulated_time

MIB, GIB, PAGE, WEEK_S = 2**20, 2**30, 8192, 7 * 86_400
RULES = [
    rule
    for module in (vacuum_rules, index_rules, capacity_rules)
    for name, rule in vars(module).items()
    if name.startswith("check_")
]
AGE = DatabaseAge("shop", True, 0, 0)
SERVER = ServerFacts(False, PAGE, True, 60, 200_000_000, 400_000_000, GIB, GIB, 0, 0, 0, 0, 0, 16 * GIB, 8, (AGE,), ())
TABLE = Table(1, "s", "t", 1, False, MIB, 1000, 100, 100, False, True, True, 0, 50, 0, 50, 100, 100, 0, 0, 0, 0)
INDEX = Index(2, "s", "i", 2, False, MIB, 1000, 90, 8, 1, "btree", True, False, "", False, False, ("1",), (1,), "")
SESSION = XminHolder("session", "77", "shop", "app", 10, "noon", 10, False)
DEBT = replace(TABLE, dead_rows=100_000)
ADVISED_DEBT = 'warning vacuum_debt s.t: VACUUM (TRUNCATE false) "s"."t"'


def build(*relations: Table | Index, scans: Any = None, observed_s: float = WEEK_S, **server: Any) -> ClusterFacts:
    """Return two nodes with the database ``shop``. Unless ``scans`` has those of n2, it scans each index once."""
    indexes = [relation for relation in relations if isinstance(relation, Index)]
    tables = [relation for relation in relations if isinstance(relation, Table)]
    counts = {index.oid: (1, 1) for index in indexes} if scans is None else scans
    by_node = {"n1": ScanCounts(2 * WEEK_S, {}), "n2": ScanCounts(observed_s, counts)}
    servers = {"n1": replace(SERVER, **server), "n2": replace(SERVER, is_standby=True)}
    return ClusterFacts("n1", ("n1", "n2"), servers, {"shop": DatabaseFacts("shop", tables, indexes, scans=by_node)})


def find(facts: ClusterFacts) -> list[Finding]:
    return [finding for rule in RULES for finding in rule(facts)]


def advise(facts: ClusterFacts) -> list[str]:
    """Return each finding without its prose."""
    return [
        f"{f.severity} {f.code} {f.subject}: {'; '.join((*f.sql, *f.commands))}".replace(LOCK_TIMEOUT_SQL, "(timeout)")
        for f in find(facts)
    ]


def list_codes(facts: ClusterFacts) -> str:
    return ", ".join(f"{finding.severity} {finding.code}" for finding in find(facts))


def aged(xid_age: int = 0, multixact_age: int = 0, *, allows_connections: bool = True) -> tuple[DatabaseAge, ...]:
    return replace(AGE, name="young"), DatabaseAge("shop", allows_connections, xid_age, multixact_age)


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (build(TABLE, INDEX), ""),
        (build(databases=aged(399_999_999, 799_999_999)), ""),
        (build(databases=aged(400_000_000)), "warning xid_wraparound"),
        (build(databases=aged(0, 800_000_000)), "warning multixact_wraparound"),
        (build(databases=aged(1_499_999_999), freeze_max_age=10**9), ""),
        (build(databases=aged(1_500_000_000), freeze_max_age=10**9), "error xid_wraparound"),
        (build(holders=(replace(SESSION, xid_age=9_999_999, age_s=3599),)), ""),
        (build(holders=(replace(SESSION, xid_age=10_000_000, age_s=None),)), "warning xmin_horizon"),
        (build(holders=(replace(SESSION, xid_age=200_000),), freeze_max_age=200_000), "warning xmin_horizon"),
        (build(holders=(replace(SESSION, age_s=3600),)), "warning xmin_horizon"),
        (build(is_autovacuum_on=False), "warning autovacuum_disabled"),
        (build(replace(TABLE, is_autovacuumed=False)), "notice autovacuum_disabled"),
        (build(replace(TABLE, is_autovacuumed=False, is_system=True)), ""),
        (build(replace(TABLE, dead_rows=99_999)), ""),
        (build(replace(TABLE, dead_rows=199_999, vacuum_threshold=100_000)), ""),
        (build(replace(TABLE, dead_rows=200_000, vacuum_threshold=100_000)), "warning vacuum_debt"),
        (build(replace(TABLE, changed_rows=100_000, analyzed_s_ago=600), naptime_s=1), ""),
        (build(replace(TABLE, changed_rows=100_000, analyzed_s_ago=601), naptime_s=1), "warning stale_statistics"),
        (build(replace(TABLE, changed_rows=100_000, analyzed_s_ago=1000), naptime_s=100), ""),
        (build(replace(TABLE, changed_rows=100_000, analyzed_s_ago=1001), naptime_s=100), "warning stale_statistics"),
        (build(replace(TABLE, changed_rows=99_999, analyzed_s_ago=None)), ""),
        (build(replace(TABLE, changed_rows=199_999, analyzed_s_ago=None, analyze_threshold=1e5)), ""),
        (
            build(replace(TABLE, changed_rows=200_000, analyzed_s_ago=None, analyze_threshold=1e5)),
            "warning stale_statistics",
        ),
        (build(replace(TABLE, changed_rows=100_000, analyzed_s_ago=None, is_system=True)), ""),
        (
            build(replace(TABLE, changed_rows=100_000), is_autovacuum_on=False),
            "warning autovacuum_disabled, warning stale_statistics",
        ),
        (build(replace(TABLE, has_statistics=False, rows=99_999)), ""),
        (
            build(TABLE, replace(TABLE, oid=3, root_oid=3, has_statistics=False, rows=100_000)),
            "warning stale_statistics",
        ),
        (build(replace(TABLE, size_bytes=100 * GIB - 1, rows=1e9)), ""),
        (build(replace(TABLE, size_bytes=100 * GIB, rows=1e9)), "notice partitioning"),
        (build(replace(TABLE, size_bytes=100 * GIB, rows=1e9, is_system=True)), ""),
        (build(replace(TABLE, size_bytes=4096 * GIB - MIB, rows=1e11, is_system=True)), ""),
        (build(replace(TABLE, size_bytes=4096 * GIB - MIB, rows=1e11, is_system=True), INDEX), "notice sharding"),
        (build(requested_checkpoints=9, wal_bytes=100 * GIB), ""),
        (build(requested_checkpoints=10, timed_checkpoints=11, wal_bytes=100 * GIB), ""),
        (build(requested_checkpoints=10, timed_checkpoints=10, wal_bytes=5 * GIB - 20), ""),
        (build(requested_checkpoints=10, timed_checkpoints=10, wal_bytes=5 * GIB), "warning checkpoints"),
    ],
)
def test_threshold(facts: ClusterFacts, expected: str) -> None:
    assert list_codes(facts) == expected


OLD = replace(TABLE, xid_age=200_000_000)
FREEZE = "warning xid_wraparound shop: VACUUM (FREEZE)"
PARENT = replace(TABLE, is_partitioned=True, has_statistics=False)


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (
            build(
                OLD, replace(OLD, name="u", xid_age=3 * 10**8), replace(OLD, xid_age=199_999_999), databases=aged(10**9)
            ),
            [f'{FREEZE} "s"."u"; VACUUM (FREEZE) "s"."t"'],
        ),
        (build(*[OLD] * 21, databases=aged(10**9)), [FREEZE]),
        (build(TABLE, databases=aged(10**9)), [FREEZE]),
        (
            build(OLD, databases=aged(10**9, allows_connections=False)[::-1] * 2),
            ["warning xid_wraparound shop: SELECT * FROM pg_stat_progress_vacuum"] * 2,
        ),
        (build(PARENT, replace(TABLE, oid=3, rows=99_999)), []),
        (build(PARENT, *[replace(TABLE, oid=3, rows=50_000)] * 2), ['warning stale_statistics s.t: ANALYZE "s"."t"']),
        (
            build(requested_checkpoints=10, wal_bytes=9 * GIB),
            ["warning checkpoints n1: holdfast config set max_wal_size=4096MB"],
        ),
    ],
)
def test_remedy(facts: ClusterFacts, expected: list[str]) -> None:
    assert advise(facts) == expected


WIDEN = 'ALTER TABLE "s"."t" ALTER COLUMN "id" TYPE bigint; '


@pytest.mark.parametrize(
    ("last", "origin", "limit", "column_max", "widen", "fails_after"),
    [
        (74, 0, 100, 1000, "", None),
        (75, 0, 100, 1000, "", "100"),
        (174, 100, 200, 1000, "", None),
        (175, 100, 200, 1000, "", "200"),
        (-174, -100, -200, 1000, "", None),
        (-175, -100, -200, 1000, "", "-200"),
        (75, 0, 10**6, 101, "", None),
        (75, 0, 10**6, 100, WIDEN, "100"),
        (-75, 0, -(10**6), 100, WIDEN, "-100"),
    ],
)
def test_sequence_is_reported_at_three_quarters_of_its_range_or_its_column(
    last: int, origin: int, limit: int, column_max: int, widen: str, fails_after: str | None
) -> None:
    facts = build()
    sequence = SequenceUse("s", "q", last, origin, limit, (("s", "t", "id", column_max),))
    facts.databases["shop"].sequences = [SequenceUse("s", "new", 1, 0, 100, ()), sequence]
    sql = f'(timeout); {widen}ALTER SEQUENCE "s"."q" AS bigint NO {"MAXVALUE" if limit > 0 else "MINVALUE"}'
    assert advise(facts) == [f"warning sequence_limit s.q: {sql}"] * (fails_after is not None)
    for finding in find(facts):
        assert (fails_after in finding.message.replace(";", "").split(), "s.t.id" in finding.message) == (
            True,
            bool(widen),
        )


TERMINATE = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = 77"
SLOT = XminHolder("replication slot", "cdc", None, None, 100_000, None, None, False)


@pytest.mark.parametrize(
    ("holder", "table", "remedy"),
    [
        (replace(SESSION, age_s=100), DEBT, None),
        (replace(SESSION, age_s=101), DEBT, f"{TERMINATE} AND xact_start = 'noon'"),
        (replace(SESSION, age_s=101, started_at=None), DEBT, TERMINATE),
        (replace(SESSION, age_s=101, database="other"), DEBT, None),
        (replace(SESSION, age_s=101), replace(DEBT, vacuumed_s_ago=None), None),
        (replace(SESSION, age_s=101), TABLE, None),
        (replace(SESSION, age_s=101, kind="prepared transaction"), DEBT, "ROLLBACK PREPARED '77'"),
        (replace(SLOT, xid_age=99_999), DEBT, None),
        (SLOT, DEBT, "SELECT pg_drop_replication_slot('cdc')"),
        (replace(SLOT, is_catalog_only=True), DEBT, None),
        (replace(SLOT, is_catalog_only=True), replace(DEBT, is_system=True), "SELECT pg_drop_replication_slot('cdc')"),
    ],
)
def test_holder_is_blamed_for_debt_that_outlasted_a_vacuum(
    holder: XminHolder, table: Table, remedy: str | None
) -> None:
    facts = build(table, holders=(holder,))
    blamed = [f"warning xmin_horizon {holder.kind} {holder.name}: {remedy}"] * (remedy is not None)
    assert advise(facts) == blamed + [ADVISED_DEBT] * (table.dead_rows > 0)
    assert all(holder.name in finding.message for finding in find(facts) if finding.code == "vacuum_debt")
    for finding in find(facts)[: len(blamed)]:
        facts_shown = [fact in finding.message for fact in ("s.t", "101 s", "app", "catalogs")]
        assert facts_shown == [True, bool(holder.age_s), bool(holder.age_s), holder.is_catalog_only]


@pytest.mark.parametrize(
    ("holder", "node"),
    [
        (replace(SESSION, xid_age=5_000_000), "n2"),
        (replace(SESSION, xid_age=4_999_999), None),
        (replace(SLOT, xid_age=10**7), None),
    ],
)
def test_feedback_is_traced_to_a_session_on_a_standby_that_is_at_least_half_as_old(
    holder: XminHolder, node: str | None
) -> None:
    facts = build(holders=(replace(SLOT, kind="standby feedback", xid_age=10**7), replace(SESSION, xid_age=9 * 10**6)))
    facts.servers["n2"] = replace(facts.servers["n2"], holders=(holder,))
    (finding,) = find(facts)
    assert (finding.sql_node, finding.commands) == (node, () if node else ("holdfast status",))


def bloated[T: (Table, Index)](relation: T, pages: int, rows_per_page: int, needed_pages: int, **changes: Any) -> T:
    return replace(relation, size_bytes=pages * PAGE, rows=rows_per_page * needed_pages, **changes)


VACUUM_FULL = ['warning table_bloat s.t: (timeout); VACUUM (FULL, ANALYZE) "s"."t"']


# A row of 100 bytes takes 132 with its header, padding and pointer, and an index entry of 8 bytes takes 20.
@pytest.mark.parametrize(
    ("relation", "expected"),
    [
        (bloated(TABLE, 20_000, 61, 10_000), VACUUM_FULL),
        (bloated(TABLE, 20_000, 61, 10_001), []),
        (bloated(TABLE, 20_000, 30, 10_000, fillfactor=50), VACUUM_FULL),
        (bloated(TABLE, 20_000, 30, 10_001, fillfactor=50), []),
        (bloated(TABLE, 20_000, 1, 10_000, width_bytes=9000), VACUUM_FULL),
        (bloated(TABLE, 20_000, 1, 10_001, width_bytes=9000), []),
        (bloated(TABLE, 4096, 0, 0, width_bytes=None), VACUUM_FULL),
        (bloated(TABLE, 4096, 1, 1), []),
        (bloated(TABLE, 4096, 1, 1, width_bytes=None), ["unknown table_bloat shop.s.t: "]),
        (bloated(TABLE, 4095, 1, 1, width_bytes=None), []),
        (bloated(TABLE, 4096, 1, 1, width_bytes=None, is_system=True), []),
        (bloated(TABLE, 4096, 0, 0, is_system=True), VACUUM_FULL),
        (bloated(INDEX, 20_000, 366, 8000), ['warning index_bloat s.i: REINDEX INDEX CONCURRENTLY "s"."i"']),
        (bloated(INDEX, 20_000, 366, 8001), []),
        (bloated(INDEX, 20_000, 0, 0, method="gin"), []),
        (bloated(INDEX, 20_000, 0, 0, is_valid=False, is_building=True), []),
    ],
)
def test_bloat_is_estimated_from_the_page_layout(relation: Table | Index, expected: list[str]) -> None:
    assert advise(build(TABLE, relation)) == expected


SECOND = replace(INDEX, oid=3, root_oid=3, name="j")
WIDER = replace(SECOND, keys=("1", "2"), columns=(1, 2))
DROP_I = 'index s.i: DROP INDEX CONCURRENTLY "s"."i"'
INVALID = replace(INDEX, is_valid=False)
PARTITIONED = replace(INDEX, is_partitioned=True, size_bytes=0)
PARTITION = replace(SECOND, root_oid=2, table_oid=9)


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (build(INVALID), 'warning invalid_index s.i: REINDEX INDEX CONCURRENTLY "s"."i"'),
        (
            build(replace(INVALID, name="i_ccnew1")),
            'warning invalid_index s.i_ccnew1: DROP INDEX CONCURRENTLY "s"."i_ccnew1"',
        ),
        (build(INDEX, SECOND, scans={3: (1, 1)}), f"warning duplicate_{DROP_I}"),
        (build(INDEX, replace(SECOND, is_required=True)), f"warning duplicate_{DROP_I}"),
        (build(INDEX, replace(SECOND, uniqueness="u")), f"warning duplicate_{DROP_I}"),
        (build(INDEX, WIDER, scans={2: (1, 1)}), f"notice duplicate_{DROP_I}"),
        (build(INDEX, replace(SECOND, columns=(1, 2))), f"notice duplicate_{DROP_I}"),
        (build(replace(INDEX, is_required=True), WIDER), None),
        (build(replace(INDEX, uniqueness="u"), replace(WIDER, uniqueness="u")), None),
        (build(replace(INDEX, uniqueness="u"), replace(SECOND, is_required=True)), None),
        (build(replace(INDEX, columns=(1, 3)), WIDER), None),
        (build(replace(INDEX, method="gin"), replace(WIDER, method="gin")), None),
        (build(INDEX, replace(WIDER, keys=("2", "1"))), None),
        (build(INDEX, replace(SECOND, expressions="partial")), None),
        (build(INDEX, replace(SECOND, table_oid=9)), None),
        (build(INDEX, replace(SECOND, is_valid=False, is_building=True)), None),
        (build(INDEX, scans={}), f"warning unused_{DROP_I}"),
        (build(INDEX, scans={}, observed_s=WEEK_S - 1), f"notice unused_{DROP_I}"),
        (replace(build(INDEX, scans={}), nodes=("n1", "n2", "n3")), None),
        (build(replace(INDEX, size_bytes=MIB - 1), scans={}), None),
        (build(replace(INDEX, uniqueness="u"), scans={}), None),
        (build(replace(INDEX, supports_foreign_key=True), scans={}), None),
        (build(PARTITIONED, PARTITION, scans={}), 'warning unused_index s.i: (timeout); DROP INDEX "s"."i"'),
        (build(PARTITIONED, PARTITION, scans={3: (1, 0)}), None),
        (build(PARTITIONED, replace(PARTITION, is_required=True), scans={}), None),
        (build(PARTITIONED, replace(PARTITION, supports_foreign_key=True), scans={}), None),
    ],
)
def test_index_is_dropped_only_if_nothing_needs_it(facts: ClusterFacts, expected: str | None) -> None:
    assert advise(facts) == ([expected] if expected else [])


@pytest.mark.parametrize(
    ("scans", "expected"),
    [
        ({1: (9, 10**9)}, ""),
        ({1: (10, 999_999)}, ""),
        ({1: (10, 10**6)}, "unknown missing_index"),
        ({1: (999, 10**9)}, "unknown missing_index"),
        ({1: (1000, 10**8), 2: (1001, 0)}, "unknown missing_index"),
        ({1: (1000, 10**8), 2: (1000, 10**9)}, "notice missing_index, unknown missing_index"),
    ],
)
def test_large_sequential_scans_without_an_explanation(scans: dict[int, tuple[int, int]], expected: str) -> None:
    facts = build(replace(TABLE, oid=8, name="small"), TABLE, replace(INDEX, is_required=True), scans=scans)
    facts.databases["shop"].statements = StatementAnalysis(failures=("no plan",))
    assert list_codes(facts) == expected


def test_each_missing_index_is_advised_once_and_explains_the_scans() -> None:
    first = IndexProposal("shop", "s", "t", ("a",), 100, 1, MIB)
    second = replace(first, columns=("b",), is_verified=True)
    facts = build(TABLE, scans={1: (1000, 10**9)})
    facts.suggestions = [(first, "a1")]
    facts.databases["shop"].statements = StatementAnalysis(((first, "7", 1), (second, "8", 1)))
    assert [(f.sql, f.commands, "hypopg" in f.message) for f in find(facts)] == [
        ((), ("holdfast check index migration a1",), True),
        ((second.build_statement(),), (), False),
    ]


@pytest.mark.parametrize(
    ("data_mib", "server", "expected"),
    [
        (2048, {}, "shared_buffers=2560MB"),
        (9000, {}, "shared_buffers=4096MB"),
        (1229, {}, "shared_buffers=1537MB"),
        (1228, {}, None),
        (2048, {"blocks_hit": 19 * 2**21}, None),
        (2048, {"blocks_hit": 19 * 2**21 - 1}, "shared_buffers=2560MB"),
        (2048, {"blocks_read": 10 * GIB // PAGE}, "shared_buffers=2560MB"),
        (2048, {"blocks_read": 10 * GIB // PAGE - 1}, None),
        (2048, {"blocks_read": 999_999, "shared_buffers_bytes": MIB}, None),
        (4096, {"memory_bytes": 4 * GIB}, None),
        (4097, {"memory_bytes": 4 * GIB}, "admin/advice"),
    ],
)
def test_cache_is_enlarged_only_if_that_can_help(data_mib: int, server: dict[str, int], expected: str | None) -> None:
    facts = build(replace(TABLE, size_bytes=data_mib * MIB, rows=1e9), **{"blocks_read": 2**21, **server})
    facts.servers = dict(reversed(facts.servers.items()))
    assert [finding.commands[0].split()[-1] for finding in find(facts)] == ([expected] if expected else [])


def waiters(statements: str, awaited: int | None = 1, locked: tuple[int, ...] = (1, 5)) -> list[WriterSample]:
    return [WriterSample(statement, "shop", "row lock", locked, awaited) for statement in statements]


def writers(**counts: int) -> list[WriterSample]:
    return [WriterSample("a", "shop", state, (), None) for state, count in counts.items() for _ in range(count)]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("samples", "cpus", "expected"),
    [
        ([waiters("ab"), waiters("cd")], 8, "warning hot_rows"),
        ([waiters("a"), waiters("bcd", None)], 8, "warning hot_rows"),
        ([waiters("ab", None, (1,)), waiters("cd", None, (1,))], 8, ""),
        ([waiters("ab"), waiters("cd", 5)], 8, ""),
        ([waiters("ab"), waiters("ac")], 8, ""),
        ([waiters("ab"), waiters("c")], 8, ""),
        ([writers(wal=4, other=4)], 8, "notice write_headroom"),
        ([writers(wal=4, other=5)], 8, ""),
        ([writers(wal=4), writers(wal=3)], 8, ""),
        ([writers(running=8)], 8, "notice sharding"),
        ([writers(running=8), writers(running=7)], 8, ""),
        ([writers(running=3)], 1, ""),
    ],
)
def test_samples_of_the_writers(samples: list[list[WriterSample]], cpus: int, expected: str) -> None:
    facts = replace(build(TABLE, cpus=cpus), samples=samples)
    assert list_codes(facts) == expected
    assert all("s.t" in finding.subject + finding.message for finding in find(facts))


class Servers:
    """The answers of n1, the primary, and n2. An answer in `changed` replaces that of a method on a node."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.changed: dict[tuple[str, str], object] = {}
        self.cluster = fake(nodes=("n1", "n2"), read_cluster_state=returning(make_state))
        proposal = IndexProposal("shop", "s", "t", ("a",), 100, 1, MIB).to_detail()
        events = [
            event(at_ms, "n1", "index.suggested", 1, statement_id=key, proposal=proposal, stopped=count)
            for at_ms, key, count in ((1, "a1", 5), (2, "b2", None), (3, "a1", 7))
        ]
        monkeypatch.setattr(operations, "read_events", returning(lambda _: ([event(0, "n1", "other", 1), *events], [])))
        for module in (advice, operations):
            monkeypatch.setattr(module, "start_worker", self._start_worker)

    def _start_worker(self, cluster: object, node: str, *, read_only: bool) -> object:
        assert read_only
        closed = replace(AGE, name="template0", allows_connections=False)
        answers = {
            "read_server": replace(SERVER, is_standby=node != "n1", databases=(closed, AGE, replace(AGE, name="crm"))),
            "sample_writers": [],
            "count_scans": ScanCounts(WEEK_S, {}),
            "list_tables": [DEBT if node == "n1" else TABLE],
            "list_indexes": [],
            "list_sequences": [],
            "analyze_statements": StatementAnalysis(),
            "describe_table": None,
        } | {method: answer for (name, method), answer in self.changed.items() if name == node}
        reader = fake(**{method: returning(lambda *args, a=answer: a) for method, answer in answers.items()})
        return contextlib.nullcontext(fake(open=returning(lambda kind, database: reader)))


@pytest.mark.parametrize(
    ("node", "method", "unchecked"),
    [
        ("n2", "list_tables", []),
        ("n2", "read_server", ["shared_buffers n2", "unused_index n2"]),
        ("n2", "count_scans", ["unused_index database crm on n2", "unused_index database shop on n2"]),
        ("n1", "analyze_statements", ["missing_index n1"]),
        ("n1", "sample_writers", ["hot_rows n1", "sharding n1", "write_headroom n1"]),
    ],
)
async def test_failed_query_leaves_only_its_checks_unknown(
    monkeypatch: pytest.MonkeyPatch, node: str, method: str, unchecked: list[str]
) -> None:
    servers = Servers(monkeypatch)
    servers.changed[node, method] = PostgresError("refused")
    findings = await advice.advise(servers.cluster)
    assert sorted(f"{f.code} {f.subject}" for f in findings if f.message == "refused") == unchecked
    assert sorted(str(f.database) for f in findings if f.code == "vacuum_debt") == ["crm", "shop"]


@pytest.mark.parametrize(
    ("node", "answer"),
    [("n1", PostgresError("down")), ("n1", replace(SERVER, is_standby=True)), ("n2", ConfigurationError("no token"))],
)
async def test_advice_needs_the_primary_and_the_right_to_ask(
    monkeypatch: pytest.MonkeyPatch, node: str, answer: object
) -> None:
    servers = Servers(monkeypatch)
    servers.changed[node, "read_server"] = answer
    with pytest.raises(HoldfastError):
        await advice.advise(servers.cluster)


async def test_newest_suggestion_is_offered_while_its_index_is_known_to_be_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    servers = Servers(monkeypatch)
    cluster = servers.cluster
    assert [(s.id, s.cancel_count) for s in await operations.read_indexes(cluster)] == [("a1", 7), ("b2", 0)]
    covered = fake(indexes=[fake(is_valid=True, is_full_btree=True, columns=("a", "b"))])
    for table, reason in ((None, "no longer"), (covered, "already"), (PostgresError(""), "not be queried")):
        servers.changed["n1", "describe_table"] = table
        with pytest.raises(HoldfastError, match=reason):
            await operations.find_missing_index(cluster, "a1")
        assert "missing_index" not in [finding.code for finding in await advice.advise(cluster)]
    servers.changed["n1", "describe_table"] = fake(indexes=[])
    assert (await operations.find_missing_index(cluster, "a1")).columns == ("a",)
    assert "missing_index" in [finding.code for finding in await advice.advise(cluster)]
    with pytest.raises(ConfigurationError, match="c3"):
        await operations.find_missing_index(cluster, "c3")
    cluster.read_cluster_state = returning(lambda: None)
    assert {s.status for s in await operations.read_indexes(cluster)} == {operations.SuggestionStatus.UNKNOWN}


@pytest.mark.parametrize(("tables", "is_temporary"), [((), False), ((TABLE,), True), ((OLD,), False)])
def test_wraparound_has_its_share_and_suspects_temporary_tables_if_no_other_is_old(
    tables: tuple[Table, ...], is_temporary: bool
) -> None:
    (finding,) = find(build(*tables, databases=aged(2**30)))
    assert ("(50.0%" in finding.message, "temporary" in finding.hint) == (True, is_temporary)
    assert ('"t"' in finding.sql[0]) == (OLD in tables)


@pytest.mark.parametrize(("is_paced", "times_s"), [(True, [0, 8, 40, 80]), (False, [0, 8, 16, 24])])
@in_simulated_time
async def test_paced_checks_work_a_fifth_of_the_time_after_ten_seconds(
    monkeypatch: pytest.MonkeyPatch, is_paced: bool, times_s: list[int]
) -> None:
    began_s: list[float] = []

    async def count_scans() -> None:
        began_s.append(now_s() - 5)
        await asyncio.sleep(8)

    monkeypatch.setattr(advice, "time", SIMULATED_TIME)
    reader = fake(read_server=returning(lambda: replace(SERVER, databases=(AGE,) * 4)), count_scans=count_scans)
    await asyncio.sleep(5)
    await advice.collect_facts(build(), "n2", returning(lambda database: reader), is_paced=is_paced)
    assert began_s == times_s


def test_every_rule_is_run() -> None:
    assert set(advice._RULES) == set(RULES)
