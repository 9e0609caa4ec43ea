"""How a simulated node is put together. A variant that leaves a rule out puts it together otherwise."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from holdfast.agent.persistent_state import IdGenerator, PersistentStateStore
from holdfast.config.timeouts import Timeouts
from holdfast.sim.postgres import SimulatedPostgres
from holdfast.sim.server import SimulatedServer

if TYPE_CHECKING:
    from holdfast.sim.host import SimulatedHost
    from holdfast.sim.world import World


class ComponentFactory:
    """The product as it is."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        """The face of a node's PostgreSQL."""
        return SimulatedServer(postgres, timeouts)

    def create_state_store(self, host: SimulatedHost) -> PersistentStateStore:
        """Where a node's promise is kept."""
        from holdfast.sim.host import SimulatedStateStore

        return SimulatedStateStore(host)

    def create_id_generator(self, world: World, node: str) -> IdGenerator:
        """How directories are named."""
        from holdfast.sim.host import SequentialIdGenerator

        return SequentialIdGenerator(world)

    def apply_patches(self) -> AbstractContextManager[None]:
        """What else must be different while a world runs."""
        return nullcontext()
