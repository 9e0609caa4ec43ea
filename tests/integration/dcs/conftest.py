from tests.support.dcs.fixtures import (
    cluster,
    etcd_client,
    harness,
    installation,
    own_etcd,
    shared_etcd,
    three_members,
    watching,
)

__all__ = ["cluster", "etcd_client", "harness", "installation", "own_etcd", "shared_etcd", "three_members", "watching"]
