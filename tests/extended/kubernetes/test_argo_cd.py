"""The chart without Helm's hooks, in the order of Argo CD's manual ("Sync Phases and Waves")."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.helm.release import CHART, IMAGE, HelmRelease
from tests.support.kubernetes.node import KubernetesNode

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(3600)]


def _find_phase(item: dict[str, Any]) -> str:
    annotations = item["metadata"].get("annotations", {})
    default = {"pre": "PreSync", "post": "PostSync", "": "Sync"}[annotations.get("helm.sh/hook", "").partition("-")[0]]
    return str(annotations.get("argocd.argoproj.io/hook", default))


def _synchronize(release: HelmRelease, nodes: int) -> None:
    """Apply each phase once the previous one is healthy."""
    manifest = release.shell(f"helm template {release.name} {CHART} --set image={IMAGE},nodes={nodes}")
    for phase in ("PreSync", "Sync", "PostSync"):
        items = [item for item in yaml.safe_load_all(manifest) if item and _find_phase(item) == phase]
        jobs = [f"job/{item['metadata']['name']}" for item in items if item["kind"] == "Job"]
        for job in jobs:
            release.shell(f"kubectl delete {job} --ignore-not-found")
        if items:
            release.shell("kubectl apply -f -", yaml.safe_dump_all(items))
        for job in jobs:
            release.shell(f"kubectl wait {job} --for=condition=Complete --timeout=15m")
        if phase == "Sync":
            assert len(release.wait_until_ready(nodes)["nodes"]) == nodes


def test_synchronization_installs_adds_and_removes_a_node(kubernetes: KubernetesNode, tmp_path: Path) -> None:
    release = HelmRelease(kubernetes, "argo", tmp_path)
    _synchronize(release, 3)
    with release.writing() as history:
        _synchronize(release, 4)
        _synchronize(release, 3)
    assert not history.errors
    release.shell("kubectl delete statefulsets,deployments --selector app.kubernetes.io/instance=argo")
