"""The division of CPU time and I/O between the agent, PostgreSQL and background work.

If systemd has delegated the control group of the agent's unit, each of them has a subgroup with a weight. Otherwise,
background work only has a nice value, from which the I/O scheduler BFQ derives its own priority.

Sources: the kernel's admin-guide/cgroup-v2, and "Control Group APIs and Delegation" in systemd's documentation.
"""

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import StrEnum
from functools import lru_cache
from pathlib import Path
from typing import Final

import structlog

from holdfast.system.cgroups import list_groups
from holdfast.system.file_status import path_exists
from holdfast.system.procfs import read_kernel_file

log = structlog.get_logger(__name__)

AGENT_UNIT: Final = "holdfast-agent.service"
LOW_PRIORITY_NICENESS: Final = 10


class Subgroup(StrEnum):
    """A control group below that of the agent's unit."""

    AGENT = "agent"
    """The agent and, unless they are moved, its children, such as the lease watchdog."""
    POSTGRESQL = "postgresql"
    """The server and its children, including ``archive_command``."""
    BACKGROUND = "background"


_WEIGHTS: Final = {Subgroup.AGENT: 1000, Subgroup.POSTGRESQL: 100, Subgroup.BACKGROUND: 10}
_CPU_FILES: Final = {"cpu.weight": 1, "cpu.shares": 10}
"""The file of each version, and the factor from a weight to its value."""
_IO_FILES: Final = {"io.weight": 1, "io.bfq.weight": 1, "blkio.weight": 1, "blkio.bfq.weight": 1}
"""The same for I/O. Which of these exist depends on the kernel's configuration."""

_is_low = ContextVar("is_low_priority", default=False)
default_subgroup: Final[ContextVar[Subgroup | None]] = ContextVar("default_subgroup", default=None)
"""The place for the programs of the current task. With None, they stay in this process's group."""


def reserve_capacity() -> None:
    """Create the subgroups and sort the unit's processes into them. Call this when the agent starts.

    The agent also works without control groups, so a failure is logged, and reported by ``holdfast check setup``.
    """
    is_reserved = False
    for unit in _find_delegated_groups():
        try:
            is_reserved |= _divide_group(unit)
        except OSError as error:
            log.warning("capacity.not_reserved", group=str(unit), error=str(error))
    log.info("capacity.checked", is_reserved=is_reserved)


def has_server_subgroup(postmaster_pid: int) -> bool | None:
    """Return whether a server has a CPU weight of its own; None if it does not run in the agent's unit."""
    if not any(Path(group).name == AGENT_UNIT for group in list_groups(postmaster_pid, "name=systemd")):
        return None
    groups = map(Path, list_groups(postmaster_pid, "cpu"))
    return any(group.name == Subgroup.POSTGRESQL and _has_cpu_weight(group) for group in groups)


def _has_cpu_weight(group: Path) -> bool:
    return any(path_exists(group / name) for name in _CPU_FILES)


def _divide_group(unit: Path) -> bool:
    """Divide the unit's group in one hierarchy, and return whether that controls the CPU. Raises `OSError`."""
    for subgroup in Subgroup:
        (unit / subgroup).mkdir(exist_ok=True)
    # A server that has survived the previous agent can be in either place.
    for pid in (*_list_members(unit), *_list_members(unit / Subgroup.AGENT)):
        if _is_server_process(pid):
            _move_tree(pid, unit / Subgroup.POSTGRESQL)
    for pid in _list_members(unit):
        _move_tree(pid, unit / Subgroup.AGENT, with_descendants=False)
    # Version 2 enables controllers only below a group that has no processes of its own.
    if path_exists(unit / "cgroup.controllers"):
        for controller in sorted({"cpu", "io"}.intersection((unit / "cgroup.controllers").read_text().split())):
            (unit / "cgroup.subtree_control").write_text(f"+{controller}")
    for subgroup, weight in _WEIGHTS.items():
        for name, factor in (_CPU_FILES | _IO_FILES).items():
            if path_exists(unit / subgroup / name):
                (unit / subgroup / name).write_text(str(factor * weight))
    return _has_cpu_weight(unit / Subgroup.AGENT)


@contextmanager
def low_priority() -> Iterator[None]:
    """Lower the priority of the programs that the current task, and the tasks that it creates, start in the block."""
    token = _is_low.set(True)
    try:
        yield
    finally:
        _is_low.reset(token)


def apply_priority(pid: int, subgroup: Subgroup | None = None) -> None:
    """Give the current task's priority to a program that has just been started. A nice value needs a group leader.

    Outside `low_priority`, the program is moved to ``subgroup``, or else to `default_subgroup`, in the background.
    """
    subgroup = subgroup or default_subgroup.get()
    if _is_low.get():
        subgroup = Subgroup.BACKGROUND
        with suppress(OSError):  # it has exited, or its priority is lower already
            os.setpriority(os.PRIO_PGRP, pid, LOW_PRIORITY_NICENESS)
    if subgroup is not None and (groups := [unit / subgroup for unit in _find_delegated_groups()]):
        # A move waits for a lock of the whole kernel, which must not delay the HA loop.
        threading.Thread(target=_place, args=(pid, groups), name="cgroup", daemon=True).start()


@lru_cache(maxsize=4)
def prioritize_sampler(pid: int) -> None:
    """Let a backend run ahead of those that it observes. The cache avoids a move for each sample."""
    apply_priority(pid, Subgroup.AGENT)


def _place(pid: int, groups: Sequence[Path]) -> None:
    for group in groups:
        try:
            _move_tree(pid, group)
        except OSError as error:
            log.warning("capacity.process_not_moved", pid=pid, group=str(group), error=str(error))


def _find_delegated_groups() -> list[Path]:
    """Return the unit's group in each hierarchy in which it belongs to this user.

    systemd manages all other groups. It does not change the owner for root, so that would prove no delegation.
    In another slice, the unit's ``ExecStopPost`` would not find the group.
    """
    units = []
    for group in dict.fromkeys(map(Path, (*list_groups(None, "cpu"), *list_groups(None, "blkio")))):
        with suppress(OSError):
            if group.match(f"system.slice/{AGENT_UNIT}") and group.stat().st_uid == os.geteuid() != 0:
                units.append(group)
    return units


def _list_members(group: Path) -> list[int]:
    return [int(pid) for pid in (group / "cgroup.procs").read_text().split()]


def _is_server_process(pid: int) -> bool:
    try:
        return read_kernel_file(f"/proc/{pid}/comm").startswith((b"postgres", b"postmaster"))
    except OSError:
        return False


def _move_tree(pid: int, group: Path, *, with_descendants: bool = True) -> None:
    """Move a process before listing its children, so that none that it starts meanwhile stays behind."""
    with suppress(ProcessLookupError):
        (group / "cgroup.procs").write_text(str(pid))
    children = []
    if with_descendants:
        with suppress(OSError):  # it has exited
            children = read_kernel_file(f"/proc/{pid}/task/{pid}/children").split()
    for child in children:
        _move_tree(int(child), group)
