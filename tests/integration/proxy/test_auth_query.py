"""Authentication of users that are not in the users file (auth_query)."""

import asyncio
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from structlog.testing import capture_logs

from holdfast.core.model.errors import ConfigurationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.scram import derive_keys
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.net.limits import KEYS_PER_CACHED_USER_MAX
from holdfast.proxy.pool.users import KeysMissingError, UserRegistry
from tests.integration.proxy.test_login import RawClient, login_error
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server

DOCS = Path(__file__).parents[3] / "docs/admin/pooling.md"
AUTH_USER = "trusted"
"""A superuser that needs no password."""
COUNTED = "select rolname, rolpassword from pg_authid, nextval('auth_queries') where rolname = $1"
OTHER: dict[str, Any] = {"user": "other", "password": "other password", "dbname": "postgres"}

both_pool_modes = pytest.mark.parametrize("pooling", ["session", "transaction"])


@pytest.fixture
def counting(shared_primary: Server) -> Iterator[Server]:
    """Provide the shared primary with a sequence that counts authentication queries."""
    shared_primary.query("create sequence auth_queries")
    yield shared_primary
    shared_primary.query("drop sequence auth_queries")
    shared_primary.query("alter role other login valid until 'infinity' password 'other password'")


def count_auth_queries(server: Server) -> int:
    ((count,),) = server.query("select case when is_called then last_value else 0 end from auth_queries")
    return int(count)


async def begin_login(cluster: Cluster) -> RawClient:
    """Connect and send only the startup message."""
    client = await RawClient.open(cluster.write_port)
    client.writer.write(m.startup_message({"user": "other", "database": "postgres"}))
    return client


@pytest.mark.live
@both_pool_modes
async def test_documented_auth_function_authenticates_server_users(
    cluster: Cluster, shared_primary: Server, pooling: str
) -> None:
    (function,) = re.findall(r"```sql\n(.+?)```", DOCS.read_text(), re.DOTALL)
    shared_primary.query(function)
    try:
        await cluster.serve(shared_primary, 1)
        users = "auth_user 'its password'".replace("'", '"')
        query = "select * from login_of($1)"
        await cluster.start(users=users, auth_user="auth_user", auth_query=query, pool_mode=pooling)
        async with await cluster.connect() as client, await cluster.connect(read=True, **OTHER) as other:
            assert await fetch(client, "select current_user") == USER
            assert await fetch(other, "select current_user") == "other"
        wrong, unknown = await login_error(cluster, password="wrong"), await login_error(cluster, user="unknown")
        assert wrong.replace(USER, "unknown") == unknown
        assert "password authentication failed" in await login_error(cluster, user="postgres")
    finally:
        shared_primary.query("drop function login_of; drop role auth_user")


@pytest.mark.live
async def test_custom_authentication_query_ignores_a_hostile_search_path(
    cluster: Cluster, shared_primary: Server
) -> None:
    shared_primary.query(
        "create schema evil; create view evil.pg_shadow as select 'other'::name as usename, 'x' as passwd"
    )
    shared_primary.query(f"alter role {AUTH_USER} set search_path = evil, pg_catalog")
    try:
        await cluster.serve(shared_primary, 1)
        await cluster.start(auth_user=AUTH_USER, auth_query="select usename, passwd from pg_shadow where usename = $1")
        async with await cluster.connect(**OTHER, options="-c search_path=evil,pg_catalog") as client:
            assert await fetch(client, "select current_user") == "other"
    finally:
        shared_primary.query(f"alter role {AUTH_USER} reset search_path; drop schema evil cascade")


@pytest.mark.live
async def test_authentication_query_ignores_role_defaults(cluster: Cluster, shared_primary: Server) -> None:
    shared_primary.query(f"alter role {AUTH_USER} set role = other")
    try:
        await cluster.serve(shared_primary, 1)
        await cluster.start(auth_user=AUTH_USER)
        async with await cluster.connect(**OTHER) as client:
            assert await fetch(client, "select current_user") == "other"
    finally:
        shared_primary.query(f"alter role {AUTH_USER} reset role")


