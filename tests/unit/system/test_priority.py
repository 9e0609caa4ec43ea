"""The division of the agent's control group, on a model of the kernel's files (admin-guide/cgroup-v2)."""

import errno
import os
import threading
from pathlib import Path

import pytest

from holdfast.system import priority
from holdfast.system.priority import Subgroup

PROCESSES = {1: (b"python", b"2 3"), 2: (b"watchdog", b""), 3: (b"postgres", b"4 9"), 4: (b"sh", b"")}
"""The name and the children of each process. Number 9 has exited."""


class Kernel:
    def __init__(self, unit: Path) -> None:
        self.unit = unit
        self.groups = dict.fromkeys(PROCESSES, unit)
        self.settings: dict[str, str] = {}

    def create_files(self, *names: str) -> None:
        for subgroup in Subgroup:
            (self.unit / subgroup).mkdir(exist_ok=True)
            for name in names:
                (self.unit / subgroup / name).touch()

    def read_process(self, path: str) -> bytes:
        if (pid := int(path.split("/")[2])) not in PROCESSES:
            raise FileNotFoundError
        return PROCESSES[pid][path.endswith("/children")]

    def write(self, path: Path, text: str) -> None:
        if path.name == "cgroup.procs":
            if int(text) not in PROCESSES:
                raise ProcessLookupError
            self.groups[int(text)] = path.parent
        elif path.name == "cgroup.subtree_control":
            if self.unit in self.groups.values():
                raise OSError(errno.EBUSY, "the group has processes")
            self.create_files(f"{text.removeprefix('+')}.weight")
        else:
            self.settings[str(path.relative_to(self.unit))] = text


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Kernel:
    kernel = Kernel(tmp_path / "system.slice" / priority.AGENT_UNIT)
    kernel.unit.mkdir(parents=True)
    if os.geteuid() == 0:
        os.chown(kernel.unit, 1, 1)
        monkeypatch.setattr(os, "geteuid", lambda: 1)

    def list_groups(pid: int | None, controller: str) -> tuple[str, ...]:
        group = kernel.groups.get(pid or 1, tmp_path)
        return tuple(map(str, (group, *group.parents)))

    def list_members(group: Path) -> list[int]:
        return [9, *(pid for pid in PROCESSES if kernel.groups[pid] == group)]

    monkeypatch.setattr(priority, "list_groups", list_groups)
    monkeypatch.setattr(priority, "_list_members", list_members)
    monkeypatch.setattr(priority, "read_kernel_file", kernel.read_process)
    monkeypatch.setattr(Path, "write_text", lambda path, text: kernel.write(path, text))
    return kernel


@pytest.mark.parametrize(
    ("version", "server_group", "factors"),
    [(2, "", {"cpu.weight": 1, "io.weight": 1}), (1, "agent", {"cpu.shares": 10})],
)
def test_surviving_server_and_agent_get_their_own_groups_and_weights(
    kernel: Kernel, version: int, server_group: str, factors: dict[str, int]
) -> None:
    if version == 2:
        (kernel.unit / "cgroup.controllers").write_bytes(b"cpu io memory")
    else:
        kernel.create_files("cpu.shares")
    kernel.groups[3] = kernel.unit / server_group
    assert (priority.has_server_subgroup(3), priority.has_server_subgroup(9)) == (False, None)
    priority.reserve_capacity()
    assert [group.name for group in kernel.groups.values()] == ["agent", "agent", "postgresql", "postgresql"]
    weights = {"agent": 1000, "postgresql": 100, "background": 10}
    assert kernel.settings == {f"{g}/{name}": str(w * f) for g, w in weights.items() for name, f in factors.items()}
    assert (priority.has_server_subgroup(3), priority.has_server_subgroup(1)) == (True, False)


def test_group_that_is_not_delegated_or_not_writable_is_left_alone(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    (kernel.unit / "background").touch()
    priority.reserve_capacity()
    (kernel.unit / "background").unlink()
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    priority.reserve_capacity()
    assert set(kernel.groups.values()) == {kernel.unit}


def test_low_priority_prevails_over_the_requested_group(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    niceness: dict[int, int] = {}
    monkeypatch.setattr(os, "setpriority", lambda which, pid, value: niceness.update({pid: value}))
    monkeypatch.setattr(threading.Thread, "start", threading.Thread.run)
    with priority.low_priority():
        priority.apply_priority(3, Subgroup.AGENT)
    priority.apply_priority(2, Subgroup.POSTGRESQL)
    priority.apply_priority(1)
    assert [group.name for group in kernel.groups.values()] == [priority.AGENT_UNIT, "postgresql", *["background"] * 2]
    assert niceness == {3: 10}
