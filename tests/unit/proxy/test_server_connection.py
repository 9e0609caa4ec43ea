"""The login, the role check and the internal queries of a server connection, for each response of the server."""

import asyncio
import ssl
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.node_report import ProxyContactResult
from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.md5 import compute_md5_response
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast.proxy.pool import server_connection
from holdfast.proxy.pool.server_connection import (
    CredentialsRefusedError,
    ServerConnection,
    ServerUnavailableError,
    check_connection,
    open_backends,
    refuse_reserved_slot,
    send_cancel,
)
from holdfast.proxy.pool.users import ServerCredentials, UserRegistry
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.reads.wal_sources import query_wal_sample
from holdfast.proxy.routing.router import ServerTarget
from tests.support.proxy.simulated_endpoint import (
    APP,
    DATABASE_LIMIT,
    HANGS,
    ROLE_LIMIT,
    Script,
    build_full_error,
    finish,
)
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]

PRIMARY = ServerTarget("n1", "host", 1, 26, True)
STANDBY = replace(PRIMARY, is_primary=False)
READY = m.ready_for_query(m.IDLE)
OK = m.authentication(m.AUTH_OK)
CLEARTEXT = m.authentication(m.AUTH_CLEARTEXT)
MD5 = m.authentication(m.AUTH_MD5, b"salt")
SETTINGS = [[b"notice"], [b"warning"], [b"C"], [b"on"], [b"serializable"]]
MD5_SECRET = "md5" + "0" * 32


class Wire(asyncio.Transport):
    """A transport on which the server's responses have already arrived."""

    def __init__(self, *responses: bytes, target: ServerTarget = PRIMARY, peer: str = "127.0.0.1", **options: bool):
        super().__init__({"socket": SimpleNamespace(family=None, getpeername=lambda: (peer, 1))})
        self.sent: list[bytes] = []
        self.is_closed = False
        self.server = ServerConnection(target, **options)
        self.server.connection_made(self)
        self.server.data_received(b"".join(responses))

    def write(self, data: Any) -> None:
        self.sent.append(data)

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        self.is_closed = True

    abort = close

    async def log_in(self, credentials: ServerCredentials | None = None) -> None:
        users = UserRegistry({})
        shared = users.share_credentials(APP, credentials or ServerCredentials())
        try:
            await self.server.login(APP, users)
        finally:
            del shared


def result(*rows: list[Any]) -> bytes:
    def encode(row: list[bytes | None]) -> bytes:
        values = b"".join(b"\xff" * 4 if value is None else len(value).to_bytes(4) + value for value in row)
        return m.message(m.DATA_ROW, len(row).to_bytes(2) + values)

    return b"".join(map(encode, rows)) + READY


def failure(sqlstate: str) -> bytes:
    return m.error(sqlstate, "failed").encode() + READY


def fatal(sqlstate: str) -> bytes:
    return m.fatal(sqlstate, "failed").encode()


def role_check(in_recovery: bytes, timeline: bytes | None, has_tokens: bytes = b"t") -> bytes:
    wal_file = timeline and timeline + b"F" * 16
    return result(*SETTINGS, [b"180000"], [in_recovery, wal_file, timeline and b"0/10", has_tokens, b"7"])


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (OK + READY, None),
        (fatal("53300"), "ServerFullError 53300"),
        *((fatal(sqlstate), "ServerNotReadyError") for sqlstate in ("57P01", "57P02", "57P03")),
        (fatal("28000"), "ServerRefusedError 28000"),
        (CLEARTEXT + fatal("28P01"), "CredentialsRefusedError 28P01"),
        (CLEARTEXT + OK + fatal("3D000"), "ServerRefusedError 3D000"),
        (MD5, "ServerRefusedError 28000"),
        (m.sasl_mechanisms(["OAUTHBEARER"]), "ServerRefusedError 28000"),
        (m.authentication(m.AUTH_SASL_FINAL, b"v=AAAA"), "ServerRefusedError 28000"),
        (m.message(m.AUTHENTICATION, bytes(3)), "ProtocolViolationError"),
        (OK + m.backend_key_data(1, bytes(3)), "ProtocolViolationError"),
        (OK + m.message(m.DATA_ROW, bytes(8)), "ProtocolViolationError"),
    ],
)
def test_login_failure_is_classified(sim: SimulatedProxy, response: bytes, expected: str | None) -> None:
    assert finish(sim, Wire(response).log_in(ServerCredentials(b"pw")))[0] == expected


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        *((response, "_SocketRulesChangedError") for response in (OK, CLEARTEXT, MD5, fatal("28000"))),
        (fatal("3D000"), "ServerRefusedError 3D000"),
        (m.sasl_mechanisms(["SCRAM-SHA-256"]) + OK, "_SocketRulesChangedError"),
        (m.sasl_mechanisms(["SCRAM-SHA-256"]) + fatal("28000"), "ServerRefusedError 28000"),
    ],
)
def test_unix_socket_accepts_only_a_complete_scram_exchange(
    sim: SimulatedProxy, response: bytes, expected: str
) -> None:
    assert finish(sim, Wire(response, needs_scram=True).log_in())[0] == expected


