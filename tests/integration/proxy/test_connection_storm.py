"""Clients of the `connection-storm` drill, against a real proxy and server."""

import socket
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
import trustme

from holdfast_lab.drill.load.client_group import CONNECTION_LOST, UNFINISHED
from holdfast_lab.drill.overload.logins import LoginStorm
from tests.integration.proxy.test_encryption import write_certificate
from tests.support.proxy.cluster import Cluster, until
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


async def count_outcomes(dsn: str, count: int) -> Counter[str]:
    outcomes: Counter[str] = Counter()
    with closing(LoginStorm(dsn, "newcomers", lambda due_s, error: outcomes.update([error]))) as storm:
        for _ in range(count):
            storm.start_login(0.0)
        await until(lambda: outcomes.total() == count)
    return outcomes


async def test_storm_clients_log_in_query_and_stay_connected(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode="transaction", default_pool_size=2)
    outcomes: list[str] = []
    with closing(LoginStorm(cluster.dsn(), "newcomers", lambda due_s, error: outcomes.append(error))) as storm:
        for _ in range(40):
            storm.start_login(0.0)
        await until(lambda: len(outcomes) == 40)
        assert (set(outcomes), len(proxy.clients)) == ({""}, 40)
    assert b'proxy_transactions_total{database="app"} 40' in proxy.metrics()


async def test_storm_clients_can_connect_directly_to_server(cluster: Cluster, shared_primary: Server) -> None:
    assert await count_outcomes(cluster.dsn(port=str(shared_primary.port)), 3) == {"": 3}
    assert await count_outcomes(cluster.dsn(port=str(shared_primary.port), password="wrong"), 3) == {"28P01": 3}


async def test_storm_clients_use_tls_and_verify_the_certificate(
    cluster: Cluster, shared_primary: Server, tmp_path: Path
) -> None:
    authority = trustme.CA()
    certificate, key = write_certificate(authority, tmp_path, "proxy")
    await cluster.serve(shared_primary, 1)
    await cluster.start(tls_cert_file=certificate, tls_key_file=key)
    dsn = cluster.dsn(sslmode="verify-full", sslrootcert=str(tmp_path / "ca.crt"))
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    assert await count_outcomes(dsn, 3) == {"": 3}
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.crt")
    assert await count_outcomes(dsn, 3) == {CONNECTION_LOST: 3}


async def test_failed_and_unfinished_logins_are_counted(cluster: Cluster) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        dsn, outcomes = cluster.dsn(port=str(listener.getsockname()[1])), []
        assert await count_outcomes(dsn, 3) == {CONNECTION_LOST: 3}
        listener.listen()
        with closing(LoginStorm(dsn, "newcomers", lambda *outcome: outcomes.append(outcome))) as storm:
            storm.start_login(7.0)
    assert outcomes == [(7.0, UNFINISHED)]
