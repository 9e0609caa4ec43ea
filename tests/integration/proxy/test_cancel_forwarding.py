"""Cancel requests that arrive at a proxy other than their session's."""

import asyncio
import secrets
import socket
from contextlib import closing

import aiohttp
import psycopg
import pytest

from holdfast.core.model.proxy_peers import CancelKey, PeerReply, PeerRequest
from holdfast.core.model.topology import ProxyRecord
from holdfast.core.pgwire import messages as m
from holdfast.proxy.cancellation import Cancellation
from holdfast.proxy.peers import PeerTokens
from holdfast.proxy.run import Proxy
from holdfast.system.security.tls import create_verifying_context, get_client_context
from holdfast_lab.memory_dcs import DcsFault
from tests.support.proxy.cluster import KEYS, Cluster, fetch, until, wait_until_active
from tests.support.proxy.peers import Proxies
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

SLEEP = "select pg_sleep(602)"


@pytest.fixture(autouse=True)
async def _serve(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)


async def send_cancel(proxy: Proxy, key: CancelKey) -> None:
    """Send a request as libpq does, and wait until the proxy closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy.settings.proxy.write_port)
    with closing(writer):
        writer.write(m.cancel_request(*key))
        assert await reader.read() == b""


async def start_statement(proxies: Proxies, owner: Proxy, server: Server) -> tuple[CancelKey, asyncio.Task[object]]:
    statement = asyncio.create_task(fetch(await proxies.connect(owner), SLEEP))
    await wait_until_active(server, SLEEP)
    (key,) = owner._sessions
    return key, statement


async def expect_cancelled(statement: asyncio.Task[object]) -> None:
    with pytest.raises(psycopg.errors.QueryCanceled):
        await statement


async def publish_peer(cluster: Cluster, listener: socket.socket, *, uses_tls: bool) -> None:
    record = ProxyRecord.build(socket.gethostname(), "127.0.0.1", 1, 2, listener.getsockname()[1], uses_tls=uses_tls)
    await cluster.dcs.put(KEYS.proxy_address(record.name), record.to_json())


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_request_reaches_its_proxy_without_the_dcs(
    proxies: Proxies, shared_primary: Server, pool_mode: str
) -> None:
    owner = await proxies.start(pool_mode=pool_mode, proxy_lease_s=30)
    other = await proxies.start()
    key, statement = await start_statement(proxies, owner, shared_primary)
    proxies.cluster.dcs.set_fault(DcsFault.REFUSED)
    await until(lambda: not other.routing.is_dcs_connected)
    await send_cancel(other, key)
    await expect_cancelled(statement)
    proxies.cluster.dcs.set_fault(DcsFault.NONE)


async def test_connection_stays_open_until_delivery_while_both_proxies_drain(
    proxies: Proxies, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = await proxies.start()
    other = await proxies.start()
    key, statement = await start_statement(proxies, owner, shared_primary)
    deliver = Cancellation.deliver
    steps = asyncio.Barrier(2)

    async def deliver_late(cancellation: Cancellation) -> None:
        await steps.wait()
        await steps.wait()
        await deliver(cancellation)

    monkeypatch.setattr(Cancellation, "deliver", deliver_late)
    async with asyncio.TaskGroup() as group:
        group.create_task(owner.drain())
        request = group.create_task(send_cancel(other, key))
        await steps.wait()
        group.create_task(other.drain())
        await other.begin_cancel(1, b"none")  # a slow delivery does not delay other requests
        assert not request.done()
        await steps.wait()
        await expect_cancelled(statement)


async def test_flood_and_unresponsive_peer_do_not_delay_a_valid_request(
    proxies: Proxies, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    received: list[PeerRequest] = []
    answer = Proxy.answer_peer

    async def record(proxy: Proxy, request: PeerRequest) -> PeerReply:
        received.append(request)
        return await answer(proxy, request)

    monkeypatch.setattr(Proxy, "answer_peer", record)
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        await publish_peer(proxies.cluster, unresponsive, uses_tls=True)
        owner = await proxies.start()
        other = await proxies.start()
        key, statement = await start_statement(proxies, owner, shared_primary)
        flood = [other.begin_cancel(key[0], secrets.token_bytes(32)) for _ in range(5000)]
        await send_cancel(other, key)
        await expect_cancelled(statement)
        assert not any(request.done() for request in flood)
        assert len(received) <= 3
        assert [request.cancel for request in received if request.cancel] == [key]


async def test_key_is_not_sent_to_an_address_without_tls(proxies: Proxies) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        await publish_peer(proxies.cluster, listener, uses_tls=False)
        proxy = await proxies.start()
        await proxy.dcs_synced.wait()
        await send_cancel(proxy, (1, b"none"))
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()


async def test_lookup_requires_a_certificate_and_the_token(proxies: Proxies) -> None:
    proxy = await proxies.start()
    (token,) = PeerTokens(lambda: proxy.settings)
    url = f"https://127.0.0.1:{proxy.settings.proxy.api_port}/v1/peer"
    for context, bearer, body, status in (
        (create_verifying_context(proxies.tls.ca_file), token, "{}", 401),
        (get_client_context(proxies.tls), "reader", "{}", 401),
        (get_client_context(proxies.tls), token, "[", 400),
        (get_client_context(proxies.tls), token, "{}", 200),
    ):
        async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {bearer}"}) as http:
            assert (await http.post(url, data=body, ssl=context)).status == status


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_late_request_does_not_cancel_the_next_statement(
    proxies: Proxies, shared_primary: Server, pool_mode: str
) -> None:
    owner = await proxies.start(pool_mode=pool_mode)
    client = await proxies.connect(owner)
    (key,) = owner._sessions
    blocker = await proxies.cluster.connect(port=str(shared_primary.port))
    query = "select 1 from pg_advisory_xact_lock(602)"
    async with blocker:
        for request in (PeerRequest(lookup=(key,)), PeerRequest(cancel=key)) * 2:
            async with blocker.transaction():
                await fetch(blocker, query)
                statement = asyncio.create_task(fetch(client, query))
                await wait_until_active(shared_primary, query)
                await owner.answer_peer(request)
            assert await statement == 1
