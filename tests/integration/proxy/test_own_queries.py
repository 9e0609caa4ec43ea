"""The proxy's own SQL depends neither on the client's privileges and settings, nor on the size of the schema."""

import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from holdfast.proxy.endpoint.commit_verifier import CommitVerifier
from holdfast.proxy.pool import catalog as catalog_module
from holdfast.proxy.protocol import catalog_queries, inspection
from tests.integration.proxy.test_session_state import (
    ENTER,
    SET,
    TENANT,
    TRIGGER,
    Connect,
    connect,
    count_idle,
    define,
    get_catalog,
    install,
    pooled,
)
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import Server

__all__ = ["connect", "pooled"]
pytestmark = pytest.mark.live

SETTER = define("""set work_mem = '7MB'; set search_path = "$user", "A ""b"; set role pg_signal_backend""")


async def assert_state_follows_its_client(cluster: Cluster, connect: Connect, options: str = "") -> None:
    owner = await connect(options=options)
    other = await connect(options=options)
    await owner.execute("select state.f()")
    assert count_idle(cluster) == 1
    queries = ("show work_mem", "show search_path", "show role")
    assert [await fetch(other, sql) for sql in queries] == ["4MB", "state,public", "none"]
    assert [await fetch(owner, sql) for sql in queries] == ["7MB", '"$user", "A ""b"', "pg_signal_backend"]


@with_oldest_and_newest
@pytest.mark.parametrize("catalogs", ["", ", pg_proc, pg_class"], ids=["readable", "unreadable"])
async def test_connections_are_shared_despite_revoked_privileges(
    pooled: Cluster, shared_primary: Server, connect: Connect, catalogs: str
) -> None:
    install(shared_primary, SETTER)
    with ExitStack() as stack:
        for privilege in (
            "execute on function set_config, current_setting(text), current_setting(text, bool)",
            "select on pg_settings, pg_locks, pg_cursors, pg_prepared_statements" + catalogs,
            "usage on language plpgsql",
        ):
            shared_primary.query(f"revoke {privilege} from public", "app")
            stack.callback(shared_primary.query, f"grant {privilege} to public", "app")
        await assert_state_follows_its_client(pooled, connect)
        assert get_catalog(pooled).has_hazards == (not catalogs)


