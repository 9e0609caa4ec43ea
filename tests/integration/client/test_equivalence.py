"""A function has the same effect in the library's wrappers as in its driver's own transaction block."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import django.db.transaction
import pytest
from django.db import models
from django.db.backends.signals import connection_created
from psycopg_pool import ConnectionPool
from sqlalchemy import event
from sqlalchemy.orm import Session

from holdfast_client import STALE_OK, Database, KeyReused, UsageError
from holdfast_client.connections import resolve
from holdfast_client.runner import complete
from tests.support.client.fixtures import App, FaultyRelay, Observer, every_driver, execute, insert, open_app

pytestmark = pytest.mark.live

with_sqlalchemy = pytest.mark.parametrize("driver", ["sqlalchemy", "sqlalchemy-async"])
SERIALIZABLE = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"
ISOLATION = "SHOW transaction_isolation"
NOTES = "SELECT string_agg(tenant, ',' ORDER BY tenant) FROM notes"


async def run_plain(app: App, body: Callable[[Any], Any]) -> Any:
    if app.driver == "django":
        return await app.within(
            django.db.transaction.atomic(app.source), lambda _: body(django.db.connections[app.source])
        )
    return await app.within(app.source.begin() if "sqlalchemy" in app.driver else app.source.connection(), body)


async def check_same(app: App, body: Callable[[Any], Any], expected: object) -> None:
    """Run `body` without the library, in each wrapper, and without it again."""
    assert await run_plain(app, body) == expected
    keyed = app.transaction(body)
    for wrapped in (keyed, keyed, app.transaction(body, idempotent=True), app.query(body)):
        assert await app.call(wrapped) == expected
    for after in (None, STALE_OK, "1:0/1"):
        assert await app.within(app.db.read(after=after, deadline=300), body) == expected
    assert await run_plain(app, body) == expected


def script(*statements: str) -> Callable[[Any], Any]:
    async def run(tx: Any) -> Any:
        return [await execute(tx, statement) for statement in statements][-1]

    return run


def get_session_class(app: App) -> Any:
    """Return the target for the session events of this application only."""
    if not app.is_async:
        return app.source
    return app.source.kw.setdefault("sync_session_class", type("OwnSession", (Session,), {}))


@pytest.fixture
def tenants(sql: Observer) -> Iterator[None]:
    sql("""CREATE ROLE tenant_a; GRANT USAGE ON SCHEMA public TO tenant_a;
        CREATE TABLE notes AS SELECT unnest(ARRAY['tenant_a', 'tenant_b']) AS tenant; GRANT ALL ON notes TO tenant_a;
        ALTER TABLE notes ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON notes USING (tenant = current_user)""")
    yield
    sql("DROP OWNED BY tenant_a; DROP ROLE tenant_a")


@every_driver
async def test_transaction_state_applies_and_does_not_leak(driver: str, dsn: str, tenants: None) -> None:
    async with open_app(driver, dsn, size=1) as app:
        await check_same(app, script("SET LOCAL ROLE tenant_a", NOTES), "tenant_a")
        await check_same(app, script(SERIALIZABLE, ISOLATION), "serializable")
        await check_same(app, script("SELECT set_config('app.tenant', 'a', true)", "SHOW app.tenant"), "a")
        await check_same(app, script("SAVEPOINT a", "DECLARE c CURSOR FOR SELECT 7", "FETCH c"), 7)
        assert await run_plain(app, script("INSERT INTO orders DEFAULT VALUES", ISOLATION)) == "read committed"


@with_sqlalchemy
async def test_session_event_selects_the_tenant(app: App, tenants: None) -> None:
    @event.listens_for(get_session_class(app), "after_begin")
    def select_tenant(session: Any, transaction: Any, connection: Any) -> None:
        connection.exec_driver_sql(f"SET LOCAL ROLE {session.info['tenant']}")

    async def list_notes(session: Any) -> Any:
        session.info["tenant"] = "tenant_a"
        return await execute(session, NOTES)

    await check_same(app, list_notes, "tenant_a")


@pytest.mark.parametrize("driver", ["sqlalchemy"])
async def test_setting_from_a_checkout_event_applies(app: App, tenants: None) -> None:
    event.listen(app.source.kw["bind"], "checkout", lambda raw, *_: raw.execute("SET LOCAL app.tenant = a"))
    await check_same(app, script(SERIALIZABLE, "SHOW app.tenant"), "a")


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_transaction_that_the_check_of_a_pool_has_begun_is_committed(app: App, dsn: str, sql: Observer) -> None:
    def set_tenant(raw: Any) -> None:
        raw.execute("SET LOCAL app.tenant = a")

    def write(tx: Any) -> None:
        tx.execute("CREATE TABLE checked AS SELECT current_setting('app.tenant')")

    def call() -> None:
        with ConnectionPool(dsn, min_size=1, check=set_tenant, open=False) as pool:
            Database(pool).transaction(deadline=300)(write)()

    await asyncio.to_thread(call)
    assert await run_plain(app, script("TABLE checked")) == "a"
    sql("DROP TABLE checked")


@with_sqlalchemy
async def test_isolation_level_of_the_session_or_engine_applies(app: App) -> None:
    async def choose(session: Any) -> Any:
        with contextlib.suppress(Exception):
            await resolve(session.connection(execution_options={"isolation_level": "SERIALIZABLE"}))
        return await execute(session, ISOLATION)

    await check_same(app, choose, "serializable")
    await check_same(app, script(ISOLATION), "read committed")
    app.source.configure(bind=app.source.kw["bind"].execution_options(isolation_level="REPEATABLE READ"))
    await check_same(app, script(ISOLATION), "repeatable read")


@with_sqlalchemy
@pytest.mark.parametrize("statement", ["SELECT 1", "SELECT 1 / 0"])
async def test_session_events_are_the_same(app: App, statement: str) -> None:
    seen: list[str] = []
    for name in ("after_begin", "before_commit", "after_commit", "after_rollback", "after_transaction_end"):
        event.listen(get_session_class(app), name, lambda *_, name=name: seen.append(name))
    with contextlib.suppress(app.errors.DataError):
        await run_plain(app, script(statement))
    expected = seen.copy()
    seen.clear()
    with contextlib.suppress(app.errors.DataError):
        await app.call(app.transaction(script(statement)))
    assert seen == expected


@pytest.mark.parametrize("driver", ["sqlalchemy"])
async def test_savepoint_of_a_session_is_not_taken_for_a_commit(app: App) -> None:
    async def nest(session: Any) -> Any:
        with contextlib.suppress(app.errors.DataError), session.begin_nested():
            await execute(session, "SELECT 1 / 0")
        with session.begin_nested():
            return await execute(session, "SELECT 1")

    await check_same(app, nest, 1)


@with_sqlalchemy
async def test_error_of_a_commit_event_reaches_the_caller(app: App, sql: Observer) -> None:
    event.listen(get_session_class(app), "after_commit", lambda _: sql("DO 'BEGIN RAISE serialization_failure; END'"))
    with pytest.raises(Exception, match="serialization_failure"):
        await app.call(app.transaction(), "tea")
    assert sql.orders == 1


@pytest.mark.parametrize("driver", ["sqlalchemy"])
async def test_work_outside_the_transaction_is_refused(app: App, sql: Observer) -> None:
    async def autocommit(session: Any) -> None:
        session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
        await insert(session, "tea")

    async def route(session: Any) -> None:
        session.get_bind = lambda **_: app.source.kw["bind"].execution_options(shard=2)
        await insert(session, "tea")

    for body in (autocommit, route, script(SERIALIZABLE, "ABORT", "INSERT INTO orders DEFAULT VALUES")):
        with pytest.raises(UsageError):
            await app.call(app.transaction(body))
    assert sql.orders == 0


async def test_snapshot_begins_at_the_first_query_of_the_function(dsn: str, sql: Observer) -> None:
    async def find_latest(tx: Any) -> Any:
        latest = sql("INSERT INTO orders DEFAULT VALUES RETURNING id")
        return await execute(tx, "SELECT max(id) FROM orders") == latest

    async with open_app("psycopg-async", f"{dsn} options=-cdefault_transaction_isolation=serializable") as app:
        await check_same(app, find_latest, True)


@pytest.mark.parametrize("driver", ["sqlalchemy-async"])
@pytest.mark.parametrize("keys", [None, "ab", "aa"])
async def test_serializable_withdrawals_do_not_overdraw(app: App, sql: Observer, keys: str | None) -> None:
    sql("CREATE TABLE balance AS SELECT 100 AS amount")
    readers: list[Any] = []
    both_have_read = asyncio.Event()

    async def withdraw(session: Any) -> bool:
        await session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
        if await execute(session, "SELECT sum(amount) FROM balance") < 80:
            return False
        readers.append(session)
        if len(readers) == 2:
            both_have_read.set()
        await both_have_read.wait()
        await execute(session, "INSERT INTO balance VALUES (-80)")
        return True

    if keys is None:
        await asyncio.gather(run_plain(app, withdraw), run_plain(app, withdraw), return_exceptions=True)
    else:
        results = await asyncio.gather(*(app.transaction(withdraw)(key=key, scope=1) for key in keys))
        assert sorted(results) == [keys == "aa", True]
    assert sql("SELECT sum(amount) FROM balance") == 20


@every_driver
async def test_serializable_function_commits_once_if_its_commit_is_lost(
    app: App, sql: Observer, relay: FaultyRelay
) -> None:
    order = app.transaction(script(SERIALIZABLE, "INSERT INTO orders DEFAULT VALUES"))
    for is_delivered in (True, False):
        relay.add("COMMIT", is_delivered=is_delivered)
        assert (await app.call(order.run)).repeated is is_delivered
    assert sql.orders == 2


@pytest.mark.parametrize("driver", ["psycopg", "psycopg-async"])
async def test_method_receives_its_instance_which_is_part_of_the_key(app: App) -> None:
    class Account:
        def __init__(self, number: int) -> None:
            self.number = number

        async def plain(self, tx: Any, note: object = None) -> Any:
            return await execute(tx, f"SELECT {self.number}")

        keyed = app.transaction(plain)
        query = app.query(plain)

    assert await run_plain(app, Account(1).plain) == await app.call(Account(1).query) == 1
    assert await app.call(Account(1).keyed, object()) == await app.call(Account(1).keyed, key="k", scope=1) == 1
    with pytest.raises(KeyReused):
        await app.call(Account(2).keyed, key="k", scope=1)


@pytest.mark.parametrize("driver", ["psycopg-async"])
async def test_function_that_has_changed_an_argument_is_not_repeated(
    app: App, sql: Observer, relay: FaultyRelay
) -> None:
    async def consume(tx: Any, cart: Any) -> None:
        await insert(tx, getattr(cart, "items", cart).pop())

    for cart in (["tea", "milk"], SimpleNamespace(items=["tea", "milk"], owner=object())):
        relay.add("COMMIT")
        with pytest.raises(UsageError, match="has changed"):
            await app.transaction(consume)(cart)
    assert sql.orders == 0


@pytest.mark.parametrize("driver", ["django"])
async def test_function_that_has_changed_a_nested_model_is_not_repeated(app: App, relay: FaultyRelay) -> None:
    class Account(models.Model):  # type: ignore[misc]
        balance = models.IntegerField(default=100)
        payer = models.ForeignKey("self", models.CASCADE, null=True)

        class Meta:
            app_label = "equivalence"

    async def charge(tx: Any, argument: Any) -> None:
        account.balance -= 10

    account = Account()
    account.payer = account
    for argument in ([account], {"from": account}, Account(payer=account), SimpleNamespace(accounts=[account])):
        relay.add("COMMIT")
        with pytest.raises(UsageError, match="balance has changed"):
            await app.call(app.transaction(charge), argument)
        relay.add("COMMIT")
        await app.call(app.transaction(lambda tx, _: execute(tx, "SELECT 1")), argument)
    relay.add("COMMIT")
    with pytest.raises(UsageError, match="accounts has changed"):
        await app.call(app.transaction(lambda tx, accounts: resolve(accounts.append(account))), [account])


@pytest.mark.parametrize("setting", ["SET ROLE tenant_a", "SELECT set_config('role', 'tenant_a', false)"])
async def test_function_is_not_repeated_without_the_settings_of_its_django_connection(
    dsn: str, relay: FaultyRelay, tenants: None, setting: str
) -> None:
    def select_tenant(connection: Any, **_: Any) -> None:
        complete(execute(connection, setting))

    async with open_app("django", dsn, size=1) as app:
        for wrapped in (app.query(script(NOTES)), app.transaction(script(NOTES), idempotent=True)):
            await run_plain(app, script(setting))
            relay.add("string_agg")
            with pytest.raises(UsageError, match="connection was lost"):
                await app.call(wrapped)
        connection_created.connect(select_tenant)
        try:
            await app.call(lambda: django.db.connections[app.source].close())
            assert await run_plain(app, script(NOTES)) == "tenant_a"
            relay.add("string_agg")
            assert await app.call(wrapped) == "tenant_a"
        finally:
            connection_created.disconnect(select_tenant)
