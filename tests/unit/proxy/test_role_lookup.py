"""Role lookups while the primary is replaced."""

import asyncio
from contextlib import closing

import pytest

from holdfast.core.model.cluster_state import NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.interface import DcsEntry, KeyPut
from holdfast.proxy.endpoint.role_lookup import RoleLookupClient, RoleLookupError
from holdfast.proxy.routing.router import Routing
from tests.support.ha.builders import N1, make_state

KEYS = DcsKeys("main")


async def test_request_to_a_silent_primary_ends_when_its_failover_begins() -> None:
    routing = Routing("main")
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    async with await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        record = NodeRecord(N1, NodeState.PRIMARY, 1, "127.0.0.1", 5432, url)
        routing.apply(KeyPut(DcsEntry(KEYS.nodes + "n1", record.to_json(), 1)))
        routing.apply(KeyPut(DcsEntry(KEYS.cluster_state, make_state().to_json(), 2)))
        client = RoleLookupClient(routing)
        lookup = asyncio.create_task(client.fetch("app", "token", 60_000, retry=False))
        with closing(await accepted.get()):
            routing.apply(KeyPut(DcsEntry(KEYS.cluster_state, make_state().open_epoch().to_json(), 3)))
            with pytest.raises(RoleLookupError, match="being replaced"):
                await lookup
        await routing.agents.close()
