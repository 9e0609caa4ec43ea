"""Observations of the etcd cluster, for ``holdfast check setup``."""

from __future__ import annotations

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
class EtcdFacts:
    """The state of one endpoint. A value is None if it could not be read."""

    endpoint: str
    problem: str | None = None
    """The reason why a linearizable read of the cluster's keys failed."""
    member_id: str | None = None
    version: str | None = None
    members: tuple[EtcdMember, ...] | None = None
    alarms: tuple[str, ...] | None = None
    size_bytes: int | None = None
    quota_bytes: int | None = None
    allows_anonymous: bool | None = None
    """True if a client without a password, and with no certificate but that of ``[tls]``, can read the keys."""
    skips_permission_checks: bool = False
    """True if a limited user was seen to exceed its permissions."""


@dataclass(frozen=True, slots=True)
class EtcdRaftStatus:
    """A member's view of the leader and of the Raft log (``StatusResponse`` in etcd's API reference)."""

    member_id: str
    leader_id: str
    committed_index: int
    applied_index: int
