from tests.support.dcs.fixtures import (
    cluster,
    etcd_store,
    installation,
    own_etcd,
    shared_etcd,
    three_members,
    watching,
    world,
)

__all__ = ["cluster", "etcd_store", "installation", "own_etcd", "shared_etcd", "three_members", "watching", "world"]
