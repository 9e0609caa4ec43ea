from tests.support.sim.fixtures import quiet

__all__ = ["quiet"]
