"""Keyed transactions commit at most once with every driver, wherever the connection is lost."""

import asyncio
import re
from typing import Any

import django.db
import psycopg
import pytest
from psycopg.rows import dict_row
from psycopg_pool import ConnectionPool
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from holdfast.core.pgwire import messages as m
from holdfast_client import (
    Database,
    DeadlineExceeded,
    KeyReused,
    OutcomeUnknown,
    Overloaded,
    RequestContext,
    RetryPolicy,
    SchemaMissing,
    Unavailable,
    UsageError,
    current_request,
    transactions,
)
from holdfast_client.connections import resolve
from tests.support.client.fixtures import (
    PATIENT_S,
    App,
    FaultyRelay,
    Observer,
    both_runners,
    every_driver,
    execute,
    insert,
    open_app,
)
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

BLOCK_COMMITS = """
CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER wait AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait();
SELECT pg_advisory_lock(1)
"""


def rejection(delay_ms: int = 1) -> m.ErrorReport:
    return m.error("53300", "the queue is full", detail=f"class=default retry_after_ms={delay_ms}")


@every_driver
async def test_key_commits_once_per_scope_and_is_bound_to_function_and_arguments(app: App, sql: Observer) -> None:
    order = app.transaction()
    first = await app.call(order.run, "tea", key="k", scope=1)
    second = await app.call(order.run, item="tea", key="k", scope="1")
    assert (first.value, first.repeated, second.value, second.repeated) == ({"id": 1}, False, {"id": 1}, True)
    assert re.fullmatch(r"1:\w+/\w+", await app.call(lambda: first.position))
    row = sql("SELECT k::text FROM holdfast_client.keys k")
    for function, item in ((order, "coffee"), (app.transaction(name="refund"), "tea")):
        with pytest.raises(KeyReused, match="'k' was already used"):
            await app.call(function.run, item, key="k", scope=1)
    assert (sql.orders, sql("SELECT k::text FROM holdfast_client.keys k")) == (1, row)
    assert await app.call(order, "tea", key="k", scope=2) == {"id": 2}
    assert await app.call(order, "tea") != await app.call(order, "tea")
    outcome = await app.call(app.db.outcome, "k", scope=1)
    assert (outcome.status, outcome.value) == ("committed", {"id": 1})
    assert (await app.call(app.db.outcome, "k", scope=3)).status == "unknown"


@pytest.mark.parametrize("driver", ["psycopg-async"])
async def test_functions_with_the_same_name_do_not_share_a_result(app: App) -> None:
    def define(module: str, qualified_name: str) -> Any:
        async def create(tx: Any) -> str:
            return module

        create.__module__, create.__qualname__ = module, qualified_name
        return app.transaction(create)

    assert [await define("orders", "create")(key="k", scope="") for _ in range(2)] == ["orders"] * 2
    for other in (define("refunds", "create"), define("orders", "Refund.create")):
        with pytest.raises(KeyReused):
            await other(key="k", scope="")


@every_driver
async def test_transaction_commits_once_whatever_happens_to_a_statement(
    app: App, sql: Observer, relay: FaultyRelay
) -> None:
    order = app.transaction()
    cases: list[tuple[str, m.ErrorReport | str, bool, int, bool]] = [
        # trigger, response, whether the server receives the statement, attempts, repeated
        ("BEGIN", "cut", False, 2, False),
        ("INSERT INTO orders", "cut", True, 2, False),
        ("COMMIT", "cut", False, 2, False),
        ("COMMIT", "cut", True, 2, True),
        ("COMMIT", m.error("08007", "unknown"), False, 2, False),
        ("COMMIT", m.error("08007", "unknown"), True, 2, True),
        ("COMMIT", m.fatal("57P01", "shutting down"), True, 2, True),
        ("COMMIT", m.error("VC001", "committed"), True, 1, False),
        ("COMMIT", m.error("40001", "rolled back"), False, 2, False),
        ("COMMIT", m.error("57P01", "server lost"), False, 2, False),
        ("BEGIN", rejection(), False, 2, False),
    ]
    for count, (trigger, response, is_delivered, attempts, is_repeated) in enumerate(cases, 1):
        await app.call(order, "connect")
        before = app.db.stats.attempts
        relay.add(trigger, response, is_delivered=is_delivered)
        done = await app.call(order.run, f"item {count}")
        assert (app.db.stats.attempts - before, done.repeated) == (attempts, is_repeated), (trigger, response)
        assert sql(f"SELECT array_agg(id) FROM orders WHERE item = 'item {count}'") == [done.value["id"]]


