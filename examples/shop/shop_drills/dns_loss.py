"""``shop-dns-loss``. As a program, this module runs a process of the shop with names that the drill's server resolves.

The lookups use glibc with its default timeouts. Changing resolv.conf would need privileges, so the program sets the
server's address in the resolver state of each thread instead.
"""

import asyncio
import contextlib
import ctypes
import functools
import os
import platform
import runpy
import socket
import struct
import sys
from typing import Any, Final

import uvloop

from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.sandbox.layout import LOOPBACK
from shop_drills.database_faults import wait_for_rows
from shop_drills.deployment import PROVIDERS
from shop_drills.trial import ShopDrill, Trial

_RATE: Final = 10
_OUTAGE_S: Final = 12
"""Longer than the 10 s for which aiohttp keeps an address, and after which glibc reports a failure."""
_PAYMENT_TIMEOUT_S: Final = 30


class _NameServer(asyncio.DatagramProtocol):
    """A server that resolves every name to the loopback address, or drops all queries."""

    is_down = False
    dropped = 0

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if self.is_down:
            self.dropped += 1
            return
        question = data[12 : data.index(0, 12) + 5]
        is_ipv4 = question[-4:-2] == b"\0\1"
        header = data[:2] + struct.pack("!5H", 0x8180, 1, is_ipv4, 0, 0)  # RFC 1035, section 4.1
        record = struct.pack("!3HIH", 0xC00C, 1, 1, 5, 4) + socket.inet_aton(LOOPBACK)
        self._transport.sendto(header + question + (record if is_ipv4 else b""), addr)


async def _run(trial: Trial) -> None:
    shop = trial.shop
    trial.confirm(platform.libc_ver()[0] == "glibc", "the C library is glibc, which this drill requires")
    transport, server = await asyncio.get_running_loop().create_datagram_endpoint(_NameServer, (LOOPBACK, 0))

    async def count_unpaid() -> int:
        return len(await shop.query("SELECT 1 FROM payments WHERE status <> 'paid'"))

    async def are_paid() -> bool:
        return not await count_unpaid()

    with contextlib.closing(transport):
        program = ["-m", __name__, str(transport.get_extra_info("sockname")[1])]
        await shop.start("worker1", command=[*program, "shop.worker"])
        await shop.start("app1", command=[*program, "shop", "--port", str(shop.ports["app1"])])
        trial.confirm((await trial.checkout(via="app1")).ok, "the shop takes orders")
        await wait_for_rows(shop, None, "the first payment", "SELECT 1 FROM payments WHERE status = 'paid'")
        server.is_down = True
        refusal = await trial.request("PUT", "/admin", via="provider1", json={"fault": "refuse"})
        trial.confirm(refusal.ok, "the first provider refuses payments")
        trial.confirm((await trial.checkout(via="app1")).ok, "an open connection needs no DNS")
        await shop.kill("proxy1")
        replies = await trial.load(lambda _: trial.checkout(via="app1"), trial.scale(_RATE), _OUTAGE_S)
        await wait_until(are_paid, _PAYMENT_TIMEOUT_S if replies.ok else 0.1, 0.5)
        trial.confirm(server.dropped, "the shop sent queries that were not answered")
        trial.require("failed checkouts", len(replies) - len(replies.ok))
        trial.require("orders not paid during the outage", await count_unpaid())
        trial.target("p99 latency of checkouts", replies.latency_ms(), "ms", at_most=2000)
        trial.note("checkouts", len(replies))
        trial.note("unanswered DNS queries", server.dropped)


def _use_name_server(port: int) -> None:
    libc = ctypes.CDLL(None)
    libc.__res_state.restype = ctypes.c_void_p
    libc.__nss_configure_lookup(b"hosts", b"dns")
    # The beginning of `struct __res_state`: timeout, attempts, RES_INIT | RES_RECURSE, and a list of one server.
    state = struct.pack("iiLiHH4s", 5, 2, 0x41, 1, socket.AF_INET, socket.htons(port), socket.inet_aton(LOOPBACK))

    def look_up(*arguments: Any, **options: Any) -> Any:
        libc.__res_init()
        ctypes.memmove(libc.__res_state(), state, len(state))
        return socket.getaddrinfo(*arguments, **options)

    loops: tuple[Any, ...] = (asyncio.BaseEventLoop, uvloop.Loop)
    for loop in loops:
        loop.getaddrinfo = staticmethod(functools.partial(asyncio.to_thread, look_up))
    for variable, service in (("SHOP_DATABASE_URL", "proxy"), ("SHOP_PROVIDER_URLS", "provider")):
        for number in (1, 2):
            os.environ[variable] = os.environ[variable].replace(LOOPBACK, f"{service}{number}.shop.test", 1)


DRILLS = (
    ShopDrill(
        name="shop-dns-loss",
        scenario="G15",
        title="The shop reaches its standby services while DNS does not answer",
        fault="DNS drops all queries; then the first provider refuses payments, and the first proxy is killed",
        proves="Checkouts and payments continue through the second proxy and the second provider.",
        switches=("stale_addresses",),
        components=PROVIDERS,
        run=_run,
    ),
)

if __name__ == "__main__":
    _use_name_server(int(sys.argv[1]))
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__")
