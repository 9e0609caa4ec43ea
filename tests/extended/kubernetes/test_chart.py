"""The Helm chart on a real Kubernetes, under the restricted security profile. The tests use one release in turn."""

import json
from pathlib import Path

import pytest

from tests.support.helm.release import CHART, IMAGE, HelmRelease, wait_until
from tests.support.kubernetes.node import KubernetesNode
from tests.support.project_files import read_commands

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(3600)]

_NEXT_IMAGE = "localhost/holdfast:next"


@pytest.fixture(scope="module")
def release(kubernetes: KubernetesNode, tmp_path_factory: pytest.TempPathFactory) -> HelmRelease:
    """Follow the tutorial, unless an attached node already has its release."""
    release = HelmRelease(kubernetes, "pg", tmp_path_factory.mktemp("clients"))
    release.shell("kubectl label --overwrite namespace default pod-security.kubernetes.io/enforce=restricted")
    kubernetes.tag_image(IMAGE, _NEXT_IMAGE)
    if "pg" not in release.shell("helm list --short").split():
        for commands in read_commands("tutorial/kubernetes.md"):
            release.shell(commands)
    return release


def _evict(pod: str) -> str:
    body = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    return f"kubectl create --raw /api/v1/namespaces/default/pods/{pod}/eviction -f - <<< '{body}'"


def _refuse(release: HelmRelease, arguments: str) -> str:
    """Run Helm, which must fail in the first Job, and return that Job's log."""
    release.shell(f"! helm {arguments} --timeout 15m")
    return release.shell("kubectl logs job/pg-prepare")


def test_tutorial_reaches_a_serving_tls_cluster(release: HelmRelease) -> None:
    assert "sslmode=verify-full" in release.read_uri()
    assert release.sql("SELECT count(*) FROM greetings") == "2"
    assert release.sql("SHOW work_mem") == "16MB"
    assert release.sql("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()") == "True"
    assert release.sql("SELECT pg_is_in_recovery()", "ro") == "True"
    assert "database system is ready" in release.shell("kubectl logs pg-db-1")


def test_invalid_and_unchanged_values_change_nothing(release: HelmRelease) -> None:
    pods = release.list_uids()
    secrets = release.get("secrets --selector app.kubernetes.io/part-of=pg")
    release.shell("helm get values pg --output yaml >values.yaml")
    for value, message in (
        ("proxy.settings.proxy.pool_mod=session", "proxy.pool_mod"),
        ("policy.durability=none", "policy durability"),
        ("restore.claim=backups", "a restore overwrites nothing"),
    ):
        assert message in _refuse(release, f"upgrade pg {CHART} --reuse-values --set {value}")
    release.shell(read_commands("admin/kubernetes.md")[0])
    assert release.list_uids() == pods
    assert release.get("secrets --selector app.kubernetes.io/part-of=pg") == secrets


def test_eviction_of_primary_causes_no_error_and_blocks_the_next(release: HelmRelease) -> None:
    primary = release.wait_until_ready()["primary"]
    standby = min(release.list_pods("db").keys() - {primary})
    pods = release.list_uids("db")
    with release.writing() as history:
        release.shell(_evict(primary))
        assert "disruption budget" in release.shell(f"! {_evict(standby)} 2>&1")
        wait_until(lambda: release.list_uids("db") - pods)
    assert not history.errors


def test_paused_cluster_refuses_evictions(release: HelmRelease) -> None:
    primary = release.wait_until_ready()["primary"]
    release.shell("kubectl exec pg-db-0 -- holdfast pause")
    wait_until(lambda: release.get("poddisruptionbudget pg-db")["status"]["currentHealthy"] == 0)
    assert "disruption budget" in release.shell(f"! {_evict(primary)} 2>&1")
    assert release.sql("SELECT 1") == "1"
    release.shell("kubectl exec pg-db-0 -- holdfast resume")


