"""Startup, authentication and invalid client input."""

import asyncio
import re
import struct
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import psycopg
import pytest
import trustme
from structlog.testing import capture_logs

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live


class RawClient:
    """A protocol-level client."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def open(cls, port: int) -> RawClient:
        return cls(*await asyncio.open_connection("127.0.0.1", port))

    async def message(self) -> tuple[bytes, bytes]:
        kind = await self.reader.readexactly(1)
        (length,) = struct.unpack("!I", await self.reader.readexactly(4))
        return kind, await self.reader.readexactly(length - 4)

    async def until_ready(self) -> list[tuple[bytes, bytes]]:
        seen = [await self.message()]
        while seen[-1][0] != b"Z":
            seen.append(await self.message())
        return seen

    async def close(self) -> None:
        self.writer.close()
        await self.writer.wait_closed()


async def test_garbage_closes_that_connection_only(running_cluster: Cluster) -> None:
    async with await running_cluster.connect() as bystander:
        for garbage in (
            b"GET / HTTP/1.1\r\n\r\n",
            b"\x16\x03\x01\x02\x00",
            b"\0" * 64,
            b"\xff" * 64,
            b"\0\0\0\x08\0\0\0\0",
        ):
            raw = await RawClient.open(running_cluster.write_port)
            raw.writer.write(garbage)
            raw.writer.write_eof()
            await asyncio.wait_for(raw.reader.read(), 10)
            await raw.close()
        assert await fetch(bystander, "select 1") == 1


@pytest.mark.parametrize("garbage", [b"\0\0\0\0\0\0", b"Q\0\0\0\1", b"p\0\0\0\4", b"Q\xff\xff\xff\xff", b"P\0\0\0\5x"])
async def test_garbage_after_login_is_protocol_violation(
    cluster: Cluster, shared_primary: Server, garbage: bytes
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(auth_type="trust")
    async with await cluster.connect() as bystander:
        raw = await RawClient.open(cluster.write_port)
        raw.writer.write(m.startup_message({"user": "trusted", "database": "app"}))
        await raw.until_ready()
        raw.writer.write(garbage)
        kind, body = await raw.message()
        assert kind == b"E"
        assert m.read_error_report(body).sqlstate == "08P01"
        assert await raw.reader.read() == b""
        await raw.close()
        assert await fetch(bystander, "select 1") == 1


async def login_error(cluster: Cluster, **more: Any) -> str:
    with pytest.raises(psycopg.OperationalError) as caught:
        await cluster.connect(**more)
    return str(caught.value)


async def test_wrong_password_and_unknown_user_look_the_same(running_cluster: Cluster) -> None:
    wrong = await login_error(running_cluster, password="wrong")
    unknown = await login_error(running_cluster, user="unknown")
    assert wrong.replace(USER, "unknown") == unknown
    assert "password authentication failed" in wrong


async def test_failed_login_reports_invalid_password_sqlstate(running_cluster: Cluster) -> None:
    raw = await RawClient.open(running_cluster.write_port)
    raw.writer.write(m.startup_message({"user": "unknown"}))
    assert (await raw.message())[0] == b"R"
    raw.writer.write(m.sasl_initial_response("SCRAM-SHA-256", b"n,,n=,r=abc"))
    _, body = await raw.message()
    nonce = body[4:].split(b",")[0]
    raw.writer.write(m.message(m.PASSWORD, b"c=biws," + nonce + b",p=" + b"A" * 43 + b"="))
    kind, body = await raw.message()
    assert (kind, m.read_error_report(body).sqlstate) == (b"E", "28P01")
    await raw.close()


async def test_trust_requires_entry_in_users_file(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(auth_type="trust")
    async with await cluster.connect(password="anything") as connection:
        assert await fetch(connection, "select current_user") == USER
    assert "password authentication failed" in await login_error(cluster, user="other")


async def test_login_works_with_only_scram_secret_in_users_file(cluster: Cluster, shared_primary: Server) -> None:
    """The proxy derives the key for the server login from the client's proof."""
    await cluster.serve(shared_primary, 1)
    ((secret,),) = shared_primary.query(f"select rolpassword from pg_authid where rolname = '{USER}'")
    ((foreign,),) = shared_primary.query("select rolpassword from pg_authid where rolname = 'other'")
    await cluster.start(users=f"{USER} {secret}\ntrusted {foreign}\n")
    assert "password authentication failed" in await login_error(cluster, password="wrong")
    async with await cluster.connect() as connection:
        assert await fetch(connection, "select current_user") == USER


