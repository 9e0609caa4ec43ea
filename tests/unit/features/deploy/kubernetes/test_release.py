"""The rules of the chart's Jobs, and the files that Helm renders for them."""

import json
import re
import shutil
import subprocess
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from psycopg.conninfo import conninfo_to_dict

from holdfast.core.config.settings import NodeSettings, ProxySettings, parse_settings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.sidecar import Sidecar
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.deploy.kubernetes.credentials import plan_secrets
from holdfast.features.deploy.kubernetes.jobs import check_values
from holdfast.features.deploy.kubernetes.rules import (
    check_name,
    choose_pod_to_replace,
    parse_quantity,
    plan_restore_source,
    plan_state,
)
from holdfast.features.deploy.kubernetes.types import Pod, Release, ReleaseState
from holdfast.features.deploy.provision.rendering import render_tls
from holdfast.system.security.pki import CertificateAuthority
from tests.support.agent.firewall_probe import CONFIG
from tests.support.features.deploy.kubernetes import RELEASE
from tests.support.project_files import ROOT

CHART = ROOT / "packaging/helm/holdfast"
RESTORING = RELEASE.model_copy(update={"restore_source": "backups"})
CREATED = ReleaseState(database="created", etcd="created", nodes=3, origin="")
CLAIMS = [f"data-{node}" for node in RELEASE.nodes]
PODS = [Pod(name, name, is_outdated=True, is_ready=True, is_running=True, is_terminating=False) for name in "abc"]

needs_helm = pytest.mark.skipif(shutil.which("helm") is None, reason="needs helm")


def test_only_release_without_record_and_volumes_creates_a_cluster() -> None:
    assert plan_state(RELEASE, None, []) == ReleaseState(database="pending", etcd="pending", nodes=3, origin="")
    assert plan_state(RELEASE, None, CLAIMS) == CREATED
    assert plan_state(RELEASE, CREATED, CLAIMS[1:]) == CREATED
    for stored, claims in ((CREATED, []), (CREATED, ["data-pg-etcd-0"]), (None, ["data-pg-etcd-0"])):
        with pytest.raises(ConfigurationError, match="was created before"):
            plan_state(RELEASE, stored, claims)


def test_restore_is_refused_unless_it_takes_place_or_already_has() -> None:
    pending = plan_state(RESTORING, None, [])
    restored = pending.model_copy(update={"database": "created"})
    other = RESTORING.model_copy(update={"restore_options": ("--to-name=release",)})
    assert plan_state(other, pending, []).origin == other.origin
    assert plan_state(RESTORING, restored, CLAIMS) == plan_state(RELEASE, restored, CLAIMS) == restored
    for stored in (None, CREATED, pending, restored, plan_state(RELEASE, None, [])):
        with pytest.raises(ConfigurationError, match="overwrites nothing"):
            plan_state(other, stored, CLAIMS)
    with pytest.raises(ConfigurationError, match="has not been restored"):
        plan_state(RELEASE, pending, CLAIMS)


def test_release_without_volumes_takes_its_values_anew() -> None:
    stored = ReleaseState(database="pending", etcd="created", nodes=1, origin="old")
    assert plan_state(RELEASE, stored, []) == plan_state(RELEASE, None, [])
    external = RELEASE.model_copy(update={"storage": {"db": "1Gi"}})
    assert plan_state(external, stored, []).etcd == plan_state(external, None, CLAIMS).etcd == "external"


def test_change_between_one_node_and_several_is_refused() -> None:
    single = RELEASE.model_copy(update={"node_count": 1})
    claims = ["data-pg-db-0", "data-pg-etcd-0"]
    for stored in (None, plan_state(single, None, [])):
        assert plan_state(single, stored, claims).nodes == 1
        with pytest.raises(ConfigurationError, match="keep nodes=1"):
            plan_state(RELEASE, stored, claims)
    for stored in (None, CREATED):
        with pytest.raises(ConfigurationError, match="keep nodes=3"):
            plan_state(single, stored, CLAIMS)
    assert plan_state(RELEASE, None, CLAIMS[:1]) == CREATED


