from tests.support.cli.cluster import sim
from tests.support.sandbox.fixtures import place

__all__ = ["place", "sim"]
