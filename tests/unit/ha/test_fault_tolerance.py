"""The hosts of ``init --vip`` with a hidden fault: what is reported, and which hosts must then not fail."""

from dataclasses import replace

import pytest

from holdfast.cluster.status import is_healthy
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Member, Region
from holdfast.core.model.components import Component, ComponentKind, ProxyHost
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind, RehearsalReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.core.model.topology import AgentAddress, ClusterTopology, ProxyRecord
from holdfast.ha.components import ProxyFacts, describe_components, list_components, list_new_proxy_hosts
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.fault_tolerance import ClusterTolerance, assess_tolerance
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.quorum import FaultTolerance
from tests.support.ha.builders import (
    ASYNCHRONOUS,
    DEGRADING,
    N1,
    N2,
    N3,
    N4,
    N5,
    any_of,
    at,
    make_larger_state,
    make_state,
    report,
    with_zones,
)
from tests.support.ha.components import assess_voters
from tests.support.ha.tables import cases, list_numbers
from tests.support.messages import assert_facts

HOSTS = {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"}
ADDRESSES = {name: AgentAddress(f"https://{host}:8008", 5432) for name, host in HOSTS.items()}
TOPOLOGY = ClusterTopology("main", tuple(HOSTS), (), ADDRESSES)


def make_proxy(host: str) -> ProxyRecord:
    return replace(ProxyRecord.build("", host, 6432, 6433, 8009), virtual_write_address="10.0.0.9:6432", process_id="a")


def make_failure(kind: str, target: str) -> RehearsalFailure:
    return RehearsalFailure(kind, target, f"{kind} {target} fails", "refused", "")


class Cluster:
    """A sound cluster with the primary n1 and the virtual address on n2, which a test damages."""

    def __init__(self) -> None:
        self.members = {name: EtcdMember(name, name, (f"https://{host}:2379",)) for name, host in HOSTS.items()}
        self.proxies = {
            name: ProxyFacts(make_proxy(host), virtual_address={"is_holder": name == "n2", "problem": None})
            for name, host in HOSTS.items()
        }
        self.proxy_hosts = set(HOSTS)
        self.failures: dict[str, list[RehearsalFailure]] = {name: [] for name in HOSTS}

    def set_vip(self, name: str, *, is_holder: bool = False, problem: str | None = None) -> None:
        self.proxies[name] = replace(self.proxies[name], virtual_address={"is_holder": is_holder, "problem": problem})

    def observe(self) -> tuple[ClusterSnapshot, tuple[Component, ...]]:
        primary = report(N1, status=ServerStatus.PRIMARY, streaming=False, position=at(1, 500))
        members = tuple(self.members.values())
        reports = {
            each.node: replace(each, rehearsals=RehearsalReport(tuple(self.failures[each.node]), members))
            for each in (primary, report(N2, position=at(1, 500)), report(N3, position=at(1, 400)))
        }
        policy = DEFAULT_POLICY.with_changes({"nodes": {name: {"zone": name} for name in HOSTS}})
        components = list_components(TOPOLOGY, reports, list(self.proxies.values()), self.proxy_hosts)
        return ClusterSnapshot(make_state(), reports, policy), components

    def list_essential_hosts(self) -> dict[str, str]:
        snapshot, components = self.observe()
        tolerance = assess_tolerance(snapshot, components)
        essential = {loss.name: "; ".join(loss.problems) for loss in tolerance.hosts if loss.problems}
        assert tolerance.summary.survives_primary_loss == ("n1" not in essential)
        assert tolerance.summary.tolerated_standby_losses == int(essential.keys().isdisjoint({"n2", "n3"}))
        assert all(zone.problems for zone in tolerance.zones if zone.name in essential)
        assert not essential or not is_healthy(snapshot, tolerance)
        return essential

    def assert_only_essential(self, host: str, *facts: str | int) -> None:
        """Assert that only this host must not fail, for one reason with these facts."""
        essential = self.list_essential_hosts()
        assert list(essential) == [host]
        (reason,) = essential[host].split("; ")
        assert_facts(reason, *facts)

    def list_messages(self) -> list[str]:
        return [finding.message for finding in describe_components(self.observe()[1])]


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_sound_cluster_tolerates_the_loss_of_each_host(cluster: Cluster) -> None:
    assert cluster.list_essential_hosts() == {}
    assert cluster.list_messages() == []


def test_cluster_whose_primary_cannot_commit_tolerates_nothing() -> None:
    findings = (HealthCondition.SERVER_FAILING.describe(),)
    primary = report(N1, status=ServerStatus.PRIMARY, streaming=False, findings=findings)
    snapshot = ClusterSnapshot(make_state(), {"n1": primary, "n2": report(N2), "n3": report(N3)}, DEFAULT_POLICY)
    assert len(assess_voters(snapshot).untolerated) == 3


def test_stopped_standby_that_can_vote_does_not_make_the_primary_dispensable(cluster: Cluster) -> None:
    snapshot, components = cluster.observe()
    stopped = report(N3, status=ServerStatus.STOPPED, streaming=False, position=at(1, 400))
    tolerance = assess_tolerance(replace(snapshot, reports={**snapshot.reports, "n3": stopped}), components)
    problems = [(loss.name, problem) for loss in tolerance.hosts for problem in loss.problems]
    assert [name for name, _ in problems] == ["n1", "n2"]
    assert_facts(problems[0], "n3", "confirm", "n2")
    assert_facts(problems[1], "writes", "wait")


def test_dead_etcd_member_is_one_finding_and_prevents_a_failover(cluster: Cluster) -> None:
    for failures in cluster.failures.values():
        failures += [make_failure(RehearsalKind.DCS, "n2"), make_failure(RehearsalKind.DCS_PEER, "n2")]
    (message,) = cluster.list_messages()
    assert_facts(message, "n2", "etcd")
    cluster.assert_only_essential("n1", "1 of 3", "etcd", 2)


def test_learner_does_not_count_for_the_quorum_of_etcd(cluster: Cluster) -> None:
    cluster.members["n3"] = replace(cluster.members["n3"], is_learner=True)
    cluster.assert_only_essential("n1", "1 of 2", "etcd", 2)


@pytest.mark.parametrize(
    ("kind", "target", "problem"),
    [
        (RehearsalKind.SERVER, "n2", "n3 could not confirm the commits of n2"),
        (RehearsalKind.AGENT, "n2", "n3 could not reach a majority of the voters"),
        (RehearsalKind.DCS_PEER, "n2", "the remaining etcd members cannot reach each other"),
        (RehearsalKind.AGREEMENT, "n1", "n3 may be promoted, but agreement n1 fails"),
        (RehearsalKind.DCS, "n2", None),
        ("newer", "n2", None),
    ],
)
def test_failed_rehearsal_counts_even_on_the_standby_with_less_wal(
    cluster: Cluster, kind: str, target: str, problem: str | None
) -> None:
    cluster.failures["n3"].append(make_failure(kind, target))
    assert cluster.list_messages() == [f"{kind} {target} fails"]
    assert cluster.list_essential_hosts() == ({} if problem is None else {"n1": problem})


def test_voter_that_reaches_only_the_etcd_member_of_the_primary_cannot_vote(cluster: Cluster) -> None:
    cluster.failures["n3"] += [make_failure(RehearsalKind.DCS, name) for name in ("n2", "n3")]
    cluster.assert_only_essential("n1", "1 of 3", "voters", 2)


def test_proxy_must_reach_every_possible_primary(cluster: Cluster) -> None:
    cluster.proxies["n2"] = replace(cluster.proxies["n2"], failures=(make_failure(RehearsalKind.SERVER, "n3"),))
    cluster.assert_only_essential("n1", "10.0.0.2:6432", "n3")


def test_stopped_proxies_are_missing_and_their_removal_restores_no_tolerance(cluster: Cluster) -> None:
    cluster.proxies = {"n2": cluster.proxies["n2"]}
    assert cluster.list_messages() == ["host n1 has no working proxy", "host n3 has no working proxy"]
    cluster.proxy_hosts = {HOSTS["n2"]}
    assert cluster.list_messages() == []
    cluster.assert_only_essential("n2", "no working proxy")


def test_only_proxy_on_a_host_of_its_own_must_not_fail(cluster: Cluster) -> None:
    cluster.proxies = {"p1": ProxyFacts(make_proxy("10.0.0.7"))}
    cluster.assert_only_essential("10.0.0.7", "no working proxy")


def test_virtual_address_needs_its_service_and_a_proxy_on_the_same_host(cluster: Cluster) -> None:
    cluster.set_vip("n1", problem="It is stopped.")
    assert cluster.list_essential_hosts() == {}
    cluster.proxies["n3"] = replace(cluster.proxies["n3"], problem="It has no route to the primary.")
    cluster.assert_only_essential("n2", "no host", "virtual address")


@pytest.mark.parametrize("holders", [(), ("n2", "n3")])
def test_virtual_address_needs_exactly_one_holder(cluster: Cluster, holders: tuple[str, ...]) -> None:
    for name in HOSTS:
        cluster.set_vip(name, is_holder=name in holders)
    assert "host n2 has no working virtual address service" in cluster.list_messages()
    assert "n1" in cluster.list_essential_hosts()


def test_proxy_declares_its_host_unless_its_address_is_temporary_or_local() -> None:
    balanced = replace(make_proxy("10.0.0.5"), virtual_write_address="db.example:6432")
    guest = replace(make_proxy("10.0.0.6"), home_cluster="old")
    topology = replace(TOPOLOGY, proxies=(make_proxy(HOSTS["n1"]), make_proxy("127.0.0.1"), balanced, guest))
    assert list_new_proxy_hosts(topology, ["n2", "n3"], {"n3": ProxyHost("n3")}) == {"n1", "n2"}


@pytest.mark.parametrize(("removed_process", "declared"), [("a", set()), ("earlier", {"n1"})])
def test_removed_host_is_declared_again_only_by_a_new_process(removed_process: str, declared: set[str]) -> None:
    topology = replace(TOPOLOGY, proxies=(make_proxy(HOSTS["n1"]),))
    stored = {"n1": ProxyHost("n1", is_removed=True, removed_process_ids=(removed_process,))}
    assert list_new_proxy_hosts(topology, ["n1"], stored) == declared


def test_proxies_of_an_upgraded_cluster_have_a_virtual_address_of_their_own(cluster: Cluster) -> None:
    guest = replace(make_proxy("10.0.1.1"), virtual_write_address="10.0.1.9:6432", home_cluster="old")
    cluster.proxies["old"] = ProxyFacts(guest, virtual_address={"is_holder": True, "problem": None})
    assert cluster.list_messages() == []
    cluster.set_vip("n2", is_holder=False)
    assert "host n2 has no working virtual address service" in cluster.list_messages()


def test_virtual_address_may_move_to_a_proxy_that_cannot_use_the_primary(cluster: Cluster) -> None:
    cluster.proxies["n3"] = replace(cluster.proxies["n3"], failures=(make_failure(RehearsalKind.SERVER, "n1"),))
    cluster.assert_only_essential("n2", "10.0.0.3:6432", "virtual address", "n1")


def test_standby_without_a_tablespace_is_not_relied_on(cluster: Cluster) -> None:
    snapshot, components = cluster.observe()
    damaged = replace(report(N2, position=at(1, 500)), findings=(Finding("tablespace_missing", Severity.ALARM, ""),))
    snapshot = replace(snapshot, reports={**snapshot.reports, "n2": damaged})
    assert not assess_tolerance(snapshot, components).summary.survives_primary_loss


@pytest.mark.parametrize(("dead_members", "spare"), [((), 1), (("n2",), 0)])
def test_relay_can_be_replaced_only_with_etcd(cluster: Cluster, dead_members: tuple[str, ...], spare: int) -> None:
    for failures in cluster.failures.values():
        failures += [make_failure(RehearsalKind.DCS, name) for name in dead_members]
    snapshot, components = cluster.observe()
    snapshot = replace(snapshot, cluster_state=make_state().demote_region(Region(0, 1, "main", "id", ())))
    assert assess_tolerance(snapshot, components).summary.tolerated_standby_losses == spare


@pytest.mark.parametrize(
    ("problem", "may_be_slow", "codes"),
    [
        ("It does not respond.", False, ["agent_unreachable"]),
        ("It does not respond.", True, ["rehearsal_failed", "component_slow"]),
        (None, False, ["rehearsal_failed"]),
    ],
)
def test_voter_is_not_blamed_for_the_etcd_member_of_a_host_that_is_down(
    problem: str | None, may_be_slow: bool, codes: list[str]
) -> None:
    failure = RehearsalFailure(RehearsalKind.DCS, "n3", "cannot use etcd member n3", "refused", "")
    components = [
        Component(ComponentKind.AGENT, "n2", "n2", failures=(failure,)),
        Component(ComponentKind.AGENT, "n3", "n3", problem, may_be_slow=may_be_slow),
        Component(ComponentKind.DCS, "n3", "n3"),
    ]
    assert [finding.code for finding in describe_components(components)] == codes


def assess(state: ClusterState, policy: Policy = DEFAULT_POLICY, silent: str = "") -> ClusterTolerance:
    """Assess a cluster in which every node but the primary streams."""
    members = {member.node: member for member in (N1, N2, N3, N4, N5)}
    reports: dict[str, NodeReport | None] = {
        name: report(members.get(name, Member(name, "00000000")), streaming=name in state.data_nodes)
        for name in state.voters
    }
    if state.leader is not None:
        reports["n1"] = report(N1, status=ServerStatus.PRIMARY, streaming=False)
    return assess_voters(ClusterSnapshot(state, reports | dict.fromkeys(silent.split()), policy))


PAIR = replace(make_larger_state(2, 1), voters=("n1", "n2", "w1"), witnesses=("w1",))
REGION = make_state(1, EpochPhase.STANDBY)


@cases(
    "state, policy, silent, summary, size_limit",
    {
        "one node": (make_larger_state(1, 0), DEFAULT_POLICY, "", (False, 0), "one node"),
        "strict pair": (PAIR, DEFAULT_POLICY, "", (False, 0), "both nodes"),
        "strict pair without its witness": (PAIR, DEFAULT_POLICY, "w1", (False, 0), None),
        "degrading pair": (PAIR, DEGRADING, "", (True, 1), None),
        "three nodes": (make_state(), DEFAULT_POLICY, "", (True, 1), None),
        "asynchronous": (make_larger_state(3, 0), ASYNCHRONOUS, "", (False, 2), None),
        "one standby outside the zone": (
            make_state().with_quorum(any_of(1, N3)),
            with_zones("aab", DEGRADING),
            "",
            (True, 1),
            None,
        ),
        "five nodes": (make_larger_state(5, 2), DEFAULT_POLICY, "", (True, 2), None),
        "election": (make_state().open_epoch(), DEFAULT_POLICY, "", (False, 0), None),
        "standby region": (REGION, DEFAULT_POLICY, "", (False, 2), None),
        "stopped standby region": (REGION, DEFAULT_POLICY, "n1 n2 n3", (False, 0), None),
    },
)
def test_tolerance_follows_from_the_size_and_the_policy(
    state: ClusterState, policy: Policy, silent: str, summary: tuple[bool, int], size_limit: str | None
) -> None:
    tolerance = assess(state, policy, silent)
    assert tolerance.summary == FaultTolerance(*summary)
    assert tolerance.size_limit is None if size_limit is None else size_limit in str(tolerance.size_limit)


def test_two_of_five_voters_are_no_majority() -> None:
    (problem,) = assess(make_larger_state(5, 2), silent="n4 n5").hosts[0].problems
    assert list_numbers(problem) == [2, 5, 3]


def test_standby_that_could_not_follow_is_tolerated_if_commits_need_none(cluster: Cluster) -> None:
    cluster.failures["n3"].append(make_failure(RehearsalKind.SERVER, "n2"))
    snapshot, components = cluster.observe()
    assert assess_tolerance(replace(snapshot, policy=DEGRADING), components).untolerated == ()


@cases(
    "name, url, host",
    {
        "address of a voter": ("e1", "https://10.0.0.2:2379", "n2"),
        "named after another voter": ("n1", "https://10.0.0.2:2379", "n2"),
        "second address of a voter": ("n1", "https://10.1.0.1:2379", "n1"),
        "external": ("e1", "https://10.1.0.1:2379", "10.1.0.1"),
        "loopback": ("n1", "https://127.0.0.1:2379", ""),
    },
)
def test_etcd_member_belongs_to_the_host_of_its_client_url(name: str, url: str, host: str) -> None:
    member = EtcdMember("1", name, (url,), peer_urls=("https://10.2.0.1:2380",))
    failure = make_failure(RehearsalKind.DCS, name)
    reports = {
        "n1": report(N1, rehearsals=RehearsalReport((failure,), (member,))),
        "n2": report(N2, rehearsals=RehearsalReport((), (EtcdMember("2", "removed"),)), dcs_connected=False),
    }
    components = [c for c in list_components(TOPOLOGY, reports, (), ()) if c.kind is ComponentKind.DCS]
    assert components == [Component(ComponentKind.DCS, name, host, failure.error)]
    assert f"host {host or name} " in next(describe_components(components)).message


@pytest.mark.parametrize("status", list(ServerStatus))
def test_failed_login_is_no_finding_while_the_target_reports_that_its_server_does_not_run(status: ServerStatus) -> None:
    failures = (make_failure(RehearsalKind.SERVER, "n2"), make_failure(RehearsalKind.AGENT, "n2"))
    reports = {"n1": report(N1, rehearsals=RehearsalReport(failures)), "n2": report(N2, status=status)}
    proxy = ProxyFacts(make_proxy(HOSTS["n3"]), failures=failures)
    findings = describe_components(list_components(TOPOLOGY, reports, [proxy], ()))
    expected = ["agent n2 fails", "on n3, agent n2 fails"]
    if status in (ServerStatus.PRIMARY, ServerStatus.STANDBY, ServerStatus.UNRESPONSIVE):
        expected += ["server n2 fails", "on n3, server n2 fails"]
    assert sorted(finding.message for finding in findings) == sorted(expected)


def test_cluster_without_any_proxy_has_an_alarm_that_names_no_host() -> None:
    (finding,) = describe_components(list_components(TOPOLOGY, {}, (), ()))
    assert finding == replace(HealthCondition.PROXY_UNAVAILABLE.describe(finding.detail), subject="proxy")


def test_proxy_must_reach_an_etcd_member_that_survives_the_primary(cluster: Cluster) -> None:
    failures = tuple(make_failure(RehearsalKind.DCS, name) for name in ("n2", "n3"))
    cluster.proxies["n2"] = replace(cluster.proxies["n2"], failures=failures)
    assert "10.0.0.2:6432" in cluster.list_essential_hosts()["n1"]


def test_two_of_five_etcd_members_that_reach_each_other_are_no_majority(cluster: Cluster) -> None:
    cluster.members |= {name: EtcdMember(name, name, (f"https://{name}:2379",)) for name in ("e1", "e2")}
    for name, targets in (("n2", ("n3", "e2")), ("n3", ("e1", "e2"))):
        cluster.failures[name] += [make_failure(RehearsalKind.DCS_PEER, target) for target in targets]
    assert "n1" not in cluster.list_essential_hosts(), "e1 reaches n2 and e2"
    cluster.failures["n2"].append(make_failure(RehearsalKind.DCS_PEER, "e1"))
    assert "cannot reach each other" in cluster.list_essential_hosts()["n1"]