def test_release_neither_abandons_its_cluster_nor_takes_another() -> None:
    check_name(RELEASE, [("pg", "pg"), ("other", "shop")])
    with pytest.raises(ConfigurationError, match="fullnameOverride=former"):
        check_name(RELEASE, [("former", "pg")])
    with pytest.raises(ConfigurationError, match="belongs to the release shop"):
        check_name(RELEASE, [("pg", "shop")])


def test_change_to_external_etcd_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="external etcd"):
        plan_state(RELEASE.model_copy(update={"storage": {"db": "1Gi"}}), CREATED, CLAIMS)


@pytest.mark.parametrize(
    ("changes", "primary", "expected"),
    [
        ({}, "a", "b"),
        ({}, None, None),
        ({"b": {"is_outdated": False}, "c": {"is_outdated": False}}, "a", "a"),
        ({"b": {"is_outdated": False, "is_ready": False}}, "a", None),
        ({"b": {"is_terminating": True}}, "a", None),
        ({"c": {"is_ready": False}}, "a", "c"),
        ({"b": {"is_ready": False}, "c": {"is_ready": False}}, "a", None),
        ({"c": {"is_ready": False, "is_running": False}}, None, "c"),
    ],
)
def test_one_pod_is_replaced_at_a_time(changes: dict[str, Any], primary: str | None, expected: str | None) -> None:
    chosen = choose_pod_to_replace([replace(pod, **changes.get(pod.name, {})) for pod in PODS], primary)
    assert (chosen and chosen.name) == expected


@pytest.mark.parametrize(("release", "key"), [(RELEASE, "proxy.settings"), (RESTORING, "restore.settings.ca")])
def test_source_is_checked_only_for_a_restore(release: Release, key: str) -> None:
    files = {"agent.toml": CONFIG.format(directory="/state"), "proxy.toml": ""}
    with pytest.raises(ConfigurationError, match=key):
        check_values(release.model_copy(update={"restore_settings": {"repository": "/old", "ca": "/ca"}}), files)


def test_sizes_are_compared_across_units() -> None:
    assert list(map(parse_quantity, ("1.5Gi", "2G", "3k", "4e3", "5000m"))) == [3 << 29, 2e9, 3000, 4000, 5]


def test_secrets_are_generated_once_and_keep_a_supplied_password() -> None:
    secrets = plan_secrets(RELEASE, {"app": {"password": "p@ss/word"}}, has_volumes=False)
    assert conninfo_to_dict(secrets["app"]["uri"])["password"] == "p@ss/word"
    assert plan_secrets(RELEASE, secrets, has_volumes=True) == secrets
    del secrets["credentials"]["backup-key"]
    with pytest.raises(ConfigurationError, match="lacks backup-key"):
        plan_secrets(RELEASE, secrets, has_volumes=True)


def test_own_certificate_is_issued_again_if_it_is_old_or_lacks_a_name(tmp_path: Path) -> None:
    secrets = plan_secrets(RELEASE, {}, has_volumes=False)
    for name, text in secrets["ca"].items():
        (tmp_path / name).write_text(text)
    authority = CertificateAuthority.load(tmp_path)
    secrets["db-tls"] = render_tls(authority.certificate_pem, authority.issue("db", RELEASE.nodes, 100))
    named = RELEASE.model_copy(update={"certificate_names": ("db.example.com",)})
    planned = plan_secrets(named, secrets, has_volumes=True)
    assert {name for name in planned if planned[name] != secrets[name]} == {"db-tls", "proxy-tls"}


def test_supplied_certificates_are_kept_or_refused() -> None:
    secrets = plan_secrets(RELEASE, {}, has_volumes=False)
    del secrets["ca"]
    assert plan_secrets(RELEASE, secrets, has_volumes=True) == secrets
    foreign = plan_secrets(RELEASE, {}, has_volumes=False)["etcd-tls"]
    for unusable in ({}, foreign, secrets["db-tls"]):
        with pytest.raises(ConfigurationError, match="cannot use the Secret pg-etcd-tls"):
            plan_secrets(RELEASE, secrets | {"etcd-tls": unusable}, has_volumes=True)


def _render(values: dict[str, Any], release: str = "pg") -> dict[str, Any]:
    """Return the chart's objects by ``KIND/NAME``, and check the values as the first Job does."""
    command = ["helm", "template", release, str(CHART), "--values=-"]
    text = json.dumps({"image": "holdfast:1"} | values)
    result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise ConfigurationError(result.stderr)
    objects = {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(result.stdout) if item}
    files = objects["ConfigMap/pg-config"]["data"]
    check_values(Release.model_validate_json(files["release.json"]), files)
    return objects