@pytest.mark.live
async def test_role_changes_apply_immediately_without_cache(cluster: Cluster, counting: Server) -> None:
    await cluster.serve(counting, 1)
    await cluster.start(auth_user=AUTH_USER, auth_cache_ttl_s=0)
    for change, password in (
        ("password 'second'", "second"),
        ("password 'third'", "third"),
        ("nologin", None),
        ("login", "third"),
        ("valid until '2001-01-01'", None),
        ("valid until 'infinity'", "third"),
        ("password null", None),
    ):
        await asyncio.to_thread(counting.query, f"alter role other {change}")
        if password is None:
            assert "password authentication failed" in await login_error(cluster, **OTHER | {"password": "third"})
        else:
            async with await cluster.connect(**{**OTHER, "password": password}) as client:
                assert await fetch(client, "select current_user") == "other"


@pytest.mark.live
async def test_session_must_reconnect_after_password_change(cluster: Cluster, counting: Server) -> None:
    """After any login with the new password, the user's remaining sessions work again."""
    await cluster.serve(counting, 1)
    proxy = await cluster.start(auth_user=AUTH_USER, auth_cache_ttl_s=0, pool_mode="transaction")
    async with await cluster.connect(**OTHER) as idle, await cluster.connect(**OTHER) as former:
        await asyncio.to_thread(counting.query, "alter role other password 'second'")
        proxy.endpoints[EndpointKind.WRITE].pools.close()
        with capture_logs() as logs, pytest.raises(psycopg.OperationalError, match="reconnect"):
            await former.execute("select 1")
        (log_entry,) = [entry for entry in logs if entry["event"] == "server.login_refused"]
        assert "reconnect" in log_entry["fix"]
        async with await cluster.connect(**{**OTHER, "password": "second"}) as newer:
            assert await fetch(newer, "select 1") == 1
        assert await fetch(idle, "select 1") == 1


@pytest.mark.live
async def test_concurrent_logins_share_one_auth_query(cluster: Cluster, counting: Server) -> None:
    proxy = await cluster.start(auth_user=AUTH_USER, auth_query=COUNTED)
    endpoint = proxy.endpoints[EndpointKind.WRITE]
    leaving = await begin_login(cluster)
    await until(lambda: endpoint.held_count == 1)
    coming = [asyncio.create_task(cluster.connect(**OTHER)) for _ in range(9)]
    (query,) = endpoint.auth_query._unsent.values()
    await until(lambda: len(proxy.clients) == query.waiter_count == 10 and endpoint.held_count == 1)
    await leaving.close()
    await until(lambda: len(proxy.clients) == 9)
    await cluster.serve(counting, 1)
    for client in await asyncio.gather(*coming):
        await client.close()
    assert await asyncio.to_thread(count_auth_queries, counting) == 1
    async with await cluster.connect(**OTHER), await cluster.connect():  # the second user is in the users file
        assert await asyncio.to_thread(count_auth_queries, counting) == 2


