"""Observations of the etcd cluster."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class EtcdMember:
    """An entry of etcd's member list."""

    id: str
    name: str
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False
    peer_urls: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class EtcdRaftStatus:
    """A member's view of the leader and of the Raft log (``StatusResponse`` in etcd's API reference)."""

    member_id: str
    leader_id: str
    committed_index: int
    applied_index: int