@needs_helm
def test_chart_renders_all_options_the_same_way_twice() -> None:
    client = {"secret": "etcd-client", "user": "holdfast"}
    bucket = {"repository": "s3://bucket/pg", "s3Endpoint": "https://s3.example.com", "s3Secret": "s3"}
    values = {
        "db": {"settings": {"capture": {"max_bytes": 10_000_000_000}}},
        "etcd": {"external": {"endpoints": ["https://etcd:2379"], "db": client, "proxy": client}},
        "backup": bucket,
        "restore": bucket | {"keySecret": "source", "options": ["--to-name=release"]},
        "roles": {"report": {"login": True, "passwordSecret": "report"}, "readers": {}},
        "parameters": {"autovacuum_freeze_max_age": 400_000_000},
        "prometheus": {"podMonitor": True, "rules": True},
    }
    objects = _render(values)
    assert objects == _render(values)
    assert "StatefulSet/pg-etcd" not in objects
    assert objects["PrometheusRule/pg"]["spec"]["groups"]
    files = objects["ConfigMap/pg-config"]["data"]
    assert tomllib.loads(files["agent.toml"])["capture"] == {"max_bytes": 10_000_000_000}
    assert '"autovacuum_freeze_max_age": 400000000' in files["release.json"]


@needs_helm
def test_fullname_override_leaves_the_release_name_only_in_labels() -> None:
    values = {"fullnameOverride": "pg", "prometheus": {"podMonitor": True, "rules": True}}
    lines = yaml.dump(_render(values, "umbrella"), width=10**6).replace("\\n", "\n").splitlines()
    assert [line for line in lines if "umbrella" in line and "instance" not in line] == []
    assert {line.split()[-1] for line in lines if "app.kubernetes.io/instance" in line} == {"umbrella"}


@needs_helm
@pytest.mark.parametrize("aliases", ["a", "ab"])
def test_parent_chart_can_contain_only_one_cluster(aliases: str, tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/holdfast")
    dependencies = [{"name": "holdfast", "version": "*", "alias": alias} for alias in aliases]
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(json.dumps(chart))
    options = [f"--set={alias}.image=holdfast,{alias}.fullnameOverride={alias}" for alias in aliases]
    result = subprocess.run(["helm", "template", str(tmp_path), *options], capture_output=True, text=True, check=False)
    assert result.returncode == 0 if aliases == "a" else "only one cluster" in result.stderr


@needs_helm
def test_pods_take_containers_security_contexts_and_spread_constraints() -> None:
    constraint = {"topologyKey": "rack", "maxSkew": 2, "whenUnsatisfiable": "DoNotSchedule"}
    values = {
        "sidecars": [{"name": "logs", "image": "logs:1", "securityContext": {"runAsUser": 7}}],
        "initContainers": [{"name": "keys", "image": "keys:1"}],
        "podSecurityContext": {"runAsUser": "", "fsGroup": 1000680000},
        "securityContext": {"readOnlyRootFilesystem": False},
        "topologySpreadConstraints": [constraint],
    }
    objects = _render({"db": values | {"serviceAccountName": "backups"}, "etcd": values, "proxy": values})
    assert "ServiceAccount/pg-db" not in objects
    assert objects["StatefulSet/pg-db"]["spec"]["template"]["spec"]["serviceAccountName"] == "backups"
    restricted = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "readOnlyRootFilesystem": True}
    for name in ("StatefulSet/pg-db", "StatefulSet/pg-etcd", "Deployment/pg-proxy", "Job/pg-prepare", "Job/pg-apply"):
        spec = objects[name]["spec"]
        pod = spec["template"]["spec"]
        assert "runAsUser" not in pod["securityContext"]
        assert pod["securityContext"].items() >= {"fsGroup": 1000680000, "runAsNonRoot": True}.items()
        own, *sidecars = (container["securityContext"] for container in pod["containers"])
        assert own == restricted | {"readOnlyRootFilesystem": False}
        if name.startswith("Job/"):
            assert sidecars == []
            continue
        assert sidecars == [restricted | {"runAsUser": 7}]
        assert pod["initContainers"][0] == {"name": "keys", "image": "keys:1", "securityContext": restricted}
        assert pod["topologySpreadConstraints"] == [constraint | {"labelSelector": spec["selector"]}]


