"""The choice of the control group under which the benchmark of workers creates its own."""

from pathlib import Path

import pytest

from tests.support.cpu_limit import CpuController, find_controller


def find(root: Path, membership: str) -> CpuController:
    (root / "membership").write_text(membership)
    return find_controller(root, root / "membership")


def test_version_1_uses_the_group_of_the_process(tmp_path: Path) -> None:
    (tmp_path / "cpu/job").mkdir(parents=True)
    controller = find(tmp_path, "3:cpuset:/\n2:cpu,cpuacct:/job\n0::/\n")
    assert controller.parent == tmp_path / "cpu/job"
    assert controller.build_limit(0.1) == {"cpu.cfs_period_us": "100000", "cpu.cfs_quota_us": "10000"}


def test_version_2_uses_the_nearest_group_that_enables_the_controller(tmp_path: Path) -> None:
    (tmp_path / "slice/user/scope").mkdir(parents=True)
    for group, enabled in {"": "cpu", "slice": "cpu io", "slice/user": "cpuset", "slice/user/scope": ""}.items():
        (tmp_path / group / "cgroup.subtree_control").write_text(enabled)
    controller = find(tmp_path, "0::/slice/user/scope\n")
    assert controller.parent == tmp_path / "slice"
    assert controller.build_limit(0.1) == {"cpu.max": "10000 100000"}


def test_missing_controller_is_reported(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="run as root"):
        find(tmp_path, "0::/\n")
