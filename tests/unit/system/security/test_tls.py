"""Mutual TLS on the HTTP API, and the reloading of certificates and tokens."""

import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from holdfast.core.config.settings import DcsSettings, ProxySettings, TlsSettings, parse_client_settings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError
from holdfast.core.model.findings import Severity
from holdfast.dcs.etcd import EtcdDcs
from holdfast.system.files import write_atomically
from holdfast.system.http_server import CLIENT_NAME, HttpRoute, HttpServer
from holdfast.system.security.http_client import create_session
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.tls import (
    PROXY_NAME,
    check_certificates,
    get_server_context,
    read_expiry,
    verify_files,
    watch_credentials,
)
from holdfast.system.security.tokens import Tokens
from holdfast.system.sockets import LISTEN_BACKLOG, listen
from tests.support.flood import exchange
from tests.support.ports import free_port
from tests.support.tls import write_credentials

CA, OTHER_CA = CertificateAuthority.create("test"), CertificateAuthority.create("test")
TOKEN = {"Authorization": "Bearer old"}
TIMEOUT = aiohttp.ClientTimeout(total=120)
LARGE_BYTES = 8 << 20
TLS_SECTION = '[tls]\nca_file = "ca.crt"\ncert_file = "a.crt"\nkey_file = "a.key"\n'


@dataclass
class Api:
    port: int
    tls: TlsSettings

    def url(self, path: str) -> str:
        return f"https://127.0.0.1:{self.port}{path}"

    async def identify(self, session: aiohttp.ClientSession, token: str = "old") -> tuple[int, str]:
        async with session.get(self.url("/v1/caller"), headers={"Authorization": f"Bearer {token}"}) as response:
            return response.status, await response.text()


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async def caller(request: web.Request) -> web.Response:
        return web.Response(text=CLIENT_NAME.get())

    async def echo(request: web.Request) -> web.Response:
        return web.Response(body=await request.content.read())

    (tmp_path / "token").write_text("old\n")
    tokens, api = Tokens.from_file(tmp_path / "token", "token"), Api(free_port(), write_credentials(tmp_path / "s", CA))
    routes = [HttpRoute("GET", "/caller", caller, tokens), HttpRoute("POST", "/echo", echo, tokens)]
    server = HttpServer({"/health": lambda: web.Response(body=bytes(LARGE_BYTES))}, routes)
    await server.start(await listen("127.0.0.1", api.port, LISTEN_BACKLOG), get_server_context(api.tls))
    yield api
    await server.stop()


async def test_each_connection_keeps_the_name_of_its_certificate(api: Api, tmp_path: Path) -> None:
    async with (
        create_session(write_credentials(tmp_path / "alice", CA), TIMEOUT) as alice,
        create_session(write_credentials(tmp_path / "bob", CA), TIMEOUT) as bob,
    ):
        assert [(await api.identify(session))[1] for session in (alice, bob, alice)] == ["alice", "bob", "alice"]
        body = bytes(range(256)) * 4000
        assert await (await alice.post(api.url("/v1/echo"), data=body, headers=TOKEN)).read() == body


async def test_client_without_certificate_gets_only_public_pages(api: Api) -> None:
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=api.tls.ca_file))
    async with aiohttp.ClientSession(connector=connector) as session:
        assert len(await (await session.get(api.url("/health"), headers=TOKEN)).read()) == LARGE_BYTES
        status, text = await api.identify(session)
    assert status == 401
    assert "client certificate is required" in text


async def test_plaintext_is_refused_by_server_and_client(api: Api) -> None:
    assert b"HTTP/1.1" not in await exchange(api.port, b"GET /health HTTP/1.1\r\n\r\n")
    async with create_session(api.tls, TIMEOUT) as session:
        with pytest.raises(aiohttp.ClientConnectionError, match="does not use TLS"):
            await session.get(f"http://127.0.0.1:{api.port}/health")


async def test_server_with_wrong_ca_or_name_is_refused(api: Api, tmp_path: Path) -> None:
    for tls, host in ((write_credentials(tmp_path / "c", OTHER_CA), "127.0.0.1"), (api.tls, "other.example")):
        async with create_session(tls, TIMEOUT) as session:
            with pytest.raises(aiohttp.ClientConnectorCertificateError):
                await session.get(api.url("/health"), server_hostname=host)


