"""The files of ``holdfast cluster monitoring export``, and their protection against being overwritten."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from holdfast.cli import main
from holdfast.cli.manual import read_page
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.monitoring.export.operations import MANIFEST_FILE, FileState, export_monitoring
from holdfast.system.security.pki import CertificateAuthority
from tests.support.monitoring import TOPOLOGY, export, read_alerts, read_dashboard_queries
from tests.support.project_files import ROOT

HOOK = "https://hooks.example.com/s3cret?a=1&b='2'"


def test_every_process_is_a_target_with_its_cluster_and_name(tmp_path: Path) -> None:
    export(tmp_path)
    groups = yaml.safe_load((tmp_path / "holdfast-targets/main.yml").read_text())
    assert [(*group["targets"], *group["labels"].values()) for group in groups] == [
        ("127.0.0.1:1", "holdfast", "main", "agent", "n1"),
        ("[::1]:2", "holdfast", "main", "agent", "n2"),
        ("localhost:3", "holdfast", "main", "witness", "w"),
        ("127.0.0.1:4", "holdfast", "main", "proxy", "db1:6432"),
    ]


def test_second_cluster_is_added_with_its_ca_but_without_a_key(tmp_path: Path) -> None:
    ca = CertificateAuthority.create("test")
    (tmp_path / "ca.pem").write_text(ca.issue("host", ()).key_pem + ca.certificate_pem)
    export(tmp_path)
    export_monitoring(tmp_path, TOPOLOGY, tmp_path / "ca.pem", "other", {})
    jobs = yaml.safe_load((tmp_path / "prometheus.yml").read_text())["scrape_configs"]
    assert [(job["job_name"], job.get("scheme")) for job in jobs] == [
        ("holdfast-main", None),
        ("holdfast-other", "https"),
    ]
    assert (tmp_path / jobs[1]["tls_config"]["ca_file"]).read_text() == ca.certificate_pem


def test_process_that_is_not_scraped_causes_a_warning(tmp_path: Path) -> None:
    assert "no notification is sent" in export(tmp_path).warnings[0]
    options = {"webhook_url": HOOK, "escalation_url": HOOK, "runbook_url": "https://example.com/alerts.html"}
    assert export(tmp_path, TOPOLOGY, **options).warnings == []
    warnings = "\n".join(export(tmp_path, replace(TOPOLOGY, nodes=("n1", "n2", "n3"), proxies=())).warnings)
    for fragment in ("agent n3 has no address", "no proxy is running", "db1:6432 at http://127.0.0.1:4 is no longer"):
        assert fragment in warnings


def test_webhook_is_remembered_in_private_files(tmp_path: Path) -> None:
    export(tmp_path, webhook_url=HOOK)
    assert set(export(tmp_path).files.values()) == {FileState.UNCHANGED}
    receivers = yaml.safe_load((tmp_path / "alertmanager.yml").read_text())["receivers"]
    assert receivers[0]["webhook_configs"][0]["url"] == HOOK
    secret_files = [path for path in tmp_path.iterdir() if path.is_file() and "s3cret" in path.read_text()]
    assert [path.stat().st_mode & 0o777 for path in secret_files] == [0o600, 0o600]
    (tmp_path / "alertmanager.yml").chmod(0o640)
    assert export(tmp_path, webhook_url="").files["alertmanager.yml"] is FileState.WRITTEN
    assert (tmp_path / "alertmanager.yml").stat().st_mode & 0o777 == 0o640


def test_edited_file_is_kept_and_a_new_version_is_reported_until_it_is_removed(tmp_path: Path) -> None:
    path, new_path = tmp_path / "alertmanager.yml", tmp_path / "alertmanager.yml.new"
    export(tmp_path)
    path.write_text("edited")
    assert export(tmp_path).files[path.name] is FileState.KEPT
    assert export(tmp_path, webhook_url=HOOK).files[path.name] is FileState.CONFLICT
    assert export(tmp_path).files[path.name] is FileState.CONFLICT
    assert "s3cret" in new_path.read_text()
    new_path.unlink()
    assert export(tmp_path).files[path.name] is FileState.KEPT
    assert path.read_text() == "edited"


def test_file_of_an_existing_installation_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "prometheus.yml").write_text("own")
    assert export(tmp_path).files["prometheus.yml"] is FileState.CONFLICT
    assert (tmp_path / "prometheus.yml").read_text() == "own"


def test_unusable_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / MANIFEST_FILE).write_text("{")
    with pytest.raises(ConfigurationError, match="damaged"):
        export(tmp_path)
    with pytest.raises(HostEnvironmentError, match="Not a directory"):
        export(tmp_path / MANIFEST_FILE / "below")


@pytest.mark.parametrize("option", ["--webhook-url", "--escalation-url", "--alertmanager", "--cluster-label"])
def test_invalid_option_is_refused_without_repeating_its_value(tmp_path: Path, option: str) -> None:
    done = CliRunner().invoke(main, ["cluster", "monitoring", "export", str(tmp_path), option, "example.com/s3cret"])
    assert (done.exit_code, option in done.stderr, "s3cret" in done.stderr) == (2, True, False)


def test_every_alert_has_a_summary_an_action_and_a_runbook_section(tmp_path: Path) -> None:
    export(tmp_path)
    linked = set()
    for alert in read_alerts(tmp_path):
        assert alert["annotations"].keys() == {"summary", "action", "runbook"}
        section = read_page(alert["annotations"]["runbook"].removeprefix("holdfast manual "))
        assert re.findall(r"^## (.*)", section, re.MULTILINE) == [alert["alert"]]
        linked.add(alert["alert"])
    assert linked == set(re.findall(r"^## (Holdfast\w+)$", read_page("runbooks/alerts"), re.MULTILINE))
    assert set(re.findall(r'alertname="(\w+)"', (tmp_path / "alertmanager.yml").read_text())) <= linked


def test_rules_and_dashboard_name_metrics_and_commands_that_exist(tmp_path: Path) -> None:
    export(tmp_path)
    rules, queries = (tmp_path / "holdfast-rules.yml").read_text(), read_dashboard_queries(tmp_path, "c")
    pattern = r"(holdfast_\w+?)(?:_bucket|_count)?\b"
    documented = set(re.findall(pattern, (ROOT / "docs/reference/metrics.md").read_text()))
    assert set(re.findall(pattern, " ".join([rules, *queries]))) - documented == set()
    commands = (ROOT / "docs/reference/commands.md").read_text()
    assert [name for name in re.findall(r"`(holdfast [a-z ]+)`", rules) if name not in commands] == []
    assert [query for query in queries if re.search(r'holdfast[_:]\w+\b(?!\{cluster="c")', query)] == []