def test_new_image_causes_one_switchover_and_no_error(release: HelmRelease) -> None:
    epoch = release.wait_until_ready()["epoch"]
    with release.writing() as history:
        release.upgrade(f"image={_NEXT_IMAGE},proxy.image={IMAGE}")
        assert {pod["spec"]["containers"][0]["image"] for pod in release.list_pods("db,etcd").values()} == {_NEXT_IMAGE}
    assert not history.errors
    assert release.wait_until_ready()["epoch"] == epoch + 1


def test_replacement_of_proxies_aborts_no_transaction(release: HelmRelease) -> None:
    proxies = release.list_uids("proxy")
    with release.writing() as history:
        release.upgrade("proxy.image=")
        wait_until(lambda: not release.list_uids("proxy") & proxies)
    assert {step for step, _ in history.errors} == {"begin"}, history.errors


def test_scaling_to_four_and_back_causes_no_error(release: HelmRelease) -> None:
    pods = release.list_uids()
    with release.writing() as history:
        rejected = "db.storage.size=12Gi,db.resources.limits.memory=1Mi"
        assert "memory limit" in release.shell(f"! helm upgrade pg {CHART} --reuse-values --set {rejected} 2>&1")
        assert release.get("statefulset pg-db")["spec"]["replicas"] == 3
        release.upgrade("nodes=4,db.storage.size=11Gi")
        assert len(release.wait_until_ready(4)["nodes"]) == 4
        release.shell("kubectl exec pg-db-0 -- holdfast switchover --to pg-db-3")
        release.upgrade("nodes=3")
    assert not history.errors
    assert release.list_uids() == pods
    assert len(release.wait_until_ready()["nodes"]) == 3
    for ordinal in range(4):
        assert release.get(f"pvc data-pg-db-{ordinal}")["spec"]["resources"]["requests"] == {"storage": "11Gi"}


def test_pod_that_cannot_start_stops_the_upgrade_until_a_rollback(release: HelmRelease) -> None:
    pods = release.list_uids()
    with release.writing() as history:
        # Helm gives up, and the Job continues.
        values = "db.image=localhost/absent:1,parameters.temp_buffers=9MB"
        release.shell(f"! helm upgrade pg {CHART} --reuse-values --set {values} --timeout 1m")
        wait_until(lambda: "ImagePull" in release.shell("kubectl logs job/pg-apply || true"))
        assert release.sql("SHOW temp_buffers") == "9MB"
        release.shell("helm rollback pg --timeout 15m")
    assert not history.errors
    assert len(pods - release.list_uids()) == 1


def test_failover_needs_no_api_server(release: HelmRelease) -> None:
    primary = release.wait_until_ready()["primary"]
    with release.writing() as history:
        release.node.stop_api_server()
        try:
            release.node.kill_container("default", primary)
            history.wait_for_commits()
        finally:
            release.node.start_api_server()
    assert release.wait_until_ready()["primary"] != primary


def test_cluster_returns_after_deletion_of_all_pods(release: HelmRelease) -> None:
    with release.writing():
        release.shell("kubectl delete pods --all")


def test_first_node_is_cloned_after_losing_its_volume_as_primary(release: HelmRelease) -> None:
    if release.wait_until_ready()["primary"] != "pg-db-0":
        release.shell("kubectl exec pg-db-0 -- holdfast switchover --to pg-db-0")
        release.wait_until_ready()
    former = release.get("pvc data-pg-db-0")["spec"]
    with release.writing():
        release.shell("kubectl delete pvc/data-pg-db-0 --wait=false")
        release.node.kill_container("default", "pg-db-0")
        release.shell("kubectl delete pod/pg-db-0")
    claim = release.get("pvc data-pg-db-0")["spec"]
    assert claim["volumeName"] != former["volumeName"]
    assert claim["resources"] == former["resources"]


