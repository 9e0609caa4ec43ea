"""Logins and sessions after a change of their role or database, compared with direct connections."""

import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest

from holdfast.core.model.cluster_state import NodeState
from holdfast.core.pgwire.scram import ITERATIONS, ScramKeys, derive_keys
from holdfast.proxy.endpoint import role_versions
from holdfast.proxy.pool import users
from holdfast.system.sockets import listen
from tests.integration.proxy.test_role_lookup import AgentRoute
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server
from tests.support.proxy.standby_reads import AUTO, CREATE_IS_STANDBY, pair

__all__ = ["pair"]

pytestmark = pytest.mark.live

SAM: dict[str, Any] = {"user": "sam", "password": "pw", "dbname": "sams"}
USERS = f'{USER} "{PASSWORD}"\nsam pw\nlookup pw\n'
REPLACE_SAM = "alter role sam rename to former; create role sam login password 'pw'"
FACTS = """select session_user, current_user, current_setting('is_superuser'), current_setting('work_mem'),
    (select oid from pg_database where datname = current_database()), session_user::regrole::oid"""
CHANGES = {
    "superuser": (["alter role sam superuser"], ["alter role sam nosuperuser"]),
    "renamed": ([], [REPLACE_SAM]),
    "recreated": ([], ["drop role sam; create role sam login password 'pw'"]),
    "nologin": ([], ["alter role sam nologin"]),
    "expired": ([], ["alter role sam valid until '2001-01-01'"]),
    "role limit": ([], ["alter role sam connection limit 0"]),
    "database limit": ([], ["alter database sams connection limit 0"]),
    "connect": ([], ["revoke connect on database sams from public"]),
    "closed": ([], ["alter database sams allow_connections false"]),
    "setting": ([], ["alter role sam set work_mem = '7MB'"]),
    "database setting": ([], ["alter database sams set work_mem = '7MB'"]),
    "default role": (["grant staff to sam; alter role sam set role = staff"], ["alter role sam reset role"]),
    "membership": (["grant staff to sam; alter role sam set role = staff"], ["revoke staff from sam"]),
    "database": ([], ["drop database sams with (force)", "create database sams"]),
}


@dataclass
class Site:
    """A server with the role sam, and a proxy that has not started yet."""

    cluster: Cluster
    server: Server
    agent: AgentRoute
    source: str

    async def start(self, **settings: Any) -> None:
        if self.source == "agent":
            await self.agent.start_proxy(**settings)
        elif self.source == "auth_query":
            await self.cluster.start(users=USERS.replace("sam pw\n", ""), auth_user="lookup", **settings)
        else:
            await self.cluster.start(users=USERS, **settings)

    async def observe(self, *, is_direct: bool = False) -> object:
        """Return what a new login of sam sees, or None if it is refused."""
        address: dict[str, Any] = {"port": str(self.server.port)} if is_direct else {}
        try:
            client = await self.cluster.connect(**SAM, **address)
        except psycopg.OperationalError:
            return None
        async with client:
            return client.info.parameter_status("is_superuser"), await (await client.execute(FACTS)).fetchone()


@pytest.fixture(params=["agent", "auth_query", "users_file"])
async def site(cluster: Cluster, shared_primary: Server, request: pytest.FixtureRequest) -> AsyncIterator[Site]:
    agent = AgentRoute(cluster, shared_primary)
    await agent.http.start(await listen("127.0.0.1", agent.port, 16))
    await cluster.serve(shared_primary, 1)
    await agent.publish(shared_primary.name, NodeState.PRIMARY)
    shared_primary.query("create role sam login password 'pw'; create role staff")
    shared_primary.query("create role lookup login superuser password 'pw'")
    shared_primary.query("create database sams")
    yield Site(cluster, shared_primary, agent, request.param)
    await agent.http.stop()
    await agent.session.close()
    shared_primary.query("drop database sams with (force)")
    shared_primary.query("drop role if exists sam, former, staff, lookup")


@pytest.mark.parametrize("change", CHANGES)
async def test_login_after_a_change_equals_a_direct_one(site: Site, change: str) -> None:
    setup, statements = CHANGES[change]
    for statement in setup:
        site.server.query(statement)
    await site.start(pool_mode="transaction")
    before = await site.observe()
    assert before == await site.observe() == await site.observe(is_direct=True)
    for statement in statements:
        site.server.query(statement)
    assert await site.observe() == await site.observe(is_direct=True) != before


@pytest.mark.parametrize(
    ("grant", "revocation"),
    [
        ("alter role sam bypassrls", "alter role sam nobypassrls"),
        (
            "alter role staff bypassrls; grant staff to sam; alter role sam set role = staff",
            "alter role staff nobypassrls",
        ),
        ("alter database sams owner to sam", "alter database sams owner to staff"),
    ],
    ids=["bypassrls", "default role", "owner"],
)
async def test_login_gets_no_plan_that_was_made_for_former_privileges(site: Site, grant: str, revocation: str) -> None:
    objects = """create table secrets as select 'canary' as word; grant select on secrets to public;
        alter table secrets enable row level security; create policy own on secrets to pg_database_owner using (true);
        create function reveal() returns text language plpgsql as 'begin return (select word from secrets); end'"""
    site.server.query(objects, "sams")
    site.server.query(grant)
    await site.start(pool_mode="transaction")

    async def reveal(**address: Any) -> object:
        async with await site.cluster.connect(**SAM, **address) as client:
            return await fetch(client, "select reveal()")

    assert await reveal() == await reveal() == "canary"
    site.server.query(revocation)
    assert await reveal() == await reveal(port=str(site.server.port)) is None