@needs_helm
def test_argo_cd_adds_members_without_waiting_for_their_pods() -> None:
    for name, item in _render({}).items():
        expected = "PreSync" if name.endswith("-prepare") else "Sync" if name == "Job/pg-apply" else None
        assert item["metadata"].get("annotations", {}).get("argocd.argoproj.io/hook") == expected


@needs_helm
@pytest.mark.parametrize("limits", [{}, {"memory": "2Gi"}])
def test_server_is_sized_for_its_claim_and_without_a_limit_for_its_request(limits: dict[str, str]) -> None:
    objects = _render({"db": {"resources": {"limits": limits}, "storage": {"size": "2Ti"}}})
    assert objects["ConfigMap/pg-config"]["data"]["volume-bytes"] == str(2**41)
    assert ("requests.memory" in json.dumps(objects["StatefulSet/pg-db"])) == (not limits)


_BUCKET = {"repository": "s3://old/pg", "s3_endpoint": "https://s3", "s3_region": "eu", "options_file": "/options"}
_SECOND = {"repository": "/nfs/pg", "key_command": ["print-key"]}


@needs_helm
@pytest.mark.parametrize(
    ("restore", "expected"),
    [
        ({"repository": "s3://old/pg"}, _BUCKET | {"s3_ca_file": "/ca"}),
        (
            {"repository": "s3://old/pg", "s3Endpoint": "https://far", "settings": {"s3_ca_file": ""}},
            _BUCKET | {"s3_endpoint": "https://far", "s3_region": "us-east-1"},
        ),
        ({"repository": "/nfs/pg"}, _SECOND),
        (
            {"repository": "/nfs/pg", "keySecret": "old"},
            {"repository": "/nfs/pg", "key_file": "/etc/holdfast/restore-backup-key"},
        ),
    ],
)
def test_restore_uses_the_settings_of_backups_but_not_their_secrets(
    restore: dict[str, Any], expected: dict[str, Any]
) -> None:
    values = {
        "db": {"settings": {"backup": {"s3_ca_file": "/ca", "second": _SECOND}}},
        "backup": {"repository": "s3://new/pg", "s3Endpoint": "https://s3", "s3Region": "eu", "s3Secret": "new"},
        "restore": restore,
    }
    files = _render(values)["ConfigMap/pg-config"]["data"]
    agent = parse_settings(files["agent.toml"], NodeSettings, "", {"HOLDFAST__BACKUP__OPTIONS_FILE": "/options"})
    source = plan_restore_source(Release.model_validate_json(files["release.json"]), agent.get(BackupSettings))
    assert source.model_dump() == BackupSettings.model_validate(expected).model_dump()


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"repository": "s3://old/pg"}, _BUCKET | {"s3_ca_file": "/ca"}),
        ({"repository": "s3://old/pg", "s3_endpoint": "https://s3", "s3_ca_file": ""}, _BUCKET),
        (
            {"repository": "s3://old/pg", "s3_endpoint": "https://far", "s3_ca_file": None},
            _BUCKET | {"s3_endpoint": "https://far", "s3_region": "us-east-1"},
        ),
        ({"repository": "/nfs/pg"}, _SECOND),
        ({"repository": "/nfs/pg", "key_file": "/old-key"}, {"repository": "/nfs/pg", "key_file": "/old-key"}),
    ],
)
def test_source_of_a_restore_inherits_no_secret_of_the_release(given: dict[str, Any], expected: dict[str, Any]) -> None:
    own = {"repository": "s3://new/pg", "s3_ca_file": "/ca", "key_file": "/etc/holdfast/backup-key", "second": _SECOND}
    backup = BackupSettings.model_validate(_BUCKET | own)
    source = plan_restore_source(RELEASE.model_copy(update={"restore_settings": given}), backup)
    assert source.model_dump() == BackupSettings.model_validate(expected).model_dump()
    with pytest.raises(ConfigurationError, match=r"restore\.settings\.ca"):
        plan_restore_source(RELEASE.model_copy(update={"restore_settings": given | {"ca": "/ca"}}), backup)