def test_etcd_member_replaces_itself_after_losing_its_volume(release: HelmRelease) -> None:
    with release.writing() as history:
        release.follow_manual("Lost volumes")
    assert not history.errors
    assert "dcs.member_replaced" in release.shell("kubectl logs pg-etcd-1")


def test_removed_node_is_cloned_again_when_its_wal_is_gone(release: HelmRelease) -> None:
    primary = release.wait_until_ready()["primary"]
    with release.writing() as history:
        psql = f"kubectl exec --stdin {primary} -- psql -At"
        segment = release.shell(psql, "SELECT pg_walfile_name(pg_current_wal_lsn())").strip()
        advance = (
            "SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal() FROM generate_series(1, 20); "
            "CHECKPOINT; SELECT name FROM pg_ls_waldir()"
        )
        wait_until(lambda: segment not in release.shell(psql, advance))
        release.upgrade("nodes=4")
        log = release.shell("kubectl logs pg-db-3")
        release.upgrade("nodes=3")
    assert "clone.started" in log
    assert not history.errors


def test_reinstallation_starts_the_same_cluster(release: HelmRelease) -> None:
    values = release.shell("helm get values pg --output yaml")
    with release.writing():
        release.shell("helm uninstall pg --wait")
        wait_until(lambda: not release.list_pods())
        release.shell(f"helm install pg {CHART} --values - --wait --timeout 15m", values)


def test_manual_recovers_from_the_loss_of_etcd(release: HelmRelease) -> None:
    with release.writing():
        release.follow_manual("Loss of etcd")
    assert release.get("configmap pg-state")["data"]["etcd"] == "created"


def test_backup_is_restored_into_a_new_release(release: HelmRelease, tmp_path: Path) -> None:
    spec = {
        "storageClassName": "shared",
        "accessModes": ["ReadWriteMany"],
        "resources": {"requests": {"storage": "1Gi"}},
    }
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}, "spec": spec}
    release.shell("kubectl apply -f -", json.dumps(claim))
    with release.writing() as history:
        release.follow_manual("Backups")
    assert not history.errors
    release.shell("kubectl exec pg-db-0 -- holdfast backup mark last")
    assert "RPO" in release.follow_manual("Restoring")
    copy = HelmRelease(release.node, "copy", tmp_path)
    copy.acknowledged = set(release.acknowledged)
    with copy.writing():
        assert copy.sql("SHOW work_mem") == "16MB"
    release.shell("helm uninstall copy --wait")


def test_external_etcd_serves_a_release_and_prevents_a_second_creation(release: HelmRelease, tmp_path: Path) -> None:
    data = release.get("secret pg-db-tls")["data"] | {
        "password": release.get("secret pg-credentials")["data"]["etcd-root"]
    }
    release.shell(
        "kubectl apply -f -",
        json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "etcd"}, "data": data}),
    )
    client = {"secret": "etcd", "user": "root"}
    external = {"endpoints": [f"https://pg-etcd-{i}:2379" for i in range(3)], "db": client, "proxy": client}
    values = json.dumps({"image": IMAGE, "etcd": {"external": external}})
    install = f"helm install other {CHART} --values - --timeout 15m"
    release.shell(install, values)
    assert HelmRelease(release.node, "other", tmp_path).sql("SELECT current_user") == "app"
    release.shell(read_commands("admin/kubernetes.md", "Uninstalling")[0].replace("pg", "other"))
    release.shell(f"! {install}", values)
    assert "already has the cluster" in release.shell("kubectl logs job/other-prepare")


def test_installation_without_the_former_volumes_is_refused(release: HelmRelease) -> None:
    release.shell("helm uninstall pg --wait; kubectl delete pvc --selector app.kubernetes.io/instance=pg")
    assert "was created before" in _refuse(release, f"install pg {CHART} --set image={IMAGE}")
    release.follow_manual("Uninstalling")
    assert "/pg-" not in release.shell("kubectl get secrets,configmaps,pvc,jobs,roles --output name")