async def test_agent_confirms_the_timeline_if_wal_functions_are_revoked(
    pooled: Cluster, shared_primary: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    epochs = [7, 1]

    async def report_progress(*arguments: object) -> SimpleNamespace:
        return SimpleNamespace(epoch=epochs.pop(0))

    monkeypatch.setattr(CommitVerifier, "_fetch", report_progress)
    privilege = "execute on function pg_is_in_recovery, pg_current_wal_lsn, pg_walfile_name"
    shared_primary.query(f"revoke {privilege} from public", "app")
    try:
        assert await fetch(await connect(), "select 1") == 1
    finally:
        shared_primary.query(f"grant {privilege} to public", "app")
    assert not epochs


@pytest.mark.parametrize("is_overwritten", [False, True])
async def test_late_discovery_ends_only_a_session_whose_settings_differ(
    pooled: Cluster, shared_primary: Server, connect: Connect, is_overwritten: bool
) -> None:
    install(shared_primary, define(f"set work_mem = '{9 if is_overwritten else 7}MB'"))
    client = await connect()
    await client.execute("set work_mem to 7168")
    await client.execute("begin; select f()")
    assert pooled.proxy is not None
    (session,) = pooled.proxy._sessions.values()
    assert session.server is not None
    session.server.mark_state_unverified()
    with suppress(psycopg.errors.AdminShutdown):
        await client.execute("commit")
    assert session.is_closed is is_overwritten


async def test_connections_are_shared_despite_unusual_settings(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, SETTER)
    settings = (
        "default_transaction_read_only=on default_transaction_isolation=serializable client_min_messages=log "
        "standard_conforming_strings=off backslash_quote=off array_nulls=off transform_null_equals=on row_security=off "
        "client_encoding=SJIS bytea_output=escape enable_indexscan=off quote_all_identifiers=on jit=off"
    )
    await assert_state_follows_its_client(pooled, connect, " ".join(f"-c {each}" for each in settings.split()))
    assert get_catalog(pooled).has_hazards


@pytest.mark.parametrize(("name", "value", "default"), [("statement_timeout", "7min", "0"), ("jit", "off", "on")])
async def test_verification_keeps_the_settings_that_it_overrides(
    pooled: Cluster, shared_primary: Server, connect: Connect, name: str, value: str, default: str
) -> None:
    install(shared_primary, define(f"set {name} = '{value}'"))
    owner = await connect()
    other = await connect()
    await owner.execute("select f()")
    await other.execute("do 'begin end'")
    assert [await fetch(each, f"show {name}") for each in (owner, other)] == [value, default]


async def test_verification_is_never_compiled(pooled: Cluster, shared_primary: Server, connect: Connect) -> None:
    """A backend logs its first use of JIT, also if the server was built without it."""
    log = shared_primary.home / f"{shared_primary.name}.log"
    start = log.stat().st_size
    install(shared_primary, define("set work_mem = '7MB'"))
    shared_primary.query("alter role app set log_min_messages = debug1")
    try:
        client = await connect(options="-c jit_above_cost=1")
    finally:
        shared_primary.query("alter role app reset log_min_messages")
    await client.execute("select f()")
    assert await fetch(client, "show work_mem") == "7MB"
    assert b"JIT provider" not in log.read_bytes()[start:]
    await client.execute("select count(*) from pg_class where relpages > 1")
    assert b"JIT provider" in log.read_bytes()[start:]


async def test_check_notices_that_commit_tokens_were_revoked(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, "create table t ()")
    client = await connect()
    await client.execute("select 1")
    signature = shared_primary.query("select 3577::regprocedure", "app")[0][0]
    shared_primary.query(f"revoke execute on function {signature} from public", "app")
    try:
        for sql in ("table t", "begin", "insert into t default values", "commit"):
            await client.execute(sql.encode())
    finally:
        shared_primary.query(f"grant execute on function {signature} to public", "app")


@with_oldest_and_newest
async def test_catalog_rows_read_for_a_migration_do_not_grow_with_the_schema(
    pooled: Cluster, shared_primary: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each check also reports the rows that its backend has read, which no other process can influence."""
    oids = shared_primary.query("select array_agg(oid)::text from pg_class where oid < 10000", "app")[0][0]
    counter = inspection.build_statement(
        f"select '', sum(pg_stat_get_xact_tuples_returned(oid))::text from unnest('{oids}'::oid[]) as oid"
    )
    readings: list[int] = []
    run_request = inspection.run_request

    def build_counted(*statements: bytes) -> bytes:
        return inspection.build_transaction(counter, *statements, counter)

    def run_counted(data: bytes, receive: Callable[[inspection.InspectionRow], None], *rest: Any) -> Any:
        return run_request(data, lambda row: readings.append(int(row[1])) if len(row) == 2 else receive(row), *rest)

    monkeypatch.setattr(catalog_queries, "build_transaction", build_counted)
    monkeypatch.setattr(inspection, "run_request", run_counted)
    monkeypatch.setattr(catalog_module, "SWEEP_SIZE", 1)
    catalog = get_catalog(pooled)
    client = await connect()
    columns = "(id serial, n int default 0 check (abs(n) >= 0))"

    async def count_rows(table: str) -> int:
        """Return the fewest rows of several runs, because the backend's caches can be invalidated at any time."""
        counts = []
        for number in range(3):
            readings.clear()
            for sql in (f"create table {table}{number} {columns}", f"insert into {table}{number} default values"):
                catalog.due_s = 0
                await client.execute(sql.encode())
            counts.append(sum(readings[1::2]) - sum(readings[::2]))
        return min(counts)

    install(shared_primary, "")
    small = await count_rows("early")
    shared_primary.query(";".join(f"create table state.t{number} {columns}" for number in range(150)), "app")
    large = await count_rows("late")
    assert 0 < large < small + 150


@pytest.mark.extended
async def test_first_read_of_a_large_catalog_is_not_abandoned(
    pooled: Cluster, shared_primary: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays = [inspection.build_statement("select where pg_sleep(11) is null")]

    def build_slow(*statements: bytes) -> bytes:
        return inspection.build_transaction(*statements, delays.pop() if delays else b"")

    install(shared_primary, SETTER)
    monkeypatch.setattr(catalog_queries, "build_transaction", build_slow)
    assert await fetch(await connect(), "select 1") == 1
    assert not delays
    assert get_catalog(pooled).has_hazards


HARMLESS = "create function enter() returns text return '';"
REPLACE = ENTER.replace("create", "create or replace")
# Definitions, a change that creates no relation or routine, and a statement that sets my.tenant after it.
CHANGES = [
    (
        ENTER + TRIGGER + "create table t (a int primary key); insert into t values (1); create table u (a int);"
        "create trigger g after delete on u execute function fire()",
        "alter table u add foreign key (a) references t on delete cascade",
        "delete from t",
    ),
    (HARMLESS + define("perform enter()"), REPLACE, "select f()"),
    (HARMLESS + 'create view "Größe" as select enter()', REPLACE, 'table "Größe"'),
    ("create view v as select '' as a", f"create or replace view v as select {SET} as a", "table v"),
    (ENTER + "create view v as select enter()", "alter function enter rename to come", "table v"),
    (ENTER, 'alter function enter rename to "Come"', 'select "Come"()'),
    ("create table t (a text)", f"alter table t alter a set default {SET}", "insert into t default values"),
    (
        ENTER + TRIGGER + "create table t ()",
        "create trigger g after delete on t execute function fire()",
        "delete from t",
    ),
    (
        "create domain d as text; create table t (a d[])",
        f"alter domain d add check (value <> {SET}) not valid",
        "insert into t values ('{x}')",
    ),
    (
        "create table t as select 'x' a; create policy p on t using (true);"
        "alter table t enable row level security, force row level security",
        f"alter policy p on t using (a = {SET})",
        "table t",
    ),
    (
        f"create table t (a text) partition by list (a); create table u (a text check (a <> {SET}))",
        "alter table t attach partition u default",
        "insert into t values ('x')",
    ),
]


@with_oldest_and_newest
async def test_changed_object_is_noticed_without_the_periodic_check(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    owner = await connect()
    other = await connect()
    await owner.execute("select 1")
    get_catalog(pooled).due_s = math.inf
    for definitions, change, statement in CHANGES:
        install(shared_primary, definitions)
        await owner.execute("reset all")
        shared_primary.query("set search_path = state;" + change, "app")
        await owner.execute(statement.encode())
        assert (await fetch(other, TENANT), await fetch(owner, TENANT)) == ("", "a"), change


async def test_sweep_notices_changes_that_no_statement_names(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, HARMLESS)
    client = await connect()
    catalog = get_catalog(pooled)

    async def is_listed(expected: bool) -> bool:
        catalog.due_s = 0
        await client.execute("select 1")
        return (b"enter(" in catalog.hazards.risks) is expected

    assert await is_listed(False)
    shared_primary.query("set search_path = state;" + REPLACE, "app")
    await until(lambda: is_listed(True))
    shared_primary.query("drop function state.enter", "app")
    await until(lambda: is_listed(False))


SEQUENCES = "create sequence s; create table plain (); create table numbered (id serial);"


@with_oldest_and_newest
@pytest.mark.parametrize("is_first_use", [True, False])
async def test_transaction_reads_only_its_own_sequence_values(
    pooled: Cluster, shared_primary: Server, connect: Connect, is_first_use: bool
) -> None:
    install(shared_primary, SEQUENCES)
    client = await connect()
    other = await connect()
    numbered = "insert into numbered default values returning id"
    for earlier, (sql, *values), is_own in (
        ("select 1", ["select lastval()"], False),
        ("insert into plain default values returning 1", ["select lastval()"], False),
        ("table pg_sequences", ["select lastval()"], False),
        (numbered, ["select currval('s')"], False),
        (numbered, ["select currval(lower('S'))"], False),
        (numbered, ["select currval(%s)", "s"], False),
        (numbered, ["select lastval()"], True),
        (numbered, ["select currval('numbered_id_seq'::regclass)"], True),
        (numbered, ["select currval(%s)", "numbered_id_seq"], True),
        (numbered, ["select currval(pg_get_serial_sequence('numbered', 'id'))"], True),
    ):
        await other.execute("select nextval('s')")
        get_catalog(pooled).reads_sequences = not is_first_use
        await client.execute("begin")
        own = await fetch(client, earlier)
        if is_own:
            assert await fetch(client, sql, *values) == own, sql
        else:
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
                await fetch(client, sql, *values)
        await client.execute("rollback")


async def test_objects_and_pinned_sessions_read_only_their_own_sequence_values(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    readers = "create view v as select lastval(); create table t (a int default currval('s'));"
    install(shared_primary, SEQUENCES + readers + define("perform lastval()"))
    client = await connect()
    other = await connect()
    for sql in (b"select f()", b"table v", b"insert into t default values", b"do 'begin perform f(); end'"):
        for earlier in (b"select 1", b"begin; table plain", b"listen news"):
            await other.execute("select nextval('s')")
            await client.execute(earlier)
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
                await client.execute(sql)
            await client.execute("rollback; unlisten *")
        for own in (b"begin", b"select nextval('s')", sql, b"commit"):
            await client.execute(own)


async def test_query_that_ends_a_failed_block_reads_no_foreign_sequence_value(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, SEQUENCES)
    client = await connect()
    other = await connect()
    await other.execute("select nextval('s')")
    with pytest.raises(psycopg.errors.DivisionByZero):
        await client.execute("begin; select 1 / 0")
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        await client.execute("rollback; select lastval()")


async def test_cached_sequence_values_are_kept_while_nothing_reads_them(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, "create sequence s cache 100")
    for expected in (1, 2):
        client = await connect()
        async with client.transaction():
            assert await fetch(client, "select nextval('s')") == expected
