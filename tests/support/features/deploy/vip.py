"""Hosts that run the real service of the virtual address in simulated time.

keepalived, the packet filter, the network and the proxies are models. tests/extended/hosts has the real ones.
"""

import asyncio
import contextlib
import json
import socket
from collections import deque
from collections.abc import AsyncIterator
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.deploy.settings import VipSettings
from holdfast.features.deploy.vip import hook, network, probes, rules, run
from holdfast.system.tasks import cancel_and_wait

VIP = IPv4Address("10.0.0.100")
_TICK_S = 0.5
_TAKEOVER_S = 0.8
_HOST: ContextVar[Host] = ContextVar("host")


def now_s() -> float:
    return asyncio.get_running_loop().time()


def build_packet(sender: IPv4Address, receiver: IPv4Address, payload: bytes, ttl: int = 255) -> bytes:
    return bytes([0x45, *bytes(7), ttl, 112, 0, 0]) + sender.packed + receiver.packed + payload


def build_advertisement(priority: int, vip: IPv4Address = VIP) -> bytes:
    return bytes([0x31, 1, priority, 1, 0, 10, 0, 0]) + vip.packed


@dataclass
class Keepalived:
    config: str
    state: str = "INIT"
    is_hung: bool = False
    process: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(returncode=None))

    def list_pids(self) -> list[int]:
        return []

    def read_state(self) -> str:
        return self.state

    def has_run(self) -> bool:
        return not self.is_hung

    def configure(self, config: str) -> None:
        self.config = config


class Host:
    """A host, which is also the raw socket of its probes."""

    def __init__(self, subnet: Subnet, number: int, settings: VipSettings) -> None:
        self.subnet = subnet
        self.name = f"h{number}"
        self.ip = IPv4Address(f"10.0.0.{number}")
        self.settings = settings
        self.task: asyncio.Task[None] | None = None
        self.problem: str | None = None
        self.blocked_path: tuple[IPv4Address, IPv4Address] | None = None
        self.is_delivered = False
        self.failures: dict[str, Exception] = {}
        """The errors of ``settings``, ``state``, ``tls``, the hook's actions, and programs with these beginnings."""
        self.can_move = True
        """False if the hook's ``move`` has no effect."""
        self.link_index = 2
        self.has_address = False
        self.has_clients = False
        self.is_listening = True
        self.health: tuple[int | None, bytes] = 200, b'{"serving": true}'
        self.is_primary = False
        self.keepalived: Keepalived | None = None
        self.starts_s: list[float] = []
        self.priority = rules.INELIGIBLE
        self.heard_s = -_TAKEOVER_S
        self.filter: str | None = None
        self.is_fenced = False
        self.packets: deque[bytes] = deque(maxlen=100)

    def start(self) -> None:
        context = copy_context()
        context.run(_HOST.set, self)
        self.task = asyncio.create_task(run.run_vip(self._read_settings), context=context)

    async def stop(self) -> None:
        task, self.task = self.task, None
        if task is not None:
            if task.done():
                task.result()
            await cancel_and_wait(task)

    def fail(self, operation: str) -> None:
        for start, error in self.failures.items():
            if operation.startswith(start):
                raise error

    def _read_settings(self) -> VipSettings:
        self.fail("settings")
        return self.settings

    def run_program(self, command: str, stdin: str) -> str:
        self.fail(command)
        if command == "ip -json -4 address":
            return json.dumps([{"ifname": "eth0", "addr_info": [{"local": str(self.ip), "prefixlen": 24}]}])
        if command == f"ip -4 address flush to {VIP}/32":
            self.has_address = False
        elif command.startswith("ss --kill"):
            assert not self.has_address, "the clients of the holder are disconnected"
            self.has_clients = False
        elif command.startswith("ss"):
            return "ESTAB\n" if self.has_clients else "\n"
        elif command == "nft --file=-":
            self.filter = stdin if stdin.startswith("add table") else self.filter
        elif command.startswith(("nft list", "nft delete")):
            if self.filter is None:
                raise HostEnvironmentError("nft failed (No such file or directory)")
            listing = self._list_filter(self.filter)
            self.filter = None if "delete" in command else self.filter
            return listing
        return ""

    def _list_filter(self, script: str) -> str:
        is_advertising = self.is_in_state("MASTER") and not self.is_fenced
        flags = {
            "lease": is_advertising,
            "serving": self.has_address and self.has_clients,
            "fenced": self.is_fenced or (not is_advertising and now_s() - self.heard_s < _TAKEOVER_S),
        }
        sets = (f"set {name} {{ type mark; {'elements = { 0 }' * is_set} }}\n" for name, is_set in flags.items())
        return "".join(sets) + script[script.index("chain ") :]

    def is_in_state(self, state: str) -> bool:
        return self.keepalived is not None and not self.keepalived.is_hung and self.keepalived.state == state

    def enter(self, state: str) -> None:
        assert self.keepalived is not None
        self.keepalived.state = state
        self.has_address = state == "MASTER"

    def setsockopt(self, *arguments: object) -> None:
        pass

    def close(self) -> None:
        self.packets.clear()

    def recv(self, size: int) -> bytes:
        if not self.packets:
            raise BlockingIOError
        return self.packets.popleft()

    def sendmsg(self, buffers: list[bytes], ancillary: object, flags: int, address: tuple[str, int]) -> None:
        if address[0] not in self.subnet.by_address:  # the network has no multicast
            raise OSError("Network is unreachable")
        self.subnet.deliver(self, self.subnet.by_address[address[0]], buffers[0])


