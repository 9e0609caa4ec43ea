"""Access to the host's addresses, sockets and packet filter."""

import asyncio
import errno
import json
import socket
import subprocess
from ipaddress import IPv4Address, IPv4Interface
from urllib.parse import urlsplit

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.deploy.vip.rules import TABLE, FilterState, Interface, parse_filter
from holdfast.system.sockets import IP_FREEBIND


async def run_program(*command: str, stdin: str = "") -> str:
    """Return the output of a program, however long it takes. Raises `HostEnvironmentError`."""
    try:
        done = await asyncio.to_thread(subprocess.run, command, input=stdin, capture_output=True, text=True)
    except OSError as error:
        raise HostEnvironmentError(
            f"could not run {command[0]} ({error.strerror}): install the packages keepalived, nftables and iproute2"
        ) from error
    if done.returncode != 0:
        reason = done.stderr.strip().partition("\n")[0]
        raise HostEnvironmentError(f"{command[0]} failed ({reason})")
    return done.stdout


async def list_interfaces() -> list[Interface]:
    return [
        Interface(link["ifname"], IPv4Interface((address["local"], address["prefixlen"])))
        for link in json.loads(await run_program("ip", "-json", "-4", "address"))
        for address in link["addr_info"]
    ]


async def resolve_host(url: str) -> set[IPv4Address]:
    """Return the IPv4 addresses of a URL's host, or none if they cannot be found."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(urlsplit(url).hostname, None, family=socket.AF_INET)
    except OSError, ValueError:
        return set()
    return {IPv4Address(address[0]) for *_, address in found}


def is_listening(vip: IPv4Address, port: int) -> bool:
    """Return whether a socket listens on the port. The kernel answers, so the speed of its process does not matter."""
    with socket.socket() as sock:
        # With SO_REUSEADDR, only a listening socket conflicts, so this one does not disturb a starting proxy.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        try:
            sock.bind((str(vip), port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False


async def has_clients(vip: IPv4Address) -> bool:
    """Return whether there is a TCP connection to the address, including one that is being opened or closed."""
    return bool((await run_program("ss", "-Htn", "state", "connected", "src", str(vip))).strip())


async def abort_connections(vip: IPv4Address) -> None:
    """Abort this host's connections on an address that it has lost. The kernel needs CONFIG_INET_DIAG_DESTROY."""
    await run_program("ss", "--kill", "-Htn", "state", "connected", "src", str(vip))


async def read_filter() -> FilterState:
    """Return the flags and rules of the packet filter. Raises `HostEnvironmentError` if it is missing."""
    return parse_filter(await run_program("nft", "list", "table", "netdev", TABLE))
