"""Address resolution and listening sockets."""

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Iterable, Sequence
from typing import Any, Final

LISTEN_BACKLOG: Final = 4096
"""Connections that may wait to be accepted (Linux's default net.core.somaxconn). They need no file descriptor."""
IP_FREEBIND: Final = 15
"""The socket option to bind an address that the host does not have (ip(7))."""


async def resolve(host: str, port: int) -> list[tuple[int, Any]]:
    """Return the families and addresses of a host; raise OSError. A numeric address needs no resolver thread."""
    with contextlib.suppress(ValueError):
        return [(socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6, (host, port))]
    loop = asyncio.get_running_loop()
    try:
        addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except UnicodeError as error:  # for example, an empty label
        raise OSError(f"{host} is not a valid host name") from error
    return list(dict.fromkeys((family, address) for family, _, _, _, address in addresses))


async def listen(
    hosts: str | Sequence[str],
    port: int,
    backlog: int,
    inherited: Iterable[socket.socket] = (),
    virtual_address: str | None = None,
    copies: int = 1,
) -> list[socket.socket]:
    """Return listening sockets for all addresses of the hosts, where ``*`` means all; raise OSError.

    A socket in ``inherited`` is returned instead of a new one for the same address and port. The others are closed.
    ``virtual_address`` is a further IPv4 address, which this host need not have.
    Each address gets at least ``copies`` sockets, among which the kernel distributes connections (SO_REUSEPORT).
    """
    wanted = await _resolve_all([hosts] if isinstance(hosts, str) else hosts, port)
    if virtual_address is not None and ("0.0.0.0", port) not in wanted:
        wanted[virtual_address, port] = (socket.AF_INET, (virtual_address, port))
    groups: dict[tuple[str, int], list[socket.socket]] = {key: [] for key in wanted}
    for sock in inherited:
        if (key := sock.getsockname()[:2]) in groups:
            groups[key].append(sock)  # even a surplus one, because closing it would reset its waiting connections
        else:
            sock.close()  # it could overlap with a wanted address
    with contextlib.ExitStack() as on_failure:
        for key, (family, address) in wanted.items():
            group = groups[key]
            while len(group) < copies:
                sock = on_failure.enter_context(socket.socket(family, socket.SOCK_STREAM))
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if group:  # the first is bound without the option, so that it fails if another service has the port
                    group[0].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                if family == socket.AF_INET6:
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                if address[0] == virtual_address:
                    sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
                sock.setblocking(False)
                sock.bind(address)
                sock.listen(backlog)
                group.append(sock)
        on_failure.pop_all()
    return [sock for group in groups.values() for sock in group]


async def _resolve_all(hosts: Sequence[str], port: int) -> dict[tuple[str, int], tuple[int, Any]]:
    """Return the results of `resolve` without duplicates, by the address and port that ``getsockname`` reports."""
    if "*" in hosts:
        hosts = ("0.0.0.0", "::") if socket.has_dualstack_ipv6() else ("0.0.0.0",)
    found = [result for host in hosts for result in await resolve(host, port)]
    return {(str(ipaddress.ip_address(address[0])), port): (family, address) for family, address in found}
