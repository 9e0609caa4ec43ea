"""Every alert fires and clears in ``promtool test rules``.

Each case is a cluster of its own in one Prometheus, so the cases also show that no rule confuses two clusters.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tests.support.monitoring import export, read_alerts, read_dashboard_queries, run_program

FAULT, END = range(10, 50), 65
"""The minutes of each case's fault, and the last minute."""
DAY_S = 86_400

Series = Callable[[int], float | None]
"""The value at each minute; None if the series is absent."""


@dataclass(frozen=True)
class Case:
    alerts: str
    """All alerts that fire at any time, as ``Name:severity`` without the common prefix."""
    series: Mapping[str, Series | float]
    """The series by selector. The prefix ``holdfast_`` is omitted, and the default instance is n1."""
    lasting: str = ""
    """The alerts that still fire at the end."""


def fault(normal: float | None, faulty: float | None, minutes: range = FAULT) -> Series:
    return lambda minute: faulty if minute in minutes else normal


def counter(normal: float, faulty: float, *, after: float | None = None) -> Series:
    """Return a series that grows by the given amounts per minute."""
    steps = [normal] * FAULT.start + [faulty] * len(FAULT) + [normal if after is None else after] * END
    return lambda minute: sum(steps[:minute])


def requests(objective: str, total: Series, bad: Series) -> dict[str, Series | float]:
    return {
        f'objective_ratio{{objective="{objective}"}}': 0.99,
        "proxy_slo_requests_total": total,
        f'proxy_slo_bad_requests_total{{objective="{objective}"}}': bad,
    }


def disk(free: Series) -> dict[str, Series | float]:
    return {'node_disk_free_bytes{volume="wal"}': free, 'node_disk_size_bytes{volume="wal"}': 1000}


def shrinking(start: float, per_minute: float) -> Series:
    """Return free space that shrinks during the fault, and is ample after it."""
    return lambda minute: start - per_minute * max(0, minute - FAULT.start) if minute < FAULT.stop else 900


def finding(code: str, severity: str) -> dict[str, Series | float]:
    return {f'node_findings{{code="{code}", severity="{severity}"}}': fault(None, 1)}


AGENT_UP, STREAMING = 'up{job="holdfast", process="agent"}', 'node_streaming{instance="n2"}'
HOST_UP = 'up{{job="holdfast", process="{}", instance="n3", host="n3"}}'
HEALTHY = 'node_primary_health{instance="n2", state="healthy"}'
OUTAGE = "NoPrimary:critical RecentOutage:none"
PRIMARY: dict[str, Series | float] = {"node_primary": 1, STREAMING: 1}
AGENT_LOST: dict[str, Series | float] = {AGENT_UP: fault(1, 0), "node_primary": fault(1, None), STREAMING: 1}
LAG, SLOT = 'node_standby_lag_seconds{node="n2"}', 'node_slot_retained_bytes{slot="s", active="false"}'
EXPIRY = 'certificate_expiry_timestamp_seconds{certificate="host"}'
INODES, FREE_INODES = 'node_disk_inodes{volume="data"}', 'node_disk_free_inodes{volume="data"}'
ROLE, RPO = 'node_region_primary{peer="other"}', 'node_region_rpo_seconds{peer="other"}'
STANDBY_REGION: dict[str, Series | float] = {
    AGENT_UP: 1,
    ROLE: 0,
    RPO: 0.1,
    "node_epoch": 2,
    "proxy_serving": 0,
    'node_primary{process="agent"}': 0,
    'node_streaming{process="agent"}': 1,
}
PRIMARY_REGION: dict[str, Series | float] = {**PRIMARY, AGENT_UP: 1, ROLE: 1, RPO: 0.1, "node_epoch": 2}

