"""CPU limits for single processes, in temporary control groups (cgroups(7), version 1 or 2)."""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

PERIOD_US = 100_000
"""The default of the kernel and of systemd's CPUQuota."""


@dataclass(frozen=True, slots=True)
class CpuController:
    """The place of this process in the hierarchy that has the CPU controller."""

    version: int
    own_group: Path
    parent: Path
    """The nearest group whose children can have limits."""

    def build_limit(self, cores: float) -> dict[str, str]:
        """Return the contents of a group's files, by name."""
        quota_us = round(cores * PERIOD_US)
        if self.version == 2:
            return {"cpu.max": f"{quota_us} {PERIOD_US}"}
        return {"cpu.cfs_period_us": str(PERIOD_US), "cpu.cfs_quota_us": str(quota_us)}


def find_controller(root: Path = Path("/sys/fs/cgroup"), membership: Path = Path("/proc/self/cgroup")) -> CpuController:
    """Return the controller without changing any existing group. Raises SystemExit if it cannot be used."""
    entries = (line.split(":", 2) for line in membership.read_text().splitlines())
    paths = {name: path.lstrip("/") for _, names, path in entries for name in names.split(",")}
    if "cpu" in paths:
        own_group = root / "cpu" / paths["cpu"]
        if os.access(own_group, os.W_OK):
            return CpuController(1, own_group, own_group)
    else:
        own_group = root / paths.get("", "")
        # In version 2, a group with processes does not pass controllers on, unless it is the root.
        for parent in (own_group, *own_group.parents):
            enabled = parent / "cgroup.subtree_control"
            if os.access(enabled, os.W_OK) and "cpu" in enabled.read_text().split():
                return CpuController(2, own_group, parent)
    raise SystemExit(
        f"cannot limit CPU time: no writable control group at or above {own_group} has the cpu controller; "
        "run as root, for example with `systemd-run --scope -p CPUWeight=100`"
    )


@contextmanager
def limit_each(controller: CpuController, pids: Iterable[int], cores: float) -> Iterator[None]:
    """Limit each of these descendants of this process to ``cores``, then move them back and remove their groups."""
    with ExitStack() as cleanup:
        for pid in pids:
            group = controller.parent / f"holdfast-bench-{pid}"
            group.mkdir()
            cleanup.callback(_remove_group, group, controller.own_group)
            for name, value in controller.build_limit(cores).items():
                (group / name).write_text(value)
            (group / "cgroup.procs").write_text(str(pid))
        yield


def _remove_group(group: Path, destination: Path) -> None:
    for pid in (group / "cgroup.procs").read_text().split():
        with suppress(ProcessLookupError):
            (destination / "cgroup.procs").write_text(pid)
    group.rmdir()