@pytest.mark.parametrize(
    ("request_", "peer", "tls_mode", "password"),
    [
        (MD5, "192.0.2.1", None, compute_md5_response(MD5_SECRET, b"salt")),
        (CLEARTEXT, "127.0.0.1", None, b"pw"),
        (CLEARTEXT, "192.0.2.1", "verify-ca", b"pw"),
        (CLEARTEXT, "192.0.2.1", "require", None),
        (CLEARTEXT, "192.0.2.1", None, None),
        (b"", "127.0.0.1", None, None),
    ],
)
def test_cleartext_password_goes_only_to_a_local_or_verified_server(
    sim: SimulatedProxy, request_: bytes, peer: str, tls_mode: str | None, password: bytes | None
) -> None:
    tls: Any = tls_mode and SimpleNamespace(mode=tls_mode)
    wire = Wire(request_, OK, READY, target=replace(PRIMARY, tls=tls), peer=peer)
    finish(sim, wire.log_in(ServerCredentials(b"pw", MD5_SECRET)))
    assert wire.sent[1:] == ([m.message(m.PASSWORD, password + b"\0")] if password else [])
    assert (wire.server.has_sent_proof, wire.server.has_sent_password) == (bool(request_), password == b"pw")


def test_backend_is_listed_from_its_login_until_its_end(sim: SimulatedProxy) -> None:
    notice = m.error("01000", "hello").encode(m.NOTICE)
    wire = Wire(OK, notice, m.backend_key_data(77, b"abcd"), READY, notice, result([b"1"]))
    server = wire.server
    sim.run(wire.log_in())
    assert sim.run(server.query("select")) == [[b"1"]]
    assert (server.process_id, server.cancel_key, server.login_notices) == (77, b"abcd", notice)
    assert list(open_backends["host", 1].values()) == [77]
    server.connection_lost(None)
    assert (open_backends.pop(("host", 1)), server.has_ended) == ({}, True)


@pytest.mark.parametrize(
    ("routine", "scope"), [(None, (None, None)), (ROLE_LIMIT, ("u", None)), (DATABASE_LIMIT, (None, "d"))]
)
def test_shortage_names_the_limit_that_was_reached(routine: str | None, scope: object) -> None:
    shortage = build_full_error(routine, "u", "d").shortage
    assert (shortage.user, shortage.database) == scope


