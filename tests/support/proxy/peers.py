"""Several proxies of one cluster in the test's process, with mutual TLS between them."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import psycopg
import pytest

from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.tls import PROXY_NAME
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Cluster, until
from tests.support.tls import write_credentials

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


class Proxies:
    """Factory of proxies and their clients, which are closed at the end of the test."""

    def __init__(self, cluster: Cluster, stack: AsyncExitStack) -> None:
        self.cluster = cluster
        self.tls = write_credentials(cluster.tmp_path / "tls", CertificateAuthority.create("test"), names=(PROXY_NAME,))
        self._stack = stack

    async def start(self, **listener: Any) -> Proxy:
        """Start a proxy, and wait until it has published its address."""
        settings = self.cluster.settings(
            write_port=free_port(), read_port=free_port(), api_port=free_port(), **listener
        )
        # Without validation, so that the clients and the servers need no certificates.
        secured = settings.proxy.model_copy()
        secured._tls = self.tls
        settings = settings.model_copy(update={"tls": self.tls, "proxy": secured})
        proxy = Proxy(settings, self.cluster.dcs, UserRegistry.load(settings.proxy.users_file))
        await proxy.start()
        self._stack.push_async_callback(proxy.stop)

        async def is_published() -> bool:
            return await self.cluster.dcs.get(KEYS.proxy_address(proxy._address.name)) is not None

        await until(is_published)
        return proxy

    async def connect(self, proxy: Proxy, *, read: bool = False, **options: str) -> Connection:
        port = proxy.settings.proxy.read_port if read else proxy.settings.proxy.write_port
        connection = await self.cluster.connect(read=read, port=str(port), **options)
        self._stack.push_async_callback(connection.close)
        return connection


@pytest.fixture
async def proxies(cluster: Cluster) -> AsyncIterator[Proxies]:
    async with AsyncExitStack() as stack:
        yield Proxies(cluster, stack)
