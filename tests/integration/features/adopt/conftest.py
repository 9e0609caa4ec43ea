from tests.support.postgres.fixtures import installation

__all__ = ["installation"]
