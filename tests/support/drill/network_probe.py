"""Script that exercises the drill network in a namespace and prints JSON. Run by test_network.py."""

import asyncio
import json
import os
import subprocess
import sys
import time

from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.delay_link import LinkDelayProcess
from holdfast_lab.drill.hosts.namespaces import NamespaceHost, TrafficDirection
from holdfast_lab.drill.hosts.probes import expect_stopped, probe_connection, read_process_state

PORT = 5000
SERVER = f"import socket; s = socket.create_server(('', {PORT})); print('ready', flush=True)\nwhile True: s.accept()"


def serve(host: NamespaceHost) -> subprocess.Popen[bytes]:
    """Start a server on the host and wait until it listens."""
    server = subprocess.Popen(host.wrap_command(sys.executable, "-c", SERVER), stdout=subprocess.PIPE)
    assert server.stdout is not None
    server.stdout.readline()
    return server


async def probe_until_reachable(host: NamespaceHost) -> str:
    """Probe the host until the connection attempt no longer times out, which takes a new ARP resolution."""
    for _ in range(10):
        result = await probe_connection(host.address, PORT)
        if result != "timeout":
            return result
    return "timeout"


async def round_trip_ms(address: str) -> float:
    began_at = time.monotonic()
    assert await probe_connection(address, PORT) == "connected"
    return (time.monotonic() - began_at) * 1000


async def probe_faults() -> dict[str, object]:
    result: dict[str, object] = {}
    namespaces.create_network()
    host = NamespaceHost("n1", 1, "10.77.1.1")
    server = serve(host)
    probes = result.setdefault("probes", {})
    assert isinstance(probes, dict)
    probes["healthy"] = await probe_connection(host.address, PORT)
    host.disconnect()
    probes["cut"] = await probe_connection(host.address, PORT)
    host.restore_network()
    probes["repaired"] = await probe_until_reachable(host)
    for direction in TrafficDirection:
        host.drop_traffic(direction)
        probes[f"drop {direction}"] = await probe_connection(host.address, PORT)
        host.restore_network()
    probes["repaired again"] = await probe_until_reachable(host)
    frozen = host.freeze()
    await expect_stopped(frozen.processes)  # signal delivery is asynchronous
    result["frozen"] = [read_process_state(process) for process in frozen.processes]
    frozen.thaw()
    result["killed"] = host.kill()
    server.wait()
    probes["killed"] = await probe_connection(host.address, PORT)
    serve_again = serve(host)
    host.power_off()
    serve_again.wait()
    probes["off"] = await probe_connection(host.address, PORT)
    host.power_on()
    probes["on"] = await probe_until_reachable(host)
    third = serve(host)
    probes["booted"] = await probe_until_reachable(host)
    # A namespace's veth interface exists until the kernel has removed the namespace; keep it from doing so.
    namespace = os.open(f"/proc/{third.pid}/ns/net", os.O_RDONLY)
    host.close()
    third.wait()
    NamespaceHost("n1", 1, "10.77.1.1").close()
    os.close(namespace)
    namespaces.remove_network()
    return result


async def probe_delay() -> dict[str, object]:
    result: dict[str, object] = {}
    namespaces.create_network()
    wired = NamespaceHost("n2", 2, "10.77.1.2", uses_tap=True)
    assert wired.tap_link is not None
    wires = LinkDelayProcess([wired.tap_link], 0.0, seed=1)
    server = serve(wired)
    await probe_until_reachable(wired)  # the delay process may still be starting
    result["quick_ms"] = [await round_trip_ms(wired.address) for _ in range(10)]
    wires.set_jitter(40.0)
    await asyncio.sleep(0.2)  # let the setting reach the delay process
    result["round_trips_ms"] = [await round_trip_ms(wired.address) for _ in range(30)]
    wired.close()
    server.wait()
    wires.close()
    namespaces.remove_network()
    return result


if __name__ == "__main__":
    namespaces.enter_namespace([sys.executable, *sys.argv])
    trial = {"faults": probe_faults, "delay": probe_delay}[sys.argv[1]]
    sys.stdout.write(json.dumps(asyncio.run(trial())))