@every_driver
async def test_retry_and_duplicate_wait_for_a_commit_that_is_still_running(
    app: App, sql: Observer, relay: FaultyRelay
) -> None:
    sql(BLOCK_COMMITS)
    order = app.transaction()
    first = asyncio.create_task(app.call(order.run, "tea", key="k", scope=""))
    await sql.wait_for_locks(1)
    relay.sever()
    duplicate = asyncio.create_task(app.call(order.run, "tea", key="k", scope=""))
    await sql.wait_for_locks(3)
    sql("SELECT pg_advisory_unlock(1)")
    assert [(done.value, done.repeated) for done in (await first, await duplicate)] == [({"id": 1}, True)] * 2
    assert sql("SELECT last_value FROM orders_id_seq") == 1
    assert sql("SELECT repeats FROM holdfast_client.keys") == 2, "each duplicate writes, to wait for the quorum"


@every_driver
async def test_errors_keep_their_class_and_leave_no_key(app: App, sql: Observer, relay: FaultyRelay) -> None:
    async def fail(tx: Any, how: str) -> Any:
        await insert(tx, how)
        if how == "application":
            raise TimeoutError
        if how == "result":
            return object()
        try:
            await execute(tx, "SELECT 1 / 0")
        except app.errors.DataError:
            if how == "driver":
                raise
        return None

    expected = {"application": TimeoutError, "result": TypeError, "driver": app.errors.DataError}
    for how, error in (expected | {"hidden": app.errors.InternalError}).items():
        with pytest.raises(error):
            await app.call(app.transaction(fail), how, key="k", scope="")
    with pytest.raises(app.errors.InternalError):
        await app.call(app.transaction(fail, idempotent=True), "hidden")
    assert (sql.orders, sql("SELECT count(*) FROM holdfast_client.keys"), app.db.stats.attempts) == (0, 0, 5)

    app.configure(retry=RetryPolicy(max_attempts=1))
    relay.add("BEGIN")
    with pytest.raises(app.errors.OperationalError):
        await app.call(app.transaction(), "tea")


@every_driver
async def test_function_cannot_end_its_transaction_or_begin_another(app: App, sql: Observer) -> None:
    order = app.transaction()

    async def misbehave(tx: Any, how: str) -> None:
        await insert(tx, how)
        await resolve({"commit": tx.commit, "nest": lambda: order("tea"), "sql": lambda: execute(tx, "ABORT")}[how]())

    for how in ("commit", "nest", "sql"):
        with pytest.raises((UsageError, app.errors.ProgrammingError)):
            await app.call(app.transaction(misbehave), how, key="k", scope="")
    assert sql.orders == 0
    assert not (await app.call(order.run, "tea", key="k", scope="")).repeated


@both_runners
async def test_deadline_ends_a_blocked_attempt_and_says_whether_it_may_have_committed(app: App, sql: Observer) -> None:
    order = app.transaction()
    with sql.connection.transaction():
        sql("LOCK orders")
        with pytest.raises((DeadlineExceeded, Overloaded)):  # the latter if no connection was open in time
            await app.call(app.transaction(deadline=0.1), "tea")
    await asyncio.to_thread(sql, BLOCK_COMMITS)
    error, deadline_s = None, 0.1
    while not isinstance(error, OutcomeUnknown):  # a loaded machine may not reach COMMIT in time
        with pytest.raises((OutcomeUnknown, DeadlineExceeded, Overloaded)) as raised:
            await app.call(app.transaction(deadline=deadline_s), "tea")
        error, deadline_s = raised.value, 2 * deadline_s
    sql("SELECT pg_advisory_unlock(1)")
    await app.call(order, "tea", key=error.key, scope="")
    assert sql.orders == 1


