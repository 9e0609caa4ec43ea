from tests.support.postgres.fixtures import installation, lab, template

__all__ = ["installation", "lab", "template"]
