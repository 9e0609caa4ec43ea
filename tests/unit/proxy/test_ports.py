"""The division of the listening sockets among workers, and the errors of binding them."""

import errno
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.config.settings import ListenerSettings
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.proxy import ports
from holdfast.proxy.ports import bind_ports
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]


class Socket:
    def __init__(self, host: str = "", port: int = 0, name: str = "") -> None:
        self.getsockname = lambda: (host, port)
        self.name = name
        self.is_closed = False
        self.can_duplicate = True

    def dup(self) -> Socket:
        if not self.can_duplicate:
            raise OSError(errno.EMFILE, "too many open files")
        return Socket(name=self.name)

    def close(self) -> None:
        self.is_closed = True

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def test_worker_accepts_on_its_own_sockets_on_surplus_ones_and_on_those_of_absent_workers(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_served() -> str:
        return " ".join(sock.name for listener in listeners for sock in listener.sockets)

    monkeypatch.setattr(ports, "SocketListener", lambda reactor, sockets, *more: Mock(sockets=sockets))
    sockets: list[Any] = [Socket(host, name=f"{host}{number}") for number in (1, 2, 3) for host in "ab"]
    listeners: list[Any] = sim.proxy.ports.listeners
    sim.proxy.ports.open_worker({"write_port": sockets}, 2, 2)
    assert list_served() == "a2 b2 a3 b3"
    sockets[0].can_duplicate = False
    sim.proxy.ports.accept_for({1, 2}, 2)
    assert list_served() == "a2 b2 a3 b3"
    sockets[0].can_duplicate = True
    sim.proxy.ports.accept_for({1, 2}, 2)
    assert list_served() == "a1 b1 a2 b2 a3 b3"
    sim.proxy.ports.accept_for({2}, 2)
    assert list_served() == "a2 b2 a3 b3"
    last = listeners[0]
    sim.proxy.ports.close_client_ports()
    assert last.close.called
    sim.proxy.ports.accept_for({1, 2}, 2)
    assert (listeners, all(sock.is_closed for sock in sockets)) == ([], True)


@pytest.mark.parametrize(("sidecar", "client_address"), [(None, "10.0.0.1"), ("shop", "127.0.0.1")])
def test_client_ports_have_a_socket_for_each_worker_and_are_local_in_a_sidecar(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, sidecar: str | None, client_address: str
) -> None:
    requests: list[tuple[object, ...]] = []
    bound: list[Socket] = []

    async def listen(hosts: Any, port: int, backlog: int, inherited: Any, virtual: None, copies: int) -> list[Socket]:
        requests.append((*hosts, port, len(inherited), copies))
        if port == 4:
            raise OSError(errno.EADDRINUSE, "in use")
        bound.append(Socket())
        return bound[-1:]

    monkeypatch.setattr(ports, "listen", listen)
    settings = ListenerSettings(users_file=Path("unused"), host="10.0.0.1", write_port=1, read_port=2, api_port=3)
    settings = settings.model_copy(update={"sidecar": sidecar, "workers": 2})
    inherited: list[Any] = [Socket(port=2), Socket(port=9)]
    sim.run(bind_ports(settings, inherited))
    assert requests == [(client_address, 1, 0, 2), (client_address, 2, 1, 2), ("10.0.0.1", 3, 0, 1)]
    assert [sock.is_closed for sock in (*inherited, *bound)] == [False, True, False, False, False]
    with pytest.raises(HostEnvironmentError, match=r"proxy\.api_port"):
        sim.run(bind_ports(settings.model_copy(update={"api_port": 4}), []))
    assert [sock.is_closed for sock in bound[3:]] == [True, True]


def test_error_of_a_bind_names_the_fix() -> None:
    for number, word in ((errno.EADDRINUSE, "in use"), (errno.EACCES, "1024"), (errno.EPERM, "proxy.host")):
        assert word in str(ports._build_listen_error("write_port", "n1", 80, OSError(number, "failed")))