@pytest.mark.extended
@every_driver
async def test_deadline_holds_if_the_server_never_answers(app: App, sql: Observer, relay: FaultyRelay) -> None:
    await app.call(app.transaction(), "connect")
    relay.add("COMMIT", "hang", is_delivered=True)
    with pytest.raises(OutcomeUnknown) as raised:
        await app.call(app.transaction(deadline=2), "tea")
    assert (await app.call(app.transaction().run, "tea", key=raised.value.key, scope="")).repeated


@both_runners
async def test_doubt_outlasts_other_errors_until_the_key_decides(app: App, sql: Observer, relay: FaultyRelay) -> None:
    relay.add("COMMIT", is_delivered=True)
    relay.add("BEGIN", m.error("53300", "no hint"))
    assert (await app.call(app.transaction().run, "tea")).repeated
    relay.add("COMMIT", is_delivered=True)
    relay.add("BEGIN", m.error("53100", "disk full"))
    with pytest.raises(OutcomeUnknown):
        await app.call(app.transaction(), "tea")

    async def sell_out(tx: Any) -> None:
        if not relay.faults:
            raise LookupError

    relay.add("COMMIT")
    with pytest.raises(LookupError):
        await app.call(app.transaction(sell_out))


@both_runners
async def test_overload_retries_stop_at_the_deadline_and_the_budget(app: App, relay: FaultyRelay) -> None:
    order = app.transaction()
    relay.add("BEGIN", rejection(2000 * PATIENT_S))
    with pytest.raises(Overloaded) as raised:
        await app.call(order, "tea")
    assert (raised.value.retry_after, app.db.stats.attempts) == (2 * PATIENT_S, 1)
    assert isinstance(raised.value.__cause__, app.errors.OperationalError)
    app.configure(retry=RetryPolicy(budget_ratio=0))
    relay.add("BEGIN", rejection())
    with pytest.raises(Overloaded):
        await app.call(app.transaction(), "tea")
    assert (app.db.stats.attempts, app.db.stats.budget_denials) == (1, 1)


@pytest.mark.parametrize("driver", ["psycopg-async", "sqlalchemy-async"])
async def test_cancellation_at_any_point_leaks_no_connection_and_duplicates_nothing(
    driver: str, dsn: str, sql: Observer
) -> None:
    async with open_app(driver, dsn, size=1) as app:
        order = app.transaction()
        steps = [0, 1, 2, 3, 5, 8, 13, 21, 34, 55, 89, 144]
        for count in steps:
            await order("connect")
            task = asyncio.create_task(order("tea", key=str(count), scope=""))
            for _ in range(count):
                await asyncio.sleep(0)
            while task.cancel():  # noqa: ASYNC110  # repeatedly, like a cancel scope of AnyIO
                await asyncio.sleep(0)
            await order("tea", key=str(count), scope="")
        assert sql("SELECT count(*) FROM orders WHERE item = 'tea'") == len(steps)


