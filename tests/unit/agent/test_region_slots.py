"""The replication slots of a fenced region."""

from typing import Any
from unittest.mock import AsyncMock

from holdfast.agent.slots import SlotManager
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.region import REGION_SLOT_NODE
from tests.unit.ha.test_region import FENCED, NODES, leader


async def test_fenced_server_is_not_asked_to_drop_slots_before_it_stops() -> None:
    server = AsyncMock()
    unused: Any = None
    manager = SlotManager(server, Timeouts(), unused, unused, lambda: None)
    await manager.ensure(leader())
    await manager.ensure(leader(cluster_state=FENCED))
    server.ensure_slots.assert_awaited_once_with((*NODES, REGION_SLOT_NODE))
