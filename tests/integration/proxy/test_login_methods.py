"""Logins with certificates, LDAP and MD5, compared with direct connections under the same rules."""

import asyncio
import shutil
import signal
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from itertools import chain, repeat
from typing import Any
from unittest.mock import patch

import psycopg
import pytest
from aiohttp import web
from structlog.testing import capture_logs

from holdfast.core.model.cluster_state import NodeState
from holdfast.core.model.role_lookup import LoginCheck, Md5Check
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast.proxy.endpoint.client_trust import ClientTrustCache
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.net.limits import CONCURRENT_CONNECTS_MAX, CONCURRENT_DIRECTORY_LOGINS_MAX
from holdfast.proxy.net.tls import negotiate_server_tls
from tests.integration.proxy.test_preamble import V1, load_balancer
from tests.support.logins import BASE_DN, CompanyCa, needs_slapd, present
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.logins import BOB, IDENT, LEGACY, MD5_SECRET, Logins, Site, open_logins, open_site
from tests.support.proxy.servers import Server

pytestmark = [pytest.mark.live, with_oldest_and_newest]

CERT_RULE = "hostssl all +staff all cert map=m"
ALICE = "CN=alice@example.com"


@pytest.fixture(scope="module")
def site(template: Server) -> Iterator[Site]:
    with open_site(template) as site:
        yield site


@pytest.fixture
async def logins(site: Site, cluster: Cluster) -> AsyncIterator[Logins]:
    async with open_logins(site, cluster) as logins:
        yield logins


async def test_certificate_is_accepted_until_revoked(site: Site, logins: Logins) -> None:
    site.configure(CERT_RULE)
    await logins.start_proxy()
    valid = site.ca.issue(ALICE)
    session = await logins.connect(user="alice", **present(valid))
    site.primary.query("alter role alice valid until '2001-01-01'")  # applies only to passwords
    assert await logins.is_admitted(user="alice", **present(valid))
    assert not await logins.is_admitted(user="alice")
    foreign = CompanyCa(site.home / "foreign").issue(ALICE)
    subjects = "CN=bob@example.com", "CN=alice", "O=alice@example.com", f"{ALICE}\\00x", f"{ALICE}\\0a", f"{ALICE},CN=x"
    for wrong in (foreign, site.ca.issue(ALICE, -1), *map(site.ca.issue, subjects)):
        assert not await logins.is_admitted(user="alice", **present(wrong))

    site.ca.revoke(valid)
    site.reload()
    assert not await logins.is_admitted(user="alice", **present(valid))
    renewed = present(site.ca.issue(ALICE))
    assert await logins.is_admitted(user="alice", **renewed)
    site.primary.query("alter role alice nologin")
    assert not await logins.is_admitted(user="alice", **renewed)
    assert await fetch(session, "select session_user") == "alice"

    site.primary.query("alter role alice login")
    site.ca.revoke(validity_days=-1)
    site.reload()
    assert not await logins.is_admitted(user="alice", **renewed)
    site.ca.crl_file.write_text("damaged")
    assert not await logins.is_admitted(user="alice", **renewed)
    assert await logins.is_admitted()


