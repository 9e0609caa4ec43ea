"""Services that hang while their peers work."""

import asyncio
import signal

import pytest

from holdfast.postgres.session import ClosableConnection
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, host_cluster
from holdfast_lab.drill.hosts.host import ServiceManager
from holdfast_lab.drill.hosts.probes import wait_until

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

TIMEOUT_S = 150
UNITS = ("holdfast-agent", "holdfast-proxy", "holdfast-etcd")


async def test_frozen_services_are_restarted_and_the_proxy_loses_its_locks() -> None:
    async with host_cluster(progress=print, proxy_workers=2) as cluster:
        if cluster.bed.manager is not ServiceManager.SYSTEMD:
            pytest.skip("not applicable: only systemd has a watchdog")

        def read_property(name: str) -> dict[tuple[str, str], str]:
            return {
                (host.name, unit): host.run(f"systemctl show --value --property={name} {unit}").strip()
                for host in cluster.hosts.values()
                for unit in UNITS
            }

        await cluster.sql("CREATE TABLE locked AS SELECT 1 AS i; GRANT ALL ON locked TO PUBLIC")
        started = await cluster.sql("SELECT pg_postmaster_start_time()", "n2")
        pids = read_property("MainPID")
        async with await ClosableConnection.connect(cluster.app_dsn(["n3"], WRITE_PORT), autocommit=True) as session:
            await session.execute("BEGIN; UPDATE locked SET i = 2")
            statement = asyncio.gather(session.execute("SELECT pg_sleep(3600)"), return_exceptions=True)
            await asyncio.sleep(12)  # nothing shows when the agent has first checked its etcd member
            cluster.hosts["n3"].run("systemctl kill --signal=STOP holdfast-proxy holdfast-etcd")
            agent = cluster.hosts["n2"].find_service("holdfast-agent")
            assert agent is not None
            agent.send_signal(signal.SIGSTOP)

            async def is_unlocked() -> bool:
                return not await cluster.sql("SELECT 1 FROM pg_locks WHERE relation = 'locked'::regclass", "n1")

            assert await wait_until(is_unlocked, TIMEOUT_S, 1), cluster.bed.format_logs(40)
            await statement

        def has_restarted_the_frozen() -> bool:
            changed = {key for key, pid in read_property("MainPID").items() if pid != pids[key]}
            return changed == {("n2", "holdfast-agent"), ("n3", "holdfast-proxy"), ("n3", "holdfast-etcd")}

        assert await wait_until(lambda: asyncio.to_thread(has_restarted_the_frozen), TIMEOUT_S, 2)
        assert await cluster.wait_until_healthy(TIMEOUT_S)
        assert await cluster.sql("SELECT pg_postmaster_start_time()", "n2") == started

        assert "1min" in read_property("WatchdogUSec").values()
        assert (await cluster.holdfast("pause")).returncode == 0
        assert await wait_until(
            lambda: asyncio.to_thread(lambda: "1min" not in read_property("WatchdogUSec").values()), TIMEOUT_S, 1
        )
