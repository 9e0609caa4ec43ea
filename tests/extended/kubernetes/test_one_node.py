"""A release for development with another name, a sidecar, and backups to S3. The tests use it in turn."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.helm.release import CHART, IMAGE, HelmRelease
from tests.support.kubernetes.node import KubernetesNode
from tests.support.project_files import read_commands

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(3600)]

_UPGRADE = f"helm upgrade shop {CHART} --reuse-values --timeout 15m"
_ASYNCPG = """
import asyncio, os, asyncpg
async def main():
    connection = await asyncpg.connect(os.environ["URI"])
    print(await connection.fetchval("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"))
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def bucket(kubernetes: KubernetesNode, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Provide the settings of a bucket whose certificate comes from a private CA."""
    argv = (sys.executable, "-m", "tests.support.helm.bucket", tmp_path_factory.mktemp("s3"))
    with kubernetes.popen(*argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        yield json.loads(server.stdout.readline())


@pytest.fixture(scope="module")
def release(
    kubernetes: KubernetesNode, bucket: dict[str, str], tmp_path_factory: pytest.TempPathFactory
) -> HelmRelease:
    release = HelmRelease(kubernetes, "dev", tmp_path_factory.mktemp("clients"))
    release.shell("kubectl label --overwrite namespace default pod-security.kubernetes.io/enforce=restricted")
    release.shell("kubectl create serviceaccount backups")
    release.shell(f"kubectl create secret generic s3 --from-file=s3-key={bucket['s3_key_file']},{bucket['s3_ca_file']}")
    values = {
        "image": IMAGE,
        "fullnameOverride": "dev",
        "backup": {"repository": bucket["repository"], "s3Endpoint": bucket["s3_endpoint"], "s3Secret": "s3"},
        "db": {
            "serviceAccountName": "backups",
            "settings": {"backup": {"s3_ca_file": "/etc/s3/ca.crt"}},
            "volumes": [{"name": "s3", "secret": {"secretName": "s3"}}],
            "volumeMounts": [{"name": "s3", "mountPath": "/etc/s3"}],
            "sidecars": [{"name": "idle", "image": IMAGE, "args": ["sleep", "infinity"]}],
            "podSecurityContext": {"fsGroup": 2000},
            "topologySpreadConstraints": [{"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}],
        },
    }
    (release.directory / "values.yaml").write_text(yaml.safe_dump(values))
    release.shell(read_commands("admin/kubernetes.md", "One node for development")[0].replace(" pg ", " shop "))
    release.sql("CREATE TABLE numbers AS SELECT generate_series(1, 100)")
    return release


def test_one_node_is_healthy_with_one_etcd_member(release: HelmRelease) -> None:
    release.shell("kubectl exec dev-db-0 -- holdfast status")
    assert release.get("statefulset dev-etcd")["status"]["readyReplicas"] == 1
    assert "2000" in release.shell("kubectl exec dev-db-0 -c idle -- id -G").split()


def test_server_is_sized_for_the_request_of_its_pod(release: HelmRelease) -> None:
    assert int(release.sql("SELECT pg_size_bytes(current_setting('effective_cache_size'))")) <= 512 * 2**20


def test_claims_are_protected_from_argo_cd(release: HelmRelease) -> None:
    for claim in release.get("pvc data-dev-db-0 data-dev-etcd-0")["items"]:
        assert claim["metadata"]["annotations"]["argocd.argoproj.io/sync-options"] == "Prune=false,Delete=false"


def test_uri_works_without_libpq(release: HelmRelease) -> None:
    assert release.node.run(sys.executable, "-c", _ASYNCPG, env={"URI": release.read_uri()}).stdout == "True\n"


def test_console_works_through_a_forwarded_port(release: HelmRelease) -> None:
    (commands,) = read_commands("admin/kubernetes.md", "Web console")
    *export, forward = commands.replace("pg-", "dev-").splitlines()
    release.shell("\n".join(export))
    with release.node.popen(*forward.split(), stdout=subprocess.PIPE) as tunnel:
        try:
            assert tunnel.stdout is not None
            assert "Forwarding" in tunnel.stdout.readline()
            argv = (sys.executable, "-m", "tests.support.helm.console", release.directory, "dev-db-0")
            release.node.run(*argv, env={"NODE_EXTRA_CA_CERTS": str(release.directory / "ca.crt")})
        finally:
            tunnel.terminate()


@pytest.mark.parametrize(
    ("value", "name", "message"),
    [("nodes=3", "dev", "keep nodes=1"), ("fullnameOverride=", "shop", "fullnameOverride=dev")],
)
def test_growth_and_another_name_are_refused(release: HelmRelease, value: str, name: str, message: str) -> None:
    listing = "kubectl get statefulsets,pvc,services --output name"
    before = release.shell(listing)
    release.shell(f"! {_UPGRADE} --set {value}")
    assert message in " ".join(release.shell(f"kubectl logs job/{name}-prepare").split())
    assert release.shell(listing) == before


def test_upgrade_restarts_the_only_node_and_etcd_member(release: HelmRelease) -> None:
    release.shell(f"{_UPGRADE} --set db.podLabels.team=a,etcd.podLabels.team=a")
    assert len(release.get("pods --selector team=a")["items"]) == 2
    release.shell(f"{_UPGRADE} --set parameters.max_files_per_process=900")
    assert release.sql("SHOW max_files_per_process") == "900"
    assert release.sql("SELECT count(*) FROM numbers") == "100"


def test_lost_release_is_restored_with_the_settings_of_its_backups(release: HelmRelease, tmp_path: Path) -> None:
    release.shell("kubectl exec dev-db-0 -- holdfast backup create")
    release.sql("INSERT INTO numbers VALUES (101)")
    release.shell("kubectl exec dev-db-0 -- holdfast backup mark last")
    values = json.loads(release.shell("helm get values shop --output json"))
    release.shell("helm uninstall shop --wait")
    values |= {"fullnameOverride": "", "nodes": 3, "restore": values["backup"] | {"keySecret": "dev-credentials"}}
    release.shell(f"helm install restored {CHART} --values - --timeout 15m", json.dumps(values))
    restored = HelmRelease(release.node, "restored", tmp_path)
    assert restored.sql("SELECT count(*) FROM numbers") == "101"
    assert restored.sql("SHOW synchronous_standby_names").startswith("ANY 1")
    release.shell("helm uninstall restored --wait")
