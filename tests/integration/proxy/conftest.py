import pytest

from holdfast.core.model.replication_progress import QuorumProgress
from holdfast.proxy.replication.sampler import QuorumLsnSampler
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
from tests.support.proxy.peers import proxies

__all__ = [
    "bin_dir",
    "cluster",
    "make_server",
    "pair",
    "proxies",
    "pytest_asyncio_loop_factories",
    "reactor",
    "running_cluster",
    "shared_primary",
    "template",
    "unused_port",
]


@pytest.fixture
def confirmed_wal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Answer for the agent of epoch 1 that the quorum has all WAL, without which no replication login completes."""

    async def sample(sampler: QuorumLsnSampler) -> QuorumProgress:
        return QuorumProgress(epoch=1, flush_lsn=0, quorum_lsn=0)

    monkeypatch.setattr(QuorumLsnSampler, "sample", sample)
