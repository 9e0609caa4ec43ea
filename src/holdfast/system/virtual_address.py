"""The file through which ``holdfast run vip`` reports its state to the proxy on the same host."""

import json
import os
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

from holdfast.core.model.proxy_status import VirtualAddressStatus
from holdfast.core.model.topology import ProxyRecord
from holdfast.system.files import write_atomically

VIP_STATE_MAX_AGE_S = 30.0
"""Time without a check of the virtual address after which the proxy reports its service as hung."""


CONFIG_FILE: Final = Path("/etc/holdfast-vip/vip.toml")
RUNTIME_DIR: Final = Path("/run/holdfast-vip")
"""systemd removes this directory when the service stops."""
_STATE_FILE: Final = "state.json"


def has_address(vip: IPv4Address) -> bool:
    """Return whether this host has the address. Nothing is sent, and ``ip_nonlocal_bind`` has no effect."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        return sock.connect_ex((str(vip), 1)) == 0 and sock.getsockname()[0] == str(vip)


def is_holder(proxies: Iterable[ProxyRecord]) -> bool:
    """Return whether this host is known to have the virtual address of one of the proxies."""
    for address in {proxy.virtual_write_address for proxy in proxies if proxy.virtual_write_address}:
        with suppress(ValueError, OSError):  # a load balancer has a name instead
            if has_address(IPv4Address(address.rpartition(":")[0])):
                return True
    return False


def write_state(
    vip: IPv4Address,
    problem: str | None,
    runtime_dir: Path = RUNTIME_DIR,
    *,
    is_delivered: bool = True,
    blocked_path: tuple[IPv4Address, IPv4Address] | None = None,
) -> None:
    """Publish the result of a check. Unless ``is_delivered``, having the address is not enough. Raises `OSError`.

    ``blocked_path`` has the sender and the receiver if the ``problem`` is that VRRP packets do not arrive.
    """
    state = {
        "address": str(vip),
        "problem": problem,
        "is_delivered": is_delivered,
        "blocked_path": [str(host) for host in blocked_path or ()],
        "checked_at_s": time.monotonic(),
    }
    write_atomically(runtime_dir / _STATE_FILE, json.dumps(state), None, 0o644)


def read_status(
    vip: str | None, config_file: Path = CONFIG_FILE, runtime_dir: Path = RUNTIME_DIR
) -> VirtualAddressStatus | None:
    """Return the state of the service, or None if Holdfast does not manage the address on this host."""
    if vip is None or not any(map(os.path.exists, (config_file, config_file.with_name("ca.crt"), runtime_dir))):
        return None
    try:
        is_here = has_address(IPv4Address(vip))
        return _read_state(vip, runtime_dir, is_here=is_here)
    except (OSError, ValueError, KeyError) as error:
        return {"is_holder": False, "problem": f"could not read the state of holdfast-vip.service ({error})"}


def _read_state(vip: str, runtime_dir: Path, *, is_here: bool) -> VirtualAddressStatus:
    try:
        state = json.loads((runtime_dir / _STATE_FILE).read_bytes())
    except PermissionError:
        return VirtualAddressStatus(is_holder=is_here, problem=None)
    except FileNotFoundError:
        return VirtualAddressStatus(is_holder=is_here, problem="holdfast-vip.service is not running")
    problem: str | None = state["problem"]
    if state["address"] != vip:
        problem = f"holdfast-vip.service manages {state['address']}, but proxy.virtual_address is {vip}"
    elif time.monotonic() - state["checked_at_s"] > VIP_STATE_MAX_AGE_S:
        problem = f"holdfast-vip.service has not checked the address for over {VIP_STATE_MAX_AGE_S:.0f} s"
    elif blocked_path := state.get("blocked_path"):
        return VirtualAddressStatus(is_holder=is_here, problem=problem, blocked_path=blocked_path)
    elif problem is None and is_here and not state.get("is_delivered", True):
        problem = "the host has the address, but the provider does not deliver it there yet"
    return VirtualAddressStatus(is_holder=is_here, problem=problem)
