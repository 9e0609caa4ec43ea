"""The manual's recipes for extensions, with an image on Debian 13."""

import json
from pathlib import Path

import pytest

from tests.support.extensions import HEADINGS, PAGE, check_recipes, merge_recipes
from tests.support.helm.release import CHART, HelmRelease
from tests.support.kubernetes.image import build_image, provide_base
from tests.support.kubernetes.node import KubernetesNode
from tests.support.project_files import read_commands
from tests.support.provision.packages import build_packages

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(3600)]

_IMAGE = "localhost/holdfast:extensions"


def _provide_image(kubernetes: KubernetesNode, command: str, directory: Path) -> None:
    """Build with the options of ``command`` and a base from debootstrap, unless an attached node has the image."""
    if _IMAGE in kubernetes.run("ctr", "--namespace=k8s.io", "images", "list", "--quiet").stdout.split():
        return
    package, *_ = build_packages("trixie", directory)
    options = command.replace("\\\n", "").split()[2:]
    options += [f"--base={provide_base('trixie')}", f"--deb={package}", f"--tag={_IMAGE}"]
    kubernetes.import_image(build_image(directory, *options))


def test_recipes_work_before_and_after_a_switchover(kubernetes: KubernetesNode, tmp_path: Path) -> None:
    build, upgrade = read_commands(PAGE, "On Kubernetes")
    _provide_image(kubernetes, build, tmp_path / "dist")
    release = HelmRelease(kubernetes, "gis", tmp_path)
    release.shell(f"helm install gis {CHART} --set image={_IMAGE} --timeout 15m")
    packages = [word for word in read_commands(PAGE)[0].split() if word.startswith("postgresql-")]
    release.shell(f"kubectl exec gis-db-0 -- dpkg --status {' '.join(packages)}")
    (tmp_path / "values.yaml").write_text(json.dumps({"image": _IMAGE} | merge_recipes(HEADINGS)))
    release.shell(upgrade.replace(" pg ", " gis "))
    primary = release.wait_until_ready()["primary"]
    psql = f"kubectl exec --stdin {primary} -- psql -At -v ON_ERROR_STOP=1"
    check_recipes(
        HEADINGS,
        release.sql,
        lambda script: release.shell(psql, script).strip(),
        lambda: release.shell("kubectl exec gis-db-0 -- holdfast switchover"),
    )
    assert release.wait_until_ready()["primary"] != primary
    release.shell("helm uninstall gis --wait")
