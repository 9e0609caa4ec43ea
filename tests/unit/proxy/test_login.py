"""A client's startup packets, and its authentication by the server's HBA rules."""

import asyncio
import ipaddress
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.role_lookup import HbaRule, RoleAccess
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.core.pgwire.startup import GSS_REQUEST, LOGIN_BYTES_MAX, TLS_REQUEST
from holdfast.proxy.client import ProxyClient
from holdfast.proxy.endpoint.auth_query import LookupSource
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.endpoint.login_verifier import LoginRefusedError, LoginVerifier
from holdfast.proxy.net.limits import PENDING_BYTES_MAX
from holdfast.system.security.tokens import Tokens
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]

PASSWORD = m.message(m.PASSWORD, b"secret\0")
REQUESTS = {m.AUTH_OK: "ok", m.AUTH_MD5: "md5", m.AUTH_CLEARTEXT: "password", 10: "scram"}


def startup(minor: int = 0, **parameters: str) -> bytes:
    return m.startup_message({"user": "app", "database": "app", **parameters}, minor)


class Connection(asyncio.Transport):
    def __init__(self, sim: SimulatedProxy, kind: EndpointKind = EndpointKind.WRITE, *, has_tls: bool = False) -> None:
        super().__init__(
            {"socket": Mock(getpeername=lambda: ("10.0.0.1", 1)), "ssl_object": Mock() if has_tls else None}
        )
        self.sim = sim
        self.output = b""
        self.is_closed = False
        self.client = ProxyClient(sim.proxy, sim.proxy.endpoints[kind])
        sim.proxy.clients.add(self.client)
        sim.proxy.pending_logins.add(self.client)
        self.client.connection_made(self)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        self.output += data

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        if not self.is_closed:
            self.sim.loop.call_soon(self.client.connection_lost, None)
        self.is_closed = True

    abort = close

    def send(self, *packets: bytes) -> str:
        """Return the refusals of encryption, the authentication requests and the errors."""
        for packet in packets:
            self.client.data_received(packet)
            self.sim.advance(0.1)
        messages = self.output.lstrip(b"N")
        words = ["N"] * (len(self.output) - len(messages))
        self.output = b""
        buffer, frames = FrameDecoder().feed(messages)
        for kind, start, end in frames:
            body = buffer[start + HEADER_BYTES : end]
            if kind == m.AUTHENTICATION:
                words.append(REQUESTS[int.from_bytes(body[:4])])
            elif kind == m.ERROR:
                words.append(m.read_error_report(body).sqlstate)
            elif kind == ord("v"):
                words.append("negotiation")
        return " ".join(words + ["closed"] * self.is_closed)


