"""The manual's in-place upgrade of a release, from Debian's PostgreSQL to the newest tested one."""

from pathlib import Path

import pytest

from tests.support.helm.release import CHART, IMAGE, HelmRelease
from tests.support.installations import oldest_and_newest, readable
from tests.support.kubernetes.image import build_image, provide_base_with
from tests.support.kubernetes.node import KubernetesNode
from tests.support.project_files import read_commands

NEW = [found for found in oldest_and_newest() if found.major == 18 and not found.bin_dir.is_relative_to("/usr")]
pytestmark = [
    pytest.mark.exclusive,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not NEW, reason="needs a self-contained PostgreSQL 18 in HOLDFAST_TESTED_PG_BINDIR"),
]

_BOTH = "localhost/holdfast:both"
_VERSION = "SELECT current_setting('server_version_num')::int / 10000"


def _count_restarts(release: HelmRelease) -> dict[str, int]:
    pods = release.list_pods().values()
    return {pod["metadata"]["uid"]: pod["status"]["containerStatuses"][0]["restartCount"] for pod in pods}


def test_release_is_upgraded_and_then_refuses_its_former_image(kubernetes: KubernetesNode, tmp_path: Path) -> None:
    build, change_image, upgrade = read_commands("admin/major-upgrade.md", "On Kubernetes")
    if _BOTH not in kubernetes.run("ctr", "--namespace=k8s.io", "images", "list", "--quiet").stdout.split():
        base = provide_base_with(readable(NEW[0]).bin_dir.parent, 18)
        kubernetes.import_image(build_image(tmp_path / "dist", *build.split()[2:], f"--base={base}", f"--tag={_BOTH}"))
    release = HelmRelease(kubernetes, "pg", tmp_path)
    release.shell(f"helm install pg {CHART} --set image={IMAGE} --timeout 15m")
    assert "PostgreSQL 18 is not installed" in release.shell(f"exec 2>&1; ! {upgrade}")

    release.shell(f"IMAGE={_BOTH}\n{change_image}")
    assert release.sql(_VERSION) == "15"
    pods = _count_restarts(release)
    with release.writing() as history:
        print(release.shell(upgrade))
    assert not history.errors or history.stall_s > 30  # the hold timeout
    assert release.sql(_VERSION) == "18"

    release.shell("! helm rollback pg 1 --timeout 15m")
    assert "the image lacks PostgreSQL 18" in release.shell("kubectl logs job/pg-prepare")
    assert _count_restarts(release) == pods

    with release.writing():
        release.shell(f"kubectl delete pod {release.wait_until_ready()['primary']}")
    release.shell("helm uninstall pg --wait")
