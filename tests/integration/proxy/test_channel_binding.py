"""SCRAM channel binding on client and server connections."""

import ssl
from pathlib import Path
from typing import Any

import psycopg
import pytest
import trustme

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.certificates import compute_end_point_hash
from holdfast.core.pgwire.scram import PLUS_MECHANISM, ScramClient, derive_keys
from holdfast.core.pgwire.startup import TLS_REQUEST
from tests.integration.proxy.test_encryption import authority, tls_server, tls_settings, write_certificate
from tests.integration.proxy.test_login import RawClient
from tests.support.proxy.cluster import Cluster, fetch
from tests.support.proxy.servers import PASSWORD, USER, Server
from tests.support.proxy.tls_interceptor import HOST, TlsInterceptor

__all__ = ["authority", "tls_server", "tls_settings"]

pytestmark = pytest.mark.live

BOUND: dict[str, Any] = {"sslmode": "require", "channel_binding": "require"}


async def test_client_can_require_channel_binding(
    cluster: Cluster, shared_primary: Server, tls_settings: dict[str, Any]
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(**tls_settings)
    async with await cluster.connect(**BOUND) as client:
        assert await fetch(client, "select current_user") == USER
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        await cluster.connect(**BOUND, user="unknown")
    for binding in ("disable", "prefer"):
        async with await cluster.connect(sslmode="require", channel_binding=binding) as client:
            assert await fetch(client, "select 1") == 1


async def test_channel_binding_detects_interceptor_between_client_and_proxy(
    cluster: Cluster, shared_primary: Server, tls_settings: dict[str, Any], authority: trustme.CA
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(**tls_settings)
    async with TlsInterceptor(authority, cluster.write_port) as interceptor:
        with pytest.raises(psycopg.OperationalError, match="channel binding failed"):
            await cluster.connect(sslmode="require", port=str(interceptor.port))
        async with await cluster.connect(
            sslmode="require", channel_binding="disable", port=str(interceptor.port)
        ) as client:
            assert await fetch(client, "select 1") == 1


async def test_channel_binding_detects_interceptor_between_proxy_and_server(
    cluster: Cluster, tls_server: Server, authority: trustme.CA
) -> None:
    async with TlsInterceptor(authority, tls_server.port) as interceptor:
        await cluster.serve(interceptor, 1)
        await cluster.start(server_tls_mode="require")
        with pytest.raises(psycopg.OperationalError, match="SCRAM channel binding check failed"):
            await cluster.connect()
        await cluster.serve(tls_server, 1)
        async with await cluster.connect() as client:
            assert await fetch(client, "select ssl from pg_stat_ssl where pid = pg_backend_pid()")


async def test_binding_uses_handshake_certificate_after_reload(
    cluster: Cluster, shared_primary: Server, tls_settings: dict[str, Any], tmp_path: Path
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(**tls_settings)
    client = await RawClient.open(cluster.write_port)
    client.writer.write(TLS_REQUEST)
    assert await client.reader.readexactly(1) == b"S"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    await client.writer.start_tls(context, server_hostname=HOST)
    seen = client.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    write_certificate(trustme.CA(), tmp_path, "proxy")
    proxy.configure(cluster.settings(**tls_settings))

    scram = ScramClient("nonce", compute_end_point_hash(seen))
    client.writer.write(m.startup_message({"user": USER, "database": "app"}))
    _, offer = await client.message()
    assert scram.choose_mechanism(offer[4:].decode().split("\0")) == PLUS_MECHANISM
    client.writer.write(m.sasl_initial_response(PLUS_MECHANISM, scram.build_client_first()))
    _, challenge = await client.message()
    proof = scram.build_client_final(derive_keys(PASSWORD, *scram.handle_server_first(challenge[4:])))
    client.writer.write(m.message(m.PASSWORD, proof))
    _, final = await client.message()
    scram.verify_server_final(final[4:])
    await client.until_ready()
    await client.close()
    async with await cluster.connect(**BOUND) as newer:
        assert await fetch(newer, "select 1") == 1
