"""The service of the virtual address alone, while its peers change. An echo server stands for the proxy."""

import asyncio
import signal
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing

import pytest
import trustme

from holdfast.features.deploy.provision.rendering import render_unit
from holdfast.features.deploy.vip.rules import ESTABLISHED_PRIORITY
from holdfast_lab.drill.hosts.bed import open_bed
from holdfast_lab.drill.hosts.host import Host
from tests.extended.hosts import test_vip
from tests.extended.hosts.test_vip import drop_multicast, wait_for

pytestmark = test_vip.pytestmark

VIP = "10.77.1.100"
UNITS = {
    "holdfast-vip.service": render_unit("vip"),
    "echo.socket": "[Socket]\nListenStream=0.0.0.0:6432\nAccept=yes\n",
    "echo@.service": "[Service]\nExecStart=cat\nStandardInput=socket\n",
}


@pytest.fixture
def hosts(network: None) -> Iterator[list[Host]]:
    with open_bed(print) as bed:
        for number in (1, 2, 3):
            host = bed.create_host(f"p{number}", f"10.77.1.{number}")
            for name, text in UNITS.items():
                host.path(f"/etc/systemd/system/{name}").write_text(text)
            host.power_on()
            host.run("id holdfast-vip || useradd --system holdfast-vip; mkdir /etc/holdfast-vip")
            host.run("systemctl start echo.socket")
            trustme.CA().cert_pem.write_to_path(host.path("/etc/holdfast-vip/ca.crt"))
        yield list(bed.hosts.values())
        print(bed.format_logs(100))


def configure(host: Host, listed: Sequence[Host]) -> None:
    host.path("/etc/holdfast-vip/vip.toml").write_text(f"""
        address = "{VIP}"
        rank = {listed.index(host)}
        ca_file = "/etc/holdfast-vip/ca.crt"
        proxy_ports = [6432]
        proxy_url = "https://{host.address}:8009"
        peer_urls = {[f"https://{peer.address}:8009" for peer in listed if peer is not host]}
    """)


async def start(host: Host, listed: Sequence[Host]) -> None:
    configure(host, listed)
    await asyncio.to_thread(host.run, "systemctl start holdfast-vip")


async def wait_for_log(host: Host, text: str) -> None:
    await wait_for(lambda: text in host.read_log())


@asynccontextmanager
async def sole_holder(holder: Host, others: Sequence[Host]) -> AsyncIterator[None]:
    """Check that a connection survives the block, and that no host claims the address in it, however briefly."""
    await wait_for(lambda: holder.has_address(VIP))
    reader, writer = await asyncio.open_connection(VIP, 6432)

    async def echo() -> None:
        while True:
            writer.write(b"x")
            await asyncio.wait_for(reader.readexactly(1), 10)
            await asyncio.sleep(0.1)  # the client's rate

    claims = [host.read_log().count("Entering MASTER") for host in others]
    with closing(writer):
        async with asyncio.TaskGroup() as group:
            client = group.create_task(echo())
            yield
            client.cancel()
    assert [host.read_log().count("Entering MASTER") for host in others] == claims
    assert not any(host.has_address(VIP) for host in others)


async def test_hosts_with_different_lists_have_one_holder_without_multicast(hosts: list[Host]) -> None:
    first, second, third = hosts
    await drop_multicast()
    await start(first, [first, second])
    async with sole_holder(first, [second, third]):
        await start(second, [first, second])
        await wait_for_log(second, "Entering BACKUP")
        await wait_for(lambda: test_vip.read_priority(first) == ESTABLISHED_PRIORITY)
        # The holder does not list the added host, and is too slow to learn of it.
        service = first.find_service("holdfast-vip")
        assert service is not None
        service.send_signal(signal.SIGSTOP)
        await start(third, hosts)
        await wait_for_log(third, "vip.priority_changed")
        await asyncio.sleep(8)  # the duration of the fault
        service.send_signal(signal.SIGCONT)
        await wait_for_log(third, "Entering BACKUP")
        limits = first.run("grep 'realtime timeout' /proc/$(cat /run/holdfast-vip/vrrp.pid)/limits")
        assert limits.split()[-3:] == ["10000000", "10000000", "us"]  # despite the reload
        # The holder is removed from the lists while it still runs.
        await asyncio.to_thread(second.run, "systemctl stop holdfast-vip")
        await start(second, [second, third])
        await wait_for(lambda: test_vip.read_priority(second) > 0)
    first.power_off()
    await wait_for(lambda: ESTABLISHED_PRIORITY in map(test_vip.read_priority, (second, third)))
    holder, backup = (second, third) if second.has_address(VIP) else (third, second)
    async with sole_holder(holder, [backup]):
        assert not backup.has_address(VIP)
        backup.power_off()
        holder.run("ip neighbor flush all")  # no unicast advertisement can leave the host any more
        await asyncio.sleep(3)  # longer than the lease
        assert "elements" in holder.run("nft list set netdev holdfast_vip lease")
