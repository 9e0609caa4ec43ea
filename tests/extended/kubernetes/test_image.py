"""The image in a pod under the restricted security profile, and the faults that the node can inject."""

import json
import signal
import subprocess
from collections.abc import Iterator

import pytest

from holdfast.dcs.etcd_version import SECURE_RELEASES, parse_version
from holdfast.features.backup.engines.programs import TESTED_RELEASE
from tests.support.kubernetes.image import IMAGE
from tests.support.kubernetes.node import KubernetesNode

pytestmark = [pytest.mark.live, pytest.mark.timeout(3600), pytest.mark.usefixtures("pod")]

_KUBECTL = ("kubectl", "--namespace=image")
_ALIAS = "localhost/holdfast:alias"
_MANIFEST = """
apiVersion: v1
kind: Namespace
metadata: {name: image, labels: {pod-security.kubernetes.io/enforce: restricted}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: server}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec: {storageClassName: shared, accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: etcd}
spec: {selector: {app: server}, ports: [{port: 2379}]}
---
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  serviceAccountName: server
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
  containers:
  - name: server
    image: localhost/holdfast:alias
    args: [etcd, --data-dir=/data/etcd, "--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://etcd:2379"]
    readinessProbe: {httpGet: {port: 2379, path: /health}, periodSeconds: 1, timeoutSeconds: 10}
    securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    volumeMounts: [{name: data, mountPath: /data}, {name: backups, mountPath: /backups}, {name: tmp, mountPath: /tmp}]
  volumes:
  - {name: data, persistentVolumeClaim: {claimName: data}}
  - {name: backups, persistentVolumeClaim: {claimName: backups}}
  - {name: tmp, emptyDir: {}}
"""
_BACK_UP = """
export PGDATA=/data/postgres PGHOST=/tmp PGBACKREST_STANZA=test PGBACKREST_LOG_LEVEL_FILE=off
export PGBACKREST_PG1_PATH=$PGDATA PGBACKREST_PG1_SOCKET_PATH=/tmp PGBACKREST_REPO1_PATH=/backups
initdb --no-sync
pg_ctl start --log=/tmp/log --options="-k /tmp -c archive_mode=on -c archive_command='pgbackrest archive-push %p'"
pgbackrest stanza-create
pgbench --initialize --quiet
psql --command='CREATE EXTENSION amcheck'
pgbackrest backup --start-fast --compress-type=zst
pg_ctl stop
pgbackrest verify
pgbackrest info
"""
_WAIT_FOR_SERVICE = "until timeout 5 bash -c ': </dev/tcp/etcd.image.svc/2379'; do sleep 1; done"


@pytest.fixture(scope="module")
def pod(kubernetes: KubernetesNode) -> Iterator[None]:
    kubernetes.tag_image(IMAGE, _ALIAS)
    try:
        kubernetes.run(*_KUBECTL, "create", "--filename=-", input=_MANIFEST)
        wait_for(kubernetes, "condition=Ready")
        yield
    finally:
        kubernetes.run("kubectl", "delete", "namespace", "image")


def wait_for(kubernetes: KubernetesNode, condition: str) -> None:
    kubernetes.run(*_KUBECTL, "wait", f"--for={condition}", "--timeout=240s", "pod/server")


def execute(kubernetes: KubernetesNode, script: str) -> str:
    return kubernetes.run(*_KUBECTL, "exec", "server", "--", "bash", "-ec", script).stdout


def test_image_runs_as_postgres_under_tini(kubernetes: KubernetesNode) -> None:
    assert execute(kubernetes, "id -un; id -u; id -g; cat /proc/1/comm").split() == ["postgres", "999", "999", "tini"]


def test_holdfast_is_compiled(kubernetes: KubernetesNode) -> None:
    assert json.loads(execute(kubernetes, "holdfast --version --json"))["proxy_compiled"]


def test_image_has_no_cluster_and_no_generated_certificate(kubernetes: KubernetesNode) -> None:
    assert execute(kubernetes, "pg_lsclusters --no-header; find /etc/ssl/certs -name '*snakeoil*'") == ""
    assert execute(kubernetes, "cat /etc/ssl/certs/ca-certificates.crt")


def test_etcd_enforces_roles_and_pgbackrest_is_a_tested_release(kubernetes: KubernetesNode) -> None:
    etcd = parse_version(execute(kubernetes, "etcdctl endpoint status --write-out=fields | grep '^.Version'"))
    pgbackrest = parse_version(execute(kubernetes, "pgbackrest version"))
    assert etcd is not None
    assert pgbackrest is not None
    secure = {release[:2]: release for release in map(parse_version, SECURE_RELEASES.split()) if release}
    assert etcd >= secure[etcd[:2]]
    assert pgbackrest >= TESTED_RELEASE


def test_database_on_a_volume_is_backed_up_to_the_shared_volume(kubernetes: KubernetesNode) -> None:
    output = execute(kubernetes, _BACK_UP)
    assert 'encoding has accordingly been set to "UTF8"' in output
    assert "full backup:" in output


def test_claim_accepts_a_larger_size(kubernetes: KubernetesNode) -> None:
    patch = {"spec": {"resources": {"requests": {"storage": "2Gi"}}}}
    kubernetes.run(*_KUBECTL, "patch", "persistentvolumeclaim/data", "--patch", json.dumps(patch))


def test_program_in_the_node_receives_signals(kubernetes: KubernetesNode) -> None:
    script = "trap 'exit 7' TERM; echo; while sleep 0.1; do :; done"
    with kubernetes.popen("bash", "-c", script, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        child.terminate()
    assert child.returncode == 7


def test_container_killed_without_the_api_server_returns_behind_its_service(kubernetes: KubernetesNode) -> None:
    kubernetes.run("bash", "-c", _WAIT_FOR_SERVICE)
    kubernetes.stop_api_server()
    try:
        assert kubernetes.run("kubectl", "get", "nodes", check=False).returncode != 0
        kubernetes.kill_container("image", "server")
        kubernetes.run("bash", "-c", _WAIT_FOR_SERVICE)
    finally:
        kubernetes.start_api_server()
    exit_code = "{.status.containerStatuses[0].lastState.terminated.exitCode}"
    wait_for(kubernetes, f"jsonpath={exit_code}={128 + signal.SIGKILL}")