CASES: dict[str, Case] = {
    "standby-region": Case("", STANDBY_REGION),
    "standby-region-stopped": Case(
        "ProcessDown:critical", {AGENT_UP: fault(1, 0), ROLE: fault(0, None), RPO: fault(0.1, None)}
    ),
    "standby-region-cut-off": Case(
        "HealthAlarm:critical RegionRpoHigh:warning",
        {**STANDBY_REGION, RPO: fault(0.1, 600), **finding("region_not_streaming", "alarm")},
    ),
    "primary-region-without-standby": Case(
        "RegionDegraded:warning RegionRpoHigh:warning",
        {**PRIMARY_REGION, RPO: fault(0.1, None), **finding("region_not_streaming", "warning")},
    ),
    "primary-region-outage": Case(OUTAGE, {**PRIMARY_REGION, "node_primary": fault(1, 0)}),
    "region-promoted": Case(
        "PrimaryChanged:warning", {**PRIMARY_REGION, ROLE: fault(0, 1), "node_primary": fault(0, 1)}
    ),
    "region-fenced": Case(
        "RegionFenced:critical",
        {
            **STANDBY_REGION,
            RPO: fault(0.1, None),
            'node_streaming{process="agent"}': fault(1, 0),
            **finding("region_fenced", "alarm"),
        },
    ),
    "east": Case("TwoPrimaryRegions:critical", {**PRIMARY, RPO: 0.1, 'node_region_primary{peer="west"}': 1}),
    "west": Case(
        "TwoPrimaryRegions:critical PrimaryChanged:warning",
        {"node_primary": fault(0, 1), STREAMING: 1, RPO: 0.1, 'node_region_primary{peer="east"}': fault(0, 1)},
    ),
    "primary-host-lost": Case(f"{OUTAGE} ProcessDown:critical", {**AGENT_LOST, HEALTHY: fault(1, 0)}),
    "standby-host-lost": Case(
        "HostDown:critical",
        {**PRIMARY, AGENT_UP: 1, HOST_UP.format("agent"): fault(1, 0), HOST_UP.format("proxy"): fault(1, 0)},
    ),
    "one-process-of-a-host-lost": Case(
        "ProcessDown:critical",
        {**PRIMARY, AGENT_UP: 1, HOST_UP.format("agent"): fault(1, 0), HOST_UP.format("proxy"): 1},
    ),
    "only-agent-of-primary-lost": Case("ProcessDown:critical", {**AGENT_LOST, HEALTHY: 1}),
    "primary-not-writable": Case(OUTAGE, {AGENT_UP: 1, "node_primary": fault(1, 0), STREAMING: 1, HEALTHY: 1}),
    "all-proxies-without-primary": Case(f"{OUTAGE} ProxyWithoutPrimary:critical", {"proxy_serving": fault(1, 0)}),
    "one-proxy-without-primary": Case(
        "ProxyWithoutPrimary:critical", {"proxy_serving": fault(1, 0), 'proxy_serving{instance="n2"}': 1}
    ),
    "failover": Case(
        "PrimaryChanged:warning",
        {"node_primary": fault(1, 0), 'node_primary{instance="n3"}': fault(0, 1), STREAMING: 1},
    ),
    "no-standby": Case("NoStandby:critical", {**PRIMARY, STREAMING: fault(1, 0), "node_declared_nodes": 3}),
    "single-node": Case(
        "",
        {
            **PRIMARY,
            STREAMING: 0,
            "node_declared_nodes": 1,
            'cluster_loss_tolerated{scope="host", name="n1"}': 0,
            'cluster_findings{code="limited_redundancy", severity="notice", area="now"}': 1,
        },
    ),
    "operator-action": Case("OperatorActionRequired:critical", {"node_alarm": fault(0, 1)}),
    "alarm": Case("HealthAlarm:critical", finding("archiver_failing", "alarm")),
    "partition": Case("HealthAlarm:critical", {**PRIMARY, AGENT_UP: 1, **finding("peer_unreachable", "alarm")}),
    "witness-lost": Case(
        "ProcessDown:critical",
        {**PRIMARY, 'up{job="holdfast", process="witness"}': fault(1, 0), **finding("peer_unreachable", "alarm")},
    ),
    "warning": Case("HealthWarning:warning", finding("unlogged_tables", "warning")),
    "host-loss": Case(
        "HostLossNotTolerated:critical", {'cluster_loss_tolerated{scope="host", name="n1"}': fault(1, 0)}
    ),
    "component": Case(
        "ComponentFailing:warning",
        {'cluster_findings{code="rehearsal_failed", severity="alarm", area="now"}': fault(0, 1)},
    ),
    "check-error": Case(
        "CheckError:critical", {'cluster_findings{code="lock_holder", severity="error", area="now"}': fault(0, 1)}
    ),
    "check-tuning": Case(
        "CheckWarning:warning", {'cluster_findings{code="vacuum_debt", severity="warning", area="tuning"}': fault(0, 1)}
    ),
    "backup": Case("BackupFailing:warning", finding("backup_overdue", "warning")),
    "proxy-without-etcd": Case("ProxyWithoutEtcd:critical", {"proxy_dcs_connected": fault(1, 0)}),
    "rejections": Case(
        "CriticalStatementsRejected:critical", {'proxy_statements_rejected_total{class="critical"}': counter(0, 1)}
    ),
    "pool": Case("PoolNearlyFull:warning", {'proxy_pools_nearly_full{user="u", database="d"}': fault(0, 1)}),
    "quarantine": Case("QueryQuarantined:warning", {'proxy_quarantined_queries{state="refused"}': fault(0, 1)}),
    "ramp": Case("RampOnHold:warning", {"proxy_ramp_held": fault(0, 1)}),
    "not-streaming": Case(
        "StandbyNotStreaming:warning",
        {'node_primary{process="agent"}': 0, 'node_streaming{process="agent"}': fault(1, 0)},
    ),
    "witness-never-streams": Case("", {'node_primary{process="witness"}': 0, 'node_streaming{process="witness"}': 0}),
    "not-readable": Case("StandbyNotReadable:warning", {'proxy_standby_readable{node="n2"}': fault(1, 0)}),
    "lag-grows": Case("ReplicationLagGrowing:warning", {LAG: counter(0, 6, after=-3)}),
    "lag-grows-until-failover": Case(
        "ReplicationLagGrowing:warning", {LAG: lambda minute: counter(0, 6)(minute) if minute < END else None}
    ),
    "lag-is-steady": Case("", {LAG: 60}),
    "lag-spike": Case("", {LAG: fault(0, 60, range(20, 22))}),
    "slot-abandoned": Case("SlotRetainsWal:warning", {**PRIMARY, SLOT: fault(0, 2**31)}),
    "slot-copy-on-standby": Case("", {"node_primary": 0, SLOT: 2**31}),
    "disk-fills-fast": Case("DiskFilling:critical DiskFilling:warning", disk(shrinking(390, 5))),
    "disk-fills-slowly": Case("DiskFilling:warning", disk(shrinking(390, 0.5))),
    "disk-nearly-full": Case("DiskFilling:critical DiskFilling:warning", disk(fault(900, 20))),
    "bulk-load-on-empty-disk": Case("", disk(shrinking(900, 10))),
    "inodes": Case("InodesLow:critical InodesLow:warning", {INODES: 100, FREE_INODES: fault(50, 2)}),
    "xid": Case("WraparoundApproaching:warning", {"node_xid_age": fault(2e8, 1.2e9), "node_multixact_age": 0}),
    "multixact": Case(
        "WraparoundApproaching:critical WraparoundApproaching:warning",
        {"node_xid_age": 0, "node_multixact_age": fault(0, 1.6e9)},
    ),
    "swap": Case("Swapping:warning", {"node_swapped_pages_total": counter(60, 60_000)}),
    "memory": Case("MemoryLow:warning", {"node_memory_available_bytes": fault(50, 4), "node_memory_total_bytes": 100}),
    "sessions": Case("ConnectionsNearlyExhausted:warning", {"node_sessions": fault(50, 95), "node_max_sessions": 100}),
    "renewal": Case("RenewalOverdue:warning", {EXPIRY: 200 * DAY_S, **finding("certificate_expiring", "warning")}),
    "certificate-20-days": Case("CertificateExpiring:warning", {EXPIRY: fault(90 * DAY_S, 20 * DAY_S)}),
    "certificate-2-days": Case(
        "CertificateExpiring:critical CertificateExpiring:warning",
        {EXPIRY: fault(90 * DAY_S, 2 * DAY_S), **finding("certificate_expiring", "alarm")},
    ),
    "no-traffic": Case("", requests("availability", counter(0, 0), counter(0, 0))),
    "few-failures-in-low-traffic": Case("", requests("availability", counter(0, 0.2), counter(0, 0.2))),
    "proxy-restarts-within-budget": Case(
        "", requests("availability", lambda minute: minute % 20 * 10_000, lambda minute: minute % 20 * 50)
    ),
}
for _objective in ("availability", "latency"):
    _name = f"{_objective.capitalize()}BudgetBurn"
    CASES[f"{_objective}-fast"] = Case(
        f"{_name}:critical {_name}:warning",
        requests(_objective, counter(1000, 1000), counter(0, 500)),
        lasting=f"{_name}:warning",
    )
    CASES[f"{_objective}-slow"] = Case(
        f"{_name}:warning", requests(_objective, counter(1000, 1000, after=20_000), counter(0, 40))
    )


