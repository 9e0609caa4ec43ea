"""Each fault gives one finding with a fix, and a missing fact never passes."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.core.model.finding_codes import Area
from holdfast.core.model.findings import Severity
from holdfast.core.model.host_facts import CertificateFacts, DiskFacts, HostFacts, PostgresFacts
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.features.monitoring.doctor.rules import run_checks
from holdfast.features.monitoring.doctor.types import (
    AgentFacts,
    ClusterFacts,
    EtcdFacts,
    ListenerFacts,
    ProxyFacts,
    TlsState,
)

DAY_S, GIB = 86_400, 2**30
DISK = DiskFacts("/data", 50 * GIB, 100 * GIB, 50_000, 100_000, True)
POSTGRES = PostgresFacts("db", 5432, (17, 2), data_major=17)
HOST = HostFacts(
    "1.0",
    0,
    0,
    65_536,
    2,
    POSTGRES,
    (DISK,),
    CertificateFacts(None, 90 * DAY_S, 900 * DAY_S),
    "/mnt/b",
    None,
    (32 * 2**20, GIB),
)
NO_BACKUPS = replace(HOST, backup_repository=None)
AGENT = AgentFacts(HOST, clock_offset_s=(-0.01, 0.01))
LISTENER = ListenerFacts("n1 API", "db:8008", TlsState.VERIFIED, expires_at_s=90 * DAY_S)
PROXY = ProxyFacts(None, True, "1.0", 65_536, 20_100)
MEMBERS = tuple(EtcdMember(name, name, (f"https://{name}",)) for name in "abc")
ETCD = tuple(EtcdFacts(f"https://{name}", None, name, "3.5.21", MEMBERS, (), GIB, 2 * GIB, False) for name in "abc")
REGION = RegionHealth(RegionRole.STANDBY, "home", 1, True)
HEALTHY = ClusterFacts("1.0", 0, {"n1": AGENT, "n2": AGENT}, {"proxy": PROXY}, (LISTENER,), ETCD)


def agent(**changes: Any) -> ClusterFacts:
    return replace(HEALTHY, agents={"n1": replace(AGENT, **changes), "n2": AGENT})


def host(**changes: Any) -> ClusterFacts:
    return agent(host=replace(HOST, **changes))


def disk(**changes: Any) -> ClusterFacts:
    return host(disks=(replace(DISK, **changes),))


def listener(**changes: Any) -> ClusterFacts:
    return replace(HEALTHY, listeners=(replace(LISTENER, **changes),))


def etcd(**changes: Any) -> ClusterFacts:
    return replace(HEALTHY, etcd=tuple(replace(endpoint, **changes) for endpoint in ETCD))


CASES = [
    (HEALTHY, ""),
    (host(disk_limits_bytes=(GIB, 60 * GIB)), "warning disk_space"),
    (host(disk_limits_bytes=(55 * GIB, 60 * GIB)), "error disk_space"),
    (host(disk_limits_bytes=None), "unknown disk_space"),
    (host(holdfast_version="1.1"), "warning holdfast_versions"),
    (host(postgres=replace(POSTGRES, version=(17, 3))), "warning postgresql_versions"),
    (host(postgres=replace(POSTGRES, version=(16, 2), data_major=None)), "error postgresql_versions"),
    (host(postgres=replace(POSTGRES, data_major=16)), "error postgresql_programs"),
    (
        replace(HEALTHY, agents={"n1": replace(AGENT, host=replace(HOST, postgres=PostgresFacts("db", 1, (99, 0))))}),
        "warning postgresql_programs",
    ),
    (host(postgres=replace(POSTGRES, version=None, problem="none")), "error postgresql_programs"),
    (host(postgres=None, disks=(), overcommit_mode=0), ""),
    (host(postgres=replace(POSTGRES, backup_problem="")), ""),
    (host(postgres=replace(POSTGRES, backup_problem="pgBackRest is not installed")), "error backup_engine"),
    (host(postgres=replace(POSTGRES, backup_problem="", backup_advice="install 2.57")), "warning backup_engine"),
    (host(open_file_limit=1024), "warning open_files"),
    (host(postgres=replace(POSTGRES, has_control_group=True)), ""),
    (host(postgres=replace(POSTGRES, has_control_group=False)), "warning reserved_capacity"),
    (host(overcommit_mode=0), "warning memory_overcommit"),
    (host(overcommit_mode=None), "unknown memory_overcommit"),
    (host(certificate=CertificateFacts("key mismatch")), "error certificate_files"),
    (host(certificate=CertificateFacts(None, 90 * DAY_S, DAY_S)), "warning certificate_expiry"),
    (host(second_repository="/mnt/second"), "error backup_repository"),
    (host(backup_repository=None), "error backup_repository"),
    (
        replace(HEALTHY, agents={"n1": replace(AGENT, host=NO_BACKUPS), "n2": replace(AGENT, host=NO_BACKUPS)}),
        "warning backup_repository",
    ),
    (agent(host=None, problem="refused", clock_offset_s=None), "error agent, unknown not_checked, unknown clock_skew"),
    (agent(clock_offset_s=(-3.0, -2.9)), "warning clock_skew"),
    (agent(clock_offset_s=(-3.0, 3.0)), "unknown clock_skew"),
    (disk(free_bytes=9 * GIB), "warning disk_space"),
    (disk(free_bytes=0), "error disk_space"),
    (disk(free_inodes=5000), "warning disk_inodes"),
    (disk(free_inodes=0), "error disk_inodes"),
    (disk(free_inodes=0, total_inodes=0), ""),
    (disk(is_encrypted=False), "warning disk_encryption"),
    (host(disks=(DiskFacts("/data"),)), "unknown disk_space, unknown disk_inodes, unknown disk_encryption"),
    (listener(tls=None), "error connection, unknown tls"),
    (listener(tls=None, was_probed=False), "unknown connection, unknown tls"),
    (listener(tls=TlsState.ABSENT), "warning tls"),
    (listener(tls=TlsState.ABSENT, is_loopback=True), ""),
    (listener(tls=TlsState.NO_CA), "unknown tls"),
    (listener(tls=TlsState.FAILED), "error tls"),
    (listener(expires_at_s=-1), "error certificate_expiry"),
    (replace(HEALTHY, certificate=CertificateFacts(None, DAY_S, 900 * DAY_S)), "warning certificate_expiry"),
    (replace(HEALTHY, proxies={}), "unknown proxy"),
    (replace(HEALTHY, proxies={"p": replace(PROXY, open_file_limit=1024)}), "warning open_files"),
    (replace(HEALTHY, proxies={"p": ProxyFacts("is down")}), "error proxy, unknown not_checked, unknown open_files"),
    (replace(HEALTHY, discovery_problem="etcd is empty"), "unknown discovery"),
    (etcd(version="3.5.2"), "error etcd_version"),
    (etcd(alarms=("NOSPACE",)), "error etcd_alarms"),
    (etcd(size_bytes=2 * GIB), "warning etcd_size"),
    (etcd(skips_permission_checks=True), "warning etcd_permissions"),
    (etcd(allows_anonymous=True), "warning etcd_authentication"),
    (etcd(members=MEMBERS[:2]), "warning etcd_members"),
    (etcd(alarms=None, members=None), "unknown etcd_alarms, unknown etcd_members"),
    (etcd(quota_bytes=None, allows_anonymous=None), "unknown etcd_size, unknown etcd_authentication"),
    (replace(HEALTHY, etcd=ETCD[:2]), "unknown not_checked"),
    (replace(HEALTHY, etcd=(*ETCD[:2], EtcdFacts("https://c", "refused"))), "error etcd_health, unknown not_checked"),
    (replace(HEALTHY, etcd=(*ETCD[:2], replace(ETCD[2], members=MEMBERS[2:]))), "error etcd_members"),
    (replace(HEALTHY, etcd=()), "unknown not_checked"),
    (agent(region=REGION), ""),
    (agent(region=replace(REGION, peer_reachable=False)), "warning region"),
    (agent(region=replace(REGION, role=RegionRole.FENCED)), "error region"),
    (
        replace(HEALTHY, proxies={"p": replace(PROXY, problem="has no API", was_queried=False, needed_files=None)}),
        "unknown proxy, unknown open_files",
    ),
    (replace(HEALTHY, proxies={"p": replace(PROXY, holdfast_version="1.1")}), "warning holdfast_versions"),
    (listener(expires_at_s=None), "unknown certificate_expiry"),
    (etcd(version=None), "unknown etcd_versions"),
    (etcd(quota_bytes=-1), ""),
    (etcd(members=(*MEMBERS[:2], replace(MEMBERS[2], is_learner=True))), "warning etcd_members"),
    (etcd(member_id=None), ""),
    (etcd(endpoint="https://balancer"), ""),
    (etcd(members=MEMBERS[:1]), "warning etcd_members"),
    (replace(etcd(members=MEMBERS[:1]), agents={"n1": AGENT}), ""),
    (replace(etcd(members=MEMBERS[:2]), agents={"n1": AGENT}), "warning etcd_members"),
    (disk(total_bytes=0), "unknown disk_space"),
    (disk(total_inodes=None), "unknown disk_inodes"),
    # The last values that pass, or are only a warning
    (agent(clock_offset_s=(0.5, 0.99)), ""),
    (agent(clock_offset_s=(1.01, 1.02)), "unknown clock_skew"),
    (agent(clock_offset_s=(1.02, 1.03)), "warning clock_skew"),
    (host(open_file_limit=4096), ""),
    (replace(HEALTHY, proxies={"p": replace(PROXY, open_file_limit=20_100)}), ""),
    (listener(expires_at_s=30 * DAY_S), ""),
    (listener(expires_at_s=30 * DAY_S - 1), "warning certificate_expiry"),
    (replace(listener(expires_at_s=DAY_S), now_s=DAY_S), "error certificate_expiry"),
    (replace(HEALTHY, now_s=61 * DAY_S), "warning certificate_expiry"),
    (disk(free_bytes=10 * GIB), ""),
    (disk(free_bytes=10 * GIB - 1), "warning disk_space"),
    (host(disk_limits_bytes=(50 * GIB, 50 * GIB)), ""),
    (disk(free_inodes=100, total_inodes=1000), ""),
    (disk(free_inodes=100, total_inodes=1001), "warning disk_inodes"),
    (etcd(size_bytes=800, quota_bytes=1000), "warning etcd_size"),
    (etcd(size_bytes=799, quota_bytes=1000), ""),
]


@pytest.mark.parametrize(("facts", "expected"), CASES, ids=[expected or "passed" for _, expected in CASES])
def test_findings(facts: ClusterFacts, expected: str) -> None:
    results = run_checks(facts)
    findings = [result for result in results if result.severity is not Severity.PASSED]
    assert {f"{result.severity} {result.code}" for result in findings} == set(filter(None, expected.split(", ")))
    assert all(result.hint for result in findings)
    assert {result.area for result in results} == {Area.SETUP}
