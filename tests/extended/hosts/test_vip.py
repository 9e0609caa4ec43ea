"""The virtual address of ``holdfast init --vip``, with keepalived and the documented connection strings."""

import asyncio
import json
import shutil
import signal
import socket
import ssl
import time
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from ipaddress import IPv4Address
from pathlib import Path

import psycopg
import pytest

from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.core.model.proxy_status import VirtualAddressStatus
from holdfast.features.deploy.vip.network import run_program
from holdfast.features.deploy.vip.rules import ESTABLISHED_PRIORITY, identify_router
from holdfast.postgres.session import ClosableConnection
from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.host import Host, ServiceManager
from holdfast_lab.drill.hosts.namespaces import TrafficDirection
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from tests.support.project_files import read_commands

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not all(map(shutil.which, ("keepalived", "nft"))), reason="keepalived or nft is not installed"),
]

TIMEOUT_S = 90
PRIORITY_OFFSET = 22
JDBC_JAR = Path("/usr/share/java/postgresql.jar")


async def drop_multicast() -> None:
    """Make the bridge deliver no IP multicast between the hosts. This process still receives it."""
    rule = "type filter hook forward priority 0; ip daddr 224.0.0.0/4 drop;"
    await run_program("nft", "--file=-", stdin=f"table bridge multicast {{ chain forward {{ {rule} }}; }}\n")


@asynccontextmanager
async def vip_cluster(*, separate_proxies: bool = False) -> AsyncIterator[HostCluster]:
    await drop_multicast()
    async with host_cluster(progress=print, with_vip=True, separate_proxies=separate_proxies) as cluster:
        try:
            yield cluster
        finally:
            print(cluster.bed.format_logs(150))


async def wait_for(condition: Callable[[], bool]) -> None:
    assert await wait_until(lambda: asyncio.to_thread(condition), TIMEOUT_S, 0.2)


async def get_holder(cluster: HostCluster) -> Host:
    name = await cluster.find_vip_holder()
    assert name is not None
    return cluster.hosts[name]


def read_priority(host: Host) -> int:
    return int(host.attempt("cat /run/holdfast-vip/priority").stdout or 0)


async def wait_until_established(cluster: HostCluster) -> None:
    """Wait for an advertisement with the highest priority, at which a former holder is most likely to prevail."""
    group, _ = identify_router(IPv4Address(cluster.vip))
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.getprotobyname("vrrp")) as sock:
        membership = socket.inet_aton(group) + socket.inet_aton("10.77.0.1")
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        sock.setblocking(False)
        async with asyncio.timeout(TIMEOUT_S):
            while (await asyncio.get_running_loop().sock_recv(sock, 64))[PRIORITY_OFFSET] != 1 + ESTABLISHED_PRIORITY:
                pass


async def wait_until_backup(cluster: HostCluster, host: Host) -> None:
    await wait_for(lambda: not host.has_address(str(cluster.vip)) and read_priority(host) > 0)


@asynccontextmanager
async def surviving_transaction(cluster: HostCluster) -> AsyncIterator[None]:
    """Keep a transaction busy during the block, so that even a brief move of the address aborts it."""
    async with await ClosableConnection.connect(cluster.write_dsns[0]) as connection:
        await connection.execute("SELECT pg_current_xact_id()")
        is_done = False

        async def run() -> None:
            while not is_done:
                await connection.execute("SELECT pg_sleep(0.01)")

        running = asyncio.create_task(run())
        try:
            yield
        finally:
            is_done = True
            await running


def inject(fault: str, host: Host) -> Callable[[], object]:
    """Inject a fault, and return the function that repairs it."""
    match fault:
        case "freeze":
            return host.freeze().thaw
        case "kill":
            host.kill()
            return host.power_on
        case "power":
            host.power_off()
            return host.power_on
        case "link":
            host.disconnect()
            return host.restore_network
        case "in" | "out":
            host.drop_traffic(TrafficDirection(fault))
            return host.restore_network
        case "proxy-stop":
            host.run("systemctl kill --signal=KILL holdfast-proxy; systemctl stop holdfast-proxy")
            return lambda: host.run("systemctl start holdfast-proxy")
        case _:
            host.run("systemctl kill --signal=STOP holdfast-proxy")
            return lambda: host.run("systemctl kill --signal=CONT holdfast-proxy")


@pytest.mark.parametrize(
    "faults",
    [
        # The address alternates, so a repeated fault meets both the higher and the lower priority.
        ("freeze", "freeze", "link", "link", "kill", "power"),
        ("in", "out", "proxy-stop", "proxy-freeze"),
    ],
    ids=["host", "partial"],
)
async def test_clients_leave_a_failed_holder_and_do_not_notice_its_return(faults: tuple[str, ...]) -> None:
    async with vip_cluster(separate_proxies=True) as cluster:
        for fault in faults:
            await check_takeover(cluster, fault)


