from tests.support.proxy.fixtures import (
    bin_dir,
    cluster,
    lasting,
    make_server,
    pair,
    pytest_asyncio_loop_factories,
    reactor,
    served,
    template,
    unused_port,
)

__all__ = [
    "bin_dir",
    "cluster",
    "lasting",
    "make_server",
    "pair",
    "pytest_asyncio_loop_factories",
    "reactor",
    "served",
    "template",
    "unused_port",
]
