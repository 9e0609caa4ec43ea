from tests.support.e2e.fixtures import cluster, installation, parameters, running

__all__ = ["cluster", "installation", "parameters", "running"]
