"""The keepalives with which a server notices the loss of a proxy's host."""

import pytest

from tests.support.proxy.cluster import Cluster, fetch

pytestmark = pytest.mark.live


async def test_server_sends_keepalives_also_after_a_reset(running_cluster: Cluster) -> None:
    async with await running_cluster.connect() as client:
        await client.execute("discard all")
        values = [await fetch(client, f"show tcp_keepalives_{name}") for name in ("idle", "interval", "count")]
        assert values == ["5", "1", "10"]


async def test_options_of_the_client_take_precedence(running_cluster: Cluster) -> None:
    async with await running_cluster.connect(options="-ctcp_keepalives_idle=77") as client:
        assert await fetch(client, "show tcp_keepalives_idle") == "77"
