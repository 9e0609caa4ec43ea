"""Grouping of findings by their cause."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from holdfast.core.model.components import Component, ComponentKind
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.proxy_status import VirtualAddressStatus
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.ha.causes import group_findings
from holdfast.ha.components import ProxyFacts, describe_components, list_components
from holdfast.ha.health_checks import describe_unreachable_peers
from tests.support.ha.tables import cases

SILENT = "It does not respond."


def agent(name: str, *failures: RehearsalFailure, problem: str | None = None) -> Component:
    return Component(ComponentKind.AGENT, name, name, problem, failures)


def failure(kind: RehearsalKind, target: str, error: str = "timed out", setting: str = "") -> RehearsalFailure:
    return RehearsalFailure(kind, target, f"cannot use the {kind} of {target}", error, "Open the port.", setting)


def lacks(reporter: str, *names: str) -> Finding:
    return replace(describe_unreachable_peers(names), subject=reporter)


def list_vip_services(**states: VirtualAddressStatus) -> Sequence[Component]:
    proxies = [
        ProxyFacts(
            ProxyRecord.build(host, host, 6432, 6433, None),
            virtual_address=states.get(host, {"is_holder": host == "n1", "problem": None}),
        )
        for host in ("n1", "n2", "n3")
    ]
    return list_components(ClusterTopology("main", ("n1", "n2", "n3")), {}, proxies, ())


def group(components: Sequence[Component], *others: Finding, lost: Sequence[str] = ()) -> list[Finding]:
    return group_findings([*describe_components(components), *others], components, lost)


def summarize(findings: Sequence[Finding]) -> list[tuple[str, str, int]]:
    return [(finding.code, finding.subject, len(finding.consequences)) for finding in findings]


DOWN = (
    agent("n1", problem=SILENT),
    Component(ComponentKind.DCS, "n1", "n1", SILENT),
    Component(ComponentKind.PROXY, "10.0.0.1:6432", "n1", SILENT),
    agent("n2"),
    agent("n3"),
)


def test_lost_host_is_one_alarm_without_a_command_to_run_on_it() -> None:
    findings = group(DOWN, lacks("n2", "n1"), lacks("n3", "n1"), lost=["n1"])
    assert summarize(findings) == [("host_unreachable", "n1", 5)]
    assert "systemctl" not in str(findings[0].to_dict())


def test_stopped_services_of_a_reachable_host_keep_their_hints() -> None:
    assert summarize(group(DOWN, lacks("n2", "n1"))) == [
        ("agent_unreachable", "n1", 1),
        ("component_missing", "n1", 0),
        ("proxy_unavailable", "proxy 10.0.0.1:6432", 0),
    ]


def test_findings_that_may_have_another_cause_stay() -> None:
    others = [
        lacks("n2", "n1", "n3"),
        Finding("dcs_not_writable", Severity.ALARM, "no etcd", subject="n3"),
        Finding("disk_full", Severity.ALARM, "no space", subject="n1"),
    ]
    assert group(DOWN, *others, lost=["n1"])[1:] == others


def test_standby_that_does_not_stream_is_a_consequence_only_of_a_lost_primary() -> None:
    findings = [*describe_components(DOWN), Finding("not_streaming", Severity.ALARM, "no WAL", subject="n2")]
    assert len(group_findings(findings, DOWN, ["n1"], "n1")) == 1
    assert len(group_findings(findings, DOWN, ["n1"], "n3")) == 2


def test_blocked_path_is_one_alarm_that_names_both_ends() -> None:
    components = [agent("n2", failure(RehearsalKind.AGENT, "n3")), agent("n3", failure(RehearsalKind.AGENT, "n2"))]
    findings = group(components, lacks("n2", "n3"), lacks("n3", "n2"))
    assert summarize(findings) == [("rehearsal_failed", "n2 and n3", 3)]


def test_host_that_all_others_cannot_use_is_the_subject() -> None:
    refused = failure(RehearsalKind.SERVER, "n1")
    (finding,) = group([agent("n1"), agent("n2", refused), agent("n3", refused)])
    assert (finding.subject, finding.message) == ("n1", f"on n2, {refused.message}")


def test_errors_of_tls_on_one_host_are_one_alarm_that_names_the_file() -> None:
    rejected = failure(RehearsalKind.SERVER, "n2", "[SSL: CERTIFICATE_VERIFY_FAILED]")
    invalid = failure(RehearsalKind.START, "", "is not valid", "tls.cert_file")
    findings = group([agent("n1", rejected, invalid, failure(RehearsalKind.AGENT, "n2")), agent("n2")])
    assert [(f.detail, len(f.consequences)) for f in findings] == [(invalid.error, 1), ("timed out", 0)]


def test_wrong_password_file_explains_the_refused_logins() -> None:
    refused = failure(
        RehearsalKind.SERVER, "n2", 'FATAL: password authentication failed for user "holdfast_replication"'
    )
    wrong = failure(RehearsalKind.AGREEMENT, "n3", "wrong password", "postgres.replication_password_file")
    (finding,) = group([agent("n1", refused, wrong), agent("n2"), agent("n3")])
    assert (finding.subject, finding.detail) == ("n1", wrong.error)


def test_unrelated_rehearsals_are_not_grouped() -> None:
    components = [
        agent("n1", failure(RehearsalKind.SERVER, "n2"), failure(RehearsalKind.START, "", "no key")),
        agent("n2"),
        agent("n3", failure(RehearsalKind.SERVER, "n4"), failure(RehearsalKind.START, "", "no key")),
        agent("n4"),
    ]
    assert set(group(components)) == set(describe_components(components))


def test_failure_that_a_lost_host_explains_does_not_absorb_another() -> None:
    rejected = failure(RehearsalKind.SERVER, "n2", "no pg_hba.conf entry")
    failures = (failure(RehearsalKind.SERVER, "n1"), rejected)
    proxy = Component(ComponentKind.PROXY, "10.0.0.2:6432", "n2", None, failures)
    findings = group([agent("n1", problem=SILENT), agent("n2", failures[0]), proxy], lost=["n1"])
    assert [finding.detail for finding in findings[1:]] == [rejected.error]


def test_standby_that_cannot_connect_to_the_primary_has_one_alarm() -> None:
    components = [agent("n1"), agent("n2", failure(RehearsalKind.SERVER, "n1")), agent("n3")]
    effects = [Finding(code, Severity.ALARM, "", subject="n2") for code in ("not_streaming", "server_failing")]
    findings = [*describe_components(components), *effects]
    assert summarize(group_findings(findings, components, (), upstream="n1")) == [("rehearsal_failed", "n2", 2)]
    assert len(group_findings(findings, components, (), upstream="n3")) == 3


def test_etcd_member_without_a_leader_is_a_consequence_of_its_blocked_peer_port() -> None:
    def count_alarms(problem: str) -> int:
        members = [Component(ComponentKind.DCS, "n1", "n1", problem), Component(ComponentKind.DCS, "n2", "n2")]
        return len(group([agent("n1", failure(RehearsalKind.DCS_PEER, "n2")), *members]))

    assert count_alarms("etcdserver: no leader") == 1
    assert count_alarms(SILENT) == 2


@pytest.mark.parametrize("code", ["disk_full", "storage_stalled"])
def test_failed_storage_explains_the_failures_of_its_own_server(code: str) -> None:
    own = [Finding(name, Severity.ALARM, "", subject="n1") for name in ("not_streaming", code, "server_failing")]
    other = Finding("not_streaming", Severity.ALARM, "", subject="n2")
    assert summarize(group([], *own, other)) == [(code, "n1", 2), ("not_streaming", "n2", 0)]


def test_reason_for_a_full_disk_takes_over_its_effects_and_its_severity() -> None:
    effects = [Finding(code, Severity.ALARM, "", subject="n1") for code in ("disk_full", "not_streaming")]
    reason = Finding("data_growth", Severity.ERROR, "", subject="n1")
    (finding,) = group([], *effects, reason)
    assert (finding.code, finding.severity, len(finding.consequences)) == ("data_growth", Severity.ALARM, 2)
    assert len(group([], *effects, replace(reason, severity=Severity.WARNING))) == 2


def test_path_that_blocks_vrrp_in_both_directions_is_one_alarm() -> None:
    n1 = VirtualAddressStatus(is_holder=True, problem="blocked", blocked_path=["10.0.0.1", "10.0.0.2"])
    n2 = VirtualAddressStatus(is_holder=False, problem="blocked", blocked_path=["10.0.0.2", "10.0.0.1"])
    assert len(group(list_vip_services(n1=n1, n2=n2))) == 1


def test_same_fault_of_the_virtual_address_service_on_two_hosts_is_two_alarms() -> None:
    stopped = VirtualAddressStatus(is_holder=False, problem="holdfast-vip.service is not running")
    assert summarize(group(list_vip_services(n2=stopped, n3=stopped))) == [
        ("component_missing", "n2", 0),
        ("component_missing", "n3", 0),
    ]


def test_different_errors_of_logins_at_one_server_are_two_alarms() -> None:
    rejected = failure(RehearsalKind.SERVER, "n1", 'FATAL: no pg_hba.conf entry for host "10.0.0.2"')
    components = [agent("n1"), agent("n2", rejected), agent("n3", failure(RehearsalKind.SERVER, "n1"))]
    assert set(group(components)) == set(describe_components(components))


def test_two_blocked_paths_of_a_host_that_most_others_reach_are_two_alarms() -> None:
    blocked = failure(RehearsalKind.AGENT, "n1")
    components = [agent("n1"), agent("n2", blocked), agent("n3", blocked), agent("n4"), agent("n5")]
    assert set(group(components)) == set(describe_components(components))


@pytest.mark.parametrize(("volume", "count"), [("wal", 1), ("data", 2)])
def test_shortage_explains_only_its_own_full_volume(volume: str, count: int) -> None:
    full = Finding("disk_full", Severity.ALARM, "", subject="n1", objects=("wal",))
    assert len(group([], full, Finding("inodes", Severity.ERROR, "", subject="n1", objects=(volume,)))) == count


def test_primary_from_whose_password_file_all_standbys_differ_is_the_subject() -> None:
    differs = failure(RehearsalKind.AGREEMENT, "n1", "wrong password", "postgres.superuser_password_file")
    assert summarize(group([agent("n1"), agent("n2", differs), agent("n3", differs)])) == [
        ("rehearsal_failed", "n1", 1)
    ]
    assert summarize(group([agent("n1"), agent("n2", differs), agent("n3")])) == [("rehearsal_failed", "n2", 0)]


@pytest.mark.parametrize(("problem", "count"), [("[SSL: TLSV1_ALERT_INTERNAL_ERROR]", 1), (SILENT, 2)])
def test_unusable_certificate_explains_the_tls_errors_of_its_hosts_etcd_member(problem: str, count: int) -> None:
    invalid = failure(RehearsalKind.START, "", "cannot be used", "tls.cert_file")
    assert len(group([agent("n1", invalid), Component(ComponentKind.DCS, "n1", "n1", problem)])) == count


def test_ports_that_are_closed_on_two_hosts_do_not_blame_the_third() -> None:
    n2, n3 = failure(RehearsalKind.SERVER, "n2"), failure(RehearsalKind.SERVER, "n3")
    findings = group([agent("n1", n2, n3), agent("n2", n3), agent("n3", n2)])
    assert [finding.subject for finding in findings] == ["n2", "n3"]


def test_standbys_that_lack_the_same_library_keep_their_alarms() -> None:
    lacking = failure(RehearsalKind.AGREEMENT, "n1", 'the standby lacks the file "$libdir/postgis-3"')
    findings = group([agent("n1"), agent("n2", lacking), agent("n3", lacking)])
    assert [finding.subject for finding in findings] == ["n2", "n3"]


def test_refusal_of_an_encrypted_login_is_no_fault_of_tls() -> None:
    rejected = failure(RehearsalKind.SERVER, "n1", 'no pg_hba.conf entry for host "10.0.0.2", SSL encryption')
    assert (
        len(
            group(
                [agent("n1"), agent("n2", rejected, failure(RehearsalKind.START, "", "cannot be used", "tls.ca_file"))]
            )
        )
        == 2
    )


def test_voter_that_no_member_of_an_external_etcd_accepts_is_one_alarm() -> None:
    members = [Component(ComponentKind.DCS, name, f"{name}.example") for name in ("e1", "e2", "e3")]
    refusals = [failure(RehearsalKind.DCS, member.name, "authentication failed") for member in members]
    assert summarize(group([agent("n1"), agent("n2", *refusals), *members])) == [("rehearsal_failed", "n2", 2)]


def test_node_that_no_proxy_reaches_is_one_alarm() -> None:
    blocked = (failure(RehearsalKind.SERVER, "n2"),)
    proxies = [Component(ComponentKind.PROXY, f"{host}:6432", host, None, blocked) for host in ("p1", "p2", "p3")]
    assert summarize(group([agent("n1"), agent("n2"), *proxies])) == [("rehearsal_failed", "n2", 2)]


def test_wrong_password_files_of_the_primary_and_of_a_standby_are_two_alarms() -> None:
    n1, n2, n3 = (failure(RehearsalKind.SERVER, name, "password authentication failed") for name in ("n1", "n2", "n3"))
    components = [agent("n1", n2, n3), agent("n2"), agent("n3", n1, n2)]
    findings = group_findings(list(describe_components(components)), components, (), upstream="n1")
    assert [finding.subject for finding in findings] == ["n1", "n3"]


def test_unusable_certificate_does_not_explain_the_tls_errors_of_the_virtual_address_service() -> None:
    service = Component(ComponentKind.VIP, "n1", "n1", "[SSL: CERTIFICATE_VERIFY_FAILED]")
    assert len(group([agent("n1", failure(RehearsalKind.START, "", "cannot be used", "tls.cert_file")), service])) == 2


def test_server_that_cannot_verify_its_own_certificate_explains_the_errors_of_its_clients() -> None:
    invalid = failure(RehearsalKind.START, "", "is not valid", "tls.cert_file")
    rejected = failure(RehearsalKind.SERVER, "n1", "[SSL: CERTIFICATE_VERIFY_FAILED]")
    assert summarize(group([agent("n1", invalid), agent("n2", rejected)])) == [("rehearsal_failed", "n1", 1)]


@cases(
    "first, second",
    {
        "timeouts": ("timed out", "Connection timed out"),
        "addresses": ('connection to "a" at 10.0.0.1:5432 refused', 'connection to "b" at 10.0.0.7:5432 refused'),
    },
)
def test_errors_that_differ_only_in_their_wording_have_one_cause(first: str, second: str) -> None:
    reporters = [
        agent(name, failure(RehearsalKind.SERVER, "n1", error)) for name, error in (("n2", first), ("n3", second))
    ]
    assert summarize(group([agent("n1"), *reporters])) == [("rehearsal_failed", "n1", 1)]


def test_own_timeout_of_a_rehearsal_has_the_cause_of_other_timeouts() -> None:
    other = failure(RehearsalKind.SERVER, "n1", "timed out")
    own = replace(other, error="no response within 5 s", is_timeout=True)
    assert summarize(group([agent("n1"), agent("n2", other), agent("n3", own)])) == [("rehearsal_failed", "n1", 1)]


def test_only_missing_replication_follows_from_the_upstream() -> None:
    failing = Finding("server_failing", Severity.ALARM, "", subject="n2")
    components = [agent("n1"), agent("n2", failure(RehearsalKind.SERVER, "n1"))]
    assert len(group_findings([*describe_components(components), failing], components, (), upstream="n1")) == 2
    assert len(group_findings([*describe_components(DOWN), failing], DOWN, ["n1"], "n1")) == 2


def test_consequence_keeps_its_evidence_unless_that_is_only_a_missing_response() -> None:
    details = {"disk_full": "", "not_streaming": "Since 10:00.", "server_failing": ""}
    (cause,) = group([], *(Finding(code, Severity.ALARM, "x", text, subject="n1") for code, text in details.items()))
    assert cause.consequences == ("n1: x (Since 10:00) [not_streaming]", "n1: x [server_failing]")
    assert SILENT.rstrip(".") not in str(group(DOWN, lost=["n1"])[0].consequences)


def test_components_on_loopback_are_told_apart_by_their_names() -> None:
    refused = (failure(RehearsalKind.SERVER, "n1"),)
    components = [
        Component(ComponentKind.AGENT, name, "", None, refused if name != "n1" else ()) for name in ("n1", "n2", "n3")
    ]
    assert summarize(group(components)) == [("rehearsal_failed", "n1", 1)]