async def check_takeover(cluster: HostCluster, fault: str) -> None:
    vip = str(cluster.vip)
    holder = await get_holder(cluster)
    (other,) = (cluster.hosts[name] for name in cluster.proxies if name != holder.name)
    await wait_until_backup(cluster, other)
    await wait_until_established(cluster)
    async with (
        await ClosableConnection.connect(cluster.write_dsns[0], autocommit=True) as waiting,
        await ClosableConnection.connect(cluster.write_dsns[0], autocommit=True) as sending,
    ):
        pending = asyncio.create_task(waiting.execute("SELECT pg_sleep(3600)"))
        await sending.execute("SELECT")
        repair = inject(fault, holder)
        started_s = time.monotonic()
        errors = await asyncio.gather(pending, sending.execute("SELECT"), return_exceptions=True)
        assert all(isinstance(error, psycopg.OperationalError) for error in errors)
    await wait_for(lambda: other.has_address(vip))
    async with surviving_transaction(cluster):
        print(f"{fault} of {holder.name}: reconnected after {time.monotonic() - started_s:.2f} s")
        for _ in range(10):  # the former holder's kernel must not answer ARP requests
            await run_program("ip", "neighbor", "flush", "to", vip)
            await fetch(cluster.read_dsn, "SELECT")
            assert await cluster.find_vip_holder() == other.name
        if fault == "link":
            await wait_for(lambda: not holder.has_address(vip))
            await wait_for(lambda: holder.has_address(vip))  # it hears no other holder
        await asyncio.to_thread(repair)
        await wait_until_backup(cluster, holder)
        await wait_for(lambda: not holder.run(f"ss -Htn state established src {vip}"))
    assert await cluster.find_vip_holder() == other.name


async def test_address_stays_with_its_clients_and_leaves_the_primary_without_them() -> None:
    async with vip_cluster() as cluster:
        holder = await get_holder(cluster)
        assert holder.name != "n1"
        status = (await cluster.holdfast("status", "--verbose")).stdout
        assert cluster.write_dsns[0].partition("@")[2].replace("/app?", "/?") in status
        for user in ("postgres", "holdfast-proxy"):
            search = f"cd /; runuser -u {user} -- find /etc/holdfast-vip /run/holdfast-vip -writable"
            assert holder.attempt(search).stdout == ""

        async with surviving_transaction(cluster):
            await asyncio.to_thread(holder.run, "nft flush ruleset")
            await wait_for(lambda: "holdfast_vip" in holder.run("nft list tables"))
        if cluster.bed.manager is ServiceManager.SYSTEMD:
            await check_proxy_restart(cluster, holder)

        async with await ClosableConnection.connect(cluster.write_dsns[0], autocommit=True) as session:
            assert (await cluster.holdfast("switchover", "--to", holder.name)).returncode == 0
            await session.execute("SELECT pg_sleep(15)")  # without clients, the address would move in this time
            assert await cluster.find_vip_holder() == holder.name
        await wait_until_backup(cluster, holder)
        assert await fetch(cluster.write_dsns[0], "SELECT 1") == [(1,)]


async def check_proxy_restart(cluster: HostCluster, holder: Host) -> None:
    takeovers = cluster.bed.format_logs(100_000).count("Entering MASTER")
    async with await ClosableConnection.connect(cluster.write_dsns[0]) as connection:
        await connection.execute("SELECT pg_current_xact_id()")
        restart = asyncio.create_task(asyncio.to_thread(holder.run, "systemctl restart holdfast-proxy"))
        await connection.execute("SELECT pg_sleep(4)")  # without a proxy, the address would move in this time
    await restart
    await fetch(cluster.write_dsns[0], "SELECT")
    assert cluster.bed.format_logs(100_000).count("Entering MASTER") == takeovers


@pytest.mark.skipif(not (shutil.which("javac") and JDBC_JAR.exists()), reason="the JDK or pgjdbc is not installed")
async def test_waiting_jdbc_client_reconnects_after_the_holder_freezes() -> None:
    async with vip_cluster() as cluster:
        (sysctl,) = read_commands("client/connection-strings.md", "JDBC")
        await run_program("sh", "-ec", sysctl)  # the settings belong to the private network namespace
        printed = json.loads((await cluster.holdfast("status", "--json")).stdout)["connection_strings"]["jdbc"]
        holder = await get_holder(cluster)
        addresses = [f"{host.address}:6432" for host in (holder, cluster.hosts["n1"])]
        listed = build_connection_strings(addresses, str(cluster.directory / "operator/ca.crt")).jdbc
        source = Path(__file__).with_name("Reconnect.java")
        command = ("java", "-cp", str(JDBC_JAR), str(source), printed, listed)
        client = asyncio.create_task(run_program(*command, stdin=f"{cluster.app_password}\n"))
        sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        while not client.done() and not await cluster.sql(sleeping):
            await asyncio.wait([client], timeout=0.5)
        holder.freeze()
        assert (await client).split() == ["08006", "app", "app"]


