"""Factory of the components that a mutant can replace."""

from contextlib import AbstractContextManager, nullcontext

from holdfast.agent.persistent_state import IdGenerator
from holdfast.core.config.timeouts import Timeouts
from holdfast_lab.sim.environment import Environment
from holdfast_lab.sim.postgres import SimulatedPostgres
from holdfast_lab.sim.server import SimulatedServer


class SequentialIdGenerator(IdGenerator):
    """Generator of deterministic identifiers."""

    def __init__(self, env: Environment) -> None:
        self._env = env

    def new_incarnation(self) -> str:
        self._env.incarnation_count += 1
        return f"{self._env.incarnation_count:08x}"

    def new_cluster_id(self) -> str:
        return "the-cluster"


class ComponentFactory:
    """Factory of the unmodified components."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        return SimulatedServer(postgres, timeouts)

    def create_id_generator(self, env: Environment, node: str) -> IdGenerator:
        return SequentialIdGenerator(env)

    def apply_patches(self) -> AbstractContextManager[None]:
        """Return a context manager that applies this variant's patches during a run."""
        return nullcontext()