async def test_secret_mismatch_with_server_names_pg_authid(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    ((foreign,),) = shared_primary.query("select rolpassword from pg_authid where rolname = 'other'")
    await cluster.start(users=f"{USER} {foreign}\n")
    text = await login_error(cluster, password="other password")
    assert "pg_authid.rolpassword" in text


async def test_password_rejected_by_server_is_logged_once(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(users=f"{USER} another\n")
    with capture_logs() as logs:
        for _ in range(2):
            assert "password authentication failed" in await login_error(cluster, password="another")
    (log_entry,) = [entry for entry in logs if entry["event"] == "server.login_refused"]
    assert (log_entry["log_level"], log_entry["user"], log_entry["node"]) == ("warning", USER, "n1")
    assert "proxy.users_file" in log_entry["fix"]
    assert "another" not in str(log_entry)


async def test_unknown_database_is_rejected(running_cluster: Cluster) -> None:
    assert 'database "absent" does not exist' in await login_error(running_cluster, dbname="absent")


async def test_replication_connection_is_rejected_on_the_read_only_port(running_cluster: Cluster) -> None:
    assert "the read-only port does not accept replication connections" in await login_error(
        running_cluster, replication="database", port=str(running_cluster.read_port)
    )


async def test_replication_connection_needs_the_replication_attribute(running_cluster: Cluster) -> None:
    for mode in ("database", "true"):
        assert re.search("to start (walsender|WAL sender)", await login_error(running_cluster, replication=mode))


async def test_login_is_rejected_above_max_client_conn(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(max_client_conn=1)
    async with await cluster.connect():
        assert "too many clients" in await login_error(cluster)
    await until(lambda: proxy.status()["clients"] == 0)
    async with await cluster.connect():
        pass


async def test_encryption_is_declined_without_a_certificate(running_cluster: Cluster) -> None:
    raw = await RawClient.open(running_cluster.write_port)
    for code in (80877103, 80877104):
        raw.writer.write(struct.pack("!II", 8, code))
        assert await raw.reader.readexactly(1) == b"N"
    await raw.close()
    assert "server does not support SSL" in await login_error(running_cluster, sslmode="require")


async def test_tls_sessions_work_and_invalid_handshakes_are_closed(
    cluster: Cluster, shared_primary: Server, tmp_path: Path
) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert("127.0.0.1")
    files = [tmp_path / name for name in ("cert.pem", "key.pem", "ca.pem")]
    certificate.cert_chain_pems[0].write_to_path(files[0])
    certificate.private_key_pem.write_to_path(files[1])
    authority.cert_pem.write_to_path(files[2])
    await cluster.serve(shared_primary, 1)
    await cluster.start(tls_cert_file=files[0], tls_key_file=files[1])
    tls: dict[str, Any] = {"sslmode": "verify-full", "sslrootcert": str(files[2])}
    async with await cluster.connect(**tls) as connection:
        assert connection.pgconn.ssl_in_use
        assert len(await fetch(connection, "select repeat('x', 3000000)")) == 3_000_000
        running = asyncio.create_task(connection.execute("select pg_sleep(60)"))
        await asyncio.to_thread(
            shared_primary.wait_for,
            "select exists (select from pg_stat_activity where query = 'select pg_sleep(60)' and state = 'active')",
        )
        await connection.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await running
    async with await cluster.connect(sslmode="disable") as connection:
        assert await fetch(connection, "select 1") == 1
    raw = await RawClient.open(cluster.write_port)
    raw.writer.write(struct.pack("!II", 8, 80877103) + b"smuggled")
    assert b"08P01" in await raw.reader.read()
    await raw.close()
    for payload in (b"no handshake at all, but long enough to be looked at", b""):
        raw = await RawClient.open(cluster.write_port)
        raw.writer.write(struct.pack("!II", 8, 80877103))
        assert await raw.reader.readexactly(1) == b"S"
        raw.writer.write(payload)
        raw.writer.write_eof()
        await raw.reader.read()
        await raw.close()
    await until(lambda: cluster.proxy is not None and cluster.proxy.status()["clients"] == 0)


async def test_invalid_certificate_file_is_configuration_error(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "cert").write_text("no certificate")
    one: dict[str, Any] = {"tls_cert_file": tmp_path / "cert"}
    for files in (one, one | {"tls_key_file": tmp_path / "cert"}):
        with pytest.raises(ConfigurationError, match=r"proxy\.tls_cert_file"):
            Proxy(cluster.settings(**files), cluster.dcs, UserRegistry.parse(""))


async def test_newer_minor_versions_are_negotiated(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(auth_type="trust")
    raw = await RawClient.open(cluster.write_port)
    raw.writer.write(m.startup_message({"user": USER, "database": "app", "_pq_.new": "x"}, minor=9))
    kind, body = await raw.message()
    assert kind == b"v"
    assert body == struct.pack("!II", (3 << 16) | 2, 1) + b"_pq_.new\0"
    seen = dict(await raw.until_ready())
    assert len(seen[b"K"]) == 4 + 32  # a long cancel key, as in protocol 3.2
    await raw.close()
    raw = await RawClient.open(cluster.write_port)
    raw.writer.write(m.startup_message({"user": USER, "database": "app"}))
    assert len(dict(await raw.until_ready())[b"K"]) == 4 + 4
    await raw.close()
    raw = await RawClient.open(cluster.write_port)
    raw.writer.write(struct.pack("!II", 8, 2 << 16))
    assert b"0A000" in await raw.reader.read()
    await raw.close()


async def test_cancel_with_a_wrong_key_does_nothing(running_cluster: Cluster) -> None:
    async with await running_cluster.connect() as connection:
        running = asyncio.create_task(fetch(connection, "select 1 from pg_sleep(0.3)"))
        pid = connection.info.backend_pid
        for process_id in (pid, pid + 1):
            raw = await RawClient.open(running_cluster.write_port)
            raw.writer.write(m.cancel_request(process_id, b"none"))
            assert await raw.reader.read() == b""
            await raw.close()
        assert await running == 1


async def test_messages_sent_byte_by_byte_are_processed(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(auth_type="trust")
    raw = await RawClient.open(cluster.write_port)
    stream = m.startup_message({"user": USER, "database": "app"})
    stream += m.query("select 'a'") + m.message(m.PARSE, b"\0select 1\0\0\0") + m.SYNC_MESSAGE + m.query("select 'b'")
    for byte in stream:
        raw.writer.write(bytes((byte,)))
        await raw.writer.drain()
    replies = [await raw.until_ready() for _ in range(4)]
    kinds = [b"".join(kind for kind, _ in reply) for reply in replies]
    assert kinds[1:] == [b"TDCZ", b"1Z", b"TDCZ"]
    await raw.close()


@pytest.mark.parametrize("setting", ["write_port", "read_port", "api_port"])
async def test_port_in_use_fails_startup_and_names_setting(cluster: Cluster, setting: str) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    taken = await asyncio.start_server(refuse, "127.0.0.1", 0)
    port = taken.sockets[0].getsockname()[1]
    with pytest.raises(HostEnvironmentError, match=rf"proxy\.{setting}.*{port}.*in use"):
        await cluster.start(**{setting: port})
    taken.close()
    if setting != "write_port":  # ports that were already bound have been released
        again = await asyncio.start_server(refuse, "127.0.0.1", cluster.write_port)
        again.close()


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("app", "line 1: expected a user and a password"),
        ('# comment\n\napp ""', "line 3: the password is empty"),
        ("app a\napp b", "line 2: user 'app' is listed twice"),
        ("app md5" + "0" * 32, "line 1: md5 secrets are not supported"),
        ("app SCRAM-SHA-256$4096:x", "line 1: not a SCRAM secret"),
        ('"app x', "line 1: expected"),
    ],
)
def test_invalid_users_file_reports_line_without_secret(text: str, problem: str) -> None:
    with pytest.raises(ConfigurationError, match=problem) as caught:
        UserRegistry.parse(text)
    assert "SCRAM-SHA-256$4096:x" not in str(caught.value)


def test_missing_users_file_is_configuration_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"proxy\.users_file.*No such file"):
        UserRegistry.load(tmp_path / "absent")


async def test_status_endpoint(cluster: Cluster, shared_primary: Server, unused_port: int) -> None:
    await cluster.start(api_port=unused_port)
    url = f"http://127.0.0.1:{unused_port}"
    with pytest.raises(urllib.error.HTTPError, match="503"):
        await asyncio.to_thread(urllib.request.urlopen, f"{url}/health")
    await cluster.serve(shared_primary, 1)
    async with await cluster.connect() as connection:
        await connection.execute("select 1")
        answer = await asyncio.to_thread(urllib.request.urlopen, f"{url}/v1/status")
        text = answer.read().decode()
        assert '"servers": {"n1": 1}' in text
        assert '"phase": "serving"' in text
    assert (await asyncio.to_thread(urllib.request.urlopen, f"{url}/health")).status == 200


async def test_shutdown_sends_error_to_clients(running_cluster: Cluster) -> None:
    connection = await running_cluster.connect()
    assert running_cluster.proxy is not None
    await running_cluster.proxy.stop()
    with pytest.raises(psycopg.errors.AdminShutdown, match="the proxy is shutting down"):
        await connection.execute("select 1")
    await connection.close()


def test_user_registry_repr_contains_no_password() -> None:
    assert PASSWORD not in repr(UserRegistry.parse(f'{USER} "{PASSWORD}"').__dict__)


async def test_pooled_login_reports_the_version_of_the_newest_server_connection(
    cluster: Cluster, shared_primary: Server
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode="transaction")
    async with await cluster.connect() as first:
        version = first.info.parameter_status("server_version")
    for parameters in proxy._parameter_cache.values():
        parameters["server_version"] = "14.0"
    async with await cluster.connect() as second:
        assert second.info.parameter_status("server_version") == version