async def test_server_with_a_proxy_certificate_receives_no_secret(api: Api, tmp_path: Path) -> None:
    write_credentials(tmp_path / "s", CA, names=(PROXY_NAME,))
    client = write_credentials(tmp_path / "c", CA)
    async with create_session(client, TIMEOUT) as session:
        async with session.head(api.url("/health")) as response:
            assert response.status == 200
        with pytest.raises(aiohttp.ClientConnectionError, match="proxy's certificate"):
            await api.identify(session)
    settings = DcsSettings(endpoints=(api.url(""),)).with_tls(client)
    dcs = EtcdDcs(settings, "main", Timeouts(dcs_request_timeout_ms=30_000))
    with pytest.raises(DcsUnavailableError, match="proxy's certificate"):
        await dcs.get("key")
    await dcs.close()


async def test_replaced_ca_applies_to_new_connections_only(api: Api, tmp_path: Path) -> None:
    client = write_credentials(tmp_path / "c", CA, OTHER_CA)
    async with create_session(client, TIMEOUT) as established, create_session(client, TIMEOUT) as new:
        assert await api.identify(established) == (200, "c")
        write_credentials(tmp_path / "s", OTHER_CA)
        assert await api.identify(established) == (200, "c")
        with pytest.raises(aiohttp.ClientError):
            await api.identify(new)
        write_credentials(tmp_path / "c", OTHER_CA)
        assert await api.identify(new) == (200, "c")


async def test_tokens_follow_their_file(api: Api, tmp_path: Path) -> None:
    async with create_session(api.tls, TIMEOUT) as session:
        for text, statuses in (("new\n\nold\n", [200, 200]), ("new\n", [401, 200]), ("", [401, 200])):
            write_atomically(tmp_path / "token", text, None)
            assert [(await api.identify(session, token))[0] for token in ("old", "new")] == statuses


def test_unusable_files_are_reported_and_not_used(tmp_path: Path) -> None:
    tls = write_credentials(tmp_path / "a", CA)
    before = watch_credentials(tls).get()
    write_atomically(tls.key_file, CA.issue("a", []).key_pem, None)
    with pytest.raises(ConfigurationError, match=r"tls\.key_file") as caught:
        verify_files(tls, None)
    assert caught.value.setting == "tls.cert_file"
    assert watch_credentials(tls).get() is before
    write_credentials(tmp_path / "a", CA, validity_days=200)
    assert check_certificates(tls) == []
    assert before.expires_at_s["host"] < read_expiry(tls)["host"] < read_expiry(tls)["ca"]


@pytest.mark.parametrize(("days", "severity"), [(29, Severity.WARNING), (6, Severity.ALARM)])
def test_expiry_is_a_finding(tmp_path: Path, days: int, severity: Severity) -> None:
    findings = check_certificates(write_credentials(tmp_path / "a", CA, validity_days=days))
    assert [(finding.code, finding.severity) for finding in findings] == [("certificate_expiring", severity)]


def test_expired_certificate_is_refused_at_startup(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"tls\.cert_file .* certificate has expired"):
        watch_credentials(write_credentials(tmp_path / "a", CA, validity_days=-0.01))


def test_tls_section_supplies_defaults_but_overrides_nothing() -> None:
    text = '[dcs]\nendpoints = ["https://e"]\n[proxy]\nwrite_port = 1\nread_port = 2\nusers_file = "u"\n'
    settings = parse_settings(f'{text}tls_ca_file = "clients.crt"\n{TLS_SECTION}', ProxySettings, "file")
    assert (settings.proxy.tls_mode, settings.proxy.server_tls_mode) == ("require", "verify-full")
    assert (settings.proxy.tls_ca_file, settings.proxy.server_tls_ca_file) == (Path("clients.crt"), Path("ca.crt"))
    with pytest.raises(ConfigurationError, match=r"^file: dcs\.endpoints contains http://e, but .* use https://$"):
        parse_settings(text.replace("https", "http") + TLS_SECTION, ProxySettings, "file")


def test_relative_paths_of_a_client_start_at_its_file() -> None:
    text = f'[dcs]\nendpoints = ["https://e"]\n[api]\ntoken_file = "token"\n{TLS_SECTION}'
    settings = parse_client_settings(text, Path("/etc/holdfast/holdfast.toml"))
    assert settings.tls is not None
    assert settings.tls.key_file == settings.dcs.key_file == Path("/etc/holdfast/a.key")


@pytest.mark.parametrize(("days", "expected"), [(260, []), (200, [Severity.WARNING]), (100, [Severity.ALARM])])
def test_overdue_renewal_is_a_finding_long_before_the_expiry(
    tmp_path: Path, days: int, expected: list[Severity], monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = write_credentials(tmp_path / "a", CA, validity_days=825)
    now_s = read_expiry(tls)["host"] - days * 86_400
    monkeypatch.setattr("time.time", lambda: now_s)
    assert [finding.severity for finding in check_certificates(tls)] == expected