async def test_packet_loss_stalled_checks_and_a_deaf_backup_do_not_move_the_address() -> None:
    async with vip_cluster(separate_proxies=True) as cluster:
        holder = await get_holder(cluster)
        rule = "type filter hook postrouting priority 0; numgen random mod 100 < 2 drop;"
        await run_program("nft", "--file=-", stdin=f"table bridge loss {{ chain loss {{ {rule} }}; }}\n")
        async with surviving_transaction(cluster):
            for unit in ("holdfast-proxy", "holdfast-vip"):
                process = holder.find_service(unit)
                assert process is not None
                process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(15)  # the duration of the fault
                process.send_signal(signal.SIGCONT)
            await wait_until_established(cluster)
            (backup,) = (cluster.hosts[name] for name in cluster.proxies if name != holder.name)
            backup.drop_traffic(TrafficDirection.IN)
            await wait_for(lambda: read_priority(backup) < 0)  # it has claimed the address, and was fenced
            backup.restore_network()
            await wait_until_backup(cluster, backup)
        assert await cluster.find_vip_holder() == holder.name


async def test_idle_transaction_survives_lost_keepalives_but_not_the_loss_of_the_holder() -> None:
    async with vip_cluster() as cluster:
        holder = await get_holder(cluster)
        assert holder.name != "n1"
        await cluster.sql("CREATE TABLE locked AS SELECT 1 AS i; GRANT ALL ON locked TO PUBLIC")
        async with await ClosableConnection.connect(cluster.write_dsns[0], autocommit=True) as connection:
            await connection.execute("BEGIN; UPDATE locked SET i = 2")
            ((port,),) = await (await connection.execute("SELECT inet_client_port()")).fetchall()
            await asyncio.sleep(0.5)  # a delayed acknowledgement must not count as a keepalive
            rule = f"type filter hook postrouting priority 0; tcp sport {port} numgen inc mod 1000 < 2 drop;"
            await run_program("nft", "--file=-", stdin=f"table bridge loss {{ chain loss {{ {rule} }}; }}\n")
            await asyncio.sleep(7)  # the duration of the fault
            await connection.execute("SELECT")
            await asyncio.sleep(1)  # the server sends keepalives only after its response has been acknowledged
            holder.power_off()
            await connection.close()
        started_s = time.monotonic()
        async with await ClosableConnection.connect(cluster.write_dsns[0]) as connection:
            await connection.execute(f"SET LOCAL lock_timeout = '{TIMEOUT_S}s'")
            assert await (await connection.execute("SELECT i FROM locked FOR UPDATE")).fetchall() == [(1,)]
        print(f"the lock was released after {time.monotonic() - started_s:.1f} s")


def read_state(cluster: HostCluster, host: Host) -> VirtualAddressStatus:
    tls = ssl.create_default_context(cafile=cluster.directory / "operator/ca.crt")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    with opener.open(f"https://{host.address}:8009/v1/status", timeout=TIMEOUT_S) as response:
        state: VirtualAddressStatus = json.load(response)["virtual_address"]
    return state


async def wait_for_problem(cluster: HostCluster, host: Host, text: str) -> None:
    await wait_for(lambda: text in (read_state(cluster, host)["problem"] or ""))


async def wait_until_sound(cluster: HostCluster) -> None:
    def is_sound() -> bool:
        states = [read_state(cluster, host) for host in cluster.hosts.values()]
        return sum(state["is_holder"] for state in states) == 1 and not any(state["problem"] for state in states)

    await wait_for(is_sound)


async def test_faults_of_the_service_are_reported_and_repaired() -> None:
    freeze_keepalived = "kill -STOP $(cat /run/holdfast-vip/vrrp.pid)"
    async with vip_cluster() as cluster:
        await wait_until_sound(cluster)
        holder = await get_holder(cluster)
        first, second = (host for host in cluster.hosts.values() if host is not holder)
        async with surviving_transaction(cluster):
            holder.run("nft flush table netdev holdfast_vip")
            holder.run("cd /etc/holdfast-vip; cp ca.crt saved; cp /etc/holdfast/tls.crt ca.crt")
            first.run(freeze_keepalived)
            second.run("systemctl stop holdfast-vip")
            await wait_for_problem(cluster, first, "does not process advertisements")
            await wait_for_problem(cluster, second, "is not running")
            await wait_for_problem(cluster, holder, "could not verify the proxy")
            assert "@lease" in holder.run("nft list ruleset")
            holder.run("cd /etc/holdfast-vip; mv saved ca.crt")
            second.run("systemctl start holdfast-vip")
            await wait_until_sound(cluster)

            rule = f"type filter hook input priority 0; ip saddr {second.address} ip protocol 112 drop;"
            first.run(f"nft 'table ip fault {{ chain input {{ {rule} }}; }}'")
            await wait_for_problem(cluster, first, f"from {second.address} do not reach {first.address}")
            first.run("nft delete table ip fault")
            await wait_until_sound(cluster)

        holder.run(freeze_keepalived)
        await wait_for_problem(cluster, holder, "does not advertise")
        await wait_until_sound(cluster)
        (await get_holder(cluster)).run(f"ip address flush to {cluster.vip}/32")
        await wait_until_sound(cluster)
        for host in cluster.hosts.values():
            host.recreate_interface()
        await wait_until_sound(cluster)
        assert await fetch(cluster.write_dsns[0], "SELECT 1") == [(1,)]
