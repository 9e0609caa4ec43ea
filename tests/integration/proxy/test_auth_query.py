"""Users whom the users file does not name."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from structlog.testing import capture_logs

from holdfast.model.errors import ConfigurationError
from holdfast.pgwire import messages as m
from holdfast.pgwire.scram import derive_keys
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.net.limits import KEYS_PER_CACHED_USER_MAX
from holdfast.proxy.pool.users import KeysMissingError, UserRegistry
from holdfast.proxy.run import Proxy
from tests.integration.proxy.test_login import Raw, refusal
from tests.integration.proxy.test_online_restart import predecessor_of
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server

DOCS = Path(__file__).parents[3] / "docs/admin/pooling.md"
ASKER = "trusted"
"""A superuser who needs no password."""
COUNTED = "select rolname, rolpassword from pg_authid, nextval('asked') where rolname = $1"
OTHER: dict[str, Any] = {"user": "other", "password": "other password", "dbname": "postgres"}

both_poolings = pytest.mark.parametrize("pooling", ["session", "transaction"])


@pytest.fixture
def counting(lasting: Server) -> Iterator[Server]:
    """The lasting primary, where questions are counted."""
    lasting.query("create sequence asked")
    yield lasting
    lasting.query("drop sequence asked")
    lasting.query("alter role other login valid until 'infinity' password 'other password'")


def asked(server: Server) -> int:
    ((count,),) = server.query("select case when is_called then last_value else 0 end from asked")
    return int(count)


async def begin_login(cluster: Cluster) -> Raw:
    """A client that has said who it is."""
    client = await Raw.open(cluster.write_port)
    client.writer.write(m.startup_message({"user": "other", "database": "postgres"}))
    return client


@pytest.mark.live
@both_poolings
async def test_a_user_of_the_servers_logs_in_as_the_docs_say(cluster: Cluster, lasting: Server, pooling: str) -> None:
    (function,) = re.findall(r"```sql\n(.+?)```", DOCS.read_text(), re.DOTALL)
    lasting.query(function)
    try:
        await cluster.serve(lasting, 1)
        users = "asker 'its password'".replace("'", '"')
        query = "select * from login_of($1)"
        await cluster.start(users=users, auth_user="asker", auth_query=query, pool_mode=pooling)
        async with await cluster.connect() as client, await cluster.connect(read=True, **OTHER) as other:
            assert await fetch(client, "select current_user") == USER
            assert await fetch(other, "select current_user") == "other"
        wrong, unknown = await refusal(cluster, password="wrong"), await refusal(cluster, user="nobody")
        assert wrong.replace(USER, "nobody") == unknown
        assert "password authentication failed" in await refusal(cluster, user="postgres")
    finally:
        lasting.query("drop function login_of; drop role asker")


@pytest.mark.live
async def test_custom_authentication_query_ignores_a_hostile_search_path(cluster: Cluster, lasting: Server) -> None:
    lasting.query("create schema evil; create view evil.pg_shadow as select 'other'::name as usename, 'x' as passwd")
    lasting.query(f"alter role {ASKER} set search_path = evil, pg_catalog")
    try:
        await cluster.serve(lasting, 1)
        await cluster.start(auth_user=ASKER, auth_query="select usename, passwd from pg_shadow where usename = $1")
        async with await cluster.connect(**OTHER, options="-c search_path=evil,pg_catalog") as client:
            assert await fetch(client, "select current_user") == "other"
    finally:
        lasting.query(f"alter role {ASKER} reset search_path; drop schema evil cascade")


@pytest.mark.live
async def test_authentication_query_ignores_role_defaults(cluster: Cluster, lasting: Server) -> None:
    lasting.query(f"alter role {ASKER} set role = other")
    try:
        await cluster.serve(lasting, 1)
        await cluster.start(auth_user=ASKER)
        async with await cluster.connect(**OTHER) as client:
            assert await fetch(client, "select current_user") == "other"
    finally:
        lasting.query(f"alter role {ASKER} reset role")


@pytest.mark.live
async def test_what_is_changed_counts_at_once(cluster: Cluster, counting: Server) -> None:
    await cluster.serve(counting, 1)
    await cluster.start(auth_user=ASKER, auth_cache_ttl_s=0)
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
            assert "password authentication failed" in await refusal(cluster, **OTHER | {"password": "third"})
        else:
            async with await cluster.connect(**OTHER | {"password": password}) as client:
                assert await fetch(client, "select current_user") == "other"


@pytest.mark.live
async def test_who_has_another_password_since_is_told_to_connect_again(cluster: Cluster, counting: Server) -> None:
    """Until somebody has logged in with the new one: then all sessions of the user can go on."""
    await cluster.serve(counting, 1)
    proxy = await cluster.start(auth_user=ASKER, auth_cache_ttl_s=0, pool_mode="transaction")
    async with await cluster.connect(**OTHER) as idle, await cluster.connect(**OTHER) as former:
        await asyncio.to_thread(counting.query, "alter role other password 'second'")
        proxy.endpoints[EndpointKind.WRITE].pools.close()
        with capture_logs() as logs, pytest.raises(psycopg.OperationalError, match="reconnect"):
            await former.execute("select 1")
        (told,) = [entry for entry in logs if entry["event"] == "server.login_refused"]
        assert "reconnect" in told["fix"]
        async with await cluster.connect(**OTHER | {"password": "second"}) as newer:
            assert await fetch(newer, "select 1") == 1
        assert await fetch(idle, "select 1") == 1


@pytest.mark.live
async def test_logins_that_come_together_share_a_question(cluster: Cluster, counting: Server) -> None:
    proxy = await cluster.start(auth_user=ASKER, auth_query=COUNTED)
    lane = proxy.endpoints[EndpointKind.WRITE]
    leaving = await begin_login(cluster)
    await until(lambda: lane.held_count == 1)
    coming = [asyncio.create_task(cluster.connect(**OTHER)) for _ in range(9)]
    await until(lambda: len(proxy.clients) == 10 and lane.held_count == 1)
    await leaving.close()
    await until(lambda: len(proxy.clients) == 9)
    await cluster.serve(counting, 1)
    for client in await asyncio.gather(*coming):
        await client.close()
    assert await asyncio.to_thread(asked, counting) == 1
    async with await cluster.connect(**OTHER), await cluster.connect():  # the second one is in the file
        assert await asyncio.to_thread(asked, counting) == 2


@pytest.mark.live
async def test_a_crowd_shares_a_question_also_while_a_server_answers_at_once(
    cluster: Cluster, counting: Server
) -> None:
    await cluster.serve(counting, 1)
    everybody = COUNTED.replace("rolpassword", "'a password'")
    proxy = await cluster.start(
        users="", auth_type="trust", auth_user=ASKER, auth_query=everybody, pool_mode="transaction"
    )

    async def log_in(count: int) -> None:
        crowd = [await Raw.open(cluster.write_port) for _ in range(count)]
        await until(lambda: len(proxy.clients) == count)
        for client in crowd:
            client.writer.write(m.startup_message({"user": ASKER, "database": "postgres"}))
        for client in crowd:
            await client.until_ready()
            await client.close()
        await until(lambda: not proxy.clients)

    await log_in(1)  # and make the connection on which questions are asked
    await log_in(30)
    assert await asyncio.to_thread(asked, counting) == 2


@pytest.mark.live
async def test_who_comes_later_does_not_get_an_answer_of_before(cluster: Cluster, lasting: Server) -> None:
    await cluster.serve(lasting, 1)
    held_up = "select rolname, rolpassword from pg_authid, pg_advisory_xact_lock_shared(7) where rolname = $1"
    await cluster.start(auth_user=ASKER, auth_query=held_up, server_connect_timeout_ms=60_000)
    with lasting.session("postgres") as holding:
        holding.execute("select pg_advisory_lock(7)")
        coming = []
        for count in (1, 2):
            coming.append(asyncio.create_task(cluster.connect(**OTHER)))
            waiting = f"select count(*) = {count} from pg_locks where locktype = 'advisory' and not granted"
            await asyncio.to_thread(lasting.wait_for, waiting)
    for client in await asyncio.gather(*coming):
        await client.close()


@pytest.mark.live
async def test_a_question_that_is_ended_with_its_server_is_asked_again(cluster: Cluster, lasting: Server) -> None:
    await cluster.serve(lasting, 1)
    held_up = "select rolname, rolpassword from pg_authid, pg_advisory_xact_lock_shared(7) where rolname = $1"
    await cluster.start(auth_user=ASKER, auth_query=held_up)
    waiting = "from pg_locks where locktype = 'advisory' and not granted"
    with lasting.session("postgres") as holding:
        holding.execute("select pg_advisory_lock(7)")
        coming = asyncio.create_task(cluster.connect(**OTHER))
        await asyncio.to_thread(lasting.wait_for, f"select count(*) = 1 {waiting}")
        ((process_id,),) = await asyncio.to_thread(lasting.query, f"select pid {waiting}")
        await asyncio.to_thread(lasting.query, f"select pg_terminate_backend({process_id})")
        await asyncio.to_thread(lasting.wait_for, f"select count(*) = 1 {waiting} and pid <> {process_id}")
    async with await coming as client:
        assert await fetch(client, "select current_user") == "other"


@pytest.mark.live
async def test_nobody_waits_for_a_question_whose_askers_have_gone(cluster: Cluster, lasting: Server) -> None:
    proxy = await cluster.start(auth_user=ASKER)
    lane = proxy.endpoints[EndpointKind.WRITE]
    leaving = await begin_login(cluster)
    await until(lambda: lane.held_count == 1)
    await leaving.close()
    await until(lambda: lane.held_count == 0 and not proxy.clients)
    await cluster.serve(lasting, 1)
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
async def test_what_hinders_the_question_is_logged_once(
    cluster: Cluster, lasting: Server, settings: dict[str, Any], reason: str
) -> None:
    await cluster.serve(lasting, 1)
    with capture_logs() as logs:
        await cluster.start(**{"auth_user": ASKER, **settings})
        for user in ("other", "postgres"):
            assert "could not run authentication query" in await refusal(cluster, user=user)
    (told,) = [entry for entry in logs if entry["event"] == "auth_query.failed"]
    assert reason in told["reason"]
    async with await cluster.connect() as client:
        assert await fetch(client, "select 1") == 1


@pytest.mark.live
async def test_a_server_that_does_not_answer_keeps_nobody_out_who_is_known(cluster: Cluster, lasting: Server) -> None:
    await cluster.serve(lasting, 1)
    proxy = await cluster.start(auth_user=ASKER, server_connect_timeout_ms=1000)
    async with await cluster.connect(**OTHER):
        pass
    slow = "select rolname, rolpassword from pg_authid, pg_sleep(60) where rolname = $1"
    proxy.configure(cluster.settings(auth_user=ASKER, auth_query=slow))
    async with await cluster.connect(**OTHER) as client:
        assert await fetch(client, "select current_user") == "other"
    proxy.configure(cluster.settings(auth_user=ASKER, auth_query=slow, auth_cache_ttl_s=0, hold_timeout_ms=500))
    assert "no primary could be reached within 500 ms" in await refusal(cluster, **OTHER)
    proxy.configure(cluster.settings())
    assert "password authentication failed" in await refusal(cluster, **OTHER)


@pytest.mark.live
async def test_during_a_failover_those_get_in_who_did_before(pair: Pair) -> None:
    cluster, settings = pair.cluster, pair.cluster.settings(auth_user=ASKER, pool_mode="transaction")
    pair.proxy.configure(settings)
    async with await cluster.connect(**OTHER) as client:
        assert await fetch(client, "select current_user") == "other"
        await pair.lose_primary()
        async with await cluster.connect(**OTHER) as second:
            assert "password authentication failed" in await refusal(cluster, **OTHER | {"password": "wrong"})
            stranger = asyncio.create_task(cluster.connect(user=ASKER + "s", dbname="postgres"))
            known = [asyncio.create_task(fetch(each, "select current_user")) for each in (client, second)]
            await pair.wait_until_held(3)
            await pair.promote()
            assert await asyncio.gather(*known) == ["other", "other"]
            with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
                await stranger


@pytest.mark.live
async def test_a_question_at_a_server_that_stands_still_goes_to_the_next_one(pair: Pair) -> None:
    cluster = pair.cluster
    pair.proxy.configure(cluster.settings(auth_user=ASKER, auth_cache_ttl_s=0))
    async with await cluster.connect(**OTHER):
        pass
    (pool,) = pair.proxy.endpoints[EndpointKind.WRITE].pools
    (asked_on,) = pool.idle
    os.kill(asked_on.process_id, signal.SIGSTOP)
    coming = asyncio.create_task(cluster.connect(**OTHER))
    await until(lambda: not pool.idle)
    await cluster.open_epoch()
    await pair.promote()
    async with await coming as client:
        assert await fetch(client, "select current_user") == "other"


@pytest.mark.live
async def test_who_moves_to_another_proxy_takes_his_keys_along(cluster: Cluster, lasting: Server) -> None:
    await cluster.serve(lasting, 1)
    old = await cluster.start(auth_user=ASKER, pool_mode="transaction")
    client = await cluster.connect(**OTHER)
    assert await fetch(client, "select 1") == 1
    new = Proxy(old.settings, cluster.store, UserRegistry.load(old.settings.proxy.users_file))
    await new.start(await predecessor_of(old))
    try:
        await old.takeover_server.completed.wait()
        assert len(new.clients) == 1
        assert await fetch(client, "select current_user") == "other"
        await client.close()
    finally:
        await new.stop()


SECRET = derive_keys("first", b"0123456789abcdef", 2)


def test_keys_stay_for_as_long_as_somebody_needs_them() -> None:
    users = UserRegistry.parse("")
    users.update_queried_user("app", SECRET.to_secret().to_stored())
    session = users.find_valid_user("app")
    users.add_keys("app", SECRET)
    users.clear_cache()
    assert not users.get_secret("app")[1]
    assert users.get_keys("app", SECRET.salt, SECRET.iterations) == SECRET
    del session
    with pytest.raises(KeysMissingError):
        users.get_keys("app", SECRET.salt, SECRET.iterations)


def test_keys_of_former_passwords_are_few() -> None:
    users = UserRegistry.parse("")
    made = [derive_keys(str(number), bytes((number,)) * 16, 1) for number in range(KEYS_PER_CACHED_USER_MAX + 1)]
    for keys in made:
        users.update_queried_user("app", keys.to_secret().to_stored())
        users.add_keys("app", keys)
    assert dict(users.iter_learned_keys()) == {"app": made[1:]}
    with pytest.raises(KeysMissingError, match="has changed"):
        users.get_keys("app", made[0].salt, 1)


def test_a_secret_ends_when_it_is_no_longer_valid() -> None:
    users = UserRegistry.parse("")
    for until_s, is_valid in ((time.time() + 60, True), (time.time() - 60, False)):
        users.update_queried_user("app", SECRET.to_secret().to_stored(), until_s)
        assert users.get_secret("app")[1] is is_valid


def test_what_nobody_can_log_in_with_lets_nobody_in() -> None:
    users = UserRegistry.parse("")
    users.update_queried_user("app", "a password")
    with pytest.raises(ConfigurationError, match="result for user 'app': md5 secrets are not supported"):
        users.update_queried_user("app", "md5" + "0" * 32)
    assert not users.get_secret("app")[1]


def test_strangers_have_the_same_salt_at_every_proxy() -> None:
    """Else a restart would show which names nobody has."""
    text = f'asker "{PASSWORD}"\n'
    salts = set()
    for more in ("", "second x"):
        users = UserRegistry.parse(text + more)
        users.seed_mock_auth("asker")
        users.update_queried_user("plain", "a password")
        salts.add(tuple(users.get_secret(name)[0].salt for name in ("nobody", "plain", "asker")))
    assert len(salts) == 1
    assert len(set(*salts)) == 3
