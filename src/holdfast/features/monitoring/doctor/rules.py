"""The checks of ``holdfast check setup``. A missing fact gives the severity "unknown", never "passed"."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.model.finding_codes import Area
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.core.model.host_facts import MAX_TESTED_MAJOR, CertificateFacts, DiskFacts, HostFacts, PostgresFacts
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.dcs.etcd_version import SECURE_RELEASES, parse_version, survives_kill
from holdfast.features.monitoring.doctor.types import ClusterFacts, EtcdFacts, ListenerFacts, ProxyFacts, TlsState

MAX_CLOCK_SKEW_S: Final = 1.0
EXPIRY_WARNING_DAYS: Final = 30
MIN_OPEN_FILES: Final = 4096
LOW_FREE_PERCENT: Final = 10
MIN_FREE_INODES: Final = 100
QUOTA_WARNING_PERCENT: Final = 80
MIN_ETCD_VOTERS: Final = 3

Results = Iterator[Finding]


@dataclass(frozen=True, slots=True)
class _Check:
    code: str
    subject: str

    def passed(self, message: str) -> Finding:
        return Finding(self.code, Severity.PASSED, message, subject=self.subject)

    def unknown(self, message: str, hint: str) -> Finding:
        return Finding(self.code, Severity.UNKNOWN, message, hint=hint, subject=self.subject)

    def warning(self, message: str, hint: str) -> Finding:
        return Finding(self.code, Severity.WARNING, message, hint=hint, subject=self.subject)

    def error(self, message: str, hint: str) -> Finding:
        return Finding(self.code, Severity.ERROR, message, hint=hint, subject=self.subject)


def run_checks(facts: ClusterFacts) -> list[Finding]:
    """Return the results of all checks, from the most to the least serious."""
    results = list(_check_cluster(facts) if facts.etcd else _skip_cluster_checks())
    for name, agent in facts.agents.items():
        results += _skip_host_checks(name) if agent.host is None else _check_host(name, agent.host, facts.now_s)
        results += (replace(finding, subject=name) for finding in agent.findings if finding.area is Area.SETUP)
    results += _check_repositories(
        {n: _describe_repositories(a.host) for n, a in facts.agents.items() if a.host and a.host.postgres}
    )
    return list(sort_findings(results))


def _skip_cluster_checks() -> Results:
    message = "only this host was examined, not the cluster's versions, reachability, TLS, clocks and etcd"
    yield _Check("not_checked", "cluster").unknown(message, "Run the command without --local when the cluster runs.")


def _skip_host_checks(name: str) -> Results:
    hint = "Make the agent reachable, or run `holdfast check setup --local --config AGENT_FILE` on its host."
    message = "the agent did not report its host's versions, TLS files, clock, limits and disks"
    yield _Check("not_checked", name).unknown(message, hint)


def _check_cluster(facts: ClusterFacts) -> Results:
    if facts.discovery_problem is not None:
        yield _Check("discovery", "cluster").unknown(
            f"there may be processes that were not checked: {facts.discovery_problem}",
            "Start etcd and the agents, or list the members in cluster.nodes and their URLs in api.urls.",
        )
    for name, agent in facts.agents.items():
        check = _Check("agent", name)
        hint = "Run `systemctl status holdfast-agent`. If it runs, check api.token_file, [tls] and the firewall."
        yield check.error(f"no usable response: {agent.problem}", hint) if agent.problem else check.passed("responds")
        if agent.region is not None:
            yield _check_region(name, agent.region)
    if not facts.proxies:
        hint = "Start `holdfast run proxy`, unless clients connect to PostgreSQL directly."
        yield _Check("proxy", "cluster").unknown("no proxy has published its address", hint)
    for name, proxy in facts.proxies.items():
        yield from _check_proxy(name, proxy)
    for listener in facts.listeners:
        yield _check_connection(listener)
        yield from _check_listener_tls(listener, facts.now_s)
    if facts.certificate is not None:
        yield from _check_certificate("this command", facts.certificate, facts.now_s)
    yield from _compare_versions(facts)
    is_single_host = len(facts.agents) == 1 and facts.discovery_problem is None
    if not is_single_host:
        yield _check_clocks({n: a.clock_offset_s for n, a in facts.agents.items() if a.clock_offset_s is not None})
    for endpoint in facts.etcd:
        yield from _check_etcd_endpoint(endpoint)
    yield from _check_etcd_members(facts.etcd, is_single_host=is_single_host)


def _check_region(name: str, region: RegionHealth) -> Finding:
    check = _Check("region", name)
    if region.role is RegionRole.FENCED:
        return check.error("the region is fenced, so PostgreSQL is stopped", "Run `holdfast region rejoin`.")
    if not region.peer_reachable:
        hint = "Start its agents. If they run, check the tokens, [tls] and the firewall."
        return check.warning(f"reaches no agent of region {region.peer}", hint)
    return check.passed(f"reaches region {region.peer}")


def _check_proxy(name: str, proxy: ProxyFacts) -> Results:
    check = _Check("proxy", name)
    if proxy.problem is None:
        yield check.passed("responds")
    elif proxy.was_queried:
        yield check.error(
            proxy.problem, "Run `systemctl status holdfast-proxy`. If it runs, check [tls] and the firewall."
        )
    else:
        yield check.unknown(proxy.problem, "Set proxy.api_port, or run the command on the proxy's host.")
    hint = "Make the proxy's API reachable."
    if proxy.holdfast_version is None:
        yield _Check("not_checked", name).unknown("the proxy did not report its version", hint)
    check = _Check("open_files", name)
    limit = proxy.open_file_limit
    needed = proxy.needed_files
    if limit is None or needed is None:
        yield check.unknown("the proxy did not report its open file limit", hint)
    elif limit < needed:
        hint = f"Set LimitNOFILE={needed} in the proxy's unit, or lower proxy.max_client_conn."
        yield check.warning(f"may open {limit} files, but needs {needed} for proxy.max_client_conn clients", hint)
    else:
        yield check.passed(f"may open {limit} files")


def _check_connection(listener: ListenerFacts) -> Finding:
    check = _Check("connection", listener.subject)
    if not listener.was_probed:
        return check.unknown(
            "no address that is usable from here is known", "Start it, or run the command on its host."
        )
    if listener.tls is None:
        hint = "Start the process, or allow connections to this port from this host."
        return check.error(f"cannot connect to {listener.address}: {listener.problem}", hint)
    return check.passed(f"accepts connections at {listener.address}")


def _check_listener_tls(listener: ListenerFacts, now_s: float) -> Results:
    check = _Check("tls", listener.subject)
    if listener.tls is None:
        yield check.unknown("there was no connection", "Make the listener reachable.")
    elif listener.tls is TlsState.ABSENT and listener.is_loopback:
        yield check.passed("does not use TLS, but was reached through the loopback interface")
    elif listener.tls is TlsState.ABSENT:
        hint = "Add [tls] to the file of every process, and use https for etcd."
        yield check.warning("does not use TLS, so credentials or data cross the network in clear text", hint)
    elif listener.tls is TlsState.NO_CA:
        hint = "Set tls.ca_file (for etcd, dcs.ca_file) in the command's configuration file."
        yield check.unknown(f"offers TLS, but no CA is configured to verify it ({listener.problem})", hint)
    elif listener.tls is TlsState.FAILED:
        hint = f"Install a current certificate from the cluster's CA for {listener.address}, or correct [tls] here."
        yield check.error(f"the TLS handshake failed: {listener.problem}", hint)
    else:
        yield check.passed("uses TLS with a verified certificate")
        yield _check_expiry(listener.subject, "the served certificate", listener.expires_at_s, now_s)


def _check_expiry(subject: str, name: str, expires_at_s: float | None, now_s: float) -> Finding:
    check = _Check("certificate_expiry", subject)
    hint = "Issue a new certificate, for example with `holdfast cluster certificates renew`, and install it."
    if expires_at_s is None:
        return check.unknown(f"the expiry of {name} could not be read", "Check it with `openssl x509 -enddate`.")
    if expires_at_s <= now_s:
        return check.error(f"{name} has expired", hint)
    days = (expires_at_s - now_s) / 86_400
    message = f"{name} expires in {days:.1f} days"
    return check.warning(message, hint) if days < EXPIRY_WARNING_DAYS else check.passed(message)


def _compare_versions(facts: ClusterFacts) -> Results:
    hosts = {name: agent.host for name, agent in facts.agents.items() if agent.host is not None}
    releases = {"this command": facts.holdfast_version} | {name: host.holdfast_version for name, host in hosts.items()}
    releases |= {name: proxy.holdfast_version for name, proxy in facts.proxies.items() if proxy.holdfast_version}
    servers = {name: host.postgres.version for name, host in hosts.items() if host.postgres and host.postgres.version}
    products = {
        "Holdfast": releases,
        "PostgreSQL": {name: f"{major}.{minor}" for name, (major, minor) in servers.items()},
        "etcd": {endpoint.endpoint: endpoint.version for endpoint in facts.etcd if endpoint.version},
    }
    for product, versions in products.items():
        check = _Check(f"{product.lower()}_versions", "cluster")
        holders = {v: ", ".join(name for name in versions if versions[name] == v) for v in versions.values()}
        message = f"{product} " + "; ".join(f"{version} on {names}" for version, names in holders.items())
        if not versions:
            yield check.unknown(f"no version of {product} could be read", "Make its hosts reachable.")
        elif product == "PostgreSQL" and len({major for major, _ in servers.values()}) > 1:
            yield check.error(message, "Replication needs one major version: install it, and set postgres.bin_dir.")
        elif len(holders) > 1:
            yield check.warning(message, f"Install the same version of {product} on every host.")
        else:
            yield check.passed(message)


def _check_clocks(offsets_s: Mapping[str, tuple[float, float]]) -> Finding:
    check = _Check("clock_skew", "cluster")
    if len(offsets_s) < 2:
        return check.unknown("fewer than two agents reported their time", "Make the agents reachable.")
    pairs = [(a, b) for a in offsets_s for b in offsets_s if a != b]
    at_least_s, ahead, behind = max((offsets_s[a][0] - offsets_s[b][1], a, b) for a, b in pairs)
    at_most_s = max(offsets_s[a][1] - offsets_s[b][0] for a, b in pairs)
    if at_least_s > MAX_CLOCK_SKEW_S:
        return check.warning(
            f"the clock of {ahead} is at least {at_least_s:.1f} s ahead of that of {behind}",
            "Synchronize the clocks with NTP. Scheduled switchovers and the times in incident reports depend on them.",
        )
    if at_most_s > MAX_CLOCK_SKEW_S:
        return check.unknown("the agents responded too slowly for a comparison", "Run the command again.")
    return check.passed(f"the clocks of {', '.join(offsets_s)} differ by at most {at_most_s:.3f} s")


def _check_host(name: str, host: HostFacts, now_s: float) -> Results:
    check = _Check("open_files", name)
    message = f"may open {host.open_file_limit} files"
    hint = f"Set LimitNOFILE= in the agent's unit to at least {MIN_OPEN_FILES}. PostgreSQL inherits the limit."
    yield check.warning(message, hint) if host.open_file_limit < MIN_OPEN_FILES else check.passed(message)
    if host.certificate is not None:
        yield from _check_certificate(name, host.certificate, now_s)
    if host.postgres is not None:
        yield _check_postgres(name, host.postgres)
        yield _check_overcommit(name, host.overcommit_mode)
        if host.postgres.has_control_group is not None:
            yield _check_control_group(name, host.postgres)
        if host.postgres.backup_problem is not None:
            yield _check_pgbackrest(name, host.postgres)
    for disk in host.disks:
        subject = f"{name} {disk.path}"
        yield from (
            _check_space(subject, disk, host.disk_limits_bytes),
            _check_inodes(subject, disk),
            _check_encryption(subject, disk),
        )


def _check_pgbackrest(name: str, postgres: PostgresFacts) -> Finding:
    check = _Check("backup_engine", name)
    hint = "Install the same release on every node."
    if postgres.backup_problem:
        return check.error(postgres.backup_problem, hint)
    if postgres.backup_advice:
        return check.warning(postgres.backup_advice, hint)
    return check.passed("pgBackRest supports this version of PostgreSQL")


def _describe_repositories(host: HostFacts) -> str | None:
    if host.second_repository is None:
        return host.backup_repository
    return f"{host.backup_repository} (second: {host.second_repository})"


def _check_repositories(repositories: Mapping[str, str | None]) -> Results:
    """Compare the repositories of the nodes whose agents have responded."""
    check = _Check("backup_repository", "cluster")
    distinct = set(repositories.values())
    hint = "Set the same backup.repository, and any [backup.second], on every node, and restart the agents."
    if not distinct:
        yield check.unknown("no node reported its repository", "Make an agent reachable.")
    elif len(distinct) > 1:
        listed = ", ".join(f"{name} has {repository or 'none'}" for name, repository in repositories.items())
        yield check.error(f"the repositories differ, so a failover would interrupt archiving: {listed}", hint)
    elif distinct == {None}:
        yield check.warning("no backup repository is configured, and replication does not undo a DROP TABLE", hint)
    else:
        yield check.passed(f"the repository is {distinct.pop()}")


def _check_certificate(name: str, certificate: CertificateFacts, now_s: float) -> Results:
    check = _Check("certificate_files", name)
    if certificate.problem is not None:
        hint = (
            "Install a current certificate that tls.ca_file verifies, with its key. On a host, it must name api.host."
        )
        yield check.error(f"the files in [tls] cannot be used: {certificate.problem}", hint)
        return
    yield check.passed("the files in [tls] are valid")
    yield _check_expiry(name, "tls.cert_file", certificate.expires_at_s, now_s)
    yield _check_expiry(name, "tls.ca_file", certificate.ca_expires_at_s, now_s)


def _check_postgres(name: str, postgres: PostgresFacts) -> Finding:
    check = _Check("postgresql_programs", name)
    if postgres.version is None:
        return check.error(f"PostgreSQL cannot be run: {postgres.problem}", "Install it, or correct postgres.bin_dir.")
    major, minor = postgres.version
    if postgres.data_major not in (None, major):
        message = f"the data directory has version {postgres.data_major}, but the programs have {major}.{minor}"
        return check.error(message, f"Set postgres.bin_dir to the programs of PostgreSQL {postgres.data_major}.")
    if major > MAX_TESTED_MAJOR:
        message = f"PostgreSQL {major} is not tested with this release of Holdfast"
        return check.warning(message, f"Upgrade Holdfast. The newest version that it tests is {MAX_TESTED_MAJOR}.")
    return check.passed(f"PostgreSQL {major}.{minor} is installed")


def _check_overcommit(name: str, mode: int | None) -> Finding:
    """See the PostgreSQL manual, "Linux Memory Overcommit"."""
    check = _Check("memory_overcommit", name)
    if mode is None:
        return check.unknown("vm.overcommit_memory could not be read", "Run `sysctl vm.overcommit_memory` on the host.")
    if mode == 2:
        return check.passed("vm.overcommit_memory is 2")
    return check.warning(
        f"vm.overcommit_memory is {mode}, so the kernel may kill PostgreSQL when memory runs out",
        "Set vm.overcommit_memory = 2 and a vm.overcommit_ratio that suits the host's swap space in /etc/sysctl.d.",
    )


def _check_control_group(name: str, postgres: PostgresFacts) -> Finding:
    check = _Check("reserved_capacity", name)
    if postgres.has_control_group:
        return check.passed("PostgreSQL has a control group of its own")
    return check.warning(
        "PostgreSQL has no control group of its own, so busy backends slow down the agent and a failover",
        "Boot with version 2 of control groups, and restart holdfast-agent in system.slice with Delegate=cpu io.",
    )


def _check_space(subject: str, disk: DiskFacts, limits_bytes: tuple[int, int] | None) -> Finding:
    check = _Check("disk_space", subject)
    if disk.free_bytes is None or not disk.total_bytes:
        return check.unknown("the free space could not be read", "Check the directory's permissions, and run `df`.")
    percent = 100 * disk.free_bytes / disk.total_bytes
    message = f"{disk.free_bytes // 2**20:,} MiB ({percent:.0f} %) are free"
    if limits_bytes is None:
        return check.unknown(f"{message}, but the agent did not report its thresholds", "Upgrade the agent.")
    full_bytes, low_bytes = limits_bytes
    hint = "Free space or extend the volume."
    if disk.free_bytes < full_bytes:
        return check.error(message, hint)
    is_low = disk.free_bytes < low_bytes or percent < LOW_FREE_PERCENT
    return check.warning(message, hint) if is_low else check.passed(message)


def _check_inodes(subject: str, disk: DiskFacts) -> Finding:
    check = _Check("disk_inodes", subject)
    if disk.free_inodes is None or disk.total_inodes is None:
        return check.unknown("the inodes could not be counted", "Check the directory's permissions, and run `df -i`.")
    if disk.total_inodes == 0:
        return check.passed("the file system has no fixed number of inodes")
    message = f"{disk.free_inodes:,} of {disk.total_inodes:,} inodes are free"
    hint = "Remove unneeded files or extend the volume."
    if disk.free_inodes < MIN_FREE_INODES:
        return check.error(message, hint)
    is_low = 100 * disk.free_inodes < LOW_FREE_PERCENT * disk.total_inodes
    return check.warning(message, hint) if is_low else check.passed(message)


def _check_encryption(subject: str, disk: DiskFacts) -> Finding:
    check = _Check("disk_encryption", subject)
    hint = "Use a LUKS volume, unless the file system or the storage (a cloud volume, for example) encrypts the data."
    if disk.is_encrypted is None:
        return check.unknown("the file system has no visible block device, so its encryption is unknown", hint)
    return check.passed("is on dm-crypt") if disk.is_encrypted else check.warning("is not on dm-crypt", hint)


def _check_etcd_endpoint(etcd: EtcdFacts) -> Results:
    subject = f"etcd {etcd.endpoint}"
    check = _Check("etcd_health", subject)
    if etcd.problem is not None:
        hint = "Start the member and a majority of its peers, and check [dcs]. See `etcdctl endpoint health`."
        yield check.error(f"cannot read the cluster's keys: {etcd.problem}", hint)
        message = "the version, alarms, size and authentication were not checked"
        yield _Check("not_checked", subject).unknown(message, "Make the member reachable.")
        return
    yield check.passed("answers linearizable reads")
    if (version := parse_version(etcd.version or "")) is not None and not survives_kill(version):
        message = f"etcd {etcd.version} can lose data when it is killed"
        yield _Check("etcd_version", subject).error(message, "Upgrade to 3.4.22, 3.5.6 or later.")
    yield from (_check_etcd_alarms(subject, etcd), _check_etcd_size(subject, etcd))
    if etcd.skips_permission_checks:
        message = "checks no permission in nested transactions, so proxies and read-only users can write every key"
        hint = f"Upgrade etcd to {SECURE_RELEASES} or a later release of its series."
        yield _Check("etcd_permissions", subject).warning(message, hint)
    check = _Check("etcd_authentication", subject)
    hint = "Set dcs.user and dcs.password_file, and either set dcs.enable_auth or run `etcdctl auth enable`."
    if etcd.allows_anonymous is None:
        yield check.unknown("a request without credentials was neither answered nor clearly refused", hint)
    elif etcd.allows_anonymous:
        yield check.warning("needs no etcd credentials; write access to etcd controls the cluster", hint)
    else:
        yield check.passed("refuses requests without etcd credentials")


def _check_etcd_alarms(subject: str, etcd: EtcdFacts) -> Finding:
    check = _Check("etcd_alarms", subject)
    if etcd.alarms is None:
        return check.unknown("the alarms could not be read", "Run `etcdctl alarm list` as etcd's root user.")
    if not etcd.alarms:
        return check.passed("has no alarm")
    fix = "Compact and defragment etcd" if etcd.alarms == ("NOSPACE",) else "Replace the affected member"
    return check.error(f"refuses writes: alarm {', '.join(etcd.alarms)}", f"{fix}, then run `etcdctl alarm disarm`.")


def _check_etcd_size(subject: str, etcd: EtcdFacts) -> Finding:
    check = _Check("etcd_size", subject)
    if etcd.size_bytes is None or not etcd.quota_bytes:
        return check.unknown("the size or the quota is not in its metrics", "Run `etcdctl endpoint status`.")
    if etcd.quota_bytes < 0:
        return check.passed("has no quota")
    percent = 100 * etcd.size_bytes / etcd.quota_bytes
    message = f"the database uses {percent:.0f} % of its quota of {etcd.quota_bytes // 2**20:,} MiB"
    hint = "Set --auto-compaction-retention and run `etcdctl defrag`, or raise --quota-backend-bytes."
    return check.warning(message, hint) if percent >= QUOTA_WARNING_PERCENT else check.passed(message)


def _check_etcd_members(endpoints: tuple[EtcdFacts, ...], *, is_single_host: bool) -> Results:
    check = _Check("etcd_members", "cluster")
    lists = [endpoint.members for endpoint in endpoints if endpoint.members]
    if not lists:
        yield check.unknown("the member list could not be read", "Run `etcdctl member list`.")
        return
    if len({frozenset(member.id for member in members) for members in lists}) > 1:
        yield check.error("the endpoints report different members", "List only one etcd cluster in dcs.endpoints.")
        return
    voters = sum(not member.is_learner for member in lists[0])
    if is_single_host and voters == 1:
        yield check.passed("etcd has one voting member, as the cluster has one node")
    elif voters < MIN_ETCD_VOTERS:
        message = f"etcd has fewer than {MIN_ETCD_VOTERS} voting members, so the loss of one prevents failovers"
        yield check.warning(message, "Run three or five members on separate hosts.")
    else:
        yield check.passed(f"etcd has {voters} voting members")
    for member in lists[0]:
        if not any(e.member_id == member.id or e.endpoint in member.client_urls for e in endpoints):
            yield _Check("not_checked", f"etcd member {member.name or member.id}").unknown(
                "is not among the endpoints that responded", "Add its client URL to dcs.endpoints, or start it."
            )