@pytest.mark.parametrize(
    ("target", "response", "expected"),
    [
        (PRIMARY, role_check(b"f", b"0000001A"), (16, True)),
        (PRIMARY, role_check(b"f", b"0000001A", has_tokens=b"f"), (16, False)),
        (STANDBY, role_check(b"t", None), (0, False)),
        (PRIMARY, role_check(b"f", b"00000019"), "ServerRoleError"),
        (PRIMARY, role_check(b"f", b"0000001B"), "ServerRoleError"),
        (PRIMARY, role_check(b"f", None), "ServerRoleError"),
        (PRIMARY, role_check(b"t", None), "ServerRoleError"),
        (STANDBY, role_check(b"f", b"0000001A"), "ServerRoleError"),
        (PRIMARY, result(*SETTINGS), "ServerNotReadyError"),
        (PRIMARY, failure("42501"), "ServerNotReadyError"),
        (PRIMARY, fatal("57P01"), "ServerNotReadyError"),
        (PRIMARY, m.message(m.PARAMETER_STATUS, b"x"), "ServerUnavailableError"),
    ],
)
def test_role_check_requires_the_role_and_the_timeline(
    sim: SimulatedProxy, target: ServerTarget, response: bytes, expected: object
) -> None:
    server = Wire(response, target=target).server
    outcome, _ = finish(sim, check_connection(server, 100))
    if outcome is server:
        assert (server.default_isolation, server.role_version) == (b"serializable", RoleVersion(7, "?False"))
        outcome = server.checked_lsn, server.backend_state.token_argument_count > 0
    assert (outcome, server.is_open) == (expected, not isinstance(expected, str))


@pytest.mark.parametrize(
    ("target", "sqlstate", "is_confirmed", "in_hot_standby", "expected"),
    [
        (PRIMARY, "42501", True, b"off", None),
        (STANDBY, "42501", False, b"on", None),
        (PRIMARY, "57014", True, b"off", "ServerNotReadyError"),
        (PRIMARY, "42501", False, b"off", "ServerNotReadyError"),
        (PRIMARY, "42501", True, b"on", "ServerRoleError"),
        (STANDBY, "42501", True, b"off", "ServerRoleError"),
    ],
)
def test_agent_confirms_the_epoch_for_a_role_that_may_not_call_the_wal_functions(
    sim: SimulatedProxy,
    target: ServerTarget,
    sqlstate: str,
    is_confirmed: bool,
    in_hot_standby: bytes,
    expected: str | None,
) -> None:
    server = Wire(failure(sqlstate), result(*SETTINGS, [in_hot_standby], [b"7"]), target=target).server
    assert finish(sim, server.check(lambda target: asyncio.sleep(0, is_confirmed)))[0] == expected
    assert server.default_isolation == (b"" if expected else b"serializable")


@pytest.mark.parametrize(
    ("timeline", "in_hot_standby", "is_logical", "expected"),
    [
        (b"26", "off", False, (None, 1)),
        (b"26", "off", True, (None, 2)),
        (b"25", "off", True, ("ServerRoleError", 1)),
        (b"26", "on", True, ("ServerRoleError", 1)),
    ],
)
def test_walsender_must_be_on_the_primary_and_only_a_logical_one_takes_the_lock(
    sim: SimulatedProxy, timeline: bytes, in_hot_standby: str, is_logical: bool, expected: object
) -> None:
    wire = Wire(m.parameter_status("in_hot_standby", in_hot_standby), result([b"1", timeline, b"0/0"]), READY)
    wire.server.is_walsender = True
    wire.server.is_logical_walsender = is_logical
    assert (finish(sim, wire.server.check())[0], len(wire.sent)) == expected


@pytest.mark.parametrize(
    ("target", "has_responded", "awaits_directory", "wait_ms"),
    [(PRIMARY, False, False, 100), (STANDBY, True, False, 100), (PRIMARY, True, False, 1600), (STANDBY, 0, True, 1600)],
)
def test_only_a_responding_primary_or_a_directory_gets_more_time(
    sim: SimulatedProxy, target: ServerTarget, has_responded: bool, awaits_directory: bool, wait_ms: int
) -> None:
    server = Wire(target=target).server
    server.has_responded = server.is_accepted = has_responded
    server.awaits_directory = awaits_directory
    task = sim.loop.create_task(check_connection(server, 100))
    assert finish(sim, task) == ("ServerUnavailableError", wait_ms)
    error = task.exception()
    assert isinstance(error, ServerUnavailableError)
    assert (error.outcome, error.concerns_server) == (ProxyContactResult.UNRESPONSIVE, not has_responded)