@needs_helm
def test_servers_get_only_the_access_that_they_need() -> None:
    objects = _render({"networkPolicy": {"clients": [], "monitors": []}})
    for name in ("StatefulSet/pg-db", "StatefulSet/pg-etcd", "Deployment/pg-proxy"):
        assert objects[name]["spec"]["template"]["spec"]["automountServiceAccountToken"] is False
    for secret in ("api-token", "etcd-root", "superuser", "pg-db-tls"):
        assert secret not in json.dumps(objects["Deployment/pg-proxy"])
    assert all(rule["from"] for rule in objects["NetworkPolicy/pg-proxy"]["spec"]["ingress"])


@needs_helm
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": ""}, "image is not set"),
        ({"replicas": 4}, "replicas"),
        ({"nodes": 2}, "nodes"),
        ({"fullnameOverride": "Shop"}, "fullnameOverride"),
        ({"restore": {"claim": "old", "settings": {"ca": "/ca"}}}, "restore.settings.ca"),
        ({"backup": {"repository": "/tmp/backups"}}, "repository"),
        ({"db": {"settings": {"postgres": {"data_dir": "/tmp/data"}}}}, "data_dir is set by the chart"),
        ({"proxy": {"settings": {"proxy": {"workers": 0}}}}, "proxy.workers"),
        ({"roles": {"app": {"passwordSecret": "other"}}}, "pg-app"),
        ({"roles": {"report": {"logn": True}}}, "roles.report.logn"),
    ],
)
def test_invalid_values_are_refused_by_name(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        _render(values)


def test_chart_has_the_version_of_the_package() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert chart["version"] == chart["appVersion"] == project["version"]


def test_sidecar_keeps_its_token_until_it_is_removed() -> None:
    release = RELEASE.model_copy(update={"sidecars": {"sidecar-web": ("app",)}})
    first = plan_secrets(release, plan_secrets(RELEASE, {}, has_volumes=False), has_volumes=True)
    token = first["sidecar-web"]["sidecar-token"]
    assert first["sidecar-web"].keys() == {"ca.crt", "tls.crt", "tls.key", "sidecar-token"}
    assert Sidecar.from_json(first["credentials"]["sidecars"].encode()) == Sidecar("sidecar-web", token, ("app",))
    assert plan_secrets(release, first, has_volumes=True) == first
    removed = first | plan_secrets(RELEASE, first, has_volumes=True)
    assert removed["credentials"]["sidecars"] == ""
    assert plan_secrets(release, removed, has_volumes=True)["sidecar-web"]["sidecar-token"] != token


@needs_helm
def test_documented_sidecar_finds_its_files_and_is_admitted() -> None:
    page = (ROOT / "docs/admin/kubernetes.md").read_text()
    objects = _render(yaml.safe_load(re.findall(r"`(sidecarProxies: .*?)`", page)[0]))
    pod = yaml.safe_load(re.findall(r"```yaml\n(metadata:.*?)```", page, re.DOTALL)[0])
    config, secret = pod["spec"]["volumes"][0]["projected"]["sources"]
    files = objects[f"ConfigMap/{config['configMap']['name']}"]["data"]
    text = files[config["configMap"]["items"][0]["key"]]
    assert parse_settings(text, ProxySettings, "").proxy.sidecar
    secrets = plan_secrets(Release.model_validate_json(files["release.json"]), {}, has_volumes=False)
    name = secret["secret"]["name"]
    assert set(re.findall(r"/etc/holdfast/([\w.-]+)", text)) == secrets[name.removeprefix("pg-")].keys()
    assert any(name in rule.get("resourceNames", ()) for rule in objects["Role/pg-prepare"]["rules"])
    peers = [{"podSelector": {"matchLabels": pod["metadata"]["labels"]}}]
    for component, ports in (("db", [5432, 8008]), ("etcd", [2379])):
        rule = {"from": peers, "ports": [{"port": port} for port in ports]}
        assert rule in objects[f"NetworkPolicy/pg-{component}"]["spec"]["ingress"]
    with pytest.raises(ValueError, match="reserved"):
        _render({"sidecarProxies": {"web": {"roles": ["postgres"]}}})