@pytest.mark.live
async def test_login_burst_shares_one_auth_query_on_responsive_server(
    cluster: Cluster, counting: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Older logins go first, so these must have the same age, however long it takes to open their connections.
    monkeypatch.setattr("holdfast.proxy.endpoint.login_throttle.time", SimpleNamespace(monotonic=lambda: 0.0))
    await cluster.serve(counting, 1)
    any_user_query = COUNTED.replace("rolpassword", "'a password'")
    proxy = await cluster.start(
        users="", auth_type="trust", auth_user=AUTH_USER, auth_query=any_user_query, pool_mode="transaction"
    )

    async def log_in(count: int) -> None:
        clients = [await RawClient.open(cluster.write_port) for _ in range(count)]
        await until(lambda: len(proxy.clients) == count)
        for client in clients:
            client.writer.write(m.startup_message({"user": AUTH_USER, "database": "postgres"}))
        for client in clients:
            await client.until_ready()
            await client.close()
        await until(lambda: not proxy.clients)

    await log_in(1)  # opens the connection for authentication queries
    await log_in(30)
    assert await asyncio.to_thread(count_auth_queries, counting) == 2


@pytest.mark.live
async def test_later_login_does_not_reuse_running_auth_query(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    held_up = "select rolname, rolpassword from pg_authid, pg_advisory_xact_lock_shared(7) where rolname = $1"
    await cluster.start(auth_user=AUTH_USER, auth_query=held_up, server_connect_timeout_ms=60_000)
    with shared_primary.session("postgres") as holding:
        holding.execute("select pg_advisory_lock(7)")
        coming = []
        for count in (1, 2):
            coming.append(asyncio.create_task(cluster.connect(**OTHER)))
            waiting = f"select count(*) = {count} from pg_locks where locktype = 'advisory' and not granted"
            await asyncio.to_thread(shared_primary.wait_for, waiting)
    for client in await asyncio.gather(*coming):
        await client.close()


@pytest.mark.live
async def test_auth_query_is_retried_if_its_backend_is_terminated(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    held_up = "select rolname, rolpassword from pg_authid, pg_advisory_xact_lock_shared(7) where rolname = $1"
    await cluster.start(auth_user=AUTH_USER, auth_query=held_up)
    waiting = "from pg_locks where locktype = 'advisory' and not granted"
    with shared_primary.session("postgres") as holding:
        holding.execute("select pg_advisory_lock(7)")
        coming = asyncio.create_task(cluster.connect(**OTHER))
        await asyncio.to_thread(shared_primary.wait_for, f"select count(*) = 1 {waiting}")
        ((process_id,),) = await asyncio.to_thread(shared_primary.query, f"select pid {waiting}")
        await asyncio.to_thread(shared_primary.query, f"select pg_terminate_backend({process_id})")
        await asyncio.to_thread(shared_primary.wait_for, f"select count(*) = 1 {waiting} and pid <> {process_id}")
    async with await coming as client:
        assert await fetch(client, "select current_user") == "other"


@pytest.mark.live
async def test_abandoned_auth_query_does_not_block_later_logins(cluster: Cluster, shared_primary: Server) -> None:
    proxy = await cluster.start(auth_user=AUTH_USER)
    endpoint = proxy.endpoints[EndpointKind.WRITE]
    leaving = await begin_login(cluster)
    await until(lambda: endpoint.held_count == 1)
    await leaving.close()
    await until(lambda: endpoint.held_count == 0 and not proxy.clients)
    await cluster.serve(shared_primary, 1)
    async with await cluster.connect(**OTHER) as client:
        assert await fetch(client, "select 1") == 1


@pytest.mark.live
@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"auth_query": "select 1 from nowhere where $1 = ''"}, 'relation "nowhere" does not exist'),
        ({"auth_query": "select rolname from pg_roles where rolname = $1"}, "returned 1 columns"),
        ({"auth_query": "select rolname, '' from pg_roles where $1 > ''"}, "rows for one user"),
        ({"auth_user": USER}, "permission denied"),
        ({"auth_user": "other"}, "could not log in to the server"),
        ({"auth_dbname": "absent"}, 'database "absent" does not exist'),
    ],
)
async def test_auth_query_failure_is_logged_once(
    cluster: Cluster, shared_primary: Server, settings: dict[str, Any], reason: str
) -> None:
    await cluster.serve(shared_primary, 1)
    with capture_logs() as logs:
        await cluster.start(**{"auth_user": AUTH_USER, **settings})
        for user in ("other", "postgres"):
            assert "could not run authentication query" in await login_error(cluster, user=user)
    (log_entry,) = [entry for entry in logs if entry["event"] == "auth_query.failed"]
    assert reason in log_entry["reason"]
    async with await cluster.connect() as client:
        assert await fetch(client, "select 1") == 1


