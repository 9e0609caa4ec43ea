from tests.support.proxy.fixtures import (
    bin_dir,
    cluster,
    make_server,
    pair,
    pytest_asyncio_loop_factories,
    reactor,
    running_cluster,
    shared_primary,
    template,
    unused_port,
)

__all__ = [
    "bin_dir",
    "cluster",
    "make_server",
    "pair",
    "pytest_asyncio_loop_factories",
    "reactor",
    "running_cluster",
    "shared_primary",
    "template",
    "unused_port",
]
