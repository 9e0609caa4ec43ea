from tests.support.sandbox.fixtures import place

__all__ = ["place"]
