from tests.support.launcher.fixtures import clone, machine

__all__ = ["clone", "machine"]
