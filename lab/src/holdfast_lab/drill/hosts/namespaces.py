"""Hosts as network namespaces, joined by a bridge inside a private outer namespace.

The drill process runs in the outer namespace, which is the clients' host, and holds the only references to the others.
The kernel therefore removes the network when all processes exit. No name is visible outside, so drills can run
concurrently. A second region has a bridge of its own, which the clients' host also reaches directly.
"""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_interface
from pathlib import Path

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.hosts.delay_link import LinkDelayProcess, TapLink, open_tap
from holdfast_lab.sandbox.processes import ProcessHandle

BRIDGES = ("holdfast0", "holdfast1")
"""The bridge of each region."""
SUBNETS = (0, 128)
"""Third byte of the first address of each region."""
PREFIX_BITS = 16
_CLONE_NEWNET = 0x40000000
"""Flag of unshare(2)."""
_NAMESPACE_ENV_VAR = "HOLDFAST_DRILL_NAMESPACE"
"""Set to the PID of the process that entered the outer namespace, so that it matches after exec but not in a child."""
_MAC_PREFIX = "02:48:46:00"

REQUIRED_PROGRAMS = ("unshare", "nsenter", "ip", "bridge", "tc")
LOOPBACK_HINT = "primary-crash runs without them: holdfast lab drill run primary-crash --on loopback"


class TrafficDirection(StrEnum):
    """Direction of frames from the host's point of view."""

    IN = "in"
    OUT = "out"


def is_in_namespace() -> bool:
    return os.environ.get(_NAMESPACE_ENV_VAR) == str(os.getpid())


