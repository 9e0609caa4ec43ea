"""The results of rehearsals, which exercise what a failover will need while the cluster does not need it."""

from dataclasses import dataclass
from enum import StrEnum

from holdfast.core.model.etcd_facts import EtcdMember


class RehearsalKind(StrEnum):
    """Something that an agent, a witness or a proxy needs after a failure."""

    SERVER = "server"
    """A new connection to the PostgreSQL server of the target node, with each login that the process uses."""
    AGENT = "agent"
    """A request to the agent or witness of the target, with each token that the process uses."""
    DCS = "dcs"
    """A new login and a linearizable read at the target etcd member."""
    DCS_PEER = "dcs_peer"
    """A connection from this host to the peer port of the target etcd member."""
    START = "start"
    """A new start of the process or of its server from the present files. It has no target."""
    BOOT = "boot"
    """The start of the host's services at its next boot. It has no target, and a failover does not depend on it."""
    AGREEMENT = "agreement"
    """The equality of what clients depend on between this standby and the target, which is the primary."""


@dataclass(frozen=True, slots=True)
class RehearsalFailure:
    """A rehearsal that keeps failing. ``kind`` is a `RehearsalKind`, or an unknown value from a newer version."""

    kind: str
    target: str
    """The name of a node, a witness or an etcd member."""
    message: str
    """The failure, with the target's name and port, but without the name of the reporting process."""
    error: str
    """The words of PostgreSQL, etcd or the operating system."""
    hint: str
    setting: str = ""
    """The setting, such as ``tls.cert_file``, if the credential in its file is known to be at fault."""
    is_timeout: bool = False
    """True if the rehearsal itself has given up waiting. The ``error`` may report the timeout of another program."""


@dataclass(frozen=True, slots=True)
class RehearsalReport:
    """The current results of one process."""

    failures: tuple[RehearsalFailure, ...] = ()
    dcs_members: tuple[EtcdMember, ...] = ()
    """The members that etcd last listed, each with a unique, non-empty name. A proxy may omit them."""