def build_series(cluster: str, selector: str, series: Series | float) -> dict[str, str]:
    name, _, labels = selector.removesuffix("}").partition("{")
    parts = [f'cluster="{cluster}"', labels, "" if "instance=" in labels else 'instance="n1"']
    values = [series(minute) if callable(series) else series for minute in range(END + 1)]
    return {
        "series": f"{name if name == 'up' else 'holdfast_' + name}{{{', '.join(filter(None, parts))}}}",
        "values": " ".join("stale" if value is None else f"{value:f}" for value in values),
    }


def expect_alerts(minute: int, query: str, get_alerts: Callable[[Case], str]) -> dict[str, Any]:
    samples = [
        {"labels": f'{{cluster="{cluster}", alertname="Holdfast{name}", severity="{severity}"}}', "value": 1}
        for cluster, case in CASES.items()
        for name, severity in (alert.split(":") for alert in get_alerts(case).split())
    ]
    return {
        "expr": f"max by (cluster, alertname, severity) ({query})",
        "eval_time": f"{minute}m",
        "exp_samples": samples,
    }


def test_every_alert_has_a_case_in_which_it_fires_and_clears(tmp_path: Path) -> None:
    export(tmp_path)
    defined = {
        f"{rule['alert'].removeprefix('Holdfast')}:{rule['labels']['severity']}" for rule in read_alerts(tmp_path)
    }
    assert defined == {alert for case in CASES.values() for alert in {*case.alerts.split()} - {*case.lasting.split()}}