async def test_outdated_revocation_list_admits_no_certificate(
    site: Site, logins: Logins, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.configure(CERT_RULE)
    await logins.start_proxy()
    valid = site.ca.issue(ALICE)
    assert await logins.is_admitted(user="alice", **present(valid))
    monkeypatch.setattr(ClientTrustCache, "_refresh", lambda *_: asyncio.sleep(0))
    site.ca.revoke(valid)
    site.reload()
    assert not await logins.is_admitted(user="alice", **present(valid))


@pytest.mark.extended
async def test_revocation_directory_applies_with_sni(site: Site, logins: Logins) -> None:
    revoked = site.ca.issue(ALICE)
    site.ca.revoke(revoked)
    (directory := site.home / "lists").mkdir()
    shutil.copy(site.ca.crl_file, directory)
    await asyncio.to_thread(subprocess.run, ["openssl", "rehash", str(directory)], check=True)
    site.primary.query("alter system set ssl_crl_file = ''")
    site.primary.query(f"alter system set ssl_crl_dir = '{directory}'")
    try:
        site.configure(CERT_RULE)
        files = {"cert_file": site.tls.cert_file, "key_file": site.tls.key_file}
        await logins.start_proxy(tls_sni_certificates={"db.example": files})
        options = {"user": "alice", "host": "db.example", "hostaddr": "127.0.0.1"}
        assert await logins.is_admitted(**options, **present(site.ca.issue(ALICE)))
        assert not await logins.is_admitted(**options, **present(revoked))
    finally:
        site.primary.query("alter system reset all")


async def test_distinguished_name_is_compared_as_in_postgresql(site: Site, logins: Logins) -> None:
    subject = r"CN=J\C3\BCrgen+UID=7,OU=\#1\ ,O=A\, B,DC=com,C=DE"
    ident = f'{IDENT}m CN=holdfast-proxy alice\nm "{subject}" alice\n'
    ident += (
        'm "' + subject.replace(r"CN=J\C3\BCrgen+UID=7", r"UID=7+CN=J\C3\BCrgen") + '" bob\nm CN=holdfast-proxy bob\n'
    )
    site.configure(f'{CERT_RULE} \\\n clientname="DN" # clientname=CN', ident=ident)
    await logins.start_proxy()
    certificate = present(site.ca.issue(subject))
    assert {await logins.is_admitted(user=user, **certificate) for user in ("alice", "bob")} == {True, False}
    assert not await logins.is_admitted(user="alice", **present(site.ca.issue(ALICE)))


@pytest.mark.extended
async def test_maps_are_applied_as_in_postgresql(site: Site, logins: Logins) -> None:
    await logins.start_proxy()
    certificate = present(site.ca.issue("CN=alice"))
    lines = [f"m alice {role}" for role in ("alice", "all", '"all"', "+staff", '"+staff"', "/^al", '"/^al"', "Alice")]
    lines += [rf"m {name} \1" for name in ("/(al|alice)", "/alice", "/[(a]lice", "/([[:alpha:]]+)", "/(.*?)", "alice")]
    lines += ["other alice alice", "m all alice", "m /alice \\1\nm alice alice", "m alice \\\n alice # comment"]
    (site.primary.data / "more").write_text("m alice alice\n")
    lines += ["m alice alice\nm /( x", "m alice alice\nincomplete", "m x,alice alice", "include more"]
    results = set()
    for line in lines:
        print(line)
        site.configure(CERT_RULE)  # which the server keeps if the next file is invalid
        site.configure(CERT_RULE, ident=f"{IDENT}{line}\n")
        results.add(await logins.is_admitted(user="alice", **certificate))
    assert results == {True, False}


async def test_clientcert_needs_both_proofs(site: Site, logins: Logins) -> None:
    await logins.start_proxy()
    own = present(site.ca.issue("CN=legacy"))
    other = present(site.ca.issue("CN=other"))
    for mode in ("verify-ca", "verify-full"):  # the second uses the pooled connections of the first
        site.configure(f"hostssl all legacy,other all md5 clientcert={mode}")
        assert await logins.is_admitted(**LEGACY, **own)
        assert await logins.is_admitted(user="other", password="other password", **other)
        assert await logins.is_admitted(**LEGACY, **other) == (mode == "verify-ca")
        assert not await logins.is_admitted(**LEGACY)
        assert not await logins.is_admitted(user="other", password="wrong", **other)


async def test_proxy_certificate_gives_only_the_mapped_roles(site: Site, logins: Logins) -> None:
    site.configure("hostssl all +staff,postgres all cert map=m")
    proxy = await logins.start_proxy(pool_mode="session")
    assert not await logins.is_admitted(user="postgres", **present(site.proxy_certificate))
    assert await logins.attempt(user="bob", **present(site.ca.issue("CN=bob@example.com")))
    alice = present(site.ca.issue(ALICE))
    site.primary.query("grant trusted to staff")
    assert "too privileged" in str(await logins.attempt(user="alice", **alice))
    site.primary.query("revoke trusted from staff")
    site.ca.revoke(site.proxy_certificate)
    site.reload()
    assert "server_tls_cert_file" in str(await logins.attempt(user="alice", **alice))
    assert not proxy.endpoints[EndpointKind.WRITE].route_cache.is_failing
    assert await logins.is_admitted()


async def test_server_closes_before_the_startup_message(
    site: Site, logins: Logins, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def negotiate_and_break(*arguments: Any) -> socket.socket:
        sock = await negotiate_server_tls(*arguments)
        socket.socket.shutdown(sock, socket.SHUT_WR)
        return sock

    monkeypatch.setattr("holdfast.proxy.pool.server_connection.negotiate_server_tls", negotiate_and_break)
    site.configure(CERT_RULE)
    await logins.start_proxy()
    assert "server_tls_cert_file" in str(await logins.attempt(user="alice", **present(site.ca.issue(ALICE))))


async def test_status_warns_before_the_proxy_certificate_expires(site: Site, logins: Logins) -> None:
    expiring = site.ca.issue("CN=holdfast-proxy", 5)
    proxy = await logins.start_proxy(server_tls_cert_file=expiring)
    assert f"certificate {expiring}" in str(proxy.status())


async def test_unsupported_rule_is_named(site: Site, logins: Logins) -> None:
    site.configure("host all app all ident", CERT_RULE)
    await logins.start_proxy(server_tls_cert_file=None)
    assert "Line 3 requires the method ident" in str(await logins.attempt())
    assert "server_tls_cert_file is not set" in str(await logins.attempt(user="alice"))


async def test_md5_password_is_accepted_until_revoked(site: Site, logins: Logins) -> None:
    site.configure("host app all all md5")
    await logins.start_proxy()
    await logins.connect(**LEGACY)
    assert await logins.is_admitted()
    assert not await logins.is_admitted(**LEGACY, dbname="postgres")  # the rule demands SCRAM
    for password in ("wrong", "", MD5_SECRET):
        assert not await logins.is_admitted(user="legacy", password=password)
    assert not await logins.is_admitted(user="legacy' or ''='", password="old")
    assert not await logins.is_admitted(user="alice", password="\N{SOFT HYPHEN}")  # no password; empty after SASLprep
    guess = LoginCheck(role="legacy", proof=Md5Check(salt_hex="00000000", response="md5"))
    for answer in (await logins.reader.read("legacy"), await logins.reader.check(guess)):
        assert MD5_SECRET not in answer.model_dump_json()
    for change in ("nologin", "valid until '2001-01-01'", "password null", f"password 'md5{'0' * 32}'", "password 'x'"):
        site.primary.query(f"alter role legacy login password '{MD5_SECRET}' valid until 'infinity'")
        assert await logins.is_admitted(**LEGACY)
        site.primary.query(f"alter role legacy {change}")
        assert not await logins.is_admitted(**LEGACY), change
    assert await logins.is_admitted(user="legacy", password="x")


@needs_slapd
@pytest.mark.parametrize(
    "mode", ["search", *(pytest.param(n, marks=pytest.mark.extended) for n in ("simple", "ldaps"))]
)
async def test_ldap_password_is_accepted_until_revoked(site: Site, logins: Logins, mode: str) -> None:
    bind = f'ldapbinddn="uid=search,{BASE_DN}" ldapbindpasswd=hunter2'
    method = {
        "simple": site.simple_bind,
        "search": f'{site.ldap} ldaptls=1 ldapbasedn="{BASE_DN}" {bind}',
        "ldaps": f'ldap ldapurl="ldaps://127.0.0.1:{site.directory.tls_port}/{BASE_DN}?uid?sub" {bind}',
    }[mode]
    site.configure(f"host all +staff all {method}")
    site.directory.start(bob="sesame", search="hunter2")
    proxy = await logins.start_proxy(admin_users=("bob",))
    with capture_logs() as logs:
        session = await logins.connect(**BOB)
        await logins.connect(**BOB, dbname="pgbouncer")
        assert await logins.attempt(user="bob", password="wrong", dbname="pgbouncer")
        assert not await logins.is_admitted(user="bob", password="wrong")
        assert await logins.is_admitted(**BOB)
        for name in ("b*", "bob)(uid=*", f"bob,{BASE_DN}"):
            site.primary.query(f'drop role if exists "{name}"; create role "{name}" login in role staff')
            assert not await logins.is_admitted(user=name, password="sesame")
        for port in (site.primary.port, logins.cluster.write_port):
            assert b"empty password" in await send_password(port, b"\0")
            assert b"invalid password packet size" in await send_password(port, b"\0sesame\0")
        site.primary.query("alter role bob nologin")
        assert not await logins.is_admitted(**BOB)
        site.primary.query("alter role bob login")
        site.directory.stop()
        assert not await logins.is_admitted(**BOB)
        for accounts in ({}, {"bob": "changed"}):
            site.directory.start(search="hunter2", **accounts)
            assert not await logins.is_admitted(**BOB)
        assert await logins.is_admitted(user="bob", password="changed")
        assert await fetch(session, "select session_user") == "bob"
    visible = f"{logs} {proxy.status()} {(await logins.reader.read('bob')).model_dump_json()}"
    assert "hunter2" not in visible
    assert "sesame" not in visible
    await session.close()
    await until(lambda: proxy.users.get_credentials({"user": "bob", "database": "app"}).ldap_password is None)


async def send_password(port: int, body: bytes) -> bytes:
    """Return the response to a password message that libpq would not send."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(m.startup_message({"user": "bob", "database": "app"}))
    assert await reader.readexactly(9) == m.authentication(m.AUTH_CLEARTEXT)
    writer.write(m.message(m.PASSWORD, body))
    response = await reader.read()
    writer.close()
    return response


@needs_slapd
async def test_rule_for_the_proxy_cannot_replace_the_directory(site: Site, logins: Logins) -> None:
    site.directory.start(bob="sesame", xbob="other")
    site.primary.query("alter role bob password 'other'")
    await logins.start_proxy(proxy_protocol_networks=("127.0.0.1",))
    general = f"host all bob all {site.simple_bind}"
    async with load_balancer(logins.cluster.write_port, V1) as port:
        for method in ("trust", "password", "scram-sha-256", site.simple_bind.replace("uid=", "uid=x")):
            site.configure(f"host all bob 127.0.0.1/32 {method}", general)
            assert "same ldap rule" in str(await logins.attempt(user="bob", password="other", port=port))
        site.configure("host all bob 10.0.0.0/8 password", general)
        assert await logins.attempt(**BOB, port=port) is None


@needs_slapd
@pytest.mark.extended
async def test_hanging_directory_delays_no_other_login(site: Site, logins: Logins) -> None:
    site.configure(f"host all bob all {site.simple_bind}", "host all all all md5")
    site.directory.start(bob="sesame")
    proxy = await logins.start_proxy(pool_mode="session", server_connect_timeout_ms=30_000, hold_timeout_ms=120_000)
    sessions = [await logins.connect(**BOB) for _ in range(CONCURRENT_CONNECTS_MAX + 1)]
    assert site.directory.process is not None
    site.directory.process.send_signal(signal.SIGSTOP)
    proxy.reconnector.reconnect()
    statements = [asyncio.create_task(fetch(session, "select 1")) for session in sessions]
    attempts = [asyncio.create_task(logins.attempt(**BOB)) for _ in sessions]
    await until(lambda: site.count_authenticating("bob") == 2 * CONCURRENT_DIRECTORY_LOGINS_MAX)
    assert await logins.is_admitted()
    assert await logins.is_admitted(**LEGACY)
    assert site.count_authenticating("bob") == 2 * CONCURRENT_DIRECTORY_LOGINS_MAX
    assert not any(task.done() for task in (*statements, *attempts))
    site.directory.process.send_signal(signal.SIGCONT)
    assert set(await asyncio.gather(*statements)) == {1}
    assert set(await asyncio.gather(*attempts)) == {None}


@needs_slapd
@pytest.mark.extended
async def test_login_fails_if_the_directory_never_answers(site: Site, logins: Logins) -> None:
    site.configure(f"host all bob all {site.simple_bind}")
    site.directory.start(bob="sesame")
    await logins.start_proxy(server_connect_timeout_ms=200, hold_timeout_ms=120_000)
    assert site.directory.process is not None
    site.directory.process.send_signal(signal.SIGSTOP)
    assert "LDAP authentication failed" in str(await logins.attempt(**BOB, connect_timeout="100"))


@needs_slapd
@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
@pytest.mark.extended
async def test_sessions_survive_a_failover_while_the_directory_is_down(
    template: Server, cluster: Cluster, pool_mode: str
) -> None:
    with open_site(template) as site:
        async with open_logins(site, cluster) as logins:
            standby = site.add_server("n2")
            standby.wait_for("select to_regrole('legacy') is not null")
            site.configure(f"host all bob all {site.simple_bind}", CERT_RULE, "host all all all md5")
            site.directory.start(bob="sesame")
            await logins.publish(standby, NodeState.STANDBY)
            proxy = await logins.start_proxy(pool_mode=pool_mode)
            clients = [BOB, LEGACY, {"user": "alice", **present(site.ca.issue(ALICE))}]
            sessions = [await logins.connect(read=read, **client) for client in clients for read in (False, True)]
            await asyncio.to_thread(site.primary.kill)
            await cluster.open_epoch()
            await until(lambda: proxy.routing.epoch == 2)
            for client in clients:  # the standby and its agent check these
                assert await logins.attempt(read=True, **client) is None
            site.directory.stop()
            await asyncio.to_thread(standby.promote)
            await logins.publish(standby, NodeState.PRIMARY, 2)
            statements = [asyncio.create_task(fetch(session, "select session_user")) for session in sessions]
            assert await asyncio.gather(*statements[2:]) == ["legacy", "legacy", "alice", "alice"]
            await until(lambda: proxy.users.get_credentials({"user": "bob", "database": "app"}).is_paused("n2"))
            site.directory.start(bob="sesame")
            assert await asyncio.gather(*statements[:2]) == ["bob", "bob"]


@needs_slapd
@pytest.mark.extended
@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_changed_ldap_password_is_retried_rarely(site: Site, logins: Logins, pool_mode: str) -> None:
    site.configure(f"host all bob all {site.simple_bind}")
    site.directory.start(bob="sesame")
    proxy = await logins.start_proxy(pool_mode=pool_mode, hold_timeout_ms=4000)
    session = await logins.connect(**BOB)
    site.directory.start(bob="changed")
    proxy.reconnector.reconnect()
    log = site.home / "n1.log"
    before = log.read_text().count("LDAP authentication failed")
    with pytest.raises(psycopg.OperationalError, match="LDAP authentication failed") as failure:
        await fetch(session, "select 1")
    assert failure.value.sqlstate == "57P03"
    assert log.read_text().count("LDAP authentication failed") - before <= 2
    assert await logins.is_admitted(user="bob", password="changed")


@needs_slapd
@pytest.mark.extended
@pytest.mark.usefixtures("confirmed_wal")
async def test_replication_connections_use_the_same_methods(site: Site, logins: Logins) -> None:
    methods = {"bob": f"{site.simple_bind} clientcert=verify-ca", "alice": "cert map=m", "legacy": "md5"}
    site.configure(*(f"hostssl app,replication {role} all {method}" for role, method in methods.items()))
    site.directory.start(bob="sesame")
    await logins.start_proxy()
    certificate = present(site.ca.issue(ALICE))
    for client in (BOB | certificate, LEGACY, {"user": "alice", **certificate}):
        site.primary.query(f"alter role {client['user']} replication")
        for mode in ("on", "database"):
            await logins.connect(replication=mode, **client)
            assert "authentication failed" in str(await logins.attempt(replication=mode, user=client["user"]))


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_client_that_offers_a_tls_session_is_verified_again(
    site: Site, logins: Logins, version: ssl.TLSVersion
) -> None:
    site.configure(CERT_RULE)
    await logins.start_proxy()
    certificates = [site.ca.issue(ALICE), site.ca.issue(ALICE), CompanyCa(site.home / version.name).issue(ALICE)]
    contexts = [ssl.create_default_context(cafile=site.tls.ca_file) for _ in certificates]
    for context, certificate in zip(contexts, certificates, strict=True):
        context.maximum_version = version
        context.load_cert_chain(certificate)
    sessions: dict[ssl.SSLContext, ssl.SSLSession | None] = {}

    def is_admitted(context: ssl.SSLContext) -> bool:
        sock = stack.enter_context(socket.create_connection(("127.0.0.1", logins.cluster.write_port)))
        sock.sendall(TLS_REQUEST)
        assert sock.recv(1) == b"S"
        try:
            tls = context.wrap_socket(sock, server_hostname="127.0.0.1", session=sessions.get(context))
            stack.enter_context(tls).sendall(m.startup_message({"user": "alice", "database": "app"}))
            response = tls.recv(9)
        except OSError:
            return False
        sessions[context] = tls.session
        return response == m.authentication(m.AUTH_OK)

    with ExitStack() as stack:  # OpenSSL keeps the session of an open connection
        assert [await asyncio.to_thread(is_admitted, context) for context in contexts * 2] == [True, True, False] * 2
        site.ca.revoke(certificates[1])
        assert [await asyncio.to_thread(is_admitted, context) for context in contexts * 2] == [True, False, False] * 2


async def test_certificate_is_refused_if_the_memberships_are_unknown(
    site: Site, logins: Logins, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.configure(CERT_RULE)
    proxy = await logins.start_proxy()
    alice = present(site.ca.issue(ALICE))
    await logins.connect(user="alice", **alice)  # the pool keeps its connection
    site.configure("host all +staff all reject", "hostssl all all all cert map=m")
    monkeypatch.setattr(proxy.users, "get_access", lambda name: None)  # as after an eviction from the cache
    assert await logins.attempt(user="alice", **alice)


@needs_slapd
@pytest.mark.extended
@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_ldap_login_needs_no_spare_connection(site: Site, logins: Logins, pool_mode: str) -> None:
    site.configure(f"host all bob all {site.simple_bind}")
    site.directory.start(bob="sesame")
    await logins.start_proxy(pool_mode=pool_mode)
    sessions = []
    for count in range(1, 5):
        site.primary.query(f"alter role bob connection limit {count if pool_mode == 'session' else 1}")
        sessions.append(await logins.connect(**BOB))
        assert {await fetch(session, "select session_user") for session in sessions} == {"bob"}
    assert await logins.attempt(user="bob", password="wrong")


@needs_slapd
@pytest.mark.extended
@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_standby_without_the_directory_affects_no_other_server(
    template: Server, cluster: Cluster, pool_mode: str
) -> None:
    with open_site(template) as site:
        async with open_logins(site, cluster) as logins:
            standby = site.add_server("n2")
            standby.wait_for("select to_regrole('legacy') is not null")
            site.configure(f"host all bob all {site.simple_bind}")
            rules = standby.data / "pg_hba.conf"
            rules.write_text(rules.read_text().replace(f"ldapport={site.directory.port}", "ldapport=1"))
            site.reload()
            site.directory.start(bob="sesame")
            await logins.publish(standby, NodeState.STANDBY)
            proxy = await logins.start_proxy(pool_mode=pool_mode)
            await until(lambda: bool(proxy.routing.list_standbys()))
            sessions = [await logins.connect(read=read, **BOB) for read in (False, True)]
            await until(lambda: "LDAP authentication failed" in (site.home / "n2.log").read_text())
            proxy.reconnector.reconnect()
            for session in sessions * 2:
                assert await fetch(session, "select pg_is_in_recovery()") is False


@pytest.mark.parametrize("is_agent_back", [False, True])
@pytest.mark.parametrize("method", ["md5", "cert"])
async def test_cached_login_is_verified_with_its_own_method(
    site: Site, logins: Logins, method: str, is_agent_back: bool
) -> None:
    site.configure(CERT_RULE, "host all legacy all md5")
    client = LEGACY if method == "md5" else {"user": "alice", **present(site.ca.issue(ALICE))}
    change = f"legacy password 'md5{'0' * 32}'" if method == "md5" else "alice nologin"
    await logins.start_proxy()
    await logins.connect(**client)  # its pool keeps a connection
    with ExitStack() as outage:
        outage.enter_context(patch.object(logins.reader, "read", side_effect=web.HTTPServiceUnavailable))
        valid = await logins.connect(**client)
        revoked = await logins.connect(**client)
        if is_agent_back:
            outage.close()
        assert await fetch(valid, "select session_user") == client["user"]
        site.primary.query(f"alter role {change}")
        with pytest.raises(psycopg.OperationalError, match="authentication failed"):
            await fetch(revoked, "select 1")


@needs_slapd
async def test_cached_ldap_login_to_the_console_is_compared_with_its_own_rule(site: Site, logins: Logins) -> None:
    general = f"host all bob all {site.simple_bind}"
    site.configure(general)
    site.directory.start(bob="sesame")
    await logins.start_proxy(admin_users=("bob",))
    await logins.connect(**BOB, dbname="pgbouncer")
    site.configure("host pgbouncer bob all reject", general)
    answers = chain([web.HTTPServiceUnavailable], repeat(await logins.reader.read("bob")))
    with (
        patch.object(logins.reader, "read", side_effect=answers),
        pytest.raises(psycopg.OperationalError, match="authentication failed"),
    ):
        await logins.connect(**BOB, dbname="pgbouncer")
