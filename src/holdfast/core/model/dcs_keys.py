"""Names of the DCS keys, all under ``/holdfast/<cluster>/``."""

PROXY_SOURCE_PREFIX = "proxy "
"""Start of a proxy's name as a source of events and as the owner of a clock. No node's name has a space."""


def build_scope(sidecar: str | None) -> str:
    """Return the scope of a sidecar, such as ``billing@``, or an empty string for any other proxy.

    Every name that the sidecar writes begins with its scope, and etcd's permissions confine it to such keys.
    """
    return f"{sidecar}@" if sidecar else ""


def split_scope(name: str) -> tuple[str, str]:
    """Return the scope of a name or of an event's source, and the rest."""
    scope, separator, rest = name.removeprefix(PROXY_SOURCE_PREFIX).partition("@")
    return (scope + separator, rest) if separator else ("", scope)


class DcsKeys:
    """Keys of one cluster."""

    def __init__(self, cluster: str) -> None:
        self.prefix = f"/holdfast/{cluster}/"
        self.cluster_state = f"{self.prefix}register"
        self.nodes = f"{self.prefix}nodes/"
        self.addresses = f"{self.prefix}addresses/"
        self.spare_members = f"{self.prefix}spare-members/"
        """The peer URL of each host that is ready to become an etcd member, bound to a lease."""
        self.all_participants = f"{self.prefix}elections/"
        self.proxies = f"{self.prefix}proxies/"
        self.proxy_addresses = f"{self.prefix}proxy-addresses/"
        self.sidecars = f"{self.prefix}sidecars/"
        """Like ``proxy_addresses``. No credential is sent to these addresses, and no health depends on them."""
        self.proxy_hosts = f"{self.prefix}proxy-hosts/"
        """A `ProxyHost` for each host that should run a proxy, or did."""
        self.proxy_epochs = f"{self.prefix}proxy-epochs/"
        self.cluster_move = f"{self.prefix}cluster-move"
        self.remote_region = f"{self.prefix}remote-region"
        """In a standby region, the relay's `RemoteRegion`, by which the proxies find the primary."""
        self.move_reports = f"{self.prefix}move-reports/"
        self.events = f"{self.prefix}journal/"
        self.proxy_events = f"{self.events}proxies/"
        """The part of the event log that proxies may write."""
        self.sidecar_events = f"{self.prefix}~sidecar-journal/"
        """The part that sidecars write. It sorts last, so that the watch of a proxy can end before it."""
        self.event_logs = (self.events, self.sidecar_events)
        self.clocks = f"{self.prefix}clocks/"
        self.policy = f"{self.prefix}policy"
        self.config = f"{self.prefix}config"
        self.procedures = f"{self.prefix}procedures/"
        self.procedure_runners = f"{self.prefix}procedure-runners/"
        self.migrations = f"{self.prefix}migrations/"
        self.holds = f"{self.prefix}holds/"
        self.all_hold_acknowledgements = f"{self.prefix}hold-acknowledgements/"
        self.canary_route = f"{self.prefix}canary-route"
        self.lease = f"{self.prefix}leader-lease"
        self.planned_switchover = f"{self.prefix}planned-switchover"
        self.approval = f"{self.prefix}approval"
        self.announced_switchover = f"{self.prefix}announced-switchover"
        self.quarantined_queries = f"{self.prefix}suspects/"
        self.crashes = f"{self.prefix}crashes/"
        self.network_fences = f"{self.prefix}cut-off/"
        self.fencing_records = f"{self.prefix}fencing/"
        self.archive = f"{self.prefix}archive"
        """A copy of the primary's `ArchiveState`."""
        self.write_probe = f"{self.prefix}write-probe"
        """Never exists; the target of the health check's failing compare-and-swap."""
        self.backup_jobs = f"{self.prefix}backup-jobs/"
        self.backup_retention = f"{self.prefix}backup-retention"
        """The last `RetentionSetting`."""
        self.ramp_request = f"{self.prefix}ramp-request"
        self.error_budget = f"{self.prefix}error-budget/"
        self.backed_up = (
            self.policy,
            self.config,
            self.quarantined_queries,
            self.procedure("migration", ""),
            self.migrations,
        )
        """Prefixes of the keys that are stored with the backups. Read in this order, no migration is missed."""

    def list_proxy_prefixes(self, scope: str = "") -> list[str]:
        """Return the prefixes of all keys that a proxy with this scope writes. Its etcd user can write no others."""
        common = [
            self.proxies,
            self.proxy_epochs,
            self.all_hold_acknowledgements,
            self.quarantined_queries,
            self.error_budget,
            self.move_reports,
        ]
        if scope:
            return [prefix + scope for prefix in (*common, self.sidecars, self.sidecar_events)]
        return [*common, self.proxy_addresses, self.proxy_events, self.clock(PROXY_SOURCE_PREFIX)]

    def build(self, name: str) -> str:
        """Return a key of a feature. ``name`` is a constant ``*_DCS_KEY``, which tools/formats.py then records."""
        return f"{self.prefix}{name}"

    def node(self, name: str) -> str:
        return f"{self.nodes}{name}"

    def address(self, name: str) -> str:
        """Return the key of a node's address, which has no lease."""
        return f"{self.addresses}{name}"

    def proxy(self, name: str) -> str:
        """Return the key of a proxy's health report."""
        return f"{self.proxies}{name}"

    def proxy_address(self, name: str) -> str:
        return f"{self.sidecars if split_scope(name)[0] else self.proxy_addresses}{name}"

    def procedure(self, kind: str, name: str) -> str:
        return f"{self.procedures}{kind}/{name}"

    def hold_acknowledgements(self, lease_id: int) -> str:
        """Return the prefix of the proxies' answers to a hold."""
        return f"{self.all_hold_acknowledgements}{lease_id:x}/"

    def hold_acknowledgement(self, lease_id: int, proxy: str) -> str:
        """Return the key of one process's answer to a hold. That of a sidecar must begin with its scope."""
        if split_scope(proxy)[0]:
            return f"{self.all_hold_acknowledgements}{proxy}/{lease_id:x}"
        return self.hold_acknowledgements(lease_id) + proxy

    def network_fence(self, name: str) -> str:
        return f"{self.network_fences}{name}"

    def fencing_record(self, name: str) -> str:
        return f"{self.fencing_records}{name}"

    def clock(self, owner: str) -> str:
        """Return the key of a process's hybrid logical clock."""
        return f"{self.clocks}{owner}"

    def proxy_epoch(self, proxy: str) -> str:
        """Return the key below which a proxy records the newest epoch that it has applied, once for each lease."""
        return f"{self.proxy_epochs}{proxy}"

    def participants(self, epoch: int) -> str:
        return f"{self.all_participants}{epoch:010d}/"

    def participant(self, epoch: int, name: str) -> str:
        return f"{self.participants(epoch)}{name}"
