"""The agent ends the sessions of a lost proxy, and no others."""

import asyncio
from contextlib import aclosing

import pytest

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.lost_proxies import LostProxyService
from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.proxy_backends import ProxyBackends, derive_process_id
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.postgres.lab import Lab
from tests.support.proxy.cluster import KEYS, member

pytestmark = pytest.mark.live


async def test_only_sessions_of_a_silent_proxy_outside_a_commit_are_ended(lab: Lab) -> None:
    primary = await lab.primary(hba=("host all all 127.0.0.1/32 scram-sha-256",))
    await lab.execute("a", "CREATE TABLE t (n int)")
    quorum = Quorum(frozenset({member("b")}), 1)
    await primary.set_quorum(quorum)
    await lab.until(primary, lambda view: view.standby_names_applied and view.synchronous_standby_names == str(quorum))
    idle, running, committing, direct = [await lab.connect("a") for _ in range(4)]
    for connection in (idle, running, direct):
        await connection.execute("BEGIN; INSERT INTO t VALUES (1)")
    statements = asyncio.gather(
        running.execute("SELECT pg_sleep(600)"), committing.execute("INSERT INTO t VALUES (2)"), return_exceptions=True
    )
    for event in ("SyncRep", "PgSleep"):
        await lab.until_rows("a", f"SELECT 1 FROM pg_stat_activity WHERE wait_event = '{event}'")
    pids = [connection.info.backend_pid for connection in (idle, running, committing)]
    process_id = derive_process_id("secret")

    async def count_ended(
        *,
        has_lease: bool = False,
        reports: bool = False,
        has_dcs: bool = True,
        is_paused: bool = False,
        address: str = "127.0.0.1",
        timeout_s: float = 0,
        secret: str = "secret",
    ) -> int:
        report = ProxyBackends(secret=secret, pids=frozenset(pids))
        ended: list[int] = []
        cache = DcsCache(MemoryDcs("main"), KEYS, lambda: None)
        cache.connected = has_dcs
        cache.policy = Policy(paused=is_paused)
        cache.proxy_epochs[f"{KEYS.proxy_epoch(process_id)}/1"] = 1
        service = LostProxyService(cache, primary.instance, lambda _, count: ended.append(count), timeout_s)
        service.accept(report, address, is_local=False)
        if not has_lease:
            cache.proxy_epochs.clear()
        for _ in range(2):
            await service.check(timeout_s + 1)
            if reports:
                service.accept(report, address, is_local=False)
        return sum(ended)

    assert await count_ended(secret=process_id) == 0  # a reader of etcd knows no more than this
    assert await count_ended(has_lease=True) == 0
    assert await count_ended(reports=True) == 0
    assert await count_ended(has_dcs=False) == 0
    assert await count_ended(is_paused=True) == 0
    assert await count_ended(address="192.0.2.1") == 0
    assert await count_ended(timeout_s=600) == 0  # the statements are recent
    assert await count_ended() == 2
    await lab.until_rows("a", f"SELECT 1 FROM pg_stat_activity WHERE pid IN ({pids[0]}, {pids[1]})", present=False)
    assert await (await direct.execute("SELECT n FROM t")).fetchall() == [(1,)]
    await direct.execute("SELECT pg_cancel_backend(%s)", (pids[2],))
    await statements


@pytest.mark.parametrize("is_local", [False, True])
async def test_session_on_the_unix_socket_is_ended_only_for_a_local_proxy(lab: Lab, is_local: bool) -> None:
    primary = await lab.primary()
    session = primary.instance.new_session()
    ended: list[int] = []
    async with aclosing(session):
        ((pid, address),) = await session.fetch("SELECT pg_backend_pid(), inet_client_addr()")
        assert address is None
        cache = DcsCache(MemoryDcs("main"), KEYS, lambda: None)
        cache.connected = True
        cache.proxy_epochs[f"{KEYS.proxy_epoch(derive_process_id('secret'))}/1"] = 1
        service = LostProxyService(cache, primary.instance, lambda _, count: ended.append(count), 0)
        service.accept(ProxyBackends(secret="secret", pids=frozenset({pid})), "192.0.2.1", is_local=is_local)
        cache.proxy_epochs.clear()
        for _ in range(2):
            await service.check(1)
    assert sum(ended) == is_local
