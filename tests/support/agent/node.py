"""The server and the stored state of a node, for tests that set an agent's inputs directly."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from holdfast.agent.persistent_state import PersistentState, PersistentStateStore
from holdfast.core.model.lsn import Lsn
from tests.support.agent.context import returning


class MemoryStateStore(PersistentStateStore):
    def __init__(self, current: PersistentState | None) -> None:
        self.current = current

    def load(self, cluster: str) -> None: ...

    async def save(self, state: PersistentState) -> None:
        self.current = state


class StubServer:
    """A `LocalServer` whose operations return or raise their entry of ``results``, and otherwise None."""

    def __init__(self, incarnation: str) -> None:
        self.exited = asyncio.Event()
        self.last_receive_ms: int | None = None
        self.incarnation: str | None = incarnation
        self.system_identifier: str | None = "sys"
        self.postmaster_id: str | None = None
        self.stops: list[str] = []
        """The mode of each stop."""
        self.results: dict[str, object] = {
            "read_timeline_history": (),
            "write_epoch_record": Lsn(100),
            "read_flush_lsn": Lsn(100),
        }

    def __getattr__(self, name: str) -> Callable[..., Awaitable[object]]:
        return returning(lambda *_, **options: self.results.get(name))

    def read_incarnation(self) -> str | None:
        return self.incarnation

    def get_system_identifier(self) -> str | None:
        return self.system_identifier

    def get_postmaster_id(self) -> str | None:
        return self.postmaster_id

    async def set_incarnation(self, incarnation: str) -> None:
        self.incarnation = incarnation

    async def stop(self, mode: str, deadline_ms: int, **options: Any) -> None:
        self.stops.append(mode)
