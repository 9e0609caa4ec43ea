"""The exported configuration, as checked by the programs' tools and as applied by a real Alertmanager."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from holdfast.features.monitoring.export.operations import export_monitoring
from holdfast.system.security.pki import CertificateAuthority
from tests.support.monitoring import TOPOLOGY, export, fetch_json, run_program, run_server, run_webhook, wait_until
from tests.support.ports import free_port


def build_alert(cluster: str, name: str, severity: str, age_min: int = 0, **labels: str) -> dict[str, Any]:
    """Return an alert as Prometheus posts it. Alertmanager counts its age towards ``group_wait``."""
    labels |= {"service": "holdfast", "cluster": cluster, "alertname": f"Holdfast{name}", "severity": severity}
    return {"labels": labels, "startsAt": (datetime.now(UTC) - timedelta(minutes=age_min)).isoformat()}


@pytest.mark.parametrize("url", ["", "https://hooks.example.com/a?b=c"])
def test_configuration_passes_promtool_and_amtool(tmp_path: Path, url: str) -> None:
    (tmp_path / "ca.crt").write_text(CertificateAuthority.create("test").certificate_pem)
    export(tmp_path, webhook_url=url, escalation_url=url)
    export_monitoring(tmp_path, TOPOLOGY, tmp_path / "ca.crt", "secure", {})
    assert "WARNING" not in run_program("promtool", "check", "config", "--lint-fatal", tmp_path / "prometheus.yml")
    run_program("amtool", "check-config", tmp_path / "alertmanager.yml")


async def test_consequences_are_inhibited_and_an_old_page_is_escalated(tmp_path: Path) -> None:
    sent = [
        build_alert("a", "RecentOutage", "none", 16, within="1m"),
        build_alert("a", "RecentOutage", "none", 16, within="7m"),
        build_alert("a", "NoPrimary", "critical", 16),
        build_alert("a", "HealthAlarm", "critical", code="disk_full"),
        build_alert("b", "ProxyWithoutPrimary", "critical", 1),
        build_alert("c", "DiskFilling", "critical", instance="n1"),
        build_alert("c", "DiskFilling", "warning", 3, instance="n2"),
    ]
    inhibited = [
        build_alert("a", "ProxyWithoutPrimary", "critical"),
        build_alert("a", "HealthAlarm", "critical", code="wal_receive_stalled"),
        build_alert("a", "AvailabilityBudgetBurn", "critical"),
        build_alert("a", "StandbyNotStreaming", "warning"),
        build_alert("c", "DiskFilling", "warning", instance="n1"),
    ]
    async with run_webhook() as webhook:
        export(tmp_path, webhook_url=f"{webhook.url}/first", escalation_url=f"{webhook.url}/second")
        async with run_server("alertmanager", tmp_path, free_port()) as api:
            (await api.post("/api/v2/alerts", json=sent + inhibited)).close()
            expected = {frozenset(alert["labels"].items()) for alert in inhibited}
            await wait_until(
                lambda: fetch_json(api, "/api/v2/alerts", active="false"),
                lambda alerts: {frozenset(alert["labels"].items()) for alert in alerts} == expected,
            )
            due = {("a", "page", "/first"), ("a", "escalation", "/second"), ("b", "page", "/first")}
            due.add(("c", "ticket", "/first"))

            def summarize(notifications: list[dict[str, Any]]) -> set[tuple[str, str, str]]:
                return {(n["groupLabels"]["cluster"], n["receiver"].split("-")[1], n["path"]) for n in notifications}

            notifications = await webhook.wait_for(lambda received: summarize(received) >= due)
    assert summarize(notifications) - {("c", "page", "/first")} == due  # that page is due after 30 s
    assert "HoldfastRecentOutage" not in str(notifications)
