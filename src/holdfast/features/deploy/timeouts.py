"""Timeouts and intervals that several modules of this feature share. They are not settings."""

from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True, slots=True)
class KubernetesTimeouts:
    """Limits of the Helm chart's Jobs and pods. They are not settings."""

    poll_interval_s: ClassVar[int] = 1
    request_timeout_s: ClassVar[int] = 30
    api_outage_timeout_s: ClassVar[int] = 300
    """Time for which a request is repeated while the API server is unavailable."""


@dataclass(frozen=True, slots=True)
class VipTimeouts:
    """Timeouts of the virtual address. The first three must be the same on all hosts."""

    advertisement_interval_ms: int = 100
    takeover_ms: int = 800
    """Time without advertisements. With the delay for the priority, it ends before a client repeats its SYN (1 s)."""
    fence_ms: int = 700
    """Time for which another host's advertisement suppresses this host's; it must end before a takeover."""
    isolation_ms: int = 3000
    """Time without any incoming packet after which a host stops advertising."""
    rejoin_ms: int = 1500
    """Time for which it then listens. The holder must find it again, and Linux repeats an ARP request after 1 s."""
    poll_interval_s: float = 1.0
    confirmation_s: float = 0.9
    """Time after which a second poll confirms the first."""
    filter_check_polls: int = 5
    """Polls between a working backup's readings of the packet filter. Any other host reads it at every poll."""
    fault_s: float = 5.0
    """Time for which checks must fail before a report and a repair. Waiting for a CPU does not count."""
    recovery_s: float = 3.5
    """Time for which they must then succeed. A host that keeps claiming the address seems to work in between."""
    repair_interval_s: float = 30.0
    """Minimum time between restarts of keepalived that do not help."""
    probe_max_age_s: float = 5.0
    blocked_path_s: float = 15.0
    """Time for which probes must be missing. A stopped host stays listed for up to twice ``probe_max_age_s``."""
    service_interval_s: float = 5.0
    backup_service_rounds: int = 3
    """Such intervals between the checks of a healthy host without the address. Each costs two TLS handshakes."""
    unhealthy_s: float = 30.0
    """Timeout of the proxy's health check, and the time for which it must then keep failing."""
    resign_interval_s: float = 60.0
    """Minimum time between attempts to move an unused address off the primary."""
    introduction_polls: int = 5
    """Polls for which a starting host that hears no holder only sends probes, so that a holder can learn of it."""
    unheard_holder_s: float = 7.0
    """Time without advertisements after which a report of a holder counts. It must exceed ``probe_max_age_s``."""
    peer_max_age_s: float = 3600.0
    """Time without probes after which a peer that is not configured is forgotten."""
    hook_s: float = 60.0
    hook_check_s: float = 5.0
    hook_rehearsal_s: float = 60.0
    """Interval of a backup's calls of the hook, and the longest pause before a holder takes the address back."""
    hook_failure_s: float = 15.0
    """Time for which a holder's attempts to move the address must fail before it lets another host try."""
    hook_penalty_s: float = 300.0
    """Time for which it then leaves the address to the others, and reports the failure."""
    read_only_move_s: float = 60.0
    """Time after which the health of a proxy without a primary is no remnant of the time before a partition."""
