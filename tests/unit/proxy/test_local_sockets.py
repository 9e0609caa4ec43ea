"""The choice between a server's Unix socket and TCP."""

import asyncio
from dataclasses import replace
from ipaddress import ip_address

import pytest

from holdfast.core.model.role_lookup import ServerSocket, SocketLogin
from holdfast.proxy.endpoint import local_sockets
from holdfast.proxy.endpoint.local_sockets import LocalSockets
from holdfast.proxy.pool.server_connection import _open_local_socket
from holdfast.proxy.pool.users import ServerCredentials
from holdfast.system.security.tokens import Tokens
from tests.support.proxy.simulated_endpoint import APP, HANGS, AgentScript, agents, find_target, finish
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["agents", "sim"]

HOSTS = (ip_address("127.0.0.1"),)
SOCKET = ServerSocket(directory="/run", pid=7, uid=8)
OPENED = ("/run/.s.PGSQL.1", 7, 8)


@pytest.fixture
def sockets(sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> LocalSockets:
    sim.proxy.routing.auth_tokens = Tokens("token")
    monkeypatch.setattr(local_sockets, "_find_source_addresses", lambda target: asyncio.sleep(0, HOSTS))
    monkeypatch.setattr(local_sockets, "connect_unix", lambda *arguments: arguments)
    return LocalSockets(sim.proxy.routing)


@pytest.mark.parametrize(
    ("answer", "first", "second"),
    [
        (SOCKET, (OPENED, 0), OPENED),
        (ServerSocket(), (None, 0), OPENED),
        (404, (None, 0), OPENED),
        (HANGS, (None, 500), None),
    ],
)
def test_login_uses_tcp_unless_the_agent_names_a_socket_in_time(
    sim: SimulatedProxy, agents: AgentScript, sockets: LocalSockets, answer: object, first: object, second: object
) -> None:
    agents.set(n1=[answer, SOCKET])
    assert [finish(sim, sockets.open(find_target(sim), "u", "d")) for _ in range(2)] == [first, (second, 0)]
    assert (
        agents.body == SocketLogin(role="u", database="d", hosts=HOSTS, is_encrypted=False).model_dump_json().encode()
    )


def test_equal_logins_share_a_later_answer_and_none_waits_for_more_than_a_second(
    sim: SimulatedProxy, agents: AgentScript, sockets: LocalSockets
) -> None:
    agents.set(n1=[SOCKET])
    agents.delay_s = 0.3
    logins = asyncio.gather(*(sockets.open(find_target(sim), user, "d") for user in "aaabc"))
    assert finish(sim, logins) == ([OPENED] * 4 + [None], 1000)
    assert agents.times_ms == [0, 300, 600, 900]


@pytest.mark.parametrize(
    ("parameters", "credentials", "expected"),
    [
        ({"user": "app"}, ServerCredentials(), OPENED),
        (APP | {"replication": "database"}, ServerCredentials(), None),
        (APP, ServerCredentials(ldap_password=b"pw"), None),
        (APP, ServerCredentials(md5_secret="md5"), None),
        (APP, ServerCredentials(uses_certificate=True), None),
    ],
)
def test_only_an_ordinary_scram_login_uses_the_socket(
    sim: SimulatedProxy,
    agents: AgentScript,
    sockets: LocalSockets,
    parameters: dict[str, str],
    credentials: ServerCredentials,
    expected: object,
) -> None:
    agents.set(n1=[SOCKET])
    target = replace(find_target(sim), open_socket=sockets.open)
    assert finish(sim, _open_local_socket(target, parameters, credentials))[0] == expected