class Subnet:
    def __init__(self, has_hook: bool) -> None:
        self.hosts: list[Host] = []
        self.by_address: dict[str, Host] = {}
        self.blocked: set[tuple[Host, Host]] = set()
        """The senders and receivers between which VRRP is lost."""
        self.holders: list[str] = []
        """The names of the hosts that have had the address at the same time, after each change."""
        self.has_dns = True
        self.routes: list[str] = []
        """The hosts to which the hook has moved the address."""
        self._hook = Path("/hook") if has_hook else None

    def add_host(self, peer_count: int) -> Host:
        number = len(self.hosts) + 1
        settings = VipSettings(
            address=VIP,
            rank=number - 1,
            ca_file=Path("/ca.crt"),
            proxy_ports=(6432, 6433),
            proxy_url=f"https://h{number}:8009",
            agent_url=f"https://h{number}:8008",
            peer_urls=tuple(f"https://h{peer}:8009" for peer in range(1, peer_count + 1) if peer != number),
            hook=self._hook,
        )
        host = Host(self, number, settings)
        self.hosts.append(host)
        self.by_address[str(host.ip)] = host
        return host

    def find_host(self, url: str) -> Host:
        return self.hosts[int(urlsplit(url).netloc[1]) - 1]

    def deliver(self, sender: Host, receiver: Host, payload: bytes) -> bool:
        is_delivered = (sender, receiver) not in self.blocked and receiver.keepalived is not None
        if is_delivered:
            receiver.packets.append(build_packet(sender.ip, receiver.ip, payload))
        return is_delivered

    async def run(self, duration_s: float) -> None:
        """Let time pass, in which the hosts speak VRRP without preemption (RFC 5798, section 6.4)."""
        for _ in range(round(duration_s / _TICK_S)):
            await asyncio.sleep(_TICK_S)
            for host in sorted(self.hosts, key=lambda host: (not host.has_address, -host.priority)):
                self._advance(host)
            holders = " ".join(host.name for host in self.hosts if host.has_address)
            if holders and self.holders[-1:] != [holders]:
                self.holders.append(holders)

    def _advance(self, host: Host) -> None:
        if host.keepalived is None or host.keepalived.is_hung:
            return
        if host.priority == rules.INELIGIBLE:
            host.enter("FAULT")
        elif host.keepalived.state in ("INIT", "FAULT"):
            host.enter("BACKUP")
            host.heard_s = now_s()
        elif host.keepalived.state == "BACKUP" and now_s() - host.heard_s > _TAKEOVER_S:
            host.enter("MASTER")
        if not host.is_in_state("MASTER") or host.is_fenced:
            return
        for address in host.keepalived.config.partition("unicast_peer {")[2].partition("}")[0].split():
            peer = self.by_address.get(address)
            if peer is not None and self.deliver(host, peer, build_advertisement(host.priority)):
                peer.heard_s = now_s()
                if peer.is_in_state("MASTER") and (peer.priority, peer.ip) < (host.priority, host.ip):
                    peer.enter("BACKUP")