def test_alerts_fire_during_their_fault_and_clear_after_it(tmp_path: Path) -> None:
    export(tmp_path)
    firing = 'ALERTS{alertstate="firing"}'
    checks = [
        expect_alerts(FAULT.start - 1, firing, lambda case: ""),
        expect_alerts(END, f"max_over_time({firing}[{END}m])", lambda case: case.alerts),
        expect_alerts(END, firing, lambda case: case.lasting),
    ]
    # No alert lacks a label that its summary shows.
    for rule in read_alerts(tmp_path):
        for label in re.findall(r"\$labels\.(\w+)", rule["annotations"]["summary"]):
            query = f'max_over_time(ALERTS{{alertname="{rule["alert"]}", {label}=""}}[{END}m])'
            checks.append(expect_alerts(END, query, lambda case: ""))
    # The dashboard's queries are valid, and show nothing of other clusters.
    checks += [expect_alerts(END, query, lambda case: "") for query in read_dashboard_queries(tmp_path, "absent")]
    series = [build_series(cluster, *item) for cluster, case in CASES.items() for item in case.series.items()]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    document = {"rule_files": ["holdfast-rules.yml"], "evaluation_interval": "1m", "tests": [test]}
    (tmp_path / "test.yml").write_text(yaml.safe_dump(document))
    run_program("promtool", "test", "rules", tmp_path / "test.yml")
