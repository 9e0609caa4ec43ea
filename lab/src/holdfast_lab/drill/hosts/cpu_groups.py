"""A CPU control group for each host, so that its processes compete with each other and not with other hosts."""

from pathlib import Path
from typing import Final

from holdfast.core.model.errors import HostEnvironmentError

_VERSION_1_HIERARCHY: Final = Path("/sys/fs/cgroup/cpu")
_VERSION_2_HIERARCHY: Final = Path("/sys/fs/cgroup")
_HOSTS: Final = 3
"""Weight of a test bed, in multiples of that of the operator's session."""


def list_version_1_groups(root: Path) -> list[Path]:
    """Return the test bed's groups for the weights of version 1. systemd uses ``cpu`` only with ``cpuacct``."""
    hierarchies = {_VERSION_1_HIERARCHY.with_name(name).resolve() for name in ("cpu", "cpuacct", "blkio")}
    return [hierarchy / root.name for hierarchy in sorted(hierarchies) if (hierarchy / "tasks").exists()]


def create_cpu_group(root: Path) -> Path:
    """Create and return the parent of the hosts' groups for the test bed in ``root``. Raises `HostEnvironmentError`."""
    try:
        if (_VERSION_1_HIERARCHY / "cpu.shares").exists():
            group = _VERSION_1_HIERARCHY / root.name
            group.mkdir()
            (group / "cpu.shares").write_text(str(1024 * _HOSTS))
        else:
            group = _VERSION_2_HIERARCHY / root.name
            group.mkdir()
            (group / "cgroup.subtree_control").write_text("+cpu")
            (group / "cpu.weight").write_text(str(100 * _HOSTS))
    except OSError as error:
        raise HostEnvironmentError(
            f"could not create a CPU control group for the hosts: {error}. "
            "Run as root with the controller enabled, for example with `systemd-run --scope -p CPUWeight=100`"
        ) from error
    return group


def build_entry_script(group: str | Path) -> str:
    """Return the commands with which a shell creates a control group and moves itself there."""
    return f"mkdir -p {group}\necho $$ > {group}/cgroup.procs"