@contextlib.asynccontextmanager
async def start_hosts(count: int = 2, *, has_hook: bool = False, duration_s: float = 12) -> AsyncIterator[Subnet]:
    """Yield hosts whose services have run for ``duration_s``. By default, h1 is then the established holder."""
    subnet = Subnet(has_hook)
    try:
        for _ in range(count):
            subnet.add_host(count).start()
        await subnet.run(duration_s)
        yield subnet
    finally:
        for host in subnet.hosts:
            await host.stop()


@contextlib.asynccontextmanager
async def _run_keepalived(config: str) -> AsyncIterator[Keepalived]:
    host = _HOST.get()
    assert host.filter is not None, "keepalived runs without the filter"
    assert not host.has_address, "keepalived starts with a stale address"
    host.priority = rules.INELIGIBLE
    host.keepalived = Keepalived(config)
    host.starts_s.append(now_s())
    try:
        yield host.keepalived
    finally:
        host.keepalived = None  # it leaves the address behind


async def _run_program(*command: str, stdin: str = "") -> str:
    return _HOST.get().run_program(" ".join(command), stdin)


async def _resolve_host(url: str) -> set[IPv4Address]:
    subnet = _HOST.get().subnet
    return {subnet.find_host(url).ip} if subnet.has_dns else set()


async def _request_page(url: str, timeout_s: float, tls: object) -> tuple[int | None, bytes]:
    _HOST.get().fail("tls")
    host = _HOST.get().subnet.find_host(url)
    if url.endswith(":8008/primary"):
        return 200 if host.is_primary else 503, b""
    if not host.is_listening:
        return None, b""
    if url.endswith(":8009/health"):
        return host.health
    assert url.endswith(":8009/status")
    address = {"is_holder": host.has_address, "problem": host.problem if host.is_delivered else "not delivered"}
    return 200, json.dumps({"serving": True, "virtual_address": address}).encode()


async def _run_hook(path: Path, action: str, vip: str, own: str, timeout_s: float) -> bytes:
    host = _HOST.get()
    assert (vip, own) == (str(VIP), str(host.ip))
    host.fail(action)
    routes = host.subnet.routes
    if action == "move" and host.can_move and routes[-1:] != [host.name]:
        routes.append(host.name)
    return b"here" if routes[-1:] == [host.name] else b"elsewhere"


def _write_state(
    vip: IPv4Address, problem: str | None, *, is_delivered: bool, blocked_path: tuple[IPv4Address, IPv4Address] | None
) -> None:
    host = _HOST.get()
    host.fail("state")
    host.blocked_path = blocked_path
    host.problem = problem
    host.is_delivered = is_delivered


def replace_host_access(monkeypatch: pytest.MonkeyPatch) -> None:
    """Direct the service's system calls to the `Host` that runs it."""
    for module in (run, hook, probes):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=now_s))
    links = SimpleNamespace(
        if_nametoindex=lambda name: _HOST.get().link_index, if_nameindex=lambda: [(_HOST.get().link_index, "eth0")]
    )
    monkeypatch.setattr(run, "socket", links)
    monkeypatch.setattr(run, "_load_ca", lambda path: SimpleNamespace(load_verify_locations=str))
    monkeypatch.setattr(run, "has_address", lambda vip: _HOST.get().has_address)
    monkeypatch.setattr(run, "write_priority", lambda priority: setattr(_HOST.get(), "priority", priority))
    monkeypatch.setattr(run, "write_state", _write_state)
    monkeypatch.setattr(run, "run_keepalived", _run_keepalived)
    monkeypatch.setattr(run, "request_page", _request_page)
    monkeypatch.setattr(hook, "run_hook", _run_hook)
    monkeypatch.setattr(network, "run_program", _run_program)
    monkeypatch.setattr(network, "resolve_host", _resolve_host)
    monkeypatch.setattr(network, "is_listening", lambda vip, port: _HOST.get().is_listening and port == 6433)
    monkeypatch.setattr(probes, "socket", SimpleNamespace(**vars(socket) | {"socket": lambda *_: _HOST.get()}))