@pytest.mark.parametrize("grantee", ["sam", "public"])
async def test_login_loses_a_startup_parameter_with_the_privilege_to_set_it(site: Site, grantee: str) -> None:
    if site.server.query("select to_regclass('pg_parameter_acl')") == [(None,)]:
        pytest.skip("not applicable: PostgreSQL 14 has no privileges on parameters")
    site.server.query(f"grant set on parameter session_replication_role to {grantee}")
    options = "-c session_replication_role=replica"
    try:
        await site.start(pool_mode="transaction")
        async with await site.cluster.connect(**SAM, options=options) as client:
            assert await fetch(client, "show session_replication_role") == "replica"
    finally:
        site.server.query(f"revoke set on parameter session_replication_role from {grantee}")
    with pytest.raises(psycopg.OperationalError, match="permission denied to set parameter"):
        await site.cluster.connect(**SAM, options=options)


async def test_costly_secret_of_a_role_is_not_hashed_on_the_event_loop(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = derive_keys("pw", b"salt", 2 * ITERATIONS).to_secret().to_stored()
    # Before version 18, the server ignores the first character, and the proxy takes such a secret for a password.
    password = "pw" if site.source == "users_file" else f"${secret}"
    site.server.query(f"alter role sam password '{secret if password == 'pw' else password}'")
    threads = []

    def derive(password: str, salt: bytes, iterations: int) -> ScramKeys:
        if iterations > ITERATIONS:
            threads.append(threading.current_thread())
        return derive_keys(password, salt, iterations)

    monkeypatch.setattr(users, "derive_keys", derive)
    await site.start()
    with suppress(psycopg.OperationalError):
        await (await site.cluster.connect(**{**SAM, "password": password})).close()
    assert threading.current_thread() not in threads
    assert site.source != "users_file" or (len(threads) == 1 and await site.observe())


async def test_login_does_not_join_a_busy_pool_of_the_former_role(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(role_versions, "BUSY_POOL_LOGIN_INTERVAL_S", 0)
    await site.start(pool_mode="transaction", default_pool_size=1)
    async with await site.cluster.connect(**SAM) as old, old.transaction():
        site.server.query(REPLACE_SAM)
        assert await site.observe() == await site.observe(is_direct=True)
        assert await fetch(old, "select session_user from pg_database") == "former"


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_session_does_not_continue_as_another_role_of_its_name(site: Site, pool_mode: str) -> None:
    await site.start(pool_mode=pool_mode)
    async with await site.cluster.connect(**SAM) as old:
        site.server.query(REPLACE_SAM)
        site.server.query("select pg_terminate_backend(pid, 30000) from pg_stat_activity where datname = 'sams'")
        async with await site.cluster.connect(**SAM) as new:  # its keys would let the proxy log in for both
            assert await fetch(new, "select session_user") == "sam"
            with pytest.raises(psycopg.Error, match="not the role that this session has logged in as"):
                await fetch(old, "select session_user")
            assert old.closed


async def test_sessions_move_to_the_pool_of_the_changed_role(site: Site) -> None:
    await site.start(pool_mode="transaction", default_pool_size=1)
    async with await site.cluster.connect(**SAM) as old:
        await fetch(old, "select 1")
        site.server.query("alter role sam set work_mem = '7MB'")
        async with await site.cluster.connect(**SAM) as new:
            assert await fetch(old, "select pg_backend_pid()") == await fetch(new, "select pg_backend_pid()")


async def test_changes_of_one_role_keep_the_connections_of_another(site: Site) -> None:
    site.server.query("alter database sams owner to sam")
    await site.start(pool_mode="transaction")
    pids = set()
    async with await site.cluster.connect(**SAM) as sam:
        for size in range(5, 9):
            await sam.execute(f"alter role sam set work_mem = '{size}MB'; create temp table t{size} ()".encode())
            await sam.execute(f"alter database sams set work_mem = '{size}MB'".encode())
            await site.observe()
            async with await site.cluster.connect() as other:
                pids.add(await fetch(other, "select pg_backend_pid()"))
    assert len(pids) == 1


async def test_stale_result_is_not_served_to_another_role_of_the_name(site: Site) -> None:
    await site.start(pool_mode="transaction", hold_timeout_ms=3000)
    await site.cluster.change_policy(stale_cache_mib=1)
    read = "/* holdfast: stale=60 */ select 'of the former role'"
    async with await site.cluster.connect(**SAM) as old:
        for _ in range(3):
            await fetch(old, read)
        site.server.query(REPLACE_SAM)
        async with await site.cluster.connect(**SAM) as new:
            await site.cluster.open_epoch()
            proxy = site.cluster.proxy
            assert proxy is not None
            await until(lambda: proxy.routing.get_primary() is None)
            assert await fetch(old, read) == "of the former role"
            with pytest.raises(psycopg.OperationalError):
                await fetch(new, read)


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_routed_read_does_not_use_a_connection_of_the_former_role(pair: Pair, pooling: str) -> None:
    pair.n1.query(f"{CREATE_IS_STANDBY}; create view whoami as select is_standby(), session_user::text", "app")

    async def read_on_standby() -> str:
        async with await pair.cluster.connect(options=AUTO) as client:
            while True:
                row = await (await client.execute("select * from whoami")).fetchone()
                if row is not None and row[0]:
                    return str(row[1])

    pair.n1.query("grant select on whoami to public", "app")
    assert await read_on_standby() == USER
    pair.n1.query(f"alter role {USER} rename to former; create role {USER} login password '{PASSWORD}'")
    await until(lambda: bool(pair.n2.query("select 1 from pg_roles where rolname = 'former'")))
    assert await read_on_standby() == USER
