import sys

import pytest

from tests.support.e2e.fixtures import cluster, installation, parameters, running
from tools.launcher.building import build, has_compiler

__all__ = ["cluster", "installation", "parameters", "running"]


@pytest.fixture(scope="session", autouse=True)
def compiled_proxy(pytestconfig: pytest.Config) -> None:
    """Compile the proxy before the tier runs as a whole. Single tests use a cached build, or the sources."""
    if pytestconfig.args_source is not pytest.Config.ArgsSource.ARGS and has_compiler():
        build(sys.prefix)