@pytest.mark.parametrize(
    ("cause", "state", "is_refusal"),
    [
        (None, "", False),
        (None, "uses_certificate", True),
        (None, "uses_certificate has_responded", False),
        (None, "awaits_directory", False),
        (ssl.SSLError("TLSV1_ALERT_UNKNOWN_CA"), "uses_certificate has_responded", True),
        (ssl.SSLError("TLSV1_ALERT_UNKNOWN_CA"), "", False),
        (ssl.SSLError("CERTIFICATE_VERIFY_FAILED"), "uses_certificate", False),
        (TimeoutError(), "awaits_directory", True),
        (TimeoutError(), "uses_certificate", False),
    ],
)
def test_failure_of_a_directory_or_a_certificate_pauses_only_its_credentials(
    sim: SimulatedProxy, cause: Exception | None, state: str, is_refusal: bool
) -> None:
    server = ServerConnection(PRIMARY)
    server.has_responded = "has_responded" in state
    server.awaits_directory = "awaits_directory" in state
    credentials = ServerCredentials(uses_certificate="uses_certificate" in state)

    async def fail() -> None:
        async with server_connection._record_refusal(server, credentials):
            raise ServerUnavailableError from cause

    with pytest.raises(ServerUnavailableError) as raised:
        sim.run(fail())
    assert (raised.type is CredentialsRefusedError, credentials.is_paused("n1")) == (is_refusal, is_refusal)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (result([b"7", b"r", b"d", b"t"]), RoleVersion(7, "r/d")),
        (result([b"7", b"r", None, b"f"]), RoleVersion(7, "r/ former superuser")),
        (failure("42501") + READY + result([b"7"]), RoleVersion(7, "?True")),
        (READY + result([None]), RoleVersion(0, "?True")),
    ],
)
def test_role_is_identified_with_or_without_the_catalogs(
    sim: SimulatedProxy, response: bytes, expected: RoleVersion
) -> None:
    server = Wire(response).server
    server.parameters.update({"server_version": "18beta1", "is_superuser": "on"})
    sim.run(server.identify_role())
    assert server.role_version == expected


@pytest.mark.parametrize(
    ("is_superuser", "uses_reserve", "expected"),
    [("off", b"t", None), ("on", b"f", None), ("on", b"t", "ServerFullError 53300")],
)
def test_superuser_leaves_the_reserved_connections(
    sim: SimulatedProxy, is_superuser: str, uses_reserve: bytes, expected: str | None
) -> None:
    server = Wire(result([uses_reserve])).server
    server.parameters["is_superuser"] = is_superuser
    assert (finish(sim, refuse_reserved_slot(server, 100))[0], server.is_open) == (expected, expected is None)


@pytest.mark.parametrize(
    ("step", "response", "expected"),
    [
        (ReplayStep(b"set"), READY, set()),
        (ReplayStep(b"set", may_fail=True), failure("22023"), set()),
        (ReplayStep(b"set"), failure("22023"), "ServerRefusedError 57P01"),
        (ReplayStep(b"set"), failure("57014"), "ServerNotReadyError"),
        (ReplayStep(b"parse", name=b"s"), READY, set()),
        (ReplayStep(b"parse", name=b"s"), failure("42P01") + READY, {b"s"}),
        (ReplayStep(b"parse", name=b"s", shape=b"old"), READY + READY, {b"s"}),
    ],
)
def test_replay_fails_for_a_setting_but_not_for_a_statement(
    sim: SimulatedProxy, step: ReplayStep, response: bytes, expected: object
) -> None:
    server = Wire(READY, response, READY).server
    assert finish(sim, server.replay([ReplayStep(b"first"), step, ReplayStep(b"last")]))[0] == expected
    assert isinstance(expected, str) or not server.take_unread()


@pytest.mark.parametrize(("status", "expected"), [(m.IDLE, None), (m.IN_TRANSACTION, "ServerNotReadyError")])
def test_rollback_must_end_the_transaction(sim: SimulatedProxy, status: int, expected: str | None) -> None:
    wire = Wire(m.ready_for_query(status))
    wire.server.status = m.IN_FAILED_TRANSACTION
    wire.server.begin_rollback()
    assert (finish(sim, wire.server.finish_rollback())[0], wire.sent) == (expected, [m.query("ROLLBACK")])