@pytest.mark.live
async def test_cached_user_logs_in_when_auth_query_hangs(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(auth_user=AUTH_USER, server_connect_timeout_ms=1000)
    async with await cluster.connect(**OTHER):
        pass
    slow = "select rolname, rolpassword from pg_authid, pg_sleep(60) where rolname = $1"
    proxy.configure(cluster.settings(auth_user=AUTH_USER, auth_query=slow))
    async with await cluster.connect(**OTHER) as client:
        assert await fetch(client, "select current_user") == "other"
    proxy.configure(cluster.settings(auth_user=AUTH_USER, auth_query=slow, auth_cache_ttl_s=0, hold_timeout_ms=500))
    assert "no primary could be reached within 500 ms" in await login_error(cluster, **OTHER)
    proxy.configure(cluster.settings())
    assert "password authentication failed" in await login_error(cluster, **OTHER)


@pytest.mark.live
async def test_cached_user_logs_in_during_failover(pair: Pair) -> None:
    cluster, settings = pair.cluster, pair.cluster.settings(auth_user=AUTH_USER, pool_mode="transaction")
    pair.proxy.configure(settings)
    async with await cluster.connect(**OTHER) as client:
        assert await fetch(client, "select current_user") == "other"
        await pair.lose_primary()
        async with await cluster.connect(**OTHER) as second:
            assert "password authentication failed" in await login_error(cluster, **OTHER | {"password": "wrong"})
            unknown_login = asyncio.create_task(cluster.connect(user=AUTH_USER + "s", dbname="postgres"))
            known = [asyncio.create_task(fetch(each, "select current_user")) for each in (client, second)]
            await pair.wait_until_held(3)
            await pair.promote()
            assert await asyncio.gather(*known) == ["other", "other"]
            with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
                await unknown_login


@pytest.mark.live
async def test_auth_query_on_stalled_primary_is_retried_on_new_primary(pair: Pair) -> None:
    cluster = pair.cluster
    pair.proxy.configure(cluster.settings(auth_user=AUTH_USER, auth_cache_ttl_s=0))
    async with await cluster.connect(**OTHER):
        pass
    (pool,) = pair.proxy.endpoints[EndpointKind.WRITE].pools
    (auth_connection,) = pool.idle
    os.kill(auth_connection.process_id, signal.SIGSTOP)
    coming = asyncio.create_task(cluster.connect(**OTHER))
    await until(lambda: not pool.idle)
    await cluster.open_epoch()
    await pair.promote()
    async with await coming as client:
        assert await fetch(client, "select current_user") == "other"


SECRET = derive_keys("first", b"0123456789abcdef", 2)


async def test_keys_are_kept_while_a_session_references_them() -> None:
    users = UserRegistry.parse("")
    users.update_queried_user("app", SECRET.to_secret().to_stored())
    session = users.find_valid_user("app")
    users.add_keys("app", SECRET)
    users.clear_cache()
    assert not users.get_secret("app")[1]
    assert await users.get_keys("app", SECRET.salt, SECRET.iterations) == SECRET
    del session
    with pytest.raises(KeysMissingError):
        await users.get_keys("app", SECRET.salt, SECRET.iterations)


async def test_number_of_cached_keys_per_user_is_bounded() -> None:
    users = UserRegistry.parse("")
    made = [derive_keys(str(number), bytes((number,)) * 16, 1) for number in range(KEYS_PER_CACHED_USER_MAX + 1)]
    for keys in made:
        users.update_queried_user("app", keys.to_secret().to_stored())
        users.add_keys("app", keys)
    assert [await users.get_keys("app", keys.salt, 1) for keys in made[1:]] == made[1:]
    with pytest.raises(KeysMissingError, match="has changed"):
        await users.get_keys("app", made[0].salt, 1)


def test_secret_expires_at_valid_until() -> None:
    users = UserRegistry.parse("")
    for until_s, is_valid in ((time.time() + 60, True), (time.time() - 60, False)):
        users.update_queried_user("app", SECRET.to_secret().to_stored(), until_s)
        assert users.get_secret("app")[1] is is_valid


def test_unsupported_secret_invalidates_cached_user() -> None:
    users = UserRegistry.parse("")
    users.update_queried_user("app", "a password")
    with pytest.raises(ConfigurationError, match="password of role 'app': md5 secrets are not supported"):
        users.update_queried_user("app", "md5" + "0" * 32)
    assert not users.get_secret("app")[1]


def test_mock_salt_is_identical_across_proxies() -> None:
    """Otherwise a restart would reveal which user names do not exist."""
    text = f'auth_user "{PASSWORD}"\n'
    salts = set()
    for more in ("", "second x"):
        users = UserRegistry.parse(text + more)
        users.seed_mock_auth("auth_user")
        users.update_queried_user("plain", "a password")
        salts.add(tuple(users.get_secret(name)[0].salt for name in ("unknown", "plain", "auth_user")))
    assert len(salts) == 1
    assert len(set(*salts)) == 3
