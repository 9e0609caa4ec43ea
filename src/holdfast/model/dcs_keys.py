"""Names of the keys in the store, all below ``/holdfast/<cluster>/``."""

from __future__ import annotations


class DcsKeys:
    """The keys of one cluster."""

    def __init__(self, cluster: str) -> None:
        self.prefix = f"/holdfast/{cluster}/"
        self.cluster_state = f"{self.prefix}register"
        self.nodes = f"{self.prefix}nodes/"
        self.addresses = f"{self.prefix}addresses/"
        self.all_participants = f"{self.prefix}elections/"
        self.proxies = f"{self.prefix}proxies/"
        self.proxy_epochs = f"{self.prefix}proxy-epochs/"
        self.events = f"{self.prefix}journal/"
        self.event_heads = f"{self.prefix}journal-heads/"
        self.event_bases = f"{self.prefix}journal-bases/"
        self.event_log_prefix = f"{self.prefix}journal"
        """The prefix of these three."""
        self.clocks = f"{self.prefix}clocks/"
        self.policy = f"{self.prefix}policy"
        self.lease = f"{self.prefix}leader-lease"
        self.planned_switchover = f"{self.prefix}planned-switchover"
        self.approval = f"{self.prefix}approval"
        self.announced_switchover = f"{self.prefix}announced-switchover"
        self.quarantined_queries = f"{self.prefix}suspects/"
        self.crashes = f"{self.prefix}crashes/"
        self.network_fences = f"{self.prefix}cut-off/"
        self.write_probe = f"{self.prefix}write-probe"
        """Never exists; the target of the health check's failing compare-and-swap."""
        self.ramp_request = f"{self.prefix}ramp-request"

    def node(self, name: str) -> str:
        """Where a node's record is."""
        return f"{self.nodes}{name}"

    def address(self, name: str) -> str:
        """Where a node's address is, also while its agent is away."""
        return f"{self.addresses}{name}"

    def proxy(self, name: str) -> str:
        """Where a proxy says what it sees of the primary."""
        return f"{self.proxies}{name}"

    def quarantined_query(self, fingerprint: str) -> str:
        """Where the record of a statement that may have killed a primary is."""
        return f"{self.quarantined_queries}{fingerprint}"

    def network_fence(self, name: str) -> str:
        """Where it is kept that a leader runs its command against a node."""
        return f"{self.network_fences}{name}"

    def clock(self, owner: str) -> str:
        """What a process's clock showed when it last wrote anything."""
        return f"{self.clocks}{owner}"

    def event_head(self, source: str) -> str:
        """The last entry of a writer's chain in the journal."""
        return f"{self.event_heads}{source}"

    def event_base(self, source: str) -> str:
        """The last entry of a writer's chain that has left the journal."""
        return f"{self.event_bases}{source}"

    def proxy_epoch(self, proxy: str) -> str:
        """Where a proxy says which epoch it has obeyed."""
        return f"{self.proxy_epochs}{proxy}"

    def participants(self, epoch: int) -> str:
        """The prefix below which the recruits of an epoch are."""
        return f"{self.all_participants}{epoch:010d}/"

    def participant(self, epoch: int, name: str) -> str:
        """Where a node says that it joined an epoch."""
        return f"{self.participants(epoch)}{name}"