def test_invalid_message_length_ends_the_connection(sim: SimulatedProxy) -> None:
    wire = Wire(b"Z" + bytes(4))
    assert (finish(sim, wire.server.query("select"))[0], wire.is_closed) == ("ServerUnavailableError", True)


@pytest.mark.parametrize(("shown", "segment_bytes"), [(b"16MB", 2**24), (b"1GB", 2**30)])
def test_wal_sample_of_a_primary_has_its_geometry(sim: SimulatedProxy, shown: bytes, segment_bytes: int) -> None:
    sample = sim.run(query_wal_sample(Wire(result([b"0/20", b"0/10"], [b"8192"], [shown])).server))
    assert (sample.lsn, sample.flush_lsn, sample.page_bytes, sample.segment_bytes) == (32, 16, 8192, segment_bytes)


@pytest.mark.parametrize(
    ("cause", "outcome"),
    [
        (TimeoutError(), ProxyContactResult.UNRESPONSIVE),
        (ConnectionResetError(), ProxyContactResult.RESET),
        (ProtocolViolationError(), ProxyContactResult.REFUSED),
    ],
)
def test_cause_of_a_failure_is_the_evidence_for_the_agents(cause: Exception, outcome: ProxyContactResult) -> None:
    error = ServerUnavailableError()
    error.__cause__ = cause
    assert error.outcome is outcome


def test_placeholder_is_prepared_before_the_steps_that_follow_the_statements(sim: SimulatedProxy) -> None:
    wire = Wire(READY, failure("42P01"), READY, READY)
    steps = [ReplayStep(b"<set>"), ReplayStep(b"<parse>", name=b"s"), ReplayStep(b"<begin>")]
    sim.run(wire.server.replay(steps))
    first, second = wire.sent
    assert (first, second.startswith(m.close_statement(b"s")), second.endswith(b"<begin>")) == (b"<set><parse>", 1, 1)


def test_logout_lasts_until_the_backend_has_exited(sim: SimulatedProxy) -> None:
    wire = Wire(READY)
    sim.after(1, lambda: wire.server.connection_lost(None))
    assert (finish(sim, wire.server.log_out()), wire.sent) == ((None, 1000), [m.TERMINATE_MESSAGE])
    assert wire.server.has_responded


CANCEL = m.cancel_request(0, b"")


@pytest.mark.parametrize(
    ("tls_mode", "responses", "is_approved", "expected", "sent"),
    [
        (None, [b""], True, (True, 0), [CANCEL]),
        (None, [b""], False, (False, 0), []),
        (None, [ConnectionResetError()], True, (False, 0), [CANCEL]),
        (None, [HANGS], True, (False, 100), [CANCEL]),
        ("require", [b"S", b""], True, (True, 0), [TLS_REQUEST, b"handshake", CANCEL]),
        ("require", [b"N", b""], True, (False, 0), [TLS_REQUEST]),
        ("prefer", [b"N", b""], True, (True, 0), [TLS_REQUEST, CANCEL]),
    ],
)
def test_cancel_request_counts_as_received_once_the_server_has_closed_the_connection(
    sim: SimulatedProxy,
    monkeypatch: pytest.MonkeyPatch,
    tls_mode: str | None,
    responses: list[object],
    is_approved: bool,
    expected: object,
    sent: list[bytes],
) -> None:
    async def start_tls(context: object, server_hostname: str) -> None:
        wire.write(b"handshake")

    tls: Any = tls_mode and SimpleNamespace(mode=tls_mode, context=None)
    wire = Wire(target=replace(PRIMARY, tls=tls))
    script = Script()
    script.set(n1=responses)
    reader = SimpleNamespace(read=lambda *size: script.play("n1"))
    writer = SimpleNamespace(write=wire.write, close=wire.close, start_tls=start_tls)
    monkeypatch.setattr(server_connection, "connect", lambda host, port: asyncio.sleep(0))
    monkeypatch.setattr(asyncio, "open_connection", lambda sock: asyncio.sleep(0, (reader, writer)))
    request = send_cancel(wire.server, 100, lambda: False, lambda: asyncio.sleep(0, is_approved))
    assert (finish(sim, request), wire.sent, wire.is_closed) == (expected, sent, True)
