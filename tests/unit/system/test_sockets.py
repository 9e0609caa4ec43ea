"""Listening sockets."""

import socket
from contextlib import ExitStack

import pytest

from holdfast.system.sockets import listen, resolve

VIP = "203.0.113.9"


def _list_hosts(sockets: list[socket.socket], stack: ExitStack) -> list[str]:
    assert all(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and not sock.getblocking() for sock in sockets)
    return [stack.enter_context(sock).getsockname()[0] for sock in sockets]


async def test_absent_address_is_bound_only_if_it_is_the_virtual_one() -> None:
    with ExitStack() as stack:
        assert _list_hosts(await listen("127.0.0.1", 0, 1, virtual_address=VIP), stack) == ["127.0.0.1", VIP]
        wildcards = ["0.0.0.0", "::"] if socket.has_dualstack_ipv6() else ["0.0.0.0"]
        sockets = await listen(["127.0.0.1", "*"], 0, 1, virtual_address=VIP)
        assert _list_hosts(sockets, stack) == wildcards
        assert all(sock.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY) for sock in sockets[1:])
    with pytest.raises(OSError, match="Cannot assign"):
        await listen(["127.0.0.1", VIP], 0, 1)
    with pytest.raises(OSError, match="not a valid host name"):
        await resolve("a..b", 1)


async def test_inherited_socket_is_kept_and_no_other_service_shares_the_port() -> None:
    with ExitStack() as stack:
        (inherited,) = await listen("127.0.0.1", 0, 1)
        (unwanted,) = await listen("127.0.0.2", 0, 1)
        port = inherited.getsockname()[1]
        sockets = await listen("127.0.0.1", port, 1, [inherited, unwanted], copies=3)
        assert _list_hosts(sockets, stack) == ["127.0.0.1"] * 3
        assert (sockets[0], unwanted.fileno()) == (inherited, -1)
        assert await listen("127.0.0.1", port, 1, sockets) == sockets
        with pytest.raises(OSError, match="in use"):
            await listen("127.0.0.1", port, 1, copies=2)
