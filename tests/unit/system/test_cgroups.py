"""Memory and CPU limits in the layouts of hosts and containers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.system import cgroups

VERSION_1 = {
    "memory.limit_in_bytes": "1000",
    "memory.stat": "rss 1\ntotal_cache 700\ntotal_rss 300\ntotal_rss_huge 9\ntotal_shmem 100\n",
    "cpu.cfs_quota_us": "50000",
    "cpu.cfs_period_us": "100000",
    "child/memory.limit_in_bytes": "9223372036854771712",
    "child/cpu.cfs_quota_us": "-1",
    "child/cpu.cfs_period_us": "100000",
}
VERSION_2 = {
    "memory.max": "1000",
    "memory.stat": "anon 300\nfile 700\nshmem 100\nanon_thp 9\n",
    "cpu.max": "50000 100000",
    "child/memory.max": "max",
    "child/cpu.max": "max 100000",
}


@pytest.fixture
def proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "self").mkdir()
    (tmp_path / "child").mkdir()
    (tmp_path / "meminfo").write_text("MemTotal: 8 kB\nMemAvailable: 4 kB\n")
    monkeypatch.setattr(cgroups, "_PROC", str(tmp_path))
    cgroups._locate_groups.cache_clear()
    yield tmp_path
    cgroups._locate_groups.cache_clear()


@pytest.mark.parametrize(
    ("membership", "root", "files"),
    [
        ("0::/", "/", VERSION_2),
        ("0::/child", "/", VERSION_2),
        ("4:cpu,memory:/child\n0::/", "/", VERSION_1),
        ("4:cpu,memory:/kubepods/a", "/kubepods/a", VERSION_1),
    ],
)
def test_lowest_limit_applies_and_page_cache_is_available(
    proc: Path, membership: str, root: str, files: dict[str, str]
) -> None:
    kind = "cgroup2 cgroup2 rw" if files is VERSION_2 else "cgroup cgroup rw,cpu,memory"
    mount = f"40 36 0:36 {root} {proc} rw shared:9 - {kind}"
    for name, text in {**files, "self/cgroup": membership, "self/mountinfo": mount}.items():
        (proc / name).write_text(text)
    assert cgroups.read_memory_budget() == (1000, 600)
    assert cgroups.count_cpus() == 0.5


def test_host_figures_apply_without_cgroups(proc: Path) -> None:
    assert cgroups.read_memory_budget() == (8192, 4096)
