"""A virtual address that the manual's hook moves between subnets. This process is the router and its API."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import closing

import pytest
from click.testing import CliRunner

from holdfast.features.deploy.commands.init import init
from holdfast.features.deploy.vip.network import run_program
from holdfast_lab.drill.hosts.bed import open_bed
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import fetch
from tests.extended.hosts import test_vip
from tests.extended.hosts.test_vip import get_holder, surviving_transaction, wait_for, wait_for_problem
from tests.support.project_files import ROOT

pytestmark = test_vip.pytestmark

VIP = "10.9.0.1"
ADDRESSES = {f"n{number}": f"10.0.{number}.10" for number in (1, 2, 3)}
CLIENT = """exec bash -ec 'exec 3<>/dev/tcp/10.77.0.1/7000; echo "$*" >&3; read -r line <&3; echo "$line"' - "$@" """


class Provider:
    """The route of the address, which the hosts in ``denied`` may read but not change."""

    def __init__(self) -> None:
        self.target = "none"
        self.denied: set[str] = set()

    async def route(self, target: str) -> None:
        await run_program("ip", "route", "replace", VIP, "via", target)
        self.target = target

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            match (await reader.readline()).decode().split():
                case ["replace-route", _, target] if target not in self.denied:
                    await self.route(target)
                    writer.write(b"\n")
                case ["show-route", _]:
                    writer.write(f"{self.target}\n".encode())


@pytest.fixture
async def routed(network: None) -> AsyncIterator[tuple[HostCluster, Provider]]:
    provider = Provider()
    page = (ROOT / "docs/admin/one-address.md").read_text()
    with open_bed(print) as bed:
        await test_vip.drop_multicast()
        bed.install_script("provider", CLIENT)
        (bed.root / "hook").write_text(page[page.index("#!/bin/sh") :].partition("```")[0])
        hosts = {name: {"address": bed.create_host(name, address).address} for name, address in ADDRESSES.items()}
        file = bed.root / "cluster.json"
        file.write_text(json.dumps({"name": "main", "hosts": hosts, "vip": VIP, "vip_hook": "hook"}))
        CliRunner().invoke(init, [str(bed.root / "cluster"), f"--file={file}"], catch_exceptions=False)
        cluster = HostCluster(bed, bed.root / "cluster", {}, "session", None)
        try:
            async with await asyncio.start_server(provider.serve, "10.77.0.1", 7000):
                for host in bed.hosts.values():
                    cluster.copy_files(host)
                await asyncio.gather(*(asyncio.to_thread(host.power_on) for host in bed.hosts.values()))
                cluster.vip = None  # install would wait for the address to leave the primary
                await cluster.install()
                cluster.vip = VIP
                yield cluster, provider
        finally:
            print(bed.format_logs(300))
            await cluster.close()


async def test_route_follows_the_holder_that_can_serve(routed: tuple[HostCluster, Provider]) -> None:
    cluster, provider = routed
    await test_vip.wait_until_sound(cluster)
    holder = await get_holder(cluster)
    other = cluster.hosts["n2" if holder.name == "n3" else "n3"]
    assert provider.target == holder.address
    for user in ("postgres", "holdfast-proxy"):
        search = "find /etc/holdfast-vip /run/holdfast-vip -writable -o -name hook -readable"
        assert holder.attempt(f"cd /; runuser -u {user} -- {search}").stdout == ""

    # A standby is cut off from the other hosts, but not from the provider.
    async with surviving_transaction(cluster):
        rule = f"type filter hook forward priority 0; ip saddr {other.address} drop; ip daddr {other.address} drop;"
        await run_program("nft", "--file=-", stdin=f"table ip cut {{ chain cut {{ {rule} }}; }}\n")
        await wait_for_problem(cluster, other, "does not deliver")
        for _ in range(10):  # the duration of the fault; these requests keep the host from fencing itself
            await asyncio.to_thread(test_vip.read_state, cluster, other)
            await asyncio.sleep(1)
        await run_program("nft", "delete", "table", "ip", "cut")
        await test_vip.wait_until_sound(cluster)
    assert provider.target == holder.address

    await provider.route(other.address)  # a former holder's request takes effect late
    await wait_for(lambda: provider.target == holder.address)

    provider.denied.add(holder.address)
    await provider.route(other.address)
    await wait_for_problem(cluster, holder, "exited with status")
    status = await cluster.holdfast("status")
    assert status.returncode != 0
    assert "hook move" in status.stdout
    await wait_for(lambda: any(h.address == provider.target and h.has_address(VIP) for h in cluster.hosts.values()))
    successor = await get_holder(cluster)
    assert successor is not holder
    await wait_for(lambda: test_vip.read_state(cluster, successor)["problem"] is None)
    assert await fetch(cluster.write_dsns[0], "SELECT 1") == [(1,)]

    started_s = time.monotonic()
    await asyncio.to_thread(successor.power_off)
    await wait_for(lambda: provider.target != successor.address)
    print(f"the route moved after {time.monotonic() - started_s:.1f} s")
    assert await fetch(cluster.write_dsns[0], "SELECT 1") == [(1,)]