@every_driver
async def test_keyed_transaction_adds_two_statements(
    driver: str, dsn: str, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The count includes the check of a lease and the deletion of expired keys."""
    monkeypatch.setattr(transactions, "PURGE_PROBABILITY", 1)
    log = shared_primary.home / "n1.log"
    async with open_app(driver, f"{dsn} options=-clog_statement=all", size=1) as app:
        async with app.lease("job", ttl=PATIENT_S) as lease:
            offset = log.stat().st_size
            await app.call(app.transaction(), "tea", key="k", scope="", fence=lease)
            statements = re.findall(r"LOG:  (?:statement|execute [^:]+): (\w+)", log.read_bytes()[offset:].decode())
        assert statements == ["BEGIN", "INSERT", "INSERT", "WITH", "COMMIT"]


@both_runners
async def test_expired_keys_can_be_reused_and_are_deleted(
    app: App, sql: Observer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "PURGE_PROBABILITY", 0)
    order = app.transaction()
    await app.call(order, "tea", key="k", scope="")
    sql("INSERT INTO holdfast_client.keys SELECT '', n, '', '1', 0, now() FROM generate_series(1, 600) n")
    sql("UPDATE holdfast_client.keys SET expires_at = now()")
    monkeypatch.setattr(transactions, "PURGE_PROBABILITY", 1)
    assert await app.call(order, "coffee", key="k", scope="") == {"id": 2}
    assert await app.call(app.db.clean_up) == 600 - 256
    assert await app.call(order, "coffee", key="k", scope="") == {"id": 2}


@both_runners
async def test_empty_results_are_stored_like_any_other(app: App) -> None:
    values: list[Any] = [None, 0, False, "", [], {"b": "\0ü", "a": 1.5}]

    async def pick(tx: Any, index: int, now: object) -> Any:
        return values[index]

    function = app.transaction(pick, ignore=["now"])
    for index, value in enumerate(values):
        for is_repeated in (False, True):
            done = await app.call(function.run, index, object(), key=str(index), scope="")
            assert (repr(done.value), done.repeated) == (repr(value), is_repeated)


@both_runners
async def test_argument_that_a_retry_would_find_exhausted_is_rejected(app: App) -> None:
    async def count(tx: Any, items: Any) -> int:
        return len(list(items))

    for function in (
        app.transaction(count, idempotent=True),
        app.transaction(count, ignore=["items"]),
        app.query(count),
    ):
        with pytest.raises(TypeError, match="as a list"):
            await app.call(function, iter("ab"))
        with pytest.raises(TypeError, match="as a list"):
            await app.call(function, items=(item for item in "ab"))
    assert app.db.stats.attempts == 0


@both_runners
async def test_missing_schema_is_named_and_can_be_installed_concurrently(app: App, sql: Observer) -> None:
    sql("DROP SCHEMA holdfast_client CASCADE")
    with pytest.raises(SchemaMissing, match=r"install\(\)"):
        await app.call(app.transaction(), "tea")
    await asyncio.gather(app.call(app.db.install), app.call(app.db.install))
    await app.call(app.transaction(), "tea")
    sql("DROP TABLE orders")
    with pytest.raises(app.errors.ProgrammingError):
        await app.call(app.transaction(), "tea")


@both_runners
async def test_request_supplies_a_key_for_each_step(app: App, sql: Observer, relay: FaultyRelay) -> None:
    app.configure(retry=RetryPolicy(max_attempts=1))
    order = app.transaction()
    relay.add("COMMIT", is_delivered=True)
    for is_first in (True, False):
        current_request.set(request := RequestContext("k", "customer"))
        if is_first:
            with pytest.raises(OutcomeUnknown):
                await app.call(order, "tea", step="a")
            assert request.position == "primary"
        assert [await app.call(order, "tea", step=step) for step in "ab"] == [{"id": 1}, {"id": 2}]
        assert request.repeated
        assert str(request.position).startswith("1:")
    assert sql.orders == 2


@both_runners
async def test_repeated_request_that_skips_a_step_does_not_repeat_another(app: App, sql: Observer) -> None:
    order = app.transaction()
    for steps in (["account", "charge"], ["charge"], ["charge", "account"]):
        current_request.set(RequestContext("k"))
        for step in steps:
            await app.call(order, step, scope="customer", step=step)
    with pytest.raises(UsageError, match="already run step"):
        await app.call(order, "charge", scope="customer", step="charge")
    for missing, options in (("step", {"scope": "customer"}), ("scope", {"step": "a"}), ("scope", {"key": "own"})):
        with pytest.raises(UsageError, match=f"has no {missing}"):
            await app.call(order, "charge", **options)
    assert sql.orders == 2


async def test_serializable_transactions_with_different_keys_do_not_conflict(dsn: str) -> None:
    async with open_app("psycopg-async", f"{dsn} options=-cdefault_transaction_isolation=serializable") as app:
        barrier = asyncio.Barrier(2)

        async def meet(tx: Any) -> None:
            await barrier.wait()

        app.configure(retry=RetryPolicy(max_attempts=1))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(transactions, "PURGE_PROBABILITY", 0)
            await asyncio.gather(app.transaction(meet)(), app.transaction(meet)())


@pytest.mark.parametrize("driver", ["psycopg-async"])
async def test_connection_factories_do_not_affect_the_library(app: App) -> None:
    async def customize(tx: Any) -> None:
        tx.row_factory, tx.cursor_factory = dict_row, psycopg.AsyncRawCursor

    for _ in range(3):
        await app.transaction(customize)(key="k", scope="")


class Base(DeclarativeBase):
    pass


class Product(Base):
    __tablename__ = "products"
    id: Mapped[int] = mapped_column(primary_key=True)
    stock: Mapped[int]
    version: Mapped[int] = mapped_column()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


@pytest.mark.parametrize("driver", ["sqlalchemy", "sqlalchemy-async"])
async def test_orm_update_of_a_stale_version_is_retried(app: App, sql: Observer) -> None:
    sql("CREATE TABLE products AS SELECT 1 AS id, 10 AS stock, 1 AS version")

    async def sell(session: Any) -> None:
        product = await resolve(session.get(Product, 1))
        sql("UPDATE products SET stock = 20, version = 2 WHERE version = 1")
        product.stock -= 1

    await app.call(app.transaction(sell))
    product = await app.within(app.db.read(), lambda session: session.get(Product, 1))
    assert (product.stock, app.db.stats.attempts) == (19, 3)


@pytest.mark.parametrize("driver", ["django"])
async def test_django_runs_from_async_code_but_not_inside_atomic(app: App, sql: Observer, relay: FaultyRelay) -> None:
    from asgiref.sync import sync_to_async

    hooks: list[int] = []

    async def place(tx: Any) -> Any:
        tx.on_commit(lambda: hooks.append(1))
        return await insert(tx, "tea")

    order = app.transaction(place)
    relay.add("COMMIT")
    try:
        done = await order.arun(key="k", scope="")
    finally:
        await sync_to_async(django.db.connections.close_all)()
    assert (done.position[:2], sql.orders, hooks) == ("1:", 1, [1])
    with pytest.raises(UsageError, match="ATOMIC_REQUESTS"):
        await app.within(django.db.transaction.atomic(app.source), lambda _: order())


@pytest.mark.parametrize("driver", ["django"])
async def test_error_of_a_commit_hook_is_not_taken_for_a_failed_commit(
    app: App, sql: Observer, relay: FaultyRelay
) -> None:
    async def place(tx: Any) -> Any:
        tx.on_commit(lambda: tx.cursor().execute("SELECT 'hook'"))
        return await insert(tx, "tea")

    relay.add("hook", m.error("53300", "no hint"))
    with pytest.raises(app.errors.OperationalError):
        await app.call(app.transaction(place))
    assert sql.orders == 1


def test_error_names_the_log_of_a_pool_that_cannot_log_in(dsn: str) -> None:
    with ConnectionPool(f"{dsn} user=other password=wrong", min_size=1) as pool:
        query = Database(pool).query(deadline=0.1)(lambda connection: None)
        with pytest.raises(Unavailable, match=r"got no (pooled )?connection.*password.*psycopg\.pool"):
            query()


async def test_wrong_password_is_not_retried(dsn: str) -> None:
    async with open_app("sqlalchemy-async", f"{dsn} user=other password=wrong") as app:
        with pytest.raises(app.errors.OperationalError, match="password"):
            await app.transaction()("tea")