@pytest.fixture(autouse=True)
def verifier(sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    verifier = AsyncMock()
    verifier.check_md5.return_value = "md5hash"
    for name in ("check_md5", "check_ldap", "check_certificate"):
        monkeypatch.setattr(LoginVerifier, name, getattr(verifier, name))
    lookup = LookupSource.CURRENT
    monkeypatch.setattr(type(sim.endpoint.auth_query), "refresh_user", lambda *arguments: asyncio.sleep(0, lookup))
    monkeypatch.setattr(sim.proxy, "confirm_read_lease", lambda: asyncio.sleep(0))
    return verifier


def configure(sim: SimulatedProxy, **changes: object) -> None:
    settings = sim.proxy.settings
    sim.proxy.settings = settings.model_copy(update={"proxy": settings.proxy.model_copy(update=changes)})
    sim.endpoint.configure(sim.proxy.settings)


def set_rule(sim: SimulatedProxy, method: str, *options: str, **access: Any) -> None:
    networks = (ipaddress.ip_network("10.0.0.0/8"),)
    rule = HbaRule(
        line=1, type="host", databases=("all",), users=("all",), networks=networks, method=method, options=options
    )
    sim.proxy.users.hba_rules = (rule.model_copy(update={"directory": "directory"}),)
    sim.proxy.users.get_access = lambda name: RoleAccess(can_log_in=True, **access)  # type: ignore[method-assign]
    sim.proxy.routing.auth_tokens = Tokens("auth")


def test_startup_packets_are_answered_as_by_postgresql(sim: SimulatedProxy) -> None:
    for packets, expected in (
        ((GSS_REQUEST, TLS_REQUEST, startup()), "N N scram"),
        ((TLS_REQUEST, TLS_REQUEST), "N 08P01 closed"),
        ((startup(9),), "negotiation scram"),
        ((b"\0\0\0\x09\0\2\0\0\0",), "0A000 closed"),
        ((m.cancel_request(1, b"key!"),), "closed"),
        ((startup(), m.TERMINATE_MESSAGE), "scram closed"),
        ((startup(), m.query("select 1")), "scram 08P01 closed"),
        ((startup(), b"a" * (PENDING_BYTES_MAX + 1)), "scram 08P01 closed"),
    ):
        assert Connection(sim).send(*packets) == expected, packets
    for packet in (TLS_REQUEST, GSS_REQUEST):
        assert Connection(sim, has_tls=True).send(packet) == "08P01 closed"
    assert Connection(sim, EndpointKind.READ).send(startup(replication="true")) == "0A000 closed"
    sim.proxy.requires_tls = True
    assert [Connection(sim, has_tls=has_tls).send(startup()) for has_tls in (False, True)] == ["28000 closed", "scram"]
    sim.proxy.uses_trust_auth = True
    assert Connection(sim, has_tls=True).send(startup()) == "28P01 closed"


def test_client_has_a_minute_to_authenticate(sim: SimulatedProxy) -> None:
    connection = Connection(sim)
    sim.advance(59.8)
    assert connection.send(startup()) == "scram"
    sim.advance(0.2)
    assert connection.send() == "08006 closed"


@pytest.mark.parametrize(
    ("rule", "has_md5_secret", "checks", "admitted", "refused"),
    [
        (["md5"], True, ["md5"], "md5 ok", "md5 28P01 closed"),
        (["md5"], False, [], "scram", "scram"),
        (["ldap"], False, ["ldap"], "password ok", "password 28000 closed"),
        (["cert", "clientname=CN"], False, ["certificate"], "ok", "28000 closed"),
        (["md5", "clientcert=verify-ca"], True, ["certificate", "md5"], "md5 ok", "28000 closed"),
        (["scram-sha-256", "clientcert=verify-ca"], True, ["certificate"], "scram", "28000 closed"),
        (["reject"], False, [], "28000 closed", "28000 closed"),
        (["gss"], False, [], "28000 closed", "28000 closed"),
    ],
)
def test_client_needs_every_proof_that_its_rule_demands(
    sim: SimulatedProxy,
    verifier: AsyncMock,
    rule: list[str],
    has_md5_secret: bool,
    checks: list[str],
    admitted: str,
    refused: str,
) -> None:
    def log_in() -> str:
        connection = Connection(sim, has_tls=True)
        request = connection.send(startup())
        return f"{request} {connection.send(PASSWORD)}" if request in ("md5", "password") else request

    set_rule(sim, *rule, has_md5_secret=has_md5_secret)
    if "certificate" in checks:
        assert log_in() == "28000 closed"  # the proxy has no certificate for the server
    configure(sim, server_tls_cert_file="proxy.crt")
    assert log_in() == admitted
    assert [call[0] for call in verifier.mock_calls] == [f"check_{name}" for name in checks]
    if "certificate" in checks:
        assert verifier.check_certificate.call_args.kwargs == {"is_sole_proof": rule[0] == "cert"}
    for name in checks:
        getattr(verifier, f"check_{name}").side_effect = LoginRefusedError()
    assert log_in() == refused


def test_invalid_password_never_reaches_the_directory(sim: SimulatedProxy, verifier: AsyncMock) -> None:
    set_rule(sim, "ldap")
    for body, sqlstate in ((b"\0", "28P01"), (b"secret", "08P01"), (b"a\0b", "08P01")):
        assert Connection(sim).send(startup(), m.message(m.PASSWORD, body)) == f"password {sqlstate} closed"
    assert verifier.mock_calls == []
    configure(sim, admin_users=("app",))
    for database, checked in (("app", "app"), ("shop", "shop"), ("pgbouncer", "postgres")):
        assert Connection(sim).send(startup(database=database), PASSWORD) == "password ok"
        attempt, directory, _ = verifier.check_ldap.call_args.args
        assert (attempt.database, directory) == (checked, "directory")


def test_authenticated_client_is_refused_by_databases_and_limits(sim: SimulatedProxy) -> None:
    set_rule(sim, "ldap", closed_databases={"closed"}, denied_databases={"denied"})
    for database, sqlstate in (("closed", "55000"), ("denied", "42501"), ("pgbouncer", "28000")):
        assert Connection(sim).send(startup(database=database), PASSWORD) == f"password {sqlstate} closed"
    configure(sim, max_client_conn=1, admin_users=("app",))
    slow = Connection(sim)
    assert slow.send(startup()) == "password"
    assert Connection(sim).send(startup(), PASSWORD) == "password ok"
    assert [slow.send(PASSWORD), Connection(sim).send(startup(database="shop"))] == ["53300 closed"] * 2
    assert Connection(sim).send(startup(database="pgbouncer"), PASSWORD) == "password ok"


@pytest.mark.parametrize("ending", ["timeout", "flood", "shutdown"])
def test_login_that_waits_for_a_primary_in_vain_counts_as_one_failure(sim: SimulatedProxy, ending: str) -> None:
    set_rule(sim, "ldap")
    sim.n1.accepts_logins = False
    connection = Connection(sim)
    assert connection.send(startup(), PASSWORD, bytes(2 * LOGIN_BYTES_MAX), b"a") == "password"
    if ending == "timeout":
        sim.advance(31)
    elif ending == "flood":
        connection.client.data_received(b"a")
    else:
        connection.client.close_for_shutdown(is_overdue=False)
    sim.advance(0)
    assert connection.send() == ("closed" if ending == "flood" else "57P03 closed")
    assert (sim.endpoint.latency["normal"].failed_service, sim.proxy.clients) == (1, set())
