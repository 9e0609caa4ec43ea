"""Incident reports on the hosts of ``holdfast init``, where a proxy and an etcd member fail with the primary."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from itertools import pairwise

import psycopg
import pytest

from holdfast.cluster.switchover import switch_over
from holdfast.features.incident.operations import read_incident_log
from holdfast.features.incident.outage import LostProxy, OutageBasis
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, HostCluster
from holdfast_lab.drill.hosts.probes import fetch, wait_until

pytestmark = [pytest.mark.live, pytest.mark.timeout(1200)]

TIMEOUT_S = 180
CLIENTS = 6
HOST_FAULTS = ("power loss", "link down", "kill all")
_OPTIONS = "&connect_timeout=2&keepalives_idle=1&keepalives_interval=1&tcp_user_timeout=2000"
_WRITE = "INSERT INTO t VALUES (1) RETURNING pg_walfile_name(pg_current_wal_lsn())"


async def write(cluster: HostCluster, proxies: Sequence[str], acknowledged_ms: dict[int, list[float]]) -> None:
    """Add the time of each write to the list of its epoch, and change to the next proxy after an error."""
    while True:
        for proxy in proxies:
            with contextlib.suppress(psycopg.OperationalError, psycopg.errors.InternalError):
                async with await psycopg.AsyncConnection.connect(
                    cluster.app_dsn([proxy], WRITE_PORT) + _OPTIONS, autocommit=True
                ) as connection:
                    while True:
                        ((segment,),) = await (await connection.execute(_WRITE)).fetchall()
                        acknowledged_ms.setdefault(int(segment[:8], 16), []).append(time.monotonic() * 1000)
                        await asyncio.sleep(0.02)


async def inject(cluster: HostCluster, node: str, fault: str) -> Callable[[], None]:
    """Inject the fault, and return the function that repairs it."""
    host = cluster.hosts[node]
    if fault == "freeze":
        return (await asyncio.to_thread(host.freeze)).thaw
    if fault == "link down":
        await asyncio.to_thread(host.disconnect)
        return host.restore_network
    if fault == "switchover":
        await switch_over(cluster, None)
    elif fault == "kill postgres":
        await cluster.kill_postgres(node)
    else:
        await asyncio.to_thread(host.kill if fault == "kill all" else host.power_off)
    return host.power_on


async def check_report(cluster: HostCluster, fault: str, *, is_spread: bool) -> None:
    state = await cluster.read_cluster_state()
    assert state is not None
    node = state.committed.leader.node
    proxy = LostProxy(f"{cluster.hosts[node].address}:{WRITE_PORT}", CLIENTS // 3 if is_spread else CLIENTS)
    order = sorted(cluster.nodes, key=lambda name: name != node)
    acknowledged_ms: dict[int, list[float]] = {}

    async def is_loaded() -> bool:
        await cluster.discover()
        is_counted = proxy in [LostProxy(record.name, record.clients) for record in cluster.topology.proxies]
        return is_counted and len(acknowledged_ms.get(state.epoch, ())) > 300

    async def has_resumed() -> bool:
        return any(epoch > state.epoch and len(times) > 300 for epoch, times in acknowledged_ms.items())

    orders = [[order[number % 3]] if is_spread else order for number in range(CLIENTS)]
    writers = [asyncio.create_task(write(cluster, [*first, *order[1:]], acknowledged_ms)) for first in orders]
    try:
        assert await wait_until(is_loaded, TIMEOUT_S, interval_s=0.5)
        has_dcs_leader = await cluster.find_dcs_leader() == node
        repair = await inject(cluster, node, fault)
        assert await wait_until(has_resumed, TIMEOUT_S)
        await asyncio.to_thread(repair)
    finally:
        await cancel_and_wait(*writers)
    assert await cluster.wait_until_healthy(TIMEOUT_S)

    log = await read_incident_log(cluster)
    epoch = sorted(acknowledged_ms)[1]
    incident = log.get_incident(epoch)
    first_ms = acknowledged_ms[epoch][0]
    # A commit that was in doubt is acknowledged after the failover, with the former primary's result.
    times_ms = [*(ms for ms in acknowledged_ms[state.epoch][300:] if ms < first_ms), first_ms]
    stall_ms = max(later - earlier for earlier, later in pairwise(times_ms))
    print(f"{fault} (etcd leader: {has_dcs_leader}): {stall_ms:.0f} ms;", incident.outage, incident.summary[2:4])
    assert incident.outage is not None
    assert incident.outage.basis in (OutageBasis.COMMITS, OutageBasis.LOST_PROXY)
    assert incident.outage_ms == pytest.approx(stall_ms, rel=0.1, abs=100)
    assert incident.lost_proxies == ((proxy,) if fault in (*HOST_FAULTS, "freeze") else ())
    assert all(step.is_finished for past in log.incidents[:-1] for step in past.steps)
    assert not [event for event in log.events if event.kind == "wal.analysis_failed"]


@pytest.mark.parametrize("is_spread", [True, False], ids=["clients-on-all-proxies", "clients-on-lost-proxy"])
async def test_reports_agree_with_clients(cluster: HostCluster, is_spread: bool) -> None:
    await fetch(cluster.write_dsn, "CREATE TABLE public.t (i int)")
    for fault in (*HOST_FAULTS, "freeze", "kill postgres", "switchover") if is_spread else HOST_FAULTS:
        await check_report(cluster, fault, is_spread=is_spread)