def enter_namespace(command: Sequence[str]) -> None:
    """Re-execute this process as `command` in new network and mount namespaces. Return if it is already in them.

    Without root privileges, a user namespace is created as well. Raises `HostEnvironmentError` if the system does not
    allow this.
    """
    if is_in_namespace():
        return
    missing = [program for program in REQUIRED_PROGRAMS if shutil.which(program, path=_search_path()) is None]
    if missing:
        raise HostEnvironmentError(
            f"network namespaces require {', '.join(missing)} (packages iproute2 and util-linux). {LOOPBACK_HINT}"
        )
    unshare = [_find_program("unshare"), "--net", "--mount"]
    if os.geteuid() != 0:
        unshare += ["--user", "--map-current-user", "--keep-caps"]
    # Kernel settings do not show reliably what is permitted, so try the operations.
    script = "ip link add bridge0 type bridge && ip link add port0 type veth peer name port1 && tc qdisc >/dev/null"
    result = subprocess.run(
        [*unshare, "sh", "-c", script], env=_environment(), capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        raise HostEnvironmentError(
            f"could not create network namespaces ({result.stderr.strip() or 'unshare failed'}): run as root, or "
            f"allow user namespaces (sysctl kernel.unprivileged_userns_clone=1, user.max_user_namespaces). "
            f"{LOOPBACK_HINT}"
        )
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(unshare[0], [*unshare, *command], {**_environment(), _NAMESPACE_ENV_VAR: str(os.getpid())})


@contextlib.contextmanager
def private_network() -> Iterator[None]:
    """Move this thread to a new network namespace for the block, with the threads and processes that it starts.

    This replaces `enter_namespace` in a process that cannot be re-executed. Raises `HostEnvironmentError` unless root.
    """
    with open("/proc/thread-self/ns/net", "rb") as original, open(_new_network_namespace(), "rb") as private:
        _join_network(private.fileno())
        os.environ[_NAMESPACE_ENV_VAR] = str(os.getpid())
        try:
            yield
        finally:
            del os.environ[_NAMESPACE_ENV_VAR]
            _join_network(original.fileno())


def _join_network(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, _CLONE_NEWNET) != 0:
        raise HostEnvironmentError(f"could not enter a network namespace: {os.strerror(ctypes.get_errno())}")


def _search_path() -> str:
    return os.pathsep.join((os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"))


def _find_program(name: str) -> str:
    return shutil.which(name, path=_search_path()) or name


def _environment() -> dict[str, str]:
    return {**os.environ, "PATH": _search_path()}


@dataclass(frozen=True, slots=True)
class FrozenProcesses:
    """Processes that received SIGSTOP."""

    processes: tuple[ProcessHandle, ...]

    def thaw(self) -> None:
        for process in self.processes:
            process.send_signal(signal.SIGCONT)


class NamespaceHost:
    """The network of a host: a namespace with an address, a link to the bridge, and the processes inside it.

    An address outside 10.77.0.0/16 has its own subnet (/24 or /64), whose first address is the clients' host as router.
    """

    def __init__(
        self, name: str, number: int, address: str, *, uses_tap: bool = False, region: int = 0, delay_ms: float = 0
    ) -> None:
        """Create the host. With `uses_tap`, a `LinkDelayProcess` must forward the frames of `tap_link`.

        With `delay_ms`, the host has such a process itself, which delays each direction of its link.
        """
        self.name = name
        self.address = address
        self.mac_address = f"{_MAC_PREFIX}:{region:02x}:{number:02x}"
        self.tap_link: TapLink | None = None
        self._uses_tap = uses_tap or delay_ms > 0
        self._delay_ms = delay_ms
        self._forwarder: LinkDelayProcess | None = None
        self._number = number
        self._region = region
        self._namespace: int | None = None
        self._attach_network()

    def _attach_network(self) -> None:
        self._namespace = _new_network_namespace()
        self._create_interface()

    def recreate_interface(self) -> None:
        """Replace the interface by one with the same name and addresses, as a restart of the network does to a VLAN."""
        _run("ip", "link", "del", self._port)
        self._create_interface()

    def _create_interface(self) -> None:
        if self._uses_tap:
            inner = f"inner-{self._number}"
            self.tap_link = TapLink(host=open_tap(inner), switch=open_tap(self._port))
            _run("ip", "link", "set", inner, "netns", self._netns, "name", "eth0")
            if self._delay_ms:
                self._forwarder = LinkDelayProcess([self.tap_link], 0.0, seed=1, fixed_ms=self._delay_ms)
        else:
            _run("ip", "link", "add", self._port, "type", "veth", "peer", "name", "eth0", "netns", self._netns)
        _run("ip", "link", "set", self._port, "master", BRIDGES[self._region], "up")
        self._configure("ip", "link", "set", "lo", "up")
        # Keep the MAC address across reboots, so that ARP caches stay valid.
        self._configure("ip", "link", "set", "eth0", "address", self.mac_address, "up")
        if self.address.startswith("10.77."):
            self._configure("ip", "address", "add", f"{self.address}/{PREFIX_BITS}", "dev", "eth0")
        else:
            self._attach_subnet()

    def _attach_subnet(self) -> None:
        is_ipv6 = ":" in self.address
        prefix_bits = 64 if is_ipv6 else 24
        flags = ["nodad"] if is_ipv6 else []
        gateway = ip_interface(f"{self.address}/{prefix_bits}").network[1]
        # The setting belongs to the private namespace.
        Path(f"/proc/sys/net/ipv{gateway.version}/conf/all/forwarding").write_text("1")
        _run("ip", "address", "replace", f"{gateway}/{prefix_bits}", "dev", BRIDGES[self._region], *flags)
        self._configure("ip", "address", "add", f"{self.address}/{prefix_bits}", "dev", "eth0", *flags)
        self._configure("ip", "route", "add", "default", "via", str(gateway))

    @property
    def is_on(self) -> bool:
        return self._namespace is not None

    def power_off(self) -> int:
        """Remove the link, then kill all processes and return their number."""
        if not self.is_on:
            return 0
        _run("ip", "link", "del", self._port)
        self._close_tap()
        killed = self.kill()
        if self._namespace is not None:
            os.close(self._namespace)
            self._namespace = None
        return killed

    def power_on(self) -> None:
        """Create a new network stack, with no state from earlier connections."""
        if not self.is_on:
            self._attach_network()

    def close(self) -> None:
        """Kill all processes and delete the bridge port, which the kernel would remove only after a delay."""
        if self._namespace is not None:
            self.kill()
            if not self._uses_tap:
                subprocess.run(["ip", "link", "del", self._port], env=_environment(), capture_output=True, check=False)
            os.close(self._namespace)
            self._namespace = None
        self._close_tap()

    def _close_tap(self) -> None:
        if self._forwarder is not None:
            self._forwarder.close()
            self._forwarder = None
        if self.tap_link is not None:
            os.close(self.tap_link.host)
            os.close(self.tap_link.switch)
            self.tap_link = None

    @property
    def _netns(self) -> str:
        return f"/proc/{os.getpid()}/fd/{self._namespace}"

    def wrap_command(self, *command: str) -> list[str]:
        """Return the command line that runs `command` with the network of this host and the files of this machine."""
        return [_find_program("nsenter"), f"--net={self._netns}", *command]

    def call[Result](self, function: Callable[..., Result], *arguments: object) -> Result:
        """Call a function in a thread whose new sockets belong to this host."""
        with ThreadPoolExecutor(1, initializer=_join_network, initargs=(self._namespace or -1,)) as thread:
            return thread.submit(function, *arguments).result()

    def _configure(self, *command: str) -> None:
        _run(*self.wrap_command(*command))

    def has_address(self, address: str) -> bool:
        """Return whether the host's kernel has the address, whatever the state of its link and its processes."""
        return self.is_on and bool(_run(*self.wrap_command("ip", "-oneline", "address", "show", "to", address)))

    def list_processes(self) -> tuple[ProcessHandle, ...]:
        if self._namespace is None:
            return ()
        namespace_stat = os.fstat(self._namespace)
        processes = []
        for entry in os.listdir("/proc"):
            if not entry.isdigit():
                continue
            try:
                status = os.stat(f"/proc/{entry}/ns/net")
            except OSError:
                continue
            if (status.st_ino, status.st_dev) == (namespace_stat.st_ino, namespace_stat.st_dev) and (
                process := ProcessHandle.from_pid(int(entry))
            ):
                processes.append(process)
        return tuple(processes)

    def kill(self) -> int:
        """Kill all processes and return their number."""
        killed = 0
        while alive := self.list_processes():
            # Stop all of them first, so that none can react to the death of another.
            _send_signal(alive, signal.SIGSTOP)
            _send_signal(alive, signal.SIGKILL)
            killed += len(alive)
            for process in alive:
                process.wait(1.0)
        return killed

    def freeze(self) -> FrozenProcesses:
        """Send SIGSTOP to all processes, repeating until no new child appears."""
        frozen: dict[int, ProcessHandle] = {}
        while new := [p for p in self.list_processes() if p.pid not in frozen]:
            _send_signal(new, signal.SIGSTOP)
            frozen |= {process.pid: process for process in new}
        return FrozenProcesses(tuple(frozen.values()))

    @property
    def _port(self) -> str:
        return f"port{self._region}-{self._number}"

    def disconnect(self) -> None:
        """Make the bridge drop all frames to and from this host."""
        _run("bridge", "link", "set", "dev", self._port, "state", "0")

    def drop_traffic(self, direction: TrafficDirection) -> None:
        shaper = ("root", "tbf", "rate", "100bit", "burst", "20b", "limit", "20b")  # smaller than any frame
        if direction is TrafficDirection.IN:
            _run("tc", "qdisc", "replace", "dev", self._port, *shaper)
        else:
            self._configure("tc", "qdisc", "replace", "dev", "eth0", *shaper)

    def throttle(self, kbit_per_s: int, queue_ms: int) -> None:
        """Limit the rate in both directions, dropping frames that would queue longer than `queue_ms` (tc-tbf(8))."""
        shaper = ("root", "tbf", "rate", f"{kbit_per_s}kbit", "burst", "4kb", "latency", f"{queue_ms}ms")
        _run("tc", "qdisc", "replace", "dev", self._port, *shaper)
        self._configure("tc", "qdisc", "replace", "dev", "eth0", *shaper)

    def restore_network(self) -> None:
        """Undo `disconnect`, `drop_traffic` and `throttle`."""
        if not self.is_on:
            return
        _run("bridge", "link", "set", "dev", self._port, "state", "3")
        for command in (
            ["tc", "qdisc", "del", "dev", self._port, "root"],
            self.wrap_command("tc", "qdisc", "del", "dev", "eth0", "root"),
        ):
            subprocess.run(command, env=_environment(), capture_output=True, check=False)


class RegionLink:
    """The link between the bridges of the two regions, which delays each frame by half of `round_trip_ms`."""

    _PORTS = ("region0", "region1")

    def __init__(self, round_trip_ms: float) -> None:
        self._ends = TapLink(*map(open_tap, self._PORTS))
        for port, bridge in zip(self._PORTS, BRIDGES, strict=True):
            _run("ip", "link", "set", port, "master", bridge, "up")
        self._process = LinkDelayProcess([self._ends], 0.0, seed=1, fixed_ms=round_trip_ms / 2)

    def set_connected(self, is_connected: bool) -> None:
        """Forward all frames, or drop them, including those in transit."""
        for port in reversed(self._PORTS):
            _run("bridge", "link", "set", "dev", port, "state", "3" if is_connected else "0")

    def close(self) -> None:
        self._process.close()
        os.close(self._ends.host)
        os.close(self._ends.switch)


def create_network(region: int = 0) -> None:
    """Create the bridge of a region and assign it an address of the clients' host."""
    if not is_in_namespace():
        raise HostEnvironmentError("the drill network requires a private network namespace: use holdfast lab drill run")
    _run("ip", "link", "set", "lo", "up")
    # Without an address of its own, a bridge takes that of a port, and changes it when that host loses power.
    _run("ip", "link", "add", BRIDGES[region], "address", f"{_MAC_PREFIX}:{region:02x}:00", "up", "type", "bridge")
    _run("ip", "address", "add", f"10.77.{SUBNETS[region]}.1/{PREFIX_BITS + 1}", "dev", BRIDGES[region])


def add_client_address(address: str) -> None:
    """Give the clients' host a further address in the first region, which only sockets that bind to it use."""
    _run("ip", "address", "add", f"{address}/32", "dev", BRIDGES[0])


def find_neighbor(address: str, hosts: Iterable[NamespaceHost]) -> str | None:
    """Return the name of the host to which the clients' host sends packets for `address`, if its ARP cache has one."""
    entry = _run("ip", "neighbor", "show", "to", address)
    return next((host.name for host in hosts if host.mac_address in entry), None)


def remove_network(region: int = 0) -> None:
    subprocess.run(["ip", "link", "del", BRIDGES[region]], env=_environment(), capture_output=True, check=False)


def _new_network_namespace() -> int:
    """Return a descriptor of a new namespace. A temporary thread creates it, because unshare(2) moves its caller."""
    libc = ctypes.CDLL(None, use_errno=True)

    def make() -> int:
        if libc.unshare(_CLONE_NEWNET) != 0:
            number = ctypes.get_errno()
            raise HostEnvironmentError(f"could not create a network namespace: {os.strerror(number)}")
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(make).result()


def _send_signal(processes: Iterable[ProcessHandle], number: signal.Signals) -> None:
    for process in processes:
        process.send_signal(number)


def _run(*command: str) -> str:
    result = subprocess.run(command, env=_environment(), capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise HostEnvironmentError(f"`{' '.join(command)}` failed: {result.stderr.strip() or result.returncode}")
    return result.stdout
